"""A topic's load over time, and the part of it that the rules can see at a given time."""

from __future__ import annotations

import math

import numpy as np

from scalable.domain.load.rates import METRICS
from scalable.estimation import TREND_POINTS, Floats, Integers, Samples, estimate_loads
from scalable.replay.config import ReplayConfig
from scalable.replay.traces import Series


class History:
    """A load series in messages per second. The load is constant within a step, and times are Unix ms."""

    def __init__(self, load: Series, config: ReplayConfig) -> None:
        self.config = config
        self.load = load
        self.start_ms = round(config.start_seconds * 1000)
        self.step_ms = round(config.step_seconds * 1000)
        self.delay_ms = round(config.report_delay_seconds * 1000)
        self._edges_ms = self.start_ms + np.arange(len(load) + 1.0) * self.step_ms
        self._messages = np.concatenate([[0.0], np.cumsum(load * self.step_ms / 1000)])

    def messages(self, start_ms: Integers, end_ms: Integers) -> Floats:
        """Return the number of messages that the topic received in each period."""
        before, after = (np.interp(at_ms, self._edges_ms, self._messages) for at_ms in (start_ms, end_ms))
        counts: Floats = np.maximum(after - before, 0)
        return counts

    def estimates(self, end_ms: Integers, *, born_ms: int, window_ms: int, interval_ms: int) -> Floats:
        """Return the pipeline's estimate at each time for a segment that carries the topic's whole load.

        Consecutive samples are added up into one per point of the trend. This does not change the
        estimate, and makes the cost independent of the window's length.
        """
        start_ms = np.maximum(end_ms - window_ms, born_ms)
        span_ms = np.maximum(end_ms - start_ms, TREND_POINTS)
        edges_ms = start_ms[:, None] + span_ms[:, None] * np.arange(TREND_POINTS + 1) // TREND_POINTS
        counts = np.zeros((len(end_ms) * TREND_POINTS, len(METRICS)))
        counts[:, 0] = np.diff(self._sampled_until(edges_ms, born_ms, interval_ms)).clip(0).ravel()
        rows = np.repeat(np.arange(len(end_ms)), TREND_POINTS)
        return estimate_loads(
            Samples(rows, edges_ms[:, :-1].ravel(), edges_ms[:, 1:].ravel(), counts),
            born_ms=np.full_like(end_ms, born_ms),
            end_ms=end_ms,
            window_ms=np.full_like(end_ms, window_ms),
        )

    def _sampled_until(self, at_ms: Integers, born_ms: int, interval_ms: int) -> Floats:
        """Return the cumulative message count at each time, with each sample spread over its interval."""
        end_ms = at_ms - at_ms % interval_ms + interval_ms
        start_ms = np.maximum(end_ms - interval_ms, born_ms)
        partial = self.messages(start_ms, end_ms) * (at_ms - start_ms) / (end_ms - start_ms)
        counts: Floats = np.interp(start_ms, self._edges_ms, self._messages) + partial
        return counts

    def window_rates(self, seconds: float) -> Series:
        """Return the newest unfiltered window rate that has arrived by the end of each step, or NaN."""
        arrived = np.arange(1, len(self.load) + 1) - math.ceil(self.delay_ms / self.step_ms)
        ends_ms = np.array_split(self.start_ms + arrived * self.step_ms, len(arrived) // 10_000 + 1)
        window = {"born_ms": self.start_ms, "window_ms": round(seconds * 1000), "interval_ms": self.step_ms}
        return np.concatenate([self.estimates(chunk, **window)[:, 0].copy() for chunk in ends_ms])
