"""Read a time series from a CSV export or a list of numbers."""

import csv
import math
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, islice
from pathlib import Path
from typing import NamedTuple

from scalable.replay.trace_times import MAX_UNIX_SECONDS, choose_time_parser, parse_time

MAX_FILE_BYTES = 2**28
MAX_POINTS = 1_000_000
DEFAULT_INTERVAL_SECONDS = 60
SAMPLED_ROWS = 100
TIME_NAMES = ("timestamp", "time", "datetime", "date", "ts")
SEPARATORS = re.compile(r"[\s,;]+")
THOUSANDS = re.compile(r"[1-9]\d{0,2}(,\d{3})+")
_UNCLEAR_COMMA = "a comma may separate values or thousands; write the numbers without thousands separators"

Row = tuple[int, list[str]]
"""A line number and its cells."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ExportFormat:
    """What a file may leave unclear. With `interval_seconds`, its timestamps are ignored."""

    time_column: str | None = None
    value_column: str | None = None
    interval_seconds: float | None = None

    def __post_init__(self) -> None:
        if self.interval_seconds is not None and not 0 < self.interval_seconds <= MAX_UNIX_SECONDS:
            raise ValueError(f"--interval-seconds must be above 0 and at most {MAX_UNIX_SECONDS:g}")
        if self.interval_seconds and self.time_column:
            raise ValueError("--interval-seconds cannot be combined with --time-column")


class Point(NamedTuple):
    seconds: float
    value: float


def read_points(path: Path, form: ExportFormat) -> list[Point]:
    """Return at least two points, oldest first, or raise ValueError or csv.Error."""
    if path.stat().st_size > MAX_FILE_BYTES:
        raise ValueError(f"the file is larger than {MAX_FILE_BYTES >> 20} MiB")

    points: list[Point] = []
    # Spreadsheets write a byte order mark.
    for line, point in _parse_rows(_split(path.read_text(encoding="utf-8-sig")), form):
        points.append(point)
        if len(points) > 1:
            direction = points[1].seconds - points[0].seconds
            if (point.seconds - points[-2].seconds) * direction <= 0:
                raise ValueError(f"line {line}: timestamps must be distinct and in order")
        if len(points) > MAX_POINTS:
            raise ValueError(f"the file has more than {MAX_POINTS} points")

    if len(points) < 2:
        raise ValueError("the file has fewer than two points")
    return sorted(points)


def _split(text: str) -> Iterator[Row]:
    """Yield the rows that are not blank. A JSON array or a single line counts as one column."""
    first_line, _, rest = text.strip().partition("\n")
    is_json_array = first_line.startswith("[") and rest.endswith("]") and "[" not in rest
    if not rest or is_json_array:
        items = re.split(r",?[\s;]+", first_line.strip())
        if not first_line.startswith("[") and len(items) > 1 and any(map(THOUSANDS.fullmatch, items)):
            raise ValueError(_UNCLEAR_COMMA)
        for line, cells in enumerate(text.splitlines(), 1):
            yield from ((line, [cell]) for cell in SEPARATORS.split(cells.strip("[] ")) if cell)
        return

    unquoted = re.sub(r'"[^"]*"', "", first_line)
    delimiter = next((character for character in "\t;" if character in unquoted), ",")
    if all(map(THOUSANDS.fullmatch, text.split(maxsplit=SAMPLED_ROWS)[:SAMPLED_ROWS])):
        raise ValueError(f"{_UNCLEAR_COMMA}, or add a header such as time,value")
    rows = csv.reader(text.splitlines(keepends=True), delimiter=delimiter, skipinitialspace=True)
    yield from ((rows.line_num, [cell.strip() for cell in row]) for row in rows if any(row))


def _parse_rows(rows: Iterator[Row], form: ExportFormat) -> Iterator[tuple[int, Point]]:
    sample = list(islice(rows, SAMPLED_ROWS))
    if not sample:
        return

    _, first_row = sample[0]
    has_header = not _all_parse(first_row[:1], parse_time) and not _all_parse(first_row[-1:], float)
    if has_header:
        names = first_row
        del sample[0]
    else:
        names = [str(index + 1) for index in range(len(first_row))]

    time_index, value_index = _choose_columns(names, [row for _, row in sample], form)
    interval_seconds = form.interval_seconds or DEFAULT_INTERVAL_SECONDS
    times = [] if time_index is None else [row[time_index] for _, row in sample if len(row) == len(names)]
    parse = choose_time_parser(times)

    for count, (line, row) in enumerate(chain(sample, rows)):
        if len(row) != len(names):  # A decimal comma fails here.
            raise ValueError(f"line {line} has {len(row)} columns instead of {len(names)}")
        if not row[value_index]:
            continue
        try:
            seconds = count * interval_seconds if time_index is None else parse(row[time_index])
            yield line, Point(seconds, _parse_value(row[value_index]))
        except ValueError as error:
            raise ValueError(f"line {line}: {error}") from None


def _choose_columns(
    names: Sequence[str], sample: Sequence[Sequence[str]], form: ExportFormat
) -> tuple[int | None, int]:
    """Return the indexes of the times and the values. A usual name decides, or else the content."""

    def named(*wanted_names: str) -> list[int]:
        return [index for index, name in enumerate(names) if name.lower() in map(str.lower, wanted_names)]

    def holding(parse: Callable[[str], object]) -> list[int]:
        return [index for index, cells in enumerate(zip(*sample, strict=False)) if _all_parse(cells, parse)]

    def choose(indexes: Sequence[int], advice: str) -> int:
        if len(indexes) != 1:
            raise ValueError(f"its columns are {', '.join(names)[:400]}; choose {advice}")
        return indexes[0]

    if len(names) == 1:
        return None, 0

    number_columns = holding(float)
    if form.time_column:
        time_columns = named(form.time_column)
    else:
        date_columns = [index for index in holding(parse_time) if index not in number_columns]
        time_columns = named(*TIME_NAMES) or date_columns
        if not time_columns and names == ["1", "2"]:  # Two columns without a header are a time and a value.
            time_columns = [0]
    advice = "the timestamps with --time-column, or pass --interval-seconds"
    time_index = None if form.interval_seconds else choose(time_columns, advice)

    if form.value_column:
        value_columns = named(form.value_column)
    else:
        other_columns = [index for index in range(len(names)) if index not in time_columns]
        value_columns = (
            named("value") or [index for index in other_columns if index in number_columns] or other_columns
        )
    return time_index, choose(value_columns, "the load with --value-column")


def _all_parse(cells: Sequence[str], parse: Callable[[str], object]) -> bool:
    """Return whether `parse` accepts every cell that is not empty, and there is at least one."""
    try:
        return bool([parse(cell) for cell in cells if cell])
    except ValueError:
        return False


def _parse_value(text: str) -> float:
    if not (_all_parse([text], float) and 0 <= float(text) < math.inf):
        raise ValueError(f"{text[:40]!r} is not a finite number of at least 0")
    return float(text)
