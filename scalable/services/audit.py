"""Record changes and denied requests in the audit log."""

import json
import logging
import threading
from collections import Counter
from dataclasses import dataclass, field, replace
from datetime import timedelta
from functools import partial
from time import monotonic

from cachetools import TTLCache
from django.conf import settings
from django.db import Error, transaction

from scalable.domain import limits
from scalable.domain.errors import Throttled
from scalable.domain.limits import Meter
from scalable.domain.names import TOPIC_SCHEME
from scalable.metadata import audit as audit_metadata
from scalable.metadata import limits as limit_metadata
from scalable.metadata.audit import AuditFilter, AuditRecord, Json
from scalable.metadata.clock import database_now
from scalable.metadata.identity import read_display_names
from scalable.services import idempotency, preconditions
from scalable.utils import log_context

logger = logging.getLogger(__name__)

DONE = "done"
REQUESTED = "requested"
ANONYMOUS_ACTOR = "anonymous"
DELETE_BATCH_SIZE = 10_000
MIN_RETENTION = timedelta(days=30)
"""The database rejects the deletion of newer events."""
UNAUDITED_STATUSES = frozenset({400, 401, 405, 413, 415, 429})
"""These rejections are not audited: they reveal no intent, or a client can cause any number of them."""


def record(
    action: str,
    target: object,
    *,
    actor: str = "",
    before: Json | None = None,
    after: Json | None = None,
) -> None:
    """Record a change. Call this in the transaction that makes it.

    The caller in the log context takes precedence over `actor`. This also marks the request's idempotency
    key as used, and raises IdempotencyKeyBusy if another request has taken the key.

    Raises Throttled if the caller has written too much to the log, and ChangeConflict if the request's
    precondition fails. That rolls the change back. The precondition relies on the change's row lock.
    """
    preconditions.check(action, target, before=before, after=after)
    _charge(action, target, actor, [before, after])
    _insert(action, target, DONE, actor, before, after)


@transaction.atomic(durable=True)
def record_request(action: str, target: object, *, before: Json | None, after: Json | None) -> None:
    """Like `record`, before a change in another system. The event also pays for `record_result`."""
    audit_metadata.lock_target(str(target))
    preconditions.check(action, target, before=before, after=after)
    _charge(action, target, "", [before, after] * 2)
    _insert(action, target, REQUESTED, "", before, after)


def record_result(action: str, target: object, *, before: Json | None, after: Json | None) -> None:
    """Record that another system has made a requested change."""
    _insert(action, target, DONE, "", before, after)


def _charge(action: str, target: object, actor: str, values: object) -> None:
    budgets.charge_change(_find_actor(actor), action, str(target), values)
    idempotency.mark_done()


def _insert(
    action: str, target: object, outcome: str, actor: str, before: Json | None, after: Json | None
) -> None:
    context = log_context.current()
    audit_metadata.insert(
        actor=_find_actor(actor),
        action=action,
        target=str(target),
        before=before,
        after=after,
        request_id=context.request_id,
        outcome=outcome,
        address=context.address,
        token_id=context.token_id,
    )


def _find_actor(fallback: str) -> str:
    return log_context.current().actor or fallback or ANONYMOUS_ACTOR


def record_denied(*, action: str, target: str, outcome: str, actor: str = "") -> None:
    """Record a denied request, unless its actor has had too many. A database error is logged, not raised."""
    context = log_context.current()
    actor = context.actor or actor or ANONYMOUS_ACTOR
    omitted_count = budgets.charge_denial(actor)
    if omitted_count is None:
        return

    try:
        with transaction.atomic():
            audit_metadata.insert(
                actor=actor,
                action=action,
                target=target,
                before=None,
                after={"omittedDenials": omitted_count} if omitted_count else None,
                request_id=context.request_id,
                outcome=outcome,
                address=context.address,
                token_id=context.token_id,
            )
    except Error:
        logger.warning(
            "Could not write the denied action %s on %s to the audit log", action, target, exc_info=True
        )


def list_events(*, wanted: AuditFilter, limit: int, offset: int = 0) -> list[AuditRecord]:
    """Return matching events, newest first."""
    events = audit_metadata.page(wanted, limit=limit, offset=offset)
    names = read_display_names(event.actor for event in events)
    return [replace(event, actor_name=names.get(event.actor)) for event in events]


def retention() -> timedelta:
    return max(timedelta(days=settings.SCALABLE_AUDIT_RETENTION_DAYS), MIN_RETENTION)


def delete_expired() -> int:
    """Delete one batch of events past their retention (at least 30 days) and return the count."""
    with transaction.atomic():
        return audit_metadata.delete_expired(before=database_now() - retention(), limit=DELETE_BATCH_SIZE)


# Budgets
#
# No change may go unrecorded or be recorded in part, so a caller beyond its budget cannot make changes. Each
# process keeps its own budgets.

DAY_SECONDS = 86_400
ROW_BYTES = 200
"""What an event occupies in the table and its indexes, apart from its texts."""
DENIALS_PER_HOUR = 300
MAX_BUDGETS = 100_000
TENANT_SUBJECTS = frozenset(
    {
        "namespace",
        "topic",
        "subscription",
        "operation",
        "producer",
        "schema",
        "grant",
        "replication",
        "silence",
        "webhook",
    }
)
"""The actions on these subjects have a target that starts with a tenant."""
ALWAYS_ALLOWED = frozenset(
    {
        "grant.end",
        "grant.remove",
        "namespace.delete",
        "namespace.limits",
        "operation.merge",
        "silence.end",
        "subscription.delete",
        "subscription.expire",
        "subscription.resume",
        "topic.delete",
        "topic.loss",
        "webhook.delete",
    }
)
"""These remove access, free resources or report a loss.

Only an operator can repeat one without another change.
"""


@dataclass(slots=True)
class _Denials:
    meter: Meter = field(default_factory=lambda: Meter(DENIALS_PER_HOUR, period_seconds=3_600))
    omitted: int = 0


class Budgets:
    """What each tenant, namespace and role has recently written to the log."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._changes: TTLCache[tuple[str, str], Meter] = TTLCache(MAX_BUDGETS, DAY_SECONDS)
        """By tenant or namespace, and by role. An empty role stands for all."""
        self._denials: TTLCache[str, _Denials] = TTLCache(MAX_BUDGETS, DAY_SECONDS)
        self.refusals = Counter(changes=0, denials=0)

    def clear(self) -> None:
        with self._lock:
            self._changes.clear()
            self._denials.clear()

    def charge_change(self, actor: str, action: str, target: str, values: object) -> None:
        """Raise Throttled if a budget is used up. A role may use half of one, to leave room for others.

        The commit pays for the event. Otherwise the first event of a change could use up the room that the
        second needs, on every retry.
        """
        if action in ALWAYS_ALLOWED or actor in settings.SCALABLE_SUPERUSER_ROLES:
            return

        keys = _find_budgets(actor, action, target)
        size_bytes = ROW_BYTES + len(actor) + len(target) + len(json.dumps(values, default=dict))

        with self._lock:
            now = monotonic()
            meters = [self._get_meter(path, role) for path, role in keys]
            for (path, role), meter in zip(keys, meters, strict=True):
                if wait_seconds := meter.wait_seconds(now):
                    self.refusals["changes"] += 1
                    raise Throttled(
                        resource=f"role {role} in {path}" if role else path,
                        limit_name="auditBytesPerDay",
                        limit=int(meter.capacity),
                        retry_after_seconds=wait_seconds,
                    )

        transaction.on_commit(partial(self._spend, meters, size_bytes))

    def _spend(self, meters: list[Meter], size_bytes: int) -> None:
        with self._lock:
            for meter in meters:
                meter.add(size_bytes, monotonic())

    def _get_meter(self, path: str, role: str) -> Meter:
        meter = self._changes.get((path, role)) or Meter(1, DAY_SECONDS)
        self._changes[path, role] = meter  # Storing a meter again postpones its expiry.

        limit = limit_metadata.cache.latest.get(path, "auditBytesPerDay")
        meter.capacity = limit / 2 if role else limit
        return meter

    def charge_denial(self, actor: str) -> int | None:
        """Return the number of denials omitted since the actor's last event, or None to omit this one."""
        with self._lock:
            denials = self._denials.get(actor) or _Denials()
            self._denials[actor] = denials

            now = monotonic()
            if denials.meter.wait_seconds(now):
                denials.omitted += 1
                self.refusals["denials"] += 1
                return None

            denials.meter.add(1, now)
            omitted_count = denials.omitted
            denials.omitted = 0
            return omitted_count

    def measure(self) -> dict[str, int]:
        """Return the used bytes of each tenant's and namespace's budget."""
        with self._lock:
            now = monotonic()
            levels = {path: meter.level(now) for (path, role), meter in self._changes.items() if not role}
        return {path: round(level) for path, level in levels.items() if level}


def _find_budgets(actor: str, action: str, target: str) -> list[tuple[str, str]]:
    """Return the (tenant or namespace, role) of the budgets that pay for an event."""
    subject, _, _ = action.partition(".")
    if subject == "transaction":  # It belongs to no tenant, so its role has a budget of the default size.
        return [("all transactions", actor)]
    if subject not in TENANT_SUBJECTS:  # The server limits logins, and only operators can do the rest.
        return []

    tenant, *rest = target.removeprefix(TOPIC_SCHEME).split("/")
    if subject == "silence" and not tenant:  # Only operators can silence the cluster's problems.
        return []
    if subject == "webhook" and len(rest) < 2:  # It is a superuser's webhook, or an origin.
        return []

    belongs_to_tenant = subject in {"grant", "webhook"} and len(rest) == 2
    namespace = rest[0] if rest and not belongs_to_tenant else ""
    paths = limits.paths(tenant, namespace)

    role_budget = paths[0], actor
    shared_budgets = [(path, "") for path in paths]
    return [role_budget, *shared_budgets]


budgets = Budgets()
