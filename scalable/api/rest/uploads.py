"""Publish the messages of a file."""

import hashlib
from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from itertools import accumulate
from time import monotonic
from typing import Annotated, Literal

from msgspec import Meta
from rest_framework.request import Request

from scalable.api.core.authentication import authorize_again
from scalable.api.core.parsing import Query
from scalable.api.core.transfer import get_transfer
from scalable.api.rest.common import TOPIC, Identifier, count_stored
from scalable.api.rest.messages import PUBLISH_ERRORS
from scalable.api.rest.router import Router
from scalable.domain.access import Permission, Subject
from scalable.domain.capabilities import Capability
from scalable.domain.errors import (
    FileInvalid,
    FileTooLarge,
    InvalidParameter,
    ScalableError,
    SchemaIncompatible,
    SchemaInvalid,
    SchemaLimitExceeded,
    Throttled,
    TopicNotFound,
    UploadChanged,
    UploadStopped,
)
from scalable.domain.names import TopicName, validate_part
from scalable.metadata import uploads
from scalable.metadata.subscriptions import get_incarnation
from scalable.metadata.uploads import UploadRecord
from scalable.node import fairness
from scalable.node.limits import ROOM_SECONDS, Throttle
from scalable.services.uploads import history
from scalable.services.uploads.attempts import Attempt, find_schema
from scalable.services.uploads.checker import CheckedMessage
from scalable.services.uploads.files import PARAMETERS, UploadedFile, check_size
from scalable.services.uploads.schemas import SchemaPlan
from scalable.utils.threads import ConcurrencyLimit
from scalable.wire import rest
from scalable.wire.files.reader import FileFormat, ReadOptions

api = Router("Messages", needs=Capability.PRODUCE_BATCHES)

UPLOAD = f"{TOPIC}/uploads/<str:upload_id>"
MAX_ID_CHARACTERS = 200
STEP_SECONDS = 0.01
REPORT_SECONDS = 0.5

_running = ConcurrencyLimit(per_tenant=3, total=12)
"""Each upload has a thread, a child process and two temporary files."""

ShortText = Annotated[str, Meta(max_length=1_024)]


class UploadQuery(Query):
    """The suffix of `fileName` selects the default `format`. `firstLine` skips the lines before it.

    `columns` names those of a table without a header, separated by commas. `header` takes the first row as
    the header, even if it looks like data or `columns` replaces it. `decimalMark` is a point or a comma.

    `preview` only checks the file. With the `digest` of a preview, exactly that result is stored, or nothing.
    With `progress`, lines of JSON may precede the result. The status is then 200, even if that is an error.
    """

    file_name: ShortText = ""
    format: rest.UploadFormat | None = None
    encoding: ShortText = ""
    delimiter: ShortText = ""
    decimal_mark: ShortText = ""
    columns: Annotated[str, Meta(max_length=8_192)] = ""
    header: bool = False
    key_field: ShortText = ""
    first_line: Identifier = 1
    preview: bool = False
    digest: ShortText = ""
    progress: bool = False


@api.put(
    UPLOAD,
    Permission.PRODUCE,
    errors=[
        *PUBLISH_ERRORS,
        FileInvalid,
        FileTooLarge,
        SchemaIncompatible,
        SchemaInvalid,
        SchemaLimitExceeded,
        UploadChanged,
        UploadStopped,
    ],
    audit="topic.publish",
    raw_body=bytes,
    progress=rest.UploadProgress,
    replayable=False,
)
def upload_file(
    topic: TopicName, upload_id: str, query: UploadQuery, subject: Subject, request: Request
) -> rest.Upload:
    """Check a file and publish its messages, or continue where the same request has stopped."""
    incarnation = get_incarnation(topic)
    _check_id(upload_id)
    options = _read_options(query)
    check_size(int(request.META.get("CONTENT_LENGTH") or 0))

    caller = fairness.current()
    refusal = partial(fairness.refusal, caller, "uploads", "uploads at a time")
    pacer = _Pacer(request, reports=query.progress)

    with (
        _running.slot(caller.allocation, refusal),
        UploadedFile(_list_parameters(query), options) as file,
    ):
        attempt = None
        if not query.preview:
            attempt = Attempt(name=topic, incarnation=incarnation, upload_id=upload_id, subject=subject)
        file.receive(iter(pacer.transfer.read, b""))

        if attempt:
            latest = attempt.find_schema(file)
        else:
            record = uploads.read(role=subject.role, incarnation=incarnation, upload_id=upload_id)
            latest = find_schema(topic, record, file)
        version = latest.version if latest else None
        digest = hashlib.sha256(f"{file.digest} {version}".encode()).hexdigest()
        if query.digest not in {"", digest}:
            raise UploadChanged(problem="The file or the topic's schema has changed since the preview")

        plan = SchemaPlan(topic, latest)
        on_progress = partial(pacer.pause, "checking")
        summary = file.check(incarnation=incarnation, latest=latest, plan=plan, on_progress=on_progress)

        already_stored = attempt.record.stored if attempt else 0
        if attempt:
            authorize_again(request)
            attempt.begin(file, latest, plan)
            _store_rest(topic, subject, attempt, file, pacer)

    earlier = None if attempt else history.find_earlier(role=subject.role, incarnation=incarnation, file=file)
    record = attempt.record if attempt else UploadRecord(total=file.total, next_line=file.first_line)
    return {
        **_serialize_position(record),
        "alreadyStored": already_stored,
        "format": summary.format,
        "delimiter": summary.delimiter,
        "decimalMark": summary.decimal_mark,
        "keyFields": summary.key_fields,
        "schemaVersion": version,
        "firstMessages": summary.first_messages,
        "lastMessage": summary.last_message,
        "digest": digest,
        "earlier": _serialize_earlier(earlier) if earlier else None,
    }


@api.get(f"{TOPIC}/uploads", Permission.PRODUCE, errors=[TopicNotFound])
def list_unfinished_uploads(topic: TopicName, subject: Subject) -> rest.UnfinishedUploads:
    """List your uploads that have stored only a part of their file."""
    unfinished = history.list_unfinished(role=subject.role, incarnation=get_incarnation(topic))
    return {"uploads": [_serialize_stored(upload) for upload in unfinished]}


@api.post(
    f"{UPLOAD}/stop", Permission.PRODUCE, errors=[TopicNotFound], audit="topic.publish", replayable=False
)
def stop_upload(topic: TopicName, upload_id: str, subject: Subject) -> rest.UploadPosition:
    """Stop your upload on any node, and tell how far it has got."""
    _check_id(upload_id)
    attempt = Attempt(name=topic, incarnation=get_incarnation(topic), upload_id=upload_id, subject=subject)
    return _serialize_position(attempt.record)


def _serialize_position(record: UploadRecord) -> rest.UploadPosition:
    return {"stored": record.stored, "total": record.total, "nextLine": record.next_line}


def _serialize_stored(upload: history.StoredUpload) -> rest.StoredUpload:
    return {
        **_serialize_position(upload.record),
        "uploadId": upload.upload_id,
        "startedAtMs": upload.origin.started_at_ms,
        "sizeBytes": upload.origin.size_bytes,
        "parameters": upload.origin.parameters,
    }


def _serialize_earlier(earlier: history.EarlierUpload) -> rest.EarlierUpload:
    return {
        **_serialize_stored(earlier.upload),
        "sameFile": earlier.is_same_file,
        "continuable": earlier.is_continuable,
    }


def _list_parameters(query: UploadQuery) -> rest.UploadParameters:
    return {
        "fileName": query.file_name,
        "format": query.format,
        "encoding": query.encoding,
        "delimiter": query.delimiter,
        "decimalMark": query.decimal_mark,
        "columns": query.columns,
        "header": query.header,
        "keyField": query.key_field,
        "firstLine": query.first_line,
    }


def _check_id(upload_id: str) -> None:
    if len(validate_part(upload_id, "upload")) > MAX_ID_CHARACTERS:
        problem = f"it can have at most {MAX_ID_CHARACTERS} characters"
        raise InvalidParameter(parameter="upload_id", value=upload_id, problem=problem)


def _read_options(query: UploadQuery) -> ReadOptions:
    if not (query.file_name or query.format):
        raise InvalidParameter(parameter="fileName", value="", problem="it is required without format")

    # One option at a time, so that an error can name its parameter.
    file_format = FileFormat(query.format) if query.format else None
    options = ReadOptions(format=file_format, key_field=query.key_field or None, header=query.header)
    for name in ("encoding", "delimiter", "decimal_mark", "columns"):
        value: str = getattr(query, name)
        try:
            options = replace(options, **{name: value or None})  # type: ignore[arg-type]
        except ValueError as error:
            parameter = PARAMETERS.get(name, name)
            raise InvalidParameter(
                parameter=parameter, value=value, problem=str(error).rstrip(".")
            ) from error
    return options


class _Pacer:
    """Shares the node between the steps of an upload and other requests, and reports the progress."""

    def __init__(self, request: Request, *, reports: bool) -> None:
        self._request = request
        self._reports = reports
        self._reported_at = self._resumed_at = monotonic()
        self.transfer = get_transfer(request._request)

    def pause(self, phase: Literal["checking", "storing"], messages: int, ratio: float) -> None:
        """Raises UploadStopped, Unauthenticated or Forbidden."""
        now = monotonic()
        if now - self._resumed_at < STEP_SECONDS:
            return

        is_report_due = now - self._reported_at >= REPORT_SECONDS
        if is_report_due:
            self._reported_at = now
            authorize_again(self._request)

        if is_report_due and self._reports:
            self.transfer.report(rest.UploadProgress(phase=phase, messages=messages, ratio=ratio))
        else:
            self.transfer.pause()
        self._resumed_at = monotonic()


def _store_rest(
    topic: TopicName, subject: Subject, attempt: Attempt, file: UploadedFile, pacer: _Pacer
) -> None:
    """Store what earlier attempts have not. An error tells how far the upload has got."""
    throttle = Throttle.for_publishing(topic)

    def pause() -> None:
        pacer.pause("storing", attempt.record.stored, attempt.record.stored / file.total)

    try:
        for chunk in file.read_chunks():
            pause()
            waiting = [message for message in chunk if message.line >= attempt.record.next_line]
            while waiting:
                try:
                    count = _admit(throttle, waiting)
                except Throttled as error:
                    pacer.transfer.pause(min(error.retry_after_seconds + ROOM_SECONDS, REPORT_SECONDS))
                    pause()
                    continue

                published = attempt.store(waiting[:count])
                count_stored(topic, published.incarnation, published.batches, subject)
                del waiting[:count]
    except ScalableError as error:
        record = attempt.record
        error.fields |= {"stored": record.stored, "total": record.total, "next_line": record.next_line}
        error.hint += f" {record.stored:,} of {record.total:,} messages are stored."
        error.hint += " The same request sends the rest."
        raise


def _admit(throttle: Throttle, messages: Sequence[CheckedMessage]) -> int:
    """Return how many of the messages the rate limits have room for. Raises Throttled."""
    room_messages, room_bytes = throttle.measure_room()
    sizes = list(accumulate(message.size_bytes for message in messages[:room_messages]))
    count = min(len(sizes), bisect_left(sizes, room_bytes) + 1)

    throttle.admit(count, sizes[count - 1])
    return count
