"""Read load traces from `timestamp,value` CSV files, then scale and resample them."""

from __future__ import annotations

import csv
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

import numpy as np
import numpy.typing as npt

from scalable.replay.config import ReplayConfig

Series = npt.NDArray[np.float64]
FOLDER = Path(__file__).parent / "traces"
COARSE_SECONDS = 1_800
MAX_POINTS = 1_000_000
MAX_STEPS = 10_000_000
"""Limits a replay to a few minutes of run time."""
COLUMNS = ["timestamp", "value"]


class InvalidTrace(ValueError):
    """A trace is missing, malformed or too large."""


@dataclass(frozen=True)
class Trace:
    """A time series whose timestamps are ascending seconds since the Unix time `start_seconds`."""

    name: str
    seconds: Series
    values: Series
    start_seconds: float = 0


def bundled() -> list[str]:
    """Return the names of the bundled traces."""
    return sorted(path.stem for path in FOLDER.glob("*.csv"))


def find(name: str) -> Path:
    """Resolve a file path or the name of a bundled trace, or raise InvalidTrace."""
    for path in (Path(name), FOLDER / f"{name}.csv", FOLDER / name):
        if path.is_file():
            return path
    raise InvalidTrace(f"{name} is neither a file nor a bundled trace ({', '.join(bundled())})")


def read(path: Path) -> Trace:
    """Read a `timestamp,value` CSV file, or raise InvalidTrace.

    Timestamps must be ascending, in ISO 8601 or seconds. Values must be finite and non-negative.
    """
    points: list[tuple[float, float]] = []
    try:
        for line, row in _rows(path):
            points.append(_point(path.name, line, row))
            if len(points) > 1 and points[-1][0] <= points[-2][0]:
                raise InvalidTrace(f"{path.name}, line {line}: timestamps must be ascending")
            if len(points) > MAX_POINTS:
                raise InvalidTrace(f"{path.name} has more than {MAX_POINTS} points")
    except (UnicodeDecodeError, csv.Error) as error:
        raise InvalidTrace(f"{path.name} is not valid UTF-8 CSV: {error}") from None
    if len(points) < 2:
        raise InvalidTrace(f"{path.name} has fewer than two points")
    columns = np.array(points, dtype=np.float64)
    return Trace(path.stem, columns[:, 0] - columns[0, 0], columns[:, 1], points[0][0])


def _rows(path: Path) -> Iterator[tuple[int, list[str]]]:
    """Yield (line number, row) for each data row. A byte order mark, as spreadsheets write, is skipped."""
    with path.open(newline="", encoding="utf-8-sig") as file:
        rows = csv.reader(file)
        if next(rows, None) != COLUMNS:
            raise InvalidTrace(f"{path.name}: the first line must be {','.join(COLUMNS)}")
        for row in rows:
            if row:
                yield rows.line_num, row


def _point(name: str, line: int, row: list[str]) -> tuple[float, float]:
    try:
        timestamp, text = row  # A decimal comma adds a third column and fails here.
        seconds, value = _seconds(timestamp), float(text)
    except ValueError:
        raise InvalidTrace(
            f"{name}, line {line}: {','.join(row)[:80]!r} is not a timestamp,value pair"
        ) from None
    if not np.isfinite(seconds):
        raise InvalidTrace(f"{name}, line {line}: the timestamp {timestamp[:40]} is not finite")
    if not (np.isfinite(value) and value >= 0):
        raise InvalidTrace(f"{name}, line {line}: the value {text[:40]} is negative or not finite")
    return seconds, value


def _seconds(text: str) -> float:
    try:
        return float(text)
    except ValueError:
        timestamp = datetime.fromisoformat(text)
        return timestamp.replace(tzinfo=timestamp.tzinfo or UTC).timestamp()


def point_limit(trace: Trace, config: ReplayConfig) -> tuple[int, str]:
    """Return how many points of a trace a replay uses at most, and the option that sets this limit."""
    if np.median(np.diff(trace.seconds)) >= COARSE_SECONDS:
        return max(2, config.coarse_points), "--coarse-points"
    return max(2, config.points), "--points"


def resample(trace: Trace, config: ReplayConfig) -> Series:
    """Convert a trace to messages per second at each simulation step.

    The trace is truncated, scaled so that `scale_percentile` equals `scale_rate`, interpolated linearly
    or held, and capped at `cap_rate`.
    """
    count, _ = point_limit(trace, config)
    seconds, values = trace.seconds[:count], trace.values[:count]
    reference = float(np.percentile(values, config.scale_percentile))
    if reference <= 0:
        raise InvalidTrace(
            f"{trace.name} cannot be scaled: its value at --scale-percentile is zero; "
            "for a mostly idle trace, use --scale-percentile 100"
        )
    times = steps(trace.name, seconds[-1], config)
    if config.stepped:
        times = seconds[np.searchsorted(seconds, times, side="right") - 1]
    rates = np.interp(times, seconds, values / reference * config.scale_rate)
    load: Series = np.minimum(rates, config.cap_rate)
    return load


def steps(name: str, seconds: float, config: ReplayConfig) -> Series:
    """Return the time of each step in seconds, or raise InvalidTrace if there are too many steps."""
    count = seconds / config.step_seconds
    if count > MAX_STEPS:
        raise InvalidTrace(
            f"{name}: {count:.3g} steps of {config.step_seconds:g} s are more than {MAX_STEPS}; "
            "check that timestamps are in seconds, lower --points or raise --step-seconds"
        )
    return np.arange(0.0, seconds, config.step_seconds)
