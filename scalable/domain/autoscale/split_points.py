"""Where a segment is cut: evenly, by where its load lies, or about a part of it that has most of the load.

A key with most of a segment's load, or of its topic's, is cut out until it is alone, and stays alone.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from itertools import accumulate

from scalable.domain.autoscale.decision import Margin, Split, Wish
from scalable.domain.autoscale.snapshot import View, added, metric_name, ratio
from scalable.domain.keyspace import HashRange
from scalable.domain.load.projection import share_of
from scalable.domain.topics.layout import Segment


def even_cuts(hash_range: HashRange, children: int) -> tuple[int, ...]:
    """Give the first hashes of the later ones of so many equally wide children; none for the midpoint."""
    children = min(children, hash_range.size)
    if children == 2:
        return ()
    return tuple(part.start for part in hash_range.parts(children)[1:])


def balanced_cuts(hash_range: HashRange, heat: Sequence[float], children: int) -> tuple[int, ...]:
    """Cut so that each child gets an equal part of the load.

    `heat` are rates of equally wide parts of the range; within a part load is taken to be even. Cuts that
    would fall on the same hash are one, so that there may be fewer children, but at least two.
    """
    sums = list(accumulate(heat, initial=0.0))
    wanted = (sums[-1] * number / children for number in range(1, children))
    width = hash_range.size / len(heat)
    places = (hash_range.start + round(_place(sums, share) * width) for share in wanted)
    lowest, highest = hash_range.start + 1, hash_range.end
    return tuple(sorted({min(max(place, lowest), highest) for place in places}))


def _place(sums: Sequence[float], wanted: float) -> float:
    """Give at how many parts from the start the load adds up to what is wanted."""
    for part in range(len(sums) - 1):
        if sums[part + 1] >= wanted and sums[part + 1] > sums[part]:
            return part + (wanted - sums[part]) / (sums[part + 1] - sums[part])
    return len(sums) - 1.0


def hottest_part(hash_range: HashRange, heat: Sequence[float]) -> tuple[HashRange, float]:
    """Give the hashes that share the hottest of the equally wide parts, and the load there.

    Where parts are narrower than a hash, a hash's load is that of the parts up to where it is counted.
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
    """Cut out a part of a range, and halve it: a hot key is in one of the halves, all else is free of it.

    With parts of a 32nd, three such steps get from the whole hash space to a single hash.
    """
    middle = part.start + (part.size + 1) // 2
    wanted = {part.start, middle, part.end + 1}
    return tuple(sorted(cut for cut in wanted if hash_range.start < cut <= hash_range.end))


DOMINANT_KEY_RULE = "dominant-key"
ISOLATION_FLOOR = 0.5
"""A key that dominates its topic is isolated once its segment is at this share of a split threshold."""


def isolating_wishes(view: View) -> Iterator[tuple[int, Wish]]:
    """Give the segments in which one part has most of the load, each with the split that isolates it.

    A part counts that has the policy's share of a hot segment, or of the whole topic.
    """
    if not view.policy.isolate_dominant_key:
        return
    for segment in view.known:
        score, heat = view.scores[segment.segment_id], _heat(view, segment)
        if segment.hash_range.size == 1 or score <= ISOLATION_FLOOR or sum(heat) <= 0:
            continue
        part, rate = hottest_part(segment.hash_range, heat)
        share = max(rate / sum(heat) if score > 1 else 0.0, rate / view.whole_heat)
        if share >= view.policy.dominant_key_share and part != segment.hash_range:
            split = Split(segment.segment_id, isolating_cuts(segment.hash_range, part))
            limit, ids = view.policy.dominant_key_share, (segment.segment_id,)
            margin = Margin(DOMINANT_KEY_RULE, metric_name(0), ids, share, limit, f"in {part.hex}")
            yield segment.segment_id, Wish(DOMINANT_KEY_RULE, split, margin)


def would_be_isolated(view: View, run: Sequence[Segment], at_ms: int | None = None) -> bool:
    """Tell whether neighbours would make a segment out of which the topic's dominant key is cut again.

    Now, or at an instant at which some peaks have passed.
    """
    share = view.policy.dominant_key_share
    whole = view.whole_heat if view.policy.isolate_dominant_key else 0.0
    if whole <= 0 or sum(view.heat[segment.segment_id] for segment in run) < share * whole:
        return False
    of = view.with_peak if at_ms is None else partial(view.with_peak_at, at_ms=at_ms)
    together = added(of(segment.segment_id) for segment in run)
    if ratio(together, view.split_limits) <= ISOLATION_FLOOR:
        return False
    union = HashRange(run[0].hash_range.start, run[-1].hash_range.end)
    parts = union.parts(min(max(len(_heat(view, segment)) for segment in run), union.size))
    return max(sum(_load_in(view, segment, part) for segment in run) for part in parts) >= share * whole


def _heat(view: View, segment: Segment) -> Sequence[float]:
    return view.snapshot.heat.get(segment.segment_id, ())


def _load_in(view: View, segment: Segment, part: HashRange) -> float:
    heat = _heat(view, segment)
    return sum(heat) * share_of(part, segment.hash_range, heat)
