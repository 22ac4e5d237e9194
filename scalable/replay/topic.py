"""The simulated topic and its load."""

import math
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from functools import lru_cache, partial
from itertools import groupby
from operator import attrgetter

import numpy as np

from scalable.domain.autoscale.decision import Action, Merge, Rebucket, Split
from scalable.domain.keyspace import KEYSPACE_SIZE
from scalable.domain.load import METRICS
from scalable.domain.topics import Layout, LayoutChange, Segment
from scalable.estimation import TREND_POINTS, Floats, Integers, Samples, estimate_loads
from scalable.replay.traces import KeyDistribution, ReplayConfig, Series

# The simulated topic

HEAT_PARTS = 32


class SimulatedTopic:
    """A layout and each segment's share of the load. Operations are instantaneous."""

    def __init__(self, config: ReplayConfig, keys: KeyDistribution) -> None:
        self.config = config
        self.keys = keys
        self.layout = Layout.initial(config.initial_segments, round(config.start_seconds * 1000))
        self.heat = lru_cache(4_096)(partial(keys.heat, parts=HEAT_PARTS))

        self._sealed: list[Segment] = []
        self._pruned_count = 0
        self.merged_for_ms: dict[int, int] = {}
        """See `Snapshot.merged_for_ms`."""
        self._merged_at_ms: dict[int, int] = {}
        """The creation time of each active segment that a merge created."""

        self._refresh_shares()

    def _refresh_shares(self) -> None:
        active = self.layout.active
        self._edges = np.array([segment.hash_range.start for segment in active] + [KEYSPACE_SIZE])
        self.shares = np.diff(self.keys.below[self._edges])
        self.created_ms = np.array([segment.created_at_ms for segment in active])
        self.largest_share = float(self.shares.max())
        self.smallest_share = float(self.shares.min())

    @property
    def headroom(self) -> int:
        """The number of segments that can still be added."""
        return self.config.max_segments - len(self.layout.active)

    def act(self, action: Action, now_ms: int) -> int:
        """Execute an action and return the number of segments created."""
        added = 0
        for plan in self._plans(action):
            self.layout = self.layout.apply(plan, now_ms)
            self._track_merge_lifetimes(plan, now_ms)
            self._sealed += map(self.layout.get, plan.parent_ids)
            added += len(plan.children)

        self.prune(now_ms)
        self._refresh_shares()
        return added

    def prune(self, now_ms: int) -> None:
        """Remove the sealed segments whose retention has expired."""
        while self._pruned_count < len(self._sealed):
            oldest = self._sealed[self._pruned_count]
            if now_ms < oldest.sealed_at_ms + self.config.retention_seconds * 1000:
                return
            self.layout = self.layout.prune(oldest.segment_id)
            self._pruned_count += 1

    def sealed_since(self, since_ms: int) -> list[Segment]:
        """Return the segments that were sealed after a time, pruned or not, oldest first."""
        return self._sealed[bisect_right(self._sealed, since_ms, key=attrgetter("sealed_at_ms")) :]

    def inherited_shares(self, sealed: Sequence[Segment]) -> Iterator[Series]:
        """Yield the active segments' shares as estimated from the histograms of each earlier layout."""
        load_below = self.keys.below[self._edges]
        for _, parents in groupby(reversed(sealed), key=attrgetter("sealed_at_ms")):
            for parent in parents:
                start = parent.hash_range.start
                size = parent.hash_range.size
                bins = start + np.arange(HEAT_PARTS + 1) * size / HEAT_PARTS
                inside = (self._edges >= start) & (self._edges <= start + size)
                exact = self.keys.below[np.ceil(bins).astype(int)]
                load_below[inside] = np.interp(self._edges[inside], bins, exact)
            yield np.diff(load_below)

    def _track_merge_lifetimes(self, plan: LayoutChange, now_ms: int) -> None:
        """Maintain the values that `decision.merged_for_ms` computes in production."""
        merged_at_ms = [self._merged_at_ms.pop(parent_id, None) for parent_id in plan.parent_ids]
        for parent_id in plan.parent_ids:
            self.merged_for_ms.pop(parent_id, None)

        children = plan.child_ids
        if len(plan.parent_ids) > 1:
            self._merged_at_ms[children[0]] = now_ms
        elif len(children) > 1 and merged_at_ms[0] is not None:
            self.merged_for_ms.update(dict.fromkeys(children, now_ms - merged_at_ms[0]))

    def _plans(self, action: Action) -> list[LayoutChange]:
        if isinstance(action, Split):
            return [self.layout.plan_split(action.segment_id, action.cuts or None)]
        if isinstance(action, Merge):
            return [self.layout.plan_merge(action.segment_ids)]
        assert isinstance(action, Rebucket)

        plans = []
        layout = self.layout
        for segment_id in action.segment_ids:
            plans.append(layout.plan_rebucket(segment_id, action.bucket_count))
            layout = layout.reserve(plans[-1])
        return plans


# A topic's load over time, and the part of it that the rules can see at a given time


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
        open_sample_messages = self.messages(start_ms, end_ms) * (at_ms - start_ms) / (end_ms - start_ms)
        counts: Floats = np.interp(start_ms, self._edges_ms, self._messages) + open_sample_messages
        return counts

    def window_rates(self, seconds: float) -> Series:
        """Return the newest unfiltered window rate that has arrived by the end of each step, or NaN."""
        arrived = np.arange(1, len(self.load) + 1) - math.ceil(self.delay_ms / self.step_ms)
        ends_ms = self.start_ms + arrived * self.step_ms

        rates = []
        for chunk in np.array_split(ends_ms, len(arrived) // 10_000 + 1):
            estimates = self.estimates(
                chunk, born_ms=self.start_ms, window_ms=round(seconds * 1000), interval_ms=self.step_ms
            )
            rates.append(estimates[:, 0].copy())  # The copy lets the other columns be freed.
        return np.concatenate(rates)
