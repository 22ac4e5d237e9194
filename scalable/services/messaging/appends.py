"""Append batches: check the quotas, store the batches and explain rejections."""

from bisect import bisect_left
from collections.abc import Sequence
from contextlib import suppress
from itertools import accumulate, compress
from typing import NamedTuple

from django.db import Error, connection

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


class AdmissionDeferred(Exception):
    """A request must be admitted again, because the earlier ones of its group have used up the free space."""


Unexplained = SegmentTerminated | SegmentStoreMissing
"""The outcomes that `explain` must complete before a client gets them."""


class Rejection(NamedTuple):
    name: TopicName
    incarnation: int
    error: Unexplained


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
    outcome = None if admitted else admit_and_append_group(name, [request], wait="fully")[0]
    if outcome is None or isinstance(outcome, UploadRequired):
        uploaded = request if name.tenant == SYSTEM_TENANT else upload(request)
        (outcome,) = append_group([uploaded], wait="fully")
    if isinstance(outcome, Unexplained):
        (outcome,) = explain([Rejection(name, request.incarnation, outcome)])
    if isinstance(outcome, Exception):
        raise outcome
    results = zip(request.batches, outcome, strict=True)
    for segment_id in {batch.segment_id for batch, result in results if not result.duplicate}:
        events.publish(events.SegmentAppended(request.incarnation, segment_id))
    return outcome


def append_group(requests: Sequence[AppendRequest], *, wait: LockWait) -> list[AppendOutcome]:
    """Store admitted requests with one statement. See `SegmentLog.append_group` for `wait` and the outcomes.

    The caller must notify the readers, and `explain` the Unexplained outcomes.
    """
    return get_storage().append_group(requests, wait=wait)


def admit_and_append_group(
    name: TopicName, requests: Sequence[AppendRequest], *, wait: LockWait
) -> list[AppendOutcome]:
    """Like `append_group`, for requests to a single topic whose quotas have not been checked.

    An outcome can also be UploadRequired or, except for the first, AdmissionDeferred.
    """
    incarnation = requests[0].incarnation
    try:
        free_bytes = admission.admit(
            incarnation, [batch.payload for request in requests for batch in request.batches]
        )
        in_pulsar = admission.get_backend(incarnation) == "pulsar"
    except TopicNotFound:
        return [TopicDeleted(topic=str(name)) for _ in requests]
    except (QuotaExceeded, DiskFull) as error:
        # A retry of stored batches needs no space. Rejecting it would report them as not stored.
        retries = list(map(_is_retry, requests))
        repeated = iter(append_group([*compress(requests, retries)], wait=wait) if any(retries) else ())
        return [next(repeated) if is_retry else error for is_retry in retries]
    # The request that crosses a limit is the last one that this measurement admits.
    ends = accumulate(sum(len(batch.payload) for batch in request.batches) for request in requests)
    admitted = requests[: bisect_left([*ends], free_bytes) + 1]
    outcomes = [UploadRequired() for _ in admitted] if in_pulsar else append_group(admitted, wait=wait)
    return [*outcomes, *(AdmissionDeferred() for _ in requests[len(admitted) :])]


def explain(rejections: Sequence[Rejection]) -> list[Exception]:
    """Add what the topic's layout knows to each error. A failed lookup affects only its own segment."""
    explained: dict[tuple[int, int], Exception] = {}
    for name, incarnation, error in rejections:
        if (key := (incarnation, error.segment_id)) not in explained:
            is_sealed = isinstance(error, SegmentTerminated)
            try:
                explained[key] = terminated_error(*key) if is_sealed else not_found_error(name, *key)
            except (Error, ScalableError) as failure:
                explained[key] = failure
    return [explained[incarnation, error.segment_id] for _, incarnation, error in rejections]


def _is_retry(request: AppendRequest) -> bool:
    if request.producer is None:
        return False
    for batch in request.batches:
        key = SegmentKey(request.incarnation, batch.segment_id)
        try:
            sequences = get_storage().producer_sequences(key, producer=request.producer, role=request.role)
        except SegmentStoreMissing:
            return True  # The append stores nothing and reports the missing segment.
        if not any(0 <= batch.header.first_sequence <= stored.last_sequence for stored in sequences):
            return False
    return True
