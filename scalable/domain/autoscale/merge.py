"""The autoscaler's merge rules.

The cold rule merges adjacent segments that stay below every merge threshold, or whose combined load fits
into one segment (PIP-483, Pass 2). The capacity rule merges lightly loaded pairs when the topic is at
`maxSegments`, so that hot segments can split. Both respect the minimum segment count, the maximum DAG
depth and the isolation of a dominant key.

A *run* is a sequence of adjacent segments in range order.
"""

import math
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import groupby, pairwise
from operator import itemgetter

from scalable.domain.autoscale.decision import COLD_RULE, KINDS, Guard, GuardCode, Margin, Merge, Proposal
from scalable.domain.autoscale.snapshot import (
    EvaluationContext,
    Rates,
    get_ids,
    metric_name,
    milliseconds,
    ratio,
    sum_rates,
)
from scalable.domain.autoscale.split import may_be_isolated, would_be_isolated
from scalable.domain.topics import Segment

Run = tuple[Segment, ...]

SMALL_TOPIC_SEGMENTS = 4
SMALL_TOPIC_DIVISOR = 4
KIND_ORDER = {code: number for number, code in enumerate(GuardCode)}
CAPACITY_RULE = "free-capacity"
CAPACITY_MERGE_SHARE = 0.75
NODE_MERGE_SHARE = 0.8
"""The fraction of `splitNodeShareThreshold` that a merged segment may use."""


def adjacent(pair: Sequence[Segment]) -> bool:
    left, right = pair
    return left.hash_range.end + 1 == right.hash_range.start


def min_segment_count(context: EvaluationContext) -> int:
    """Return the number of active segments that merges must leave."""
    counts = context.snapshot.stream_consumers.values()
    consumers = max(counts, default=0) if context.policy.merge_keeps_consumers else 0
    scheduled = context.window.schedule.min_segments if context.window else 0
    return max(context.policy.min_segments, scheduled, consumers)


def lost_buckets(context: EvaluationContext, run: Run) -> int:
    """Return the number of entry buckets lost by merging a run (PIP-486)."""
    return max(0, sum(segment.bucket_count for segment in run) - context.snapshot.max_buckets)


def spare_buckets(context: EvaluationContext) -> float:
    """Return how many entry buckets can be lost before a consumer is left without one."""
    if not context.policy.entry_bucket_lane:
        return math.inf
    capacity = sum(segment.bucket_count for segment in context.active)
    return capacity - min(context.bucket_consumer_count, capacity)


def depth_guards(context: EvaluationContext, segment: Segment, rule: str) -> Iterator[Guard]:
    """Yield a guard if the segment's lineage has reached `maxDagDepth` merges (PIP-483, Anti-flip-flop)."""
    limit = context.policy.max_dag_depth
    if limit > len(context.snapshot.layout.segments):  # Do not walk a long history for a limit beyond reach.
        return

    depth = context.snapshot.layout.merge_depth(segment.segment_id, limit, ignored=context.snapshot.settled)
    if depth >= limit:
        yield Guard(GuardCode.MAX_DAG_DEPTH, rule, (segment.segment_id,), depth, limit)


def isolation_guards(context: EvaluationContext, run: Run, rule: str) -> Iterator[Guard]:
    """Yield a guard if the dominant-key rule would split the merged segment again."""
    if _is_isolated(context, run):
        until_ms = unblocked_at_ms(context, run, lambda at_ms: not _is_isolated(context, run, at_ms))
        share = context.policy.dominant_key_share
        yield Guard(GuardCode.DOMINANT_KEY, rule, get_ids(run), None, share, until_ms)


def _is_isolated(context: EvaluationContext, run: Run, at_ms: int | None = None) -> bool:
    """Return whether the dominant-key rule would split the merged run or any merged prefix of it."""
    return any(would_be_isolated(context, run[:length], at_ms) for length in range(2, len(run) + 1))


def unblocked_at_ms(context: EvaluationContext, run: Run, is_unblocked: Callable[[int], bool]) -> int | None:
    """Return when enough recent load peaks will have expired for `is_unblocked` to be true, or None."""
    peaks = context.snapshot.peaks
    peak_ends_ms = {peak.until_ms for segment in run for peak in peaks.get(segment.segment_id, ())}
    expiries = sorted(until_ms for until_ms in peak_ends_ms if until_ms > context.now_ms)

    # The load only falls as peaks expire, so a binary search finds the first time that is unblocked.
    index = bisect_left(expiries, True, key=is_unblocked)
    return expiries[index] if index < len(expiries) else None


def propose_cold_merges(context: EvaluationContext) -> list[Proposal]:
    """Return the eligible merges, best first, or else the blocked merge that becomes eligible soonest."""
    topic_guards = tuple(_topic_guards(context))
    segment_guards = {
        segment.segment_id: tuple(_segment_guards(context, segment))
        for segment in context.known
        if _is_cold(context, segment)
    }
    cold = [segment for segment in context.active if segment.segment_id in segment_guards]

    if not topic_guards:
        unguarded = [segment for segment in cold if not segment_guards[segment.segment_id]]
        runs = _select_runs(context, _mergeable_runs(context, unguarded))
        if runs:
            return [Proposal(COLD_RULE, Merge(get_ids(run)), cold_margin(context, run)) for run in runs]

    return _blocked_proposals(context, cold, segment_guards, topic_guards)


def _blocked_proposals(
    context: EvaluationContext,
    cold: Sequence[Segment],
    guards: dict[int, tuple[Guard, ...]],
    topic_guards: tuple[Guard, ...],
) -> list[Proposal]:
    """Return the run that becomes eligible soonest, with its guards.

    Runs of the minimum length are preferred, so that the reported time is when a merge can really happen.
    If there are none, a pair is reported with RUN_TOO_SHORT.
    """
    runs = list(_candidate_runs(cold, context, _min_run_length(context)))
    if not runs:
        runs = list(_candidate_runs(cold, context, 2))
    if not runs:
        return []

    guards_by_run = {run: tuple(_run_guards(context, run, guards)) for run in runs}
    best = min(runs, key=lambda run: _soonest_first(context, run, guards_by_run[run]))
    all_guards = (*topic_guards, *guards_by_run[best])
    return [Proposal(COLD_RULE, Merge(get_ids(best)), cold_margin(context, best), all_guards)]


def _soonest_first(
    context: EvaluationContext, run: Run, guards: Sequence[Guard]
) -> tuple[bool, float, float]:
    never_expires = any(guard.next_eligible_at_ms is None for guard in guards)
    expiries = (guard.next_eligible_at_ms or 0 for guard in guards)
    return never_expires, max(expiries, default=0), _combined_rate(context, run)


# Runs


def _max_run_length(context: EvaluationContext) -> int:
    return min(context.policy.max_merge_segments, len(context.active) - min_segment_count(context) + 1)


def _min_run_length(context: EvaluationContext) -> int:
    return max(2, min(context.policy.min_merge_segments, _max_run_length(context)))


def _mergeable_runs(context: EvaluationContext, ready: Sequence[Segment]) -> Iterator[Run]:
    """Yield the longest mergeable run that starts at each eligible segment."""
    max_length = _max_run_length(context)
    min_length = _min_run_length(context)
    spare = spare_buckets(context)

    end = 0
    for first in range(len(ready) - 1):
        # The tail of a run that fits also fits, so the search continues from the previous run's end.
        end = max(end, first + 1)
        while end < min(len(ready), first + max_length):
            wider = tuple(ready[first : end + 1])
            can_merge = (
                adjacent(wider[-2:])
                and _fits(context, wider)
                and lost_buckets(context, wider) <= spare
                and _fits_node(context, wider, context.now_ms)
            )
            if not can_merge:
                break
            end += 1

        run = _until_isolated(context, tuple(ready[first:end]))
        if len(run) >= min_length:
            yield run


def _until_isolated(context: EvaluationContext, run: Run) -> Run:
    """Cut a run before the first segment with which the dominant-key rule would split it again."""
    if may_be_isolated(context, run):
        for length in range(2, len(run) + 1):
            if would_be_isolated(context, run[:length]):
                return run[: length - 1]
    return run


def _candidate_runs(cold: Sequence[Segment], context: EvaluationContext, length: int) -> Iterator[Run]:
    """Yield the runs of `length` segments that would fit into one segment if peaks were ignored."""
    for first in range(len(cold) - length + 1):
        run = tuple(cold[first : first + length])
        if all(map(adjacent, pairwise(run))) and _fits(context, run, context.demand.__getitem__):
            yield run


def _select_runs(context: EvaluationContext, runs: Iterator[Run]) -> list[Run]:
    """Select disjoint runs, longest first and then coldest first.

    A policy that fills segments to a target share takes runs in range order instead of coldest first,
    which would leave gaps that are too short to merge.
    """
    in_range_order = context.policy.merge_target_share > 0
    ranked_runs = sorted(
        runs, key=lambda run: (-len(run), 0 if in_range_order else _combined_rate(context, run))
    )
    removable_segments = len(context.active) - min_segment_count(context)
    spare = spare_buckets(context)

    chosen: list[Run] = []
    taken_ids: set[int] = set()
    for run in ranked_runs:
        if len(chosen) == context.policy.max_actions_per_tick:
            break

        removed_segments = len(run) - 1
        lost = lost_buckets(context, run)
        if removed_segments <= removable_segments and lost <= spare and taken_ids.isdisjoint(get_ids(run)):
            chosen.append(run)
            taken_ids.update(get_ids(run))
            removable_segments -= removed_segments
            spare -= lost
    return chosen


def _is_cold(context: EvaluationContext, segment: Segment) -> bool:
    """Return whether a segment's own load is low enough for a merge.

    If `mergeTargetShare` is set, it replaces the merge thresholds.
    """
    if context.policy.merge_target_share:
        return context.scores[segment.segment_id] <= context.policy.merge_target_share
    return _is_below(context, context.demand[segment.segment_id])


def _is_below(context: EvaluationContext, rates: Rates) -> bool:
    return all(rate < limit for rate, limit in zip(rates, context.merge_limits, strict=True))


def _fits(context: EvaluationContext, run: Run, get_rates: Callable[[int], Rates] | None = None) -> bool:
    """Return whether a run's combined load is within `mergeTargetShare` of the split thresholds.

    Without a target share, each segment must be below every merge threshold instead. The load includes
    recent peaks unless `get_rates` overrides it.
    """
    get_rates = get_rates or context.with_peak
    rates = [get_rates(segment.segment_id) for segment in run]

    share = context.policy.merge_target_share
    if not share:
        return all(_is_below(context, segment_rates) for segment_rates in rates)
    return ratio(sum_rates(rates), context.split_limits) <= share


def _fits_node(context: EvaluationContext, run: Run, at_ms: int) -> bool:
    """Return whether the merged segment would leave its node enough room.

    The number of nodes does not matter. Otherwise, topics would merge whenever a node restarts.
    """
    return not context.node_shares or _combined_node_share(context, run, at_ms) <= _node_limit(context)


def _combined_node_share(context: EvaluationContext, run: Run, at_ms: int) -> float:
    return sum(context.peak_node_share(segment.segment_id, at_ms) for segment in run)


def _node_limit(context: EvaluationContext) -> float:
    return NODE_MERGE_SHARE * context.policy.split_node_share_threshold


def _combined_rate(context: EvaluationContext, run: Run) -> float:
    return sum(context.records[segment.segment_id].rates.combined for segment in run)


def coldest_pair(context: EvaluationContext) -> Run | None:
    """Return the adjacent pair with known load that is closest to merging. Ties go to the lowest range."""
    pairs = (
        (left, right)
        for left, right in pairwise(context.active)
        if left.segment_id in context.records and right.segment_id in context.records
    )
    return min(pairs, key=lambda pair: _load_ratio(context, pair), default=None)


def _load_ratio(context: EvaluationContext, pair: Run) -> float:
    """Return the pair's load, including recent peaks, relative to the limits that decide a merge."""
    left_rates = context.with_peak(pair[0].segment_id)
    right_rates = context.with_peak(pair[1].segment_id)
    if context.policy.merge_target_share:
        return ratio(sum_rates((left_rates, right_rates)), context.split_limits)
    return max(ratio(left_rates, context.merge_limits), ratio(right_rates, context.merge_limits))


def cold_margin(context: EvaluationContext, run: Run) -> Margin:
    """Return the margin of the metric that is highest relative to the run's merge limit."""
    share = context.policy.merge_target_share
    ids = get_ids(run)
    segment_rates = [context.with_peak(segment_id) for segment_id in ids]

    # A target share limits the sum over the run. The merge thresholds limit each segment by itself.
    if share:
        rates = sum_rates(segment_rates)
        limits = [share * limit for limit in context.split_limits]
    else:
        rates = tuple(map(max, zip(*segment_rates, strict=True)))
        limits = list(context.merge_limits)

    ratios = [ratio((rate,), (limit,)) for rate, limit in zip(rates, limits, strict=True)]
    index = ratios.index(max(ratios))
    return Margin(COLD_RULE, metric_name(index), ids, rates[index], limits[index])


# Guards


def _topic_guards(context: EvaluationContext) -> Iterator[Guard]:
    policy = context.policy
    active_count = len(context.active)
    if active_count <= policy.min_segments:
        yield Guard(GuardCode.MIN_SEGMENTS, COLD_RULE, current=active_count, threshold=policy.min_segments)
    elif context.window and active_count <= context.window.schedule.min_segments:
        schedule, _, end_ms = context.window
        yield Guard(
            GuardCode.SCHEDULED_MINIMUM,
            COLD_RULE,
            current=active_count,
            threshold=schedule.min_segments,
            next_eligible_at_ms=end_ms,
            detail=schedule.label,
        )
    elif active_count <= min_segment_count(context):
        yield Guard(
            GuardCode.CONSUMERS_NEED_SEGMENTS,
            COLD_RULE,
            current=active_count,
            threshold=min_segment_count(context),
        )

    yield from context.cooldown(
        GuardCode.MERGE_COOLDOWN, COLD_RULE, context.snapshot.last_merge_at_ms, policy.merge_cooldown_seconds
    )


def _segment_guards(context: EvaluationContext, segment: Segment) -> Iterator[Guard]:
    """Yield the guards that block any merge of this segment."""
    policy = context.policy
    ids = (segment.segment_id,)
    yield from context.backoff_guards(COLD_RULE, KINDS[Merge], ids)

    modified_ms = context.records[segment.segment_id].modified_at_ms
    yield from _age_guards(context, GuardCode.MERGE_WINDOW, ids, modified_ms, policy.merge_window_seconds)
    created_ms = segment.created_at_ms
    yield from _age_guards(
        context, GuardCode.SEGMENT_TOO_YOUNG, ids, created_ms, policy.merge_min_age_seconds
    )
    if _was_merge_reverted(context, segment):
        yield from _age_guards(
            context, GuardCode.RECENT_MERGE_REVERTED, ids, created_ms, policy.merge_repeat_seconds
        )

    if policy.merge_peak_seconds and segment.segment_id not in context.snapshot.peaks:
        yield Guard(GuardCode.PEAK_UNKNOWN, COLD_RULE, ids)
    yield from depth_guards(context, segment, COLD_RULE)


def _was_merge_reverted(context: EvaluationContext, segment: Segment) -> bool:
    """Return whether the segment's parent was merged and then split again within `mergeRepeatSeconds`.

    This applies only to small topics. In a large one, delayed merges would use up the segment budget that
    hot ranges need. `mergeIdleShare` also exempts a segment that is below every merge threshold, because
    its load is not hovering around a split threshold.
    """
    policy = context.policy
    segment_id = segment.segment_id
    if policy.merge_idle_share and _is_below(context, context.demand[segment_id]):
        return False

    lifetime_ms = context.snapshot.merged_for_ms.get(segment_id)
    if lifetime_ms is None:
        return False

    is_small = len(context.active) <= small_topic_limit(policy.max_segments)
    return is_small and lifetime_ms < policy.merge_repeat_seconds * 1000


def small_topic_limit(max_segments: int) -> int:
    """Return the segment count up to which `mergeRepeatSeconds` applies."""
    return max(SMALL_TOPIC_SEGMENTS, max_segments // SMALL_TOPIC_DIVISOR)


def _age_guards(
    context: EvaluationContext, code: GuardCode, ids: tuple[int, ...], since_ms: int, seconds: float
) -> Iterator[Guard]:
    until_ms = since_ms + milliseconds(seconds)
    if context.now_ms < until_ms:
        yield Guard(code, COLD_RULE, ids, (context.now_ms - since_ms) / 1000, seconds, until_ms)


def _run_guards(
    context: EvaluationContext, run: Run, guards: dict[int, tuple[Guard, ...]]
) -> Iterator[Guard]:
    """Yield the longest-lasting segment guard of each kind, then the guards of the run as a whole."""
    by_kind = sorted((guard for segment in run for guard in guards[segment.segment_id]), key=_by_kind)
    for _, same_kind in groupby(by_kind, key=lambda guard: guard.code):
        longest_lasting = max(
            same_kind, key=lambda guard: (guard.next_eligible_at_ms or 0, guard.current or 0)
        )
        yield replace(longest_lasting, segment_ids=get_ids(run))

    if not _fits(context, run):
        margin = cold_margin(context, run)
        until_ms = unblocked_at_ms(
            context, run, lambda at_ms: _fits(context, run, partial(context.with_peak_at, at_ms=at_ms))
        )
        yield Guard(
            GuardCode.RECENT_PEAK, COLD_RULE, get_ids(run), margin.current, margin.threshold, until_ms
        )

    if not _fits_node(context, run, context.now_ms):
        share = _combined_node_share(context, run, context.now_ms)
        until_ms = unblocked_at_ms(context, run, partial(_fits_node, context, run))
        yield Guard(GuardCode.NODE_SHARE, COLD_RULE, get_ids(run), share, _node_limit(context), until_ms)

    yield from isolation_guards(context, run, COLD_RULE)
    yield from _bucket_guards(context, run)
    min_length = _min_run_length(context)
    if len(run) < min_length:
        yield Guard(GuardCode.RUN_TOO_SHORT, COLD_RULE, get_ids(run), len(run), min_length)


def _by_kind(guard: Guard) -> int:
    return KIND_ORDER[guard.code]


def _bucket_guards(context: EvaluationContext, run: Run) -> Iterator[Guard]:
    """Yield a guard if the merge would leave a consumer without an entry bucket (PIP-486)."""
    lost = lost_buckets(context, run)
    spare = spare_buckets(context)
    if lost > spare:
        capacity = sum(segment.bucket_count for segment in context.active)
        yield Guard(
            GuardCode.CONSUMERS_NEED_BUCKETS,
            COLD_RULE,
            get_ids(run),
            current=capacity - lost,
            threshold=capacity - spare,
        )


def propose_capacity_merges(context: EvaluationContext, splits: Sequence[Proposal]) -> list[Proposal]:
    """Return merges that free capacity for splits that `maxSegments` blocks.

    A merged pair may carry at most 75% of the load of the segment that is split in exchange. Each exchange
    therefore lowers the maximum load, and the process terminates. Recent peaks and segment age are
    ignored, because a segment is overloaded now. If guards block every pair, the first is returned with
    its guards.
    """
    hot_scores: list[float] = []
    for split in splits:
        if split.action:
            hot_scores += [context.scores[segment_id] for segment_id in split.action.segment_ids]
    hot_scores.sort(reverse=True)

    max_merges = min(len(hot_scores), len(context.active) - min_segment_count(context))
    spare = spare_buckets(context)

    proposals: list[Proposal] = []
    blocked: list[Proposal] = []
    taken_ids: set[int] = set()
    for load_ratio, pair in sorted(_pairs(context), key=itemgetter(0)):
        if len(proposals) >= max_merges:
            break
        # The coldest pair makes room for the hottest segment, the next pair for the second hottest.
        max_load_ratio = CAPACITY_MERGE_SHARE * hot_scores[len(proposals)]
        if load_ratio > max_load_ratio:
            break

        lost = lost_buckets(context, pair)
        if lost > spare or not taken_ids.isdisjoint(get_ids(pair)):
            continue
        proposal = _capacity_proposal(context, pair, max_load_ratio)
        if proposal.guards:
            blocked.append(proposal)
            continue

        spare -= lost
        taken_ids.update(get_ids(pair))
        proposals.append(proposal)

    return proposals or blocked[:1]


def _pairs(context: EvaluationContext) -> Iterator[tuple[float, Run]]:
    """Yield (combined load relative to the split thresholds, pair) for adjacent segments with known load."""
    for pair in pairwise(context.known):
        if adjacent(pair):
            combined_rates = sum_rates(context.demand[segment_id] for segment_id in get_ids(pair))
            yield ratio(combined_rates, context.split_limits), pair


def _capacity_proposal(context: EvaluationContext, pair: Run, share: float) -> Proposal:
    index = context.hottest_metric(pair[0].segment_id)
    rate = sum(context.demand[segment_id][index] for segment_id in get_ids(pair))
    margin = Margin(
        CAPACITY_RULE, metric_name(index), get_ids(pair), rate, share * context.split_limits[index]
    )

    return Proposal(CAPACITY_RULE, Merge(get_ids(pair)), margin, tuple(_capacity_guards(context, pair)))


def _capacity_guards(context: EvaluationContext, pair: Run) -> Iterator[Guard]:
    yield from context.backoff_guards(CAPACITY_RULE, KINDS[Merge], get_ids(pair))
    for segment in pair:
        yield from depth_guards(context, segment, CAPACITY_RULE)
    yield from isolation_guards(context, pair, CAPACITY_RULE)
