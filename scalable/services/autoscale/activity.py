"""Search the decisions and operations of the topics that a caller can look up."""

from scalable.domain.access import Subject
from scalable.domain.autoscale.decision import DecisionKind
from scalable.domain.names import TopicName
from scalable.domain.topics.operations import OperationStatus
from scalable.metadata.access.visibility import TopicSelector
from scalable.metadata.autoscale import decisions
from scalable.metadata.topics import operations
from scalable.services.access.authorization import visible_scopes


def search_decisions(
    *,
    subject: Subject,
    selector: TopicSelector,
    kind: DecisionKind | None,
    latest: bool,
    from_ms: int,
    limit: int,
    offset: int,
) -> list[tuple[TopicName, decisions.DecisionRecord]]:
    """Return a page of decisions, newest first. `latest` considers only each topic's latest decision."""
    topics = selector.select(visible_scopes(subject=subject))
    return decisions.search(topics, kind=kind, latest=latest, from_ms=from_ms, limit=limit, offset=offset)


def search_operations(
    *, subject: Subject, selector: TopicSelector, status: OperationStatus | None, limit: int, offset: int
) -> list[operations.OperationRecord]:
    """Return a page of operations, newest first."""
    topics = selector.select(visible_scopes(subject=subject))
    return operations.search(topics, status=status, limit=limit, offset=offset)
