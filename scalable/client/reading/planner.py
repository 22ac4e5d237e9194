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
    if max_messages is not None and sum(_count_by_segment(starts, ends, extents)) > max_messages:
        ends = _take_oldest(options, starts, ends, extents, max_messages)

    unfinished_topics = [name for name, end in ends.items() if extents[name].has_messages_after(end)]
    if not unfinished_topics:
        return ends

    # A limit or an open transaction has left a message out, so all segments stop at its storage time.
    aligned_limits = _align(options, ends, unfinished_topics)
    aligned_ends = _advance(starts, _up_to(extents, aligned_limits))
    if aligned_ends != starts or any(extents[name].blocks(start) for name, start in starts.items()):
        return aligned_ends
    return ends  # The database clock was set back, so a child looks older than its parent.


def find_oldest_ms(options: ReadOptions, checkpoints: Checkpoints) -> tuple[int, int]:
    """Return when the oldest message after the checkpoints was stored, and the time on the same clock now.

    Without such a message, both are the current time. Raises TopicChanged.
    """
    responses = []
    for name, checkpoint in checkpoints.items():
        try:
            responses.append(get_admin(options).find_oldest_unread(name, checkpoint))
        except TopicDeleted:
            raise SourceTopic(options, name).changed() from None

    now_ms = responses[-1]["nowMs"]
    stored_times_ms = [response["storedAtMs"] for response in responses if response["storedAtMs"]]
    return min(stored_times_ms, default=now_ms), now_ms


def _take_oldest(
    options: ReadOptions, starts: Checkpoints, ends: Checkpoints, extents: Extents, limit: int
) -> Checkpoints:
    """Shorten a step to its oldest `limit` messages, with a binary search for their storage time.

    A share of the limit for each segment would not do. All segments stop at the time at which the first one
    has used up its share, so a hot key or a burst would leave most of the limit unused.
    """
    within, beyond = starts, ends  # The last known ends with at most `limit` messages, and with more.
    room = limit
    if len(_count_by_segment(starts, ends, extents)) > 1:
        low_ms, _ = find_oldest_ms(options, starts)
        # The step cannot end later than where one segment alone fills it.
        furthest = _advance(starts, {name: _limit(extents[name], starts[name], limit) for name in starts})
        furthest_ms, _ = find_oldest_ms(options, furthest)

        time_ms = high_ms = furthest_ms + 1
        while time_ms > low_ms and room > limit * UNUSED_SHARE:
            if len(_count_by_segment(within, beyond, extents)) <= 1:
                break  # The remaining messages are in one segment, so they are already in order.

            tried_ends = _advance(starts, _up_to(extents, _cut(options, beyond, time_ms)))
            messages = sum(_count_by_segment(starts, tried_ends, extents))
            if messages <= limit:
                low_ms = time_ms
                within = tried_ends
                room = limit - messages
            else:
                high_ms = time_ms
                beyond = tried_ends
            time_ms = (low_ms + high_ms) // 2

    # The segments share the rest. One millisecond alone can have more messages than the limit.
    filled = _advance(within, _up_to(extents, beyond), room)
    is_within_empty = room == limit  # An empty step is worse than one that exceeds the limit.
    if is_within_empty or sum(_count_by_segment(starts, filled, extents)) <= limit:
        return filled
    return within


def _count_by_segment(starts: Checkpoints, ends: Checkpoints, extents: Extents) -> list[int]:
    """Return the number of messages in each segment that has any between the checkpoints."""
    counts = []
    for name, end in ends.items():
        for segment_id, end_offset in end.positions.items():
            count = end_offset - extents[name].first_unread(starts[name], segment_id)
            if count > 0:
                counts.append(count)
    return counts


def _up_to(extents: Extents, ends: Checkpoints) -> Extents:
    """Hide the messages after the checkpoints."""
    return {name: extents[name].up_to(end.positions) for name, end in ends.items()}


def _cut(options: ReadOptions, ends: Checkpoints, time_ms: int) -> Checkpoints:
    """Move the checkpoints back to a storage time. This takes one request per topic."""
    return {name: SourceTopic(options, name).cut(end, time_ms) for name, end in ends.items()}


def _limit(extents: TopicExtents, start: Checkpoint, messages: int | None) -> TopicExtents:
    """Hide all but the first `messages` unread messages of each segment. None hides nothing."""
    if messages is None:
        return extents
    ends = {segment_id: extents.first_unread(start, segment_id) + messages for segment_id in extents.segments}
    return extents.up_to(ends)


def _advance(starts: Checkpoints, extents: Extents, max_messages: int | None = None) -> Checkpoints:
    """Move the checkpoints to the ends of the extents, or by about `max_messages`, parents before children.

    Each round advances one generation of segments, which share what is left of the limit. The first round
    takes at least one message from each segment, even if that exceeds the limit, to make progress.
    """
    walks = {name: _Walk(start, extents[name]) for name, start in starts.items()}
    messages_per_segment = None
    is_first_round = True

    while True:
        if max_messages is not None:
            backlogs = []
            for walk in walks.values():
                backlogs += walk.list_backlogs()
            if not is_first_round and max_messages < len(backlogs):
                break

            messages_per_segment = _fair_share(max_messages, backlogs)
            if messages_per_segment is None:
                max_messages -= sum(backlogs)
            else:
                max_messages -= sum(min(backlog, messages_per_segment) for backlog in backlogs)

        has_moved = [walk.advance(messages_per_segment) for walk in walks.values()]
        if not any(has_moved):
            break
        is_first_round = False

    return {name: walk.reached for name, walk in walks.items()}


class _Walk:
    """A checkpoint on its way through a topic. Each generation visits only the readable segments."""

    def __init__(self, start: Checkpoint, extents: TopicExtents) -> None:
        self._extents = extents
        self._positions = {
            segment_id: offset
            for segment_id, offset in start.positions.items()
            if segment_id in extents.segments
        }
        self.reached = replace(start, positions=self._positions, timeline=extents.timeline)
        """How far the walk has come. It shares `_positions`, and so follows each `advance`."""
        self._readable: dict[int, SegmentExtent] = {}
        """The segments whose parents have all been passed."""
        self._children: dict[int, list[int]] = defaultdict(list)
        """The children of each segment that has not been passed yet."""

        passed_ids = extents.find_finished(start).keys() & start.readable(extents.segments)
        self._positions |= dict.fromkeys(passed_ids - self._positions.keys(), 0)  # These are empty.

        remaining_ids = extents.segments.keys() - passed_ids
        for segment_id in remaining_ids:
            for parent_id in remaining_ids.intersection(extents.segments[segment_id].parent_ids):
                self._children[parent_id].append(segment_id)
        self._open(list(remaining_ids))

    def list_backlogs(self) -> list[int]:
        """Return the number of unread messages in each readable segment that has any."""
        counts = (
            extent.end_offset - self._extents.first_unread(self.reached, segment_id)
            for segment_id, extent in self._readable.items()
        )
        return [count for count in counts if count > 0]

    def advance(self, max_messages: int | None) -> bool:
        """Pass up to `max_messages` in each readable segment, and return whether anything has changed."""
        old_positions = {
            segment_id: self._positions[segment_id]
            for segment_id in self._readable
            if segment_id in self._positions
        }
        advanced = self._extents.at(old_positions).advance(self._readable, max_messages=max_messages)
        self._positions.update(advanced.positions)

        for segment_id in advanced.positions:
            if self._is_finished(segment_id):
                del self._readable[segment_id]
                self._open(self._children.pop(segment_id, []))
        return advanced.positions != old_positions

    def _open(self, candidate_ids: list[int]) -> None:
        """Make the candidates readable whose parents have been passed, and pass any that is finished."""
        while candidate_ids:
            segment_id = candidate_ids.pop()
            extent = self._extents.segments[segment_id]
            if self._children.keys().isdisjoint(extent.parent_ids):
                self._readable[segment_id] = extent
                if self._is_finished(segment_id):
                    candidate_ids += self._children.pop(segment_id, [])

    def _is_finished(self, segment_id: int) -> bool:
        extent = self._extents.segments[segment_id]
        return extent.terminated and self._positions.get(segment_id, 0) >= extent.end_offset


def _fair_share(total: int, backlogs: Iterable[int]) -> int | None:
    """Return the highest limit per segment that reads at most `total` messages, but at least 1.

    Return None if all backlogs fit.
    """
    # A backlog below the equal share is read completely, which leaves more for the larger ones.
    larger_backlogs = sorted(backlogs, reverse=True)
    while larger_backlogs and larger_backlogs[-1] <= total // len(larger_backlogs):
        total -= larger_backlogs.pop()

    if not larger_backlogs:
        return None
    return max(1, total // len(larger_backlogs))


def _align(options: ReadOptions, ends: Checkpoints, unfinished_topics: Sequence[TopicName]) -> Checkpoints:
    """Move the ends back to the millisecond in which the oldest message after them was stored."""
    admin = get_admin(options)
    if len(ends) == 1:  # This takes one request instead of two.
        return {name: admin.align_checkpoint(name, end) for name, end in ends.items()}

    oldest_ms, _ = find_oldest_ms(options, {name: ends[name] for name in unfinished_topics})
    return _cut(options, ends, oldest_ms + 1)
