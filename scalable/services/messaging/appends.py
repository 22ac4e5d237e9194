"""Append batches: check the quotas, store the batches and explain rejections."""

from collections.abc import Mapping, Sequence
from contextlib import suppress

from django.db import connection

from scalable import events
from scalable.domain.access import SYSTEM_TENANT
from scalable.domain.errors import (
    DiskFull,
    QuotaExceeded,
    ScalableError,
    SegmentStoreMissing,
    SegmentTerminated,
    TopicDeleted,
    TopicNotFound,
)
from scalable.domain.names import TopicName
from scalable.services.messaging.segment_errors import not_found_error, terminated_error
from scalable.services.quotas import admission
from scalable.storage.base import AppendOutcome, AppendRequest, AppendResult, LockWait, SegmentKey
from scalable.storage.pulsar import payloads
from scalable.storage.registry import get_storage


class UploadRequired(Exception):
    """A request was admitted but not stored, because its payloads must go to Pulsar first."""


def upload(request: AppendRequest) -> AppendRequest:
    """Send the payloads to Pulsar if the topic stores them there. Raises PulsarUnavailable.

    Call this before a transaction that appends the request. Otherwise the payloads stay in PostgreSQL.
    """
    with suppress(TopicNotFound):  # The append reports this.
        if not connection.in_atomic_block and admission.get_backend(request.incarnation) == "pulsar":
            return payloads.upload(request)
    return request


def append(name: TopicName, request: AppendRequest, *, admitted: bool = False) -> list[AppendResult]:
    """Store one request in the caller's transaction, and notify the readers after the commit.

    `admitted` skips the quotas. Raises SegmentTerminated, SegmentNotFound, SegmentStoreMissing,
    TopicDeleted, BatchInvalid, BatchPartlyDuplicate, QuotaExceeded, DiskFull, PulsarUnavailable or a
    transaction error.
    """
    names = {request.incarnation: name}
    outcome = None if admitted else admit_and_append_group([request], names=names, wait="fully")[0]
    if outcome is None or isinstance(outcome, UploadRequired):
        uploaded = request if name.tenant == SYSTEM_TENANT else upload(request)
        (outcome,) = append_group([uploaded], names=names, wait="fully")
    if isinstance(outcome, Exception):
        raise outcome
    results = zip(request.batches, outcome, strict=True)
    for segment_id in {batch.segment_id for batch, result in results if not result.duplicate}:
        events.publish(events.SegmentAppended(request.incarnation, segment_id))
    return outcome


def append_group(
    requests: Sequence[AppendRequest], *, names: Mapping[int, TopicName], wait: LockWait
) -> list[AppendOutcome]:
    """Store admitted requests with one statement. `names` is keyed by incarnation.

    The caller must notify the readers. See `SegmentLog.append_group` for `wait` and the outcomes.
    """
    outcomes = get_storage().append_group(requests, wait=wait)
    explained: dict[tuple[int, int], ScalableError] = {}
    for index, (request, outcome) in enumerate(zip(requests, outcomes, strict=True)):
        if isinstance(outcome, SegmentTerminated | SegmentStoreMissing):
            key = request.incarnation, outcome.segment_id
            if key not in explained:
                is_sealed = isinstance(outcome, SegmentTerminated)
                name = names[request.incarnation]
                explained[key] = terminated_error(*key) if is_sealed else not_found_error(name, *key)
            outcomes[index] = explained[key]
    return outcomes


def admit_and_append_group(
    requests: Sequence[AppendRequest], *, names: Mapping[int, TopicName], wait: LockWait
) -> Sequence[AppendOutcome | UploadRequired]:
    """Like `append_group`, for requests to a single topic whose quotas have not been checked."""
    ((incarnation, name),) = names.items()
    try:
        admission.admit(incarnation, [batch.payload for request in requests for batch in request.batches])
        if admission.get_backend(incarnation) == "pulsar":
            return [UploadRequired() for _ in requests]
    except TopicNotFound:
        return [TopicDeleted(topic=str(name)) for _ in requests]
    except (QuotaExceeded, DiskFull) as error:
        # A retry of stored batches needs no space. Rejecting it would report them as not stored.
        return [
            append_group([request], names=names, wait=wait)[0] if _is_retry(request) else error
            for request in requests
        ]
    return append_group(requests, names=names, wait=wait)


def _is_retry(request: AppendRequest) -> bool:
    if request.producer is None:
        return False
    for batch in request.batches:
        key = SegmentKey(request.incarnation, batch.segment_id)
        try:
            sequences = get_storage().producer_sequences(key, producer=request.producer)
        except SegmentStoreMissing:
            return True  # The append stores nothing and reports the missing segment.
        if not any(0 <= batch.header.first_sequence <= stored.last_sequence for stored in sequences):
            return False
    return True
