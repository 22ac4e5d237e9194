"""Find the roles that would lose a permission that they use."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import astuple

from scalable.domain.access import EVERY_ROLE, Permission, Scope, Subject, implied
from scalable.domain.configuration.changes import Change
from scalable.domain.configuration.settings import GRANT, ROLES
from scalable.domain.effects import Effect
from scalable.domain.expiry import format_time
from scalable.domain.names import TopicName
from scalable.metadata import stats, subscriptions
from scalable.metadata.dependents import Use
from scalable.services.dependents import find_lost_admin_scopes, find_lost_uses


def list_lost_grants(changes: Sequence[Change]) -> Iterator[tuple[int, Effect]]:
    """A role's changes count together, so a permission that moves to another scope is not lost."""
    indexes_by_role: dict[str, dict[Scope, int]] = defaultdict(dict)
    for index, change in enumerate(changes):
        if change.setting is GRANT and change.role:
            indexes_by_role[change.role][Scope(*astuple(change.scope))] = index

    for role, indexes in indexes_by_role.items():
        reduced = {
            scope: index
            for scope, index in indexes.items()
            if _to_permissions(changes[index].old) - _to_permissions(changes[index].new)
        }
        if not reduced:
            continue

        grants = {scope: _to_permissions(changes[index].new) for scope, index in indexes.items()}
        for use in find_lost_uses(role=role, grants=grants):
            # A topic's workers can also lose their use of another topic, such as that for retries.
            enclosing = [reduced[scope] for scope in Scope(*astuple(use.topic)).enclosing if scope in reduced]
            cause = enclosing[-1] if enclosing else min(reduced.values())
            yield cause, Effect("revokes_permission", use.topic, use.subscription, detail=_describe_use(use))


def list_lockouts(changes: Sequence[Change], subject: Subject) -> Iterator[tuple[int, Effect]]:
    """The caller uses its admin permission for this very list, and could not grant it back."""
    grants_by_role: dict[str, dict[Scope, frozenset[Permission]]] = defaultdict(dict)
    causes: dict[Scope, int] = {}
    for index, change in enumerate(changes):
        if change.role and change.role in subject.roles:
            scope = Scope(*astuple(change.scope))
            grants_by_role[change.role][scope] = _to_permissions(change.new)
            if Permission.ADMIN in _to_permissions(change.old):
                causes[scope] = index
    if not causes:
        return

    for scope in find_lost_admin_scopes(subject=subject, grants_by_role=grants_by_role):
        if scope in causes:
            detail = f"{subject.role}, which makes this change and could not undo it"
            yield causes[scope], Effect("revokes_permission", detail=detail)


def _to_permissions(actions: object) -> frozenset[Permission]:
    return implied(frozenset(map(Permission, actions))) if isinstance(actions, list) else frozenset()


def _describe_use(use: Use) -> str:
    if use.last_write_at_ms is None:
        return f"{use.role}, which may consume the subscription {use.subscription}"
    return f"{use.role}, which last wrote on {format_time(use.last_write_at_ms)}"


def list_lost_subscriptions(changes: Sequence[Change]) -> Iterator[tuple[int, Effect]]:
    """Name the roles that are removed from a subscription that has consumers."""
    restricted = {
        (change.incarnation, change.subscription): (index, change.scope)
        for index, change in enumerate(changes)
        if change.setting is ROLES and EVERY_ROLE not in change.new
        if change.incarnation and isinstance(change.scope, TopicName)
    }
    if not restricted:
        return

    incarnations = list({incarnation for incarnation, _ in restricted})
    records = subscriptions.list_for_topics(incarnations)
    consumers = stats.count_consumers([record.subscription_id for record in records], incarnations)

    for record in records:
        if record.subscription_id in consumers and (record.incarnation, record.name) in restricted:
            cause, topic = restricted[record.incarnation, record.name]
            for role in sorted(set(record.roles) - set(changes[cause].new)):
                who = "every other role" if role == EVERY_ROLE else role
                detail = f"{who}, which may be running the consumers of {record.name}"
                yield cause, Effect("revokes_permission", topic, record.name, detail=detail)
