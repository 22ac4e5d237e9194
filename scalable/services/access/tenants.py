"""Create, update, list and delete tenants."""

from collections.abc import Sequence

from django.db import transaction

from scalable.domain.access import SYSTEM_TENANT, Scope, Subject, refuse_wildcard, validate_role
from scalable.domain.errors import TenantExists, TenantNotEmpty, TenantProtected
from scalable.domain.names import validate_part
from scalable.metadata import access
from scalable.metadata.access import TenantRecord
from scalable.services import audit
from scalable.services.access import authorization, grants
from scalable.services.webhooks import lifecycle as webhooks


def create_tenant(*, tenant: str, admin_roles: Sequence[str] = ()) -> None:
    """Create a tenant. Raises InvalidName or TenantExists."""
    roles = _roles(admin_roles)
    with transaction.atomic():
        if not access.insert_tenant(validate_part(tenant, "tenant"), roles):
            raise TenantExists(tenant=tenant)
        audit.record("tenant.create", tenant, after={"adminRoles": list(roles)})
        authorization.publish_rules_change()


def update_tenant(*, tenant: str, admin_roles: Sequence[str], actor: str) -> None:
    """Replace a tenant's admin roles. Raises InvalidName, TenantNotFound or TenantProtected."""
    with transaction.atomic():
        before = access.lock_tenant(tenant).admin_roles
        roles = _roles(admin_roles, known=before)
        if tenant == SYSTEM_TENANT:
            raise TenantProtected(tenant=tenant)

        access.set_admin_roles(tenant, roles)
        audit.record(  # This locks the idempotency key, which must be the last lock taken.
            "tenant.update",
            tenant,
            actor=actor,
            before={"adminRoles": list(before)},
            after={"adminRoles": list(roles)},
        )
        authorization.publish_rules_change()


def delete_tenant(*, tenant: str, actor: str) -> None:
    """Delete a tenant that has no namespaces. Raises TenantNotFound, TenantProtected or TenantNotEmpty."""
    with transaction.atomic():
        before = access.lock_tenant(tenant).admin_roles
        if tenant == SYSTEM_TENANT:
            raise TenantProtected(tenant=tenant)
        namespace_count = access.count_tenant_namespaces(tenant)
        if namespace_count:
            raise TenantNotEmpty(tenant=tenant, namespaces=namespace_count)

        grants.delete_within(scope=Scope(tenant))
        access.delete_tenant(tenant)
        webhooks.delete_within(scope=tenant, actor=actor)
        audit.record("tenant.delete", tenant, actor=actor, before={"adminRoles": list(before)})
        authorization.publish_rules_change()


def get_tenant(*, tenant: str) -> TenantRecord:
    """Return a tenant. Raises TenantNotFound."""
    return access.read_tenant(tenant)


def list_tenants(*, subject: Subject, limit: int, offset: int = 0) -> tuple[list[TenantRecord], int]:
    """Return a page of the tenants visible to the subject, ordered by name, and their total."""
    scopes = authorization.visible_scopes(subject=subject)
    visible_tenants = None if scopes is None else {scope.tenant for scope in scopes}
    return access.list_tenants(only=visible_tenants, limit=limit, offset=offset)


def list_namespaces(*, tenant: str, subject: Subject, limit: int, offset: int = 0) -> tuple[list[str], int]:
    """Return a page of the namespace names visible to the subject, and their total.

    A subject without access gets an empty list instead of TenantNotFound, which would reveal whether the
    tenant exists.
    """
    scopes = authorization.visible_scopes(subject=subject)
    visible_names = None  # None stands for all.
    if scopes is not None:
        tenant_scopes = [scope for scope in scopes if scope.tenant == tenant]
        if not tenant_scopes:
            return [], 0

        sees_whole_tenant = any(not scope.namespace for scope in tenant_scopes)
        if not sees_whole_tenant:
            visible_names = {scope.namespace for scope in tenant_scopes}

    access.read_tenant(tenant)
    return access.list_tenant_namespaces(tenant, only=visible_names, limit=limit, offset=offset)


def _roles(roles: Sequence[str], *, known: Sequence[str] = ()) -> list[str]:
    """Sort and deduplicate roles. Only roles that are not in `known` are validated."""
    for role in roles:
        if role not in known:
            refuse_wildcard(validate_role(role))
    return sorted(set(roles))
