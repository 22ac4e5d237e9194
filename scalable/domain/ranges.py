"""Sets of offsets, as half-open ranges [first, end)."""

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from itertools import chain
from operator import itemgetter

Range = tuple[int, int]
Ranges = tuple[Range, ...]
"""Ranges that are sorted and do not touch."""


def merge_ranges(ranges: Iterable[Range]) -> Ranges:
    """Sort ranges, merge those that touch or overlap, and drop the empty ones."""
    merged: list[Range] = []
    for first, end in sorted(ranges):
        if merged and first <= merged[-1][1]:
            last_first, last_end = merged[-1]
            merged[-1] = (last_first, max(end, last_end))
        elif first < end:
            merged.append((first, end))
    return tuple(merged)


def clip_ranges(ranges: Sequence[Range], first: int, end: int) -> Ranges:
    """Return the parts of the ranges within [first, end)."""
    parts = []
    first_index = bisect_right(ranges, first, key=itemgetter(1))  # The first range that ends after `first`.
    for index in range(first_index, len(ranges)):
        range_first, range_end = ranges[index]
        part_first = max(first, range_first)
        if part_first >= end:
            break
        parts.append((part_first, min(end, range_end)))
    return tuple(parts)


def has_offset(ranges: Ranges, offset: int) -> bool:
    return bool(ranges and clip_ranges(ranges, offset, offset + 1))


def subtract_ranges(ranges: Iterable[Range], removed: Ranges) -> Ranges:
    parts: list[Range] = []
    for first, end in ranges:
        # Removing [3, 5) from [0, 9) gives the bounds 0, 3, 5 and 9, whose pairs are [0, 3) and [5, 9).
        bounds = [first, *chain.from_iterable(clip_ranges(removed, first, end)), end]
        parts += zip(bounds[::2], bounds[1::2], strict=True)
    return merge_ranges(parts)


def intersect_ranges(ranges: Ranges, other: Ranges) -> Ranges:
    return tuple(part for first, end in ranges for part in clip_ranges(other, first, end))


def count_offsets(ranges: Iterable[Range]) -> int:
    return sum(end - first for first, end in ranges)


def expand_ranges(ranges: Iterable[Range]) -> set[int]:
    return set().union(*(range(first, end) for first, end in ranges))
