"""Saturation of a node, and the database's rates."""

import pytest

from scalable.domain.usage import DatabaseCounters, DatabaseRates, Saturation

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


def test_reset_counters_give_no_rates() -> None:
    earlier = DatabaseCounters(10, 100, 1_000)
    assert DatabaseCounters(15, 150, 2_000).rates_since(earlier) == DatabaseRates(10, 200)
    assert DatabaseCounters(15, 3, 2_000).rates_since(earlier) is None
