"""The events and periods that explain a topic's charts."""

import json
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from operator import attrgetter
from typing import Literal, NamedTuple, Protocol

from scalable.domain.autoscale.decision import GuardCode
from scalable.domain.autoscale.policy import AutoScalePolicy
from scalable.domain.diagnosis.history import EndedProblem
from scalable.domain.keyspace import HashRange

Kind = Literal[
    "SPLIT",
    "MERGE",
    "REBUCKET",
    "MOVE",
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
        # Only the partitions of a migrated topic are parents with equal ranges.
        parent_ranges = {parent.hash_range for parent in parents}
        if len(parent_ranges) < len(parents):
            continue

        kind: Kind
        if len(parents) > 1:
            kind = "MERGE"
        elif len(children) > 1:
            kind = "SPLIT"
        else:
            kind = "REBUCKET"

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
    for change in changes:
        groups[change.kind, (change.from_ms - start_ms) // step_ms].append(change)

    for (kind, _), group in groups.items():
        if len(group) == 1:
            yield group[0]
        else:
            text = f"{len(group):,} {kind.lower()}s"
            yield Annotation(kind, group[0].from_ms, group[-1].from_ms, text, changes=len(group))


def _name(segment_ids: Sequence[int]) -> str:
    if len(segment_ids) > 2:
        return f"{len(segment_ids)} segments"
    return " and ".join(f"#{segment_id}" for segment_id in sorted(segment_ids))


def policy_changes(periods: Sequence[PolicyPeriod]) -> Iterator[Annotation]:
    """Describe each change of the effective policy, and the periods with autoscaling off."""
    for earlier, later in pairwise(periods):
        if changes := _describe_changed_fields(earlier.policy, later.policy):
            text = f"Policy changed: {', '.join(changes[:MAX_LISTED])}"
            if len(changes) > MAX_LISTED:
                text += f" and {len(changes) - MAX_LISTED} more"
            yield Annotation("POLICY", later.from_ms, None, text)

    for period in periods:
        if not period.policy.enabled:
            yield Annotation(
                "NO_AUTOSCALING", period.from_ms, period.to_ms, "No autoscaling: the policy turned it off"
            )


def _describe_changed_fields(before: AutoScalePolicy, after: AutoScalePolicy) -> list[str]:
    new_values = after.to_json()
    changes = []
    for name, old_value in before.to_json().items():
        new_value = new_values[name]
        if old_value == new_value:
            continue
        if isinstance(old_value, list):
            changes.append(name)
        else:
            changes.append(f"{name} from {json.dumps(old_value)} to {json.dumps(new_value)}")
    return changes


def scaling_windows(periods: Sequence[PolicyPeriod], from_ms: int, to_ms: int) -> Iterator[Annotation]:
    """Yield the open windows in a time range, each under the policy of its time."""
    for period in periods:
        if not period.policy.enabled:
            continue

        for schedule in period.policy.all_schedules:
            text = f"Scaling window “{schedule.label}”: at least {schedule.min_segments} segments"
            text += "".join(
                f", {count} consumers of {name}" for name, count in schedule.min_consumers.items()
            )
            for window in schedule.windows(max(from_ms, period.from_ms), min(to_ms, period.to_ms)):
                start_ms = max(window.start_ms, period.from_ms)
                end_ms = min(window.end_ms, period.to_ms)
                yield Annotation("WINDOW", start_ms, end_ms, text)


def outages(decisions: Sequence[tuple[int, str]], now_ms: int) -> Iterator[Annotation]:
    """Find the periods in which a guard held the autoscaler back, given each decision's time and key."""
    for (from_ms, key), (to_ms, _) in pairwise([*decisions, (now_ms, "")]):
        # See `Decision.key`, in which each guard has the form `code:rule:segments`.
        guards = key.split("|")[3:]
        codes = {guard.partition(":")[0] for guard in guards}
        if GuardCode.DISABLED in codes:
            continue

        outage_code = next((code for code in OUTAGES if code in codes), None)
        if outage_code:
            kind, text = OUTAGES[outage_code]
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
        if problem.subscription:
            owner = problem.subscription
        elif problem.topic:
            owner = ""
        else:
            owner = problem.path
        text = f"{problem.title} ({owner})" if owner else problem.title

        yield Annotation(
            kind, problem.started_at_ms, period.ended_at_ms, text, subscription=problem.subscription
        )


def select(annotations: Iterable[Annotation], from_ms: int, to_ms: int) -> list[Annotation]:
    """Join equal periods that touch, and return what lies in a time range, oldest first."""
    ordered = sorted(annotations, key=attrgetter("kind", "text", "from_ms"))

    joined: list[Annotation] = []
    for annotation in ordered:
        if joined and _continues(annotation, joined[-1]):
            previous = joined[-1]
            joined[-1] = previous._replace(to_ms=max(_end_ms(previous), _end_ms(annotation)))
        else:
            joined.append(annotation)

    in_range = [
        annotation for annotation in joined if annotation.from_ms <= to_ms and _end_ms(annotation) >= from_ms
    ]
    return sorted(in_range, key=attrgetter("from_ms"))


def _continues(annotation: Annotation, previous: Annotation) -> bool:
    """Return whether both are periods with the same meaning, and `annotation` starts within `previous`."""
    if not (annotation.to_ms and previous.to_ms):
        return False
    has_same_meaning = annotation.kind == previous.kind and annotation.text == previous.text
    return has_same_meaning and annotation.from_ms <= previous.to_ms


def _end_ms(annotation: Annotation) -> int:
    return annotation.to_ms or annotation.from_ms
