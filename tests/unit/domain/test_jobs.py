"""Validation of the date options of batch jobs."""

from datetime import date, timedelta

import pytest
from hypothesis import given
from hypothesis import strategies as st

from scalable.domain.days import FIRST_DAY, parse_day
from scalable.domain.errors import InvalidParameter
from scalable.domain.jobs import DAY_OPTIONS, OPTIONS, JobKind, check_options

TODAY = date(2026, 11, 29)
WITH_DAYS = [(kind, name) for kind in JobKind for name in DAY_OPTIONS if name in OPTIONS[kind]]


def options(name: str, value: object) -> dict[str, object]:
    """Build options that contain `name`, adding the `day` that `lastDay` requires."""
    return {"day": "1970-01-01", name: value} if name == "lastDay" else {name: value}


@pytest.mark.parametrize(("kind", "name"), WITH_DAYS)
@given(day=st.dates(FIRST_DAY, TODAY))
def test_dates_from_1970_to_today_are_accepted(kind: JobKind, name: str, day: date) -> None:
    assert check_options(kind, options(name, str(day)), today=TODAY)[name] == str(day)
    assert parse_day(str(day)) == day


@pytest.mark.parametrize(("kind", "name"), WITH_DAYS)
@pytest.mark.parametrize(
    "value",
    [
        *("20261127", "2026-W48-5", "2026W485", "2026-1-5", "26-11-27", "27.11.2026", "2026-11-27T00:00:00"),
        *("2026-11-27\n", " 2026-11-27", "\u0662026-11-27", "2026-02-30", "0001-01-01", "1969-12-31"),
        *("", "today", 20261127, None, TODAY, str(TODAY + timedelta(days=1)), "9999-12-31"),
    ],
)
def test_invalid_date_error_names_option_and_value(kind: JobKind, name: str, value: object) -> None:
    with pytest.raises(InvalidParameter) as caught:
        check_options(kind, options(name, value), today=TODAY)
    assert (caught.value.parameter, caught.value.value) == (name, str(value))
