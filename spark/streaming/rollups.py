"""Turn the samples of one-minute windows into rollups. This module runs on the executors and does no I/O.

Each function handles many windows at once. `window` arrays give the index of each sample's window.
"""

from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from scalable.domain.load import MINUTE_MS
from scalable.estimation import Floats, Integers, Mask
from scalable.wire.load import ROLLUP_PARTS
from spark.history import RATE_COLUMNS, SCHEMA
from spark.streaming.samples import COUNTS, MAX_COUNT

MAX_HOT_KEYS = 16
MAX_CELLS = 60
"""Peaks are measured per sampling interval, but over at least one second."""
REPORTED_DECIMALS = 6
ROLLUP_SCHEMA = SCHEMA.append(pa.field("closed", pa.bool_()))
"""A history row, and whether its samples account for the rest of the minute."""

_COPIED = ("topic", "incarnation", "segment_id", "minute_ms", "hash_start", "hash_end", "active_segments")
_REPORTED = {
    "topic": "topic",
    "incarnation": "incarnation",
    "segmentId": "segment_id",
    "minuteMs": "minute_ms",
    "observedMs": "observed_ms",
    "bytesRateIn": "bytes_rate_in",
    "msgRateOut": "msg_rate_out",
    "bytesRateOut": "bytes_rate_out",
}
_ROUNDING_ERROR = 1e-6


class _Periods(NamedTuple):
    """The samples' periods, relative to the start of their minute. `first` is each window's first sample."""

    window: Integers
    first: Integers
    start_ms: Integers
    end_ms: Integers

    @property
    def duration_ms(self) -> Integers:
        return self.end_ms - self.start_ms

    @property
    def middle_ms(self) -> Integers:
        return self.end_ms - self.duration_ms // 2


def summarize(windows: pa.RecordBatch) -> pa.RecordBatch:
    """Return a row of ROLLUP_SCHEMA for each row of `spark.streaming.minutes.minute_windows`.

    A sample's traffic is spread evenly over its period. Every window must have a sample.
    """
    samples = windows["samples"].flatten()
    minute_ms = windows["minute_ms"].to_numpy()
    window, first = _expand(windows["samples"].value_lengths().to_numpy())
    end_ms = samples.field("atMs").to_numpy() - minute_ms[window]
    periods = _Periods(window, first, end_ms - samples.field("intervalMs").to_numpy(), end_ms)
    counts = np.column_stack([samples.field(name).to_numpy() for name in COUNTS]).astype(np.float64)
    parts = _to_matrix(samples.field("parts"))

    is_busy = counts.sum(axis=1) > 0
    born_ms = windows["born_ms"].to_numpy() - minute_ms
    observed_ms, closed = _observed(periods, is_busy, born_ms)

    inside_ms = np.minimum(periods.end_ms, MINUTE_MS) - np.maximum(periods.start_ms, 0)
    weight = (inside_ms / periods.duration_ms * 1000 / observed_ms[window])[:, None]
    mean = np.add.reduceat(parts * weight, first)
    peak = np.maximum(_peaks(periods, parts, windows["every_ms"].to_numpy()), mean)

    columns = {
        **{name: windows[name] for name in _COPIED},
        **dict(zip(RATE_COLUMNS, np.add.reduceat(counts * weight, first).T, strict=True)),
        **_hot_keys(periods, samples.field("hotKeys"), counts[:, 0]),
        "observed_ms": observed_ms,
        "mean": _to_lists(mean),
        "max": _to_lists(peak),
        "closed": closed,
    }
    return pa.record_batch(columns).select(ROLLUP_SCHEMA.names).cast(ROLLUP_SCHEMA)


def to_reports(rollups: pa.RecordBatch) -> list[dict[str, Any]]:
    """Convert rollups to the form of `scalable.wire.load.ReportedRollup`."""
    columns = {key: rollups[name].to_numpy(zero_copy_only=False) for key, name in _REPORTED.items()}
    columns |= {name: _to_matrix(rollups[name]).round(REPORTED_DECIMALS) for name in ("mean", "max")}
    rows = zip(*(column.tolist() for column in columns.values()), strict=True)
    return [dict(zip(columns, row, strict=True)) for row in rows]


def _observed(periods: _Periods, busy: Mask, born_ms: Integers) -> tuple[Integers, Mask]:
    """Return the observed time of each window, and whether the window is closed.

    A node sends one empty sample when a segment becomes idle, so the rest of that minute counts as observed.
    An empty sample of 1 ms only marks a new segment or a stopping node, and says nothing about later times.
    """
    last_ms = np.maximum.reduceat(periods.end_ms, periods.first)
    busy_until_ms = np.maximum.reduceat(np.where(busy, periods.end_ms, np.iinfo(np.int64).min), periods.first)
    # Compare the middle, because nodes do not sample at exactly the same time.
    ends_traffic = ~busy & (periods.middle_ms >= busy_until_ms[periods.window])
    closed = (last_ms >= MINUTE_MS) | np.logical_or.reduceat(ends_traffic, periods.first)

    was_idle = np.logical_or.reduceat(~busy & (periods.duration_ms > 1), periods.first)
    until_ms = np.where(closed & was_idle, MINUTE_MS, np.minimum(last_ms, MINUTE_MS))
    return until_ms - np.maximum(born_ms, 0), closed


def _peaks(periods: _Periods, parts: Floats, every_ms: Integers) -> Floats:
    """Divide each minute into cells, add up all nodes per cell, and return each part's highest rate."""
    cells = np.clip(np.round(MINUTE_MS / every_ms), 1, MAX_CELLS).astype(np.int64)
    # Times are in cells from here on.
    start, end = (
        np.clip(time_ms, 0, MINUTE_MS) * cells[periods.window] / MINUTE_MS
        for time_ms in (periods.start_ms, periods.end_ms)
    )

    # A piece is the part of one sample that lies in one cell.
    first_cell = start.astype(np.int64)
    sample, first_piece = _expand(np.ceil(end).astype(np.int64) - first_cell)
    cell = first_cell[sample] + np.arange(len(sample)) - first_piece[sample]
    covered_fraction = np.minimum(end[sample], cell + 1) - np.maximum(start[sample], cell)
    weight = covered_fraction * 1000 / periods.duration_ms[sample]

    # A slot numbers the cells of all windows consecutively.
    offsets = np.cumsum(cells) - cells
    slot = offsets[periods.window[sample]] + cell
    rates = np.array([np.bincount(slot, part[sample] * weight, cells.sum()) for part in parts.T], np.float64)
    return np.maximum.reduceat(rates, offsets, axis=1).T


def _hot_keys(periods: _Periods, sketches: pa.StructArray, messages: Floats) -> dict[str, Any]:
    """Merge the hot keys of the samples whose middle is in the minute.

    A node that inspected a tenth of its messages weighs ten times as much as one that inspected all. The
    result keeps the bounds of `scalable.domain.load`, in units of inspected keys.
    """
    window_count = len(periods.first)
    is_used = (periods.middle_ms > 0) & (periods.middle_ms <= MINUTE_MS)
    keys_seen, _, _ = sketches.flatten()
    is_used &= keys_seen.fill_null(0).to_numpy() > 0
    window = periods.window[is_used]
    messages = messages[is_used]
    seen, error, counts = sketches.filter(is_used).flatten()

    total_seen = np.minimum(np.bincount(window, seen, window_count), MAX_COUNT)
    total_messages = np.bincount(window, messages, window_count)[window]
    scaled = messages / np.maximum(total_messages, 1) * total_seen[window] / seen.to_numpy()
    weight = np.where(total_messages > 0, scaled, 1)

    sample, _ = _expand(np.diff(counts.offsets))
    entries = {
        "window": window[sample],
        "key": counts.keys,
        "count": counts.items.to_numpy() * weight[sample],
    }
    merged = pa.table(entries).group_by(["window", "key"], use_threads=False).aggregate([("count", "sum")])
    merged = merged.sort_by([("window", "ascending"), ("count_sum", "descending"), ("key", "ascending")])

    # The rows are sorted by window, so a key's rank is its distance from its window's first row.
    key_window = merged["window"].to_numpy()
    exact_counts = np.minimum(merged["count_sum"].to_numpy(), MAX_COUNT)
    rank = np.arange(len(key_window)) - np.searchsorted(key_window, key_window)
    rounded_counts = np.where(rank < MAX_HOT_KEYS, exact_counts + _ROUNDING_ERROR, 0).astype(np.int64)

    largest_dropped = np.zeros(window_count)
    np.maximum.at(largest_dropped, key_window, exact_counts - rounded_counts)
    total_error = np.minimum(
        np.bincount(window, error.to_numpy() * weight, window_count) + largest_dropped, MAX_COUNT
    )

    is_kept = rounded_counts > 0
    keys = pa.StructArray.from_arrays(
        [merged["key"].combine_chunks().filter(is_kept), rounded_counts[is_kept]], ["key", "count"]
    )
    return {
        "hot_keys": pa.ListArray.from_arrays(
            np.searchsorted(key_window[is_kept], np.arange(window_count + 1)), keys
        ),
        "keys_seen": total_seen,
        "keys_error": np.ceil(total_error - _ROUNDING_ERROR),
    }


def _expand(lengths: Integers) -> tuple[Integers, Integers]:
    """For consecutive groups of these lengths, return each element's group and each group's first element."""
    return np.repeat(np.arange(len(lengths)), lengths), np.cumsum(lengths) - lengths


def _to_matrix(lists: pa.ListArray) -> Floats:
    return np.asarray(lists.flatten(), np.float64).reshape(-1, ROLLUP_PARTS)


def _to_lists(matrix: Floats) -> pa.ListArray:
    return pa.ListArray.from_arrays(np.arange(len(matrix) + 1) * ROLLUP_PARTS, matrix.ravel())
