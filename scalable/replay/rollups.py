"""Simulate the one-minute rollups that the service stores, with their delay and sampled key histograms."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import lru_cache, partial

import numpy as np

from scalable.domain.autoscale.policy import AutoScalePolicy
from scalable.domain.load.history import HEAT_MINUTES, MINUTE_MS, MinuteLoad, history_start_ms
from scalable.domain.topics.segment import Segment
from scalable.replay.history import History
from scalable.replay.topic import SimulatedTopic

MAX_SAMPLED_MESSAGES = 10**9


class Rollups:
    """A topic's rollups, which cover the load up to `until_ms` and include the open minute."""

    def __init__(self, history: History, policy: AutoScalePolicy, sample_interval_ms: int) -> None:
        self.until_ms = history.start_ms
        self._history, self._policy = history, policy
        self._sample_interval_ms = sample_interval_ms
        self._interval_ms = round(history.config.rollup_interval_seconds * 1000)
        self._messages = lru_cache(4_096)(self._count_messages)
        self._highest = lru_cache(4)(self._highest_rate)

    def advance(self, now_ms: int) -> bool:
        """Store the rollups that have arrived, and return whether there were any."""
        before_ms, sampled_ms = self.until_ms, now_ms - now_ms % self._interval_ms - self._history.delay_ms
        self.until_ms = max(before_ms, sampled_ms - sampled_ms % self._sample_interval_ms)
        return self.until_ms > before_ms

    def peak(self, now_ms: int, seconds: float) -> float:
        """Return the topic's highest rate in the minutes that ended less than `seconds` ago, or are open."""
        since_ms = max(now_ms - round(seconds * 1000), self._history.start_ms)
        first_ms, open_ms = since_ms - since_ms % MINUTE_MS, self.until_ms - self.until_ms % MINUTE_MS
        return max(self._highest(first_ms, open_ms), self._highest(max(first_ms, open_ms), self.until_ms))

    def read(self, topic: SimulatedTopic, now_ms: int) -> Iterator[MinuteLoad]:
        """Yield the rollups that the service would read for an evaluation.

        The histograms that choose split points count a random draw of each minute's messages.
        """
        since_ms = history_start_ms(now_ms, self._policy.merge_peak_seconds)
        minutes = lru_cache(None)(partial(self._minutes, since_ms + -since_ms % MINUTE_MS))
        # The seed depends only on the time, so skipping an evaluation does not change later ones.
        random = np.random.default_rng(self.until_ms - self._history.start_ms)
        for segment in (*topic.layout.active, *topic.sealed_since(since_ms)):
            heat, key, is_active = topic.heat(segment.hash_range), segment.segment_id, segment.is_active
            share = float(heat.sum())
            found = minutes(segment.created_at_ms, self._end_ms(segment)) if share > 0 else ()
            for minute_ms, rate, observed_ms in found:
                parts: Sequence[float] = (rate * share,)
                if not is_active:
                    parts = (heat * rate).tolist()
                elif minute_ms >= now_ms - HEAT_MINUTES * MINUTE_MS:
                    count = min(max(1, round(rate * share * observed_ms / 1000)), MAX_SAMPLED_MESSAGES)
                    parts = (random.multinomial(count, heat / share) * (rate * share / count)).tolist()
                yield MinuteLoad(key, minute_ms, parts, observed_ms)

    def _end_ms(self, segment: Segment) -> int:
        return self.until_ms if segment.is_active else min(segment.sealed_at_ms, self.until_ms)

    def _minutes(self, first_ms: int, born_ms: int, end_ms: int) -> list[tuple[int, float, int]]:
        """Return (start, rate, observed ms) of each busy minute of a segment with the topic's whole load."""
        found = []
        for minute_ms in range(max(first_ms, born_ms - born_ms % MINUTE_MS), end_ms, MINUTE_MS):
            start_ms, next_ms = max(minute_ms, born_ms), minute_ms + MINUTE_MS
            if messages := self._messages(start_ms, min(next_ms, end_ms)):
                observed_ms = min(next_ms, self.until_ms) - start_ms
                found.append((minute_ms, messages * 1000 / observed_ms, observed_ms))
        return found

    def _count_messages(self, start_ms: int, end_ms: int) -> float:
        return float(self._history.messages(np.array(start_ms), np.array(end_ms)))

    def _highest_rate(self, first_ms: int, end_ms: int) -> float:
        minutes = self._minutes(first_ms, self._history.start_ms, end_ms)
        return max((rate for _, rate, _ in minutes), default=0.0)
