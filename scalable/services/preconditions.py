"""Refuse a change that would undo another, which its caller has not seen.

`audit.record` checks the request's precondition. A service calls that in the transaction of its change and
under its locks, so every rival has either committed its event or waits for this transaction.
"""

from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

from django.db import connection, transaction

from scalable.domain.configuration.descriptions import describe_rival
from scalable.domain.errors import ChangeConflict
from scalable.domain.names import TOPIC_SCHEME
from scalable.domain.preconditions import (
    CREATIONS,
    GUARDS,
    Deed,
    Guard,
    Snapshot,
    is_of_owner,
    is_repetition,
    is_stranded_grant,
    list_owners,
)
from scalable.metadata import audit as audit_metadata
from scalable.metadata.audit import AuditRecord, Author
from scalable.metadata.identity import read_display_names
from scalable.utils import log_context

MAX_AGE_SECONDS = 30 * 86_400
"""The audit log keeps its events for at least this long."""
MAX_EVENTS = 1_000


@dataclass(slots=True)
class _Precondition:
    snapshot: Snapshot
    action: str
    guard: Guard | None
    known_author: Author | None
    """The caller knows of these changes, although its snapshot has not seen them."""
    is_met: bool = False
    """Set when the change has committed, so that the rest of the request does not conflict with it."""

    def list_unseen(
        self, targets: Collection[str], actions: Collection[str], *, prefix: str = "", limit: int = MAX_EVENTS
    ) -> list[AuditRecord]:
        return audit_metadata.list_unseen(
            self.snapshot, targets, actions, prefix=prefix, except_by=self.known_author, limit=limit
        )


_current: ContextVar[_Precondition | None] = ContextVar("scalable_precondition", default=None)


def take_snapshot() -> Snapshot:
    """Call this before the read that the snapshot stands for."""
    return audit_metadata.take_snapshot()


@contextmanager
def require_unchanged(
    snapshot: Snapshot, *, action: str, target: str, has_rivals: bool = True, knows_own_changes: bool = False
) -> Iterator[None]:
    """Make the changes in this block raise ChangeConflict if they would undo one since the snapshot.

    Without `has_rivals`, only a recreated target conflicts.
    """
    now = take_snapshot()
    if snapshot.next_id > now.next_id or snapshot.taken_at_seconds < now.taken_at_seconds - MAX_AGE_SECONDS:
        problem = "it is unknown what has changed, because the snapshot is too old or from another database"
        raise ChangeConflict(change=_format(target), problem=problem)

    guard = GUARDS.get(action) if has_rivals else None
    context = log_context.current()
    known_author = Author(context.actor, context.token_id) if knows_own_changes else None
    token = _current.set(_Precondition(snapshot, action, guard, known_author))
    try:
        # A deletion may take several transactions, of which only the last is audited.
        check(action if guard and guard.is_deletion and not guard.has_owners else "", target)
        yield
    finally:
        _current.reset(token)


def check(action: str, target: object, *, before: Any = None, after: Any = None) -> None:
    """Raise ChangeConflict if this audit event would break the request's precondition, if it has one.

    `audit.record` calls this. Call it too before an effect that a rollback cannot undo.
    """
    precondition = _current.get()
    if precondition is None or precondition.is_met:
        return

    target = str(target)
    request = Deed(action or precondition.action, target)
    unseen = precondition.list_unseen(list_owners(target), {*CREATIONS, *CREATIONS.values()})
    lifecycle = [event for event in unseen if is_of_owner(request, Deed(event.action, event.target))]
    _refuse_namesake(lifecycle)

    for event in lifecycle:
        if is_stranded_grant(Deed(action, target), Deed(event.action, event.target)):
            raise explain(_format(target), event, "has deleted the user meanwhile", is_gone=True)

    guard = precondition.guard
    if guard is None or action != precondition.action:
        return

    if guard.is_deletion and any(event.action in CREATIONS for event in lifecycle):
        return  # It is deleted already, as the service is about to find.

    for event in _list_rivals(precondition, guard, target):
        if guard.overlaps((before, after), (event.before, event.after)):
            change = describe_rival(event.action, event.before, event.after)
            if event.target != target:
                change += f": {_format(event.target)}"
            raise explain(_format(target), event, f"has changed it meanwhile ({change})")

    if connection.in_atomic_block:
        transaction.on_commit(lambda: setattr(precondition, "is_met", True))


def explain(change: str, event: AuditRecord, deed: str, *, is_gone: bool = False) -> ChangeConflict:
    """Return the error that names an event's actor. `is_gone` says that it must not be overruled."""
    error = ChangeConflict(change=change, problem=f"{name_actor(event)} {deed}")
    error.fields.update(by=event.actor, action=event.action, at_ms=event.at_ms, gone=is_gone)
    return error


def name_actor(event: AuditRecord) -> str:
    return read_display_names([event.actor]).get(event.actor) or event.actor


def list_unseen(action: str, target: object) -> list[AuditRecord]:
    """Return the events that the request's precondition has missed, if it has one. The newest comes first."""
    precondition = _current.get()
    if precondition is None:
        return []
    return precondition.list_unseen([str(target)], [action])


def _refuse_namesake(events: Sequence[AuditRecord]) -> None:
    """What is only deleted needs no refusal, because the service does not find it."""
    creations: dict[tuple[str, str], AuditRecord] = {}

    for event in events:  # The newest comes first.
        if event.action not in CREATIONS:
            creations[event.target, event.action] = event
        elif creation := creations.get((event.target, CREATIONS[event.action])):
            deed = "has created it again after it was deleted"
            raise explain(_format(event.target), creation, deed, is_gone=True)


def _list_rivals(precondition: _Precondition, guard: Guard, target: str) -> list[AuditRecord]:
    events = precondition.list_unseen([target], guard.rivals)
    if guard.rivals_within:
        prefix = f"{TOPIC_SCHEME}{_format(target)}/"
        events += precondition.list_unseen([], guard.rivals_within, prefix=prefix, limit=1)
    return [event for event in events if not is_repetition(event.action, event.before, event.after)]


def _format(target: str) -> str:
    return target.removeprefix(TOPIC_SCHEME)
