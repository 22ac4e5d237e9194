"""Find where a query starts and ends in a topic, and check that the topic has kept its unread messages."""

from __future__ import annotations

import logging
import sys
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import cache
from itertools import count

from scalable.client import Admin
from scalable.client.credentials import Token
from scalable.domain.keyspace import HashRange
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.checkpoint import Checkpoint, Resumption, SegmentExtent, resume
from scalable.spark.options import EARLIEST_OFFSET, Position, SourceOptions
from scalable.wire.rest import SegmentNode

REQUEST_TIMEOUT_SECONDS = 10.0
HISTORY_PAGE_SIZE = 100

logger = logging.getLogger(__name__)


class TopicChanged(Exception):
    """The topic was deleted and recreated after the checkpoint was taken."""


class DataLoss(Exception):
    """Messages were deleted before the query read them. With `failOnDataLoss=false` it skips them instead."""


@dataclass(frozen=True, slots=True)
class TopicExtents:
    """The offset range of every segment of a topic."""

    incarnation: int
    segments: Mapping[int, SegmentExtent]
    timeline: int

    def at(self, positions: Mapping[int, int]) -> Checkpoint:
        return Checkpoint(self.incarnation, positions, timeline=self.timeline)

    def resume(self, checkpoint: Checkpoint) -> Resumption:
        return resume(checkpoint, self.segments, {}, next_segment_id=max(self.segments, default=0) + 1)


@dataclass(frozen=True, slots=True)
class SourceTopic:
    """One of the topics that a query reads."""

    options: SourceOptions
    name: TopicName

    def fetch_extents(self) -> TopicExtents:
        positions = get_admin(self.options).get_positions(self.name)
        segments = {
            int(segment_id): SegmentExtent(
                start_offset=segment["startOffset"],
                end_offset=segment["stableOffset"],
                terminated=segment["terminated"] and segment["stableOffset"] == segment["endOffset"],
                parent_ids=tuple(segment["parentIds"]),
            )
            for segment_id, segment in positions["segments"].items()
        }
        return TopicExtents(positions["incarnation"], segments, positions["timeline"])

    def find_start(self, extents: TopicExtents) -> Checkpoint:
        """Resolve the starting option. Deleted messages count as lost only if its offsets include them.

        Raises DataLoss, TopicChanged, DatabaseRolledBack, or InvalidParameter if a checkpoint is invalid.
        """
        start = self._resolve(self.options.starting[self.name], extents)
        resumption = extents.resume(start)
        if start.positions:
            self.report_pruned(start, extents)
            for skipped in resumption.skipped:
                self.report_gap(skipped.segment_id, start.positions.get(skipped.segment_id, 0))
        return extents.at(resumption.positions if start.positions or resumption.skipped else {})

    def find_end(self, extents: TopicExtents) -> Checkpoint:
        """Resolve the ending option. Raises TopicChanged, DatabaseRolledBack or InvalidParameter."""
        ending = self.options.ending[self.name]
        positions = extents.resume(self._resolve(ending, extents)).positions
        if isinstance(ending, Checkpoint):
            return extents.at(positions)
        # An open transaction in a sealed segment holds back the later messages in its descendants.
        readable = Checkpoint.latest(extents.incarnation, extents.segments).readable(extents.segments)
        return extents.at({key: positions[key] for key in readable})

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
                return extents.at({key: _resolve_offset(key, each, extents) for key, each in offsets.items()})

    def cut(self, checkpoint: Checkpoint, time_ms: int) -> Checkpoint:
        """Move a checkpoint back until it includes no message that was stored at or after a time."""
        limits = get_admin(self.options).get_checkpoint_at(self.name, time_ms)
        if limits.incarnation != checkpoint.incarnation:
            raise self.changed()
        ends = {key: min(end, limits.positions.get(key, end)) for key, end in checkpoint.positions.items()}
        return replace(checkpoint, positions=ends)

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
        if not (pruned := checkpoint.positions.keys() - extents.segments.keys()):
            return
        admin = get_admin(self.options)
        history: dict[int, SegmentNode] = {}
        for offset in count(step=HISTORY_PAGE_SIZE):  # The most recently pruned segments come first.
            page = admin.list_pruned_segments(self.name, limit=HISTORY_PAGE_SIZE, offset=offset)
            history |= {segment["segmentId"]: segment for segment in page}
            if not page or pruned <= history.keys():
                break
        earlier: list[HashRange] = []
        for segment_id, segment in sorted(history.items()):  # A later segment that overlaps is a descendant.
            hashes, position = HashRange(**segment["hashRange"]), checkpoint.positions.get(segment_id, 0)
            if segment_id in pruned or any(map(hashes.overlaps, earlier)):
                earlier.append(hashes)
                if position < (segment["endOffset"] or 0):
                    self.report_gap(segment_id, position)

    def report_gap(self, segment_id: int, offset: int) -> None:
        gap = f"Unread messages from offset {offset} in segment {segment_id} of {self.name} were deleted."
        if self.options.fail_on_data_loss:
            raise DataLoss(f"{gap} Set failOnDataLoss=false to skip them.")
        logger.warning("%s Skipping them.", gap)


def _resolve_offset(segment_id: int, offset: int, extents: TopicExtents) -> int:
    if offset >= 0:
        return offset
    if (extent := extents.segments.get(segment_id)) is None:
        return sys.maxsize  # Both edges of a pruned segment are past all of its messages.
    return extent.start_offset if offset == EARLIEST_OFFSET else extent.end_offset


def get_admin(options: SourceOptions) -> Admin:
    return _shared_admin(options.url, options.token, options.retry_timeout_seconds)


@cache
def _shared_admin(url: str, token: Token, retry_timeout_seconds: int) -> Admin:
    """Return this process's client. Readers cannot own one because Spark pickles them."""
    return Admin(
        url, token, timeout_seconds=REQUEST_TIMEOUT_SECONDS, retry_timeout_seconds=retry_timeout_seconds
    )
