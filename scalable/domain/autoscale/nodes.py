"""The autoscaler's rule for a topic that uses up a node.

Segments are placed on nodes by the layout alone, so the rule can compute where the children of a split would
land. It tries each number of children, and splits only if that spreads the topic onto a node with room.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import count
from typing import NamedTuple

from scalable.domain.autoscale.decision import (
    NODE_METRIC,
    NODE_RULE,
    Guard,
    GuardCode,
    Margin,
    Proposal,
    Split,
)
from scalable.domain.autoscale.snapshot import EvaluationContext, get_ids
from scalable.domain.autoscale.split import choose_cuts, hottest_part, with_split_guards
from scalable.domain.load import estimate_share
from scalable.domain.segments import Segment, place_segments

FULL_LOAD_RATIO = 0.75
"""The load from which a node limits its clients. See `scalable.domain.usage.RecentWork`."""
ROOM_LOAD_RATIO = 0.5
"""The load up to which a node has room."""
MIN_GAIN = 0.15
"""The fraction by which a split must lower the topic's largest share of any node."""
MIN_MOVED_SHARE = 0.1
"""The fraction of a node that a split must move to nodes with room."""
TARGET_SHARE = 0.3
"""A full node hides the real demand. Aiming this low leaves room for three times the load."""
TOLERANCE = 0.05
"""More children must lower the topic's largest share by this fraction of a node."""


class _Plan(NamedTuple):
    """The splits of all hot segments, and the topic's share of each node after them."""

    splits: Sequence[Split]
    shares: Mapping[str, float]

    @property
    def peak(self) -> float:
        """The topic's largest share of any node."""
        return max(self.shares.values())


def node_margin(context: EvaluationContext) -> Margin | None:
    """Return the margin of the segment with the largest share of a node, if that exceeds the threshold."""
    heavy = _list_heavy(context)
    return _margin(context, heavy[0]) if heavy else None


def propose_node_splits(context: EvaluationContext) -> list[Proposal]:
    """Propose splitting the segments that exceed `splitNodeShareThreshold` on a full node."""
    heavy = _list_heavy(context)
    nodes = context.snapshot.nodes
    if not (heavy and nodes):
        return []

    placement = place_segments(
        context.active, nodes, seed=context.snapshot.incarnation, leader=context.snapshot.leader_url
    )
    full_nodes = {url for url, node in nodes.items() if (node.load_ratio or 0) >= FULL_LOAD_RATIO}
    hot = [segment for segment in heavy if placement[segment.segment_id] in full_nodes]
    if not hot:
        return []

    divisible = [segment for segment in hot if not _is_one_key(context, segment)]
    current = _Plan((), _add_by_node(context.node_shares, placement))
    if obstacle := _find_obstacle(context, divisible, current):
        return [_block(context, obstacle, divisible or hot)]

    divisible = divisible[: context.policy.max_actions_per_tick]
    plans = [plan for plan in _list_plans(context, divisible) if _helps(context, plan, current)]
    if not plans:
        return [_block(context, GuardCode.ALREADY_SPREAD, divisible)]

    headroom = context.policy.max_segments - len(context.active)
    allowed = [plan for plan in plans if _count_added(plan) <= headroom]
    if not allowed:
        margin = _margin(context, divisible[0])
        guard = Guard(GuardCode.MAX_SEGMENTS, NODE_RULE, (), len(context.active), context.policy.max_segments)
        return [Proposal(NODE_RULE, None, margin, (guard,))]

    # The plans have the fewest children first, so this takes the smallest plan that is good enough.
    max_peak = max(TARGET_SHARE, min(plan.peak for plan in allowed) + TOLERANCE)
    chosen = next(plan for plan in allowed if plan.peak <= max_peak)
    proposals = (
        Proposal(NODE_RULE, split, _margin(context, segment))
        for split, segment in zip(chosen.splits, divisible, strict=True)
    )
    return with_split_guards(context, NODE_RULE, proposals)


def _list_heavy(context: EvaluationContext) -> list[Segment]:
    """Return the segments above the threshold, largest share first.

    Segments without inbound messages are left out, because a split would not move their stored messages.
    """
    threshold = context.policy.split_node_share_threshold
    shares = context.node_shares
    heavy = (
        segment
        for segment in context.known
        if shares.get(segment.segment_id, 0) > threshold
        and context.records[segment.segment_id].rates.msg_rate_in
    )
    return sorted(heavy, key=lambda segment: (-shares[segment.segment_id], segment.segment_id))


def _find_obstacle(
    context: EvaluationContext, divisible: Sequence[Segment], current: _Plan
) -> GuardCode | None:
    nodes = context.snapshot.nodes
    if not divisible:
        return GuardCode.HOT_KEY
    if len(nodes) == 1:
        return GuardCode.SINGLE_NODE
    if not _list_with_room(context):
        return GuardCode.NODES_BUSY

    # Clients that cannot reach a segment's node use another one, which then does that segment's work.
    for url, share in current.shares.items():
        load_ratio = nodes[url].load_ratio
        if load_ratio is not None and share - load_ratio > MIN_MOVED_SHARE + share / 2:
            return GuardCode.NODE_BYPASSED

    # Without a histogram, the load could be that of one key.
    if not all(context.heat[segment.segment_id] for segment in divisible):
        return GuardCode.KEYS_UNKNOWN
    return None


def _is_one_key(context: EvaluationContext, segment: Segment) -> bool:
    return segment.hash_range.size == 1 or _hottest_share(context, segment) > 1 - MIN_GAIN


def _hottest_share(context: EvaluationContext, segment: Segment) -> float:
    """Return the fraction of a segment's messages that are in its hottest histogram bin."""
    total = context.heat[segment.segment_id]
    if not total:
        return 0.0
    _, hottest_rate = hottest_part(segment.hash_range, context.snapshot.heat[segment.segment_id])
    return hottest_rate / total


def _list_with_room(context: EvaluationContext) -> list[str]:
    return [
        url
        for url, node in context.snapshot.nodes.items()
        if node.load_ratio is not None and node.load_ratio <= ROOM_LOAD_RATIO and not node.is_saturated
    ]


def _list_plans(context: EvaluationContext, hot: Sequence[Segment]) -> Iterator[_Plan]:
    """Yield the candidates, with the fewest children first."""
    # Each child keeps half of the threshold, so that no two of them can merge while the load lasts.
    least_share = context.policy.split_node_share_threshold / 2
    max_children = {
        segment: min(
            max(2, int(context.node_shares[segment.segment_id] / least_share)),
            context.policy.max_split_children,
        )
        for segment in hot
    }

    for children in range(2, max(max_children.values()) + 1):
        splits = [_split(context, segment, min(children, max_children[segment])) for segment in hot]
        yield _Plan(splits, _predict_shares(context, splits))


def _split(context: EvaluationContext, segment: Segment, children: int) -> Split:
    hashes = segment.hash_range
    if _hottest_share(context, segment) < context.policy.dominant_key_share:
        even_load_cuts, _ = choose_cuts(context, segment, children)
        return Split(segment.segment_id, even_load_cuts)

    # Nobody knows on which side of a cut through the bin its key would be, so cut around the bin.
    part, _ = hottest_part(hashes, context.snapshot.heat[segment.segment_id])
    cuts = [cut for cut in (part.start, part.end + 1) if hashes.start < cut <= hashes.end]
    return Split(segment.segment_id, tuple(cuts[: context.policy.max_split_children - 1]))


def _predict_shares(context: EvaluationContext, splits: Sequence[Split]) -> Mapping[str, float]:
    """Return the topic's share of each node after these splits."""
    segments = {segment.segment_id: segment for segment in context.active}
    shares = dict(context.node_shares)
    new_ids = count(context.snapshot.layout.next_segment_id)

    for split in splits:
        hashes = segments.pop(split.segment_id).hash_range
        share = shares.pop(split.segment_id)
        heat = context.snapshot.heat[split.segment_id]

        child_ranges = hashes.split_at(split.cuts) if split.cuts else hashes.midpoint_split()
        for child in child_ranges:
            child_id = next(new_ids)
            segments[child_id] = Segment(child_id, child)
            shares[child_id] = share * estimate_share(child, hashes, heat)

    placement = place_segments(
        segments.values(),
        context.snapshot.nodes,
        seed=context.snapshot.incarnation,
        leader=context.snapshot.leader_url,
    )
    return _add_by_node(shares, placement)


def _add_by_node(shares: Mapping[int, float], placement: Mapping[int, str]) -> Mapping[str, float]:
    totals: defaultdict[str, float] = defaultdict(float)
    for segment_id, share in shares.items():
        totals[placement[segment_id]] += share
    return dict(totals)


def _helps(context: EvaluationContext, plan: _Plan, current: _Plan) -> bool:
    moved_share = sum(
        plan.shares.get(url, 0) - current.shares.get(url, 0) for url in _list_with_room(context)
    )
    return moved_share >= MIN_MOVED_SHARE and plan.peak <= (1 - MIN_GAIN) * current.peak


def _count_added(plan: _Plan) -> int:
    return sum(max(1, len(split.cuts)) for split in plan.splits)


def _block(context: EvaluationContext, code: GuardCode, hot: Sequence[Segment]) -> Proposal:
    guard = Guard(code, NODE_RULE, tuple(sorted(get_ids(hot))))
    return Proposal(NODE_RULE, None, _margin(context, hot[0]), (guard,))


def _margin(context: EvaluationContext, segment: Segment) -> Margin:
    share = context.node_shares[segment.segment_id]
    threshold = context.policy.split_node_share_threshold
    return Margin(NODE_RULE, NODE_METRIC, (segment.segment_id,), share, threshold)
