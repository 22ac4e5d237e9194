"""The kinds of caller in the authorization tests, and the permissions that each has."""

import uuid
from collections.abc import Mapping

from scalable.domain.access import Level, Permission, Scope
from scalable.services.access import authorization, grants, tenants, tokens

NAMESPACE = Scope("public", "default")
GRANTED = {
    "producer": "produce",
    "consumer": "consume",
    "reader": "lookup",
    "namespace admin": "admin",
    "peer": "replicate",
}
VALID = frozenset({*GRANTED, "tenant admin", "other tenant", "outsider", "superuser", "system"})
INVALID = ("nobody", "forger", "expired", "revoked")

_ADMINS = {"namespace admin", "tenant admin", "superuser"}
AUTHORIZED: Mapping[Permission, frozenset[str]] = {
    Permission.PRODUCE: frozenset({"producer", *_ADMINS}),
    Permission.CONSUME: frozenset({"consumer", *_ADMINS}),
    Permission.LOOKUP: frozenset({"producer", "consumer", "reader", "peer", *_ADMINS, "system"}),
    Permission.ADMIN: frozenset(_ADMINS),
    Permission.REPLICATE: frozenset({"peer", "superuser"}),
    Permission.SUPERUSER: frozenset({"superuser"}),
    Permission.SYSTEM: frozenset({"system"}),
    Permission.OBSERVE: frozenset({"superuser", "system"}),
    Permission.AUTHENTICATED: VALID,
}
"""The callers that have each permission in `public/default`."""


def authorized_callers(permission: Permission, level: Level) -> frozenset[str]:
    """Return the callers that have a permission at this level of `public/default`."""
    return AUTHORIZED[permission] - ({"namespace admin"} if level is Level.TENANT else set())


def make_callers() -> dict[str, str]:
    """Create the grants for each kind of caller and return the callers' tokens."""
    for role, action in GRANTED.items():
        grants.grant(scope=NAMESPACE, role=role, actions=[action], actor="test")
    tenants.update_tenant(tenant="public", admin_roles=["tenant admin"], actor="test")
    tenants.create_tenant(tenant="elsewhere", admin_roles=["other tenant"])
    revoked = tokens.issue_token(role="admin", actor="test")
    tokens.revoke_token(token_id=revoked.token_id, actor="test")
    role_tokens = {
        role: make_token(role) for role in (*GRANTED, "tenant admin", "other tenant", "outsider", "system")
    }
    return {
        **role_tokens,
        "superuser": make_token("admin"),
        "forger": "forged",
        "expired": authorization.mint_token(role="admin", ttl_seconds=-1),
        "revoked": revoked.token,
        "nobody": "",
    }


def make_token(role: str) -> str:
    """Create a token with an id, like the tokens that the API issues."""
    return authorization.mint_token(role=role, token_id=str(uuid.uuid4()))
