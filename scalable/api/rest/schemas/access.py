"""What REST reads and answers about grants and tokens.

What REST reads and answers about tenants and namespaces (names as in Pulsar's TenantInfo).
"""

from typing import Annotated, Any, Literal

from msgspec import Meta

from scalable.api.core.parsing import MAX_NAMES_PAGE, Body, Identifier, Query
from scalable.domain.errors import ClusterNotFound
from scalable.metadata.access.tenants import TenantRecord
from scalable.metadata.access.tokens import TokenRecord
from scalable.services.access.tokens import IssuedToken

SHORTEST_TTL_SECONDS = 0.001
LONGEST_TTL_SECONDS = 100 * 366 * 24 * 3600
Action = Literal["produce", "consume", "lookup", "admin"]
Actions = Annotated[list[Action], Meta(min_length=1, max_length=4)]
Permissions = dict[str, list[Action]]
"""The actions of each role."""


class MintBody(Body):
    """For which role, and for how many seconds; `null` is for ever."""

    role: Annotated[str, Meta(min_length=1, max_length=255)]
    ttl_seconds: Annotated[float, Meta(ge=SHORTEST_TTL_SECONDS, le=LONGEST_TTL_SECONDS)] | None = None


class IssuedBody(Body):
    """A new token, shown this once."""

    id: str
    role: str
    token: str
    expires_at_ms: int | None


class TokenBody(Body):
    """A token that was given out, without the token itself."""

    id: str
    role: str
    created_by: str
    created_at_ms: int
    expires_at_ms: int | None
    revoked_at_ms: int | None


class TokensBody(Body):
    """A page of the tokens, the newest first, and how many there are."""

    tokens: list[TokenBody]
    total: int


def issued_body(issued: IssuedToken) -> dict[str, Any]:
    """Write a new token."""
    return {
        "id": issued.token_id,
        "role": issued.role,
        "token": issued.token,
        "expiresAtMs": issued.expires_at_ms,
    }


def token_body(view: TokenRecord) -> dict[str, Any]:
    """Write a token of a list."""
    return {
        "id": view.token_id,
        "role": view.role,
        "createdBy": view.created_by,
        "createdAtMs": view.created_at_ms,
        "expiresAtMs": view.expires_at_ms,
        "revokedAtMs": view.revoked_at_ms,
    }


CLUSTER = "standalone"
"""The one cluster there is, by the name that Pulsar gives to a single one."""
Role = Annotated[str, Meta(min_length=1, max_length=255)]


class NamesQuery(Query):
    """A page of names."""

    limit: Annotated[int, Meta(ge=1, le=MAX_NAMES_PAGE)] = 1_000
    offset: Identifier = 0


class TenantInfoBody(Body):
    """The roles that administer a tenant, and its clusters, of which there is one."""

    admin_roles: Annotated[list[Role], Meta(max_length=1_000)] = []
    allowed_clusters: Annotated[list[str], Meta(max_length=100)] = []


class NamespaceBody(Body):
    """What a namespace sets for its topics; what is null, they take from the defaults."""

    scalable_topic_auto_scale_policy: dict[str, Any] | None
    retention_seconds: int | None
    session_grace_seconds: float | None
    deleted: bool
    created_at_ms: int


def admin_roles_of(body: TenantInfoBody) -> list[str]:
    """The admin roles that a body names; raises ClusterNotFound for a cluster that is not there."""
    for cluster in body.allowed_clusters:
        if cluster != CLUSTER:
            raise ClusterNotFound(cluster=cluster[:255], known=CLUSTER)
    return body.admin_roles


def tenant_info(view: TenantRecord) -> dict[str, Any]:
    """Write a tenant."""
    return {"adminRoles": list(view.admin_roles), "allowedClusters": [CLUSTER]}
