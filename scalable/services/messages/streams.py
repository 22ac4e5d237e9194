"""Append, read and acknowledge messages."""

from collections.abc import Sequence
from dataclasses import dataclass

from scalable.domain.errors import (
    ScalableError,
)
from scalable.domain.names import TopicName
from scalable.domain.producers import DeduplicationExpiry
from scalable.domain.segments import Segment
from scalable.metadata import subscriptions, topics
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.metadata.timelines import current_timeline
from scalable.services import limits
from scalable.services.messages import appends
from scalable.services.messages.appends import not_found_error
from scalable.services.subscriptions.reconcile import find_cursor_name, reconcile_drained
from scalable.storage.postgres.appends import validate_batches
from scalable.storage.registry import get_storage
from scalable.storage.types import (
    AppendRequest,
    AppendResult,
    CumulativeAck,
    ReadRequest,
    ReadResult,
    SegmentKey,
    SegmentStats,
    TransactionRef,
)
from scalable.wire import rest
from scalable.wire.frames import Ack
from scalable.wire.records.header import NO_SEQUENCE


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

    def to_json(self) -> rest.TopicPositions:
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
    transaction: TransactionRef | None = None,
) -> list[AppendResult]:
    """Append encoded batches atomically and in order. `admitted` means that the caller checked the quotas.

    Raises SegmentTerminated, SegmentNotFound, SegmentStoreMissing, TopicDeleted, BatchInvalid,
    BatchPartlyDuplicate, QuotaExceeded, DiskFull or a transaction error.
    """
    request = AppendRequest(incarnation, validate_batches(segment_id, batches), producer, expiry, transaction)
    return appends.append(name, request, admitted=admitted)


def read_index(
    *, name: TopicName, incarnation: int, requests: Sequence[ReadRequest], max_bytes: int, max_batches: int
) -> list[ReadResult | ScalableError]:
    """Read several segments in one statement. Return a page or an error per request, up to the limits.

    A batch in Pulsar has a location instead of its payload.
    """
    pages = get_storage().read_index(
        incarnation=incarnation, requests=requests, max_bytes=max_bytes, max_batches=max_batches
    )
    return [
        page or not_found_error(name, incarnation, request.segment_id)
        for request, page in zip(requests, pages, strict=False)
    ]


def acknowledge_many(*, subscription: SubscriptionRecord, acks: Sequence[Ack]) -> list[int | ScalableError]:
    """Store acknowledgements, and return the cursor's new position or an error for each.

    Draining a sealed segment unblocks its children. The errors are GenerationSuperseded, PositionInvalid,
    SubscriptionNotFound, SegmentStoreMissing and SegmentNotOwned.
    """
    storage, incarnation = get_storage(), subscription.incarnation
    outcomes: dict[int, int | ScalableError] = {}
    requests = {}
    for index, ack in enumerate(acks):
        try:
            cursor = find_cursor_name(subscription, ack.segment_id, ack.bucket)
            requests[index] = CumulativeAck(ack.segment_id, cursor, ack.generation, ack.position)
        except ScalableError as error:
            outcomes[index] = error
    stored = storage.try_acknowledge(incarnation=incarnation, acks=list(requests.values()))
    reached: dict[int, int] = {}
    for (index, request), position in zip(requests.items(), stored, strict=True):
        try:
            outcomes[index] = final = _complete_ack(incarnation, request, position, acks[index].ranges)
            reached[request.segment_id] = max(final, reached.get(request.segment_id, 0))
        except ScalableError as error:
            outcomes[index] = error
    # Look for seals after the commit. The worker that commits a later seal sees these acknowledgements.
    for segment_id in storage.find_ended(incarnation=incarnation, positions=reached):
        reconcile_drained(subscription=subscription, segment_id=segment_id, position=reached[segment_id])
    return [outcomes[index] for index in range(len(acks))]


def _complete_ack(
    incarnation: int, ack: CumulativeAck, position: int | None, ranges: Sequence[tuple[int, int]]
) -> int:
    """Do what the shared statement cannot: wait for a locked cursor, explain a rejection or store ranges."""
    if position is not None and not ranges:
        return position
    storage, key = get_storage(), SegmentKey(incarnation, ack.segment_id)
    if position is None:
        state = storage.acknowledge(
            key, subscription=ack.cursor, generation=ack.generation, position=ack.position
        )
    if ranges:
        state = storage.acknowledge_ranges(
            key, subscription=ack.cursor, generation=ack.generation, ranges=ranges
        )
    return state.position


def topic_exists(*, incarnation: int) -> bool:
    return topics.find_name(incarnation) is not None


def producer_state(*, name: TopicName, producer: str | None, role: str) -> ProducerState:
    """Return the state that a producer needs before it sends its first batch.

    Raises TopicNotFound or LimitExceeded.
    """
    incarnation = subscriptions.get_incarnation(name)
    last_sequence = NO_SEQUENCE
    if producer is not None:
        last_sequence = get_storage().last_sequence(incarnation=incarnation, producer=producer, role=role)
    if last_sequence == NO_SEQUENCE:
        limits.check_client(name, "producerNames")
    return ProducerState(incarnation, last_sequence)


def positions(*, name: TopicName) -> Positions:
    """Return the start and end offsets of a topic's segments. Raises TopicNotFound."""
    timeline = current_timeline()
    topic = topics.read(name)
    stores = get_storage().segment_stats(incarnation=topic.incarnation)
    # A segment has no store if it was pruned since the layout was read.
    segments = [
        (topic.layout.get(key), stores[key]) for key in sorted(topic.layout.segments) if key in stores
    ]
    return Positions(topic.incarnation, topic.epoch, tuple(segments), timeline)


def _position(segment: Segment, stats: SegmentStats) -> rest.SegmentPosition:
    return {
        "startOffset": stats.start_offset,
        "stableOffset": stats.stable_offset,
        "endOffset": stats.end_offset,
        "state": segment.state.value,
        "terminated": stats.terminated,
        "parentIds": list(segment.parent_ids),
        "childIds": list(segment.child_ids),
    }
