"""The periods of a report."""

from datetime import date

import pytest

from scalable.domain.errors import InvalidParameter
from scalable.domain.reports.periods import describe_days, parse_period

TODAY = date(2027, 1, 10)


@pytest.mark.parametrize(
    ("text", "days"),
    [
        ("last-month", "2026-12-01..2026-12-31"),
        ("this-month", "2027-01-01..2027-01-10"),
        ("2024-02", "2024-02-01..2024-02-29"),
        ("2027-01-09", "2027-01-09"),
        ("2026-12-30..9999-12-31", "2026-12-30..2027-01-10"),
    ],
)
def test_period_ends_today_at_the_latest(text: str, days: str) -> None:
    assert str(parse_period(text, today=TODAY)) == days


@pytest.mark.parametrize(
    "text", ["", "2026-13", "2027-01-01..", "2027-01-05..2027-01-04", "2027-02", "2025-01-01..2027-01-01"]
)
def test_impossible_period_is_refused(text: str) -> None:
    with pytest.raises(InvalidParameter):
        parse_period(text, today=TODAY)


def test_consecutive_days_are_named_as_a_range() -> None:
    assert describe_days(["2026-12-29", "2026-12-31", "2027-01-01"]) == "2026-12-29, 2026-12-31..2027-01-01"
