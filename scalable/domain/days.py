"""The days that jobs and reports are about."""

import re
from datetime import date

FIRST_DAY = date(1970, 1, 1)
"""The earliest valid day, because load history uses Unix time."""
_DAY = re.compile(r"\d{4}-\d{2}-\d{2}", re.ASCII)


def parse_day(text: str) -> date:
    """Parse a `YYYY-MM-DD` date from 1970 onwards, or raise ValueError.

    This is stricter than `date.fromisoformat`, which also accepts `20261127` and `2026-W48-5`.
    """
    day = date.fromisoformat(text)
    if not _DAY.fullmatch(text) or day < FIRST_DAY:
        raise ValueError(f"{text!r} is not a YYYY-MM-DD date from 1970 onwards")
    return day
