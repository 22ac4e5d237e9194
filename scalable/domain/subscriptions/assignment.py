"""Assign a subscription's segments to its consumers."""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Collection, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import NamedTuple, TypeVar

from scalable.domain.errors import GenerationSuperseded, SegmentNotOwned
from scalable.domain.keyspace import FULL_RANGE, HashRange
from scalable.domain.segments import Segment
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
    finished = _finished(layout, drained)
    open_ids: set[int] = set()
    for segment_id in sorted(layout.segments):
        parent_ids = layout.segments[segment_id].parent_ids
        if all(parent_id in open_ids and parent_id in finished for parent_id in parent_ids):
            open_ids.add(segment_id)
    ranges = {segment_id: layout.segments[segment_id].hash_range for segment_id in open_ids - finished}
    return tuple(sorted(ranges, key=lambda segment_id: (ranges[segment_id], segment_id)))


def waits_for(layout: Layout, drained: Collection[int], segment_id: int) -> tuple[int, ...]:
    """Return the sorted IDs of the undrained ancestors that block a segment, or raise SegmentNotFound."""
    return tuple(sorted(layout.ancestors(segment_id) - _finished(layout, drained)))


def _finished(layout: Layout, drained: Collection[int]) -> frozenset[int]:
    return frozenset(
        segment_id
        for segment_id in drained
        if segment_id in layout.segments and not layout.segments[segment_id].is_active
    )


def assignment_units(layout: Layout, segment_ids: Iterable[int], *, key_shared: bool) -> tuple[KeyRange, ...]:
    """Return the assignment units of the segments, in assignment order.

    For a key-shared subscription, the first bucket of every segment comes before any second bucket. This
    minimizes the number of segments that consumers share.
    """
    if not key_shared:
        return tuple(KeyRange(segment_id) for segment_id in segment_ids)
    keys = [key for segment_id in segment_ids for key in segment_units(layout.get(segment_id), key_shared)]
    return tuple(sorted(keys, key=lambda key: key.bucket))


def segment_units(segment: Segment, key_shared: bool) -> list[KeyRange]:
    """Return one unit for the segment, or one per entry bucket if `key_shared` is true."""
    count = segment.bucket_count if key_shared else 1
    return [KeyRange(segment.segment_id, bucket) for bucket in range(count)]


def parent_owners(
    layout: Layout, keys: Iterable[KeyRange], owners: Mapping[KeyRange, str], *, key_shared: bool = False
) -> dict[KeyRange, str]:
    """Map each segment or entry bucket to the consumer that owns its parent.

    With several parents, the first that has an owner is used. The parent of an entry bucket is the bucket
    of the parent segment that contains its first hash.
    """
    inherited: dict[KeyRange, str] = {}
    for key in keys:
        segment = layout.get(key.segment_id)
        start = segment.entry_bucket_splits[key.bucket - 1] if key.bucket else 0
        for parent_id in segment.parent_ids:
            splits = layout.segments[parent_id].entry_bucket_splits if key_shared else ()
            parent = KeyRange(parent_id, bisect_right(splits, start))
            if parent in owners:
                inherited.setdefault(key, owners[parent])
    return inherited


def assign(
    keys: Sequence[KeyT],
    consumers: Collection[str],
    current: Mapping[KeyT, str],
    preferred: Mapping[KeyT, str] | None = None,
) -> dict[KeyT, str]:
    """Assign keys to consumers with the fewest ownership changes, so that counts differ by at most one.

    Without `current` owners, the result is round-robin over `keys` and the sorted consumer names (PIP-468,
    Rebalancing). `preferred` owners are used where that causes no extra moves. The result is deterministic
    and takes O(n log n) time.
    """
    names = sorted(set(consumers))
    if not names:
        return {}
    known = frozenset(names)
    preferences = {key: name for key, name in (preferred or {}).items() if name in known}
    held = _keys_by_owner(keys, names, current, preferred or {})
    preferred_keys = [key for key in keys if key in preferences] if preferences else []
    preferred_counts = Counter(preferences[key] for key in preferred_keys if current.get(key) not in known)
    quota = _quotas(len(keys), names, held, preferred_counts)
    result = {key: name for name in names for key in held[name][: quota[name]]}
    free_slots = {name: quota[name] - min(quota[name], len(held[name])) for name in names}
    for key in preferred_keys:
        if key not in result and free_slots[preferences[key]]:
            result[key] = preferences[key]
            free_slots[preferences[key]] -= 1
    result.update(_round_robin([key for key in keys if key not in result], free_slots))
    return result


def _keys_by_owner(
    keys: Sequence[KeyT], names: Sequence[str], current: Mapping[KeyT, str], preferred: Mapping[KeyT, str]
) -> dict[str, list[KeyT]]:
    """List each consumer's current keys, with those that should move first at the end.

    Those are the keys that prefer another owner, even one that has left. Next come the keys outside the
    consumer's part of an even division by name, so that a consumer that returns tends to get the same keys.
    """
    ranked: dict[str, list[tuple[bool, bool, bool, int]]] = {name: [] for name in names}
    for index, key in enumerate(keys):
        if (owner := current.get(key)) in ranked:
            is_foreign = names[index * len(names) // len(keys)] != owner
            target = preferred.get(key, owner)
            ranked[owner].append((target != owner and target in ranked, target != owner, is_foreign, index))
    return {name: [keys[index] for *_, index in sorted(ranks)] for name, ranks in ranked.items()}


def _quotas(
    count: int, names: Sequence[str], held: Mapping[str, Sequence[KeyT]], preferred_counts: Mapping[str, int]
) -> dict[str, int]:
    """Return how many keys each consumer should own.

    If the keys do not divide evenly, some consumers get one more. Consumers that already hold that many
    come first, then the preferred owners of unowned keys. `preferred_counts` has the number of such keys
    for each consumer.
    """
    base, remainder = divmod(count, len(names))

    def rank(name: str) -> tuple[bool, bool, str]:
        avoids_move = len(held[name]) > base
        meets_preference = len(held[name]) + preferred_counts.get(name, 0) > base
        return not avoids_move, not meets_preference, name

    gets_extra = set(sorted(names, key=rank)[:remainder])
    return {name: base + (name in gets_extra) for name in names}


def _round_robin(keys: Sequence[KeyT], free_slots: Mapping[str, int]) -> dict[KeyT, str]:
    """Distribute keys in turn to the consumers that have free slots."""
    result: dict[KeyT, str] = {}
    remaining, available = dict(free_slots), [name for name in free_slots if free_slots[name]]
    waiting = iter(keys)
    while available:
        result.update({key: name for name, key in zip(available, waiting, strict=False)})
        for name in available:
            remaining[name] -= 1
        available = [name for name in available if remaining[name]]
    return result


# Handover
#
# A segment never has two owners.
#
# The current owner is asked to release the segment, and keeps it until it does so or the deadline passes.
# Each new owner gets a higher generation, which fences the previous owner's acknowledgements. If the next
# owner leaves first, the handover is cancelled and the generation is unchanged.
#
# The same rules apply to the entry buckets of a key-shared subscription.


@dataclass(frozen=True, slots=True)
class Ownership:
    """The owner of a segment within a subscription.

    `next_owner` and `release_deadline_ms` are set during a handover.
    """

    owner: str | None = None
    next_owner: str | None = None
    generation: int = 0
    release_deadline_ms: int | None = None

    @property
    def in_hand_over(self) -> bool:
        """Whether the owner has been asked to release the segment."""
        return self.next_owner is not None

    def granted(self, consumer: str) -> Ownership:
        """Assign the segment to `consumer` under a new generation."""
        return Ownership(owner=consumer, generation=self.generation + 1)

    def vacated(self) -> Ownership:
        """Remove the owner, but accept its late acknowledgements until there is a new one."""
        return Ownership(generation=self.generation)

    def withdrawn(self) -> Ownership:
        """Remove the owner and reject its late acknowledgements."""
        return self if self.owner is None else Ownership(generation=self.generation + 1)

    def after_seek(self) -> Ownership:
        """Start a new generation, so that messages delivered before the seek cannot be acknowledged."""
        return replace(self, generation=self.generation + 1)

    def after_abort(self) -> Ownership:
        """Start a new generation. A pending handover completes, because the owner has nothing to finish."""
        return self.after_seek() if self.next_owner is None else self.granted(self.next_owner)

    def after_takeover(self, replaced: Collection[str]) -> Ownership:
        """Start a new generation if another consumer instance has taken over the owner's name.

        A pending handover completes immediately, because the new instance has no messages to finish.
        """
        if self.owner is None or self.owner not in replaced:
            return self
        return self.granted(self.next_owner or self.owner)

    def released(self, *, segment_id: int, consumer: str, generation: int) -> Ownership:
        """Complete the handover after the owner's release. An unrequested release changes nothing.

        Raises SegmentNotOwned or GenerationSuperseded.
        """
        if generation < self.generation:
            raise GenerationSuperseded(
                segment_id=segment_id, generation=generation, current_generation=self.generation
            )
        if consumer != self.owner or generation != self.generation:
            raise SegmentNotOwned(consumer=consumer, segment_id=segment_id)
        return self if self.next_owner is None else self.granted(self.next_owner)

    def past_deadline(self, now_ms: int) -> Ownership:
        """Complete the handover if the release deadline has passed."""
        if self.next_owner is None or self.release_deadline_ms is None or now_ms < self.release_deadline_ms:
            return self
        return self.granted(self.next_owner)

    def reassigned_to(
        self, target: str, consumers: Collection[str], *, now_ms: int, hand_over_ms: int
    ) -> Ownership:
        """Start a handover to `target`, or assign the segment immediately if it has no live owner.

        A redirected handover keeps its deadline, so that joining consumers cannot postpone it
        indefinitely.
        """
        if self.owner not in consumers:
            return self.granted(target)
        if target == self.owner:
            return replace(self, next_owner=None, release_deadline_ms=None)
        if self.in_hand_over:
            return replace(self, next_owner=target).past_deadline(now_ms)
        return replace(self, next_owner=target, release_deadline_ms=now_ms + hand_over_ms)


def rebalance(
    ownerships: Mapping[KeyT, Ownership],
    assignable: Sequence[KeyT],
    consumers: Collection[str],
    *,
    blocked: Collection[KeyT] = (),
    preferred: Mapping[KeyT, str] | None = None,
    keep_handovers: bool = False,
    now_ms: int,
    hand_over_ms: int,
) -> dict[KeyT, Ownership]:
    """Recompute all ownerships after a join, leave, drain, seek, layout change or deadline.

    Overdue handovers are completed, and pending ones continue if the balance allows. `blocked` units must
    wait for their ancestors again and are withdrawn. Other units that are not `assignable` are vacated.
    `preferred` is passed to `assign`. With `keep_handovers`, a handover continues even if cancelling it
    would be equally balanced, because it may serve the balance across topics. The function is idempotent.
    """
    live = frozenset(consumers)
    before = {key: _complete_if_overdue(ownerships.get(key, Ownership()), live, now_ms) for key in assignable}
    current = {key: state.owner for key, state in before.items() if state.owner is not None}
    pending = {key: state.next_owner for key, state in before.items() if state.next_owner is not None}
    if keep_handovers:
        current |= {key: name for key, name in pending.items() if name in live}
    target = assign(assignable, live, current, {**(preferred or {}), **pending})
    after = {
        key: state.withdrawn() if key in blocked else state.vacated() for key, state in ownerships.items()
    }
    for key, consumer in target.items():
        after[key] = before[key].reassigned_to(consumer, live, now_ms=now_ms, hand_over_ms=hand_over_ms)
    return after


def _complete_if_overdue(state: Ownership, live: Collection[str], now_ms: int) -> Ownership:
    return state.past_deadline(now_ms) if state.next_owner in live else state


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
        ranks = [(count, totals[name], name) for name, count in members.items()]
        source, target = max(ranks)[-1], min(ranks)[-1]
        if members[source] > members[target] and totals[source] - totals[target] > 1:
            totals[source] -= 1
            totals[target] += 1
            transfers.append(Transfer(subscription_id, source, target))
    return transfers


# Cursor names
#
# A subscription has one cursor per segment. A key-shared subscription has one per entry bucket (PIP-486), and
# a segment is drained when all of them have reached its end.


def bucket_ranges(entry_bucket_splits: Sequence[int]) -> tuple[HashRange, ...]:
    """Return the hash range of each entry bucket."""
    return FULL_RANGE.split_at(entry_bucket_splits) if entry_bucket_splits else (FULL_RANGE,)


def cursor_name(subscription: str, bucket_range: HashRange | None) -> str:
    """Return a name such as `orders` for a whole segment, or `orders/4000-7fff` for a bucket.

    Subscription names cannot contain a slash, so cursor names are unique.
    """
    return subscription if bucket_range is None else f"{subscription}/{bucket_range.hex}"


def cursor_names(subscription: str, key_shared: bool, entry_bucket_splits: Sequence[int]) -> list[str]:
    """Return the names of a subscription's cursors in a segment, in bucket order."""
    if not key_shared:
        return [cursor_name(subscription, None)]
    return [cursor_name(subscription, hash_range) for hash_range in bucket_ranges(entry_bucket_splits)]
