"""Record changes and denied requests in the audit log."""

from __future__ import annotations

import logging
from datetime import timedelta

from django.conf import settings
from django.db import Error, transaction

from scalable.metadata import audit as audit_metadata
from scalable.metadata.audit import AuditFilter, AuditRecord, Json
from scalable.metadata.clock import database_now
from scalable.services import idempotency
from scalable.utils import log_context

logger = logging.getLogger(__name__)

DONE = "done"
ANONYMOUS_ACTOR = "anonymous"
DELETE_BATCH_SIZE = 10_000
MIN_RETENTION = timedelta(days=30)
"""The database rejects the deletion of newer events."""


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
    """
    idempotency.mark_done()
    context = log_context.current()
    audit_metadata.insert(
        actor=context.actor or actor or ANONYMOUS_ACTOR,
        action=action,
        target=str(target),
        before=before,
        after=after,
        request_id=context.request_id,
        outcome=DONE,
    )


def record_denied(*, action: str, target: str, outcome: str, actor: str = "") -> None:
    """Record a denied request. A database error is logged instead of raised."""
    context = log_context.current()
    try:
        with transaction.atomic():
            audit_metadata.insert(
                actor=context.actor or actor or ANONYMOUS_ACTOR,
                action=action,
                target=target,
                before=None,
                after=None,
                request_id=context.request_id,
                outcome=outcome,
            )
    except Error:
        logger.warning(
            "Could not write the denied action %s on %s to the audit log", action, target, exc_info=True
        )


def list_events(*, wanted: AuditFilter, limit: int, offset: int = 0) -> list[AuditRecord]:
    """Return matching events, newest first."""
    return audit_metadata.page(wanted, limit=limit, offset=offset)


def delete_expired() -> int:
    """Delete one batch of events past their retention (at least 30 days) and return the count."""
    retention = max(timedelta(days=settings.SCALABLE_AUDIT_RETENTION_DAYS), MIN_RETENTION)
    with transaction.atomic():
        return audit_metadata.delete_expired(before=database_now() - retention, limit=DELETE_BATCH_SIZE)
