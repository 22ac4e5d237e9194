"""Divide ranges of offsets among an engine's tasks, and read them."""

import logging
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from math import ceil

from scalable.client.reading.topics import (
    EARLIEST_OFFSET,
    Position,
    ReadOptions,
    SourceTopic,
    TopicExtents,
    get_admin,
)
from scalable.domain.errors import SegmentNotFound, Throttled, TopicDeleted
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.checkpoint import Checkpoint

MAX_THROTTLED_SECONDS = 5.0

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class SegmentSlice:
    """The offset range [first, end) of one segment.

    A recreated topic reuses segment ids, and a restored database reuses offsets. The incarnation and the
    timeline detect this. A slice `from_earliest` starts at the first message that is left when it is read.
    """

    topic: TopicName
    incarnation: int
    segment_id: int
    first: int
    end: int
    timeline: int = 0
    from_earliest: bool = False

    @property
    def size(self) -> int:
        return self.end - self.first

    @property
    def checkpoint(self) -> Checkpoint:
        return Checkpoint(self.incarnation, {self.segment_id: self.end}, timeline=self.timeline)


def slices_between(topic: TopicName, start: Checkpoint, end: Checkpoint) -> list[SegmentSlice]:
    """Return one slice per segment that has messages between the checkpoints, parents first."""
    slices = []
    for segment_id, end_offset in sorted(end.positions.items()):
        first_offset = start.positions.get(segment_id, 0)
        if first_offset < end_offset:
            slices.append(
                SegmentSlice(topic, end.incarnation, segment_id, first_offset, end_offset, end.timeline)
            )
    return slices


def plan_range(topic: SourceTopic, starting: Position, ending: Position) -> list[SegmentSlice]:
    """Return the slices of a bounded read, parents first.

    Raises DataLoss, TopicChanged, DatabaseRolledBack, or InvalidParameter if a checkpoint is invalid.
    """
    extents = topic.fetch_extents()

    def is_from_earliest(part: SegmentSlice) -> bool:
        if isinstance(starting, int):
            return part.first == extents.segments[part.segment_id].start_offset
        if isinstance(starting, dict):
            return starting.get(part.segment_id) == EARLIEST_OFFSET
        return starting == "earliest"

    start = topic.find_start(starting, extents)
    end = topic.find_end(ending, extents)
    slices = slices_between(topic.name, start, end)
    return [replace(part, from_earliest=is_from_earliest(part)) for part in slices]


def group_by_lineage(slices: Sequence[SegmentSlice], extents: TopicExtents) -> list[list[SegmentSlice]]:
    """Put each of a topic's slices into one group with those of its ancestors. No key is in two groups."""
    slices_by_id = {part.segment_id: part for part in slices}
    joined_to = {segment_id: segment_id for segment_id in slices_by_id}  # A union-find forest.

    def find_root(segment_id: int) -> int:
        while joined_to[segment_id] != segment_id:
            joined_to[segment_id] = joined_to[joined_to[segment_id]]
            segment_id = joined_to[segment_id]
        return segment_id

    # A segment with a slice joins the groups of its ancestors. One without passes them on to its children.
    groups_above: dict[int, set[int]] = {}
    for segment_id, extent in sorted(extents.segments.items()):
        ancestor_roots: set[int] = set()
        for parent_id in extent.parent_ids:
            ancestor_roots.update(map(find_root, groups_above.get(parent_id, ())))

        if segment_id in slices_by_id:
            joined_to.update(dict.fromkeys(ancestor_roots, segment_id))
            groups_above[segment_id] = {segment_id}
        else:
            groups_above[segment_id] = ancestor_roots

    groups: dict[int, list[SegmentSlice]] = {}
    for segment_id in sorted(slices_by_id):
        groups.setdefault(find_root(segment_id), []).append(slices_by_id[segment_id])
    return list(groups.values())


def divide(slices: Sequence[SegmentSlice], *, max_messages: int, min_count: int = 1) -> list[SegmentSlice]:
    """Cut the large slices to get `min_count` slices of at most `max_messages`. The order is kept."""
    total_messages = sum(part.size for part in slices)
    target_count = min_count if min_count > len(slices) else 1

    pieces: list[SegmentSlice] = []
    for part in slices:
        count = max(ceil(part.size * target_count / total_messages), ceil(part.size / max_messages))
        count = min(count, part.size)
        edges = (part.first + part.size * index // count for index in range(count + 1))
        pieces += (replace(part, first=first, end=end) for first, end in pairwise(edges))
    return pieces


def read_slice(options: ReadOptions, part: SegmentSlice) -> Iterator[tuple[int, bytes]]:
    """Yield the base offset and the bytes of each batch. The first and the last can extend past the slice.

    An engine can replay a planned slice without validating it again. Raises TopicChanged if the topic
    was recreated, DatabaseRolledBack if a restore lost the slice's messages, or DataLoss.
    """
    topic = SourceTopic(options, part.topic)
    offset = part.first

    while offset < part.end:
        may_skip = part.from_earliest and offset == part.first

        try:
            page = get_admin(options).read_batches(
                part.topic,
                part.segment_id,
                incarnation=part.incarnation,
                offset=offset,
                max_bytes=options.max_bytes,
            )
        except Throttled as error:  # A rate limit slows the query down, however long the wait is.
            logger.warning("Waiting to read %s: %s", part.topic, error)
            time.sleep(min(error.retry_after_seconds, MAX_THROTTLED_SECONDS))
            continue
        except TopicDeleted:
            raise topic.changed() from None
        except SegmentNotFound:
            topic.verify(part.checkpoint, timeline=None)
            if not may_skip:
                topic.report_gap(part.segment_id, offset)
            return

        topic.verify(part.checkpoint, timeline=page.timeline)
        if page.next_offset <= offset:
            raise RuntimeError(f"Segment {part.segment_id} returned no messages at offset {offset}.")
        if page.start_offset > offset and not may_skip:
            topic.report_gap(part.segment_id, offset)

        for base_offset, data in page.batches:
            if base_offset < part.end:
                yield base_offset, data
        offset = page.next_offset
