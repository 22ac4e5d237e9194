"""The events and periods that explain a topic's charts. See docs/design/console.md."""

import json
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from typing import Literal, NamedTuple, Protocol

from scalable.domain.autoscale.decision import GuardCode
from scalable.domain.autoscale.policy import AutoScalePolicy
from scalable.domain.keyspace import HashRange
from scalable.domain.problem_history import EndedProblem

Kind = Literal[
    "SPLIT",
    "MERGE",
    "REBUCKET",
    "POLICY",
    "WINDOW",
    "NO_AUTOSCALING",
    "LIMITED_AUTOSCALING",
    "PROBLEM",
    "CRITICAL_PROBLEM",
]

MAX_LISTED = 3
MAX_LAYOUT_CHANGES = 360
GROUPS_PER_KIND = MAX_LAYOUT_CHANGES // 3
OUTAGES: dict[GuardCode, tuple[Kind, str]] = {
    GuardCode.POLICY_INVALID: ("NO_AUTOSCALING", "No autoscaling: the policy was invalid"),
    GuardCode.CLUSTER_STALE: ("NO_AUTOSCALING", "No autoscaling: the data from Pulsar was stale"),
    GuardCode.LOAD_UNKNOWN: (
        "LIMITED_AUTOSCALING",
        "No recent load report: only the other rules could scale",
    ),
    GuardCode.MAX_SEGMENTS: ("LIMITED_AUTOSCALING", "The segment limit prevented further splits"),
}


class Annotation(NamedTuple):
    """A period, or an instant if `to_ms` is None. A group of layout `changes` spans them."""

    kind: Kind
    from_ms: int
    to_ms: int | None
    text: str
    changes: int = 0
    subscription: str | None = None


class PolicyPeriod(NamedTuple):
    """The time for which one effective policy applied."""

    from_ms: int
    to_ms: int
    policy: AutoScalePolicy


class Parent(Protocol):
    """A retained or pruned segment."""

    @property
    def segment_id(self) -> int: ...
    @property
    def hash_range(self) -> HashRange: ...
    @property
    def child_ids(self) -> tuple[int, ...]: ...
    @property
    def sealed_at_ms(self) -> int: ...


def layout_changes(segments: Iterable[Parent]) -> Iterator[Annotation]:
    """Derive the changes from the segments, because an attached topic has no operations."""
    by_children = defaultdict(list)
    for segment in segments:
        if segment.child_ids:
            by_children[segment.child_ids].append(segment)

    for children, parents in by_children.items():
        if len({parent.hash_range for parent in parents}) < len(parents):  # A migration's partitions.
            continue
        kind: Kind = "MERGE" if len(parents) > 1 else "SPLIT" if len(children) > 1 else "REBUCKET"
        text = describe_layout_change(kind, [parent.segment_id for parent in parents], children)
        yield Annotation(kind, parents[0].sealed_at_ms, None, text)


def describe_layout_change(kind: str, parent_ids: Sequence[int], child_ids: Sequence[int]) -> str:
    return f"{kind.title()} {_name(parent_ids)} into {_name(child_ids)}"


def group_dense(changes: Sequence[Annotation]) -> Iterator[Annotation]:
    """If there are too many layout changes, join those of a kind that are close. They are in time order."""
    if len(changes) <= MAX_LAYOUT_CHANGES:
        yield from changes
        return

    start_ms = changes[0].from_ms
    step_ms = (changes[-1].from_ms - start_ms) // GROUPS_PER_KIND + 1
    groups = defaultdict(list)
    for each in changes:
        groups[each.kind, (each.from_ms - start_ms) // step_ms].append(each)

    for (kind, _), group in groups.items():
        first, count = group[0], len(group)
        text = f"{count:,} {kind.lower()}s"
        yield first if count == 1 else Annotation(kind, first.from_ms, group[-1].from_ms, text, count)


def _name(segment_ids: Sequence[int]) -> str:
    if len(segment_ids) > 2:
        return f"{len(segment_ids)} segments"
    return " and ".join(f"#{key}" for key in sorted(segment_ids))


def policy_changes(periods: Sequence[PolicyPeriod]) -> Iterator[Annotation]:
    """Describe each change of the effective policy, and the periods with autoscaling off."""
    for earlier, later in pairwise(periods):
        before, after = earlier.policy.to_json(), later.policy.to_json()
        changes = [
            name if isinstance(old, list) else f"{name} from {json.dumps(old)} to {json.dumps(after[name])}"
            for name, old in before.items()
            if old != after[name]
        ]
        if changes:
            more = f" and {len(changes) - MAX_LISTED} more" if len(changes) > MAX_LISTED else ""
            yield Annotation(
                "POLICY", later.from_ms, None, f"Policy changed: {', '.join(changes[:MAX_LISTED])}{more}"
            )

    for period in periods:
        if not period.policy.enabled:
            yield Annotation(
                "NO_AUTOSCALING", period.from_ms, period.to_ms, "No autoscaling: the policy turned it off"
            )


def scaling_windows(periods: Sequence[PolicyPeriod], from_ms: int, to_ms: int) -> Iterator[Annotation]:
    """Yield the open windows in a time range, each under the policy of its time."""
    for period in periods:
        for schedule in period.policy.all_schedules if period.policy.enabled else ():
            text = f"Scaling window “{schedule.label}”: at least {schedule.min_segments} segments"
            for window in schedule.windows(max(from_ms, period.from_ms), min(to_ms, period.to_ms)):
                start_ms, end_ms = max(window.start_ms, period.from_ms), min(window.end_ms, period.to_ms)
                yield Annotation("WINDOW", start_ms, end_ms, text)


def outages(decisions: Sequence[tuple[int, str]], now_ms: int) -> Iterator[Annotation]:
    """Find the periods in which a guard held the autoscaler back, given each decision's time and key."""
    for (from_ms, key), (to_ms, _) in pairwise([*decisions, (now_ms, "")]):
        guards = {part.partition(":")[0] for part in key.split("|")[3:]}
        outage = next((each for guard, each in OUTAGES.items() if guard in guards), None)
        if outage and GuardCode.DISABLED not in guards:
            kind, text = outage
            yield Annotation(kind, from_ms, to_ms, text)


def pauses(changes: Sequence[tuple[int, bool]], now_ms: int) -> Iterator[Annotation]:
    """Find the periods in which the autoscaler's task was paused, given the time of each pause and resume."""
    for (from_ms, is_paused), (to_ms, _) in pairwise([*changes, (now_ms, False)]):
        if is_paused:
            yield Annotation(
                "NO_AUTOSCALING", from_ms, to_ms, "No autoscaling: an operator paused the autoscaler"
            )


def problems(periods: Iterable[EndedProblem]) -> Iterator[Annotation]:
    for period in periods:
        problem = period.problem
        kind: Kind = "CRITICAL_PROBLEM" if problem.severity == "critical" else "PROBLEM"
        owner = problem.subscription or ("" if problem.topic else problem.path)
        text = f"{problem.title} ({owner})" if owner else problem.title
        yield Annotation(kind, problem.started_at_ms, period.ended_at_ms, text, 0, problem.subscription)


def select(annotations: Iterable[Annotation], from_ms: int, to_ms: int) -> list[Annotation]:
    """Join equal periods that touch, and return what lies in a time range, oldest first."""
    joined: list[Annotation] = []
    ordered = sorted(annotations, key=lambda each: (each.kind, each.text, each.from_ms))
    for each in ordered:
        last = joined[-1] if joined and (joined[-1].kind, joined[-1].text) == (each.kind, each.text) else None
        if last and last.to_ms and each.to_ms and each.from_ms <= last.to_ms:
            joined[-1] = last._replace(to_ms=max(last.to_ms, each.to_ms))
        else:
            joined.append(each)
    in_range = (each for each in joined if each.from_ms <= to_ms and (each.to_ms or each.from_ms) >= from_ms)
    return sorted(in_range, key=lambda each: each.from_ms)
