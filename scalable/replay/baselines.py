"""The baselines: a fixed size, and the published scaling rules of Pravega and YDB.

Pravega compares 2, 5, 10 and 20-minute mean rates with a target rate. YDB splits a partition that stays
above 90% of its capacity and merges partitions that stay below 30%.

Both get the same samples as the profiles, with the same delay. They average them as their rules specify,
so PIP-483's material-change filter does not apply.
"""

import math
from collections.abc import Callable, Iterator
from itertools import accumulate

import numpy as np
import numpy.typing as npt
from numpy.lib.stride_tricks import sliding_window_view

from scalable.domain.autoscale.decision import Action, Merge, Split
from scalable.domain.autoscale.split import even_cuts
from scalable.domain.keyspace import FULL_RANGE
from scalable.replay.topic import History, SimulatedTopic
from scalable.replay.traces import MAX_PARTS, KeyDistribution, ReplayConfig, Series

PRAVEGA_TARGET = 10_000.0
PRAVEGA_SPLIT_AGE_SECONDS = 600
PRAVEGA_MERGE_AGE_SECONDS = 1_200
YDB_SPLIT_SHARE = 0.9
YDB_MERGE_SHARE = 0.3
YDB_SECONDS = 300
YDB_WINDOW_SECONDS = 60
Mask = npt.NDArray[np.bool_]


class FixedRules:
    """Never change the layout."""

    def actions(self, topic: SimulatedTopic, step: int, now_ms: int) -> list[Action]:
        return []


def size_for_peak(load: Series, keys: KeyDistribution, config: ReplayConfig) -> int:
    """Return the fewest equally wide segments that carry the peak, or else the most that are allowed."""
    peak = float(load.max())
    limit = min(config.max_segments, MAX_PARTS)
    for count in range(max(1, math.ceil(peak / config.capacity)), limit):
        busiest_share = max(keys.share(part) for part in FULL_RANGE.parts(count))
        if peak * busiest_share <= config.capacity:
            return count
    return limit


class PravegaRules:
    """Split hot segments into enough children to meet the target rate, and merge cold pairs."""

    def __init__(self, history: History) -> None:
        step_seconds = history.config.step_seconds
        samples = history.window_rates(step_seconds)
        self.means = {
            minutes: _exponential_mean(samples, minutes * 60 / step_seconds) for minutes in (2, 5, 10, 20)
        }

    def actions(self, topic: SimulatedTopic, step: int, now_ms: int) -> list[Action]:
        """Return the actions for a step. A cheap pre-check skips the per-segment work on most steps."""
        if not (self._may_split(topic, step) or self._may_merge(topic, step)):
            return []

        # Each segment's mean rate over that many minutes.
        two, five, ten, twenty = (topic.shares * self.means[minutes][step] for minutes in (2, 5, 10, 20))
        age_seconds = (now_ms - topic.created_ms) / 1000
        target = PRAVEGA_TARGET

        exceeds_target = (two > 5 * target) | (five > 2 * target) | (ten > target)
        hot = (age_seconds > PRAVEGA_SPLIT_AGE_SECONDS) & exceeds_target
        largest = np.maximum(np.maximum(two, five), ten)
        cold = (age_seconds > PRAVEGA_MERGE_AGE_SECONDS) & (largest < target) & (twenty < target / 2)

        return list(_scaling_actions(topic, hot, cold, lambda index: max(2, int(largest[index] / target))))

    def _may_split(self, topic: SimulatedTopic, step: int) -> bool:
        two, five, ten = (topic.largest_share * self.means[minutes][step] for minutes in (2, 5, 10))
        return bool(two > 5 * PRAVEGA_TARGET or five > 2 * PRAVEGA_TARGET or ten > PRAVEGA_TARGET)

    def _may_merge(self, topic: SimulatedTopic, step: int) -> bool:
        *means, twenty = (topic.smallest_share * self.means[minutes][step] for minutes in (2, 5, 10, 20))
        return bool(max(means) < PRAVEGA_TARGET and twenty < PRAVEGA_TARGET / 2)


class YdbRules:
    """Halve segments that stay hot, and merge pairs that stay cold."""

    def __init__(self, history: History) -> None:
        steps = min(len(history.load), max(1, round(YDB_SECONDS / history.config.step_seconds)))
        # Padding with NaN keeps the rules from firing before a whole window has been observed.
        rates = np.concatenate([np.full(steps, np.nan), history.window_rates(YDB_WINDOW_SECONDS)])
        windows = sliding_window_view(rates, steps + 1)
        self.lowest = windows.min(axis=1)
        self.highest = windows.max(axis=1)
        self.capacity = history.config.capacity

    def actions(self, topic: SimulatedTopic, step: int, now_ms: int) -> list[Action]:
        """Return the actions for a step, ignoring segments younger than the observation window."""
        hottest = topic.largest_share * self.lowest[step]
        coldest = topic.smallest_share * self.highest[step]
        if hottest <= YDB_SPLIT_SHARE * self.capacity and coldest >= YDB_MERGE_SHARE * self.capacity:
            return []

        is_old = (now_ms - topic.created_ms) / 1000 >= YDB_SECONDS
        hot = is_old & (topic.shares * self.lowest[step] > YDB_SPLIT_SHARE * self.capacity)
        cold = is_old & (topic.shares * self.highest[step] < YDB_MERGE_SHARE * self.capacity)
        return list(_scaling_actions(topic, hot, cold, lambda index: 2))


def _exponential_mean(rates: Series, steps: float) -> Series:
    """Return the moving average with a time constant of `steps`, starting at the first known rate."""
    weight = 1 - math.exp(-1 / steps)

    def update(mean: float, rate: float) -> float:
        return rate if math.isnan(mean) else mean + weight * (rate - mean)

    means: Iterator[float] = accumulate(rates.tolist(), update)
    return np.fromiter(means, float)


def _scaling_actions(
    topic: SimulatedTopic, hot: Mask, cold: Mask, children: Callable[[int], int]
) -> Iterator[Action]:
    """Split hot segments up to the segment limit and merge adjacent cold pairs, in range order."""
    active = topic.layout.active
    headroom = topic.headroom
    for index in np.flatnonzero(hot).tolist():
        segment = active[index]
        count = min(children(index), headroom + 1, segment.hash_range.size)
        if count >= 2:
            headroom -= count - 1
            yield Split(segment.segment_id, even_cuts(segment.hash_range, count))

    last_merged_index = -1
    for index in np.flatnonzero(cold[:-1] & cold[1:]).tolist():
        if index > last_merged_index:
            last_merged_index = index + 1
            yield Merge((active[index].segment_id, active[last_merged_index].segment_id))
