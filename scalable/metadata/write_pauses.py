"""Queries for the pauses of a topic's writes."""

from collections.abc import Collection
from datetime import timedelta

from django.contrib.postgres.aggregates import ArrayAgg
from django.db.models import Q, QuerySet

from scalable.domain.diagnosis.problems import Resource
from scalable.domain.write_pauses import WritePause, WritePausePlan
from scalable.metadata import dependents
from scalable.metadata.clock import ClockTimestamp, milliseconds, optional_milliseconds, to_datetime
from scalable.metadata.dead_letters import IS_DEAD_LETTER_TOPIC
from scalable.metadata.pauses import dump_covered, load_covered
from scalable.models import ReplicationLink, ReplicationSource, Topic
from scalable.models import WritePause as PauseRow

MAX_WRITERS = 1_000
IS_IN_FORCE = Q(paused_until=None) | Q(paused_until__gt=ClockTimestamp())


def list_current(incarnation: int) -> list[WritePause]:
    """Return the pauses that have not reached their end, by role."""
    return [_to_pause(row) for row in _of_topic(incarnation).filter(IS_IN_FORCE).order_by("role")]


def list_paused_roles(incarnations: Collection[int]) -> dict[int, list[str]]:
    rows = PauseRow.objects.filter(IS_IN_FORCE, topic__in=incarnations).values_list("topic")
    return dict(rows.annotate(roles=ArrayAgg("role", order_by="role")))


def write(incarnation: int, pauses: Collection[WritePause]) -> None:
    """Store pauses of a locked topic, in place of those with the same roles."""
    rows = [
        PauseRow(
            topic_id=incarnation,
            role=pause.role,
            paused_at=to_datetime(pause.since_ms),
            paused_until=None if pause.until_ms is None else to_datetime(pause.until_ms),
            paused_by=pause.actor,
            reason=pause.reason,
            covered_pauses=dump_covered(pause.covered),
        )
        for pause in pauses
    ]
    PauseRow.objects.bulk_create(
        rows,
        update_conflicts=True,
        unique_fields=["topic", "role"],
        update_fields=["paused_at", "paused_until", "paused_by", "reason", "covered_pauses"],
    )


def delete(incarnation: int, roles: Collection[str]) -> None:
    _of_topic(incarnation).filter(role__in=roles).delete()


def lock_ended(*, limit: int) -> list[tuple[Resource, WritePause]]:
    """Lock and return pauses that have reached their end. Skip those that are locked."""
    ended = PauseRow.objects.filter(paused_until__lte=ClockTimestamp())
    return _list_with_topics(ended.select_for_update(skip_locked=True, of=["self"])[:limit])


def list_endless(*, older_than_ms: int) -> list[tuple[Resource, WritePause]]:
    started_before = ClockTimestamp() - timedelta(milliseconds=older_than_ms)
    return _list_with_topics(PauseRow.objects.filter(paused_until=None, paused_at__lte=started_before))


def read_plan(incarnation: int, roles: Collection[str]) -> WritePausePlan:
    topic = Topic.objects.filter(pk=incarnation)
    writers = dependents.list_writers(topic, roles=None, limit=MAX_WRITERS, sort="lastWrite", descending=True)
    return WritePausePlan(
        roles=roles,
        writers=sorted({role for writer in writers for role in writer.roles}),
        source_roles=set(ReplicationSource.objects.filter(topic=incarnation).values_list("role", flat=True)),
        has_dead_letters=topic.filter(IS_DEAD_LETTER_TOPIC).exists(),
        is_replicated=ReplicationLink.objects.filter(topic=incarnation).exists(),
    )


def _of_topic(incarnation: int) -> QuerySet[PauseRow]:
    return PauseRow.objects.filter(topic=incarnation)


def _list_with_topics(rows: QuerySet[PauseRow]) -> list[tuple[Resource, WritePause]]:
    pauses = []
    for row in rows.select_related("topic__namespace"):
        namespace = row.topic.namespace
        resource = Resource(namespace.tenant, namespace.name, row.topic.name, row.topic_id)
        pauses.append((resource, _to_pause(row)))
    return pauses


def _to_pause(row: PauseRow) -> WritePause:
    until_ms = optional_milliseconds(row.paused_until)
    covered = load_covered(row.covered_pauses)
    return WritePause(row.role, milliseconds(row.paused_at), until_ms, row.paused_by, row.reason, covered)
