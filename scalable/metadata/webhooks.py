"""Read and write webhooks and their deliveries. Functions that change deliveries need the webhook's lock."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, cast

from django.db import connection
from django.db.models import Count, Exists, F, OuterRef, Q, QuerySet

from scalable.domain.access import Scope
from scalable.domain.diagnosis.problems import KINDS, Problem, ProblemKind
from scalable.domain.errors import WebhookNotFound
from scalable.domain.webhooks import DeliveryState, EventType, Format, split_name
from scalable.metadata import leases
from scalable.metadata.access import visible_topics
from scalable.metadata.clock import (
    ClockTimestamp,
    database_now,
    milliseconds,
    optional_milliseconds,
    seconds_from_now,
)
from scalable.metadata.diagnosis import problems as diagnosis
from scalable.metadata.leases import Lease
from scalable.models.credentials import Credential
from scalable.models.diagnosis import Problem as ProblemRow
from scalable.models.webhooks import AnnouncedProblem, Webhook, WebhookDelivery, WebhookOrigin

WebhookLease = Lease[Webhook]


@dataclass(frozen=True, slots=True)
class WebhookRecord:
    """`name` is the full name, which begins with the `owner`.

    `muted_until_ms` is None unless the webhook is muted now. A team's webhook `is_blocked` while its `origin`
    is not allowed.
    """

    webhook_id: int
    name: str
    owner: str
    url: Credential
    origin: str
    is_blocked: bool
    secret: Credential
    format: Format
    scope: str
    kinds: list[ProblemKind]
    console_url: str
    muted_until_ms: int | None
    is_disabled: bool
    is_leased: bool
    last_error: str | None
    delivered: int
    failed: int

    @property
    def sends_only_tests(self) -> bool:
        return self.is_disabled or self.is_blocked or self.muted_until_ms is not None


@dataclass(frozen=True, slots=True)
class DeliveryRecord:
    delivery_id: int
    message_id: str
    event: EventType
    problem: Any
    created_at_ms: int
    state: DeliveryState
    attempts: int
    last_attempt_at_ms: int | None
    next_attempt_at_ms: int | None
    status: int | None
    error: str | None


# Webhooks


def list_webhooks(*, lock: bool = False) -> list[WebhookRecord]:
    return _read(Webhook.objects.order_by("pk"), lock)


def list_owned_within(scopes: Collection[str]) -> list[WebhookRecord]:
    """Return the webhooks of these tenants and namespaces, and of the namespaces in these tenants."""
    return _read(Webhook.objects.filter(_is_within("owner", scopes)), lock=False)


def lock_reporting_on(scope: str) -> list[WebhookRecord]:
    """Lock and return the webhooks whose scope is this tenant or namespace, or lies in it."""
    return _read(Webhook.objects.filter(_is_within("scope", [scope])).order_by("pk"), lock=True)


def _is_within(column: str, scopes: Collection[str]) -> Q:
    inside = [(f"{column}__startswith", f"{scope}/") for scope in scopes]
    return Q((f"{column}__in", scopes), *inside, _connector=Q.OR)


def list_owners(tenant: str) -> list[str]:
    """Return the owner of each webhook of a tenant's teams. The empty tenant stands for the superusers."""
    return list(Webhook.objects.filter(_is_within("owner", [tenant])).values_list("owner", flat=True))


def exists(name: str) -> bool:
    return _named(name).exists()


def _named(full_name: str) -> QuerySet[Webhook]:
    owner, name = split_name(full_name)
    return Webhook.objects.filter(owner=owner, name=name)


def read(name: str, *, lock: bool = False) -> WebhookRecord:
    """Raises WebhookNotFound."""
    for webhook in _read(_named(name), lock):
        return webhook
    raise WebhookNotFound(webhook=name)


def _read(rows: QuerySet[Webhook], lock: bool) -> list[WebhookRecord]:
    webhooks = list(rows.select_for_update() if lock else rows)
    if not webhooks:
        return []

    now = database_now()
    origins = list_origins() if any(row.owner for row in webhooks) else []
    return [_to_record(row, now, origins) for row in webhooks]


def _to_record(row: Webhook, now: datetime, allowed_origins: Collection[str]) -> WebhookRecord:
    return WebhookRecord(
        webhook_id=row.pk,
        name=f"{row.owner}/{row.name}".removeprefix("/"),
        owner=row.owner,
        url=row.url,
        origin=row.origin,
        is_blocked=bool(row.owner) and row.origin not in allowed_origins,
        secret=row.secret,
        format=cast(Format, row.format),
        scope=row.scope,
        kinds=cast(list[ProblemKind], row.kinds),
        console_url=row.console_url,
        muted_until_ms=milliseconds(row.muted_until) if row.muted_until and row.muted_until > now else None,
        is_disabled=row.is_disabled,
        is_leased=row.lease_expires_at is not None and row.lease_expires_at > now,
        last_error=row.last_error,
        delivered=row.delivered,
        failed=row.failed,
    )


def lock_creation() -> None:
    """Make concurrent creations wait until the commit, so that they cannot exceed the limit together."""
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_advisory_xact_lock(hashtextextended('scalable.webhooks', 0))")


def insert(full_name: str, **columns: Any) -> None:
    owner, name = split_name(full_name)
    Webhook.objects.create(owner=owner, name=name, **_encrypt(columns))


def update(webhook_id: int, **columns: Any) -> None:
    Webhook.objects.filter(pk=webhook_id).update(**_encrypt(columns))


def _encrypt(columns: dict[str, Any]) -> dict[str, Any]:
    encrypted = {name: Credential.encrypt(columns[name]) for name in columns.keys() & {"url", "secret"}}
    return columns | encrypted


def delete(webhook_id: int) -> None:
    Webhook.objects.filter(pk=webhook_id).delete()


# Origins


def list_origins() -> list[str]:
    return sorted(WebhookOrigin.objects.values_list("origin", flat=True))


def insert_origin(origin: str) -> None:
    WebhookOrigin.objects.create(origin=origin)


def delete_origin(origin: str) -> bool:
    """Return whether the origin was allowed."""
    deleted, _ = WebhookOrigin.objects.filter(origin=origin).delete()
    return deleted > 0


def count_with_origin(origin: str) -> int:
    return Webhook.objects.filter(origin=origin).count()


# Announcements


def list_troubled_scopes() -> set[tuple[str, str]]:
    """Return the tenant and namespace of each problem. The namespace is empty for a tenant's own problem."""
    return set(ProblemRow.objects.filter(is_open=True).values_list("tenant", "namespace").distinct())


def list_ids_with_announcements() -> set[int]:
    return set(AnnouncedProblem.objects.values_list("webhook_id", flat=True).distinct())


def mark_silenced() -> None:
    """Record which of the announced problems are silenced now. This needs the locks of all webhooks."""
    silenced_ids = ProblemRow.objects.filter(silenced_until_ms__isnull=False).values("pk")
    AnnouncedProblem.objects.filter(problem_id__in=silenced_ids, was_silenced=False).update(was_silenced=True)


def announce_again(webhook_id: int, problem_ids: Sequence[int]) -> None:
    """Have `enqueue_starts` repeat those of these problems that still exist."""
    AnnouncedProblem.objects.filter(webhook_id=webhook_id, problem_id__in=problem_ids).update(
        was_silenced=True
    )


def enqueue_ends(webhook: WebhookRecord) -> None:
    """Queue the end of each announced problem that no longer exists, even if it was silenced."""
    ended = AnnouncedProblem.objects.filter(
        ~Exists(ProblemRow.objects.filter(pk=OuterRef("problem_id"))), webhook_id=webhook.webhook_id
    )
    if problems := dict(ended.order_by("problem_id").values_list("pk", "problem")):
        enqueue(webhook.webhook_id, "problem.ended", list(problems.values()))
        AnnouncedProblem.objects.filter(pk__in=problems).delete()


def enqueue_starts(webhook: WebhookRecord, *, limit: int) -> None:
    """Queue the matching problems that are new to the webhook or no longer silenced, most urgent first."""
    is_known = Exists(_find_announcement(webhook).filter(was_silenced=False))
    condition = Q(~is_known, kind__in=webhook.kinds or KINDS, silenced_until_ms=None)

    if webhook.scope:
        tenant, *parts = webhook.scope.split("/")
        names = dict(zip(("namespace", "topic"), parts, strict=False))

        # A full tenant or namespace also rejects the producers of the scopes inside it.
        inside_or_around = [(f"{column}__in", [name, ""]) for column, name in names.items()]
        condition &= Q(*inside_or_around, tenant=tenant)

        # But the outlook of a larger scope rests on topics that the receiver may not know.
        exactly_inside = Q(*names.items(), tenant=tenant)
        condition &= ~diagnosis.IS_OUTLOOK | exactly_inside

    if webhook.owner:  # This is the rule by which the owner's admins read problems.
        granted = [Scope(*webhook.owner.split("/"))]
        condition &= diagnosis.affects(
            diagnosis.Audience(visible_topics(granted), granted, with_cluster=False)
        )

    _announce(webhook, "problem.started", diagnosis.list_matching(condition, limit=limit))


def enqueue_escalations(webhook: WebhookRecord, *, limit: int) -> None:
    """Queue the problems that were announced as warnings and are now critical."""
    was_warning = Exists(_find_announcement(webhook).filter(problem__severity="warning"))
    condition = Q(was_warning, severity="critical", silenced_until_ms=None)
    _announce(webhook, "problem.escalated", diagnosis.list_matching(condition, limit=limit))


def _find_announcement(webhook: WebhookRecord) -> QuerySet[AnnouncedProblem]:
    return AnnouncedProblem.objects.filter(webhook_id=webhook.webhook_id, problem_id=OuterRef("pk"))


def _announce(webhook: WebhookRecord, event: EventType, problems: Sequence[Problem]) -> None:
    if not problems:
        return

    copies = [problem.to_json() for problem in problems]
    enqueue(webhook.webhook_id, event, copies)

    rows = [
        AnnouncedProblem(webhook_id=webhook.webhook_id, problem_id=copy["id"], problem=copy)
        for copy in copies
    ]
    AnnouncedProblem.objects.bulk_create(
        rows,
        update_conflicts=True,
        unique_fields=["webhook", "problem_id"],
        update_fields=["problem", "was_silenced"],
    )


# Deliveries


def enqueue(webhook_id: int, event: EventType, problems: Sequence[Any]) -> list[DeliveryRecord]:
    now = database_now()
    rows = WebhookDelivery.objects.bulk_create(
        WebhookDelivery(
            webhook_id=webhook_id, event=event, problem=problem, created_at=now, next_attempt_at=now
        )
        for problem in problems
    )
    return [_to_delivery(row) for row in rows]


def count_pending() -> dict[int, int]:
    """Return the queue length of each webhook that has a queue, by id."""
    rows = WebhookDelivery.objects.filter(state="pending").values_list("webhook_id")
    return dict(rows.annotate(count=Count("pk")))


def find_pending_test(webhook_id: int) -> DeliveryRecord | None:
    row = _pending(webhook_id).filter(event="webhook.test").first()
    return None if row is None else _to_delivery(row)


def find_due(webhook: WebhookRecord) -> DeliveryRecord | None:
    """Return the delivery to send now: the oldest pending one. A test goes first, even during a mute."""
    if webhook.is_leased:
        return None
    if test := find_pending_test(webhook.webhook_id):
        return test
    if webhook.sends_only_tests:
        return None

    oldest = _pending(webhook.webhook_id).order_by("pk").values("pk")[:1]
    row = WebhookDelivery.objects.filter(pk__in=oldest, next_attempt_at__lte=ClockTimestamp()).first()
    return None if row is None else _to_delivery(row)


def list_queued_with(webhook_id: int, delivery: DeliveryRecord, *, limit: int) -> list[DeliveryRecord]:
    """Return the later pending deliveries that the same call of `enqueue` has queued, in order."""
    queued_at = WebhookDelivery.objects.filter(pk=delivery.delivery_id).values("created_at")
    rows = _pending(webhook_id).filter(
        pk__gt=delivery.delivery_id, event=delivery.event, created_at__in=queued_at
    )
    return [_to_delivery(row) for row in rows.order_by("pk")[:limit]]


def end_backoff(webhook_id: int) -> None:
    _pending(webhook_id).filter(attempts__gt=0).update(next_attempt_at=ClockTimestamp())


def take_lease(webhook_id: int, *, seconds: float) -> WebhookLease:
    return leases.take(Webhook, webhook_id, lease_expires_at=seconds_from_now(seconds))


def record_attempt(
    lease: WebhookLease,
    delivery_ids: Sequence[int],
    *,
    status: int | None,
    error: str | None,
    retry_seconds: int | None,
) -> None:
    """Lock the webhook, store the outcome of a request and release the lease. Raises LeaseLost."""
    if error is None:
        state = "delivered"
    elif retry_seconds is None:
        state = "failed"
    else:
        state = "pending"

    # The webhook's counters are named like the two final states.
    increment = {} if state == "pending" else {state: F(state) + len(delivery_ids)}
    lease.update(lease_expires_at=None, last_error=error, **increment)

    now = database_now()
    WebhookDelivery.objects.filter(pk__in=delivery_ids).update(
        state=state,
        attempts=F("attempts") + 1,
        last_attempt_at=now,
        next_attempt_at=now + timedelta(seconds=retry_seconds or 0) if state == "pending" else None,
        status=status,
        error=error,
    )


def trim_log(webhook_id: int, *, keep: int) -> None:
    ended = WebhookDelivery.objects.filter(~Q(state="pending"), webhook_id=webhook_id)
    excess_ids = ended.order_by("-last_attempt_at").values("pk")[keep:]
    WebhookDelivery.objects.filter(pk__in=excess_ids).delete()


def list_deliveries(webhook_id: int, *, limit: int, offset: int) -> list[DeliveryRecord]:
    rows = WebhookDelivery.objects.filter(webhook_id=webhook_id).order_by("-pk")
    return [_to_delivery(row) for row in rows[offset : offset + limit]]


def _pending(webhook_id: int) -> QuerySet[WebhookDelivery]:
    return WebhookDelivery.objects.filter(webhook_id=webhook_id, state="pending")


def _to_delivery(row: WebhookDelivery) -> DeliveryRecord:
    return DeliveryRecord(
        delivery_id=row.pk,
        message_id=f"msg_{row.message_id.hex}",
        event=cast(EventType, row.event),
        problem=row.problem,
        created_at_ms=milliseconds(row.created_at),
        state=cast(DeliveryState, row.state),
        attempts=row.attempts,
        last_attempt_at_ms=optional_milliseconds(row.last_attempt_at),
        next_attempt_at_ms=optional_milliseconds(row.next_attempt_at),
        status=row.status,
        error=row.error,
    )
