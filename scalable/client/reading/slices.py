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
    slices = (
        SegmentSlice(topic, end.incarnation, key, start.positions.get(key, 0), offset, end.timeline)
        for key, offset in sorted(end.positions.items())
    )
    return [part for part in slices if part.size > 0]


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

    slices = slices_between(topic.name, topic.find_start(starting, extents), topic.find_end(ending, extents))
    return [replace(part, from_earliest=is_from_earliest(part)) for part in slices]


def group_by_lineage(slices: Sequence[SegmentSlice], extents: TopicExtents) -> list[list[SegmentSlice]]:
    """Put each of a topic's slices into one group with those of its ancestors. No key is in two groups."""
    by_id = {part.segment_id: part for part in slices}
    joined = {key: key for key in by_id}  # A union-find forest.

    def find_root(key: int) -> int:
        while joined[key] != key:
            joined[key] = joined[joined[key]]
            key = joined[key]
        return key

    nearest: dict[int, set[int]] = {}
    for key, extent in sorted(extents.segments.items()):
        ancestors = {find_root(each) for parent in extent.parent_ids for each in nearest.get(parent, ())}
        nearest[key] = {key} if key in by_id else ancestors
        if key in by_id:
            joined.update(dict.fromkeys(ancestors, key))

    groups: dict[int, list[SegmentSlice]] = {}
    for key in sorted(by_id):
        groups.setdefault(find_root(key), []).append(by_id[key])
    return list(groups.values())


def divide(slices: Sequence[SegmentSlice], *, max_messages: int, min_count: int = 1) -> list[SegmentSlice]:
    """Cut the large slices to get `min_count` slices of at most `max_messages`. The order is kept."""
    total = sum(part.size for part in slices)
    wanted = min_count if min_count > len(slices) else 1

    pieces: list[SegmentSlice] = []
    for part in slices:
        count = max(ceil(part.size * wanted / total), ceil(part.size / max_messages))
        count = min(count, part.size)
        edges = (part.first + part.size * index // count for index in range(count + 1))
        pieces += (replace(part, first=first, end=end) for first, end in pairwise(edges))
    return pieces


def read_slice(options: ReadOptions, part: SegmentSlice) -> Iterator[tuple[int, bytes]]:
    """Yield the base offset and the bytes of each batch. The first and the last can extend past the slice.

    An engine can replay a planned slice without validating it again. Raises TopicChanged if the topic
    was recreated, DatabaseRolledBack if a restore lost the slice's messages, or DataLoss.
    """
    topic, offset = SourceTopic(options, part.topic), part.first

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

        yield from (batch for batch in page.batches if batch[0] < part.end)
        offset = page.next_offset
