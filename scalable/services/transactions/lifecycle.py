"""Begin, commit and abort transactions."""

from collections import Counter
from uuid import UUID

from django.conf import settings
from django.db import transaction

from scalable.domain.access import Subject
from scalable.domain.errors import (
    InvalidParameter,
    TransactionCommitted,
    TransactionEpochCommitted,
    TransactionLimitExceeded,
    TransactionUnknown,
)
from scalable.domain.transactions import (
    DEFAULT_TIMEOUT_SECONDS,
    AbortReason,
    rejection_error,
    validate_label,
)
from scalable.metadata.subscriptions import subscriptions
from scalable.services.audit import log as audit_log
from scalable.services.transactions import catalog, holds, writes
from scalable.storage.registry import get_storage
from scalable.storage.transactions import TransactionEnd, TransactionRecord

MAX_LABELS_PER_ROLE = 10_000

outcomes: Counter[str] = Counter(COMMITTED=0, ABORTED=0)
"""The number of transactions that this process has ended, by state."""


def begin(
    *,
    subject: Subject,
    timeout_seconds: float | None = None,
    label: str | None = None,
    epoch: int | None = None,
    attempt_key: str | None = None,
) -> TransactionRecord:
    """Begin a transaction. With an epoch, first abort the open attempt of the same role and label.

    If that attempt has the same epoch and `attempt_key`, return it instead.

    Raises InvalidParameter, TransactionLimitExceeded or TransactionEpochCommitted.
    """
    timeout_seconds = _resolve_timeout(timeout_seconds)
    validate_label(label, "label")
    validate_label(attempt_key, "attempt_key")
    if epoch is None and attempt_key is not None:
        raise InvalidParameter(parameter="attempt_key", value=attempt_key, problem="it requires an epoch")
    if epoch is None:
        return _insert(subject.role, timeout_seconds, label, epoch)
    if label is None:
        raise InvalidParameter(parameter="epoch", value=epoch, problem="it requires a label")
    with transaction.atomic():
        joined = _join_or_fence(subject.role, label, epoch, attempt_key)
        return joined or _insert(subject.role, timeout_seconds, label, epoch, attempt_key)


def commit(*, subject: Subject, transaction_id: UUID) -> TransactionRecord:
    """Commit a transaction. A retry has the same result.

    Raises TransactionUnknown, TransactionExpired, TransactionAborted or TransactionConflict.
    """
    try:
        end = get_storage().commit_transaction(transaction_id, owner=subject.role)
    except TransactionUnknown:
        end = _commit_as_admin(subject, transaction_id)
    if end.changed:
        _schedule_follow_up(end)
    record = force_abort(transaction_id, reason="conflict") if end.record.state == "OPEN" else end.record
    if record.abort_reason is not None:
        raise rejection_error(transaction_id, record.abort_reason)
    return record


def abort(*, subject: Subject, transaction_id: UUID) -> TransactionRecord:
    """Abort a transaction unless it is already aborted. Raises TransactionUnknown or TransactionCommitted."""
    owner = catalog.get_transaction(subject=subject, transaction_id=transaction_id).owner
    record = force_abort(transaction_id, reason="client" if owner == subject.role else "admin")
    if record.state == "COMMITTED":
        raise TransactionCommitted(transaction_id=str(transaction_id))
    return record


def force_abort(transaction_id: UUID, *, reason: AbortReason) -> TransactionRecord:
    """Abort any owner's transaction if it is open, and return its outcome. Raises TransactionUnknown.

    The caller must not hold a lock on a subscription, log or cursor.
    """
    storage = get_storage()
    with transaction.atomic():
        record = storage.lock_transaction(transaction_id)
        if record.state != "OPEN":
            return record
        locked = subscriptions.lock_many(storage.held_subscriptions(transaction_id))
        end = storage.abort_transaction(transaction_id, reason=reason)
        for subscription in locked:
            if released := [
                hold for hold in end.holds if hold.subscription_id == subscription.subscription_id
            ]:
                holds.redeliver(subscription, released)
        if reason == "admin":
            _audit("abort", record)
        _schedule_follow_up(end)
    return end.record


def _resolve_timeout(timeout_seconds: float | None) -> float:
    limit: float = settings.SCALABLE_TRANSACTION_MAX_TIMEOUT_SECONDS
    if timeout_seconds is None:
        return min(DEFAULT_TIMEOUT_SECONDS, limit)
    if not 0 < timeout_seconds <= limit:
        problem = f"it must be more than 0 and at most {limit:g} seconds"
        raise InvalidParameter(parameter="timeout", value=timeout_seconds, problem=problem)
    return timeout_seconds


def _insert(
    owner: str, timeout_seconds: float, label: str | None, epoch: int | None, attempt_key: str | None = None
) -> TransactionRecord:
    limit = settings.SCALABLE_MAX_OPEN_TRANSACTIONS
    record = get_storage().begin_transaction(
        owner=owner,
        timeout_seconds=timeout_seconds,
        label=label,
        epoch=epoch,
        attempt_key=attempt_key,
        max_open=limit,
    )
    if record is None:
        raise TransactionLimitExceeded(role=owner, limit=limit, resource="open transactions")
    return record


def _join_or_fence(owner: str, label: str, epoch: int, attempt_key: str | None) -> TransactionRecord | None:
    state = get_storage().lock_label(owner=owner, label=label)
    if state.committed_epoch is not None and epoch <= state.committed_epoch:
        raise TransactionEpochCommitted(label=label, committed_epoch=state.committed_epoch)
    if state.other_labels >= MAX_LABELS_PER_ROLE:
        raise TransactionLimitExceeded(role=owner, limit=MAX_LABELS_PER_ROLE, resource="labels with epochs")
    if state.open_id is not None:
        attempt = get_storage().lock_transaction(state.open_id)
        if attempt_key is not None and (attempt.epoch, attempt.attempt_key) == (epoch, attempt_key):
            return attempt
        force_abort(state.open_id, reason="fenced")
    return None


def _commit_as_admin(subject: Subject, transaction_id: UUID) -> TransactionEnd:
    with transaction.atomic():
        # Lock first, so that the owner cannot add a topic after the permission check.
        get_storage().lock_transaction(transaction_id)
        catalog.get_transaction(subject=subject, transaction_id=transaction_id)
        end = get_storage().commit_transaction(transaction_id, owner=None)
        if end.changed:
            _audit("commit", end.record)
    return end


def _audit(action: str, record: TransactionRecord) -> None:
    before = {"owner": record.owner, "label": record.label}
    audit_log.record(f"transaction.{action}", f"transactions/{record.transaction_id}", before=before)


def _schedule_follow_up(end: TransactionEnd) -> None:
    def follow_up() -> None:
        outcomes[end.record.state] += 1
        writes.after_end(end)
        if end.record.state == "COMMITTED":
            holds.after_commit(end.holds)

    # A failure here must not hide the outcome from the client. Polls and sweeps repeat the work.
    transaction.on_commit(follow_up, robust=True)
