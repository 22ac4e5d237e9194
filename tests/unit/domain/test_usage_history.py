"""The arithmetic that turns samples and the stats history into usage."""

from collections import Counter
from collections.abc import Mapping, Sequence
from datetime import date, timedelta, timezone
from typing import Any

import pytest

from scalable.domain.reports.usage_history import (
    DAY_MS,
    ClusterStep,
    Step,
    TopicDayUsage,
    TopicHistory,
    UsageSums,
    day_start_ms,
    summarize_day,
    sustainable_cores,
)
from scalable.domain.stats import HOUR_MS, RETENTION_BY_STEP_MS, Rates, step_start
from scalable.domain.usage import DatabaseRates, NodeUsage

START_MS = 100 * DAY_MS
MINUTE_MS = 60_000


def node(cpu_ratio: float, limit_cores: float | None, database: DatabaseRates | None = None) -> NodeUsage:
    return NodeUsage(cpu_ratio, 0, 0, Rates(), False, database, cpu_limit_cores=limit_cores)


def test_step_has_the_mean_of_what_was_measured() -> None:
    sums = UsageSums(disk_bytes=7, volume_bytes=None)
    sums.add({"a": node(0.5, None), "b": node(0.25, 0.25, DatabaseRates(30, None))})
    sums.add({})
    sums.add({"a": node(0.5, None), "b": node(0.125, 0.25)})

    assert sums.to_step(0) == ClusterStep(0, 0.6875, 7, None, 30, "b", 0.75)
    assert sums.node_limits == {"a": 1, "b": 0.25}


def test_step_without_nodes_is_unknown() -> None:
    assert UsageSums(disk_bytes=7, volume_bytes=9).to_step(0) == ClusterStep(
        0, None, 7, None, None, None, None
    )


def test_cpu_limit_allows_for_the_loss_of_the_largest_node() -> None:
    limits = [sustainable_cores(nodes) for nodes in ([], [0.5], [1, 1, 0.5])]
    assert limits == [None, pytest.approx(0.425), pytest.approx(1.275)]


def test_days_start_with_an_hourly_step() -> None:
    india = timezone(timedelta(hours=5, minutes=30))
    assert day_start_ms(date(1970, 1, 2), india) == 18 * HOUR_MS


def record_changes(changes: Mapping[int, int], now_ms: int) -> list[Step]:
    """Build what is left at `now_ms` of changes in the segment count, given by the minute of the day."""
    steps: Counter[tuple[int, int]] = Counter()
    for minute, change in changes.items():
        for step_ms, retention_ms in RETENTION_BY_STEP_MS.items():
            start_ms = step_start(START_MS + minute * MINUTE_MS, step_ms)
            if start_ms >= now_ms - retention_ms - step_ms:
                steps[step_ms, start_ms] += change
    return [Step(*key, 0, 0, 0, 0, 0, change) for key, change in steps.items() if change]


def summarize(steps: Sequence[Step], *, now_ms: int, **fields: Any) -> TopicDayUsage | None:
    topic = TopicHistory(1, "t", "n", "x", 0, None, storage_bytes=0, active_segments=1, steps=steps)
    return summarize_day(topic._replace(**fields), start_ms=START_MS, now_ms=now_ms)


@pytest.mark.parametrize(
    ("changes", "fields", "now_minute", "hours", "error_hours"),
    [
        pytest.param({}, {"active_segments": 16}, 1_460, 384, 0, id="silent"),
        pytest.param({120: 5, 240: -5}, {}, 1_460, 34, 0, id="nightly batch"),
        pytest.param({600: 6, 610: -6}, {}, 1_460, 25, 0, id="burst within an hour"),
        pytest.param({10: 6, 25: -6}, {}, 1_460, 25.5, 0, id="burst that has partly expired"),
        pytest.param({1_450: 7}, {"active_segments": 8}, 1_460, 24, 0, id="split on the next day"),
        pytest.param({130: 5, 250: -5}, {}, 5_000, 34, 0, id="caught up from hourly steps"),
        pytest.param(
            {601: 1, 602: 3, 604: -2},
            {"active_segments": 2, "created_at_ms": START_MS + 601 * MINUTE_MS},
            607,
            15 / 60,
            0.003,
            id="minutes old",
        ),
        pytest.param({}, {"deleted_at_ms": START_MS + 6 * HOUR_MS}, 1_460, 6, 0, id="deleted"),
    ],
)
def test_segment_hours_include_idle_time(
    changes: dict[int, int], fields: dict[str, Any], now_minute: int, hours: float, error_hours: float
) -> None:
    now_ms = START_MS + now_minute * MINUTE_MS
    day = summarize(record_changes(changes, now_ms), now_ms=now_ms, **fields)
    assert day is not None
    assert day.segment_hours == pytest.approx(hours, abs=error_hours)


def test_day_has_its_own_traffic_and_sizes() -> None:
    steps = [
        Step(HOUR_MS, START_MS - HOUR_MS, 9, 9, 9, 9, 100, 0),
        Step(HOUR_MS, START_MS + 2 * HOUR_MS, 1, 2, 3, 4, 50, 0),
        Step(300_000, START_MS + 2 * HOUR_MS, 1, 2, 3, 4, 50, 0),
        Step(HOUR_MS, START_MS + DAY_MS, 9, 9, 9, 9, 1_000, 0),
    ]
    day = summarize(steps, now_ms=START_MS + 2 * DAY_MS, storage_bytes=1_150)
    assert day == TopicDayUsage(1, "t", "n", "x", 0, True, 1, 2, 3, 4, 24, [100] * 2 + [150] * 22)


def test_deleted_topic_takes_no_more_space() -> None:
    deleted_at_ms = START_MS + 90 * MINUTE_MS
    day = summarize([], now_ms=START_MS + DAY_MS, storage_bytes=5, deleted_at_ms=deleted_at_ms)
    assert day is not None
    assert day.hourly_storage_bytes == [5] + [0] * 23


@pytest.mark.parametrize(
    "fields", [{"deleted_at_ms": START_MS - 1}, {"created_at_ms": START_MS + DAY_MS + 1}]
)
def test_topic_has_no_usage_outside_its_life(fields: dict[str, int]) -> None:
    assert summarize([], now_ms=START_MS + 2 * DAY_MS, **fields) is None
