"""Find the pending messages that wait only for their consumer's time. They count as its work.

They belong to the range that has their key now, even if they are stored in one of its ancestors.
"""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence

from scalable.domain.keyspace import bucket_hash, segment_hash
from scalable.domain.subscriptions.assignment import Owned
from scalable.domain.subscriptions.key_ranges import KeyRange, by_segment, find_overlapping
from scalable.domain.subscriptions.pending import PendingKey
from scalable.metadata import subscriptions
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.storage.registry import get_storage
from scalable.storage.types import KeyScan

COUNTED_MESSAGES = 50_000
"""The keys of one count share this limit."""

DueKeys = Mapping[KeyRange, Sequence[PendingKey]]


def group_by_range(record: SubscriptionRecord, owned: Owned, keys: Sequence[PendingKey]) -> DueKeys:
    """Group a result of `list_due`, without the keys that wait for another holder."""
    if not keys:
        return {}

    ranges = by_segment(sorted(key for key, each in owned.items() if each.owner))
    layout, groups = subscriptions.read_layout(record.incarnation, ranges.keys()), defaultdict(list)
    for segment_id in sorted(ranges.keys() & layout.segments.keys()):
        hashes = layout.segments[segment_id].hash_range
        for key in (each for each in keys if hashes.contains(segment_hash(each.key_hash))):
            hash16 = bucket_hash(key.key_hash)
            for found in find_overlapping(ranges[segment_id], KeyRange(segment_id, (hash16, hash16))):
                if key.holder in (None, owned[found].owner):
                    groups[found].append(key)
    return dict(groups)


def count_messages(record: SubscriptionRecord, due: DueKeys) -> dict[KeyRange, Counter[int]]:
    """Count each range's messages by bucket hash. For a long backlog, the result is a lower bound."""
    places = {each.key_id: (key, bucket_hash(each.key_hash)) for key, keys in due.items() for each in keys}
    found = get_storage().count_set_aside(
        incarnation=record.incarnation,
        subscription=record.name,
        scans=[KeyScan(key_id, None, COUNTED_MESSAGES // len(places)) for key_id in places],
    )

    counts = {key: Counter[int]() for key in due}
    for key_id, (_, count) in found.items():
        key, hash16 = places[key_id]
        counts[key][hash16] += count
    return counts
