"""Queries for the grants that have an end. Lock their rows before those of standing grants."""

from collections.abc import Collection
from dataclasses import asdict

from django.db.models import QuerySet

from scalable.domain.access import Permission, Scope, TemporaryGrant
from scalable.metadata.clock import ClockTimestamp, milliseconds, to_datetime
from scalable.models import TemporaryGrant as GrantRow


def read_all() -> list[tuple[TemporaryGrant, float]]:
    """Return each grant, even if it has ended, with the seconds that remain by the database's clock."""
    rows = GrantRow.objects.annotate(now=ClockTimestamp()).order_by("role", "tenant", "namespace", "topic")
    return [(_to_grant(row), (row.ends_at - row.now).total_seconds()) for row in rows]


def count(*, beside: Scope | None = None) -> int:
    """Count all grants, or those in the namespace of a scope. A tenant's own grants count together."""
    if beside is None:
        return GrantRow.objects.count()
    return GrantRow.objects.filter(tenant=beside.tenant, namespace=beside.namespace).count()


def lock(scope: Scope, role: str) -> TemporaryGrant | None:
    row = _select(scope, role).select_for_update().first()
    return None if row is None else _to_grant(row)


def lock_of_role(role: str) -> list[TemporaryGrant]:
    return [_to_grant(row) for row in GrantRow.objects.filter(role=role).select_for_update().order_by("pk")]


def lock_ended(*, limit: int) -> list[TemporaryGrant]:
    """Skip the rows that are locked."""
    ended = GrantRow.objects.filter(ends_at__lte=ClockTimestamp())
    return [_to_grant(row) for row in ended.select_for_update(skip_locked=True)[:limit]]


def put(grant: TemporaryGrant) -> None:
    """Create or replace a grant. The caller has locked its scope."""
    values = {"actions": sorted(map(str, grant.actions)), "ends_at": to_datetime(grant.ends_at_ms)}
    if not _select(grant.scope, grant.role).update(**values):
        GrantRow.objects.create(role=grant.role, **asdict(grant.scope), **values)


def delete(grants: Collection[TemporaryGrant]) -> None:
    for grant in grants:
        _select(grant.scope, grant.role).delete()


def _select(scope: Scope, role: str) -> QuerySet[GrantRow]:
    return GrantRow.objects.filter(role=role, **asdict(scope))


def _to_grant(row: GrantRow) -> TemporaryGrant:
    scope = Scope(row.tenant, row.namespace, row.topic)
    return TemporaryGrant(scope, row.role, frozenset(map(Permission, row.actions)), milliseconds(row.ends_at))
