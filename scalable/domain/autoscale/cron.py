"""Check cron expressions, and measure the time between their matches."""

import math
import re
from datetime import UTC, datetime
from functools import lru_cache
from itertools import pairwise, takewhile

from cronsim import CronSim, CronSimError

from scalable.domain.field_problems import InvalidField

FIELDS = (("minute", 0, 59), ("hour", 0, 23), ("day", 1, 31), ("month", 1, 12), ("day of week", 0, 7))
"""The name, the lowest value and the highest value of each field."""
_DAYS = ("SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT")
_MONTHS = ("JAN", "FEB", "MAR", "APR", "MAY", "JUN", "JUL", "AUG", "SEP", "OCT", "NOV", "DEC")
_NUMBERS = {name: number for number, name in (*enumerate(_DAYS), *enumerate(_MONTHS, start=1))}
_RANGE = re.compile(r"(\d{1,2}|[A-Z]{3})-(\d{1,2}|[A-Z]{3})", re.ASCII | re.IGNORECASE)
_UNTIL_SUNDAY = re.compile(r"\b([1-6]|MON|TUE|WED|THU|FRI|SAT)-(?:SUN|0)\b(?=\S*\s*\Z)", re.IGNORECASE)
_NAME_UNTIL_SEVEN = re.compile(r"\b(MON|TUE|WED|THU|FRI|SAT)-7\b", re.IGNORECASE)
_START = datetime(2000, 1, 1, tzinfo=UTC)
_CALENDAR_YEARS = 8
"""Enough for every length of a month, and for two leap days."""


def normalize(cron: str) -> str:
    """Write a Sunday that ends a range as 7. CronSim reads SUN as 0, which would make `SAT-SUN` descend."""
    return _UNTIL_SUNDAY.sub(r"\1-7", cron)


def name_sunday(cron: str) -> str:
    """Undo `normalize` for a range that starts with a day's name."""
    return _NAME_UNTIL_SEVEN.sub(lambda day: f"{day[1]}-{'sun' if day[1].islower() else 'SUN'}", cron)


@lru_cache(maxsize=1_024)
def check(cron: str) -> None:
    """Raise InvalidField unless a normalized expression is valid and has a match."""
    if len(cron.split()) != len(FIELDS):
        raise InvalidField(
            "cron", f"cron {cron!r} must have five fields: minute, hour, day, month and day of week"
        )

    try:
        first = next(CronSim(cron, _START), None)
    except CronSimError as error:
        problem = _explain_descending(cron) or str(error).lower()
        raise InvalidField("cron", f"cron {cron!r} is invalid ({problem})") from error
    if first is None:
        raise InvalidField("cron", f"cron {cron!r} never matches")


def _explain_descending(cron: str) -> str | None:
    for text, (name, lowest, highest) in zip(cron.split(), FIELDS, strict=True):
        for first, last in _RANGE.findall(text):
            if lowest <= _to_number(last) < _to_number(first) <= highest:
                two_ranges = f"{first}-{highest},{lowest}-{last}"
                return f"a range must ascend, so write the {name} {first}-{last} as {two_ranges}"
    return None


def _to_number(value: str) -> int:
    return int(value) if value.isdigit() else _NUMBERS.get(value.upper(), -1)


@lru_cache(maxsize=1_024)
def longest_gap_seconds(cron: str) -> float:
    """Return the longest time from one match to the next, without clock changes."""
    minute, hour, *days = cron.split()
    times = CronSim(f"{minute} {hour} * * *", _START)
    minutes = sorted(60 * each_hour + each for each_hour in times.hours for each in times.minutes)

    matches = CronSim(f"0 0 {' '.join(days)}", _START)
    dates = takewhile(lambda date: date.year <= _START.year + _CALENDAR_YEARS, matches)
    days_apart = max(((later - earlier).days for earlier, later in pairwise(dates)), default=math.inf)

    overnight = days_apart * 24 * 60 - minutes[-1] + minutes[0]
    return 60 * max([overnight, *(later - earlier for earlier, later in pairwise(minutes))])
