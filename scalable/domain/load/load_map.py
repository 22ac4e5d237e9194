"""Reduce load history to a grid of hash ranges and time steps. Narrow segments share rows."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from scalable.domain.keyspace import HashRange
from scalable.domain.load.projection import estimate_share

BAND_HASHES = 1_024
"""Segments narrower than this share a row with their narrow neighbours."""


class Cell(NamedTuple):
    """A segment's highest ratio of a rate to its split threshold, and its histogram of incoming messages."""

    ratio: float
    histogram: Sequence[float]


class SegmentHistory(NamedTuple):
    """A segment's cells by time step, for the period in which it was active."""

    hash_range: HashRange
    from_ms: int
    to_ms: int
    cells: Mapping[int, Cell]


@dataclass(frozen=True, slots=True)
class Row:
    """One ratio per time step, or None where no traffic was recorded."""

    hash_range: HashRange
    from_ms: int
    to_ms: int
    ratios: Sequence[float | None]


def build_rows(segments: Iterable[SegmentHistory], *, steps: int, within_segments: bool) -> list[Row]:
    """Return the rows of the map. A shared row shows its hottest segment."""
    rows: list[Row] = []
    bands: dict[int, list[SegmentHistory]] = {}
    for segment in segments:
        if segment.hash_range.size < BAND_HASHES:
            bands.setdefault(segment.hash_range.start // BAND_HASHES, []).append(segment)
        elif within_segments and segment.hash_range.size >= 2 * BAND_HASHES:
            rows.extend(_divide(segment, steps))
        else:
            rows.append(_combine([segment], steps))
    return rows + [_combine(band, steps) for band in bands.values()]


def _combine(segments: Sequence[SegmentHistory], steps: int) -> Row:
    ranges = [segment.hash_range for segment in segments]
    return Row(
        HashRange(min(each.start for each in ranges), max(each.end for each in ranges)),
        min(segment.from_ms for segment in segments),
        max(segment.to_ms for segment in segments),
        [
            max((segment.cells[step].ratio for segment in segments if step in segment.cells), default=None)
            for step in range(steps)
        ],
    )


def _divide(segment: SegmentHistory, steps: int) -> Iterator[Row]:
    """Yield one row for each part of a wide segment's hash range.

    The busiest part shows the load ratio of the whole segment, and the others are scaled relative to it.
    """
    parts = segment.hash_range.parts(segment.hash_range.size // BAND_HASHES)
    ratios = {}
    for step, cell in segment.cells.items():
        shares = [estimate_share(part, segment.hash_range, cell.histogram) for part in parts]
        busiest = max(shares)
        ratios[step] = [cell.ratio * share / busiest for share in shares]
    for index, part in enumerate(parts):
        values = [ratios[step][index] if step in ratios else None for step in range(steps)]
        yield Row(part, segment.from_ms, segment.to_ms, values)
