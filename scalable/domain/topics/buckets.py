"""Entry bucket boundaries (PIP-486).

Entry buckets partition a segment by the low 16 bits of the key hash, so that several consumers can share
it and still preserve per-key order. A list of *splits* contains the start hash of every bucket except the
first. An empty list means a single bucket.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from scalable.domain.keyspace import KEYSPACE_SIZE

DEFAULT_BUDGET = 1
"""The number of buckets that a topic's initial segments share. Each segment gets at least one."""
MAX_PER_SEGMENT = 1_024
"""Equal to the maximum number of sub-blocks in a batch."""
MAX_PER_TOPIC = 4_096
"""Bounds the cost of a rebalance, which processes every bucket whenever a consumer joins or leaves."""


def equal_splits(count: int) -> tuple[int, ...]:
    """Return the splits for `count` buckets of equal width."""
    count = min(count, KEYSPACE_SIZE)
    return tuple(index * KEYSPACE_SIZE // count for index in range(1, count))


def initial_splits(budget: int, segments: int) -> tuple[int, ...]:
    """Return the splits for each initial segment of a topic, dividing `budget` buckets among them."""
    return equal_splits(max(1, budget // segments))


def child_splits(parent_splits: Sequence[int], children: int) -> tuple[int, ...]:
    """Return the splits for each child of a split, dividing the parent's bucket count among them."""
    return equal_splits(max(1, bucket_count(parent_splits) // children))


def merged_splits(parents: Iterable[Sequence[int]], limit: int) -> tuple[int, ...]:
    """Return the splits for a merged segment, which gets its parents' total bucket count up to `limit`."""
    return equal_splits(min(limit, sum(bucket_count(splits) for splits in parents)))


def bucket_count(entry_bucket_splits: Sequence[int]) -> int:
    return len(entry_bucket_splits) + 1
