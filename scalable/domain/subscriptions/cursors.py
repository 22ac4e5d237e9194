"""Cursor names.

A subscription has one cursor per segment. A key-shared subscription has one per entry bucket (PIP-486),
and a segment is drained when all of them have reached its end.
"""

from __future__ import annotations

from collections.abc import Sequence

from scalable.domain.keyspace import FULL_RANGE, HashRange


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
