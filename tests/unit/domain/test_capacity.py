"""When a resource runs out, and when the data allows no such estimate."""

from collections.abc import Sequence
from datetime import date, timedelta
from itertools import accumulate
from random import Random

import pytest

from scalable.domain.reports.capacity import Outlook, Peak, Resource, ResourceKind, assess

FRIDAY = date(2027, 1, 8)


def assess_days(
    values: Sequence[float | None],
    *,
    kind: ResourceKind = "node_cpu",
    limit: float | None = 200,
    day: date = FRIDAY,
    is_over: bool = True,
) -> Outlook:
    """Assess daily peaks, oldest first. None is a day without a measurement."""
    peaks = tuple(
        Peak(day - timedelta(days=age), value, is_complete=is_over or age > 0)
        for age, value in zip(range(len(values) - 1, -1, -1), values, strict=True)
        if value is not None
    )
    return assess(Resource(kind=kind, limit=limit, peaks=peaks), day=day)


def growing(days: int, *, per_day: float = 2, last: float = 100) -> list[float]:
    return [last - per_day * age for age in range(days - 1, -1, -1)]


def test_steady_growth_gives_a_date() -> None:
    outlook = assess_days(growing(14))
    assert (outlook.verdict, outlook.used, outlook.weekly_growth) == ("runs_out", 100, 14)
    assert (outlook.earliest_days, outlook.days_left, outlook.latest_days) == (50, 50, 50)


@pytest.mark.parametrize(("limit", "is_urgent"), [(126, True), (128, False)])
def test_less_than_two_weeks_is_urgent(limit: float, is_urgent: bool) -> None:
    assert assess_days(growing(14), limit=limit).is_urgent is is_urgent


@pytest.mark.parametrize("days", [1, 9, 13])
def test_rate_gets_no_date_from_less_than_two_weeks(days: int) -> None:
    outlook = assess_days(growing(days), limit=101)
    assert (outlook.verdict, outlook.complete_days, outlook.used) == ("not_enough_data", days, 100)
    assert (outlook.days_left, outlook.weekly_growth) == (None, None)


def test_gaps_and_an_unfinished_day_are_not_counted() -> None:
    values: list[float | None] = [*growing(16)]
    values[7:9] = None, None
    outlook = assess_days(values, is_over=False)
    assert (outlook.verdict, outlook.complete_days) == ("not_enough_data", 12)


def test_date_does_not_depend_on_the_weekday_of_the_report() -> None:
    """The weekends are idle, so two of every seven differences are zero."""
    days_left = []
    for ahead in range(3):
        day = FRIDAY + timedelta(days=ahead)
        values = [
            5 if (day - timedelta(days=age)).isoweekday() > 5 else 100 + 2 * (ahead - age)
            for age in range(27, -1, -1)
        ]
        days_left.append(assess_days(values, day=day).days_left)
    assert days_left == [50, 49, 48]


@pytest.mark.parametrize("age", [1, 5, 9])
def test_single_spike_changes_nothing(age: int) -> None:
    values = growing(28)
    values[-1 - age] = 900
    assert assess_days(values).days_left == 50


def test_weekly_peak_is_not_a_spike() -> None:
    outlook = assess_days([10, 10, 10, 210, 10, 10, 10] * 2)
    assert (outlook.verdict, outlook.used, outlook.days_left) == ("reached", 210, 0)


def test_rate_has_reached_its_limit_only_after_a_second_day() -> None:
    verdicts = [assess_days(values).verdict for values in ([250], [250, 10], [250, 240])]
    assert verdicts == ["not_enough_data", "not_enough_data", "reached"]


def test_noise_is_not_growth() -> None:
    random = Random(1)
    outlooks = [assess_days([random.uniform(120, 150) for _ in range(28)]) for _ in range(200)]
    assert {outlook.verdict for outlook in outlooks} == {"no_clear_growth"}


def test_uneven_growth_gives_a_range() -> None:
    random = Random(1)
    outlook = assess_days([value + random.uniform(-3, 3) for value in growing(28)])
    assert 35 < (outlook.earliest_days or 0) < (outlook.days_left or 0) < (outlook.latest_days or 0) < 70


@pytest.mark.parametrize(
    ("outlook", "verdict"),
    [
        (assess_days(growing(28, per_day=1)), "beyond_horizon"),
        (assess_days(growing(28, per_day=-1)), "no_clear_growth"),
        (assess_days(growing(28), limit=None), "no_limit"),
        (assess_days([]), "not_measured"),
        (assess_days([*growing(21), *[None] * 7]), "not_measured"),
    ],
)
def test_other_verdicts_have_no_date(outlook: Outlook, verdict: str) -> None:
    assert (outlook.verdict, outlook.days_left, outlook.is_urgent) == (verdict, None, False)


def test_size_gets_a_provisional_date_after_three_growing_days() -> None:
    assert assess_days([60, 80, 100], kind="disk").verdict == "not_enough_data"
    assert assess_days([60, 80, 80, 100], kind="disk").verdict == "not_enough_data"

    outlook = assess_days([10, 60, 80, 100], kind="disk")
    assert (outlook.days_left, outlook.is_provisional, outlook.latest_days) == (5, True, None)


@pytest.mark.parametrize("per_day", [0, 0.5])
def test_sudden_growth_of_a_size_overrides_its_long_history(per_day: float) -> None:
    outlook = assess_days([*growing(25, per_day=per_day, last=40), 60, 80, 100], kind="disk")
    assert (outlook.days_left, outlook.is_provisional) == (5, True)


@pytest.mark.parametrize("days", range(5, 15))
def test_new_growth_of_a_size_keeps_its_date_over_the_weekend(days: int) -> None:
    steps = ([14] * 5 + [0] * 2) * 2
    sizes = [*[0] * 14, *accumulate(steps[:days])]
    outlook = assess_days(sizes, kind="disk")

    assert outlook.verdict == "runs_out"
    assert outlook.weekly_growth is not None
    assert 70 <= outlook.weekly_growth <= 98


@pytest.mark.parametrize("week", [[190, 190, 190, 100, 130, 160, 190], [100, 90, 110, 130, 150, 170, 190]])
def test_size_that_follows_the_week_is_not_growing(week: list[float]) -> None:
    outlook = assess_days(week * 4, kind="storage")
    assert outlook.verdict == "no_clear_growth"


def test_size_that_retention_has_levelled_off_is_not_growing() -> None:
    outlook = assess_days([*growing(21, last=190), *[190] * 7], kind="storage")
    assert (outlook.verdict, outlook.weekly_growth) == ("no_clear_growth", 0)


def test_freeing_space_ends_the_warning() -> None:
    full = growing(27, last=200)
    assert assess_days(full, kind="total_storage").verdict == "reached"
    assert not assess_days([*full, 50], kind="total_storage").is_urgent
