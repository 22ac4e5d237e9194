"""Pause and resume the writes to a topic. See docs/design/storage.md#paused-writes."""

from collections.abc import Collection

from django.db import transaction

from scalable.domain.access import (
    EVERY_ROLE,
    SYSTEM_TENANT,
    Subject,
    refuse_wildcard,
    reject_workers_role,
    validate_role,
)
from scalable.domain.errors import InvalidParameter, NamespaceProtected, WritesPaused
from scalable.domain.names import TopicName
from scalable.domain.pause_requests import PauseRequest, add_request
from scalable.domain.write_pauses import MAX_ROLES, WritePause, WritePausePlan
from scalable.metadata import topics, write_pauses
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.subscriptions import get_incarnation
from scalable.services import audit
from scalable.storage.registry import get_storage

END_ACTOR = "pause-end"
ENDED_PER_TRANSACTION = 100


def list_pauses(*, name: TopicName) -> list[WritePause]:
    """Raises TopicNotFound."""
    return write_pauses.list_current(get_incarnation(name))


def list_requests(*, name: TopicName, roles: Collection[str] | None) -> dict[str, list[PauseRequest]]:
    """Return the requests of these roles' pauses, or of all pauses, by role. Raises TopicNotFound."""
    now_ms = milliseconds(database_now())
    selected = [pause for pause in list_pauses(name=name) if roles is None or pause.role in roles]
    return {pause.role: pause.list_requests(now_ms=now_ms) for pause in selected}


def plan_pause(*, name: TopicName, roles: Collection[str], until_ms: int | None) -> WritePausePlan:
    """Describe a pause that would begin now. Raises the errors of `pause`."""
    incarnation = get_incarnation(name)
    _check(name, roles, until_ms, write_pauses.list_current(incarnation))
    return write_pauses.read_plan(incarnation, sorted(set(roles)))


@transaction.atomic
def pause(
    *,
    name: TopicName,
    roles: Collection[str],
    until_ms: int | None,
    reason: str | None,
    subject: Subject,
    keep_longer: bool = True,
) -> None:
    """Pause the writes of some roles, or of `EVERY_ROLE`. After the commit, no append stores one.

    With `keep_longer`, a role keeps a pause that lasts at least as long, with its author and reason.
    Raises TopicNotFound, NamespaceProtected, InvalidName or InvalidParameter.
    """
    incarnation = topics.lock_name(name)
    current = {pause.role: pause for pause in write_pauses.list_current(incarnation)}
    _check(name, roles, until_ms, current.values())

    now_ms = milliseconds(database_now())
    pauses = []
    for role in sorted(set(roles)):
        first, *covered = add_request(
            current[role].list_requests(now_ms=now_ms) if role in current else [],
            actor=subject.role,
            until_ms=until_ms,
            reason=reason,
            keep_longer=keep_longer,
            now_ms=now_ms,
        )
        pauses.append(
            WritePause(role, first.since_ms, first.until_ms, first.actor, first.reason, tuple(covered))
        )

    write_pauses.write(incarnation, pauses)
    replaced = [current[pause.role] for pause in pauses if pause.role in current]
    audit.record("topic.pause_writes", name, before=_describe(replaced) or None, after=_describe(pauses))

    # An append that has not seen the pause holds a log's lock, and so commits before this transaction.
    get_storage().pause_appends(incarnation=incarnation)


@transaction.atomic
def resume(*, name: TopicName, roles: Collection[str] | None) -> None:
    """End the pauses of some roles, or all pauses. Raises TopicNotFound, or InvalidParameter.

    A role without a pause is refused while other pauses exist, because the caller would be misled.
    """
    incarnation = topics.lock_name(name)
    current = {pause.role: pause for pause in write_pauses.list_current(incarnation)}
    ending = [pause for role, pause in current.items() if roles is None or role in roles]

    if roles and current and not ending:
        problem = f"only these roles are paused: {', '.join(current)}"
        raise InvalidParameter(parameter="role", value=", ".join(roles), problem=problem)
    if ending:
        _end(name, incarnation, ending)


@transaction.atomic
def remove_ended() -> None:
    """Remove and audit a page of the pauses that have reached their end. Every node may call this at once."""
    for (tenant, namespace, topic, incarnation), ended in write_pauses.lock_ended(
        limit=ENDED_PER_TRANSACTION
    ):
        assert incarnation is not None
        _end(TopicName(tenant, namespace, topic), incarnation, [ended], actor=END_ACTOR)


def require_unpaused(*, incarnation: int, subject: Subject) -> None:
    """Raise WritesPaused if an append would. Only the append's own check is a fence."""
    for pause in write_pauses.list_current(incarnation):
        if pause.applies_to(subject.roles):
            raise WritesPaused(role=pause.role, until_ms=pause.until_ms, note=pause.reason)


def _check(
    name: TopicName, roles: Collection[str], until_ms: int | None, current: Collection[WritePause]
) -> None:
    if name.tenant == SYSTEM_TENANT:
        raise NamespaceProtected(namespace=f"{name.tenant}/{name.namespace}")

    for role in set(roles) - {EVERY_ROLE}:
        refuse_wildcard(reject_workers_role(validate_role(role)))
    if (count := len({*roles, *(pause.role for pause in current)} - {EVERY_ROLE})) > MAX_ROLES:
        problem = f"at most {MAX_ROLES} roles of a topic can be paused, so pause all its writes instead"
        raise InvalidParameter(parameter="roles", value=f"{count} roles", problem=problem)

    if until_ms is not None and until_ms <= milliseconds(database_now()):
        raise InvalidParameter(parameter="untilMs", value=until_ms, problem="the end must be in the future")


def _end(name: TopicName, incarnation: int, pauses: Collection[WritePause], *, actor: str = "") -> None:
    write_pauses.delete(incarnation, [pause.role for pause in pauses])
    audit.record("topic.resume_writes", name, actor=actor, before=_describe(pauses))


def _describe(pauses: Collection[WritePause]) -> dict[str, object]:
    return {
        pause.role: {"untilMs": pause.until_ms, "by": pause.actor, "reason": pause.reason} for pause in pauses
    }
