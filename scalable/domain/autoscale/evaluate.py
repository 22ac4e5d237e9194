"""Compute an autoscaling decision from a topic snapshot and the current time (PIP-483).

Growing to a minimum segment count takes precedence over both passes of PIP-483.

The split pass runs first. It fires if there are more stream consumers than segments, or otherwise if a
segment exceeds a split threshold or uses up its node. The merge pass runs if no split fires, even if one was
only blocked. Ties go to the lowest segment ID, or for merges to the lowest range start.

PIP-483 takes one action per evaluation. `maxActionsPerTick` allows several, on disjoint segments.
"""

from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import lru_cache

from scalable.domain.autoscale.decision import (
    ALL_RULES,
    KINDS,
    LOAD_RULES,
    STEADY,
    Action,
    Decision,
    Guard,
    GuardCode,
    Margin,
    Merge,
    Proposal,
    Rebucket,
    Split,
)
from scalable.domain.autoscale.merge import (
    cold_margin,
    coldest_pair,
    propose_capacity_merges,
    propose_cold_merges,
)
from scalable.domain.autoscale.nodes import node_margin, propose_node_splits
from scalable.domain.autoscale.policy import AutoScalePolicy, violations
from scalable.domain.autoscale.snapshot import EvaluationContext, Snapshot, get_ids
from scalable.domain.autoscale.split import (
    consumer_margin,
    load_margin,
    propose_consumer_splits,
    propose_load_splits,
    propose_minimum_splits,
    propose_rebucket,
    report_hot_keys,
    should_split_for_consumers,
)
from scalable.domain.stats import LAGGING_MS

__all__ = ["Decision", "Merge", "Rebucket", "Snapshot", "Split", "decide"]


def decide(snapshot: Snapshot, now_ms: int) -> Decision:
    """Decide which segments to split, merge or rebucket. An invalid policy yields a guard, not an error."""
    problems = _violations(snapshot.policy)
    context = EvaluationContext(snapshot, now_ms)
    if snapshot.suspended_by:
        return _blocked_decision(context, Guard(snapshot.suspended_by, ALL_RULES))
    if problems:
        guard = Guard(GuardCode.POLICY_INVALID, ALL_RULES, detail="; ".join(problems))
        return _blocked_decision(context, guard)

    topic_guards = tuple(_topic_guards(context))
    blocked: list[Proposal] = []
    for candidates in _passes(context):
        proposals = [_apply_backoff(context, proposal) for proposal in candidates]
        firing = [proposal for proposal in proposals if proposal.action and not proposal.guards]
        if firing and not topic_guards:
            return _action_decision(context, _apply_limits(context, firing), blocked)
        # Only the best proposal of each rule explains why the rule did not act.
        blocked += proposals[:1]

    return _no_action_decision(context, topic_guards, blocked)


@lru_cache(maxsize=256)
def _violations(policy: AutoScalePolicy) -> tuple[str, ...]:
    return tuple(violations(policy))


def _passes(context: EvaluationContext) -> Iterator[list[Proposal]]:
    """Lazily yield the proposals of each rule in priority order."""
    yield propose_minimum_splits(context)
    consumer_splits = propose_consumer_splits(context) if should_split_for_consumers(context) else []
    yield consumer_splits
    yield propose_rebucket(context)

    # PIP-483 lets a pending split for consumers go first, but an overload cannot wait for them to settle.
    if not consumer_splits or context.policy.consumer_settle_seconds:
        yield report_hot_keys(context)
        load_splits = propose_load_splits(context)
        yield load_splits
        if context.policy.merge_at_max_segments and _blocked_only_by_max_segments(load_splits):
            yield _wait_for_lag(context, propose_capacity_merges(context, load_splits))

    yield propose_node_splits(context)
    yield _wait_for_lag(context, propose_cold_merges(context))


def _wait_for_lag(context: EvaluationContext, merges: list[Proposal]) -> list[Proposal]:
    """Block merges while consumers are behind, because a merge reduces their parallelism."""
    lag_seconds = context.snapshot.lagging
    if not (context.policy.merge_waits_for_lag and lag_seconds and merges):
        return merges

    slowest = max(sorted(lag_seconds), key=lambda subscription: lag_seconds[subscription])
    guard = Guard(
        GuardCode.SUBSCRIPTION_LAGGING,
        merges[0].rule,
        current=lag_seconds[slowest],
        threshold=LAGGING_MS / 1000,
        detail=slowest,
    )
    return [replace(merge, guards=(*merge.guards, guard)) for merge in merges]


def _blocked_only_by_max_segments(proposals: list[Proposal]) -> bool:
    """Return whether `maxSegments` is the only guard that blocks the proposed splits."""
    codes = {guard.code for guard in _guards(proposals)}
    return codes == {GuardCode.MAX_SEGMENTS} and all(proposal.action for proposal in proposals)


def _apply_backoff(context: EvaluationContext, proposal: Proposal) -> Proposal:
    """Block a proposal whose operation recently failed, so that the next proposal can run instead."""
    if proposal.action is None:
        return proposal

    kind = KINDS[type(proposal.action)]
    backoff_guards = context.backoff_guards(proposal.rule, kind, proposal.action.segment_ids)
    existing_codes = {guard.code for guard in proposal.guards}
    new_guards = [guard for guard in backoff_guards if guard.code not in existing_codes]
    if not new_guards:
        return proposal
    return replace(proposal, guards=(*proposal.guards, *new_guards))


def _guards(proposals: list[Proposal]) -> Iterator[Guard]:
    return (guard for proposal in proposals for guard in proposal.guards)


def _apply_limits(context: EvaluationContext, proposals: list[Proposal]) -> list[Proposal]:
    """Keep the proposals that fit within `maxActionsPerTick` and `maxSegments`.

    If every split has too many children for that, the first split gets only two.
    """
    headroom = context.policy.max_segments - len(context.active)
    fitting: list[Proposal] = []
    for proposal in proposals[: context.policy.max_actions_per_tick]:
        added_segments = _count_added_segments(proposal.action)
        if added_segments > max(headroom, 0):
            continue
        headroom -= added_segments
        fitting.append(proposal)

    return fitting or [_as_two_way_split(proposals[0])]


def _count_added_segments(action: Action | None) -> int:
    return max(1, len(action.cuts)) if isinstance(action, Split) else 0


def _as_two_way_split(proposal: Proposal) -> Proposal:
    """Reduce a multi-way split to its middle cut."""
    if not isinstance(proposal.action, Split):
        return proposal
    middle = proposal.action.cuts[len(proposal.action.cuts) // 2]
    return Proposal(proposal.rule, Split(proposal.action.segment_id, (middle,)), proposal.margin)


def _blocked_decision(context: EvaluationContext, guard: Guard) -> Decision:
    return Decision(
        rule=guard.code.value, at_ms=context.now_ms, epoch=context.snapshot.layout.epoch, held_by=(guard,)
    )


def _action_decision(
    context: EvaluationContext, proposals: list[Proposal], blocked: list[Proposal]
) -> Decision:
    return Decision(
        actions=tuple(proposal.action for proposal in proposals if proposal.action),
        rule=proposals[0].rule,
        at_ms=context.now_ms,
        epoch=context.snapshot.layout.epoch,
        fired_by=tuple(proposal.margin for proposal in proposals),
        held_by=tuple(_guards(blocked)),
        margins=tuple(_margins(context)),
    )


def _no_action_decision(
    context: EvaluationContext, topic_guards: tuple[Guard, ...], proposals: list[Proposal]
) -> Decision:
    held_by = (*topic_guards, *_guards(proposals), *_load_guards(context))
    # The guards of the whole topic have no expiry, so no proposal becomes eligible while one applies.
    expiries = () if topic_guards else (proposal.next_eligible_at_ms for proposal in proposals)
    next_eligible_at_ms = min((at_ms for at_ms in expiries if at_ms is not None), default=None)

    return Decision(
        rule=held_by[0].code.value if held_by else STEADY,
        at_ms=context.now_ms,
        epoch=context.snapshot.layout.epoch,
        held_by=held_by,
        margins=tuple(_margins(context)),
        next_eligible_at_ms=next_eligible_at_ms,
    )


def _topic_guards(context: EvaluationContext) -> Iterator[Guard]:
    if not context.policy.enabled:
        yield Guard(GuardCode.DISABLED, ALL_RULES)
    running = context.snapshot.operations_in_flight
    if running:
        yield Guard(GuardCode.OPERATION_IN_FLIGHT, ALL_RULES, current=running, threshold=0)


def _load_guards(context: EvaluationContext) -> Iterator[Guard]:
    if not context.snapshot.load_known:
        yield Guard(
            GuardCode.LOAD_UNKNOWN,
            LOAD_RULES,
            detail=_describe_outage(context.snapshot.load_unknown_since_ms),
        )
        return

    ids_without_load = tuple(sorted(set(get_ids(context.active)) - set(get_ids(context.known))))
    if ids_without_load:
        yield Guard(GuardCode.SEGMENT_LOAD_UNKNOWN, LOAD_RULES, ids_without_load)

    if context.policy.look_ahead_seconds:
        ids_without_trend = tuple(sorted(set(get_ids(context.known)) - set(context.snapshot.trends)))
        if ids_without_trend:
            yield Guard(GuardCode.TREND_UNKNOWN, LOAD_RULES, ids_without_trend)


def _describe_outage(since_ms: int | None) -> str:
    if since_ms is None:
        return "no load pipeline has reported yet"
    timestamp = datetime(1970, 1, 1, tzinfo=UTC) + timedelta(milliseconds=since_ms)
    return f"since {timestamp.isoformat(timespec='seconds')}"


def _margins(context: EvaluationContext) -> Iterator[Margin]:
    """Yield how close the largest subscription, hottest segment and coldest pair are to their thresholds."""
    if consumers := consumer_margin(context):
        yield consumers

    if context.known:
        hottest = min(
            context.known, key=lambda segment: (-context.scores[segment.segment_id], segment.segment_id)
        )
        yield load_margin(context, hottest)

    if heaviest := node_margin(context):
        yield heaviest

    if coldest := coldest_pair(context):
        yield cold_margin(context, coldest)
