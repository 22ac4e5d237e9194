"""Request and response types for tenants, namespaces, grants and tokens."""

from collections.abc import Iterable
from dataclasses import astuple
from typing import Annotated, Any, Literal

from msgspec import Meta

from scalable.api.core.parsing import Body, Query
from scalable.api.rest.schemas.audit import FilterText
from scalable.api.rest.schemas.common import MAX_NAMES_PAGE, Page, PageQuery
from scalable.domain.errors import ClusterNotFound
from scalable.metadata.access import GrantRecord, TenantRecord, TokenRecord
from scalable.services.access.tokens import IssuedToken

MIN_TTL_SECONDS = 0.001
MAX_TTL_SECONDS = 100 * 366 * 24 * 3600
Action = Literal["produce", "consume", "lookup", "admin", "replicate"]
Actions = Annotated[list[Action], Meta(min_length=1, max_length=5)]
Permissions = dict[str, list[Action]]
"""The granted actions, by role."""
CLUSTER = "standalone"
"""The name of the only cluster. Pulsar uses the same name in standalone mode."""
Role = Annotated[str, Meta(min_length=1, max_length=255)]


class TopicPermissionsQuery(Query):
    """`inherited=false` omits the grants on the topic's namespace and tenant."""

    inherited: bool = True


class SearchGrantsQuery(PageQuery):
    """`search` matches part of the role or the scope, ignoring case."""

    search: FilterText = ""


class GrantBody(Body):
    """A role's direct grant. `scope` is `tenant`, `tenant/namespace` or `tenant/namespace/topic`."""

    role: str
    scope: str
    actions: list[Action]


class GrantPage(Page):
    """A page of grants, ordered by role and scope."""

    grants: list[GrantBody]
    total: int


def serialize_grant(grant: GrantRecord) -> dict[str, Any]:
    scope = "/".join(filter(None, astuple(grant.scope)))
    return {"role": grant.role, "scope": scope, "actions": sorted(grant.actions)}


class CreateTokenBody(Body):
    """A request for a token. Without `ttlSeconds`, the token never expires."""

    role: Annotated[str, Meta(min_length=1, max_length=255)]
    ttl_seconds: Annotated[float, Meta(ge=MIN_TTL_SECONDS, le=MAX_TTL_SECONDS)] | None = None


class IssuedTokenBody(Body):
    """A new token. The server cannot show it again."""

    id: str
    role: str
    token: str
    expires_at_ms: int | None


class TokenBody(Body):
    """The metadata of an issued token."""

    id: str
    role: str
    created_by: str
    created_at_ms: int
    expires_at_ms: int | None
    revoked_at_ms: int | None


class TokenPage(Page):
    """A page of tokens, newest first."""

    tokens: list[TokenBody]
    total: int


def serialize_issued_token(issued: IssuedToken) -> dict[str, Any]:
    return {
        "id": issued.token_id,
        "role": issued.role,
        "token": issued.token,
        "expiresAtMs": issued.expires_at_ms,
    }


def serialize_token(record: TokenRecord) -> dict[str, Any]:
    return {
        "id": record.token_id,
        "role": record.role,
        "createdBy": record.created_by,
        "createdAtMs": record.created_at_ms,
        "expiresAtMs": record.expires_at_ms,
        "revokedAtMs": record.revoked_at_ms,
    }


class NamesQuery(PageQuery):
    limit: Annotated[int, Meta(ge=1, le=MAX_NAMES_PAGE)] = 1_000


class DeleteTenantQuery(Query):
    """Pulsar's clients always send `force`. As in Pulsar by default, it does not delete any namespaces."""

    force: bool = False


class TenantInfoBody(Body):
    """A tenant's admin roles and allowed clusters (Pulsar's TenantInfo)."""

    admin_roles: Annotated[list[Role], Meta(max_length=1_000)] = []
    allowed_clusters: Annotated[list[str], Meta(max_length=100)] = []


class NamespaceBody(Body):
    """A namespace and its policies. A null policy means that the server default applies."""

    scalable_topic_auto_scale_policy: dict[str, Any] | None
    retention_seconds: int | None
    session_grace_seconds: float | None
    deleted: bool
    created_at_ms: int


def parse_admin_roles(body: TenantInfoBody) -> list[str]:
    """Return the admin roles. Raises ClusterNotFound if the body names an unknown cluster."""
    check_clusters(body.allowed_clusters)
    return body.admin_roles


def check_clusters(clusters: Iterable[str]) -> None:
    for cluster in clusters:
        if cluster != CLUSTER:
            raise ClusterNotFound(cluster=cluster[:255], known=CLUSTER)


def serialize_tenant(record: TenantRecord) -> dict[str, Any]:
    return {"adminRoles": list(record.admin_roles), "allowedClusters": [CLUSTER]}
