"""Assign a subscription's segments to its consumers. See docs/design/controller.md.

Consumers own *key ranges*: whole segments, or parts of a segment's message keys. No function here sees a
message key, so the parameters named `key` and `keys` are key ranges.
"""

from collections import Counter
from collections.abc import Collection, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import NamedTuple, TypeVar

from scalable.domain.errors import GenerationSuperseded, SegmentNotOwned
from scalable.domain.ranges import Range, Ranges
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.domain.topics import Layout

# Assignment
#
# A segment is readable when all of its unpruned ancestors are drained, which means sealed and fully
# acknowledged. Drained segments have no owner.

KeyT = TypeVar("KeyT", bound=Hashable)


class SubscriptionType(StrEnum):
    """The delivery model of a subscription (PIP-468, Consumer Assignment)."""

    STREAM = "STREAM"
    QUEUE = "QUEUE"
    CHECKPOINT = "CHECKPOINT"


def assignable(layout: Layout, drained: Collection[int]) -> tuple[int, ...]:
    """Return the undrained segments whose ancestors are all drained, sorted by range and ID.

    Active segments in `drained` are ignored. Parents have lower IDs than their children, so one pass in ID
    order is enough.
    """
    finished_ids = _finished(layout, drained)

    # The segments whose ancestors are all drained, whether or not they are drained themselves.
    reached_ids: set[int] = set()
    for segment_id in sorted(layout.segments):
        parent_ids = layout.segments[segment_id].parent_ids
        if all(parent_id in reached_ids and parent_id in finished_ids for parent_id in parent_ids):
            reached_ids.add(segment_id)

    readable_ids = reached_ids - finished_ids
    return tuple(
        sorted(readable_ids, key=lambda segment_id: (layout.segments[segment_id].hash_range, segment_id))
    )


def _finished(layout: Layout, drained: Collection[int]) -> frozenset[int]:
    return frozenset(
        segment_id
        for segment_id in drained
        if segment_id in layout.segments and not layout.segments[segment_id].is_active
    )


def parent_owners(
    layout: Layout, keys: Iterable[KeyRange], owners: Mapping[KeyRange, str]
) -> dict[KeyRange, str]:
    """Return, for each range, a consumer that owns a part of the segment's parent.

    Of several parents, the first with an owner counts. A range whose parents have no owner is left out.
    """
    owners_by_segment = {key_range.segment_id: owner for key_range, owner in sorted(owners.items())}

    inherited_owners = {}
    for key_range in keys:
        for parent_id in layout.get(key_range.segment_id).parent_ids:
            if parent_id in owners_by_segment:
                inherited_owners[key_range] = owners_by_segment[parent_id]
                break
    return inherited_owners


def assign(
    keys: Sequence[KeyT],
    consumers: Collection[str],
    current: Mapping[KeyT, str],
    preferred: Mapping[KeyT, str] | None = None,
) -> dict[KeyT, str]:
    """Return an owner for each range in `keys`, so that the consumers' counts differ by at most one.

    As few ranges as possible move away from their `current` owners. A range may be given as a segment id.

    Without `current` owners, the result is round-robin over `keys` and the sorted consumer names (PIP-468,
    Rebalancing). `preferred` owners are used where that causes no extra moves. The result is deterministic
    and takes O(n log n) time.
    """
    names = sorted(set(consumers))
    if not names:
        return {}

    members = frozenset(names)
    preferences = {key_range: name for key_range, name in (preferred or {}).items() if name in members}
    preferred_ranges = [key_range for key_range in keys if key_range in preferences] if preferences else []
    preferred_counts = Counter(
        preferences[key_range] for key_range in preferred_ranges if current.get(key_range) not in members
    )

    owned_ranges = _ranges_by_owner(keys, names, current, preferred or {})
    quotas = _quotas(len(keys), names, owned_ranges, preferred_counts)

    # Each consumer keeps as many of its ranges as its quota allows.
    new_owners: dict[KeyT, str] = {}
    free_slots: dict[str, int] = {}
    for name in names:
        kept_ranges = owned_ranges[name][: quotas[name]]
        new_owners |= dict.fromkeys(kept_ranges, name)
        free_slots[name] = quotas[name] - len(kept_ranges)

    # The other ranges go to their preferred owners if those have room, and otherwise to anybody who has.
    for key_range in preferred_ranges:
        name = preferences[key_range]
        if key_range not in new_owners and free_slots[name]:
            new_owners[key_range] = name
            free_slots[name] -= 1

    remaining_ranges = [key_range for key_range in keys if key_range not in new_owners]
    return new_owners | _round_robin(remaining_ranges, free_slots)


class _MoveOrder(NamedTuple):
    """Sorts a consumer's ranges so that those that should move first come last. False sorts before True."""

    prefers_other_member: bool
    """The range's preferred owner is another current member."""
    prefers_other: bool
    """Its preferred owner is another consumer, who may have left."""
    is_outside_block: bool
    """It is outside the block that its owner would get if all ranges were dealt out by name."""
    position: int
    """Its index among all ranges, which breaks ties."""


def _ranges_by_owner(
    ranges: Sequence[KeyT], names: Sequence[str], current: Mapping[KeyT, str], preferred: Mapping[KeyT, str]
) -> dict[str, list[KeyT]]:
    """Return the ranges that each consumer in `names` owns now, beginning with those that it should keep.

    A consumer that has too many ranges gives up the last ones of its list. A range whose owner has left is in
    no list.
    """
    ranks_by_owner: dict[str, list[_MoveOrder]] = {name: [] for name in names}
    for index, key_range in enumerate(ranges):
        owner = current.get(key_range)
        if owner not in ranks_by_owner:
            continue

        preferred_owner = preferred.get(key_range, owner)
        prefers_other = preferred_owner != owner

        # Deal the ranges out in equal blocks: of 6 ranges, A gets 0 to 2, and B gets 3 to 5. Keeping to
        # these blocks means that a consumer that restarts tends to get its former ranges back.
        block_owner = names[index * len(names) // len(ranges)]

        rank = _MoveOrder(
            prefers_other_member=prefers_other and preferred_owner in ranks_by_owner,
            prefers_other=prefers_other,
            is_outside_block=block_owner != owner,
            position=index,
        )
        ranks_by_owner[owner].append(rank)

    return {name: [ranges[rank.position] for rank in sorted(ranks)] for name, ranks in ranks_by_owner.items()}


def _quotas(
    count: int, names: Sequence[str], owned: Mapping[str, Sequence[KeyT]], preferred_counts: Mapping[str, int]
) -> dict[str, int]:
    """Return how many of `count` ranges each consumer should own.

    If the ranges do not divide evenly, some consumers get one more. Consumers that already own that many
    come first, then the preferred owners of unowned ranges. `preferred_counts` has the number of such ranges
    for each consumer.
    """
    base, remainder = divmod(count, len(names))

    def rank(name: str) -> tuple[bool, bool, str]:
        avoids_move = len(owned[name]) > base
        meets_preference = len(owned[name]) + preferred_counts.get(name, 0) > base
        return not avoids_move, not meets_preference, name  # False sorts first.

    gets_extra = set(sorted(names, key=rank)[:remainder])
    return {name: base + 1 if name in gets_extra else base for name in names}


def _round_robin(ranges: Sequence[KeyT], free_slots: Mapping[str, int]) -> dict[KeyT, str]:
    """Distribute ranges in turn to the consumers that have free slots."""
    owners: dict[KeyT, str] = {}
    remaining_slots = dict(free_slots)
    remaining_ranges = iter(ranges)

    # Each round gives one range to every consumer that still has a slot. A round takes only that many of the
    # remaining ranges, so the two sides of the `zip` differ in length.
    names = [name for name in free_slots if free_slots[name]]
    while names:
        owners.update({key_range: name for name, key_range in zip(names, remaining_ranges, strict=False)})
        for name in names:
            remaining_slots[name] -= 1
        names = [name for name in names if remaining_slots[name]]
    return owners


# Handover
#
# A key range never has two owners.
#
# The current owner is asked to release the range, and keeps it until it does so or its session ends. Each new
# owner gets a higher generation, which fences the previous owner's acknowledgements. If the next owner leaves
# first, the handover is cancelled and the generation is unchanged.

MAX_SKIPPED = 256
"""How many runs of skipped offsets an `Ownership` remembers."""
NOBODY = ""
"""The next owner of a range that must be without an owner, so that it can rejoin its neighbours."""


@dataclass(frozen=True, slots=True)
class Ownership:
    """The owner of a key range. `next_owner` is set during a handover.

    `skipped` has the latest runs of offsets that an operator has acknowledged in this generation.
    """

    owner: str | None = None
    next_owner: str | None = None
    generation: int = 0
    skipped: Ranges = ()

    @property
    def in_hand_over(self) -> bool:
        """Whether the owner has been asked to release the range."""
        return self.next_owner is not None

    @property
    def target(self) -> str | None:
        """The owner after any handover."""
        return self.owner if self.next_owner is None else self.next_owner

    def granted(self, consumer: str) -> Ownership:
        """Assign the range to `consumer` under a new generation."""
        if consumer == NOBODY:
            return Ownership(next_owner=NOBODY, generation=self.generation + 1)
        return Ownership(owner=consumer, generation=self.generation + 1)

    def vacated(self) -> Ownership:
        """Remove the owner, but accept its late acknowledgements until there is a new one."""
        return Ownership(generation=self.generation, skipped=self.skipped)

    def withdrawn(self) -> Ownership:
        """Remove the owner and reject its late acknowledgements."""
        return self.vacated() if self.owner is None else Ownership(generation=self.generation + 1)

    def after_seek(self) -> Ownership:
        """Start a new generation, so that messages delivered before the seek cannot be acknowledged."""
        return replace(self, generation=self.generation + 1, skipped=())

    def after_skip(self, offsets: Range) -> Ownership:
        """Record that an operator has skipped these offsets, so that a consumer that has them drops them."""
        return replace(self, skipped=(*self.skipped, offsets)[-MAX_SKIPPED:])

    def restarted(self) -> Ownership:
        """Start a new generation when the owner has nothing left to finish. Any handover completes."""
        return self.after_seek() if self.next_owner is None else self.granted(self.next_owner)

    def reassigned_to(self, target: str, consumers: Collection[str]) -> Ownership:
        """Start a handover to `target`, or assign the range immediately if it has no live owner."""
        if self.owner in consumers:
            return replace(self, next_owner=None if target == self.owner else target)

        # A range that was released for a rejoin would otherwise get a new generation on every call.
        if self.owner is None and self.next_owner == target:
            return self
        return self.granted(target)


Owned = Mapping[KeyRange, Ownership]


def find_owned_parts(owned: Owned, key: KeyRange, *, consumer: str, generation: int) -> list[KeyRange]:
    """Return the parts of a key range that a consumer still owns in this generation.

    That is normally the range itself. If the range was divided after the consumer last heard of it, the parts
    have inherited its owner and generation, and some of them may have moved on since.

    Raises GenerationSuperseded if all parts have a later generation, or SegmentNotOwned.
    """
    parts = [key] if key in owned else sorted(filter(key.overlaps, owned))
    lowest_generation = min((owned[part].generation for part in parts), default=-1)
    if lowest_generation > generation:
        raise GenerationSuperseded(
            segment_id=key.segment_id, generation=generation, current_generation=lowest_generation
        )

    # A part that has drained before the others keeps its generation, but has no owner.
    parts = [part for part in parts if owned[part].generation == generation and owned[part].owner]
    owners = {owned[part].owner for part in parts}
    # Refuse a generation that a part has not reached, another consumer's parts, and bounds that cut a part.
    if lowest_generation < generation or owners != {consumer} or not all(map(key.contains, parts)):
        raise SegmentNotOwned(consumer=consumer, segment_id=key.segment_id)
    return parts


# Balance across topics


class Transfer(NamedTuple):
    """The move of one segment of a subscription between two consumers."""

    subscription_id: int
    source: str
    target: str


def plan_transfers(counts: Mapping[int, Mapping[str, int]]) -> list[Transfer]:
    """Plan segment moves so that each consumer owns about as many segments in total as the others.

    `counts` has the number of segments by subscription id and consumer. Each subscription gets at most one
    move and stays balanced. A segment only moves to a consumer that has at least two fewer in total, so
    repeated calls eventually plan nothing.
    """
    totals: Counter[str] = Counter()
    for members in counts.values():
        totals.update(members)

    transfers = []
    for subscription_id, members in sorted(counts.items()):
        # Move from the member with the most segments here to the one with the fewest. Totals break ties.
        ranks = [(count, totals[name], name) for name, count in members.items()]
        _, _, source = max(ranks)
        _, _, target = min(ranks)

        stays_balanced = members[source] > members[target]
        if stays_balanced and totals[source] - totals[target] > 1:
            totals[source] -= 1
            totals[target] += 1
            transfers.append(Transfer(subscription_id, source, target))
    return transfers
