"""Explain why the autoscaler does not split one particular segment.

A decision names only the guards that held back a proposed action. An operator also wants to know what
would hold back a segment that no rule proposes yet, such as the segment limit.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from scalable.domain.autoscale.decision import (
    KINDS,
    LOAD_RULES,
    Decision,
    Guard,
    GuardCode,
    Split,
)
from scalable.domain.autoscale.evaluate import decide
from scalable.domain.autoscale.sentences import VERBS, describe_guard
from scalable.domain.autoscale.snapshot import EvaluationContext, Snapshot
from scalable.domain.autoscale.split import split_guards
from scalable.domain.segments import Segment

LOW_LOAD = "Its load is below the split thresholds."
NOT_ITS_TURN = "Other segments change first."
STOPPING_GUARDS = frozenset(
    {GuardCode.DISABLED, GuardCode.POLICY_INVALID, GuardCode.OBSERVE_ONLY, GuardCode.CLUSTER_STALE}
)
"""While one of these applies, the other obstacles do not matter."""


@dataclass(frozen=True, slots=True)
class Obstacle:
    """Something that prevents a split. `until_ms` is set if it ends by itself."""

    text: str
    guard: GuardCode | None = None
    until_ms: int | None = None


def find_split_obstacles(snapshot: Snapshot, segment: Segment, now_ms: int) -> list[Obstacle]:
    """Return what prevents the split of an active segment, or nothing if the autoscaler splits it now."""
    decision = decide(snapshot, now_ms)
    splitting = {action.segment_id for action in decision.actions if isinstance(action, Split)}
    if segment.segment_id in splitting:
        return []

    stopping = [guard for guard in decision.held_by if guard.code in STOPPING_GUARDS]
    if stopping:
        return [_to_obstacle(guard) for guard in stopping]

    context = EvaluationContext(snapshot, now_ms)
    held_by = list(_split_guards_of(decision, segment))
    guards = {guard.code: guard for guard in (*held_by, *_standing_guards(context, segment))}
    obstacles = [_to_obstacle(guard) for guard in guards.values()]

    # A guard that names the segment shows that a rule wants to split it, whatever its rates are.
    is_proposed = any(guard.segment_ids for guard in held_by)
    score = context.scores.get(segment.segment_id)
    if score is not None and score <= 1 and not is_proposed:
        obstacles.insert(0, Obstacle(LOW_LOAD))
    return obstacles or [Obstacle(NOT_ITS_TURN)]


def _split_guards_of(decision: Decision, segment: Segment) -> Iterator[Guard]:
    """Yield the decision's guards that hold back a split of this segment, or of any segment."""
    for guard in decision.held_by:
        # `_standing_guards` covers missing load, which a decision omits if it has an action.
        is_about_splits = guard.rule not in VERBS and guard.rule != LOAD_RULES
        if is_about_splits and (not guard.segment_ids or segment.segment_id in guard.segment_ids):
            yield guard


def _standing_guards(context: EvaluationContext, segment: Segment) -> Iterator[Guard]:
    """Yield the guards that apply whether or not a rule proposes the split."""
    own_id = (segment.segment_id,)
    if segment.hash_range.size == 1:
        yield Guard(GuardCode.SEGMENT_TOO_NARROW, LOAD_RULES, own_id)

    if not context.snapshot.load_known:
        yield Guard(GuardCode.LOAD_UNKNOWN, LOAD_RULES)
    elif segment.segment_id not in context.scores:
        yield Guard(GuardCode.SEGMENT_LOAD_UNKNOWN, LOAD_RULES, own_id)

    yield from split_guards(context, LOAD_RULES)
    yield from context.backoff_guards(LOAD_RULES, KINDS[Split], own_id)


def _to_obstacle(guard: Guard) -> Obstacle:
    return Obstacle(describe_guard(guard.to_json()), guard.code, guard.next_eligible_at_ms)
