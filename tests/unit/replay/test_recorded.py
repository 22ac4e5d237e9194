"""Reconstruct a load series from rollups."""

import numpy as np
import pytest

from scalable.domain.autoscale.policy import resolve
from scalable.domain.load import HOUR_MS
from scalable.replay import traces
from scalable.replay.recorded import MAX_POINTS, Period, Recording, estimate_peak, replay_policy, resample


def test_short_burst_survives_hourly_rollups_and_a_long_window() -> None:
    periods = [Period(hour * HOUR_MS, (hour + 1) * HOUR_MS, 100, 100) for hour in range(48)]
    periods[20] = periods[20]._replace(mean=400, peak=36_100)
    load = resample(periods)
    assert load.mean() == pytest.approx(np.mean([period.mean for period in periods]))
    recording = Recording(0, load, traces.uniform(), 1, 0.25, 0, {"msgRateIn": 1})
    run = replay_policy(recording, resolve({"maxSegments": 1}).policy, on_step=lambda: None)
    assert len(run.segments) == MAX_POINTS
    assert (max(run.busiest_msg_rate_in), run.overloaded_ms) == (36_100, 30_000)


@pytest.mark.parametrize("rate", [1, 30, 10_000])
@pytest.mark.parametrize("samples", [6, 360])
def test_random_keys_at_a_steady_rate_are_not_a_burst(rate: int, samples: int) -> None:
    bins = np.random.default_rng(1).multinomial(rate * 10, [1 / 32] * 32, samples) / 10
    means, peaks = bins.mean(axis=0).tolist(), bins.max(axis=0).tolist()
    assert estimate_peak(means, peaks, span_ms=samples * 10_000, interval_ms=10_000) == pytest.approx(rate)
