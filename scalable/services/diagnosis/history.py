"""Record and list the problems that have ended, and list the changes that may explain them."""

from collections.abc import Collection
from typing import NamedTuple

from scalable.domain.access import Permission, Subject
from scalable.domain.annotations import describe_layout_change
from scalable.domain.configuration import descriptions
from scalable.domain.configuration.descriptions import Change
from scalable.domain.diagnosis.history import RECURRENCE_MS, RETENTION_MS, EndedProblem, join_recurrences
from scalable.domain.diagnosis.problems import Problem, ProblemFilter, ProblemKind
from scalable.domain.names import TopicName
from scalable.domain.stats import TimeRange
from scalable.metadata import access, audit, moves, operations
from scalable.metadata.access import TopicSelector
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.diagnosis import history
from scalable.metadata.diagnosis import problems as diagnosis
from scalable.metadata.diagnosis.history import HistoryFilter
from scalable.metadata.diagnosis.problems import Audience
from scalable.metadata.operations import OperationRecord
from scalable.services.access import authorization
from scalable.services.diagnosis.reports import find_audience

MAX_ENTRIES = 100_000


def record_ends(problems: Collection[Problem], *, now_ms: int) -> None:
    """Add the periods that these problems have just ended. The caller holds the lock of the problems."""
    if not problems:
        return

    ended = [EndedProblem.at(problem, now_ms=now_ms) for problem in problems]
    recent = history.read_ended_between(now_ms - RECURRENCE_MS, now_ms)
    history.write(join_recurrences(ended, recent))


def delete_expired() -> None:
    history.delete_old(before_ms=milliseconds(database_now()) - RETENTION_MS, keep=MAX_ENTRIES)


def list_ended_problems(
    *,
    subject: Subject,
    selector: TopicSelector,
    window: TimeRange,
    kind: ProblemKind | None,
    subscription: str,
    words: tuple[str, ...],
    limit: int,
    offset: int,
) -> tuple[list[EndedProblem], int]:
    """Return a page of the ended problems that the subject can see, and the number of matches."""
    from_ms, to_ms = window.resolve(milliseconds(database_now()))
    audience = find_audience(subject, selector)
    wanted = HistoryFilter(from_ms, to_ms, kind, subscription, words)
    with_services = authorization.has_permission(subject=subject, permission=Permission.METRICS)

    page = history.list_ended(audience, wanted, with_services=with_services, limit=limit, offset=offset)
    return page, history.count_ended(audience, wanted, with_services=with_services)


def list_topic_periods(
    name: TopicName, *, from_ms: int, to_ms: int, now_ms: int, limit: int
) -> list[EndedProblem]:
    """Return up to `limit` periods of the problems that a role with only this topic sees.

    The current problems come first, with periods that end now.
    """
    audience = Audience(TopicSelector(name, None, "").select(None), scopes=(), with_cluster=False)
    current = diagnosis.list_problems(audience, ProblemFilter(), limit=limit, offset=0)
    ended = history.list_ended(
        audience, HistoryFilter(from_ms, to_ms), with_services=False, limit=limit - len(current), offset=0
    )
    return [*(EndedProblem.at(problem, now_ms=now_ms) for problem in current), *ended]


# Changes


class Changes(NamedTuple):
    """Newest first. `is_truncated` is set if a limit has left out older ones."""

    items: list[Change]
    is_truncated: bool


def list_changes(*, subject: Subject, selector: TopicSelector, window: TimeRange, limit: int) -> Changes:
    """Return up to `limit` changes of each kind, so that a busy autoscaler hides no change of a setting."""
    from_ms, to_ms = window.resolve(milliseconds(database_now()))
    scopes = authorization.visible_scopes(subject=subject)
    topics = selector.select(scopes)
    is_everything = not (selector.topic or selector.namespace or selector.search)

    layouts = operations.list_succeeded(topics, from_ms=from_ms, to_ms=to_ms, limit=limit + 1)
    moved = moves.list_between(topics, from_ms=from_ms, to_ms=to_ms, limit=limit + 1)
    events = audit.list_resource_changes(
        topics,
        access.whole_namespaces(scopes).filter(pk__in=topics.values("namespace")),
        actions=list(descriptions.RESOURCE_ACTIONS),
        cluster_actions=list(descriptions.CLUSTER_ACTIONS) if subject.superuser and is_everything else [],
        from_ms=from_ms,
        to_ms=to_ms + 1,  # The log has microseconds.
        limit=limit + 1,
    )

    listed = [_describe_operation(operation) for operation in layouts[:limit]]
    listed += [
        Change(
            move.at_ms,
            "layout",
            "topic.move",
            name.path,
            None,
            move.describe(),
            actor=None,
            may_cause=descriptions.MOVE_MAY_CAUSE,
        )
        for name, move in moved[:limit]
    ]
    listed += [
        descriptions.describe_event(
            event.action,
            event.target,
            at_ms=event.at_ms,
            actor=event.actor,
            before=event.before,
            after=event.after,
            may_read_audit=subject.superuser,
        )
        for event in events[:limit]
    ]
    listed.sort(key=lambda change: change.at_ms, reverse=True)
    return Changes(listed, max(len(layouts), len(moved), len(events)) > limit)


def _describe_operation(operation: OperationRecord) -> Change:
    """Any role that sees a topic can read the actors of its operations."""
    kind = operation.kind.value
    plan = operation.plan
    return Change(
        at_ms=operation.created_at_ms,
        kind="layout",
        action=f"operation.{kind.lower()}",
        resource=operation.topic.path,
        subscription=None,
        text=describe_layout_change(kind, plan.parent_ids, plan.child_ids),
        actor=operation.actor,
        may_cause=descriptions.OPERATION_MAY_CAUSE,
    )
