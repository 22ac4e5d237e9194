"""The rules of replication between installations. See docs/design/replication.md."""

import re
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from functools import cached_property, reduce
from itertools import chain, groupby, pairwise
from operator import attrgetter, itemgetter
from typing import NamedTuple, TypeVar

from scalable.domain.errors import InvalidName, SubscriptionReserved
from scalable.domain.keyspace import FULL_RANGE, KEYSPACE_SIZE, MAX_HASH, HashRange, key_hash
from scalable.domain.ranges import Range, Ranges, clip_ranges, intersect_ranges, merge_ranges, subtract_ranges
from scalable.domain.subscriptions.backlog import even_shares
from scalable.domain.subscriptions.key_ranges import Hashes, message_hash
from scalable.domain.timelines import Counters, counter_offsets
from scalable.domain.versions import OLDEST_COMPATIBLE_VERSION

T = TypeVar("T")

# Links
#
# A link replicates one topic to one peer.

SUBSCRIPTION_PREFIX = "__replication."
NO_BACKLOG_QUOTA = 2**53 - 1
"""The quota of a rule that never skips messages: the largest size that every JSON parser keeps exact."""
MAX_PEERS = 32
SHORT_ID_CHARACTERS = 8


PEER_TOO_OLD = f"The peer runs a version before {OLDEST_COMPATIBLE_VERSION}. Upgrade all of its processes."
"""The reason of a link that has stopped until its peer is upgraded."""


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


def name_sender(lineage_id: str, role: str | None) -> str:
    """The receiver of a one-way link need not register the sender, and then knows only the sender's role."""
    installation = f"installation {lineage_id[:SHORT_ID_CHARACTERS]}"
    return f"{role} ({installation})" if role else installation


def subscription_name(peer: str) -> str:
    """Return the name of the subscription that holds a topic's backlog for a peer."""
    return SUBSCRIPTION_PREFIX + peer


def is_reserved(subscription: str) -> bool:
    return subscription.startswith(SUBSCRIPTION_PREFIX)


def find_peer(subscription: str) -> str | None:
    """Return the peer whose backlog a reserved subscription holds, or None for any other subscription."""
    return subscription.removeprefix(SUBSCRIPTION_PREFIX) if is_reserved(subscription) else None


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
        if index == 0:
            return False
        _, end = self.finished[index - 1]
        return segment_id < end

    def advance(self, offsets: Mapping[int, int], finished: Iterable[tuple[int, int]] = ()) -> LinkPosition:
        """Move streams forward, and retire those in the `finished` ranges."""
        position = LinkPosition({}, merge_ranges([*self.finished, *finished]))

        for segment_id in self.offsets.keys() | offsets.keys():
            if not position.is_finished(segment_id):
                old_offset = self.offsets.get(segment_id, 0)
                position.offsets[segment_id] = max(old_offset, offsets.get(segment_id, 0))
        return position

    def covers(self, other: LinkPosition) -> bool:
        """Return whether this position includes all of `other`."""
        return self.advance(other.offsets, other.finished) == self


def surviving_position(position: LinkPosition, kept: Counters) -> LinkPosition | None:
    """Cut a peer's position back to what a restored source still has. Return None if nothing was lost.

    `kept` has the topic's counters at the moment of the restore. The source reuses all later offsets and
    segment ids for different messages.
    """
    offsets = {}
    finished = []
    has_loss = False
    for segment_id, end_offset in counter_offsets(kept).items():
        if position.is_finished(segment_id) and kept[f"sealed:{segment_id}"]:
            finished.append((segment_id, segment_id + 1))
        elif position.is_finished(segment_id) or position.offsets.get(segment_id, 0) > end_offset:
            offsets[segment_id] = end_offset
            has_loss = True
        elif segment_id in position.offsets:
            offsets[segment_id] = position.offsets[segment_id]

    return LinkPosition().advance(offsets, finished) if has_loss else None


# Progress
#
# Progress describes what a subscription has acknowledged, in a form that does not depend on a layout.
#
# A message has the same origin stream, source offset and hash on every installation. Progress gives each hash
# of a stream the ranges of source offsets that it covers. See docs/design/replication.md.

MAX_RANGES = 8_192
"""The ranges kept per origin stream, and again for its key ranges. Dropping one can only cause repeats."""
MAX_BLOCKED_HASHES = MAX_RANGES // 8
"""So many in a segment get layers of their own. Each adds up to four, and a merge needs room for old ones."""
MAX_MERGE_STEPS = 2**17
"""Bounds the work of comparing each key range with the common layer."""

KEYLESS = KEYSPACE_SIZE
"""The first selector of keyless messages, which are selected by the bucket hash of their source offset."""
ANY_KEYLESS = 2 * KEYSPACE_SIZE


def find_selectors(key: str | None, source_offset: int) -> tuple[int, ...]:
    """Return the numbers by which progress can select a message. With a key, that is its bucket hash."""
    hash16 = message_hash(key, source_offset)
    return (KEYLESS + hash16, ANY_KEYLESS) if key is None else (hash16,)


@dataclass(frozen=True)
class Layer:
    """Source offsets for each segment hash of one origin stream.

    Each step is (first hash, ranges) and lasts until the next one. Raises ValueError for invalid steps.
    """

    steps: tuple[tuple[int, Ranges], ...] = ((0, ()),)

    def __post_init__(self) -> None:
        starts = [*(start for start, _ in self.steps), MAX_HASH + 1]
        if starts[0] != 0 or any(low >= high for low, high in pairwise(starts)):
            raise ValueError(f"the hashes of a stream must start at 0 and ascend to at most {MAX_HASH}")

    @classmethod
    def within(cls, hash_range: HashRange, ranges: Iterable[tuple[int, int]]) -> Layer:
        """Cover some source offsets in one hash range."""
        steps = {0: (), hash_range.start: merge_ranges(ranges), hash_range.end + 1: ()}
        return _build_layer((start, offsets) for start, offsets in steps.items() if start <= MAX_HASH)

    @classmethod
    def from_rows(cls, rows: Iterable[Sequence[int]]) -> Layer:
        """Parse the output of `to_rows`, or raise ValueError."""
        steps = []
        for start, *bounds in rows:
            if len(bounds) % 2 == 0:
                raise ValueError("a step must have a hash, an offset, and then pairs of offsets")
            firsts = [0, *bounds[1::2]]
            ends = bounds[::2]
            steps.append((start, merge_ranges(zip(firsts, ends, strict=True))))
        return cls(tuple(steps))

    def to_rows(self) -> tuple[tuple[int, ...], ...]:
        """Return each step as its hash, the end of the range that starts at 0, and the other ranges.

        For example, hash 7 with the ranges [0, 10) and [15, 20) is `(7, 10, 15, 20)`. Without the first
        range, it is `(7, 0, 15, 20)`.
        """
        rows = []
        for start, ranges in self.steps:
            bounds = list(chain.from_iterable(ranges))
            if bounds and bounds[0] == 0:
                rows.append((start, *bounds[1:]))
            else:
                rows.append((start, 0, *bounds))
        return tuple(rows)

    @cached_property
    def size(self) -> int:
        return sum(max(1, len(ranges)) for _, ranges in self.steps)

    @cached_property
    def end(self) -> int:
        """The offset after the last covered one."""
        return max((ranges[-1][1] for _, ranges in self.steps if ranges), default=0)

    def at(self, hash16: int) -> Ranges:
        _, ranges = self.steps[self._index(hash16)]
        return ranges

    def between(self, hash_min: int, hash_max: int) -> list[Ranges]:
        """Return the ranges of each step in an inclusive range of hashes."""
        return [ranges for _, ranges in self.steps[self._index(hash_min) : self._index(hash_max) + 1]]

    def merge(self, other: Layer) -> Layer:
        """Return the union, within `MAX_RANGES`."""
        starts = sorted({start for start, _ in self.steps + other.steps})
        union = _build_layer((start, merge_ranges(self.at(start) + other.at(start))) for start in starts)
        return union.fit(MAX_RANGES)

    def beyond(self, other: Layer) -> Layer:
        """Cut off the ends of ranges that `other` has too. Cutting out their middles would multiply them."""
        starts = sorted({start for start, _ in self.steps + other.steps})

        steps = []
        for start in starts:
            removed = other.at(start)
            steps.append((start, merge_ranges(_trim(span, removed) for span in self.at(start))))
        return _build_layer(steps)

    def limit(self, end: int) -> Layer:
        return _build_layer((start, clip_ranges(ranges, 0, end)) for start, ranges in self.steps)

    def fit(self, size: int) -> Layer:
        """Shrink to about `size` ranges. Keep the first, which is usually the longest, and the newest."""
        if self.size <= size:
            return self
        newest_count = max(1, size // len(self.steps) - 1)
        return _build_layer((start, ranges[:1] + ranges[1:][-newest_count:]) for start, ranges in self.steps)

    def _index(self, hash16: int) -> int:
        return bisect_right(self.steps, hash16, key=itemgetter(0)) - 1


def _trim(span: Range, removed: Ranges) -> Range:
    """Move each end of `span` out of the removed range that it lies in. The result can be empty."""
    first, end = span

    index = bisect_right(removed, first, key=itemgetter(0))
    if index > 0:
        _, removed_end = removed[index - 1]
        first = max(first, removed_end)

    index = bisect_left(removed, end, key=itemgetter(1))
    if index < len(removed):
        removed_first, _ = removed[index]
        end = min(end, removed_first)
    return first, end


def _coalesce(steps: Iterable[tuple[int, T]]) -> tuple[tuple[int, T], ...]:
    """Drop each step that has the same value as the step before it."""
    return tuple(next(group) for _, group in groupby(steps, key=itemgetter(1)))


def _build_layer(steps: Iterable[tuple[int, Ranges]]) -> Layer:
    return Layer(_coalesce(steps))


_EMPTY = Layer()
_NO_PARTS = ((0, _EMPTY),)


def _fit_layers(layers: Sequence[Layer], size: int) -> list[Layer]:
    """Shrink the largest layers, until all have about `size` ranges together."""
    shares = even_shares({index: layer.size for index, layer in enumerate(layers)}, size)
    # A layer counts at least one range for each step, so it is dropped if its share is smaller than that.
    return [
        layer.fit(shares[index]) if len(layer.steps) <= shares.get(index, 0) else _EMPTY
        for index, layer in enumerate(layers)
    ]


@dataclass(frozen=True)
class Coverage:
    """The acknowledged messages of one origin stream. Raises ValueError for invalid parts.

    Attributes:
        common: Covers every message at its offsets.
        parts: What key ranges have acknowledged beyond that. Each is (first selector, layer), lasts until the
            next one, and covers only the messages with such a selector.
    """

    common: Layer = _EMPTY
    parts: tuple[tuple[int, Layer], ...] = _NO_PARTS

    def __post_init__(self) -> None:
        starts = [*(start for start, _ in self.parts), ANY_KEYLESS + 1]
        if starts[0] != 0 or any(low >= high for low, high in pairwise(starts)):
            raise ValueError(f"the selectors of a stream must start at 0 and ascend to at most {ANY_KEYLESS}")

    @classmethod
    def within(cls, hash_range: HashRange, ranges: Iterable[Range]) -> Coverage:
        """Cover some source offsets in one range of segment hashes."""
        return cls(Layer.within(hash_range, ranges))

    @classmethod
    def selecting(cls, hash_range: HashRange, ranges: Mapping[tuple[int, int], Iterable[Range]]) -> Coverage:
        """Like `within`, with separate offsets for each (first, last) interval of selectors."""
        # An empty layer ends each interval, unless the next interval starts right there.
        layers = {0: _EMPTY}
        for _, last in ranges:
            if last < ANY_KEYLESS:
                layers[last + 1] = _EMPTY

        for (first, _), offsets in ranges.items():
            layers[first] = Layer.within(hash_range, offsets)
        return cls(parts=_coalesce(sorted(layers.items())))

    @classmethod
    def from_rows(cls, rows: Iterable[Sequence[int]]) -> Coverage:
        """Parse the output of `to_rows`, or raise ValueError."""
        starts: list[int] = []
        groups: list[list[Sequence[int]]] = [[]]
        for row in rows:
            if len(row) == 1:
                starts.append(row[0])
                groups.append([])
            else:
                groups[-1].append(row)

        common, *layers = map(Layer.from_rows, groups)
        return cls(common, tuple(zip(starts, layers, strict=True)) or _NO_PARTS)

    def to_rows(self) -> tuple[tuple[int, ...], ...]:
        """Return the common layer's rows, then those of each part after a row with its first selector."""
        rows = list(self.common.to_rows())
        if self.parts_end:
            for start, layer in self.parts:
                rows.append((start,))
                rows += layer.to_rows()
        return tuple(rows)

    @property
    def size(self) -> int:
        if not self.parts_end:
            return self.common.size
        return self.common.size + sum(layer.size for _, layer in self.parts)

    @cached_property
    def parts_end(self) -> int:
        """The offset after the last one that any part covers, or 0 if the parts cover nothing."""
        return max(layer.end for _, layer in self.parts)

    @property
    def end(self) -> int:
        """The offset after the last covered one."""
        return max(self.common.end, self.parts_end)

    def find_parts_end(self, selectors: tuple[int, int]) -> int:
        """Like `parts_end`, for the (first, last) interval of selectors."""
        first, last = selectors
        first_index = bisect_right(self.parts, first, key=itemgetter(0)) - 1
        end_index = bisect_right(self.parts, last, key=itemgetter(0))
        return max(layer.end for _, layer in self.parts[first_index:end_index])

    def covers(self, message: SourceMessage) -> bool:
        hash16, offset, selectors = message
        layers = self.common, *map(self._select, selectors)
        return any(clip_ranges(layer.at(hash16), offset, offset + 1) for layer in layers)

    def merge(self, other: Coverage) -> Coverage:
        """Return the union, within `MAX_RANGES`."""
        common = self.common.merge(other.common)
        if not (self.parts_end or other.parts_end):
            return Coverage(common)

        starts = sorted({start for start, _ in self.parts + other.parts})
        max_parts = min(MAX_RANGES, MAX_MERGE_STEPS // len(common.steps))
        kept_starts = starts[:max_parts]

        own_layers = _fit_layers([self._select(start) for start in kept_starts], MAX_RANGES)
        other_layers = _fit_layers([other._select(start) for start in kept_starts], MAX_RANGES)
        merged_layers = map(Layer.merge, own_layers, other_layers)
        layers = _fit_layers([layer.beyond(common) for layer in merged_layers], MAX_RANGES)

        # If there were too many parts, one empty layer takes the place of those that were dropped.
        parts = zip(starts, [*layers, _EMPTY], strict=False)
        return Coverage(common, _coalesce(parts))

    def limit(self, end: int) -> Coverage:
        limited_parts = ((start, layer.limit(end)) for start, layer in self.parts)
        return Coverage(self.common.limit(end), _coalesce(limited_parts))

    def fit(self, size: int) -> Coverage:
        """Shrink the common layer to about `size` ranges, and likewise the parts."""
        starts, layers = zip(*self.parts, strict=True)
        return Coverage(self.common.fit(size), _coalesce(zip(starts, _fit_layers(layers, size), strict=True)))

    def _select(self, selector: int) -> Layer:
        _, layer = self.parts[bisect_right(self.parts, selector, key=itemgetter(0)) - 1]
        return layer


NOTHING = Coverage()
Progress = Mapping[str, Coverage]
"""Coverage by origin stream."""


def find_advances(known: Progress, reported: Progress) -> dict[str, Coverage]:
    """Return the merged coverage of the streams to which `reported` adds something."""
    advances = {}
    for stream, reported_coverage in reported.items():
        known_coverage = known.get(stream, NOTHING)
        merged = known_coverage.merge(reported_coverage)
        if merged != known_coverage:
            advances[stream] = merged
    return advances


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

    @property
    def has_keys(self) -> bool:
        """Whether its bounds rule out a keyless batch, which has one hash or all, and is never cut."""
        return not self.is_consecutive or self.hash_max - self.hash_min not in (0, MAX_HASH)


def list_selectors(batch: SourceBatch, hashes: Hashes, *, is_local: bool) -> list[tuple[int, int]]:
    """Return the intervals of selectors that a key range's messages in a batch can have."""
    if batch.has_keys:
        return [hashes]

    low, high = hashes if is_local else (0, MAX_HASH)
    return [hashes, (KEYLESS + low, KEYLESS + high), (ANY_KEYLESS, ANY_KEYLESS)]


SourceMessage = tuple[int, int, tuple[int, ...]]
"""A message's segment hash, source offset and selectors."""

Identify = Callable[[SourceBatch], Sequence[SourceMessage]]
"""Returns the messages of a batch, or nothing if the batch is unreadable."""


def find_uncovered(progress: Progress, batch: SourceBatch, identify: Identify) -> list[range]:
    """Return the offsets that still need a delivery. `identify` is called only if the bounds cannot tell."""
    coverage = progress.get(batch.stream, NOTHING)
    sources = (batch.first_source, batch.last_source + 1)
    # What the common layer covers of the batch, for each of its steps within the batch's hashes.
    overlaps = [
        clip_ranges(ranges, *sources) for ranges in coverage.common.between(batch.hash_min, batch.hash_max)
    ]
    if batch.aborted or all(overlap == (sources,) for overlap in overlaps):
        return []

    # If all hashes are covered alike and no source offset is missing, the offsets are enough to tell.
    needs_keys = batch.first_source < coverage.parts_end
    if batch.is_consecutive and len(set(overlaps)) == 1 and not needs_keys:
        shift = batch.base_offset - batch.first_source
        return [range(first + shift, end + shift) for first, end in subtract_ranges([sources], overlaps[0])]

    may_be_covered = any(overlaps) or needs_keys
    messages = identify(batch) if may_be_covered else ()
    if not messages:
        return [range(batch.base_offset, batch.end_offset)]

    runs = []
    first = batch.base_offset
    for is_covered, group in groupby(messages, key=coverage.covers):
        end = first + len(list(group))
        if not is_covered:
            runs.append(range(first, end))
        first = end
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
    """How much of a subscription's cursors in one segment has been turned into progress.

    Attributes:
        done: The offsets that need no further scan.
        replay_end: A seek has asked for the messages below this offset, so progress does not apply to them.
        parts: Like `done`, for each part of a segment that is divided or has blocked keys.
        page_start: Where the search for finished jobs among a queue's waiting ones continues.
    """

    done: Ranges = ()
    replay_end: int = 0
    parts: tuple[tuple[Hashes, Ranges], ...] = ()
    page_start: int = 0

    def find_done(self, hashes: Hashes) -> Ranges:
        """Return what is done for a key range, which may have been divided or rejoined since the scan."""
        first_index, last_index = (self._find_part(hash16) for hash16 in hashes)
        if first_index < 0:
            return ()
        return reduce(intersect_ranges, (done for _, done in self.parts[first_index : last_index + 1]))

    def _find_part(self, hash16: int) -> int:
        """Return the index of the last part that starts at or before a hash, or -1 if there is none."""
        return bisect_right(self.parts, hash16, key=lambda part: part[0][0]) - 1


def divide_at_blocked(
    hashes: Hashes, position: int, blocked: Mapping[int, int], *, max_groups: int
) -> dict[Hashes, Ranges]:
    """Return what the parts of a key range have acknowledged, given each blocked hash's first pending offset.

    Beyond `max_groups`, the closest blocked hashes share a part with the healthy ones between them.
    """
    first_hash, last_hash = hashes

    # By each part's first hash, the offset below which that part has acknowledged everything.
    acknowledged_until = {first_hash: position}
    for group in _group_closest(sorted(blocked), max_groups):
        acknowledged_until[group[0]] = min(position, *(blocked[hash16] for hash16 in group))
        acknowledged_until[group[-1] + 1] = position

    edges = sorted({*acknowledged_until, last_hash + 1})
    return {
        (first, end - 1): merge_ranges([(0, acknowledged_until[first])]) for first, end in pairwise(edges)
    }


def _group_closest(hashes: list[int], max_groups: int) -> list[list[int]]:
    """Cut sorted hashes into at most `max_groups` groups, at the widest gaps between them."""
    if not hashes:
        return []

    widest_gap_first = sorted(range(1, len(hashes)), key=lambda index: hashes[index - 1] - hashes[index])
    cuts = sorted(widest_gap_first[: max_groups - 1])
    return [hashes[first:end] for first, end in pairwise([0, *cuts, len(hashes)])]


def find_sources(batch: SourceBatch, acknowledged: Ranges, identify: Identify) -> Ranges | None:
    """Convert the acknowledged offsets of a batch to source offsets. Return None if it is unreadable."""
    base = batch.base_offset
    parts = clip_ranges(acknowledged, base, batch.end_offset)
    if parts == ((base, batch.end_offset),):
        return ((batch.origin_start, batch.last_source + 1),)

    sources: Sequence[int]
    if batch.is_consecutive:
        sources = range(batch.first_source, batch.last_source + 1)
    else:
        sources = [source for _, source, _ in identify(batch)]
        if not sources:
            return None

    # A range starts right after the previous message, so it includes the source offsets that the batch lacks.
    source_ranges = []
    for first, end in parts:
        source_first = sources[first - base - 1] + 1 if first > base else batch.origin_start
        source_end = sources[end - base - 1] + 1
        source_ranges.append((source_first, source_end))
    return tuple(source_ranges)


def cover_local_ranges(acknowledged: Mapping[Hashes, Ranges]) -> Coverage:
    """Cover the offsets that key ranges have acknowledged in the segment where the messages originated."""
    keyless = {(KEYLESS + low, KEYLESS + high): ranges for (low, high), ranges in acknowledged.items()}
    return Coverage.selecting(FULL_RANGE, {**acknowledged, **keyless})


def cover_replicated_ranges(
    acknowledged: Mapping[Hashes, Ranges],
    batches: Sequence[SourceBatch],
    hash_range: HashRange,
    identify: Identify,
) -> tuple[Coverage, Ranges]:
    """Cover what all key ranges of a segment have acknowledged among the sorted batches of a peer's stream.

    Also return the offsets of the batches that were needed but are unreadable.
    """
    stored_sources = merge_ranges((batch.origin_start, batch.last_source + 1) for batch in batches)
    covered: dict[Hashes, list[Range]] = {hashes: [] for hashes in acknowledged}
    unreadable = []

    for hashes, ranges in acknowledged.items():
        for first, end in ranges:
            first_index = bisect_right(batches, first, key=attrgetter("end_offset"))
            last_index = bisect_left(batches, end, key=attrgetter("base_offset")) - 1
            if first_index > last_index:
                continue
            first_batch = batches[first_index]
            last_batch = batches[last_index]

            # The batches in between are acknowledged in full. The two at the edges may be only in part.
            covered[hashes] += clip_ranges(
                stored_sources, first_batch.last_source + 1, last_batch.origin_start
            )
            for batch in {first_batch, last_batch}:
                sources = find_sources(batch, ((first, end),), identify)
                if sources is None:
                    unreadable.append((batch.base_offset, batch.end_offset))
                else:
                    covered[hashes] += sources

    covered[ANY_KEYLESS, ANY_KEYLESS] = _find_keyless_sources(acknowledged, batches)
    return Coverage.selecting(hash_range, covered), merge_ranges(unreadable)


def _find_keyless_sources(
    acknowledged: Mapping[Hashes, Ranges], batches: Sequence[SourceBatch]
) -> list[Range]:
    """Return the source offsets at which no keyless message is unacknowledged.

    A keyless message belongs to the key range that its offset hashes to. That offset differs between
    installations, so progress cannot describe a peer's keyless messages by key range.
    """
    key_ranges = sorted(acknowledged)
    sources: list[Range] = []
    for batch in batches:
        passed: list[Range] = []
        if batch.has_keys:
            passed.append((batch.base_offset, batch.end_offset))
        else:
            for offset in range(batch.base_offset, batch.end_offset):
                hashes = key_ranges[bisect_left(key_ranges, message_hash(None, offset), key=itemgetter(1))]
                passed += clip_ranges(acknowledged[hashes], offset, offset + 1)

        # No batch needs to be read: one with keys has passed in full, and a keyless one is consecutive.
        sources += find_sources(batch, merge_ranges(passed), identify=lambda _: ()) or ()
    return sources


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
