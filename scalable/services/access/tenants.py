"""Tenants: made, listed, handed to their admin roles, deleted."""

from collections.abc import Sequence

from django.db import transaction

from scalable.domain.access import SYSTEM_TENANT, Scope, Subject, validate_role
from scalable.domain.errors import TenantExists, TenantNotEmpty, TenantProtected
from scalable.domain.names import validate_part
from scalable.metadata.access import tenants as metadata
from scalable.metadata.access.tenants import TenantRecord
from scalable.services.access import acl_cache, authorization, grants
from scalable.services.audit import log as audit_log


def create_tenant(*, tenant: str, admin_roles: Sequence[str] = (), actor: str) -> None:
    """Make a tenant; raises InvalidName, TenantExists."""
    roles = _roles(admin_roles)
    with transaction.atomic():
        if not metadata.insert(validate_part(tenant, "tenant"), roles):
            raise TenantExists(tenant=tenant)
        audit_log.record("tenant.create", tenant, actor=actor, after={"adminRoles": list(roles)})
        acl_cache.changed()


def update_tenant(*, tenant: str, admin_roles: Sequence[str], actor: str) -> None:
    """Replace the roles that administer a tenant; raises InvalidName, TenantNotFound, TenantProtected."""
    with transaction.atomic():
        before = metadata.lock(tenant).admin_roles
        roles = _roles(admin_roles, known=before)
        if tenant == SYSTEM_TENANT:
            raise TenantProtected(tenant=tenant)
        metadata.set_admin_roles(tenant, roles)
        audit_log.record(  # last: it takes the row of a key, for which a rename waits that has the stamp
            "tenant.update",
            tenant,
            actor=actor,
            before={"adminRoles": list(before)},
            after={"adminRoles": list(roles)},
        )
        acl_cache.changed()


def delete_tenant(*, tenant: str, actor: str) -> None:
    """Delete a tenant without namespaces; raises TenantNotFound, TenantProtected, TenantNotEmpty."""
    with transaction.atomic():
        before = metadata.lock(tenant).admin_roles
        if tenant == SYSTEM_TENANT:
            raise TenantProtected(tenant=tenant)
        namespaces = metadata.count_namespaces(tenant)
        if namespaces:
            raise TenantNotEmpty(tenant=tenant, namespaces=namespaces)
        grants.forget(scope=Scope(tenant))
        metadata.delete(tenant)
        audit_log.record("tenant.delete", tenant, actor=actor, before={"adminRoles": list(before)})
        acl_cache.changed()


def get_tenant(*, tenant: str) -> TenantRecord:
    """Read a tenant; raises TenantNotFound."""
    return metadata.read(tenant)


def list_tenants(*, subject: Subject, limit: int, offset: int = 0) -> tuple[list[TenantRecord], int]:
    """A page of the tenants in which the subject may see anything, by name, and how many those are."""
    scopes = authorization.visible_scopes(subject=subject)
    only = None if scopes is None else {scope.tenant for scope in scopes}
    return metadata.page(only=only, limit=limit, offset=offset)


def list_namespaces(*, tenant: str, subject: Subject, limit: int, offset: int = 0) -> tuple[list[str], int]:
    """A page of the names of a tenant's namespaces in which the subject may see anything, and how many.

    Raises TenantNotFound only to whom sees the tenant; to others the list is empty.
    """
    scopes = authorization.visible_scopes(subject=subject)
    inside = None if scopes is None else {scope for scope in scopes if scope.tenant == tenant}
    if inside is not None and not inside:
        return [], 0
    metadata.read(tenant)
    everything = inside is None or any(not scope.namespace for scope in inside)
    only = None if everything else {scope.namespace for scope in inside or ()}
    return metadata.namespaces(tenant, only=only, limit=limit, offset=offset)


def _roles(roles: Sequence[str], *, known: Sequence[str] = ()) -> list[str]:
    """Give roles in order; those that were there already may stay as they are."""
    return sorted({role if role in known else validate_role(role) for role in roles})
