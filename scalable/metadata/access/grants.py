"""Queries for grants and for the access rules that nodes cache."""

from collections import defaultdict
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from uuid import UUID

from django.db.models import Q, QuerySet, Value
from django.db.models.functions import Concat

from scalable.domain.access import Grants, Permission, Scope
from scalable.metadata.clock import ClockTimestamp
from scalable.models.access import AccessStamp, Grant, ServiceToken, Tenant


@dataclass(frozen=True, slots=True)
class AccessRules:
    """A snapshot of the grants and revoked tokens, with the stamp that identifies its version."""

    stamp: UUID | None = None
    grants: dict[str, Grants] = field(default_factory=dict)
    """Grants by role. A tenant's admin roles have the admin permission on that tenant."""
    revoked: frozenset[str] = frozenset()
    """The ids of revoked tokens that have not expired."""


@dataclass(frozen=True, slots=True)
class GrantRecord:
    """A role's direct grant on a scope."""

    scope: Scope
    role: str
    actions: frozenset[Permission]


def read_stamp() -> UUID | None:
    """Return the current version of the access rules."""
    return AccessStamp.objects.values_list("stamp", flat=True).first()


def read_rules() -> AccessRules:
    """Read all access rules.

    The stamp is read first, so a concurrent change makes the result look stale and it is reloaded.
    """
    stamp = read_stamp()
    granted: defaultdict[str, dict[Scope, frozenset[Permission]]] = defaultdict(dict)
    for tenant, namespace, topic, role, actions in Grant.objects.values_list(
        "tenant", "namespace", "topic", "role", "actions"
    ).iterator():
        granted[role][Scope(tenant, namespace, topic)] = frozenset(map(Permission, actions))
    for tenant, roles in Tenant.objects.exclude(admin_roles=[]).values_list("name", "admin_roles"):
        for role in roles:
            scopes = granted[role]
            scopes[Scope(tenant)] = scopes.get(Scope(tenant), frozenset()) | {Permission.ADMIN}
    return AccessRules(stamp, dict(granted), _revoked_token_ids())


def _revoked_token_ids() -> frozenset[str]:
    unexpired = Q(expires_at=None) | Q(expires_at__gt=ClockTimestamp())
    tokens = ServiceToken.objects.filter(unexpired, revoked_at__isnull=False)
    return frozenset(tokens.values_list("token_id", flat=True))


def grants_at(scope: Scope) -> dict[str, frozenset[Permission]]:
    """Return each role's permissions on this scope, excluding inherited ones."""
    rows = _filter_scope(scope).order_by("role").values_list("role", "actions")
    return {role: frozenset(map(Permission, actions)) for role, actions in rows}


def page(*, search: str, limit: int, offset: int) -> tuple[list[GrantRecord], int]:
    """Return a page of the grants whose role or scope contains `search`, and their total."""
    rows = (
        Grant.objects.annotate(path=Concat("tenant", Value("/"), "namespace", Value("/"), "topic"))
        .filter(Q(role__icontains=search) | Q(path__icontains=search))
        .order_by("role", "tenant", "namespace", "topic")
    )
    records = [
        GrantRecord(
            Scope(row.tenant, row.namespace, row.topic), row.role, frozenset(map(Permission, row.actions))
        )
        for row in rows[offset : offset + limit]
    ]
    return records, rows.count()


def count_grants() -> int:
    return Grant.objects.count()


def count_role_grants(role: str, *, tenant: str, namespace: str) -> int:
    return Grant.objects.filter(role=role, tenant=tenant, namespace=namespace).count()


def list_role_topics(roles: Collection[str], *, tenant: str, namespace: str) -> list[tuple[str, str]]:
    """Return (role, topic) for each grant of these roles on a topic of the namespace."""
    rows = Grant.objects.filter(role__in=roles, tenant=tenant, namespace=namespace).exclude(topic="")
    return list(rows.order_by("topic", "role").values_list("role", "topic"))


def count_grants_at(scope: Scope) -> int:
    return _filter_scope(scope).count()


def has_grant(scope: Scope, role: str) -> bool:
    return _filter_scope(scope).filter(role=role).exists()


def put_grant(scope: Scope, role: str, actions: Iterable[Permission]) -> None:
    """Create or replace a role's grant on a scope."""
    values = sorted(action.value for action in actions)
    if not _filter_scope(scope).filter(role=role).update(actions=values):
        Grant.objects.create(
            tenant=scope.tenant,
            namespace=scope.namespace,
            topic=scope.topic,
            role=role,
            actions=values,
            created_at=ClockTimestamp(),
        )


def delete_grant(scope: Scope, role: str) -> bool:
    """Delete a role's grant on a scope. Return whether it existed."""
    return bool(_filter_scope(scope).filter(role=role).delete()[0])


def rename_grant(scope: Scope, role: str, new_role: str) -> None:
    """Transfer a grant to a role that has no grant on this scope.

    The row is updated in place so that a concurrent deletion of the scope still removes it.
    """
    _filter_scope(scope).filter(role=role).update(role=new_role)


def lock_role_grants(roles: Collection[str]) -> list[tuple[Scope, str]]:
    """Lock all grants of these roles and return them as (scope, role) pairs."""
    rows = Grant.objects.select_for_update().filter(role__in=list(roles)).order_by("pk")
    return [(Scope(row.tenant, row.namespace, row.topic), row.role) for row in rows]


def delete_grants_within(scope: Scope) -> bool:
    """Delete the grants on a scope and on everything inside it. Return whether there were any."""
    within = Q(tenant=scope.tenant)
    if scope.namespace:
        within &= Q(namespace=scope.namespace)
    if scope.topic:
        within &= Q(topic=scope.topic)
    # DELETE locks rows in an arbitrary order. Lock them by primary key first to avoid deadlocks.
    rows = Grant.objects.filter(within)
    return bool(list(rows.select_for_update().order_by("pk").values_list("pk"))) and bool(rows.delete()[0])


def _filter_scope(scope: Scope) -> QuerySet[Grant]:
    return Grant.objects.filter(tenant=scope.tenant, namespace=scope.namespace, topic=scope.topic)
