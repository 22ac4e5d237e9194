"""Queries for the autoscaler's inputs and its decision log."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from django.db import connection
from django.db.models import Count, F, OuterRef, QuerySet, Subquery

from scalable.domain.autoscale.decision import BLOCKED_KEY_PATTERN, DecisionKind
from scalable.domain.autoscale.evaluate import Decision
from scalable.domain.names import TopicName
from scalable.metadata.clock import milliseconds, to_datetime
from scalable.models import Decision as DecisionRow
from scalable.models import Operation, Subscription, Topic

SYSTEM_TENANT = "system"
AUTOSCALER = "autoscaler"
"""The actor recorded on operations that the autoscaler requests."""
MAX_DECISIONS_PER_TOPIC = 1_000
"""The number of decisions retained per topic, including those that took no action."""

_TRIM = """
DELETE FROM scalable_decision AS old
 USING unnest(%s::bigint[]) AS written(topic_id)
 WHERE old.topic_id = written.topic_id
   AND (old.at, old.id) <= (
        SELECT at, id FROM scalable_decision AS kept
         WHERE kept.topic_id = written.topic_id ORDER BY at DESC, id DESC OFFSET %s LIMIT 1
   )
"""


@dataclass(frozen=True, slots=True)
class DecisionRecord:
    """A logged autoscaler decision. `action` is None if the layout was left unchanged."""

    decision_id: int
    at_ms: int
    action: str | None
    rule: str
    segment_ids: tuple[int, ...]
    explanation: Mapping[str, Any]
    operation_id: str | None

    def to_json(self) -> dict[str, Any]:
        """Serialize the decision for REST responses and WebSocket frames."""
        return {
            "id": self.decision_id,
            "atMs": self.at_ms,
            "action": self.action,
            "rule": self.rule,
            "segmentIds": list(self.segment_ids),
            "explanation": dict(self.explanation),
            "operationId": self.operation_id,
        }


@dataclass(frozen=True, slots=True)
class ConsumerCounts:
    """Consumer counts by subscription name. `sharing` is the key-shared subset of `assigned`."""

    assigned: dict[str, int] = field(default_factory=dict)
    sharing: dict[str, int] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class NewDecision:
    """A decision to log, with the operations it started and the requests that were rejected."""

    incarnation: int
    decision: Decision
    operation_ids: tuple[str, ...] = ()
    rejected: tuple[Mapping[str, Any], ...] = ()
    flaps: int = 0
    advisory: bool = False


def count_consumers(incarnations: Collection[int]) -> dict[int, ConsumerCounts]:
    """Count each topic's STREAM and CHECKPOINT consumers, including those in their grace period.

    QUEUE consumers share segments, so they affect scaling only through their traffic (PIP-483).
    """
    rows = Subscription.objects.filter(topic_id__in=incarnations).exclude(type="QUEUE")
    by_topic: dict[int, ConsumerCounts] = {}
    counted = rows.annotate(count=Count("consumers") + F("remote_consumers"))
    for topic_id, name, key_shared, count in counted.values_list("topic_id", "name", "key_shared", "count"):
        counts = by_topic.setdefault(topic_id, ConsumerCounts())
        counts.assigned[name] = count
        if key_shared:
            counts.sharing[name] = count
    return by_topic


def operations_in_flight(incarnations: Collection[int]) -> dict[int, int]:
    """Count unfinished operations per topic. Topics with none are omitted."""
    rows = Operation.objects.filter(topic_id__in=incarnations, outcome=None)
    return dict(rows.values_list("topic_id").annotate(count=Count("pk")))


def newest(
    name: TopicName, *, limit: int, offset: int = 0, before: int | None = None
) -> list[DecisionRecord]:
    """Return a topic's decisions, newest first. `before` is the last id of the previous page."""
    rows = DecisionRow.objects.filter(
        topic__namespace__tenant=name.tenant, topic__namespace__name=name.namespace, topic__name=name.name
    )
    if before is not None:
        rows = rows.filter(pk__lt=before)
    return [_to_record(row) for row in rows.order_by("-at", "-pk")[offset : offset + limit]]


def search(
    topics: QuerySet[Topic], *, kind: DecisionKind | None, latest: bool, from_ms: int, limit: int, offset: int
) -> list[tuple[TopicName, DecisionRecord]]:
    """Return the decisions of these topics, newest first. `latest` considers only the last of each topic."""
    ordered = DecisionRow.objects.order_by("-at", "-pk")
    if latest:
        if kind == "BLOCKED":  # Avoid a lookup in the log for every healthy topic.
            topics = topics.filter(evaluation__decision_key__regex=BLOCKED_KEY_PATTERN)
        last = Subquery(ordered.filter(topic=OuterRef("pk")).values("pk")[:1])
        rows = ordered.filter(pk__in=topics.values(decision_id=last))
    else:
        rows = ordered.filter(topic__in=topics)
    if kind == "BLOCKED":
        rows = rows.filter(explanation__key__regex=BLOCKED_KEY_PATTERN)
    elif kind:
        rows = rows.filter(action=kind)
    rows = rows.filter(at__gte=to_datetime(from_ms)).select_related("topic__namespace")
    return [
        (TopicName(row.topic.namespace.tenant, row.topic.namespace.name, row.topic.name), _to_record(row))
        for row in rows[offset : offset + limit]
    ]


def latest_by_topic(incarnations: Collection[int]) -> dict[int, DecisionRecord]:
    """Return the latest decision of each topic, keyed by incarnation."""
    rows = DecisionRow.objects.filter(topic_id__in=incarnations).order_by("topic_id", "-at", "-pk")
    return {row.topic_id: _to_record(row) for row in rows.distinct("topic_id")}


def insert_many(entries: Sequence[NewDecision]) -> None:
    """Log decisions and delete those beyond the retention limit. The caller must hold the topic locks."""
    DecisionRow.objects.bulk_create([_row(entry) for entry in entries])
    with connection.cursor() as cursor:
        cursor.execute(_TRIM, [[entry.incarnation for entry in entries], MAX_DECISIONS_PER_TOPIC])


def _row(entry: NewDecision) -> DecisionRow:
    decision = entry.decision
    outcome = {
        "operationIds": list(entry.operation_ids),
        "rejected": [dict(error) for error in entry.rejected],
        "flaps": entry.flaps,
    }
    if entry.advisory:
        outcome["advisory"] = True
    return DecisionRow(
        topic_id=entry.incarnation,
        at=to_datetime(decision.at_ms),
        action=decision.kind,
        rule=decision.rule,
        segment_ids=list(decision.segment_ids),
        explanation={**decision.explanation, **outcome},
        operation_id=entry.operation_ids[0] if entry.operation_ids else None,
    )


def _to_record(row: DecisionRow) -> DecisionRecord:
    return DecisionRecord(
        decision_id=row.pk,
        at_ms=milliseconds(row.at),
        action=row.action,
        rule=row.rule,
        segment_ids=tuple(row.segment_ids),
        explanation=row.explanation,
        operation_id=None if row.operation_id is None else str(row.operation_id),
    )
