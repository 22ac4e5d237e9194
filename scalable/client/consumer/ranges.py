"""Pack offsets into frames of a bounded size."""

from collections.abc import Iterable

from scalable.wire.frames import MAX_RANGES

FRAME_RANGES = 3
"""The size of a frame's other fields, measured in ranges."""


def group_ranges(offsets: Iterable[int]) -> list[list[tuple[int, int]]]:
    """Merge offsets into ranges and group these into lists that each fit one frame."""
    members = set(offsets)
    firsts = sorted([offset for offset in members if offset - 1 not in members])
    ends = sorted([offset + 1 for offset in members if offset + 1 not in members])
    ranges = list(zip(firsts, ends, strict=True))
    return [ranges[start : start + MAX_RANGES] for start in range(0, len(ranges), MAX_RANGES)]
