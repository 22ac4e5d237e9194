"""Turn an uploaded file into checked messages, which wait in a temporary file of the node.

Nothing here outlives the request. A request that continues an upload brings the file again, to any node.
"""

import hashlib
import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from tempfile import TemporaryFile
from typing import Any

from django.conf import settings

from scalable.domain.errors import FileInvalid, FileTooLarge
from scalable.domain.schemas import SchemaVersion
from scalable.metadata import schemas
from scalable.services.uploads.checker import (
    CheckedMessage,
    CheckRequest,
    Chunk,
    FileChecker,
    Refusal,
    Summary,
    unpack,
)
from scalable.services.uploads.schemas import SchemaPlan
from scalable.utils.limited_process import LimitedProcess, LimitExceeded
from scalable.wire.files.reader import ReadOptions
from scalable.wire.rest.uploads import UploadParameters

MIB = 1024 * 1024
MAX_FILE_BYTES = 256 * MIB
MAX_MESSAGES_BYTES = 16 * MAX_FILE_BYTES
"""A table's header and a schema's defaults are repeated in every message."""
MAX_PACKED_BYTES = 2 * MAX_FILE_BYTES
MIN_RECORD_BYTES = 16 * MIB
"""A line of an export has the schemas too, and a value with JSON's escapes."""
PARAMETERS = {"key_field": "keyField", "decimal_mark": "decimalMark"}
"""The options whose parameter has another name."""
ADVICE = {
    "columns": "Name the columns with the parameter columns. If the first row is a header, pass header=true.",
    "decimalMark": "Choose the decimal mark with the parameter decimalMark, which is a point or a comma.",
    "delimiter": "Choose the delimiter with the parameter delimiter.",
    "header": "If the first row is a header, pass header=true.",
}

OnProgress = Callable[[int, float], None]
"""Takes the number of messages so far, and the finished part of the work. It may wait, or raise an error."""


def check_size(size_bytes: int) -> None:
    """Raises FileTooLarge."""
    if size_bytes > MAX_FILE_BYTES:
        raise FileTooLarge(subject="The file", limit_mib=MAX_FILE_BYTES // MIB)


class UploadedFile(ExitStack):
    """Call `receive`, then `check`, and then `read_chunks`."""

    def __init__(self, parameters: UploadParameters, options: ReadOptions) -> None:
        super().__init__()
        self.parameters = parameters
        self._name = parameters["fileName"]
        self._options = options
        self.first_line = parameters["firstLine"]

        self._content = self.enter_context(TemporaryFile())  # noqa: SIM115
        self.size_bytes = 0
        self._content_hash = hashlib.sha256()
        self._hash = hashlib.sha256(repr((self._name, options, self.first_line)).encode())
        if options.has_table_options:
            self._hash.update(repr((options.decimal_mark, options.columns, options.header)).encode())

        self._packed = self.enter_context(TemporaryFile())  # noqa: SIM115
        self._packed_sizes: list[int] = []
        self._messages_bytes = 0
        self._checked_ratio = 0.0
        self.total = 0

    @property
    def digest(self) -> str:
        """Identifies the content, and how it is read."""
        return self._hash.hexdigest()

    @property
    def content_digest(self) -> str:
        return self._content_hash.hexdigest()

    def receive(self, parts: Iterable[bytes]) -> None:
        """Raises FileTooLarge."""
        for part in parts:
            self.size_bytes += len(part)
            check_size(self.size_bytes)
            self._content.write(part)
            self._hash.update(part)
            self._content_hash.update(part)
        self._content.flush()

    def check(
        self, *, incarnation: int, latest: SchemaVersion | None, plan: SchemaPlan, on_progress: OnProgress
    ) -> Summary:
        """Raises FileInvalid or FileTooLarge."""
        options = replace(
            self._options,
            schema=latest.schema if latest else None,
            max_bytes=MAX_FILE_BYTES,
            max_record_bytes=max(MIN_RECORD_BYTES, 4 * settings.SCALABLE_MAX_MESSAGE_BYTES),
        )
        request = CheckRequest(
            file_name=self._name,
            options=options,
            first_line=self.first_line,
            max_message_bytes=settings.SCALABLE_MAX_MESSAGE_BYTES,
            requires_version=latest is not None and schemas.requires_version(incarnation),
        )
        answers: dict[str, Callable[..., Any]] = {
            "read": self._read,
            "note_progress": self._note_progress,
            "add_source": plan.add_source,
            "find_schema": plan.find_schema,
        }

        def report() -> None:
            on_progress(self.total, self._checked_ratio)

        def answer(question: str, *arguments: Any) -> Any:
            report()
            return answers[question](*arguments)

        with LimitedProcess(partial(FileChecker, request), answer) as checker:
            try:
                while isinstance(result := checker.call(), Chunk):
                    self._keep(result)
                    report()
            except LimitExceeded as error:
                problem = f"Reading the file takes too much time or memory after {self.total:,} messages."
                raise FileInvalid(problem=f"{problem} Send it with `scalable-topics produce`.") from error

        if isinstance(result, Refusal):
            raise _to_error(result)
        return result

    def _read(self, offset: int, size_bytes: int) -> bytes:
        return os.pread(self._content.fileno(), size_bytes, offset)

    def _note_progress(self, ratio: float) -> None:
        self._checked_ratio = ratio

    def _keep(self, chunk: Chunk) -> None:
        self._packed.write(chunk.packed)
        self._packed_sizes.append(len(chunk.packed))
        self._messages_bytes += chunk.size_bytes
        self.total += chunk.messages

        if self._messages_bytes > MAX_MESSAGES_BYTES:
            raise FileTooLarge(subject="The size of the messages", limit_mib=MAX_MESSAGES_BYTES // MIB)
        if self._packed.tell() > MAX_PACKED_BYTES:
            raise FileTooLarge(
                subject="The compressed size of the messages", limit_mib=MAX_PACKED_BYTES // MIB
            )

    def read_chunks(self) -> Iterator[list[CheckedMessage]]:
        self._content.close()  # This frees its disk space.
        self._packed.seek(0)
        for size_bytes in self._packed_sizes:
            yield unpack(self._packed.read(size_bytes))


def _to_error(refusal: Refusal) -> FileInvalid | FileTooLarge:
    if refusal.is_too_large:
        return FileTooLarge(subject="The decompressed file", limit_mib=MAX_FILE_BYTES // MIB)

    parameter = refusal.remedy and PARAMETERS.get(refusal.remedy, refusal.remedy)
    error = FileInvalid(
        problem=refusal.problem, line=refusal.line, parameter=parameter, suggestion=refusal.suggestion
    )
    if parameter and parameter in ADVICE:
        error.hint = f"{ADVICE[parameter]} This request stored nothing."
    return error
