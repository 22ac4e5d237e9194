"""The kinds of caller in the authorization tests, and the permissions that each has."""

import ssl
import uuid
from collections.abc import Mapping
from io import BytesIO
from pathlib import Path
from typing import Any

from django.urls import resolve

from scalable.api.core.authentication import CERTIFICATE_KEY
from scalable.api.core.request import NodeRequest
from scalable.domain.access import INSTALLATION, Level, Permission, Scope
from scalable.domain.identity import MappingKind
from scalable.services.access import authorization, grants, mappings, tenants, tokens
from tests.support.certificates import Authority
from tests.support.issuers import issuer_token, provider_token

NAMESPACE = Scope("public", "default")
GRANTED = {
    "producer": "produce",
    "consumer": "consume",
    "reader": "lookup",
    "auditor": "read",
    "support": "inspect",
    "namespace admin": "admin",
    "peer": "replicate",
}
VALID = frozenset({*GRANTED, "tenant admin", "other tenant", "outsider", "monitor", "superuser", "system"})
INVALID = ("nobody", "forger", "expired", "revoked")

_ADMINS = {"namespace admin", "tenant admin", "superuser"}
AUTHORIZED: Mapping[Permission, frozenset[str]] = {
    Permission.PRODUCE: frozenset({"producer", *_ADMINS}),
    Permission.CONSUME: frozenset({"consumer", *_ADMINS}),
    Permission.READ: frozenset({"consumer", "auditor", *_ADMINS}),
    Permission.INSPECT: frozenset({"consumer", "auditor", "support", *_ADMINS}),
    Permission.LOOKUP: frozenset(
        {"producer", "consumer", "auditor", "support", "reader", "peer", *_ADMINS, "system"}
    ),
    Permission.ADMIN: frozenset(_ADMINS),
    Permission.REPLICATE: frozenset({"peer", "superuser"}),
    Permission.SUPERUSER: frozenset({"superuser"}),
    Permission.SYSTEM: frozenset({"system"}),
    Permission.METRICS: frozenset({"monitor", "superuser", "system"}),
    Permission.TRANSACT: frozenset({"producer", "consumer", *_ADMINS, "other tenant", "system"}),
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
    grants.grant(scope=INSTALLATION, role="monitor", actions=["metrics"], actor="test")
    tenants.update_tenant(tenant="public", admin_roles=["tenant admin"], actor="test")
    tenants.create_tenant(tenant="elsewhere", admin_roles=["other tenant"])
    revoked = tokens.issue_token(role="admin", actor="test")
    tokens.revoke_token(token_id=revoked.token_id, actor="test")
    role_tokens = {
        role: make_token(role)
        for role in (*GRANTED, "tenant admin", "other tenant", "outsider", "monitor", "system")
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


EXTERNAL = {
    "member of two groups": {"producer", "consumer"},
    "member of the superusers' group": {"superuser"},
    "member of a group called admin": {"outsider"},
    "token of an own issuer": {"consumer"},
    "token that calls itself admin": set(),
    "certificate": {"namespace admin"},
    "certificate that calls itself admin": set(),
    "certificate in a browser": set(),
}
"""External callers, and the callers whose permissions they combine. An empty set fails to authenticate."""


def make_external_callers(directory: Path) -> dict[str, dict[str, Any]]:
    """Return each external caller's part of an ASGI scope. Needs `make_callers` and the `issuers` fixture."""
    for kind, name, role in (
        (MappingKind.GROUP, "writers", "producer"),
        (MappingKind.GROUP, "readers", "consumer"),
        (MappingKind.GROUP, "operators", "admin"),
        (MappingKind.CERTIFICATE, "CN=orders", "namespace admin"),
    ):
        mappings.set_mapping(kind=kind, name=name, role=role, actor="test")
    authority = Authority(directory, "authority")

    def bearer(token: str) -> dict[str, Any]:
        return {"headers": [(b"authorization", f"Bearer {token}".encode())]}

    def certificate(name: str, *headers: tuple[bytes, bytes]) -> dict[str, Any]:
        der = ssl.PEM_cert_to_DER_cert(authority.issue(name).cert.read_text())
        return {"headers": list(headers), "state": {CERTIFICATE_KEY: der}}

    return {
        "member of two groups": bearer(provider_token(groups=["writers", "readers"])),
        "member of the superusers' group": bearer(provider_token(groups=["operators"])),
        "member of a group called admin": bearer(provider_token("admin", groups=["admin", "system"])),
        "token of an own issuer": bearer(issuer_token("consumer")),
        "token that calls itself admin": bearer(issuer_token("admin")),
        "certificate": certificate("orders"),
        "certificate that calls itself admin": certificate("admin"),
        "certificate in a browser": certificate("orders", (b"origin", b"https://evil.example")),
    }


def respond(method: str, path: str, scope: Mapping[str, Any]) -> Any:
    """Call an endpoint with parts of an ASGI scope, which Django's test client cannot set."""
    request = NodeRequest({"type": "http", "method": method, "path": path, **scope}, BytesIO())
    match = request.resolver_match = resolve(path)
    return match.func(request, **match.kwargs)
