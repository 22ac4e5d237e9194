"""Read the times of a load trace. A number has no unit, so its whole column decides what it means."""

import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import UTC, datetime

MAX_UNIX_SECONDS = 1e11
"""A larger timestamp is in milliseconds, microseconds or nanoseconds."""
_UNCLEAR_NUMBERS = (1e4, 1e8)
"""Elapsed seconds start lower, and Unix times are higher. A spreadsheet's day numbers lie in between."""
_COMPACT_FORMATS = {6: "%Y%m", 8: "%Y%m%d", 10: "%Y%m%d%H", 12: "%Y%m%d%H%M", 14: "%Y%m%d%H%M%S"}
_REMEDY = "to ignore the times, pass --interval-seconds"


def choose_time_parser(cells: Sequence[str]) -> Callable[[str], float]:
    """Return the parser for a column that starts with these cells. Raises ValueError for unclear ones."""
    cells = [cell for cell in cells if cell]
    with suppress(ValueError):
        if [_parse_compact_date(cell) for cell in cells]:
            return _parse_compact_date

    numbers = [number for cell in cells if (number := _to_number(cell)) is not None]
    if numbers and _UNCLEAR_NUMBERS[0] <= min(numbers) < _UNCLEAR_NUMBERS[1]:
        raise ValueError(
            f"a time such as {min(numbers):.10g} may count days, as in a spreadsheet, or seconds;"
            f" write ISO 8601 or Unix times, or, {_REMEDY}"
        )
    return parse_time


def parse_time(text: str) -> float:
    """Return the Unix seconds of a number or an ISO 8601 time, or raise ValueError."""
    if (number := _to_number(text)) is not None:
        while number > MAX_UNIX_SECONDS:
            number /= 1000
        return number

    try:
        timestamp = datetime.fromisoformat(text.replace("/", "-"))
    except ValueError:
        raise ValueError(f"{text[:40]!r} is not an ISO 8601 or Unix time; {_REMEDY}") from None
    return timestamp.replace(tzinfo=timestamp.tzinfo or UTC).timestamp()


def _parse_compact_date(text: str) -> float:
    """Read a date such as 20260130. As a Unix time, ten such digits would lie in the future."""
    with suppress(KeyError, ValueError):
        if text.startswith(("19", "20")):
            return datetime.strptime(text, _COMPACT_FORMATS[len(text)]).replace(tzinfo=UTC).timestamp()
    raise ValueError(f"{text[:40]!r} is not a date like the earlier times; {_REMEDY}")


def _to_number(text: str) -> float | None:
    with suppress(ValueError):
        if math.isfinite(number := float(text)):
            return number
    return None
