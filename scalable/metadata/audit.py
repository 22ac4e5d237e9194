"""Queries for the audit log."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Literal, NamedTuple

from django.db import connection
from django.db.models import Count, Exists, F, Func, Max, OuterRef, Q, QuerySet, TextField, Value
from django.db.models.expressions import RawSQL
from django.db.models.functions import Replace
from psycopg.types.json import Jsonb

from scalable.db import prepared
from scalable.domain.access import find_username
from scalable.domain.names import TOPIC_SCHEME, NamespaceName, TopicName
from scalable.domain.preconditions import MAX_RUNNING, Snapshot
from scalable.metadata.clock import milliseconds, to_datetime
from scalable.models import AuditEvent, Namespace, Topic
from scalable.models.audit import IS_CHANGE, IS_READ, TARGET_TOPIC

Json = Mapping[str, Any]
IndexedColumn = Literal["action", "outcome"]
"""Low-cardinality columns that are the first column of an index."""

MAX_ACTOR_CHARACTERS = 300
MAX_TARGET_BYTES = 2_048
"""An index entry can have about 2,700 bytes."""

# A loose index scan: one index lookup per distinct value, regardless of the number of rows.
_DISTINCT_VALUES = """
WITH RECURSIVE found(value) AS (
    (SELECT {column} FROM scalable_auditevent ORDER BY {column} LIMIT 1)
    UNION ALL
    SELECT (SELECT {column} FROM scalable_auditevent WHERE {column} > value ORDER BY {column} LIMIT 1)
      FROM found WHERE value IS NOT NULL
)
SELECT value FROM found WHERE value IS NOT NULL LIMIT %s
"""

_LOCK_READS = "SELECT pg_advisory_xact_lock('scalable_auditevent'::regclass::integer, hashtext(%s))"

_LOCK_TARGET = "SELECT pg_advisory_xact_lock(hashtextextended('audit target ' || %s::text, 0))"

_SNAPSHOT = "SELECT extract(epoch FROM now())::bigint, pg_current_snapshot()::text"
_NEXT_TRANSACTION = "pg_snapshot_xmax(pg_current_snapshot())::text::bigint"
_OWN_TRANSACTION = "coalesce(pg_current_xact_id_if_assigned()::text::bigint, 0)"

_INSERT = """
INSERT INTO scalable_auditevent
    (at, actor, action, target, before, after, request_id, outcome, address, token_id)
VALUES (clock_timestamp(), %s, %s, %s, %s, %s, %s, %s, %s, %s)
"""


@dataclass(frozen=True, slots=True)
class AuditRecord:
    """An audit event. If the action changed a value, `before` and `after` hold the old and the new one."""

    event_id: int
    at_ms: int
    actor: str
    action: str
    target: str
    before: Any
    after: Any
    request_id: str
    outcome: str
    address: str
    token_id: str
    actor_name: str | None = None


class Author(NamedTuple):
    """The credentials with which a change was made."""

    actor: str
    token_id: str


@dataclass(frozen=True, slots=True, kw_only=True)
class AuditFilter:
    """Search criteria for audit events. Empty fields match everything. `target` is a prefix or a role."""

    actor: str = ""
    action: str = ""
    target: str = ""
    outcome: str = ""
    from_ms: int | None = None
    to_ms: int | None = None
    before_id: int | None = None
    with_reads: bool = True


@dataclass(frozen=True, slots=True)
class ActorReads:
    """The events of one actor's reads of a topic."""

    actor: str
    events: int
    last_at_ms: int
    actor_name: str | None = None


def insert(
    *,
    actor: str,
    action: str,
    target: str,
    before: Json | None,
    after: Json | None,
    request_id: str,
    outcome: str,
    address: str = "",
    token_id: str = "",
) -> None:
    """Append an event, truncating its texts to fit their columns."""
    before_json = None if before is None else Jsonb(before)
    after_json = None if after is None else Jsonb(after)
    columns = [
        actor[:MAX_ACTOR_CHARACTERS],
        action[:64],
        _fit_target(target),
        before_json,
        after_json,
        request_id,
        outcome,
    ]
    prepared.defer(_INSERT, [*columns, address[:64], token_id[:64]])


def _fit_target(target: str) -> str:
    target = target.replace("\x00", "%00")  # PostgreSQL text cannot contain NUL.
    return target.encode(errors="replace")[:MAX_TARGET_BYTES].decode(errors="ignore")[:1024]


def page(criteria: AuditFilter, *, limit: int, offset: int = 0) -> list[AuditRecord]:
    """Return matching events, newest first."""
    rows = AuditEvent.objects.order_by("-id")
    exact_filters = {"actor": criteria.actor, "action": criteria.action, "outcome": criteria.outcome}
    for name, value in exact_filters.items():
        if value.strip():
            rows = rows.filter(**{f"{name}__in": _spellings(value)})

    if criteria.target.strip():
        rows = rows.filter(Q(*map(_match_target, _spellings(criteria.target)), _connector=Q.OR))

    if criteria.from_ms is not None:
        rows = rows.filter(at__gte=to_datetime(criteria.from_ms))
    if criteria.to_ms is not None:
        rows = rows.filter(at__lt=to_datetime(criteria.to_ms))
    if criteria.before_id is not None:
        rows = rows.filter(id__lt=criteria.before_id)
    if not criteria.with_reads:
        rows = rows.exclude(IS_READ)

    return [_to_record(row) for row in rows[offset : offset + limit]]


def _spellings(text: str) -> set[str]:
    """Spaces around a pasted text are a slip, unless they belong to an old name."""
    return {text, text.strip()}


def _match_target(text: str) -> Q:
    matches = Q() if "/" in text else _match_role(text)
    for prefix in (text, TOPIC_SCHEME + text):
        matches |= Q(target__startswith=prefix)
        if prefix.endswith("/"):  # Select a resource and its children, but not its siblings.
            matches |= Q(target=prefix[:-1])
    return matches


def _match_role(role: str) -> Q:
    """Select the events about a role's grants, tokens, mappings, tenants and user."""
    is_grant = Q(target=f"permissions/{role}") | Q(target__endswith=f"/permissions/{role}")
    matches = Q(is_grant, action__in=["grant.set", "grant.remove"])

    naming_values: list[tuple[Json, list[str]]] = [
        ({"role": role}, ["token.issue", "token.revoke", "mapping.set", "mapping.remove"]),
        ({"adminRoles": [role]}, ["tenant.create", "tenant.update", "tenant.delete"]),
    ]
    for values, actions in naming_values:
        matches |= Q(Q(before__contains=values) | Q(after__contains=values), action__in=actions)

    if username := find_username(role):
        matches |= Q(target=f"users/{username}")
    return matches


def list_changes(
    targets: Collection[str] | None, actions: Collection[str], *, from_ms: int, limit: int
) -> list[AuditRecord]:
    """Return the successful actions on exactly these targets, or on any, since a time, newest first."""
    rows = AuditEvent.objects.filter(action__in=actions, outcome="done")
    if targets is not None:
        rows = rows.filter(target__in=targets)
    return [_to_record(row) for row in rows.filter(at__gte=to_datetime(from_ms)).order_by("-id")[:limit]]


def take_snapshot() -> Snapshot:
    with connection.cursor() as cursor:
        cursor.execute(_SNAPSHOT)
        now_seconds, text = cursor.fetchone()

    _, next_id, running = text.split(":")
    running_ids = [int(running_id) for running_id in running.split(",") if running_id]
    if len(running_ids) > MAX_RUNNING:  # A snapshot that sees less is safe, and fits into a header.
        return Snapshot(now_seconds, running_ids[0])
    return Snapshot(now_seconds, int(next_id), tuple(running_ids))


def list_unseen(
    snapshot: Snapshot,
    targets: Collection[str],
    actions: Collection[str],
    *,
    prefix: str = "",
    except_by: Author | None = None,
    limit: int,
) -> list[AuditRecord]:
    """Return the changes that other transactions have committed since a snapshot, newest first."""
    has_target = Q(target__startswith=prefix) if prefix else Q(target__in=[*map(_fit_target, targets)])
    # The events in a restored dump have the transaction ids of another server, which may be higher.
    is_later = Q(transaction_id__gte=snapshot.next_id, transaction_id__lt=RawSQL(_NEXT_TRANSACTION, []))

    rows = AuditEvent.objects.filter(
        is_later | Q(transaction_id__in=snapshot.running_ids),
        has_target,
        action__in=actions,
        outcome__in=("requested", "done"),
    )
    rows = rows.exclude(transaction_id=RawSQL(_OWN_TRANSACTION, []))
    if except_by:
        rows = rows.exclude(actor=except_by.actor, token_id=except_by.token_id)

    # Sorting by the column would let the planner walk through the whole log.
    return [_to_record(row) for row in rows.order_by((F("id") + 0).desc())[:limit]]


def lock_target(target: str) -> None:
    """Keep others from requesting a change of this target in another system until the commit."""
    prepared.defer(_LOCK_TARGET, [_fit_target(target)])


def find_user_deletions(usernames: Collection[str]) -> dict[str, int]:
    """Return the id of the event of each name's last deletion, if the log has one."""
    targets = [f"users/{username}" for username in usernames]
    rows = AuditEvent.objects.filter(target__in=targets, action="user.delete", outcome="done")
    events = rows.order_by("id").values_list("target", "id")
    return {target.removeprefix("users/"): event_id for target, event_id in events}


def is_unconfirmed(action: str, target: str) -> bool:
    """Return whether another system was last asked for this action without confirming it."""
    rows = AuditEvent.objects.filter(target=_fit_target(target), action=action).order_by("-id")
    outcomes = rows.filter(outcome__in=("requested", "done")).values_list("outcome", flat=True)
    return outcomes.first() == "requested"


def list_resource_changes(
    topics: QuerySet[Topic],
    namespaces: QuerySet[Namespace],
    *,
    actions: Collection[str],
    cluster_actions: Collection[str],
    from_ms: int,
    to_ms: int,
    limit: int,
) -> list[AuditRecord]:
    """Return the successful `actions` on these topics and namespaces, and any of `cluster_actions`.

    The newest comes first. An event that is older than its target is left out, because it belongs to an
    earlier topic or namespace of the same name.
    """
    path = Replace("target", Value(TOPIC_SCHEME), Value(""))
    parts = {
        name: Func(path, Value("/"), Value(number), function="split_part", output_field=TextField())
        for number, name in enumerate(("tenant", "namespace", "topic"), start=1)
    }

    was_there = Q(created_at__lte=OuterRef("at"))
    namespace = namespaces.filter(was_there, tenant=OuterRef("tenant"), name=OuterRef("namespace"))
    topic = topics.filter(
        was_there,
        namespace__tenant=OuterRef("tenant"),
        namespace__name=OuterRef("namespace"),
        name=OuterRef("topic"),
    )
    has_target = Q(Exists(topic)) | Q(Exists(namespace), topic="")

    rows = AuditEvent.objects.annotate(**parts).filter(
        Q(has_target, action__in=actions) | Q(action__in=cluster_actions),
        outcome="done",
        at__range=(to_datetime(from_ms), to_datetime(to_ms)),
    )
    return [_to_record(row) for row in rows.order_by("-at", "-id")[:limit]]


def list_topic_changes(
    name: TopicName,
    incarnation: int,
    *,
    actions: Collection[str],
    namespace_actions: Collection[str],
    limit: int,
    offset: int,
) -> list[AuditRecord]:
    """Return the successful actions on a topic and on its namespace since its creation, newest first."""
    created_at = Topic.objects.filter(pk=incarnation).values("created_at")
    events = AuditEvent.objects.filter(IS_CHANGE, at__gte=created_at[:1]).order_by("-id")

    # A namespace's grant, `acme/shop/permissions/ROLE`, does not belong to a topic named `permissions`.
    is_within = Q(target__startswith=TOPIC_SCHEME) | Q(target__startswith=f"{name.path}/permissions/")
    own = events.alias(topic=TARGET_TOPIC).filter(is_within, topic=name.path, action__in=actions)
    inherited = events.filter(target=f"{name.tenant}/{name.namespace}", action__in=namespace_actions)

    end = offset + limit
    ids = [event_id for rows in (own, inherited) for event_id in rows.values_list("id", flat=True)[:end]]
    page_ids = sorted(ids, reverse=True)[offset:end]
    return [_to_record(row) for row in AuditEvent.objects.filter(id__in=page_ids).order_by("-id")]


def list_namespace_changes(
    name: NamespaceName, *, actions: Collection[str], limit: int, offset: int
) -> list[AuditRecord]:
    """Return the successful actions on a namespace and on its grants since its creation, newest first."""
    created_at = Namespace.objects.filter(tenant=name.tenant, name=name.namespace).values("created_at")
    events = AuditEvent.objects.filter(IS_CHANGE, at__gte=created_at[:1])

    grants = f"{name.path}/permissions/"
    # The longer prefix is that of the grants on a topic named `permissions`.
    is_own_grant = Q(target__startswith=grants) & ~Q(target__startswith=f"{grants}permissions/")
    rows = events.filter(
        Q(target=name.path, action__in=actions) | Q(is_own_grant, action__in=["grant.set", "grant.remove"])
    )
    return [_to_record(row) for row in rows.order_by("-id")[offset : offset + limit]]


def lock_reads(actor: str, name: TopicName) -> None:
    """Keep others from recording this actor's read of this topic until the commit."""
    prepared.execute(_LOCK_READS, [f"{actor} {name}"])


def find_last_read(
    actor: str,
    name: TopicName,
    incarnation: int,
    *,
    since: datetime,
    until: datetime,
    ignored_operation: str | None = None,
) -> datetime | None:
    """Return the time of the actor's last event for reading the topic, if it has one in this period."""
    events = _select_reads(name, incarnation).filter(actor=actor[:MAX_ACTOR_CHARACTERS])
    in_period = events.filter(at__gt=since, at__lte=until)
    if ignored_operation:
        in_period = in_period.exclude(after__contains={"operation": ignored_operation})
    return in_period.order_by("-at").values_list("at", flat=True).first()


def list_reads(
    name: TopicName, incarnation: int, *, from_ms: int, limit: int, offset: int
) -> list[ActorReads]:
    """Return who has read a topic since a time and since its creation, starting with the latest."""
    events = _select_reads(name, incarnation).filter(at__gte=to_datetime(from_ms))

    by_actor = events.values_list("actor").annotate(count=Count("pk"), last_at=Max("at"))
    rows = by_actor.order_by("-last_at", "actor")[offset : offset + limit]
    return [ActorReads(actor, count, milliseconds(last_at)) for actor, count, last_at in rows]


def _select_reads(name: TopicName, incarnation: int) -> QuerySet[AuditEvent]:
    """Events have only the topic's name, so the time of creation tells them from those of a namesake."""
    created_at = Topic.objects.filter(pk=incarnation).values("created_at")
    return AuditEvent.objects.filter(IS_READ, target=_fit_target(str(name)), at__gte=created_at[:1])


def distinct_values(column: IndexedColumn, *, limit: int) -> list[str]:
    """Return up to `limit` distinct values of a column in ascending order."""
    with connection.cursor() as cursor:
        cursor.execute(_DISTINCT_VALUES.format(column=column), [limit])
        return [value for (value,) in cursor.fetchall()]


def delete_expired(*, before: datetime, limit: int) -> int:
    """Delete up to `limit` events older than `before` and return the count."""
    oldest = AuditEvent.objects.filter(at__lt=before).order_by("at").values("id")[:limit]
    return AuditEvent.objects.filter(id__in=oldest).delete()[0]


def _to_record(row: AuditEvent) -> AuditRecord:
    return AuditRecord(
        row.pk,
        milliseconds(row.at),
        row.actor,
        row.action,
        row.target,
        row.before,
        row.after,
        row.request_id,
        row.outcome,
        row.address,
        row.token_id,
    )
