"""Transactions (PIP-473). See docs/design/queues.md#transactions."""

import logging
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import NamedTuple
from uuid import UUID, uuid4

from django.conf import settings
from django.db import OperationalError, transaction

from scalable import events
from scalable.domain.access import Permission, Subject
from scalable.domain.errors import (
    FrameInvalid,
    GenerationSuperseded,
    InvalidParameter,
    ScalableError,
    SegmentNotOwned,
    TransactionCommitted,
    TransactionConflict,
    TransactionEpochCommitted,
    TransactionLimitExceeded,
    TransactionUnknown,
    Unauthenticated,
)
from scalable.domain.ranges import count_offsets
from scalable.domain.subscriptions.assignment import SubscriptionType, find_owned_parts
from scalable.domain.subscriptions.key_ranges import KeyRange, by_segment
from scalable.domain.transactions import (
    DEFAULT_TIMEOUT_SECONDS,
    AbortReason,
    TransactionState,
    conflict_error,
    parse_transaction_id,
    rejection_error,
    validate_label,
)
from scalable.metadata import access, subscriptions
from scalable.metadata.access import AccessRules
from scalable.metadata.clock import database_now
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.services import audit
from scalable.services.access import authorization
from scalable.services.access.authorization import rules, visible_scopes
from scalable.services.subscriptions import roles
from scalable.services.subscriptions.reconcile import (
    change_assignment,
    reconcile_after_abort,
    reconcile_subscription,
)
from scalable.storage.registry import get_storage
from scalable.storage.types import (
    NewReservation,
    ReservationRequest,
    ResolvedReservation,
    TopicUse,
    TransactionAccess,
    TransactionEnd,
    TransactionRecord,
    TransactionRef,
    TransactionStats,
)
from scalable.wire.frames import Hold, ReservedMessages

logger = logging.getLogger(__name__)


# Begin, commit and abort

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
    transaction_id: UUID | None = None,
) -> TransactionRecord:
    """Begin a transaction. With an epoch, first abort the open attempt of the same role and label.

    If that attempt has the same epoch and `attempt_key`, return it instead. The id is random by default.

    Raises Forbidden, InvalidParameter, TransactionLimitExceeded or TransactionEpochCommitted.
    """
    authorization.require(subject=subject, permission=Permission.TRANSACT)
    timeout_seconds = _resolve_timeout(timeout_seconds)
    validate_label(label, "label")
    validate_label(attempt_key, "attempt_key")

    if epoch is None and attempt_key is not None:
        raise InvalidParameter(parameter="attempt_key", value=attempt_key, problem="it requires an epoch")
    if epoch is None:
        return _insert(transaction_id, subject, timeout_seconds, label, epoch)
    if label is None:
        raise InvalidParameter(parameter="epoch", value=epoch, problem="it requires a label")

    with transaction.atomic():
        joined = _join_or_fence(subject.role, label, epoch, attempt_key)
        return joined or _insert(transaction_id, subject, timeout_seconds, label, epoch, attempt_key)


def commit(*, subject: Subject, transaction_id: UUID) -> TransactionRecord:
    """Commit a transaction. A retry has the same result.

    Raises TransactionUnknown, TransactionExpired, TransactionAborted or TransactionConflict.
    """
    # The sweep would come too late for a transaction that has just lost its access.
    if not subject.superuser and _find_revoked(transaction_id):
        force_abort(transaction_id, reason="revoked")

    try:
        end = get_storage().commit_transaction(transaction_id, owner=subject.role)
    except TransactionUnknown:
        end = _commit_as_admin(subject, transaction_id)
    if end.changed:
        _schedule_follow_up(end)

    record = end.record
    if record.state == "OPEN":  # The commit has found a conflict.
        record = force_abort(transaction_id, reason="conflict")
    if record.abort_reason is not None:
        raise rejection_error(transaction_id, record.abort_reason)
    return record


def abort(*, subject: Subject, transaction_id: UUID) -> TransactionRecord:
    """Abort a transaction unless it is already aborted. Raises TransactionUnknown or TransactionCommitted."""
    owner = get_transaction(subject=subject, transaction_id=transaction_id).owner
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

        locked_subscriptions = subscriptions.lock_many(storage.list_reserved_subscriptions(transaction_id))
        end = storage.abort_transaction(transaction_id, reason=reason)

        for subscription in locked_subscriptions:
            released = [
                reservation
                for reservation in end.reservations
                if reservation.subscription_id == subscription.subscription_id
            ]
            if released:
                redeliver(subscription, released)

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
    transaction_id: UUID | None,
    subject: Subject,
    timeout_seconds: float,
    label: str | None,
    epoch: int | None,
    attempt_key: str | None = None,
) -> TransactionRecord:
    limit = settings.SCALABLE_MAX_OPEN_TRANSACTIONS
    record = get_storage().begin_transaction(
        transaction_id=transaction_id or uuid4(),
        subject=subject,
        timeout_seconds=timeout_seconds,
        label=label,
        epoch=epoch,
        attempt_key=attempt_key,
        max_open=limit,
    )
    if record is None:
        raise TransactionLimitExceeded(role=subject.role, limit=limit, resource="open transactions")
    return record


def _join_or_fence(owner: str, label: str, epoch: int, attempt_key: str | None) -> TransactionRecord | None:
    """Return the label's open transaction if that is the same attempt. Otherwise abort it and return None."""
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
        get_transaction(subject=subject, transaction_id=transaction_id)
        end = get_storage().commit_transaction(transaction_id, owner=None)
        if end.changed:
            _audit("commit", end.record)
    return end


def _find_revoked(transaction_id: UUID | None = None) -> set[UUID]:
    """Return the open transactions whose subjects may no longer do what they did. An id selects just one."""
    accesses = get_storage().transaction_access(transaction_id)
    doubtful = [needed for needed in accesses if not _is_allowed(needed, rules.current())]
    if not doubtful:
        return set()

    # Another node may have accepted a grant that this process has not seen yet.
    latest_rules = rules.refresh()
    revoked_ids: set[UUID] = set()
    for needed in doubtful:
        if not _is_allowed(needed, latest_rules):
            revoked_ids.update(needed.transaction_ids)
    return revoked_ids


def _is_allowed(needed: TransactionAccess, access_rules: AccessRules) -> bool:
    subject, topic, subscription_roles, _ = needed
    try:
        authorization.check_current(subject=subject, known=access_rules)
    except Unauthenticated:
        return False

    if topic is None:
        return authorization.has_permission(
            subject=subject, permission=Permission.TRANSACT, known=access_rules
        )

    permission = Permission.PRODUCE if subscription_roles is None else Permission.CONSUME
    may_use_topic = authorization.has_permission(
        subject=subject, permission=permission, scope=topic, known=access_rules
    )
    if not may_use_topic:
        return False
    return subscription_roles is None or roles.may_use(subject, topic, subscription_roles, access_rules)


def _audit(action: str, record: TransactionRecord) -> None:
    before = {"owner": record.owner, "label": record.label}
    audit.record(f"transaction.{action}", f"transactions/{record.transaction_id}", before=before)


def _schedule_follow_up(end: TransactionEnd) -> None:
    def follow_up() -> None:
        outcomes[end.record.state] += 1
        resume_readers(end)
        if end.record.state == "COMMITTED":
            after_commit(end.reservations)

    # A failure here must not hide the outcome from the client. Polls and sweeps repeat the work.
    transaction.on_commit(follow_up, robust=True)


# Writes


def build_reference(subject: Subject, transaction_id: UUID) -> TransactionRef:
    """Name a transaction for an append, which succeeds only for its owner or a superuser."""
    return TransactionRef(transaction_id, None if subject.superuser else subject.role)


def resume_readers(end: TransactionEnd) -> None:
    """Notify the readers of the written segments. The outcome is already durable."""
    for incarnation, segment_ids in end.segments.items():
        events.publish(events.StableOffsetsAdvanced(incarnation, tuple(segment_ids)))


# Acknowledgements

MAX_GROUP_RESERVATIONS = 32
"""Per statement. Each is a subtransaction, and PostgreSQL slows down for everybody beyond 64 of those."""


class _Part(NamedTuple):
    """What a request reserves atomically: the `pending` messages of one segment, or all the other messages.

    The cursors of pending messages must be looked up, because their owners and bounds can change at any time.
    """

    request_index: int
    reservation: NewReservation
    pending: ReservedMessages | None = None

    def on_cursors(self, requests: Sequence[ReservationRequest]) -> _Part:
        return self._replace(reservation=self.reservation._replace(requests=requests))


def add_reservations(
    *,
    subject: Subject,
    subscription: SubscriptionRecord,
    requests: Sequence[Hold],
    restarts: bool = True,
    consumer: str = "",
) -> list[ScalableError | None]:
    """Store the requests of any transactions in order, with shared statements. Return the error of each.

    The caller has verified the permission and a stream's ownership. Without `restarts`, the caller sends a
    stream's messages again after an abort. An error is FrameInvalid, TransactionConflict, or the one that
    explains why the transaction is unusable.
    """
    errors: dict[int, ScalableError] = {}
    parts: list[_Part] = []
    for index, request in enumerate(requests):
        try:
            parts += _divide_request(subscription, index, request, restarts=restarts, consumer=consumer)
        except ScalableError as error:
            errors[index] = error

    parts = _locate_pending(subscription, parts)
    while parts:
        for part in parts:
            if refusal := _check_part(part):
                errors[part.request_index] = refusal
        parts = [part for part in parts if part.request_index not in errors]
        group = parts[:MAX_GROUP_RESERVATIONS]
        parts = parts[MAX_GROUP_RESERVATIONS:]

        for part, rejection in _store_parts(subject, subscription, group):
            is_conflict = isinstance(rejection, TransactionConflict)
            moved_part = _follow_cursors(subscription, part) if is_conflict else part
            if moved_part == part:
                errors.setdefault(part.request_index, rejection)
            else:  # The messages have other cursors now, so try again with those.
                parts.append(moved_part)

    return [errors.get(index) for index in range(len(requests))]


def _divide_request(
    subscription: SubscriptionRecord, index: int, request: Hold, *, restarts: bool, consumer: str
) -> list[_Part]:
    """Raises FrameInvalid or TransactionUnknown. An empty request has one part, to check the transaction."""
    transaction_id = parse_transaction_id(request.transaction_id)
    empty = NewReservation(transaction_id, [], request.max_deliveries, request.shared)
    parts = [_Part(index, empty, messages) for messages in request.cursors if messages.is_pending]

    in_ranges = [
        _build_request(subscription, messages)._replace(restarts=restarts, consumer=consumer)
        for messages in request.cursors
        if not messages.is_pending
    ]
    if in_ranges or not parts:
        parts.append(_Part(index, empty).on_cursors(in_ranges))
    return parts


def _locate_pending(subscription: SubscriptionRecord, parts: Sequence[_Part]) -> list[_Part]:
    """Give each part of pending messages the cursors that have them now."""
    pending_offsets = [(part.pending.segment_id, part.pending.ranges) for part in parts if part.pending]
    plans = iter(
        get_storage().plan_pending_reservations(
            pending_offsets, incarnation=subscription.incarnation, subscription=subscription.name
        )
    )
    return [part.on_cursors(next(plans)) if part.pending else part for part in parts]


def _check_part(part: _Part) -> ScalableError | None:
    transaction_id = part.reservation.transaction_id
    requests = part.reservation.requests
    key_ranges = {(request.segment_id, request.hashes) for request in requests}
    if len(key_ranges) < len(requests):
        return FrameInvalid(problem="a reservation must list each key range only once")

    found_count = sum(count_offsets(request.ranges) for request in requests)
    if part.pending and found_count < count_offsets(part.pending.ranges):
        return conflict_error(transaction_id, part.pending.segment_id, "acknowledged")
    return None


def _store_parts(
    subject: Subject, subscription: SubscriptionRecord, parts: Sequence[_Part]
) -> list[tuple[_Part, ScalableError]]:
    """Return the parts that were rejected, with their errors."""
    if not parts:
        return []

    errors = get_storage().add_reservations(
        [part.reservation for part in parts],
        owner=None if subject.superuser else subject.role,
        incarnation=subscription.incarnation,
        subscription_id=subscription.subscription_id,
        is_queue=subscription.type is SubscriptionType.QUEUE,
    )
    return [(part, error) for part, error in zip(parts, errors, strict=True) if error]


def _follow_cursors(subscription: SubscriptionRecord, part: _Part) -> _Part:
    """Return a part for the current cursors. Its conflict may only mean that a key range was divided."""
    if part.pending:
        return _locate_pending(subscription, [part])[0]
    return part.on_cursors(_follow_divisions(subscription, part.reservation.requests))


def _follow_divisions(
    subscription: SubscriptionRecord, requests: Sequence[ReservationRequest]
) -> list[ReservationRequest]:
    """Repeat each request for the current parts of its key range."""
    segment_ids = {request.segment_id for request in requests}
    current_keys = by_segment(subscriptions.ownerships(subscription.subscription_id, segment_ids).owned)

    new_requests = []
    for request in requests:
        key = KeyRange(request.segment_id, request.hashes)
        parts = [part for part in current_keys.get(key.segment_id, ()) if key.contains(part)]
        if parts and sum(part.size for part in parts) == key.size:
            new_requests += [request._replace(hashes=part.hashes) for part in parts]
        else:
            new_requests.append(request)
    return new_requests


def _build_request(subscription: SubscriptionRecord, messages: ReservedMessages) -> ReservationRequest:
    if subscription.type is SubscriptionType.QUEUE and (messages.position or messages.acknowledged):
        raise FrameInvalid(problem="a queue only supports individual acknowledgements")
    return ReservationRequest(
        messages.segment_id,
        subscription.name,
        messages.fence,
        messages.ranges,
        messages.position,
        messages.acknowledged,
        messages.hashes,
    )


def read_states(ids: Sequence[UUID]) -> dict[UUID, TransactionState]:
    """Return the states of transactions of any owner. Raises TransactionUnknown."""
    states = get_storage().transaction_states(ids)
    if unknown := set(ids).difference(states):
        raise TransactionUnknown(transaction_id=str(min(unknown)))
    return states


def redeliver_owned(
    *, subscription: SubscriptionRecord, consumer: str, generations: Mapping[KeyRange, int]
) -> None:
    """Restart delivery wherever the consumer still owns the generation. Raises SubscriptionNotFound."""
    with transaction.atomic():
        locked = subscriptions.lock(subscription.subscription_id)

        owned = subscriptions.current_ownerships(locked.subscription_id).owned
        keys = []
        for key, generation in generations.items():
            with suppress(GenerationSuperseded, SegmentNotOwned):
                keys += find_owned_parts(owned, key, consumer=consumer, generation=generation)

        if keys:
            reconcile_after_abort(locked, keys=keys)


@transaction.atomic
def plan_reset(subscription: SubscriptionRecord, consumer: str, wait: timedelta | None) -> None:
    """Plan or postpone the reset of a V5 consumer, or end it with None. Raises SubscriptionNotFound.

    Both the start and the end of a reset raise the generations of the consumer's key ranges, which fences all
    deliveries so far.
    """
    locked = subscriptions.lock(subscription.subscription_id)
    previous_wait = subscriptions.read_reset_wait(locked.subscription_id, consumer)
    subscriptions.write_reset(locked.subscription_id, consumer, wait)

    starts_or_ends = (previous_wait is None) != (wait is None)
    if starts_or_ends:
        with change_assignment(locked) as plan:
            plan.owned |= {
                key: ownership.after_seek()
                for key, ownership in plan.owned.items()
                if ownership.owner == consumer
            }


def redeliver(subscription: SubscriptionRecord, released: Sequence[ResolvedReservation]) -> None:
    """Deliver released messages again. This is part of the abort, which has locked the subscription."""
    if subscription.type is SubscriptionType.QUEUE:
        for reservation in released:
            events.publish(events.QueueChanged(subscription.subscription_id, reservation.segment_id))
    else:
        keys = {KeyRange(reservation.segment_id, reservation.hashes) for reservation in released}
        reconcile_after_abort(subscription, keys=keys)


def after_commit(applied: Sequence[ResolvedReservation]) -> None:
    """Wake the new owners that waited for a durable commit, and unblock the children of drained segments."""
    reassigned = {
        (reservation.subscription_id, reservation.incarnation)
        for reservation in applied
        if reservation.reassigned
    }
    for subscription_id, incarnation in reassigned:
        events.publish(events.AssignmentChanged(subscription_id, incarnation))

    positions_by_subscription: dict[tuple[int, int], dict[int, int]] = {}
    for reservation in applied:
        subscription_key = reservation.incarnation, reservation.subscription_id
        positions = positions_by_subscription.setdefault(subscription_key, {})
        segment_id = reservation.segment_id
        positions[segment_id] = max(reservation.position, positions.get(segment_id, 0))

    for (incarnation, subscription_id), positions in positions_by_subscription.items():
        drained_ids = get_storage().find_ended(incarnation=incarnation, positions=positions)
        if drained_ids and subscription_id in subscriptions.list_assignable_ids(incarnation):
            reconcile_subscription(subscription_id=subscription_id)
        else:
            for segment_id in drained_ids:
                events.publish(events.QueueChanged(subscription_id, segment_id))


# Inspection
#
# A transaction is visible to its owner, to superusers and to roles that administer every topic that it uses.


@dataclass(frozen=True, slots=True)
class TransactionDetail:
    """A transaction and its use of each topic, by topic name."""

    record: TransactionRecord
    topics: dict[str, TopicUse]
    read_at: datetime

    @property
    def age_seconds(self) -> float:
        return ((self.record.ended_at or self.read_at) - self.record.started_at).total_seconds()


def get_transaction(*, subject: Subject, transaction_id: UUID) -> TransactionRecord:
    """Return a visible transaction, or raise TransactionUnknown."""
    storage = get_storage()
    owner = _owner_filter(subject)

    records = storage.transactions(owner=owner, administered=(), transaction_id=transaction_id)
    if not records:
        administered = _administered_topics(subject)
        if administered:
            records = storage.transactions(
                owner=owner, administered=administered, transaction_id=transaction_id
            )

    if not records:
        raise TransactionUnknown(transaction_id=str(transaction_id))
    return records[0]


def list_transactions(
    *, subject: Subject, state: TransactionState, limit: int, offset: int
) -> list[TransactionRecord]:
    """Return a page of visible transactions: the oldest open ones, or the most recently ended ones."""
    return get_storage().transactions(
        owner=_owner_filter(subject),
        administered=_administered_topics(subject),
        state=state,
        limit=limit,
        offset=offset,
    )


def describe(records: Sequence[TransactionRecord], *, subject: Subject) -> list[TransactionDetail]:
    """Add the topics of each transaction, except those that are deleted or hidden from the subject."""
    uses = get_storage().topic_uses([record.transaction_id for record in records if record.state == "OPEN"])
    for record in records:
        uses += [
            TopicUse(record.transaction_id, incarnation, [], [], [])
            for incarnation in record.incarnations or ()
        ]

    names = access.visible_topic_names(visible_scopes(subject=subject), {use.incarnation for use in uses})
    now = database_now()

    details = {record.transaction_id: TransactionDetail(record, {}, now) for record in records}
    for use in uses:
        if use.incarnation in names:
            details[use.transaction_id].topics[str(names[use.incarnation])] = use
    return list(details.values())


def read_stats() -> TransactionStats:
    return get_storage().transaction_stats()


def _owner_filter(subject: Subject) -> str | None:
    return None if subject.superuser else subject.role


def _administered_topics(subject: Subject) -> list[int]:
    grants = {} if subject.superuser else rules.current().grants_of(subject)
    scopes = [scope for scope, permissions in grants.items() if Permission.ADMIN in permissions]
    return list(access.visible_topics(scopes).values_list("pk", flat=True)) if scopes else []


# Sweeps

ABORTS_PER_SWEEP = 1_000
ABORT_WORK_SECONDS = 10.0
ROWS_PER_DELETE = 2_000
MAX_DELETES_PER_SWEEP = 100
LOGS_PER_SWEEP = 1_000
LABEL_RETENTION_SECONDS = 90 * 86_400


def abort_failed() -> None:
    """Abort transactions that have timed out, or lost their access, a segment or a cursor."""
    deadline = time.monotonic() + ABORT_WORK_SECONDS
    failed_ids = get_storage().failed_transactions(limit=ABORTS_PER_SWEEP)
    revoked_ids = _find_revoked().difference(failed_ids)

    for transaction_id in [*failed_ids, *revoked_ids]:
        # Storage recognizes a timeout itself.
        reason: AbortReason = "revoked" if transaction_id in revoked_ids else "conflict"
        try:
            record = force_abort(transaction_id, reason=reason)
        except OperationalError as error:  # One locked subscription must not delay the other transactions.
            logger.warning("Could not abort transaction %s: %s", transaction_id, error)
        else:
            outcome = record.abort_reason or "committed"
            logger.info("Transaction %s of role %s ended: %s", transaction_id, record.owner, outcome)

        if time.monotonic() > deadline:
            return


def delete_expired() -> None:
    """Delete old outcomes and unused labels, and let readers skip deleted participants."""
    storage = get_storage()
    age_seconds = settings.SCALABLE_TRANSACTION_RETENTION_SECONDS
    storage.advance_pin_floors(limit=LOGS_PER_SWEEP)
    storage.delete_unused_labels(age_seconds=LABEL_RETENTION_SECONDS, limit=ROWS_PER_DELETE)

    for _ in range(MAX_DELETES_PER_SWEEP):
        deleted = storage.delete_ended_transactions(age_seconds=age_seconds, limit=ROWS_PER_DELETE)
        if deleted < ROWS_PER_DELETE:
            break
    storage.delete_unused_tallies(limit=ROWS_PER_DELETE)
