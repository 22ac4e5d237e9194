"""Find the segments that a subscription can read and assign them to its consumers.

A segment is readable when all of its unpruned ancestors are drained, which means sealed and fully
acknowledged. Drained segments have no owner. See `ownership` for the handover between consumers.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Collection, Hashable, Iterable, Mapping, Sequence
from enum import StrEnum
from typing import NamedTuple, TypeVar

from scalable.domain.topics.layout import Layout
from scalable.domain.topics.segment import Segment

KeyT = TypeVar("KeyT", bound=Hashable)


class SubscriptionType(StrEnum):
    """The delivery model of a subscription (PIP-468, Consumer Assignment)."""

    STREAM = "STREAM"
    QUEUE = "QUEUE"
    CHECKPOINT = "CHECKPOINT"


class BucketKey(NamedTuple):
    """The unit of assignment: a whole segment (bucket 0), or an entry bucket if keys are shared."""

    segment_id: int
    bucket: int = 0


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


def assignment_units(
    layout: Layout, segment_ids: Iterable[int], *, key_shared: bool
) -> tuple[BucketKey, ...]:
    """Return the assignment units of the segments, in assignment order.

    For a key-shared subscription, the first bucket of every segment comes before any second bucket. This
    minimizes the number of segments that consumers share.
    """
    if not key_shared:
        return tuple(BucketKey(segment_id) for segment_id in segment_ids)
    keys = [key for segment_id in segment_ids for key in segment_units(layout.get(segment_id), key_shared)]
    return tuple(sorted(keys, key=lambda key: key.bucket))


def segment_units(segment: Segment, key_shared: bool) -> list[BucketKey]:
    """Return one unit for the segment, or one per entry bucket if `key_shared` is true."""
    count = segment.bucket_count if key_shared else 1
    return [BucketKey(segment.segment_id, bucket) for bucket in range(count)]


def parent_owners(
    layout: Layout, keys: Iterable[BucketKey], owners: Mapping[BucketKey, str], *, key_shared: bool = False
) -> dict[BucketKey, str]:
    """Map each segment or entry bucket to the consumer that owns its parent.

    With several parents, the first that has an owner is used. The parent of an entry bucket is the bucket
    of the parent segment that contains its first hash.
    """
    inherited: dict[BucketKey, str] = {}
    for key in keys:
        segment = layout.get(key.segment_id)
        start = segment.entry_bucket_splits[key.bucket - 1] if key.bucket else 0
        for parent_id in segment.parent_ids:
            splits = layout.segments[parent_id].entry_bucket_splits if key_shared else ()
            parent = BucketKey(parent_id, bisect_right(splits, start))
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
    held = _keys_by_owner(keys, names, current, preferences)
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
    keys: Sequence[KeyT], names: Sequence[str], current: Mapping[KeyT, str], preferences: Mapping[KeyT, str]
) -> dict[str, list[KeyT]]:
    """List each consumer's current keys. Keys that prefer another owner come last and move first."""
    held: dict[str, list[KeyT]] = {name: [] for name in names}
    movable: list[tuple[str, KeyT]] = []
    for key in keys:
        owner = current.get(key)
        if owner not in held:
            continue
        if preferences and preferences.get(key, owner) != owner:
            movable.append((owner, key))
        else:
            held[owner].append(key)
    for owner, key in movable:
        held[owner].append(key)
    return held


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
