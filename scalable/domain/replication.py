"""The rules of replication between installations. See docs/design/replication.md."""

from __future__ import annotations

import re
from bisect import bisect_right
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from itertools import chain, groupby, pairwise
from operator import itemgetter
from typing import NamedTuple

from scalable.domain.errors import InvalidName, SubscriptionReserved
from scalable.domain.keyspace import MAX_HASH, HashRange, key_hash
from scalable.domain.ranges import Ranges, clip_ranges, merge_ranges, subtract_ranges
from scalable.domain.timelines import Counters, counter_offsets

# Links
#
# A link replicates one topic to one peer.

SUBSCRIPTION_PREFIX = "__replication."
DEFAULT_BACKLOG_QUOTA_BYTES = 10 * 2**30
MAX_PEERS = 32


class LinkState(StrEnum):
    """The state of a link. A replicator records the first three, and the others are derived."""

    REPLICATING = "replicating"
    UNREACHABLE = "unreachable"
    STOPPED = "stopped"
    """The peer rejected a message or the credentials."""
    WAITING = "waiting"
    """No replicator is running the link."""
    PAUSED = "paused"
    GAP = "gap"
    """The link is replicating, but has a gap that no operator has acknowledged."""


STATES_BY_URGENCY = (
    LinkState.STOPPED,
    LinkState.UNREACHABLE,
    LinkState.GAP,
    LinkState.WAITING,
    LinkState.PAUSED,
    LinkState.REPLICATING,
)


class GapCause(StrEnum):
    """The reason why two installations hold different messages."""

    DROPPED = "dropped"
    """A quota or a time to live removed messages before they were replicated."""
    SKIPPED = "skipped"
    RESTORED = "restored"
    FORGED = "forged"
    TOPIC_RECREATED = "topic_recreated"
    PEER_RESTORED = "peer_restored"
    PEER_TOPIC_DELETED = "peer_topic_deleted"


def validate_peer_name(name: str) -> str:
    """Return `name`, or raise InvalidName."""
    if not re.fullmatch(r"[A-Za-z0-9_-]{1,64}", name):
        problem = "it must have 1 to 64 letters, digits, hyphens or underscores"
        raise InvalidName(field="peer", value=name, problem=problem)
    return name


def subscription_name(peer: str) -> str:
    """Return the name of the subscription that holds a topic's backlog for a peer."""
    return SUBSCRIPTION_PREFIX + peer


def is_reserved(subscription: str) -> bool:
    return subscription.startswith(SUBSCRIPTION_PREFIX)


def reject_reserved(subscription: str) -> None:
    """Raise SubscriptionReserved if only a replicator may use the subscription."""
    if is_reserved(subscription):
        raise SubscriptionReserved(subscription=subscription)


# Origins and link positions
#
# Each segment of the source topic is one origin stream. See docs/design/replication.md.


class Origin(NamedTuple):
    """The segment in which a replicated message was first stored."""

    installation_id: str
    incarnation: int
    segment_id: int

    def __str__(self) -> str:
        return f"{self.installation_id}:{self.incarnation}:{self.segment_id}"

    @classmethod
    def parse(cls, text: str) -> Origin:
        """Parse the output of `str`, or raise ValueError."""
        installation_id, incarnation, segment_id = text.rsplit(":", 2)
        return cls(installation_id, int(incarnation), int(segment_id))


def keyless_hash(hash_range: HashRange, base_offset: int) -> int:
    """Choose the routing hash of a batch that has none, within the range of its source segment."""
    return hash_range.start + key_hash(str(base_offset)) % hash_range.size


@dataclass(frozen=True, slots=True)
class LinkPosition:
    """The part of a source topic that a peer has stored.

    `offsets` has the next offset of each open stream, by segment id. `finished` has the ids of the retired
    streams as sorted ranges [first, end), so its size does not grow with the topic's history.
    """

    offsets: dict[int, int] = field(default_factory=dict)
    finished: tuple[tuple[int, int], ...] = ()

    def is_finished(self, segment_id: int) -> bool:
        index = bisect_right(self.finished, segment_id, key=itemgetter(0))
        return index > 0 and segment_id < self.finished[index - 1][1]

    def advance(self, offsets: Mapping[int, int], finished: Iterable[tuple[int, int]] = ()) -> LinkPosition:
        """Move streams forward, and retire those in the `finished` ranges."""
        ranges: list[tuple[int, int]] = []
        for first, end in sorted([*self.finished, *finished]):
            if ranges and first <= ranges[-1][1]:
                ranges[-1] = ranges[-1][0], max(end, ranges[-1][1])
            elif first < end:
                ranges.append((first, end))
        result = LinkPosition({}, tuple(ranges))
        for key in self.offsets.keys() | offsets.keys():
            if not result.is_finished(key):
                result.offsets[key] = max(self.offsets.get(key, 0), offsets.get(key, 0))
        return result

    def covers(self, other: LinkPosition) -> bool:
        """Return whether this position includes all of `other`."""
        return self.advance(other.offsets, other.finished) == self


def surviving_position(position: LinkPosition, kept: Counters) -> LinkPosition | None:
    """Cut a peer's position back to what a restored source still has. Return None if nothing was lost.

    `kept` has the topic's counters at the moment of the restore. The source reuses all later offsets and
    segment ids for different messages.
    """
    offsets, finished, has_loss = {}, [], False
    for key, end_offset in counter_offsets(kept).items():
        if position.is_finished(key) and kept[f"sealed:{key}"]:
            finished.append((key, key + 1))
        elif position.is_finished(key) or position.offsets.get(key, 0) > end_offset:
            offsets[key], has_loss = end_offset, True
        elif key in position.offsets:
            offsets[key] = position.offsets[key]
    return LinkPosition().advance(offsets, finished) if has_loss else None


# Progress
#
# Progress describes what a subscription has acknowledged, in a form that does not depend on a layout.
#
# A message has the same origin stream, source offset and hash on every installation. Progress gives each hash
# of a stream the ranges of source offsets that it covers. See docs/design/replicated-subscriptions.md.

MAX_RANGES = 8_192
"""The ranges kept per origin stream. Dropping one can only cause repeats."""


@dataclass(frozen=True, slots=True)
class Coverage:
    """The acknowledged source offsets for each hash of one origin stream.

    Each step is (first hash, ranges) and lasts until the next one. Raises ValueError for invalid steps.
    """

    steps: tuple[tuple[int, Ranges], ...] = ((0, ()),)

    def __post_init__(self) -> None:
        starts = [*(start for start, _ in self.steps), MAX_HASH + 1]
        if starts[0] != 0 or any(low >= high for low, high in pairwise(starts)):
            raise ValueError(f"the hashes of a stream must start at 0 and ascend to at most {MAX_HASH}")

    @classmethod
    def within(cls, hash_range: HashRange, ranges: Iterable[tuple[int, int]]) -> Coverage:
        """Cover some source offsets in one hash range."""
        steps = {0: (), hash_range.start: merge_ranges(ranges), hash_range.end + 1: ()}
        return _coalesce(step for step in steps.items() if step[0] <= MAX_HASH)

    @classmethod
    def from_rows(cls, rows: Iterable[Sequence[int]]) -> Coverage:
        """Parse the output of `to_rows`, or raise ValueError."""
        steps = []
        for start, *bounds in rows:
            if len(bounds) % 2 == 0:
                raise ValueError("a step must have a hash, an offset, and then pairs of offsets")
            steps.append((start, merge_ranges(zip([0, *bounds[1::2]], bounds[::2], strict=True))))
        return cls(tuple(steps))

    def to_rows(self) -> tuple[tuple[int, ...], ...]:
        """Return each step as its hash, the end of the range that starts at 0, and the other ranges."""
        rows = []
        for start, ranges in self.steps:
            bounds = list(chain.from_iterable(ranges))
            rows.append((start, *bounds[1:]) if bounds[:1] == [0] else (start, 0, *bounds))
        return tuple(rows)

    @property
    def size(self) -> int:
        return sum(max(1, len(ranges)) for _, ranges in self.steps)

    @property
    def end(self) -> int:
        """The offset after the last covered one."""
        return max((ranges[-1][1] for _, ranges in self.steps if ranges), default=0)

    def at(self, hash16: int) -> Ranges:
        return self.steps[self._index(hash16)][1]

    def between(self, hash_min: int, hash_max: int) -> list[Ranges]:
        """Return the ranges of each step in an inclusive range of hashes."""
        return [ranges for _, ranges in self.steps[self._index(hash_min) : self._index(hash_max) + 1]]

    def merge(self, other: Coverage) -> Coverage:
        """Return the union, within `MAX_RANGES`."""
        starts = sorted({start for start, _ in self.steps + other.steps})
        return _coalesce((start, merge_ranges(self.at(start) + other.at(start))) for start in starts).fit(
            MAX_RANGES
        )

    def limit(self, end: int) -> Coverage:
        return _coalesce((start, clip_ranges(ranges, 0, end)) for start, ranges in self.steps)

    def fit(self, size: int) -> Coverage:
        """Shrink to about `size` ranges. Keep the first, which is usually the longest, and the newest."""
        if self.size <= size:
            return self
        newest = max(1, size // len(self.steps) - 1)
        return _coalesce((start, ranges[:1] + ranges[1:][-newest:]) for start, ranges in self.steps)

    def _index(self, hash16: int) -> int:
        return bisect_right(self.steps, hash16, key=itemgetter(0)) - 1


def _coalesce(steps: Iterable[tuple[int, Ranges]]) -> Coverage:
    return Coverage(tuple(next(group) for _, group in groupby(steps, key=itemgetter(1))))


NOTHING = Coverage()
Progress = Mapping[str, Coverage]
"""Coverage by origin stream."""


def find_advances(known: Progress, reported: Progress) -> dict[str, Coverage]:
    """Return the merged coverage of the streams to which `reported` adds something."""
    merged = {stream: known.get(stream, NOTHING).merge(each) for stream, each in reported.items()}
    return {stream: each for stream, each in merged.items() if each != known.get(stream, NOTHING)}


# From progress to offsets


class SourceBatch(NamedTuple):
    """A stored batch, its origin stream, and the source offsets of its first and last message.

    From `origin_start` to `last_source`, the stream has no other message in the segment's hash range.
    """

    segment_id: int
    base_offset: int
    end_offset: int
    stream: str
    origin_start: int
    first_source: int
    last_source: int
    hash_min: int
    hash_max: int
    aborted: bool = False

    @property
    def is_consecutive(self) -> bool:
        """Whether the batch has every source offset from its first to its last."""
        return self.last_source - self.first_source < self.end_offset - self.base_offset


Identify = Callable[[SourceBatch], Sequence[tuple[int, int]]]
"""Returns the (hash, source offset) of each message of a batch, or nothing if the batch is unreadable."""


def find_uncovered(progress: Progress, batch: SourceBatch, identify: Identify) -> list[range]:
    """Return the offsets that still need a delivery. `identify` is called only if the bounds cannot tell."""
    coverage, sources = progress.get(batch.stream, NOTHING), (batch.first_source, batch.last_source + 1)
    overlaps = [clip_ranges(ranges, *sources) for ranges in coverage.between(batch.hash_min, batch.hash_max)]
    if batch.aborted or all(overlap == (sources,) for overlap in overlaps):
        return []
    if batch.is_consecutive and len(set(overlaps)) == 1:
        shift = batch.base_offset - batch.first_source
        return [range(first + shift, end + shift) for first, end in subtract_ranges([sources], overlaps[0])]
    if not any(overlaps) or not (messages := identify(batch)):
        return [range(batch.base_offset, batch.end_offset)]
    covered = (bool(clip_ranges(coverage.at(hash16), source, source + 1)) for hash16, source in messages)
    runs, end = [], batch.base_offset
    for is_covered, group in groupby(covered):
        first, end = end, end + len(list(group))
        if not is_covered:
            runs.append(range(first, end))
    return runs


def pass_covered(
    progress: Progress, position: int, batches: Iterable[SourceBatch], identify: Identify
) -> int:
    """Move a position through a segment's consecutive batches, up to the first uncovered message."""
    for batch in batches:
        for run in find_uncovered(progress, batch, identify):
            if run.stop > position:
                return max(position, run.start)
        position = batch.end_offset
    return position


# From offsets to progress


@dataclass(frozen=True, slots=True)
class SegmentScan:
    """How much of a subscription's cursor in one segment has been turned into progress.

    Attributes:
        done: The offsets that need no further scan.
        replay_end: A seek has asked for the messages below this offset, so progress does not apply to them.
    """

    done: Ranges = ()
    replay_end: int = 0


def find_sources(batch: SourceBatch, acknowledged: Ranges, identify: Identify) -> Ranges | None:
    """Convert the acknowledged offsets of a batch to source offsets. Return None if it is unreadable."""
    base = batch.base_offset
    parts = clip_ranges(acknowledged, base, batch.end_offset)
    if parts == ((base, batch.end_offset),):
        return ((batch.origin_start, batch.last_source + 1),)
    sources: Sequence[int] = range(batch.first_source, batch.last_source + 1)
    if not batch.is_consecutive and not (sources := [source for _, source in identify(batch)]):
        return None
    return tuple(
        (sources[first - base - 1] + 1 if first > base else batch.origin_start, sources[end - base - 1] + 1)
        for first, end in parts
    )


# Which subscriptions share progress


@dataclass(frozen=True, slots=True)
class Pairing:
    """Tells a subscription from another one with the same name.

    Attributes:
        id: Chosen when the subscription is first replicated. A copy has the id of its original.
        inherited: Whether the subscription began as a copy.
        exclusive: Its progress covers messages from before its start, so only its copies may follow it.
        partners: The id of the subscription with which it has shared progress, by the peer's lineage id.
    """

    id: str = ""
    inherited: bool = False
    exclusive: bool = False
    partners: Mapping[str, str] = field(default_factory=dict)

    def has_replaced(self, other: Pairing, lineage_id: str) -> bool:
        """Return whether `other` knew a different subscription on this one's installation."""
        return self.id != other.id and other.partners.get(lineage_id, self.id) != self.id
