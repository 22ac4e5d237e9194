"""The autoscaler's split and rebucket rules.

A topic splits if it has more consumers than segments, or if a segment exceeds a split threshold (PIP-483,
Pass 1). With `entryBucketLane`, a topic that is cold or at `maxSegments` serves extra consumers by adding
entry buckets instead (Pulsar 5.0, PIP-486). The rebucket rule never reduces a bucket count.
"""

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
    cumulative_heat = list(accumulate(heat, initial=0.0))
    bin_size = hash_range.size / len(heat)
    lowest_cut = hash_range.start + 1

    cuts = set()
    for child in range(1, children):
        heat_before_child = cumulative_heat[-1] * child / children
        cut = hash_range.start + round(_interpolate_index(cumulative_heat, heat_before_child) * bin_size)
        cuts.add(min(max(cut, lowest_cut), hash_range.end))
    return tuple(sorted(cuts))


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
    size = hash_range.size
    bin_count = len(heat)

    if bin_count > size:
        loads = [0.0] * size
        for index, rate in enumerate(heat):
            offset = min(_divide_up(index * size, bin_count), size - 1)
            loads[offset] += rate
        highest_load = max(loads)
        hottest_hash = hash_range.start + loads.index(highest_load)
        return HashRange(hottest_hash, hottest_hash), highest_load

    hottest = max(range(bin_count), key=lambda index: (heat[index], -index))
    start = hash_range.start + _divide_up(hottest * size, bin_count)
    end = hash_range.start + _divide_up((hottest + 1) * size, bin_count) - 1
    return HashRange(start, end), heat[hottest]


def _divide_up(dividend: int, divisor: int) -> int:
    return -(-dividend // divisor)


def isolating_cuts(hash_range: HashRange, part: HashRange) -> tuple[int, ...]:
    """Return split points that separate `part` from the rest of the range and halve it.

    With 32 histogram bins, three such splits narrow the full hash space to a single hash.
    """
    middle = part.start + (part.size + 1) // 2
    cuts = {part.start, middle, part.end + 1}
    return tuple(sorted(cut for cut in cuts if hash_range.start < cut <= hash_range.end))


def propose_isolating_splits(context: EvaluationContext) -> Iterator[tuple[int, Proposal]]:
    """Yield (segment ID, proposal) for each segment that contains a dominant key.

    A histogram bin is dominant if it has `dominantKeyShare` of an overloaded segment or of the whole
    topic.
    """
    if not context.policy.isolate_dominant_key:
        return

    for segment in context.known:
        score = context.scores[segment.segment_id]
        heat = _heat(context, segment)
        if segment.hash_range.size == 1 or score <= ISOLATION_FLOOR or sum(heat) <= 0:
            continue

        part, rate = hottest_part(segment.hash_range, heat)
        share_of_segment = rate / sum(heat) if score > 1 else 0.0
        share_of_topic = rate / context.total_heat
        share = max(share_of_segment, share_of_topic)

        threshold = context.policy.dominant_key_share
        if share >= threshold and part != segment.hash_range:
            split = Split(segment.segment_id, isolating_cuts(segment.hash_range, part))
            detail = f"in {part.hex}"
            margin = Margin(DOMINANT_KEY_RULE, metric_name(0), split.segment_ids, share, threshold, detail)
            yield segment.segment_id, Proposal(DOMINANT_KEY_RULE, split, margin)


def _is_one_key(context: EvaluationContext, segment: Segment) -> bool:
    """Return whether a split would leave nearly all of a segment's load in one child.

    Hashing spreads keys evenly, so a histogram bin with that much load is taken for one key.
    """
    score = context.scores[segment.segment_id]
    heat = _heat(context, segment)
    if not context.policy.isolate_dominant_key or segment.hash_range.size == 1 or sum(heat) <= 0:
        return False

    _, hottest_rate = hottest_part(segment.hash_range, heat)
    share = hottest_rate / sum(heat)
    _, bytes_in, _, bytes_out = context.demand[segment.segment_id]
    if ratio((0, bytes_in, 0, bytes_out), context.split_limits) > 1:
        return share == 1  # The histogram counts messages, and a few of them can have most of the bytes.

    split_ends_overload = score * share <= 1 < score
    is_dominant = share >= context.policy.dominant_key_share
    rest_is_negligible = score * (1 - share) < NEGLIGIBLE_LOAD
    return is_dominant and rest_is_negligible and not split_ends_overload


def report_hot_keys(context: EvaluationContext) -> list[Proposal]:
    """Return a blocked proposal for the segments that one key overloads."""
    hot = [
        segment
        for segment in context.known
        if context.scores[segment.segment_id] > 1 and _is_one_key(context, segment)
    ]
    if not hot:
        return []

    margin = load_margin(context, hot[0])
    guard = Guard(GuardCode.HOT_KEY, margin.rule, get_ids(hot))
    return [Proposal(margin.rule, None, margin, (guard,))]


def may_be_isolated(context: EvaluationContext, run: Sequence[Segment]) -> bool:
    """Return False if the run's load is too low or too even for any part of the run to be isolated."""
    dominant_heat = context.policy.dominant_key_share * context.total_heat
    if not context.policy.isolate_dominant_key or dominant_heat <= 0:
        return False
    if sum(context.heat[segment.segment_id] for segment in run) < dominant_heat:
        return False

    by_segment = context.heat_density
    histograms = [by_segment[segment_id] for segment_id in get_ids(run) if segment_id in by_segment]
    densities, bin_counts = zip(*histograms, strict=True)
    # The last bin of a merged segment also takes the remainder of its range.
    max_bin_size = sum(segment.hash_range.size for segment in run) / min(bin_counts) + max(bin_counts)
    return bool(max(densities) * max_bin_size >= dominant_heat)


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

    merged_range = HashRange(run[0].hash_range.start, run[-1].hash_range.end)
    bin_count = max(len(_heat(context, segment)) for segment in run)
    bins = merged_range.parts(min(bin_count, merged_range.size))
    return max(_loads_in(context, run, bins)) >= context.policy.dominant_key_share * context.total_heat


def _heat(context: EvaluationContext, segment: Segment) -> Sequence[float]:
    return context.snapshot.heat.get(segment.segment_id, ())


def _loads_in(context: EvaluationContext, run: Sequence[Segment], parts: Sequence[HashRange]) -> list[float]:
    """Return the run's heat in each part. The parts cover the run's range, in order."""
    loads = [0.0] * len(parts)
    ends = [part.end for part in parts]
    for segment in run:
        segment_range = segment.hash_range
        heat = _heat(context, segment)
        first_part = bisect_left(ends, segment_range.start)
        last_part = bisect_left(ends, segment_range.end)
        for index in range(first_part, last_part + 1):
            share = estimate_share(parts[index], segment_range, heat)
            loads[index] += context.heat[segment.segment_id] * share
    return loads


# Split

AT_MAX_SEGMENTS = "at-max-segments"
BELOW_SPLIT_RATE_FLOOR = "below-split-rate-floor"
MAX_SETTLE_PERIODS = 4
"""If consumers keep joining, a split for the earlier ones waits this many times `consumerSettleSeconds`."""


def propose_minimum_splits(context: EvaluationContext) -> list[Proposal]:
    """Propose growing to `minSegments`, or to the open window's minimum if that is higher."""
    policy = context.policy
    active_count = len(context.active)
    min_segments = policy.min_segments if policy.split_to_min_segments else 0
    rule = MINIMUM_RULE
    detail = ""
    if context.window and context.window.schedule.min_segments >= min_segments:
        schedule = context.window.schedule
        min_segments = schedule.min_segments
        rule = SCHEDULE_RULE
        detail = schedule.label

    margin = Margin(rule, "segments", (), active_count, min_segments, detail)
    return _grow_evenly(context, min_segments, margin)


def _grow_evenly(context: EvaluationContext, segment_count: int, margin: Margin) -> list[Proposal]:
    """Propose splitting the widest segments until the topic has `segment_count`.

    These splits ignore the cooldown. It exists to let the load measurements settle, and they use none.
    """
    active = context.active
    if len(active) >= segment_count:
        return []

    child_counts = _count_even_children(active, segment_count)
    proposals = []
    for segment, child_count in zip(active, child_counts, strict=True):
        if child_count > 1:
            cuts = _cut_towards(segment.hash_range, child_count, context.policy.max_split_children)
            split = Split(segment.segment_id, () if context.snapshot.halves_only else cuts)
            proposals.append(Proposal(margin.rule, split, replace(margin, segment_ids=split.segment_ids)))
    return proposals


def _count_even_children(segments: Sequence[Segment], segment_count: int) -> list[int]:
    """Return how many children each segment needs for a total of `segment_count`. 1 means no split."""
    child_counts = [1] * len(segments)
    widest_first = [(-float(segment.hash_range.size), index) for index, segment in enumerate(segments)]
    heapify(widest_first)

    # Each further child goes to the segment whose children are the widest so far.
    for _ in range(segment_count - len(segments)):
        _, index = heappop(widest_first)
        child_counts[index] += 1
        child_size = segments[index].hash_range.size / child_counts[index]
        heappush(widest_first, (-child_size, index))
    return child_counts


def _cut_towards(hashes: HashRange, part_count: int, max_children: int) -> tuple[int, ...]:
    """Return the cuts of the next split on the way to `part_count` equal parts.

    If one split is not enough, it cuts only at boundaries of the final parts, so that the result is even.
    For example, with 5 parts and at most 2 children, the children get 2/5 and 3/5 of the range.
    """
    children = min(part_count, max_children)
    first_parts = (child * part_count // children for child in range(1, children))
    return tuple(hashes.start + hashes.size * first_part // part_count for first_part in first_parts)


def propose_consumer_splits(context: EvaluationContext) -> list[Proposal]:
    """Propose splitting the busiest segments until there is one segment per consumer."""
    margin = consumer_margin(context)
    if margin is None or margin.current <= margin.threshold:
        return []
    if context.policy.consumer_settle_seconds and len(context.active) < context.policy.max_segments:
        return _propose_settled_splits(context, margin)

    def busiest_first(segment: Segment) -> tuple[bool, float, int]:
        record = context.records.get(segment.segment_id)
        rate = record.rates.msg_rate_in if record else 0.0
        is_backing_off = any(context.backoff_guards(CONSUMER_RULE, KINDS[Split], (segment.segment_id,)))
        return is_backing_off, -rate, segment.segment_id

    missing_segments = int(margin.current - margin.threshold)
    desired: list[tuple[Segment, int, Margin]] = []
    for segment in sorted(_splittable(context.active), key=busiest_first):
        if missing_segments <= 0:
            break
        children = min(missing_segments + 1, context.policy.max_split_children, segment.hash_range.size)
        desired.append((segment, children, margin))
        missing_segments -= children - 1

    proposals = _build_proposals(context, desired) or [_too_narrow(margin, context.active)]
    return with_split_guards(context, CONSUMER_RULE, proposals)


def _propose_settled_splits(context: EvaluationContext, margin: Margin) -> list[Proposal]:
    """Propose a segment for each consumer that has stayed, once its subscription has stopped growing."""
    settle_seconds = context.policy.consumer_settle_seconds
    settle_ms = milliseconds(settle_seconds)
    active_count = len(context.active)

    settled_counts: list[tuple[int, str]] = []
    waits_until_ms: list[int] = []
    for name, count in context.consumers_to_split_for.items():
        if count <= active_count:
            continue

        # A consumer without a recorded time joined long ago.
        recorded_joins_ms = context.snapshot.joined_at_ms.get(name, ())
        joins_ms = [0] * (count - len(recorded_joins_ms)) + list(recorded_joins_ms)
        extra_joins_ms = joins_ms[active_count:]  # The consumers that have no segment of their own.

        until_ms = min(extra_joins_ms[-1] + settle_ms, extra_joins_ms[0] + MAX_SETTLE_PERIODS * settle_ms)
        if context.now_ms < until_ms:
            waits_until_ms.append(until_ms)
        else:
            settled_extras = bisect_right(extra_joins_ms, context.now_ms - settle_ms)
            settled_counts.append((active_count + settled_extras, name))

    if not settled_counts:
        guard = Guard(
            GuardCode.CONSUMERS_SETTLING,
            CONSUMER_RULE,
            threshold=settle_seconds,
            next_eligible_at_ms=min(waits_until_ms),
        )
        return [Proposal(CONSUMER_RULE, None, margin, (guard,))]

    count, name = max(settled_counts)
    segment_count = min(count, context.policy.max_segments)
    return _grow_evenly(context, segment_count, replace(margin, current=count, detail=name))


def propose_load_splits(context: EvaluationContext) -> list[Proposal]:
    """Propose splitting overloaded segments, the most overloaded first."""
    isolating_splits = dict(propose_isolating_splits(context))
    hot = [
        segment
        for segment in context.known
        if context.scores[segment.segment_id] > 1 or segment.segment_id in isolating_splits
    ]
    if all(_is_one_key(context, segment) for segment in hot):
        return []

    # This split starts the cooldown, so the segments that will be overloaded before it ends split too.
    hot_ids = set(get_ids(hot))
    hot += [
        segment
        for segment in context.known
        if segment.segment_id not in hot_ids and _will_be_hot(context, segment)
    ]
    hot = [segment for segment in hot if not _is_one_key(context, segment)]
    hot.sort(key=lambda segment: (-context.scores[segment.segment_id], segment.segment_id))

    splittable = list(_splittable(hot))
    margin = load_margin(context, (splittable or hot)[0])
    if not splittable:
        return with_split_guards(context, margin.rule, [_too_narrow(margin, hot)])

    proposals = []
    without_dominant_key = []
    for segment in splittable:
        if segment.segment_id in isolating_splits:
            proposals.append(isolating_splits[segment.segment_id])
        else:
            without_dominant_key.append(segment)

    allocations = _allocate_children(context, without_dominant_key)
    desired = [(segment, children, load_margin(context, segment)) for segment, children in allocations]
    proposals += _build_proposals(context, desired)
    return with_split_guards(context, margin.rule, proposals)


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
    score = ratio(demand, context.split_limits)
    desired = ceil(min(score / context.policy.split_target_share, segment.hash_range.size))
    return max(2, min(desired, context.policy.max_split_children))


def _allocate_children(context: EvaluationContext, hot: Sequence[Segment]) -> list[tuple[Segment, int]]:
    """Divide the remaining segment budget among hot segments and return their child counts.

    If the budget is too small, repeatedly add a child to the segment with the highest load per child.
    Segments that receive no share of the budget are listed last.
    """
    headroom = context.policy.max_segments - len(context.active)
    desired_children = {segment.segment_id: _child_count(context, segment) for segment in hot}
    added_segments = sum(desired_children.values()) - len(hot)
    if len(hot) == 1 or added_segments <= headroom:
        return [(segment, desired_children[segment.segment_id]) for segment in hot]

    allocated = dict.fromkeys(desired_children, 1)
    fullest = [(-context.scores[segment_id], segment_id) for segment_id in desired_children]
    heapify(fullest)
    while fullest and headroom > 0:
        _, segment_id = heappop(fullest)
        if allocated[segment_id] < desired_children[segment_id]:
            headroom -= 1
            allocated[segment_id] += 1
            score_per_child = context.scores[segment_id] / allocated[segment_id]
            heappush(fullest, (-score_per_child, segment_id))

    unsplit_last = sorted(hot, key=lambda segment: allocated[segment.segment_id] == 1)
    return [(segment, allocated[segment.segment_id]) for segment in unsplit_last]


def _build_proposals(
    context: EvaluationContext, desired: Iterable[tuple[Segment, int, Margin]]
) -> list[Proposal]:
    """Build a split proposal for each segment, reducing child counts to respect `maxSegments`."""
    headroom = context.policy.max_segments - len(context.active)
    proposals = []
    for segment, children, margin in desired:
        # Even without headroom there is a proposal, so that the decision can show the guard that blocks it.
        max_children = max(headroom, 1) + 1
        children = min(max(children, 2), max_children)
        headroom -= children - 1

        cuts, detail = choose_cuts(context, segment, children)
        segment_margin = replace(margin, segment_ids=(segment.segment_id,), detail=margin.detail or detail)
        proposals.append(Proposal(margin.rule, Split(segment.segment_id, cuts), segment_margin))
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
    policy = context.policy
    active_count = len(context.active)
    if active_count >= policy.max_segments:
        yield Guard(GuardCode.MAX_SEGMENTS, rule, current=active_count, threshold=policy.max_segments)

    yield from context.cooldown(
        GuardCode.SPLIT_COOLDOWN, rule, context.snapshot.last_split_at_ms, policy.split_cooldown_seconds
    )


def consumer_margin(context: EvaluationContext) -> Margin | None:
    """Compare the largest STREAM subscription with the number of active segments."""
    counts = context.consumers_to_split_for
    largest = min(counts, key=lambda name: (-counts[name], name), default="")
    if not largest:
        return None
    return Margin(CONSUMER_RULE, "consumers", (), counts[largest], len(context.active), largest)


def load_margin(context: EvaluationContext, segment: Segment) -> Margin:
    """Compare a segment's hottest metric with its split threshold."""
    index = context.hottest_metric(segment.segment_id)
    rate = context.demand[segment.segment_id][index]
    limit = context.split_limits[index]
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
    reason = _rebucket_reason(context)
    consumers = context.bucket_consumer_count
    capacity = sum(segment.bucket_count for segment in context.active)
    if reason is None or consumers <= max(len(context.active), capacity):
        return []

    target = _choose_bucket_count(context, consumers)
    below_target = sorted(segment.segment_id for segment in context.active if segment.bucket_count < target)
    if not below_target:
        return []

    ids = _without_backoff(context, reason, below_target) or below_target
    margin = Margin(reason, "consumers", tuple(ids), consumers, capacity)
    guards = context.cooldown(
        GuardCode.REBUCKET_COOLDOWN,
        reason,
        context.snapshot.last_rebucket_at_ms,
        context.policy.rebucket_cooldown_seconds,
    )
    return [Proposal(reason, Rebucket(tuple(ids), target), margin, tuple(guards))]


def _choose_bucket_count(context: EvaluationContext, consumers: int) -> int:
    """Return the buckets per segment that these consumers need, within the limits per segment and topic."""
    consumers_per_segment = _divide_up(consumers, len(context.active))
    bucket_count = min(_next_power_of_two(consumers_per_segment), context.snapshot.max_buckets)

    while bucket_count > 1:
        topic_buckets = sum(max(segment.bucket_count, bucket_count) for segment in context.active)
        if topic_buckets <= MAX_BUCKETS_PER_TOPIC:
            break
        bucket_count //= 2
    return bucket_count


def _without_backoff(context: EvaluationContext, rule: str, ids: list[int]) -> list[int]:
    """Exclude segments that are backing off, so that they do not delay the others."""
    return [
        segment_id
        for segment_id in ids
        if not any(context.backoff_guards(rule, KINDS[Rebucket], (segment_id,)))
    ]


def _next_power_of_two(number: int) -> int:
    return 1 << (number - 1).bit_length()
