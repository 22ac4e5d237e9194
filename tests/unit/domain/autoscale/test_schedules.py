"""Schedule windows, their validation and the splits that they cause."""

from datetime import datetime
from typing import Any

import pytest

from scalable.domain.autoscale.evaluate import Snapshot, Split, decide
from scalable.domain.autoscale.policy import (
    next_change_ms,
    open_window,
    parse_override,
    parse_schedules,
    resolve,
    validate,
)
from scalable.domain.errors import MalformedPolicy, PolicyInvalid
from scalable.domain.topics import Layout

HOUR_MS = 3_600_000
ALWAYS = {"cron": "* * * * *", "durationSeconds": 3_600, "minSegments": 4}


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
    ("fields", "reason"),
    [
        ({"cron": "0 24 * * *"}, "schedule 2: .*bad hour"),
        ({"cron": "0 0 30 2 *"}, "bad day-of-month"),
        ({"cron": "0 0 */31 * 1#5"}, "never matches"),
        ({"cron": "* * * * * *"}, "five fields"),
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
