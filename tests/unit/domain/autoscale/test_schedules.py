"""Schedule windows, their validation and the splits that they cause."""

from datetime import UTC, datetime
from itertools import islice
from typing import Any

import pytest
from cronsim import CronSim

from scalable.domain.autoscale.evaluate import Snapshot, Split, decide
from scalable.domain.autoscale.policy import parse_override, resolve, validate
from scalable.domain.autoscale.schedules import next_change_ms, open_window, parse_schedules, require_closing
from scalable.domain.errors import MalformedPolicy, PolicyInvalid
from scalable.domain.topics import Layout

HOUR_MS = 3_600_000
ALWAYS = {"cron": "* * * * *", "durationSeconds": 3_600, "minSegments": 4}
SALE = {"startsAt": "2026-11-27T08:00", "durationSeconds": 3_600, "minSegments": 4}


@pytest.mark.parametrize("hours", [1, 3])
@pytest.mark.parametrize(
    ("cron", "start"),
    [
        pytest.param("0 8 * * *", "2026-03-28T07:00Z", id="winter"),
        pytest.param("0 8 * * *", "2026-03-29T06:00Z", id="summer"),
        pytest.param("30 1 * * *", "2026-03-29T00:30Z", id="across the change"),
        pytest.param("30 2 * * *", "2026-03-29T01:00Z", id="skipped time"),
        pytest.param("30 2 * * *", "2026-10-25T00:30Z", id="repeated time"),
        pytest.param("30 23 * * FRI", "2026-10-23T21:30Z", id="across midnight"),
    ],
)
def test_window_opens_once_for_its_duration(cron: str, start: str, hours: int) -> None:
    schedules = parse_schedules(
        [ALWAYS | {"cron": cron, "timeZone": "Europe/Berlin", "durationSeconds": hours * 3_600}]
    )
    start_ms = round(datetime.fromisoformat(start).timestamp() * 1000)
    end_ms = start_ms + hours * HOUR_MS
    for now_ms in (start_ms - 1, end_ms - 1, *range(start_ms - 6 * HOUR_MS, end_ms + 6 * HOUR_MS, 300_000)):
        assert bool(open_window(schedules, now_ms)) == (start_ms <= now_ms < end_ms)
        if now_ms < end_ms:
            assert next_change_ms(schedules, now_ms) == (start_ms if now_ms < start_ms else end_ms)


@pytest.mark.parametrize(
    ("starts_at", "start"),
    [
        pytest.param("2026-03-28T08:00", "2026-03-28T07:00Z", id="winter"),
        pytest.param("2026-03-29T08:00", "2026-03-29T06:00Z", id="summer"),
        pytest.param("2026-03-29T02:30", "2026-03-29T01:00Z", id="skipped time"),
        pytest.param("2026-03-30T02:30", "2026-03-30T00:30Z", id="day after a skipped time"),
        pytest.param("2026-10-25T02:30", "2026-10-25T00:30Z", id="repeated time"),
        pytest.param("2028-02-29T00:00", "2028-02-28T23:00Z", id="leap day"),
    ],
)
def test_one_time_window_opens_only_on_its_date(starts_at: str, start: str) -> None:
    schedules = parse_schedules([SALE | {"startsAt": starts_at, "timeZone": "Europe/Berlin"}], one_time=True)
    start_ms = round(datetime.fromisoformat(start).timestamp() * 1000)
    end_ms, year_ms = start_ms + HOUR_MS, 365 * 24 * HOUR_MS

    for now_ms, is_open, change_ms in (
        (start_ms - year_ms, False, start_ms),
        (start_ms - 1, False, start_ms),
        (start_ms, True, end_ms),
        (end_ms - 1, True, end_ms),
        (end_ms, False, None),
        (start_ms + year_ms, False, None),
    ):
        assert bool(open_window(schedules, now_ms)) == is_open
        assert next_change_ms(schedules, now_ms) == change_ms
        assert schedules[0].has_ended(now_ms) == (change_ms is None)

    windows = schedules[0].windows(start_ms - 2 * year_ms, start_ms + 5 * year_ms)
    assert [(window.start_ms, window.end_ms) for window in windows] == [(start_ms, end_ms)]


@pytest.mark.parametrize(
    ("override", "reason"),
    [
        ({"oneTimeSchedules": [SALE | {"startsAt": "2026-02-30T08:00"}]}, "is invalid"),
        ({"oneTimeSchedules": [SALE | {"startsAt": "2026-11-27T08:00Z"}]}, "without an offset"),
        ({"oneTimeSchedules": [SALE | {"startsAt": "9999-12-31T23:59"}]}, "such as"),
        ({"oneTimeSchedules": [SALE | ALWAYS]}, "either cron or startsAt"),
        ({"oneTimeSchedules": [ALWAYS]}, "belongs in the field schedules"),
        ({"schedules": [SALE]}, "belongs in oneTimeSchedules"),
    ],
)
def test_invalid_one_time_schedule_is_rejected(override: dict[str, Any], reason: str) -> None:
    with pytest.raises(MalformedPolicy, match=reason):
        parse_override(override)


def test_one_time_windows_add_to_the_inherited_ones_within_the_topics_limit() -> None:
    topic = {"maxSegments": 8, "oneTimeSchedules": [SALE]}
    namespace = {"schedules": [ALWAYS], "oneTimeSchedules": [SALE | {"minSegments": 32}]}
    policy = resolve(topic, namespace).policy

    validate(policy)
    assert [schedule.min_segments for schedule in policy.all_schedules] == [4, 4, 8]


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"cron": "0 24 * * *"}, "window 2: .*bad hour"),
        ({"cron": "0 0 30 2 *"}, "bad day-of-month"),
        ({"cron": "0 0 */31 * 1#5"}, "never matches"),
        ({"cron": "* * * * * *"}, "five fields"),
        ({"cron": "0 23-6 * * *"}, "write the hour 23-6 as 23-23,0-6"),
        ({"cron": "0 9 * NOV-FEB *"}, "write the month NOV-FEB as NOV-12,1-FEB"),
        ({"cron": "0 9 * * FRI-MON"}, "write the day of week FRI-MON as FRI-7,0-MON"),
        *(({"timeZone": zone}, "IANA") for zone in ("Mars/Base", "../etc", "Europe", "")),
        ({"durationSeconds": 0}, "durationSeconds"),
        ({"minSegments": True}, "minSegments"),
        ({"minSegments": 65}, "above maxSegments"),
        ({"name": "\0"}, "printable"),
        ({"end": "x"}, "unknown field"),
    ],
)
def test_invalid_schedule_is_rejected_with_the_reason(fields: dict[str, Any], reason: str) -> None:
    with pytest.raises((MalformedPolicy, PolicyInvalid), match=reason):
        validate(resolve(parse_override({"schedules": [ALWAYS, ALWAYS | fields]})).policy)


@pytest.mark.parametrize(
    ("days", "weekdays"),
    [("SAT-SUN", {5, 6}), ("mon-sun", set(range(7))), ("6-0,TUE", {1, 5, 6}), ("FRI-7,0-MON", {0, 4, 5, 6})],
)
def test_range_of_days_can_end_on_sunday(days, weekdays):
    (stored,) = parse_override({"schedules": [ALWAYS | {"cron": f"0 9 * * {days}"}]})["schedules"]

    starts = CronSim(stored["cron"], datetime(2027, 1, 1, tzinfo=UTC))
    assert {start.weekday() for start in islice(starts, 14)} == weekdays


@pytest.mark.parametrize(
    ("cron", "gap_hours"),
    [
        ("0 9 * * *", 24),
        ("0 9 * * MON-FRI", 72),
        ("0 1,9,22 * * *", 13),
        ("0 * * * *", 1),
        ("0 0 1 * *", 744),
    ],
)
def test_only_a_stored_window_may_stay_open_for_ever(cron, gap_hours):
    shorter, endless = (
        parse_schedules([ALWAYS | {"cron": cron, "durationSeconds": gap_hours * 3_600 - less}])
        for less in (1, 0)
    )

    require_closing(shorter, stored=())
    require_closing(endless, stored=endless)
    with pytest.raises(MalformedPolicy, match="never close"):
        require_closing(endless, stored=shorter)


@pytest.mark.parametrize("profile", ["pip-483", "recommended"])
@pytest.mark.parametrize("count", [5, 40])
def test_highest_minimum_is_reached_evenly_without_load_or_cooldown(profile: str, count: int) -> None:
    policy = resolve({"profile": profile, "schedules": [ALWAYS, ALWAYS | {"minSegments": count}]}).policy
    layout = Layout.initial(1, 1)
    while actions := decide(
        Snapshot(layout=layout, policy=policy, load_known=False, last_split_at_ms=1), 1
    ).actions:
        for action in actions:
            assert isinstance(action, Split)
            layout = layout.apply(layout.plan_split(action.segment_id, action.cuts), 1)
    assert [each.hash_range.size for each in layout.active] == pytest.approx(
        [65_536 / count] * count, rel=0.03
    )
