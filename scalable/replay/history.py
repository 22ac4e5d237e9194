"""Moving averages, peaks and slopes, precomputed for a whole load series.

The key distribution is constant during a replay, so a segment's values are a fixed share of the topic's.
"""

from __future__ import annotations

import math
from functools import cache

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from scalable.replay.config import ReplayConfig
from scalable.replay.traces import Series


class History:
    """A load series and its derived series, indexed by step."""

    def __init__(self, load: Series, config: ReplayConfig) -> None:
        self.config = config
        self.load = load
        delay = min(len(load), round(config.report_delay_seconds / config.step_seconds))
        self.seen = np.concatenate([np.full(delay, load[0]), load])[: len(load)]
        self.mean = cache(self._mean)
        self.peak = cache(self._peak)
        self.lowest = cache(self._lowest)

    def _mean(self, seconds: float) -> Series:
        """Return the exponential moving average with a time constant of `seconds`."""
        weight = 1 - math.exp(-self.config.step_seconds / seconds)
        means = np.empty_like(self.seen)
        current = self.seen[0]
        for step, rate in enumerate(self.seen):
            current += weight * (rate - current)
            means[step] = current
        return means

    @property
    def rate(self) -> Series:
        """The smoothed rate that the rules evaluate."""
        return self.mean(self.config.rate_window_seconds)

    def _steps(self, seconds: float) -> int:
        """Convert a duration to steps, capped at the length of the series."""
        return min(len(self.load), max(1, round(seconds / self.config.step_seconds)))

    def _peak(self, seconds: float) -> Series:
        """Return the rolling maximum of the smoothed rate."""
        return self._extreme(self._steps(seconds), highest=True)

    def _lowest(self, seconds: float) -> Series:
        """Return the rolling minimum of the smoothed rate."""
        return self._extreme(self._steps(seconds), highest=False)

    def _extreme(self, steps: int, *, highest: bool) -> Series:
        padded = np.concatenate([np.full(steps, self.rate[0]), self.rate])
        windows = sliding_window_view(padded, steps + 1)
        extremes: Series = windows.max(axis=1) if highest else windows.min(axis=1)
        return extremes

    @property
    def slope(self) -> Series:
        """The change per second over the last `trend_seconds`."""
        steps = self._steps(self.config.trend_seconds)
        before = np.concatenate([np.full(steps, self.seen[0]), self.seen[:-steps]])
        slopes: Series = (self.seen - before) / (steps * self.config.step_seconds)
        return slopes
