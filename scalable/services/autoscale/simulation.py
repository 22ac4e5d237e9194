"""Compare a topic's policy with a proposed one on the topic's recorded load."""

import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import accumulate, groupby

import numpy as np
from django.conf import settings

from scalable.domain.attached.topics import restrict_policy
from scalable.domain.autoscale.policy import MAX_SECONDS, parse_override, validate
from scalable.domain.errors import InvalidParameter, TooManyRequests
from scalable.domain.keyspace import HashRange
from scalable.domain.load import METRICS, MINUTE_MS, layers
from scalable.domain.names import TopicName
from scalable.domain.retention import INFINITE_RETENTION_SECONDS
from scalable.domain.segments import Segment
from scalable.domain.stats import TimeRange
from scalable.metadata import load, topics
from scalable.metadata import segments as segment_metadata
from scalable.metadata.clock import database_now, milliseconds, to_datetime
from scalable.metadata.load import RollupRecord
from scalable.metadata.segments import PrunedSegmentRecord
from scalable.metadata.topics import TopicRecord
from scalable.replay import traces
from scalable.replay.recorded import (
    STEP_MS,
    Period,
    PolicyRun,
    Recording,
    estimate_peak,
    replay_policy,
    resample,
)
from scalable.replay.traces import Series
from scalable.services.load import MAX_ROLLUPS_READ
from scalable.services.policies import resolve_auto_scale_policy, resolve_retention
from scalable.utils.threads import ConcurrencyLimit

MAX_CONCURRENT = 3
MAX_CONCURRENT_PER_TENANT = 2
MAX_CPU_SECONDS = 10.0

Segments = Mapping[int, Segment | PrunedSegmentRecord]

_running = ConcurrencyLimit(per_tenant=MAX_CONCURRENT_PER_TENANT, total=MAX_CONCURRENT)


@dataclass(frozen=True, slots=True)
class Simulation:
    """The recorded load, what actually happened, and the result of each policy."""

    recording: Recording
    actual: PolicyRun
    current: PolicyRun
    proposed: PolicyRun


def simulate_policy(*, name: TopicName, override: object, window: TimeRange) -> Simulation | None:
    """Replay the topic's policy, and the policy that it would have with `override` in place of its own.

    Returns None if no load was recorded in the window.

    Raises TopicNotFound, UnknownField, MalformedPolicy, PolicyInvalid, TooManyRequests or InvalidParameter.
    """
    parsed = parse_override(override)
    topic = topics.read(name)
    current = resolve_auto_scale_policy(
        topic=topic.auto_scale_policy, namespace=topic.namespace_policy
    ).policy
    proposed = resolve_auto_scale_policy(topic=parsed, namespace=topic.namespace_policy).policy
    validate(proposed)
    current = restrict_policy(current, name.tenant)
    proposed = restrict_policy(proposed, name.tenant)

    with _cpu_budget(name.tenant, window.duration_ms // 1000) as check_budget:
        history = _read_rollups(topic.incarnation, window)
        if not history:
            return None
        segments = _read_segments(topic, since_ms=history[0].minute_ms)
        interval_ms = max(1, round(current.load_report_interval_seconds * 1000))
        recording = _to_recording(topic, history, segments, interval_ms)

        runs = {
            policy: replay_policy(recording, policy, on_step=check_budget) for policy in {current, proposed}
        }
        busiest = _find_busiest(recording, history, segments, interval_ms)
        actual = _summarize_actual(recording, segments, busiest, runs[current].split_threshold)

    return Simulation(recording, actual, runs[current], runs[proposed])


@contextmanager
def _cpu_budget(tenant: str, window_seconds: int) -> Iterator[Callable[[], None]]:
    """Limit the CPU time that simulations take from the node's message traffic."""
    deadline = time.thread_time() + MAX_CPU_SECONDS

    def check() -> None:
        if time.thread_time() > deadline:
            problem = "the simulation takes too long, so choose a shorter window or a lower maxSegments"
            raise InvalidParameter(parameter="windowSeconds", value=window_seconds, problem=problem)

    with _running.slot(tenant, _too_many_error):
        yield check


def _too_many_error(limit: int) -> TooManyRequests:
    return TooManyRequests(limit=limit, limit_name="running simulations", retry_after_seconds=MAX_CPU_SECONDS)


def _read_rollups(incarnation: int, window: TimeRange) -> Sequence[RollupRecord]:
    """Return the rollups of complete intervals, oldest first. A partial one would understate the load."""
    now_ms = milliseconds(database_now())
    from_ms, to_ms = window.resolve(now_ms)
    rollups = load.read_layers(
        incarnation,
        layers(now_ms),
        from_ms=from_ms,
        to_ms=min(to_ms, now_ms - MINUTE_MS),
        limit=MAX_ROLLUPS_READ,
    )

    if len(rollups) < MAX_ROLLUPS_READ:
        return rollups
    # The limit may have left out some rollups of the oldest period.
    return [rollup for rollup in rollups if rollup.minute_ms > rollups[0].minute_ms]


def _read_segments(topic: TopicRecord, *, since_ms: int) -> Segments:
    pruned = segment_metadata.sealed_since([topic.incarnation], to_datetime(since_ms))[topic.incarnation]
    return {**topic.layout.segments, **{segment.segment_id: segment for segment in pruned}}


def _to_recording(
    topic: TopicRecord, history: Sequence[RollupRecord], segments: Segments, interval_ms: int
) -> Recording:
    from_ms = history[0].minute_ms
    histograms: dict[HashRange, Series] = {}
    for rollup in history:
        if segment := segments.get(rollup.segment_id):
            weights = np.array(rollup.mean) * rollup.observed_ms
            histograms[segment.hash_range] = histograms.get(segment.hash_range, 0) + weights

    by_time = groupby(history, key=lambda rollup: rollup.minute_ms)
    periods = [_to_period(list(group), segments, from_ms, interval_ms) for _, group in by_time]

    active_count = sum(_was_active(segment, from_ms) for segment in segments.values())
    volumes = np.dot([rollup.observed_ms for rollup in history], [rollup.rates for rollup in history])
    retention_seconds = resolve_retention(incarnation=topic.incarnation).value
    if retention_seconds == INFINITE_RETENTION_SECONDS:
        retention_seconds = MAX_SECONDS

    return Recording(
        from_ms=from_ms,
        load=resample(periods),
        keys=traces.from_histograms(histograms.items()),
        initial_segments=max(1, active_count),
        change_threshold=settings.SCALABLE_LOAD_CHANGE_THRESHOLD,
        retention_seconds=retention_seconds,
        totals=dict(zip(METRICS, volumes.tolist(), strict=True)),
    )


def _to_period(
    group: Sequence[RollupRecord],
    segments: Segments,
    from_ms: int,
    interval_ms: int,
) -> Period:
    """Combine the rollups of one period. Peaks add up only if their segments were active together."""
    start_ms = group[0].minute_ms - from_ms
    span_ms = group[0].span_minutes * MINUTE_MS
    peak_changes = []
    for rollup in group:
        peak = estimate_peak(rollup.mean, rollup.peak, span_ms=rollup.observed_ms, interval_ms=interval_ms)
        segment = segments.get(rollup.segment_id)
        peak_changes.append((segment.created_epoch if segment else 0, peak))
        if segment and segment.sealed_at_ms > 0:
            peak_changes.append((segment.sealed_epoch, -peak))

    mean = sum(sum(rollup.mean) * rollup.observed_ms for rollup in group) / span_ms
    peak_sums = accumulate(change for _, change in sorted(peak_changes))
    return Period(start_ms, start_ms + span_ms, mean, max(peak_sums))


def _find_busiest(
    recording: Recording, history: Sequence[RollupRecord], segments: Segments, interval_ms: int
) -> Series:
    """Return the recorded rate of the busiest segment at each step, with bursts as in the topic's load."""
    by_period = groupby(history, key=lambda rollup: (rollup.minute_ms, rollup.span_minutes))

    periods = []
    for (at_ms, minutes), group in by_period:
        means = np.zeros(minutes * MINUTE_MS // STEP_MS)
        peaks = []
        for rollup in group:
            segment = segments.get(rollup.segment_id)
            steps = _active_steps(segment, at_ms) if segment else slice(None)
            # The segment was idle for the part of its life that no sample covers.
            active_ms = max(len(means[steps]) * STEP_MS, rollup.observed_ms, 1)
            mean = sum(rollup.mean) * rollup.observed_ms / active_ms
            highest = np.maximum(means[steps], mean)
            means[steps] = highest
            peaks.append(
                estimate_peak(rollup.mean, rollup.peak, span_ms=rollup.observed_ms, interval_ms=interval_ms)
            )

        start_ms = at_ms - recording.from_ms
        periods.append(Period(start_ms, start_ms + minutes * MINUTE_MS, float(means.mean()), max(peaks)))
    return resample(periods)


def _summarize_actual(
    recording: Recording, segments: Segments, busiest: Series, threshold: float
) -> PolicyRun:
    counts = np.zeros(len(recording.load))
    for segment in segments.values():
        counts[_active_steps(segment, recording.from_ms)] += 1

    to_ms = recording.from_ms + len(counts) * STEP_MS
    # The parents of a merge have the same single child, and the parent of a split has several.
    parent_counts = Counter(
        segment.child_ids
        for segment in segments.values()
        if recording.from_ms < segment.sealed_at_ms <= to_ms
    )

    return recording.summarize(
        counts,
        busiest,
        split_threshold=threshold,
        splits=sum(len(children) > 1 for children in parent_counts),
        merges=sum(len(children) == 1 and count > 1 for children, count in parent_counts.items()),
    )


def _active_steps(segment: Segment | PrunedSegmentRecord, from_ms: int) -> slice:
    """Return the steps since `from_ms` at whose end the segment was active."""
    created_step = max(0, segment.created_at_ms - from_ms) // STEP_MS
    sealed_step = max(0, segment.sealed_at_ms - from_ms) // STEP_MS
    start = created_step if segment.created_epoch else 0
    stop = sealed_step if segment.sealed_at_ms > 0 else None
    return slice(start, stop)


def _was_active(segment: Segment | PrunedSegmentRecord, at_ms: int) -> bool:
    # The first rollup starts on the minute before the topic was created.
    existed = segment.created_epoch == 0 or segment.created_at_ms <= at_ms
    was_sealed = 0 < segment.sealed_at_ms <= at_ms
    return existed and not was_sealed
