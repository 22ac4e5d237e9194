"""Choose where the next step of a stream ends."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from scalable.client.reading.topics import ReadOptions, SourceTopic, TopicExtents, get_admin
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.checkpoint import Checkpoint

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
    reached, share = starts, None
    while True:
        if max_messages is not None:
            backlogs = [count for name in starts for count in _backlogs(reached[name], extents[name])]
            if reached is not starts and max_messages < len(backlogs):
                return reached
            share = _fair_share(max_messages, backlogs)
            max_messages -= sum(min(count, share or count) for count in backlogs)
        ends = {
            name: replace(
                each.advance(extents[name].segments, max_messages=share), timeline=extents[name].timeline
            )
            for name, each in reached.items()
        }
        if ends == reached:
            return ends
        reached = ends


def _backlogs(start: Checkpoint, extents: TopicExtents) -> list[int]:
    readable = start.readable(extents.segments)
    counts = (extents.segments[key].end_offset - extents.first_unread(start, key) for key in readable)
    return [count for count in counts if count > 0]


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
