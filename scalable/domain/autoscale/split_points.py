"""Choose split points: evenly spaced, balanced by load, or around a dominant key.

A key that carries most of the load of its segment or topic is isolated by repeated splits, until its
segment covers a single hash.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import accumulate

from scalable.domain.autoscale.decision import Margin, Proposal, Split
from scalable.domain.autoscale.snapshot import EvaluationContext, get_ids, metric_name, ratio, sum_rates
from scalable.domain.keyspace import HashRange
from scalable.domain.load.projection import estimate_share
from scalable.domain.topics.layout import Segment

DOMINANT_KEY_RULE = "dominant-key"
ISOLATION_FLOOR = 0.5
"""The fraction of a split threshold that a segment must exceed before its dominant key is isolated."""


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
    """Return whether the dominant-key rule would split the run again after a merge.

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
