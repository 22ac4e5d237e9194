"""Choose where the next step of a stream ends."""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from scalable.client.reading.topics import ReadOptions, SourceTopic, TopicExtents, get_admin
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.checkpoint import Checkpoint, SegmentExtent

Checkpoints = Mapping[TopicName, Checkpoint]
Extents = Mapping[TopicName, TopicExtents]


def plan_step(
    options: ReadOptions,
    starts: Checkpoints,
    extents: Extents,
    *,
    max_messages: int | None = None,
    max_segment_messages: int | None = None,
) -> Checkpoints:
    """Advance all segments to the same storage time, across any number of splits and merges.

    Otherwise one segment would move the watermark past another's backlog or open transaction.

    Raises DataLoss, TopicChanged or DatabaseRolledBack.
    """
    for name, start in starts.items():
        SourceTopic(options, name).check_start(start, extents[name])
    allowed = {name: _limit(extents[name], start, max_segment_messages) for name, start in starts.items()}
    ends = _advance(starts, allowed, max_messages)
    if not (behind := [name for name, end in ends.items() if extents[name].has_messages_after(end)]):
        return ends
    limits = _align(options, ends, behind)
    aligned = _advance(starts, {name: extents[name].up_to(limits[name].positions) for name in starts})
    if aligned != starts or any(extents[name].blocks(start) for name, start in starts.items()):
        return aligned
    return ends  # The database clock was set back, so a child looks older than its parent.


def _limit(extents: TopicExtents, start: Checkpoint, messages: int | None) -> TopicExtents:
    if messages is None:
        return extents
    return extents.up_to({key: extents.first_unread(start, key) + messages for key in extents.segments})


def _advance(starts: Checkpoints, extents: Extents, max_messages: int | None = None) -> Checkpoints:
    """Advance one generation of segments after another. The first may exceed the limit to make progress."""
    walks = {name: _Walk(start, extents[name]) for name, start in starts.items()}
    share, is_first = None, True
    while True:
        if max_messages is not None:
            backlogs = [count for walk in walks.values() for count in walk.list_backlogs()]
            if not is_first and max_messages < len(backlogs):
                break
            share = _fair_share(max_messages, backlogs)
            max_messages -= sum(min(count, share or count) for count in backlogs)
        moved, is_first = [walk.advance(share) for walk in walks.values()], False
        if not any(moved):
            break
    return {name: walk.reached for name, walk in walks.items()}


class _Walk:
    """A checkpoint on its way through a topic. Each generation visits only the readable segments."""

    def __init__(self, start: Checkpoint, extents: TopicExtents) -> None:
        self._extents = extents
        self._positions = {key: offset for key, offset in start.positions.items() if key in extents.segments}
        self.reached = replace(start, positions=self._positions, timeline=extents.timeline)
        self._readable: dict[int, SegmentExtent] = {}
        self._children: dict[int, list[int]] = defaultdict(list)
        """The children of each segment that has not been passed yet."""
        passed = extents.find_finished(start).keys() & start.readable(extents.segments)
        self._positions |= dict.fromkeys(passed - self._positions.keys(), 0)  # These are empty.
        remaining = extents.segments.keys() - passed
        for key in remaining:
            for parent_id in remaining.intersection(extents.segments[key].parent_ids):
                self._children[parent_id].append(key)
        self._open(list(remaining))

    def list_backlogs(self) -> list[int]:
        counts = (
            each.end_offset - self._extents.first_unread(self.reached, key)
            for key, each in self._readable.items()
        )
        return [count for count in counts if count > 0]

    def advance(self, max_messages: int | None) -> bool:
        """Pass up to `max_messages` in each readable segment, and return whether anything has changed."""
        before = {key: self._positions[key] for key in self._readable if key in self._positions}
        after = self._extents.at(before).advance(self._readable, max_messages=max_messages).positions
        self._positions.update(after)
        for key in filter(self._is_finished, after):
            del self._readable[key]
            self._open(self._children.pop(key, []))
        return after != before

    def _open(self, candidates: list[int]) -> None:
        while candidates:
            extent = self._extents.segments[key := candidates.pop()]
            if self._children.keys().isdisjoint(extent.parent_ids):
                self._readable[key] = extent
                if self._is_finished(key):
                    candidates += self._children.pop(key, [])

    def _is_finished(self, segment_id: int) -> bool:
        extent = self._extents.segments[segment_id]
        return extent.terminated and self._positions.get(segment_id, 0) >= extent.end_offset


def _fair_share(total: int, backlogs: Iterable[int]) -> int | None:
    """Return the highest limit per segment that reads at most `total` messages, but at least 1."""
    waiting = sorted(backlogs, reverse=True)
    while waiting and waiting[-1] <= total // len(waiting):
        total -= waiting.pop()
    return max(1, total // len(waiting)) if waiting else None


def _align(options: ReadOptions, ends: Checkpoints, behind: Sequence[TopicName]) -> Checkpoints:
    """Move the ends back to the millisecond in which the oldest message after them was stored."""
    admin = get_admin(options)
    if len(ends) == 1:  # This takes one request instead of two.
        return {name: admin.align_checkpoint(name, end) for name, end in ends.items()}
    times = (admin.find_oldest_unread(name, ends[name])["storedAtMs"] for name in behind)
    if (oldest_ms := min(filter(None, times), default=None)) is None:
        return ends
    return {name: SourceTopic(options, name).cut(end, oldest_ms + 1) for name, end in ends.items()}
