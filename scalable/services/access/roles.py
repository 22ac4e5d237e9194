"""Clean up or transfer a role's access when its user is deleted or renamed."""

from collections.abc import Collection, Mapping

from django.db import transaction

from scalable.domain.names import validate_part
from scalable.metadata.access import grants as grant_rows
from scalable.metadata.access import tenants as tenant_rows
from scalable.metadata.access import tokens as token_rows
from scalable.metadata.audit import idempotency as keys
from scalable.services.access import grants, tenants, tokens
from scalable.storage.registry import get_storage


def delete(*, roles: Collection[str], actor: str) -> None:
    """Remove all access of these roles, so that a new user with the same name inherits nothing."""
    _replace_roles(dict.fromkeys(roles), actor)


def rename(*, role: str, to: str, actor: str) -> None:
    """Transfer a role's grants, tenant administration, producers and idempotency keys to another role.

    Its tokens contain the old name and are revoked.

    Raises InvalidName.
    """
    _replace_roles({role: validate_part(to, "role")}, actor)


def _replace_roles(replacements: Mapping[str, str | None], actor: str) -> None:
    with transaction.atomic():
        # Lock all rows first. Any write locks the row that holds the version of the access rules, and locking
        # another row after that can deadlock.
        locked_tenants = tenant_rows.lock_for_roles(replacements)
        rows = grant_rows.lock_role_grants({*replacements, *filter(None, replacements.values())})
        token_ids = token_rows.lock_for_roles(replacements)
        for tenant in locked_tenants:
            if not replacements.keys().isdisjoint(tenant.admin_roles):
                admin_roles = [
                    new_role for role in tenant.admin_roles if (new_role := replacements.get(role, role))
                ]
                tenants.update_tenant(tenant=tenant.name, admin_roles=admin_roles, actor=actor)
        for scope, role in rows:
            if role in replacements:
                grants.transfer(scope=scope, role=role, to_role=replacements[role], actor=actor)
        for token_id in token_ids:
            tokens.revoke_token(token_id=token_id, actor=actor)
        for role, new_role in sorted(replacements.items()):
            get_storage().transfer_producers(role, new_role=new_role)
        # Idempotency keys come last in the lock order.
        for role, new_role in sorted(replacements.items()):
            keys.transfer(role, new_role=new_role)
