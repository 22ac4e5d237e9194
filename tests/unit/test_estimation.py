"""Window rates, trends and the material-change filter."""

from collections.abc import Sequence

import numpy as np
import pytest

from scalable.estimation import Floats, Samples, estimate_loads, select_changes

RATE, TREND_RATE, SLOPE = 0, 4, 8


def estimate(rates: Sequence[float], *, nodes: int = 1) -> Floats:
    """Estimate one segment from consecutive 10-second samples, with a 60-second window."""
    start_ms = np.tile(np.arange(len(rates)) * 10_000, nodes)
    counts = np.outer(np.tile(rates, nodes) * 10 / nodes, [1, 100, 0, 0])
    return estimate_loads(
        Samples(np.zeros_like(start_ms), start_ms, start_ms + 10_000, counts),
        born_ms=np.array([0]),
        end_ms=np.array([len(rates) * 10_000]),
        window_ms=np.array([60_000]),
    )


@pytest.mark.parametrize("nodes", [1, 3])
def test_trend_follows_a_ramp_without_lag(nodes: int) -> None:
    (row,) = estimate([9_999, 50, 150, 250, 350, 450, 550], nodes=nodes)
    assert row == pytest.approx([300, 30_000, 0, 0, 600, 60_000, 0, 0, 10, 1_000, 0, 0])


def test_load_is_unknown_for_half_a_window() -> None:
    assert np.isnan(estimate([100, 100])).all()
    assert estimate([100] * 3)[0, [RATE, TREND_RATE, SLOPE]] == pytest.approx([100, 100, 0])


def test_noise_is_not_extrapolated() -> None:
    (row,) = estimate([90, 110, 90, 110, 90, 110])
    assert row[TREND_RATE] + 120 * row[SLOPE] < 110


def test_rates_and_trend_are_filtered_independently() -> None:
    reported, seen = estimate([100]), []
    for rate in (100, 103, 110, 125, 126, 0, 0, 1):
        changed, outgoing, reported = select_changes(reported, estimate([rate] * 6))
        assert outgoing[0, RATE] == rate
        seen.append((changed[0], reported[0, RATE], outgoing[0, TREND_RATE]))
    assert seen == [
        (True, 100, 100),
        (False, 100, 100),
        (True, 100, 110),
        (True, 100, 125),
        (True, 126, 125),
        (True, 0, 0),
        (False, 0, 0),
        (True, 1, 1),
    ]
