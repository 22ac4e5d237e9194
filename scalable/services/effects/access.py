"""Find the roles that would lose a permission that they use."""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import astuple
from functools import cache
from time import monotonic

from scalable.domain.access import EVERY_ROLE, Permission, Scope, Subject, implied
from scalable.domain.configuration.changes import Change
from scalable.domain.configuration.settings import GRANT, ROLES
from scalable.domain.effects import Effect, unknown_effect
from scalable.domain.names import TopicName
from scalable.domain.units import format_time
from scalable.metadata import stats, subscriptions
from scalable.metadata.dependents import Use, Uses
from scalable.services.dependents import ProposedGrants

UNEXAMINED = unknown_effect(detail="take a permission from applications that were not examined")

Causes = Mapping[Scope, int]
"""The index of the change of one role's grant on each scope."""


def list_lost_grants(
    changes: Sequence[Change], subject: Subject, deadline: float
) -> Iterator[tuple[int, Effect]]:
    """All changes of grants count together, so a permission that moves to another scope is not lost."""
    grants_by_role: dict[str, dict[Scope, frozenset[Permission]]] = defaultdict(dict)
    reductions: dict[str, dict[Scope, int]] = defaultdict(dict)
    for index, change in enumerate(changes):
        if change.setting is GRANT and change.role:
            scope = Scope(*astuple(change.scope))
            grants_by_role[change.role][scope] = _to_permissions(change.new)
            if _to_permissions(change.old) - _to_permissions(change.new):
                reductions[change.role][scope] = index
    if not reductions:
        return

    proposed = ProposedGrants(grants_by_role)
    for role, causes in reductions.items():
        if role in subject.roles:
            yield from _list_lockouts(changes, causes, proposed, subject)

        uses = proposed.find_lost_uses(role) if monotonic() < deadline else Uses([], is_complete=False)
        yield from _blame_uses(uses, causes)


def _blame_uses(uses: Uses, causes: Causes) -> Iterator[tuple[int, Effect]]:
    @cache
    def find_cause(topic: TopicName) -> int:
        # A topic's workers can also lose their use of another topic, such as that for retries.
        enclosing = [causes[scope] for scope in Scope(*astuple(topic)).enclosing if scope in causes]
        return enclosing[-1] if enclosing else min(causes.values())

    for use in uses.listed:
        effect = Effect("revokes_permission", use.topic, use.subscription, detail=_describe_use(use))
        yield find_cause(use.topic), effect
    if not uses.is_complete:
        for cause in causes.values():
            yield cause, UNEXAMINED


def _list_lockouts(
    changes: Sequence[Change], causes: Causes, proposed: ProposedGrants, subject: Subject
) -> Iterator[tuple[int, Effect]]:
    """The caller uses its admin permission for this very list, and could not grant it back."""
    for scope, cause in causes.items():
        was_admin = Permission.ADMIN in _to_permissions(changes[cause].old)
        if was_admin and not proposed.may_administer(subject, scope):
            detail = f"{subject.role}, which makes this change and could not undo it"
            yield cause, Effect("revokes_permission", detail=detail)


def _to_permissions(actions: object) -> frozenset[Permission]:
    return implied(frozenset(map(Permission, actions))) if isinstance(actions, list) else frozenset()


def _describe_use(use: Use) -> str:
    if use.last_write_at_ms is None:
        return f"{use.role}, which may consume the subscription {use.subscription}"
    return f"{use.role}, which last wrote on {format_time(use.last_write_at_ms)}"


def list_lost_subscriptions(changes: Sequence[Change], deadline: float) -> Iterator[tuple[int, Effect]]:
    """Name the roles that are removed from a subscription that has consumers."""
    restricted = {
        (change.incarnation, change.subscription): (index, change.scope)
        for index, change in enumerate(changes)
        if change.setting is ROLES and EVERY_ROLE not in change.new
        if change.incarnation and isinstance(change.scope, TopicName)
    }
    if not restricted:
        return
    if monotonic() >= deadline:
        yield from ((cause, UNEXAMINED) for cause, _ in restricted.values())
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
