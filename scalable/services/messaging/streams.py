"""Append, read and acknowledge messages."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from django.conf import settings
from msgspec import to_builtins

from scalable import events
from scalable.domain.errors import (
    DiskFull,
    QuotaExceeded,
    ScalableError,
    SegmentNotFound,
    SegmentStoreMissing,
    SegmentTerminated,
    TopicDeleted,
    TopicNotFound,
)
from scalable.domain.names import TopicName
from scalable.domain.producers import DeduplicationExpiry
from scalable.domain.topics.segment import Segment
from scalable.metadata.subscriptions import subscriptions as metadata
from scalable.metadata.subscriptions.subscriptions import SubscriptionRecord
from scalable.metadata.timelines import current_timeline
from scalable.metadata.topics import topics, watch
from scalable.services.quotas import admission
from scalable.services.subscriptions.reconcile import find_cursor_name, reconcile_drained
from scalable.services.topics.watch import segment_frame
from scalable.storage.base import AppendResult, CursorState, ReadResult, SegmentKey, SegmentStats
from scalable.storage.registry import get_storage
from scalable.wire.records.header import decode_header

NO_SEQUENCE = -1
MAX_SUCCESSORS = 64
"""The maximum number of descendants in a SegmentTerminated error. Beyond it, producers use the watch."""


@dataclass(frozen=True, slots=True)
class ProducerState:
    """A topic's incarnation and a producer's highest stored sequence id, or -1 if it has none."""

    incarnation: int
    last_sequence: int


@dataclass(frozen=True, slots=True)
class Positions:
    """The start and end offsets of a topic's segments."""

    incarnation: int
    epoch: int
    segments: tuple[tuple[Segment, SegmentStats], ...]
    timeline: int

    def to_json(self) -> dict[str, Any]:
        return {
            "incarnation": self.incarnation,
            "epoch": self.epoch,
            "timeline": self.timeline,
            "segments": {
                str(segment.segment_id): _position(segment, stats) for segment, stats in self.segments
            },
        }


def append(
    *,
    name: TopicName,
    incarnation: int,
    segment_id: int,
    batches: Sequence[bytes],
    producer: str | None,
    expiry: DeduplicationExpiry = "idle",
    admitted: bool = False,
) -> list[AppendResult]:
    """Append encoded batches atomically and in order. `admitted` means that the caller checked the quotas.

    Raises SegmentTerminated, SegmentNotFound, SegmentStoreMissing, TopicDeleted, BatchInvalid,
    BatchPartlyDuplicate, QuotaExceeded or DiskFull.
    """
    key = SegmentKey(incarnation, segment_id)
    try:
        if not admitted:
            _admit(key, batches, producer)
        results = get_storage().append(key, batches, producer=producer, expiry=expiry)
    except SegmentTerminated as error:
        raise _terminated_error(incarnation, segment_id) from error
    except (SegmentStoreMissing, TopicNotFound) as error:
        raise _not_found_error(name, incarnation, segment_id) from error
    if not all(result.duplicate for result in results):
        events.publish(events.SegmentAppended(incarnation, segment_id))
    return results


def _admit(key: SegmentKey, batches: Sequence[bytes], producer: str | None) -> None:
    try:
        admission.admit(key.incarnation, batches)
    except (QuotaExceeded, DiskFull):
        # A retry of stored batches needs no space. Rejecting it would report them as not stored.
        sequences = get_storage().producer_sequences(key, producer=producer) if producer else ()
        stored = max((sequence.last_sequence for sequence in sequences), default=NO_SEQUENCE)
        if not all(0 <= decode_header(batch).first_sequence <= stored for batch in batches):
            raise


def read(
    *, name: TopicName, incarnation: int, segment_id: int, offset: int, max_bytes: int, max_batches: int
) -> ReadResult:
    """Read a segment's batches starting at an offset. Raises SegmentNotFound or TopicDeleted."""
    try:
        return get_storage().read(
            SegmentKey(incarnation, segment_id), offset=offset, max_bytes=max_bytes, max_batches=max_batches
        )
    except SegmentStoreMissing as error:
        raise _not_found_error(name, incarnation, segment_id) from error


def read_by_name(
    *,
    name: TopicName,
    segment_id: int,
    offset: int,
    max_bytes: int,
    max_batches: int,
    incarnation: int | None = None,
) -> ReadResult:
    """Read batches by topic name. If `incarnation` is set, the topic must match it.

    Raises TopicNotFound, SegmentNotFound or TopicDeleted.
    """
    current = metadata.get_incarnation(name)
    if incarnation not in (None, current):
        raise TopicDeleted(topic=str(name))
    return read(
        name=name,
        incarnation=current,
        segment_id=segment_id,
        offset=offset,
        max_bytes=max_bytes,
        max_batches=max_batches,
    )


def acknowledge(
    *,
    subscription: SubscriptionRecord,
    segment_id: int,
    generation: int,
    position: int,
    bucket: int = 0,
    ranges: Sequence[tuple[int, int]] = (),
) -> CursorState:
    """Acknowledge all offsets below `position` and the individual `ranges`.

    `bucket` applies to key-shared subscriptions. Draining a sealed segment unblocks its children.

    Raises GenerationSuperseded, PositionInvalid, SubscriptionNotFound, SegmentStoreMissing or
    SegmentNotOwned.
    """
    storage, key = get_storage(), SegmentKey(subscription.incarnation, segment_id)
    cursor = find_cursor_name(subscription, segment_id, bucket)
    state = storage.acknowledge(key, subscription=cursor, generation=generation, position=position)
    if ranges:
        state = storage.acknowledge_ranges(key, subscription=cursor, generation=generation, ranges=ranges)
    reconcile_drained(subscription=subscription, segment_id=segment_id, position=state.position)
    return state


def topic_exists(*, incarnation: int) -> bool:
    return topics.find_name(incarnation) is not None


def producer_state(*, name: TopicName, producer: str | None) -> ProducerState:
    """Return the state that a producer needs before it sends its first batch. Raises TopicNotFound."""
    incarnation = metadata.get_incarnation(name)
    if producer is None:
        return ProducerState(incarnation, NO_SEQUENCE)
    return ProducerState(incarnation, get_storage().last_sequence(incarnation=incarnation, producer=producer))


def positions(*, name: TopicName) -> Positions:
    """Return the start and end offsets of a topic's segments. Raises TopicNotFound."""
    timeline = current_timeline()
    topic, storage = topics.read(name), get_storage()
    segments = []
    for segment_id in sorted(topic.layout.segments):
        try:
            stats = storage.stats(SegmentKey(topic.incarnation, segment_id))
        except SegmentStoreMissing:  # Pruned since the layout was read.
            continue
        segments.append((topic.layout.segments[segment_id], stats))
    return Positions(topic.incarnation, topic.epoch, tuple(segments), timeline)


def _position(segment: Segment, stats: SegmentStats) -> dict[str, Any]:
    return {
        "startOffset": stats.start_offset,
        "endOffset": stats.end_offset,
        "state": segment.state.value,
        "terminated": stats.terminated,
        "parentIds": list(segment.parent_ids),
        "childIds": list(segment.child_ids),
    }


def _terminated_error(incarnation: int, segment_id: int) -> SegmentTerminated:
    """Build an error that lists the descendants, so that the producer can reroute immediately."""
    epoch, lineage = watch.read_descendants(incarnation, segment_id, limit=MAX_SUCCESSORS + 2)
    if lineage and lineage[0].is_active:
        # The Segments API terminated this segment. It has no children until the next layout change.
        return SegmentTerminated(segment_id=segment_id, epoch=epoch + 1)
    url = settings.SCALABLE_NODE_URL
    successors = [to_builtins(segment_frame(segment, node_url=url)) for segment in lineage[1:]]
    if len(successors) > MAX_SUCCESSORS:
        successors = []
    return SegmentTerminated(segment_id=segment_id, epoch=epoch, successors=successors)


def _not_found_error(name: TopicName, incarnation: int, segment_id: int) -> ScalableError:
    if topics.find_name(incarnation) is None:
        return TopicDeleted(topic=str(name))
    if metadata.find_segment(incarnation, segment_id) is None:
        return SegmentNotFound(segment_id=segment_id)
    return SegmentStoreMissing(segment_id=segment_id)
