"""Find the pending messages that are due, and wait only because their consumer is busy.

These messages count as the consumer's work. They belong to the range that has their key now, even if they are
stored in an ancestor of the range's segment.

A *pending* message is unacknowledged, although its key range has read past it. Each key with such messages
has a `PendingKey`, whose *holder* is the consumer that has some of them, if any. A key's hash has two halves:
the *segment hash* chooses its segment, and the *bucket hash* its range there.
See docs/design/ordered-delivery.md.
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
"""The most messages that `count_messages` examines. Each key gets an equal part."""

DueKeys = Mapping[KeyRange, Sequence[PendingKey]]


def group_by_range(record: SubscriptionRecord, owned: Owned, keys: Sequence[PendingKey]) -> DueKeys:
    """Group the keys from `pending.list_due` by the key range whose owner can claim their messages.

    A key is left out if no range with an owner has its hash, or if another consumer than that owner holds it.
    """
    if not keys:
        return {}

    ranges_by_segment = by_segment(key_range for key_range, ownership in owned.items() if ownership.owner)
    layout = subscriptions.read_layout(record.incarnation, ranges_by_segment.keys())

    keys_by_range = defaultdict(list)
    for segment_id in sorted(ranges_by_segment.keys() & layout.segments.keys()):
        hash_range = layout.segments[segment_id].hash_range
        segment_keys = [key for key in keys if hash_range.contains(segment_hash(key.key_hash))]
        for key in segment_keys:
            hash16 = bucket_hash(key.key_hash)
            single_hash = KeyRange(segment_id, (hash16, hash16))
            for key_range in find_overlapping(ranges_by_segment[segment_id], single_hash):
                if key.holder in (None, owned[key_range].owner):
                    keys_by_range[key_range].append(key)
    return dict(keys_by_range)


def count_messages(record: SubscriptionRecord, due: DueKeys) -> dict[KeyRange, Counter[int]]:
    """Count each range's pending messages by bucket hash. For a long backlog, the result is a lower bound."""
    range_and_hash_by_key: dict[int, tuple[KeyRange, int]] = {}
    for key_range, keys in due.items():
        for key in keys:
            range_and_hash_by_key[key.key_id] = (key_range, bucket_hash(key.key_hash))

    scans = [
        KeyScan(key_id, after=None, max_messages=COUNTED_MESSAGES // len(range_and_hash_by_key))
        for key_id in range_and_hash_by_key
    ]
    counts_by_key = get_storage().count_set_aside(
        incarnation=record.incarnation, subscription=record.name, scans=scans
    )

    counts = {key_range: Counter[int]() for key_range in due}
    for key_id, (_, count) in counts_by_key.items():
        key_range, hash16 = range_and_hash_by_key[key_id]
        counts[key_range][hash16] += count
    return counts
