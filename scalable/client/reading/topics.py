"""Find where a query starts and ends in a topic, and check that the topic has kept its unread messages."""

import logging
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import cache
from itertools import count
from typing import Annotated, ClassVar, Literal

import msgspec

from scalable.client.admin.client import Admin
from scalable.client.credentials import Token
from scalable.domain.keyspace import HashRange
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.checkpoint import Checkpoint, SegmentExtent
from scalable.domain.subscriptions.resumption import Resumption, resume
from scalable.wire.rest.messages import TopicPositions
from scalable.wire.rest.topics import SegmentNode

REQUEST_TIMEOUT_SECONDS = 10.0
HISTORY_PAGE_SIZE = 100
DEFAULT_MAX_BYTES = 4 * 1024 * 1024
DEFAULT_RETRY_TIMEOUT_SECONDS = 60
EARLIEST_OFFSET = -2
Offsets = dict[int, Annotated[int, msgspec.Meta(ge=EARLIEST_OFFSET)]]
"""Offsets by segment id, in Kafka's notation: -1 is the end of a segment and -2 is its start."""
Position = Literal["earliest", "latest"] | int | Checkpoint | Offsets
"""An int is a storage time in Unix milliseconds."""

logger = logging.getLogger(__name__)


class TopicChanged(Exception):
    """The topic was deleted and recreated after the checkpoint was taken."""


class DataLoss(Exception):
    """Messages were deleted before the job read them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ReadOptions:
    """How a job reads. Engines pickle this and send it to their workers. `max_bytes` limits one request."""

    SKIP_OPTION: ClassVar[str] = "fail_on_data_loss=False"

    url: str | None
    token: Token | None = field(repr=False)
    retry_timeout_seconds: int = DEFAULT_RETRY_TIMEOUT_SECONDS
    max_bytes: int = DEFAULT_MAX_BYTES
    fail_on_data_loss: bool = True

    def explain_loss(self) -> str:
        """Return what a `DataLoss` error says after it has named the messages."""
        return f"Set {self.SKIP_OPTION} to skip them."


@dataclass(frozen=True, slots=True)
class TopicExtents:
    """The offset range of every segment of a topic. The `pinned` ones end at an open transaction."""

    incarnation: int
    segments: Mapping[int, SegmentExtent]
    timeline: int
    pinned: frozenset[int]

    def first_unread(self, checkpoint: Checkpoint, segment_id: int) -> int:
        return max(checkpoint.positions.get(segment_id, 0), self.segments[segment_id].start_offset)

    def find_finished(self, checkpoint: Checkpoint) -> dict[int, SegmentExtent]:
        return {
            segment_id: extent
            for segment_id, extent in self.segments.items()
            if extent.terminated and checkpoint.positions.get(segment_id, 0) >= extent.end_offset
        }

    def has_messages_after(self, checkpoint: Checkpoint) -> bool:
        if self.pinned:
            return True
        return not all(self._is_read(checkpoint, segment_id) for segment_id in self.segments)

    def blocks(self, checkpoint: Checkpoint) -> bool:
        """Return whether a reader at the checkpoint waits for a transaction."""
        return any(self._is_read(checkpoint, segment_id) for segment_id in self.pinned)

    def _is_read(self, checkpoint: Checkpoint, segment_id: int) -> bool:
        return self.first_unread(checkpoint, segment_id) >= self.segments[segment_id].end_offset

    def up_to(self, ends: Mapping[int, int]) -> TopicExtents:
        """Hide the messages from these offsets on, and all those of the segments without an entry."""
        shortened = {
            segment_id: replace(extent, end_offset=ends.get(segment_id, 0), terminated=False)
            for segment_id, extent in self.segments.items()
            if ends.get(segment_id, 0) < extent.end_offset
        }
        return replace(self, segments={**self.segments, **shortened})

    def at(self, positions: Mapping[int, int]) -> Checkpoint:
        return Checkpoint(self.incarnation, positions, timeline=self.timeline)

    def resume(self, checkpoint: Checkpoint) -> Resumption:
        return resume(checkpoint, self.segments, {}, next_segment_id=max(self.segments, default=0) + 1)


@dataclass(frozen=True, slots=True)
class SourceTopic:
    """One of the topics that a query reads."""

    options: ReadOptions
    name: TopicName

    def fetch_extents(self) -> TopicExtents:
        return _to_extents(get_admin(self.options).get_positions(self.name))

    def find_start(self, starting: Position, extents: TopicExtents) -> Checkpoint:
        """Resolve the starting option. Deleted messages count as lost only if its offsets include them.

        Raises DataLoss, TopicChanged, DatabaseRolledBack, or InvalidParameter if a checkpoint is invalid.
        """
        start = self._resolve(starting, extents)
        resumption = extents.resume(start)

        if start.positions:
            self.report_pruned(start, extents)
            for skipped in resumption.skipped:
                self.report_gap(skipped.segment_id, start.positions.get(skipped.segment_id, 0))

        if start.positions or resumption.skipped:
            return extents.at(resumption.positions)
        return extents.at({})

    def find_end(self, ending: Position, extents: TopicExtents) -> Checkpoint:
        """Resolve the ending option. Raises TopicChanged, DatabaseRolledBack or InvalidParameter."""
        positions = extents.resume(self._resolve(ending, extents)).positions
        if isinstance(ending, Checkpoint):
            return extents.at(positions)

        # An open transaction in a sealed segment holds back the later messages in its descendants.
        readable = Checkpoint.latest(extents.incarnation, extents.segments).readable(extents.segments)
        return extents.at({segment_id: positions[segment_id] for segment_id in readable})

    def _resolve(self, position: Position, extents: TopicExtents) -> Checkpoint:
        latest = Checkpoint.latest(extents.incarnation, extents.segments)
        match position:
            case "earliest":
                return Checkpoint.earliest(extents.incarnation)
            case "latest":
                return latest
            case int(time_ms):
                return self.cut(latest, time_ms)
            case Checkpoint():
                self.require_same_history(position, extents)
                return position
            case offsets:
                positions = {
                    segment_id: _resolve_offset(segment_id, offset, extents)
                    for segment_id, offset in offsets.items()
                }
                return extents.at(positions)

    def cut(self, checkpoint: Checkpoint, time_ms: int) -> Checkpoint:
        """Move a checkpoint back until it includes no message that was stored at or after a time."""
        limits = get_admin(self.options).get_checkpoint_at(self.name, time_ms)
        if limits.incarnation != checkpoint.incarnation:
            raise self.changed()

        ends = {
            segment_id: min(end, limits.positions.get(segment_id, end))
            for segment_id, end in checkpoint.positions.items()
        }
        return replace(checkpoint, positions=ends)

    def check_start(self, checkpoint: Checkpoint, extents: TopicExtents) -> None:
        """Check that a stream can continue. The reader of a slice reports the gaps within a segment."""
        self.require_same_history(checkpoint, extents)
        self.report_pruned(checkpoint, extents)

    def require_same_history(self, checkpoint: Checkpoint, extents: TopicExtents) -> None:
        if extents.incarnation != checkpoint.incarnation:
            raise self.changed()
        self.verify(checkpoint, timeline=extents.timeline)

    def verify(self, checkpoint: Checkpoint, *, timeline: int | None) -> None:
        """Raise DatabaseRolledBack if the checkpoint's messages did not survive into `timeline`."""
        if checkpoint.timeline not in {0, timeline}:
            get_admin(self.options).verify_checkpoint(self.name, checkpoint)

    def changed(self) -> TopicChanged:
        return TopicChanged(f"{self.name} was deleted and recreated. Start from a new checkpoint.")

    def report_pruned(self, checkpoint: Checkpoint, extents: TopicExtents) -> None:
        """Report the unread messages of the checkpoint's pruned segments and of their pruned descendants."""
        pruned_ids = checkpoint.positions.keys() - extents.segments.keys()
        if not pruned_ids:
            return

        admin = get_admin(self.options)
        history: dict[int, SegmentNode] = {}
        for offset in count(step=HISTORY_PAGE_SIZE):  # The most recently pruned segments come first.
            page = admin.list_pruned_segments(self.name, limit=HISTORY_PAGE_SIZE, offset=offset)
            history |= {segment["segmentId"]: segment for segment in page}
            if not page or pruned_ids <= history.keys():
                break

        # Parents have lower ids than their children, so a later segment that overlaps is a descendant.
        lineage_ranges: list[HashRange] = []
        for segment_id, segment in sorted(history.items()):
            hash_range = HashRange(**segment["hashRange"])
            if segment_id not in pruned_ids and not any(map(hash_range.overlaps, lineage_ranges)):
                continue
            lineage_ranges.append(hash_range)

            position = checkpoint.positions.get(segment_id, 0)
            if position < (segment["endOffset"] or 0):
                self.report_gap(segment_id, position)

    def report_gap(self, segment_id: int, offset: int) -> None:
        gap = f"Unread messages from offset {offset} in segment {segment_id} of {self.name} were deleted."
        if self.options.fail_on_data_loss:
            raise DataLoss(f"{gap} {self.options.explain_loss()}")
        logger.warning("%s Skipping them.", gap)


class ExtentsPoller:
    """Fetches a topic's extents repeatedly, without asking again for those that a stream has finished."""

    def __init__(self) -> None:
        self._previous: TopicExtents | None = None

    def poll(self, topic: SourceTopic, reached: Checkpoint | None) -> TopicExtents:
        """Return the extents of all segments. The start offset of a finished one can be out of date."""
        previous = self._previous
        finished = previous.find_finished(reached) if previous and reached else {}
        positions = get_admin(topic.options).get_positions(topic.name, finished=finished)
        extents = _to_extents(positions)
        segment_count = positions["segmentCount"]

        has_left_out = segment_count != len(extents.segments)
        if previous and has_left_out:
            extents = replace(extents, segments={**finished, **extents.segments})
            # Unless all three match, a finished segment was pruned, or its id now means another segment.
            expected = previous.incarnation, previous.timeline, len(extents.segments)
            if (extents.incarnation, extents.timeline, segment_count) != expected:
                extents = topic.fetch_extents()

        self._previous = extents
        return extents


def _to_extents(positions: TopicPositions) -> TopicExtents:
    segments = {
        int(segment_id): SegmentExtent(
            start_offset=segment["startOffset"],
            end_offset=segment["stableOffset"],
            terminated=segment["terminated"] and segment["stableOffset"] == segment["endOffset"],
            parent_ids=tuple(segment["parentIds"]),
        )
        for segment_id, segment in positions["segments"].items()
    }

    pinned_ids = frozenset(
        int(segment_id)
        for segment_id, segment in positions["segments"].items()
        if segment["stableOffset"] < segment["endOffset"]
    )
    return TopicExtents(positions["incarnation"], segments, positions["timeline"], pinned_ids)


def _resolve_offset(segment_id: int, offset: int, extents: TopicExtents) -> int:
    if offset >= 0:
        return offset
    if (extent := extents.segments.get(segment_id)) is None:
        return sys.maxsize  # Both edges of a pruned segment are past all of its messages.
    return extent.start_offset if offset == EARLIEST_OFFSET else extent.end_offset


def get_admin(options: ReadOptions) -> Admin:
    return _shared_admin(options.url, options.token, options.retry_timeout_seconds)


@cache
def _shared_admin(url: str | None, token: Token | None, retry_timeout_seconds: int) -> Admin:
    """Return this process's client. Readers cannot own one because engines pickle them."""
    return Admin(
        url, token, timeout_seconds=REQUEST_TIMEOUT_SECONDS, retry_timeout_seconds=retry_timeout_seconds
    )
