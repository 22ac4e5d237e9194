"""The autoscaler's split and rebucket rules.

A topic splits if it has more consumers than segments, or if a segment exceeds a split threshold (PIP-483,
Pass 1). With `entryBucketLane`, a topic that is cold or at `maxSegments` serves extra consumers by adding
entry buckets instead (Pulsar 5.0, PIP-486). The rebucket rule never reduces a bucket count.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from heapq import heapify, heappop, heappush
from itertools import accumulate
from math import ceil

from scalable.domain.autoscale.decision import (
    CONSUMER_RULE,
    KINDS,
    MINIMUM_RULE,
    SCHEDULE_RULE,
    Guard,
    GuardCode,
    Margin,
    Proposal,
    Rebucket,
    Split,
)
from scalable.domain.autoscale.snapshot import (
    EvaluationContext,
    get_ids,
    metric_name,
    milliseconds,
    ratio,
    sum_rates,
)
from scalable.domain.keyspace import HashRange
from scalable.domain.load import estimate_share
from scalable.domain.segments import MAX_BUCKETS_PER_TOPIC
from scalable.domain.topics import Segment

# Rules
#
# A key that carries most of the load of its segment or topic is isolated by splits, until the other keys
# in its segment have too little load to be worth moving.

DOMINANT_KEY_RULE = "dominant-key"
ISOLATION_FLOOR = 0.5
"""The fraction of a split threshold that a segment must exceed before its dominant key is isolated."""
NEGLIGIBLE_LOAD = 0.1
"""The fraction of a split threshold below which the keys beside a dominant key do not justify a split."""


def even_cuts(hash_range: HashRange, children: int) -> tuple[int, ...]:
    """Return the split points for equally wide children. For two, return (), which means the midpoint."""
    children = min(children, hash_range.size)
    if children == 2:
        return ()
    return tuple(part.start for part in hash_range.parts(children)[1:])


def balanced_cuts(hash_range: HashRange, heat: Sequence[float], children: int) -> tuple[int, ...]:
    """Return split points that divide the load equally among the children.

    `heat` is a histogram over equal parts of the range, and load is assumed to be uniform within a part.
    Coinciding points are deduplicated, so there can be fewer children than requested, but at least two.
    """
    sums = list(accumulate(heat, initial=0.0))
    target = (sums[-1] * number / children for number in range(1, children))
    width = hash_range.size / len(heat)
    points = (hash_range.start + round(_interpolate_index(sums, share) * width) for share in target)
    lowest, highest = hash_range.start + 1, hash_range.end
    return tuple(sorted({min(max(point, lowest), highest) for point in points}))


def _interpolate_index(sums: Sequence[float], target: float) -> float:
    """Return the fractional histogram index at which the cumulative load reaches `target`."""
    for part in range(len(sums) - 1):
        if sums[part + 1] >= target and sums[part + 1] > sums[part]:
            return part + (target - sums[part]) / (sums[part + 1] - sums[part])
    return len(sums) - 1.0


def hottest_part(hash_range: HashRange, heat: Sequence[float]) -> tuple[HashRange, float]:
    """Return the hash range and the load of the hottest histogram bin.

    If the range has fewer hashes than the histogram has bins, the bins are first summed per hash.
    """
    if len(heat) > hash_range.size:
        loads = [0.0] * hash_range.size
        for part, rate in enumerate(heat):
            loads[min(-(-part * hash_range.size // len(heat)), hash_range.size - 1)] += rate
        hottest = loads.index(max(loads))
        return HashRange(hash_range.start + hottest, hash_range.start + hottest), loads[hottest]
    hottest = max(range(len(heat)), key=lambda part: (heat[part], -part))
    start = hash_range.start + -(-hottest * hash_range.size // len(heat))
    end = hash_range.start + -(-(hottest + 1) * hash_range.size // len(heat)) - 1
    return HashRange(start, end), heat[hottest]


def isolating_cuts(hash_range: HashRange, part: HashRange) -> tuple[int, ...]:
    """Return split points that separate `part` from the rest of the range and halve it.

    With 32 histogram bins, three such splits narrow the full hash space to a single hash.
    """
    middle = part.start + (part.size + 1) // 2
    target = {part.start, middle, part.end + 1}
    return tuple(sorted(cut for cut in target if hash_range.start < cut <= hash_range.end))


def propose_isolating_splits(context: EvaluationContext) -> Iterator[tuple[int, Proposal]]:
    """Yield (segment ID, proposal) for each segment that contains a dominant key.

    A histogram bin is dominant if it has `dominantKeyShare` of an overloaded segment or of the whole
    topic.
    """
    if not context.policy.isolate_dominant_key:
        return

    for segment in context.known:
        score, heat = context.scores[segment.segment_id], _heat(context, segment)
        if segment.hash_range.size == 1 or score <= ISOLATION_FLOOR or sum(heat) <= 0:
            continue

        part, rate = hottest_part(segment.hash_range, heat)
        share = max(rate / sum(heat) if score > 1 else 0.0, rate / context.total_heat)
        if share >= context.policy.dominant_key_share and part != segment.hash_range:
            split = Split(segment.segment_id, isolating_cuts(segment.hash_range, part))
            limit, ids = context.policy.dominant_key_share, (segment.segment_id,)
            margin = Margin(DOMINANT_KEY_RULE, metric_name(0), ids, share, limit, f"in {part.hex}")
            yield segment.segment_id, Proposal(DOMINANT_KEY_RULE, split, margin)


def _is_one_key(context: EvaluationContext, segment: Segment) -> bool:
    """Return whether a split would leave nearly all of a segment's load in one child.

    Hashing spreads keys evenly, so a histogram bin with that much load is taken for one key.
    """
    score, heat = context.scores[segment.segment_id], _heat(context, segment)
    if not context.policy.isolate_dominant_key or segment.hash_range.size == 1 or sum(heat) <= 0:
        return False

    share = hottest_part(segment.hash_range, heat)[1] / sum(heat)
    _, bytes_in, _, bytes_out = context.demand[segment.segment_id]
    if ratio((0, bytes_in, 0, bytes_out), context.split_limits) > 1:
        return share == 1  # The histogram counts messages, and a few of them can have most of the bytes.

    split_ends_overload = score * share <= 1 < score
    is_dominant = share >= context.policy.dominant_key_share
    return is_dominant and score * (1 - share) < NEGLIGIBLE_LOAD and not split_ends_overload


def report_hot_keys(context: EvaluationContext) -> list[Proposal]:
    """Return a blocked proposal for the segments that one key overloads."""
    hot = [
        item for item in context.known if context.scores[item.segment_id] > 1 and _is_one_key(context, item)
    ]
    if not hot:
        return []

    margin = load_margin(context, hot[0])
    return [Proposal(margin.rule, None, margin, (Guard(GuardCode.HOT_KEY, margin.rule, get_ids(hot)),))]


def may_be_isolated(context: EvaluationContext, run: Sequence[Segment]) -> bool:
    """Return False if the run's load is too low or too even for any part of the run to be isolated."""
    dominant = context.policy.dominant_key_share * context.total_heat
    if not context.policy.isolate_dominant_key or dominant <= 0:
        return False
    if sum(context.heat[segment.segment_id] for segment in run) < dominant:
        return False

    densities, bins = zip(*filter(None, map(context.heat_density.get, get_ids(run))), strict=True)
    # The last bin of a merged segment also takes the remainder of its range.
    widest = sum(segment.hash_range.size for segment in run) / min(bins) + max(bins)
    return bool(max(densities) * widest >= dominant)


def would_be_isolated(context: EvaluationContext, run: Sequence[Segment], at_ms: int | None = None) -> bool:
    """Return whether merging these adjacent segments would only cause another split.

    The dominant-key rule splits a segment if one narrow part of its hash range carries most of the topic's
    load. The pieces beside that key are nearly idle and look ready to merge. But if the merged segment
    includes the key, the rule splits it again, and the topic flaps.

    With `at_ms`, peaks that have expired by that time are ignored.
    """
    if not may_be_isolated(context, run):
        return False

    get_rates = context.with_peak if at_ms is None else partial(context.with_peak_at, at_ms=at_ms)
    combined = sum_rates(get_rates(segment.segment_id) for segment in run)
    if ratio(combined, context.split_limits) <= ISOLATION_FLOOR:
        return False

    union = HashRange(run[0].hash_range.start, run[-1].hash_range.end)
    parts = union.parts(min(max(len(_heat(context, segment)) for segment in run), union.size))
    return max(_loads_in(context, run, parts)) >= context.policy.dominant_key_share * context.total_heat


def _heat(context: EvaluationContext, segment: Segment) -> Sequence[float]:
    return context.snapshot.heat.get(segment.segment_id, ())


def _loads_in(context: EvaluationContext, run: Sequence[Segment], parts: Sequence[HashRange]) -> list[float]:
    """Return the run's heat in each part. The parts cover the run's range, in order."""
    loads, ends = [0.0] * len(parts), [part.end for part in parts]
    for segment in run:
        own, heat = segment.hash_range, _heat(context, segment)
        for index in range(bisect_left(ends, own.start), bisect_left(ends, own.end) + 1):
            loads[index] += context.heat[segment.segment_id] * estimate_share(parts[index], own, heat)
    return loads


# Split

AT_MAX_SEGMENTS = "at-max-segments"
BELOW_SPLIT_RATE_FLOOR = "below-split-rate-floor"
MAX_SETTLE_PERIODS = 4
"""If consumers keep joining, a split for the earlier ones waits this many times `consumerSettleSeconds`."""


def propose_minimum_splits(context: EvaluationContext) -> list[Proposal]:
    """Propose growing to `minSegments`, or to the open window's minimum if that is higher."""
    policy, active = context.policy, len(context.active)
    count = policy.min_segments if policy.split_to_min_segments else 0
    rule, detail = MINIMUM_RULE, ""
    if context.window and context.window.schedule.min_segments >= count:
        schedule = context.window.schedule
        count, rule, detail = schedule.min_segments, SCHEDULE_RULE, schedule.label

    return _grow_evenly(context, count, Margin(rule, "segments", (), active, count, detail))


def _grow_evenly(context: EvaluationContext, segment_count: int, margin: Margin) -> list[Proposal]:
    """Propose splitting the widest segments until the topic has `segment_count`.

    These splits do not depend on the load, so they ignore the cooldown, which lets its measurements settle.
    """
    active = context.active
    if len(active) >= segment_count:
        return []
    shares = [1] * len(active)
    widest = [(-float(segment.hash_range.size), index) for index, segment in enumerate(active)]
    heapify(widest)
    for _ in range(segment_count - len(active)):
        _, index = heappop(widest)
        shares[index] += 1
        heappush(widest, (-active[index].hash_range.size / shares[index], index))
    proposals = []
    for segment, count in zip(active, shares, strict=True):
        if count > 1:
            # If one split is not enough, cut only at final boundaries, so that the result is still even.
            hashes, children = segment.hash_range, min(count, context.policy.max_split_children)
            firsts = (child * count // children for child in range(1, children))
            cuts = tuple(hashes.start + hashes.size * first // count for first in firsts)
            split = Split(segment.segment_id, () if context.snapshot.halves_only else cuts)
            proposals.append(Proposal(margin.rule, split, replace(margin, segment_ids=split.segment_ids)))
    return proposals


def propose_consumer_splits(context: EvaluationContext) -> list[Proposal]:
    """Propose splitting the busiest segments until there is one segment per consumer."""
    margin = consumer_margin(context)
    if margin is None or margin.current <= margin.threshold:
        return []
    if context.policy.consumer_settle_seconds and len(context.active) < context.policy.max_segments:
        return _propose_settled_splits(context, margin)

    def busiest_first(segment: Segment) -> tuple[bool, float, int]:
        record, key = context.records.get(segment.segment_id), segment.segment_id
        backing_off = any(context.backoff_guards(CONSUMER_RULE, KINDS[Split], (key,)))
        return backing_off, -record.rates.msg_rate_in if record else 0.0, key

    missing = int(margin.current - margin.threshold)
    desired: list[tuple[Segment, int, Margin]] = []
    for segment in sorted(_splittable(context.active), key=busiest_first):
        if missing <= 0:
            break
        children = min(missing + 1, context.policy.max_split_children, segment.hash_range.size)
        desired.append((segment, children, margin))
        missing -= children - 1

    return with_split_guards(
        context, CONSUMER_RULE, _build_proposals(context, desired) or [_too_narrow(margin, context.active)]
    )


def _propose_settled_splits(context: EvaluationContext, margin: Margin) -> list[Proposal]:
    """Propose a segment for each consumer that has stayed, once its subscription has stopped growing."""
    seconds, active = context.policy.consumer_settle_seconds, len(context.active)
    settle_ms = milliseconds(seconds)
    settled, waiting = [], []
    for name, count in context.consumers_to_split_for.items():
        if count <= active:
            continue
        known_ms = context.snapshot.joined_at_ms.get(name, ())
        extra_ms = [*[0] * (count - len(known_ms)), *known_ms][active:]
        until_ms = min(extra_ms[-1] + settle_ms, extra_ms[0] + MAX_SETTLE_PERIODS * settle_ms)
        if context.now_ms < until_ms:
            waiting.append(until_ms)
        else:
            settled.append((active + bisect_right(extra_ms, context.now_ms - settle_ms), name))
    if not settled:
        guard = Guard(GuardCode.CONSUMERS_SETTLING, CONSUMER_RULE, (), None, seconds, min(waiting))
        return [Proposal(CONSUMER_RULE, None, margin, (guard,))]
    count, name = max(settled)
    return _grow_evenly(
        context, min(count, context.policy.max_segments), replace(margin, current=count, detail=name)
    )


def propose_load_splits(context: EvaluationContext) -> list[Proposal]:
    """Propose splitting overloaded segments, the most overloaded first."""
    dominated = dict(propose_isolating_splits(context))
    hot = [
        item for item in context.known if context.scores[item.segment_id] > 1 or item.segment_id in dominated
    ]
    if all(_is_one_key(context, item) for item in hot):
        return []

    # This split starts the cooldown, so the segments that will be overloaded before it ends split too.
    counted = set(get_ids(hot))
    hot += [item for item in context.known if item.segment_id not in counted and _will_be_hot(context, item)]
    hot = [item for item in hot if not _is_one_key(context, item)]
    hot.sort(key=lambda segment: (-context.scores[segment.segment_id], segment.segment_id))

    splittable = list(_splittable(hot))
    margin = load_margin(context, (splittable or hot)[0])
    if not splittable:
        return with_split_guards(context, margin.rule, [_too_narrow(margin, hot)])

    isolating = [dominated[item.segment_id] for item in splittable if item.segment_id in dominated]
    shared = _allocate_children(context, [item for item in splittable if item.segment_id not in dominated])
    others = [(item, children, load_margin(context, item)) for item, children in shared]
    return with_split_guards(context, margin.rule, [*isolating, *_build_proposals(context, others)])


def _will_be_hot(context: EvaluationContext, segment: Segment) -> bool:
    """Return whether the segment is forecast to exceed a threshold before the split cooldown ends."""
    demand = context.demand_ahead(segment.segment_id, context.policy.split_cooldown_seconds)
    return ratio(demand, context.split_limits) > 1


def _splittable(segments: Iterable[Segment]) -> Iterator[Segment]:
    return (segment for segment in segments if segment.hash_range.size > 1)


def _child_count(context: EvaluationContext, segment: Segment) -> int:
    """Return the number of children that keeps each one within `splitTargetShare`.

    With look-ahead, this uses the load forecast for the end of the cooldown, because no split can happen
    before then.
    """
    demand = context.demand_ahead(segment.segment_id, context.policy.split_cooldown_seconds)
    desired = ceil(
        min(ratio(demand, context.split_limits) / context.policy.split_target_share, segment.hash_range.size)
    )
    return max(2, min(desired, context.policy.max_split_children))


def _allocate_children(context: EvaluationContext, hot: Sequence[Segment]) -> list[tuple[Segment, int]]:
    """Divide the remaining segment budget among hot segments and return their child counts.

    If the budget is too small, repeatedly add a child to the segment with the highest load per child.
    Segments that receive no share of the budget are listed last.
    """
    headroom = context.policy.max_segments - len(context.active)
    desired = {item.segment_id: _child_count(context, item) for item in hot}
    if len(hot) == 1 or sum(desired.values()) - len(hot) <= headroom:
        return [(item, desired[item.segment_id]) for item in hot]

    allocated = dict.fromkeys(desired, 1)
    fullest = [(-context.scores[segment_id], segment_id) for segment_id in desired]
    heapify(fullest)
    while fullest and headroom > 0:
        _, segment_id = heappop(fullest)
        if allocated[segment_id] < desired[segment_id]:
            headroom -= 1
            allocated[segment_id] += 1
            heappush(fullest, (context.scores[segment_id] / -allocated[segment_id], segment_id))

    allocations = [(item, allocated[item.segment_id]) for item in hot]
    return sorted(allocations, key=lambda item: item[1] == 1)


def _build_proposals(
    context: EvaluationContext, desired: Iterable[tuple[Segment, int, Margin]]
) -> list[Proposal]:
    """Build a split proposal for each segment, reducing child counts to respect `maxSegments`."""
    headroom = context.policy.max_segments - len(context.active)
    proposals = []
    for segment, children, margin in desired:
        children = min(max(children, 2), max(headroom, 1) + 1)
        headroom -= children - 1
        cuts, detail = choose_cuts(context, segment, children)
        fitted = replace(margin, segment_ids=(segment.segment_id,), detail=margin.detail or detail)
        proposals.append(Proposal(margin.rule, Split(segment.segment_id, cuts), fitted))
    return proposals


def choose_cuts(context: EvaluationContext, segment: Segment, children: int) -> tuple[tuple[int, ...], str]:
    """Return the split points, and an explanation if a load-balanced split falls back to an even one."""
    if not context.policy.load_balanced_split:
        return even_cuts(segment.hash_range, children), ""
    heat = context.snapshot.heat.get(segment.segment_id, ())
    if sum(heat) <= 0:
        return even_cuts(segment.hash_range, children), "split evenly: the load distribution is unknown"
    return balanced_cuts(segment.hash_range, heat, children), ""


def _too_narrow(margin: Margin, candidates: Sequence[Segment]) -> Proposal:
    narrow = Guard(GuardCode.SEGMENT_TOO_NARROW, margin.rule, get_ids(candidates))
    return Proposal(margin.rule, None, margin, (narrow,))


def with_split_guards(context: EvaluationContext, rule: str, proposals: Iterable[Proposal]) -> list[Proposal]:
    """Add the topic-wide split guards to each proposal."""
    guards = tuple(split_guards(context, rule))
    return [replace(proposal, guards=(*guards, *proposal.guards)) for proposal in proposals]


def split_guards(context: EvaluationContext, rule: str) -> Iterator[Guard]:
    """Yield the guards that block every split of the topic."""
    policy, active = context.policy, len(context.active)
    if active >= policy.max_segments:
        yield Guard(GuardCode.MAX_SEGMENTS, rule, current=active, threshold=policy.max_segments)

    last_ms, seconds = context.snapshot.last_split_at_ms, policy.split_cooldown_seconds
    yield from context.cooldown(GuardCode.SPLIT_COOLDOWN, rule, last_ms, seconds)


def consumer_margin(context: EvaluationContext) -> Margin | None:
    """Compare the largest STREAM subscription with the number of active segments."""
    counts = context.consumers_to_split_for
    name = min(counts, key=lambda name: (-counts[name], name), default="")
    return Margin(CONSUMER_RULE, "consumers", (), counts[name], len(context.active), name) if name else None


def load_margin(context: EvaluationContext, segment: Segment) -> Margin:
    """Compare a segment's hottest metric with its split threshold."""
    index = context.hottest_metric(segment.segment_id)
    rate, limit = context.demand[segment.segment_id][index], context.split_limits[index]
    return Margin(metric_name(index), metric_name(index), (segment.segment_id,), rate, limit)


def should_split_for_consumers(context: EvaluationContext) -> bool:
    """Return whether extra consumers should trigger a split rather than a rebucket."""
    return _rebucket_reason(context) is None


def _rebucket_reason(context: EvaluationContext) -> str | None:
    if not context.policy.entry_bucket_lane:
        return None
    if len(context.active) >= context.policy.max_segments:
        return AT_MAX_SEGMENTS
    return BELOW_SPLIT_RATE_FLOOR if context.is_cold else None


def propose_rebucket(context: EvaluationContext) -> list[Proposal]:
    """Propose at most one rebucket that provides an entry bucket for every consumer."""
    reason, consumers, segments = (
        _rebucket_reason(context),
        context.bucket_consumer_count,
        len(context.active),
    )
    capacity = sum(segment.bucket_count for segment in context.active)
    if reason is None or consumers <= max(segments, capacity):
        return []
    target = min(_next_power_of_two(-(-consumers // segments)), context.snapshot.max_buckets)
    while (
        target > 1
        and sum(max(segment.bucket_count, target) for segment in context.active) > MAX_BUCKETS_PER_TOPIC
    ):
        target //= 2  # Stay within the per-topic bucket limit.
    below_target = sorted(segment.segment_id for segment in context.active if segment.bucket_count < target)
    if not below_target:
        return []

    ids = _without_backoff(context, reason, below_target) or below_target
    margin = Margin(reason, "consumers", tuple(ids), consumers, capacity)
    last_ms, seconds = context.snapshot.last_rebucket_at_ms, context.policy.rebucket_cooldown_seconds
    guards: tuple[Guard, ...] = tuple(context.cooldown(GuardCode.REBUCKET_COOLDOWN, reason, last_ms, seconds))
    return [Proposal(reason, Rebucket(tuple(ids), target), margin, guards)]


def _without_backoff(context: EvaluationContext, rule: str, ids: list[int]) -> list[int]:
    """Exclude segments that are backing off, so that they do not delay the others."""
    return [key for key in ids if not any(context.backoff_guards(rule, KINDS[Rebucket], (key,)))]


def _next_power_of_two(number: int) -> int:
    return 1 << (number - 1).bit_length()
