"""Saturation of a node, and the database's rates."""

import pytest

from scalable.domain.saturation import describe_saturation
from scalable.domain.stats import Rates
from scalable.domain.usage import (
    LOAD_WINDOWS,
    BusyTopic,
    DatabaseCounters,
    DatabaseRates,
    LoadSource,
    NodeUsage,
    RecentTopics,
    RecentWork,
    Saturation,
)

IDLE, BUSY, STARVED = (0.1, 1), (0.95, 5), (0.3, 200)


def observe(windows: list[tuple[float, int]]) -> list[bool]:
    saturation = Saturation()
    return [saturation.update(limit_ratio=cpu, loop_delay_ms=delay_ms) for cpu, delay_ms in windows]


def test_bursts_and_a_long_pause_do_not_saturate() -> None:
    assert not any(observe(([BUSY] * 12 + [IDLE] * 6 + [(0, 600_000)]) * 5))


@pytest.mark.parametrize("window", [BUSY, STARVED])
def test_saturation_outlasts_a_dip_and_ends_after_a_quiet_minute(window: tuple[float, int]) -> None:
    states = observe([window] * 20 + [IDLE] * 8 + [window] * 24 + [IDLE] * 12)
    assert states == [False] * 19 + [True] * 44 + [False]


def test_topic_whose_load_has_ended_is_not_busy() -> None:
    topics = RecentTopics()
    topics.add({(1, "groups"): 0.9})
    topics.add({(2, "groups"): 0.5, (2, "classic"): 0.5})
    assert [(topic.incarnation, topic.ratio) for topic in topics.list_busiest()] == [(2, 0.5)]


def test_reset_counters_give_no_rates() -> None:
    earlier = DatabaseCounters(10, 100, 1_000)
    assert DatabaseCounters(15, 150, 2_000).rates_since(earlier) == DatabaseRates(10, 200)
    assert DatabaseCounters(15, 3, 2_000).rates_since(earlier) is None


@pytest.mark.parametrize(
    ("shares", "load_ratio", "remedy"),
    [
        ({"segments": 0.9, "groups": 0.1}, 0.9, "Autoscaling spreads a busy topic"),
        ({"segments": 0.3, "groups": 0.7}, 0.3, "fewer, larger batches"),
        ({"queues": 0.6, "segments": 0.4}, 1, "queue consumers"),
        ({"classic": 0.8, "groups": 0.2}, 0.8, "One node serves all those of a topic"),
        ({"rest": 1}, 1, "messages over REST"),
        ({"segments": 0.1}, 1, "Add a node"),
    ],
)
def test_load_and_remedy_follow_the_work(
    shares: dict[LoadSource, float], load_ratio: float, remedy: str
) -> None:
    work = RecentWork()
    for _ in range(LOAD_WINDOWS):
        assert work.load_ratio is None
        work.add(shares, limit_ratio=0.98, loop_delay_ms=30)
    assert work.load_ratio == load_ratio
    assert work.used_ratio == 1

    usage = NodeUsage(
        0.245,
        30,
        1,
        Rates(),
        True,
        None,
        cpu_limit_cores=0.25,
        main_source=work.main_source,
        topics=(BusyTopic(1, 0.9),),
    )
    text = describe_saturation(usage, names={}, others={})
    assert "its CPU limit of 0.25 cores" in text
    assert remedy in text
