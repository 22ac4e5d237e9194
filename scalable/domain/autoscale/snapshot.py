"""The autoscaler's input, and the derived values that its rules share."""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import NamedTuple

from scalable.domain import segments
from scalable.domain.autoscale.decision import FailureBackoffs, Guard, GuardCode
from scalable.domain.autoscale.policy import AutoScalePolicy
from scalable.domain.autoscale.schedules import open_window
from scalable.domain.load import MAX_OUTBOUND_FACTOR, METRICS, LoadRecord, Peak, Trend
from scalable.domain.topics import Layout, Segment

Rates = tuple[float, ...]
"""One value per metric, in the order of METRICS."""


class NodeLoad(NamedTuple):
    """A live node, as in `scalable.domain.usage.NodeUsage`. `load_ratio` is None if it is unknown."""

    load_ratio: float | None
    is_saturated: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Snapshot:
    """The topic state that a decision depends on.

    Attributes:
        loads: Load records by segment ID. A missing entry means that the load is unknown.
        stream_consumers: Consumer counts by subscription, including consumers in their grace period.
        joined_at_ms: When those consumers joined, in ascending order. One that is missing joined long ago.
        load_known: False if the load pipeline is lagging, in which case all load records are ignored.
        bucket_consumers: Those of `stream_consumers` that can share a segment. None means all of them.
        heat: Each segment's message rate in equal parts of its hash range.
        trends: Each segment's smoothed current rates and their change per second.
        peaks: The load peaks in each segment's range during the last `mergePeakSeconds`, including those
            from before the segment was created.
        merged_for_ms: For each segment that was split from a merged segment, the lifetime of that parent.
        lagging: The lag in seconds of each lagging subscription that has consumers.
        suspended_by: The reason why no rule may run for an attached topic.
        halves_only: Whether segments can be split only at their midpoint.
        settled: The sealed segments that remain only for delayed or unfinished jobs. They add no merge depth.
        nodes: The nodes of the placement, by URL. Without them, no segment splits for its share of a node.
        incarnation: The seed of the topic's placement on those nodes.
        leader_url: The topic's leader, which that placement favours.
    """

    layout: Layout
    policy: AutoScalePolicy
    loads: Mapping[int, LoadRecord] = field(default_factory=dict)
    stream_consumers: Mapping[str, int] = field(default_factory=dict)
    joined_at_ms: Mapping[str, Sequence[int]] = field(default_factory=dict)
    last_split_at_ms: int | None = None
    last_merge_at_ms: int | None = None
    last_rebucket_at_ms: int | None = None
    operations_in_flight: int = 0
    load_known: bool = True
    load_unknown_since_ms: int | None = None
    bucket_consumers: Mapping[str, int] | None = None
    heat: Mapping[int, Sequence[float]] = field(default_factory=dict)
    trends: Mapping[int, Trend] = field(default_factory=dict)
    peaks: Mapping[int, Sequence[Peak]] = field(default_factory=dict)
    merged_for_ms: Mapping[int, int] = field(default_factory=dict)
    max_buckets: int = segments.MAX_BUCKETS_PER_SEGMENT
    backoffs: FailureBackoffs = field(default_factory=dict)
    lagging: Mapping[str, float] = field(default_factory=dict)
    suspended_by: GuardCode | None = None
    halves_only: bool = False
    settled: frozenset[int] = frozenset()
    nodes: Mapping[str, NodeLoad] = field(default_factory=dict)
    incarnation: int = 0
    leader_url: str | None = None


class EvaluationContext:
    """A snapshot at a point in time, with cached values that several rules use."""

    def __init__(self, snapshot: Snapshot, now_ms: int) -> None:
        self.snapshot = snapshot
        self.now_ms = now_ms
        self.policy = snapshot.policy
        self.active = snapshot.layout.active

        self.window = open_window(self.policy.all_schedules, now_ms)
        self.records = snapshot.loads if snapshot.load_known else {}
        self.split_limits: Rates = tuple(self.policy.split_thresholds.values())
        self.merge_limits: Rates = tuple(self.policy.merge_thresholds.values())

    @cached_property
    def is_cold(self) -> bool:
        busiest = max((record.rates.msg_rate_in for record in self.records.values()), default=0.0)
        return busiest < self.policy.split_vs_rebucket_min_msg_rate_in_threshold

    @cached_property
    def consumers_to_split_for(self) -> Mapping[str, int]:
        """The consumer counts of the subscriptions that should have a segment for each consumer."""
        counts = self.snapshot.stream_consumers
        if not (self.policy.share_quiet_segments and self.is_cold):
            return counts

        sharing = self.snapshot.bucket_consumers
        if sharing is None:  # All subscriptions can share segments.
            return {}
        return {name: count for name, count in counts.items() if name not in sharing}

    @property
    def bucket_consumer_count(self) -> int:
        """The consumer count of the largest subscription that shares segments."""
        counts = self.snapshot.bucket_consumers
        if counts is None:
            counts = self.snapshot.stream_consumers
        return max(counts.values(), default=0)

    # Loads.

    @cached_property
    def known(self) -> tuple[Segment, ...]:
        """The active segments with known load, in range order."""
        return tuple(segment for segment in self.active if segment.segment_id in self.records)

    @cached_property
    def demand(self) -> Mapping[int, Rates]:
        """Each known segment's stored rates. With look-ahead, the higher of its trend and its forecast."""
        return {segment.segment_id: self._demand(segment.segment_id) for segment in self.known}

    def _demand(self, segment_id: int) -> Rates:
        rates = self.records[segment_id].rates.values
        trend = self.snapshot.trends.get(segment_id) if self.policy.look_ahead_seconds else None
        if trend is None:
            return rates
        # The stored rates can be 25% off and half a window old, so the trend replaces them.
        return max_rates(trend.rates.values, trend.ahead(self.policy.look_ahead_seconds).values)

    def demand_ahead(self, segment_id: int, seconds: float) -> Rates:
        """Return a segment's demand `seconds` from now. Without look-ahead, this is its current demand."""
        demand = self.demand[segment_id]
        trend = self.snapshot.trends.get(segment_id) if self.policy.look_ahead_seconds else None
        if trend is None:
            return demand

        forecast = trend.ahead(self.policy.look_ahead_seconds + seconds)
        return max_rates(demand, forecast.values)

    def with_peak(self, segment_id: int) -> Rates:
        """Return the load used for merge decisions: the maximum of the demand and recent peaks."""
        return self._with_peaks[segment_id]

    @cached_property
    def _with_peaks(self) -> Mapping[int, Rates]:
        return {segment_id: self.with_peak_at(segment_id, self.now_ms) for segment_id in self.demand}

    def with_peak_at(self, segment_id: int, at_ms: int) -> Rates:
        """Return the value that `with_peak` will have at `at_ms` if the load stays constant."""
        rates = self.demand[segment_id]
        if not self.policy.merge_peak_seconds:
            return rates

        rates = max_rates(rates, self.records[segment_id].rates.values)
        for peak in self.snapshot.peaks.get(segment_id, ()):
            if peak.until_ms > at_ms:
                rates = max_rates(rates, peak.rates.values)
        return rates

    @cached_property
    def scores(self) -> Mapping[int, float]:
        """Each known segment's highest ratio of demand to split threshold. Above 1 means overloaded."""
        return {segment_id: ratio(demand, self.split_limits) for segment_id, demand in self.demand.items()}

    @cached_property
    def heat(self) -> Mapping[int, float]:
        """The sum of each known segment's heat histogram."""
        histograms = self.snapshot.heat
        return {segment.segment_id: sum(histograms.get(segment.segment_id, ())) for segment in self.known}

    @cached_property
    def heat_density(self) -> Mapping[int, tuple[float, int]]:
        """The load per hash in the hottest bin, and the bin count, of each known segment with a histogram."""
        densities = {}
        for segment in self.known:
            if heat := self.snapshot.heat.get(segment.segment_id):
                load_per_hash = max(heat) * len(heat) / segment.hash_range.size
                densities[segment.segment_id] = (load_per_hash, len(heat))
        return densities

    @cached_property
    def total_heat(self) -> float:
        return sum(self.heat.values())

    def hottest_metric(self, segment_id: int) -> int:
        """Return the index of the metric that is highest relative to its split threshold."""
        ratios = [
            rate / limit for rate, limit in zip(self.demand[segment_id], self.split_limits, strict=True)
        ]
        return ratios.index(max(ratios))

    @cached_property
    def node_shares(self) -> Mapping[int, float]:
        """The fraction of a node that each segment with traffic uses, if measured and used by the policy."""
        if not self.policy.split_node_share_threshold:
            return {}

        shares = {}
        for segment_id in get_ids(self.known):
            record = self.records[segment_id]
            if record.node_share and record.rates.combined:
                shares[segment_id] = record.node_share
        return shares

    def peak_node_share(self, segment_id: int, at_ms: int) -> float:
        """Return a segment's share of a node, scaled up to the peaks that still count at `at_ms`."""
        share = self.node_shares.get(segment_id, 0.0)
        rate = self.records[segment_id].rates.msg_rate_in
        if not (share and rate and self.policy.merge_peak_seconds):
            return share

        peaks = self.snapshot.peaks.get(segment_id, ())
        peak_rate = max((peak.rates.msg_rate_in for peak in peaks if peak.until_ms > at_ms), default=rate)
        return share * min(max(peak_rate / rate, 1), MAX_OUTBOUND_FACTOR)

    # Guards.

    def cooldown(self, code: GuardCode, rule: str, last_ms: int | None, seconds: float) -> Iterator[Guard]:
        """Yield a guard if fewer than `seconds` have passed since `last_ms`."""
        if last_ms is None:
            return
        until_ms = last_ms + milliseconds(seconds)
        if self.now_ms < until_ms:
            yield Guard(code, rule, (), (self.now_ms - last_ms) / 1000, seconds, until_ms)

    def backoff_guards(self, rule: str, kind: str, segment_ids: Iterable[int]) -> Iterator[Guard]:
        """Yield a guard for each segment on which a `kind` operation recently failed or was aborted."""
        for segment_id in segment_ids:
            backoff = self.snapshot.backoffs.get((kind, segment_id))
            guard = backoff.guard(rule, segment_id, self.now_ms) if backoff else None
            if guard:
                yield guard


def milliseconds(seconds: float) -> int:
    return round(seconds * 1000)


def max_rates(first: Rates, second: Rates) -> Rates:
    """Return the element-wise maximum."""
    return tuple(map(max, first, second))


def ratio(rates: Rates, limits: Rates) -> float:
    """Return the highest ratio of a rate to its limit. A positive rate over a zero limit is infinite."""
    result = 0.0
    for rate, limit in zip(rates, limits, strict=True):
        if rate:
            result = max(result, rate / limit if limit else math.inf)
    return result


def sum_rates(rates: Iterable[Rates]) -> Rates:
    """Return the element-wise sum."""
    return tuple(map(sum, zip(*rates, strict=True)))


def metric_name(index: int) -> str:
    return METRICS[index]


def get_ids(segments: Iterable[Segment]) -> tuple[int, ...]:
    return tuple(segment.segment_id for segment in segments)
