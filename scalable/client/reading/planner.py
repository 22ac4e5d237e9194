"""Choose where the next step of a stream ends."""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from scalable.client.reading.topics import ReadOptions, SourceTopic, TopicExtents, get_admin
from scalable.domain.errors import TopicDeleted
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.checkpoint import Checkpoint, SegmentExtent

Checkpoints = Mapping[TopicName, Checkpoint]
Extents = Mapping[TopicName, TopicExtents]

UNUSED_SHARE = 0.05
"""A step may leave this much of its limit unused, which saves requests."""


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
    ends = _advance(starts, allowed)
    if max_messages is not None and sum(_count(starts, ends, extents)) > max_messages:
        ends = _take_oldest(options, starts, ends, extents, max_messages)
    if not (behind := [name for name, end in ends.items() if extents[name].has_messages_after(end)]):
        return ends
    aligned = _advance(starts, _up_to(extents, _align(options, ends, behind)))
    if aligned != starts or any(extents[name].blocks(start) for name, start in starts.items()):
        return aligned
    return ends  # The database clock was set back, so a child looks older than its parent.


def find_oldest_ms(options: ReadOptions, checkpoints: Checkpoints) -> tuple[int, int]:
    """Return when the oldest message after the checkpoints was stored, and the time on the same clock now.

    Without such a message, both are the current time. Raises TopicChanged.
    """
    found = []
    for name, checkpoint in checkpoints.items():
        try:
            found.append(get_admin(options).find_oldest_unread(name, checkpoint))
        except TopicDeleted:
            raise SourceTopic(options, name).changed() from None

    now_ms = found[-1]["nowMs"]
    return min(filter(None, (each["storedAtMs"] for each in found)), default=now_ms), now_ms


def _take_oldest(
    options: ReadOptions, starts: Checkpoints, ends: Checkpoints, extents: Extents, limit: int
) -> Checkpoints:
    """Shorten a step to its oldest `limit` messages, with a binary search for their storage time.

    A share of the limit for each segment would not do. All segments stop at the time at which the first one
    has used up its share, so a hot key or a burst would leave most of the limit unused.
    """
    within, beyond, room = starts, ends, limit
    if len(_count(starts, ends, extents)) > 1:
        low_ms, _ = find_oldest_ms(options, starts)
        # The step cannot end later than where one segment alone fills it.
        furthest = _advance(starts, {name: _limit(extents[name], starts[name], limit) for name in starts})
        time_ms = high_ms = find_oldest_ms(options, furthest)[0] + 1
        while time_ms > low_ms and room > limit * UNUSED_SHARE and len(_count(within, beyond, extents)) > 1:
            tried = _advance(starts, _up_to(extents, _cut(options, beyond, time_ms)))
            if (count := sum(_count(starts, tried, extents))) <= limit:
                low_ms, within, room = time_ms, tried, limit - count
            else:
                high_ms, beyond = time_ms, tried
            time_ms = (low_ms + high_ms) // 2
    # The segments share the rest. One millisecond alone can have more messages than the limit.
    filled = _advance(within, _up_to(extents, beyond), room)
    return filled if room == limit or sum(_count(starts, filled, extents)) <= limit else within


def _count(starts: Checkpoints, ends: Checkpoints, extents: Extents) -> list[int]:
    """Return the number of messages in each segment that has any between the checkpoints."""
    counts = (
        offset - extents[name].first_unread(starts[name], key)
        for name, end in ends.items()
        for key, offset in end.positions.items()
    )
    return [count for count in counts if count > 0]


def _up_to(extents: Extents, ends: Checkpoints) -> Extents:
    return {name: extents[name].up_to(end.positions) for name, end in ends.items()}


def _cut(options: ReadOptions, ends: Checkpoints, time_ms: int) -> Checkpoints:
    return {name: SourceTopic(options, name).cut(end, time_ms) for name, end in ends.items()}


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

    oldest_ms, _ = find_oldest_ms(options, {name: ends[name] for name in behind})
    return _cut(options, ends, oldest_ms + 1)
