"""Queries for tenants."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from django.db.models import Q

from scalable.domain.errors import TenantNotFound
from scalable.metadata.clock import ClockTimestamp, milliseconds
from scalable.models import Namespace
from scalable.models.access import Grant, Tenant


@dataclass(frozen=True, slots=True)
class TenantRecord:
    """A tenant and its admin roles."""

    name: str
    admin_roles: tuple[str, ...]
    created_at_ms: int


def insert(name: str, admin_roles: Sequence[str]) -> bool:
    """Create a tenant unless it exists. Return whether it was created."""
    _, created = Tenant.objects.get_or_create(
        name=name, defaults={"admin_roles": list(admin_roles), "created_at": ClockTimestamp()}
    )
    return created


def read(name: str) -> TenantRecord:
    """Return a tenant or raise TenantNotFound."""
    row = Tenant.objects.filter(name=name).first()
    if row is None:
        raise TenantNotFound(tenant=name)
    return _to_record(row)


def lock(name: str) -> TenantRecord:
    """Lock and return a tenant, or raise TenantNotFound.

    The lock blocks the creation of namespaces and grants in the tenant.
    """
    row = Tenant.objects.select_for_update().filter(name=name).first()
    if row is None:
        raise TenantNotFound(tenant=name)
    return _to_record(row)


def lock_for_roles(roles: Collection[str]) -> list[TenantRecord]:
    """Lock, in name order, the tenants in which any of these roles is an admin or has a grant."""
    granted = Grant.objects.filter(role__in=list(roles)).values("tenant")
    affected = Q(admin_roles__overlap=list(roles)) | Q(name__in=granted)
    return [_to_record(row) for row in Tenant.objects.select_for_update().filter(affected).order_by("name")]


def prevent_deletion(*names: str) -> None:
    """Prevent these tenants from being deleted until the transaction ends, or raise TenantNotFound."""
    rows = Tenant.objects.select_for_update(no_key=True).filter(name__in=names).order_by("name")
    found = set(rows.values_list("name", flat=True))
    for name in names:
        if name not in found:
            raise TenantNotFound(tenant=name)


def set_admin_roles(name: str, admin_roles: Sequence[str]) -> None:
    Tenant.objects.filter(name=name).update(admin_roles=list(admin_roles))


def delete(name: str) -> None:
    """Delete a tenant that has no namespaces or grants. The caller must hold its lock."""
    Tenant.objects.filter(name=name).delete()


def count_namespaces(name: str) -> int:
    return Namespace.objects.filter(tenant=name).count()


def page(*, only: Collection[str] | None, limit: int, offset: int) -> tuple[list[TenantRecord], int]:
    """Return a page of tenants in name order, and the total count. `only` filters by name."""
    rows = Tenant.objects.order_by("name")
    if only is not None:
        rows = rows.filter(name__in=list(only))
    return [_to_record(row) for row in rows[offset : offset + limit]], rows.count()


def namespaces(name: str, *, only: Collection[str] | None, limit: int, offset: int) -> tuple[list[str], int]:
    """Return a page of a tenant's namespace names, and the total count. `only` filters by name."""
    rows = Namespace.objects.filter(tenant=name).order_by("name")
    if only is not None:
        rows = rows.filter(name__in=list(only))
    return list(rows.values_list("name", flat=True)[offset : offset + limit]), rows.count()


def _to_record(row: Tenant) -> TenantRecord:
    return TenantRecord(row.name, tuple(row.admin_roles), milliseconds(row.created_at))
