"""The periods for which usage and load can be added up."""

import re
from calendar import monthrange
from collections.abc import Iterable
from datetime import date, timedelta
from typing import Literal, NamedTuple

from scalable.domain.days import parse_day
from scalable.domain.errors import InvalidParameter

KEPT_DAYS = 90
MAX_PERIOD_DAYS = 366
_DAY = timedelta(days=1)
_MONTH = re.compile(r"\d{4}-\d{2}", re.ASCII)
_FORMS = "it must be last-month, this-month, YYYY-MM, YYYY-MM-DD or YYYY-MM-DD..YYYY-MM-DD"

PeriodMeasure = Literal[
    "messagesIn",
    "bytesIn",
    "messagesOut",
    "bytesOut",
    "storageBytes",
    "meanStorageBytes",
    "segmentHours",
    "peakLoad",
    "overloadedMinutes",
]


class DayRange(NamedTuple):
    """The days from `first` to `last`, including both."""

    first: date
    last: date

    def __str__(self) -> str:
        return str(self.first) if self.first == self.last else f"{self.first}..{self.last}"

    def list_days(self) -> list[date]:
        return [self.first + offset * _DAY for offset in range((self.last - self.first).days + 1)]


def parse_period(text: str, *, today: date) -> DayRange:
    """Return the days of a period, up to today. Raises InvalidParameter."""

    def refuse(problem: str) -> InvalidParameter:
        return InvalidParameter(parameter="period", value=text[:100], problem=problem)

    try:
        first, last = _parse_bounds(text, today)
    except ValueError:
        raise refuse(_FORMS) from None

    if first > last:
        raise refuse("its first day must not be after its last")
    if first > today:
        raise refuse(f"it starts after today, {today}")

    last = min(last, today)
    if (last - first).days >= MAX_PERIOD_DAYS:
        raise refuse(f"it can have at most {MAX_PERIOD_DAYS} days")
    return DayRange(first, last)


def _parse_bounds(text: str, today: date) -> DayRange:
    if text == "this-month":
        return _month_of(today)
    if text == "last-month":
        return _month_of(today.replace(day=1) - _DAY)
    if _MONTH.fullmatch(text):
        return _month_of(parse_day(f"{text}-01"))

    first, separator, last = text.partition("..")
    return DayRange(parse_day(first), parse_day(last if separator else first))


def _month_of(day: date) -> DayRange:
    _, day_count = monthrange(day.year, day.month)
    return DayRange(day.replace(day=1), day.replace(day=day_count))


def describe_days(days: Iterable[str]) -> str:
    """Shorten ascending dates to a text such as `2027-01-02, 2027-01-05..2027-01-09`."""
    ranges: list[DayRange] = []
    for day in map(date.fromisoformat, days):
        if ranges and ranges[-1].last + _DAY == day:
            ranges[-1] = DayRange(ranges[-1].first, day)
        else:
            ranges.append(DayRange(day, day))
    return ", ".join(map(str, ranges))
