"""Simulate the load records and rollups that the service stores."""

from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache, partial

import numpy as np

from scalable import estimation
from scalable.domain.autoscale.policy import AutoScalePolicy
from scalable.domain.load import (
    HEAT_MINUTES,
    MINUTE_MS,
    LoadRecord,
    MinuteLoad,
    SegmentRates,
    Trend,
    history_start_ms,
)
from scalable.domain.segments import Segment
from scalable.estimation import ESTIMATE_WIDTH, TREND_RATES, TREND_SLOPES, Floats, Mask
from scalable.replay.topic import History, SimulatedTopic

# Simulate the load records that the service stores, with the pipeline's estimates, filters and delay.
#
# The key distribution is constant, and estimates and filters are proportional to the load. Segments that were
# created together therefore share one stream of reports, which each scales by its share of the load.

SCANNED_SAMPLES = 32
BLOCK_SAMPLES = 2_048
Estimate = tuple[float, ...]
Filter = Callable[[Floats, Floats], Mask]
Scan = Callable[[Estimate, int], tuple[int, Estimate | None]]
UNKNOWN: Estimate = (np.nan,) * ESTIMATE_WIDTH


class Stored:
    """The last estimate that passed a filter. Samples are numbered by their end, in intervals."""

    def __init__(self, scan: Scan, first_sample: int) -> None:
        self.value = UNKNOWN
        self.modified_ms = 0
        self._scan = scan
        self.next_sample, self._next_value = scan(UNKNOWN, first_sample)

    def advance(self, sample: int, now_ms: int) -> bool:
        """Apply the reports up to a sample, and return whether there was one."""
        while self.next_sample <= sample:
            if self._next_value:
                self.value = self._next_value
                self.modified_ms = now_ms
            self.next_sample, self._next_value = self._scan(self.value, self.next_sample + 1)
        return self.modified_ms == now_ms


class Cohort:
    """The stored load of segments that were created together, as if each had the topic's whole load.

    `rate`, `demand` and `later_demand` are NaN while the load is unknown.
    """

    def __init__(self, policy: AutoScalePolicy, stored: list[Stored]) -> None:
        self.rate = self.demand = self.later_demand = np.nan
        self.next_sample = 0
        self._policy = policy
        # Without look-ahead, there is no separate trend, and both are the same object.
        self._rates = stored[0]
        self._trend = stored[-1]

    def advance(self, sample: int, now_ms: int) -> bool:
        """Apply the reports up to a sample, and return whether there was one."""
        rates_changed = self._rates.advance(sample, now_ms)
        trend_changed = self._trend.advance(sample, now_ms)
        self.next_sample = min(self._rates.next_sample, self._trend.next_sample)

        self.rate = self.demand = self.later_demand = self._rates.value[0]
        if self._policy.look_ahead_seconds:
            rise = max(0.0, self._trend.value[TREND_SLOPES.start])
            self.demand = self._trend.value[TREND_RATES.start] + rise * self._policy.look_ahead_seconds
            self.later_demand = self.demand + rise * self._policy.split_cooldown_seconds
        return rates_changed or trend_changed

    def record(self, share: float) -> LoadRecord:
        """Return the record of a segment with this share of the load. The load must be known."""
        trend = None
        if self._policy.look_ahead_seconds:
            rate = self._trend.value[TREND_RATES.start]
            slope = self._trend.value[TREND_SLOPES.start]
            trend = Trend(SegmentRates(rate * share), (slope * share, 0.0, 0.0, 0.0))
        return LoadRecord(SegmentRates(self.rate * share), self._rates.modified_ms, trend)


class Reports:
    """The load records of a topic's active segments. `cohorts` is keyed by creation time."""

    def __init__(self, history: History, policy: AutoScalePolicy) -> None:
        self.cohorts: dict[int, Cohort] = {}
        self.interval_ms = max(history.step_ms, round(policy.load_report_interval_seconds * 1000))
        self._history = history
        self._policy = policy
        self._window_ms = max(1_000, round(policy.rate_window_seconds * 1000))

        self._filters: list[Filter] = [
            partial(estimation.rates_changed, threshold=history.config.material_change)
        ]
        if policy.look_ahead_seconds:
            self._filters.append(estimation.trend_changed)

        self._next_sample = 0
        self._block = lru_cache(64)(self._estimate_block)
        self._next_report = lru_cache(256)(self._find_next_report)

    def track(self, topic: SimulatedTopic) -> None:
        """Start reporting on the topic's new segments, and stop reporting on sealed ones."""
        births = {segment.created_at_ms for segment in topic.layout.active}
        self.cohorts = {born_ms: self.cohorts.get(born_ms) or self._new_cohort(born_ms) for born_ms in births}
        self._next_sample = 0

    def advance(self, now_ms: int) -> bool:
        """Store the reports that have arrived, and return whether any record changed."""
        sample = (now_ms - self._history.delay_ms) // self.interval_ms
        if sample < self._next_sample:
            return False

        cohorts = self.cohorts.values()
        changes = [cohort.advance(sample, now_ms) for cohort in cohorts if cohort.next_sample <= sample]
        self._next_sample = min(cohort.next_sample for cohort in cohorts)
        return any(changes)

    def records(self, topic: SimulatedTopic) -> dict[int, LoadRecord]:
        """Return the records of the segments whose load is known."""
        records = {}
        for segment, share in zip(topic.layout.active, topic.shares.tolist(), strict=True):
            cohort = self.cohorts[segment.created_at_ms]
            if cohort.rate >= 0:
                records[segment.segment_id] = cohort.record(share)
        return records

    def _new_cohort(self, born_ms: int) -> Cohort:
        scans = (partial(self._scan, passes, born_ms) for passes in self._filters)
        return Cohort(self._policy, [Stored(scan, born_ms // self.interval_ms + 1) for scan in scans])

    def _scan(self, passes: Filter, born_ms: int, value: Estimate, first: int) -> tuple[int, Estimate | None]:
        # Once its window is full, a segment's age no longer matters, so cohorts can share cached results.
        is_young = first * self.interval_ms - self._window_ms < born_ms
        return self._next_report(passes, born_ms if is_young else self._history.start_ms, value, first)

    def _find_next_report(
        self, passes: Filter, born_ms: int, value: Estimate, first: int
    ) -> tuple[int, Estimate | None]:
        """Return the next sample that passes the filter and its estimate, or the last one tried and None."""
        size = BLOCK_SAMPLES if born_ms == self._history.start_ms else SCANNED_SAMPLES
        offset = (first - born_ms // self.interval_ms) % size
        rows = self._block(born_ms, first - offset, size)[offset : offset + SCANNED_SAMPLES]

        changed = passes(np.array([value]), rows)
        index = int(changed.argmax())
        if not changed[index]:
            return first + len(rows) - 1, None
        return first + index, tuple(rows[index].tolist())

    def _estimate_block(self, born_ms: int, first: int, size: int) -> Floats:
        end_ms = np.arange(first, first + size) * self.interval_ms
        return self._history.estimates(
            end_ms, born_ms=born_ms, window_ms=self._window_ms, interval_ms=self.interval_ms
        )


# Simulate the one-minute rollups that the service stores, with their delay and sampled key histograms

MAX_SAMPLED_MESSAGES = 10**9


class Rollups:
    """A topic's rollups, which cover the load up to `until_ms` and include the open minute."""

    def __init__(self, history: History, policy: AutoScalePolicy, sample_interval_ms: int) -> None:
        self.until_ms = history.start_ms
        self._history = history
        self._policy = policy
        self._sample_interval_ms = sample_interval_ms
        self._interval_ms = round(history.config.rollup_interval_seconds * 1000)
        self._messages = lru_cache(4_096)(self._count_messages)
        self._highest = lru_cache(4)(self._highest_rate)

    def advance(self, now_ms: int) -> bool:
        """Store the rollups that have arrived, and return whether there were any."""
        before_ms = self.until_ms
        sampled_ms = now_ms - now_ms % self._interval_ms - self._history.delay_ms
        self.until_ms = max(before_ms, sampled_ms - sampled_ms % self._sample_interval_ms)
        return self.until_ms > before_ms

    def peak(self, now_ms: int, seconds: float) -> float:
        """Return the topic's highest rate in the minutes that ended less than `seconds` ago, or are open."""
        since_ms = max(now_ms - round(seconds * 1000), self._history.start_ms)
        first_ms = since_ms - since_ms % MINUTE_MS
        open_ms = self.until_ms - self.until_ms % MINUTE_MS
        return max(self._highest(first_ms, open_ms), self._highest(max(first_ms, open_ms), self.until_ms))

    def read(self, topic: SimulatedTopic, now_ms: int) -> Iterator[MinuteLoad]:
        """Yield the rollups that the service would read for an evaluation.

        The histograms that choose split points count a random draw of each minute's messages.
        """
        since_ms = history_start_ms(now_ms, self._policy.merge_peak_seconds)
        first_minute_ms = since_ms + -since_ms % MINUTE_MS  # Rounded up.
        list_minutes = lru_cache(None)(partial(self._minutes, first_minute_ms))
        # The seed depends only on the time, so skipping an evaluation does not change later ones.
        random = np.random.default_rng(self.until_ms - self._history.start_ms)

        for segment in (*topic.layout.active, *topic.sealed_since(since_ms)):
            heat = topic.heat(segment.hash_range)
            share = float(heat.sum())
            if not share > 0:
                continue

            for minute_ms, rate, observed_ms in list_minutes(segment.created_at_ms, self._end_ms(segment)):
                parts: Sequence[float]
                if not segment.is_active:
                    parts = (heat * rate).tolist()
                elif minute_ms >= now_ms - HEAT_MINUTES * MINUTE_MS:
                    count = min(max(1, round(rate * share * observed_ms / 1000)), MAX_SAMPLED_MESSAGES)
                    parts = (random.multinomial(count, heat / share) * (rate * share / count)).tolist()
                else:
                    # Of an active segment's older minutes, the service uses only the sum.
                    parts = (rate * share,)
                yield MinuteLoad(segment.segment_id, minute_ms, parts, observed_ms)

    def _end_ms(self, segment: Segment) -> int:
        return self.until_ms if segment.is_active else min(segment.sealed_at_ms, self.until_ms)

    def _minutes(self, first_ms: int, born_ms: int, end_ms: int) -> list[tuple[int, float, int]]:
        """Return (start, rate, observed ms) of each busy minute of a segment with the topic's whole load."""
        minutes = []
        for minute_ms in range(max(first_ms, born_ms - born_ms % MINUTE_MS), end_ms, MINUTE_MS):
            start_ms = max(minute_ms, born_ms)
            next_ms = minute_ms + MINUTE_MS
            if messages := self._messages(start_ms, min(next_ms, end_ms)):
                observed_ms = min(next_ms, self.until_ms) - start_ms
                minutes.append((minute_ms, messages * 1000 / observed_ms, observed_ms))
        return minutes

    def _count_messages(self, start_ms: int, end_ms: int) -> float:
        return float(self._history.messages(np.array(start_ms), np.array(end_ms)))

    def _highest_rate(self, first_ms: int, end_ms: int) -> float:
        minutes = self._minutes(first_ms, self._history.start_ms, end_ms)
        return max((rate for _, rate, _ in minutes), default=0.0)
