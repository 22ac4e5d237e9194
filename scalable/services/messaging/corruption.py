"""Let an operator hide an unreadable batch from all readers of a topic."""

from dataclasses import dataclass

from django.db import transaction

from scalable import events
from scalable.domain.errors import (
    BatchInvalid,
    BatchTooLarge,
    InvalidParameter,
    SegmentNotFound,
    StoredBatchLost,
)
from scalable.domain.names import TopicName
from scalable.domain.peers import GapCause
from scalable.metadata.peers import gaps, links
from scalable.metadata.subscriptions import subscriptions
from scalable.metadata.topics import quotas, topics
from scalable.services.audit import log as audit_log
from scalable.services.subscriptions.reconcile import reconcile_subscriptions
from scalable.storage.base import SegmentKey, StoredBatch
from scalable.storage.pulsar import payloads
from scalable.storage.registry import get_storage
from scalable.wire.records.validation import validate_batch


@dataclass(frozen=True, slots=True)
class SkippedBatch:
    """`offset` is that of the batch's first message."""

    segment_id: int
    offset: int
    count: int
    problem: str


def skip_corrupt_batch(*, name: TopicName, segment_id: int, offset: int) -> SkippedBatch:
    """Hide the batch that contains an offset, and count its messages as dropped. A repetition does nothing.

    Raises InvalidParameter unless the batch is corrupt or lost. Also raises TopicNotFound, SegmentNotFound
    and PulsarUnavailable.
    """
    key = SegmentKey(subscriptions.get_incarnation(name), segment_id)
    if subscriptions.find_segment(key.incarnation, segment_id) is None:
        raise SegmentNotFound(segment_id=segment_id)
    batch = get_storage().find_batch(key, offset=offset)
    if batch is None:
        problem = f"segment {segment_id} has no committed message at this offset"
        raise InvalidParameter(parameter="offset", value=offset, problem=problem)
    skipped = SkippedBatch(segment_id, batch.base_offset, batch.count, _diagnose(segment_id, batch, offset))
    with transaction.atomic():
        _hide(name, key, batch, skipped.problem)
    reconcile_subscriptions(topic_id=key.incarnation)  # A sealed segment may now be drained.
    return skipped


def _diagnose(segment_id: int, batch: StoredBatch, offset: int) -> str:
    entries = payloads.download([batch.location]) if batch.location else {}
    try:
        validate_batch(payloads.get_payload(segment_id, batch, entries))
    except (BatchInvalid, BatchTooLarge, StoredBatchLost) as error:
        return error.reason
    problem = f"the batch at this offset of segment {segment_id} is intact, so no messages were dropped"
    raise InvalidParameter(parameter="offset", value=offset, problem=problem)


def _hide(name: TopicName, key: SegmentKey, batch: StoredBatch, problem: str) -> None:
    topics.lock_row(key.incarnation)
    subscriptions.lock_many([each.subscription_id for each in subscriptions.list_for_topic(key.incarnation)])
    replicated = links.lock_for_topic(key.incarnation)
    missed = get_storage().hide_batch(key, base_offset=batch.base_offset)
    if missed is None:
        return
    quotas.add_missed(key.incarnation, missed)
    quotas.increment(key.incarnation, {"dropped_messages": batch.count})
    for link in replicated:
        if batch.origin is None and (count := missed.get(link.subscription)):
            gaps.record_gap(link.link_id, GapCause.SKIPPED, messages=count, detail=problem)
    details = {"segmentId": key.segment_id, "offset": batch.base_offset, "count": batch.count}
    audit_log.record("topic.skip_corrupt_batch", name, before={**details, "problem": problem})
    events.publish(events.SegmentTrimmed(key.incarnation, key.segment_id))
