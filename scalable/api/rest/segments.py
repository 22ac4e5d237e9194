"""Segment offsets, batches and checkpoints, and the system-only Segments API of PIP-468."""

import struct
from typing import Annotated, cast

from msgspec import Meta

from scalable.api.core.json_limits import BULK
from scalable.api.core.parsing import Body, Query
from scalable.api.rest.common import MAX_BIGINT, TOPIC, Identifier, SegmentIdText, TimeMs
from scalable.api.rest.openapi import BINARY_TYPE
from scalable.api.rest.router import BinaryResponse, Router
from scalable.domain.access import Permission, Subject
from scalable.domain.errors import (
    CursorInUse,
    DatabaseRolledBack,
    InvalidParameter,
    InvalidRange,
    PulsarUnavailable,
    SegmentClaimed,
    SegmentNotFound,
    SegmentNotLoaded,
    SegmentNotPrunable,
    SegmentsProtected,
    SegmentStoreMissing,
    StoredBatchLost,
    SubscriptionNotFound,
    SubscriptionTypeMismatch,
    TopicDeleted,
    TopicNotFound,
)
from scalable.domain.names import SegmentName, TopicName, validate_part
from scalable.domain.ranges import Ranges, merge_ranges
from scalable.domain.subscriptions.checkpoint import MAX_FINISHED_RANGES, MAX_POSITIONS, Checkpoint
from scalable.domain.timelines import offset_counters
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.subscriptions import get_incarnation
from scalable.metadata.timelines import current_timeline
from scalable.node.delivery import DeliveryStages
from scalable.services import losses
from scalable.services import segments as segment_service
from scalable.services.messages import streams
from scalable.services.subscriptions import cursors
from scalable.storage.types import SegmentKey
from scalable.wire import rest

api = Router("Segments (system)")

SEGMENT = "admin/v2/segments/<str:tenant>/<str:namespace>/<str:topic>/<str:descriptor>"
SEGMENT_SUBSCRIPTION = f"{SEGMENT}/subscription/<str:subscription>"

LOOKUP_ERRORS = (InvalidRange, TopicNotFound, SegmentNotFound)
MAX_SUBSCRIPTIONS = 10_000
NEXT_OFFSET_HEADER = "X-Scalable-Next-Offset"
START_OFFSET_HEADER = "X-Scalable-Start-Offset"
STABLE_OFFSET_HEADER = "X-Scalable-Stable-Offset"
END_OFFSET_HEADER = "X-Scalable-End-Offset"
TERMINATED_HEADER = "X-Scalable-Terminated"
TIMELINE_HEADER = "X-Scalable-Timeline"
MAX_BATCHES_BYTES = 8 * 1024 * 1024
MAX_BATCHES = 1_000
_BATCH_HEADER = struct.Struct(">QI")

SubscriptionNames = Annotated[list[str], Meta(max_length=MAX_SUBSCRIPTIONS)]


# The Segments API


class RoutedQuery(Query):
    """`authoritative` is accepted for Pulsar compatibility and ignored: any node can serve the request."""

    authoritative: bool = False


@api.put(
    SEGMENT,
    Permission.SYSTEM,
    errors=[*LOOKUP_ERRORS, SegmentStoreMissing, SubscriptionNotFound],
    audit="segment.create",
    body_limit=BULK,
)
def ensure_segment(segment: SegmentName, query: RoutedQuery, body: SubscriptionNames | None) -> None:
    """Create an active segment's log and cursors if they are missing."""
    segment_service.ensure_segment(name=segment, subscribed=body or [])


class DeleteSegmentQuery(RoutedQuery):
    """`force` prunes the segment even if subscriptions have not drained it."""

    force: bool = False


@api.delete(
    SEGMENT,
    Permission.SYSTEM,
    errors=[*LOOKUP_ERRORS, SegmentNotPrunable, SegmentClaimed],
    audit="segment.delete",
)
def delete_segment(segment: SegmentName, query: DeleteSegmentQuery) -> None:
    """Prune a sealed segment (idempotent)."""
    segment_service.delete_segment(name=segment, force=query.force)


@api.post(
    f"{SEGMENT}/terminate",
    Permission.SYSTEM,
    errors=[*LOOKUP_ERRORS, SegmentsProtected, SegmentNotLoaded],
    audit="segment.terminate",
)
def terminate_segment(segment: SegmentName, query: RoutedQuery) -> None:
    """Stop a segment from accepting messages (idempotent)."""
    segment_service.terminate_segment(name=segment)


@api.put(
    SEGMENT_SUBSCRIPTION,
    Permission.SYSTEM,
    errors=[*LOOKUP_ERRORS, SubscriptionNotFound, SegmentNotLoaded],
    audit="segment.cursor.create",
)
def ensure_segment_cursor(segment: SegmentName, subscription: str, query: RoutedQuery) -> None:
    """Create a subscription's missing cursors at the start of a segment."""
    segment_service.ensure_cursor(name=segment, subscription=validate_part(subscription, "subscription"))


@api.delete(
    SEGMENT_SUBSCRIPTION,
    Permission.SYSTEM,
    errors=[*LOOKUP_ERRORS, CursorInUse],
    audit="segment.cursor.delete",
)
def delete_segment_cursor(segment: SegmentName, subscription: str, query: RoutedQuery) -> None:
    """Delete the leftover cursors of a deleted subscription."""
    segment_service.delete_cursor(name=segment, subscription=validate_part(subscription, "subscription"))


@api.get(
    f"{SEGMENT_SUBSCRIPTION}/backlog",
    Permission.SYSTEM,
    errors=[*LOOKUP_ERRORS, SubscriptionNotFound, SegmentStoreMissing],
)
def get_segment_backlog(segment: SegmentName, subscription: str, query: RoutedQuery) -> int:
    """Get a subscription's backlog in one segment."""
    return segment_service.segment_backlog(
        name=segment, subscription=validate_part(subscription, "subscription")
    )


class SeekSegmentQuery(RoutedQuery):
    """`timestamp` is in milliseconds since the Unix epoch."""

    timestamp: TimeMs | None = None


@api.post(
    f"{SEGMENT_SUBSCRIPTION}/seek",
    Permission.SYSTEM,
    errors=[
        *LOOKUP_ERRORS,
        SubscriptionNotFound,
        SubscriptionTypeMismatch,
        SegmentNotLoaded,
        InvalidParameter,
    ],
    audit="subscription.seek",
)
def seek_segment(segment: SegmentName, subscription: str, query: SeekSegmentQuery) -> None:
    """Seek a subscription to a timestamp in one segment."""
    if query.timestamp is None:
        raise InvalidParameter(parameter="timestamp", value=None, problem="it is required")
    segment_service.seek_segment(
        name=segment, subscription=validate_part(subscription, "subscription"), time_ms=query.timestamp
    )


@api.post(
    f"{SEGMENT_SUBSCRIPTION}/skip-all",
    Permission.SYSTEM,
    errors=[*LOOKUP_ERRORS, SubscriptionNotFound, SubscriptionTypeMismatch, SegmentNotLoaded],
    audit="subscription.clear_backlog",
)
def clear_segment_backlog(segment: SegmentName, subscription: str, query: RoutedQuery) -> None:
    """Clear a subscription's backlog in one segment."""
    segment_service.skip_segment(name=segment, subscription=validate_part(subscription, "subscription"))


# Offsets, batches and checkpoints


_ID_RANGE = "[0-9]{1,18}-[0-9]{1,18}"
_ID_RANGES = rf"^{_ID_RANGE}(,{_ID_RANGE}){{0,{MAX_FINISHED_RANGES - 1}}}(?!\n)$"


class PositionsQuery(Query):
    """`finished` has inclusive ranges of segment ids to leave out, such as `0-41,43-43`."""

    finished: Annotated[str, Meta(pattern=_ID_RANGES)] | None = None

    def to_ranges(self) -> Ranges:
        if not self.finished:
            return merge_ranges([])

        bounds = [id_range.split("-") for id_range in self.finished.split(",")]
        return merge_ranges((int(first), int(last) + 1) for first, last in bounds)


@api.get(f"{TOPIC}/positions", Permission.LOOKUP, errors=[TopicNotFound], tag="Messages")
def get_positions(topic: TopicName, query: PositionsQuery) -> rest.TopicPositions:
    """Get the offsets of a topic's segments."""
    return streams.positions(name=topic, finished=query.to_ranges()).to_json()


class VerifyCheckpointBody(Body):
    """A checkpoint in its JSON form."""

    incarnation: Identifier
    positions: Annotated[dict[SegmentIdText, Identifier], Meta(max_length=MAX_POSITIONS)]
    timeline: Annotated[int, Meta(ge=1, le=MAX_BIGINT)]
    restored: Identifier = 0


@api.post(
    f"{TOPIC}/verifyCheckpoint",
    Permission.LOOKUP,
    errors=[TopicNotFound, TopicDeleted, DatabaseRolledBack],
    read_only=True,
    tag="Messages",
    body_limit=BULK,
)
def verify_checkpoint(topic: TopicName, body: VerifyCheckpointBody, subject: Subject) -> None:
    """Check that no database restore or failover has lost messages before a checkpoint."""
    positions = {int(segment_id): offset for segment_id, offset in body.positions.items()}
    losses.verify_and_report(
        subject=subject,
        name=topic,
        timeline=body.timeline,
        incarnation=body.incarnation,
        counters=offset_counters(positions),
    )


class BatchesQuery(Query):
    """The response has at least one batch, even if it exceeds `maxBytes`.

    With `incarnation`, the request fails if the topic has been recreated. With `storageTimes`, each frame
    starts with the batch's storage time in Unix milliseconds (u64).
    """

    offset: Identifier = 0
    max_bytes: Annotated[int, Meta(ge=1, le=MAX_BATCHES_BYTES)] = 1024 * 1024
    incarnation: Identifier | None = None
    storage_times: bool = False


@api.get(
    f"{TOPIC}/segments/<str:segment_id>/batches",
    Permission.READ,
    errors=[
        PulsarUnavailable,
        StoredBatchLost,
        TopicNotFound,
        TopicDeleted,
        SegmentNotFound,
        SegmentStoreMissing,
    ],
    headers={
        NEXT_OFFSET_HEADER: "The offset for the next request.",
        START_OFFSET_HEADER: "The offset of the segment's first retained message.",
        STABLE_OFFSET_HEADER: "The offset at which reads stop while a transaction is open.",
        END_OFFSET_HEADER: "The offset after the segment's last message.",
        TERMINATED_HEADER: "`true` if the segment no longer accepts messages.",
        TIMELINE_HEADER: "The database timeline on which the batches were read.",
    },
    tag="Messages",
)
def read_batches(topic: TopicName, segment_id: int, query: BatchesQuery) -> BinaryResponse:
    """Read batches, each framed as base offset (u64), length (u32) and payload, big-endian."""
    timeline = current_timeline()  # A read from Pulsar releases the connection.
    incarnation = get_incarnation(topic)
    if query.incarnation not in (None, incarnation):
        raise TopicDeleted(topic=str(topic))

    stages = DeliveryStages(topic, incarnation, subscription=None, source="rest")
    page = stages.serve_request(segment_id, query.offset, max_bytes=query.max_bytes, max_batches=MAX_BATCHES)

    headers = {
        NEXT_OFFSET_HEADER: str(page.next_offset),
        START_OFFSET_HEADER: str(page.start_offset),
        STABLE_OFFSET_HEADER: str(page.stable_offset),
        END_OFFSET_HEADER: str(page.end_offset),
        TERMINATED_HEADER: str(page.terminated).lower(),
        TIMELINE_HEADER: str(timeline),
    }

    frames = [
        _BATCH_HEADER.pack(batch.base_offset, len(batch.payload)) + batch.payload for batch in page.batches
    ]
    if query.storage_times:
        times_ms = streams.find_storage_times_ms(SegmentKey(incarnation, segment_id), page.batches)
        frames = [time_ms.to_bytes(8) + frame for time_ms, frame in zip(times_ms, frames, strict=True)]
    return BinaryResponse(b"".join(frames), content_type=BINARY_TYPE, headers=headers)


class ReaderCheckpointBody(Body):
    """A checkpoint in its JSON form."""

    incarnation: Identifier
    positions: Annotated[dict[SegmentIdText, Identifier], Meta(max_length=MAX_POSITIONS)]
    timeline: Identifier = 0
    restored: Identifier = 0

    def to_checkpoint(self) -> Checkpoint:
        positions = {int(segment_id): offset for segment_id, offset in self.positions.items()}
        return Checkpoint(self.incarnation, positions, self.restored, self.timeline)


@api.post(
    f"{TOPIC}/alignCheckpoint",
    Permission.LOOKUP,
    errors=[TopicNotFound, TopicDeleted],
    read_only=True,
    tag="Messages",
    body_limit=BULK,
)
def align_checkpoint(topic: TopicName, body: ReaderCheckpointBody) -> rest.Checkpoint:
    """Move a checkpoint back until it includes no message newer than one that it excludes."""
    return serialize_checkpoint(cursors.align_checkpoint(name=topic, checkpoint=body.to_checkpoint()))


@api.post(
    f"{TOPIC}/oldestUnread",
    Permission.LOOKUP,
    errors=[TopicNotFound, TopicDeleted],
    read_only=True,
    tag="Messages",
    body_limit=BULK,
)
def find_oldest_unread(topic: TopicName, body: ReaderCheckpointBody) -> rest.OldestUnread:
    """Get the storage time of the oldest message after a checkpoint."""
    now_ms = milliseconds(database_now())
    # Checked first, so that the search sees the last messages of a producer that has just closed.
    are_closed = streams.are_producers_closed(incarnation=body.incarnation)
    stored_at_ms = cursors.find_oldest_unread(name=topic, checkpoint=body.to_checkpoint())
    return {"storedAtMs": stored_at_ms, "nowMs": now_ms, "producersClosed": are_closed}


class CheckpointAtQuery(Query):
    """`timestamp` is a storage time in Unix milliseconds."""

    timestamp: TimeMs


@api.get(f"{TOPIC}/checkpointAt", Permission.LOOKUP, errors=[TopicNotFound], tag="Messages")
def get_checkpoint_at(topic: TopicName, query: CheckpointAtQuery) -> rest.Checkpoint:
    """Get the checkpoint before the first message that was stored at or after a time."""
    return serialize_checkpoint(cursors.checkpoint_at(name=topic, time_ms=query.timestamp))


def serialize_checkpoint(checkpoint: Checkpoint) -> rest.Checkpoint:
    return cast("rest.Checkpoint", checkpoint.to_json())  # The domain cannot import the response types.
