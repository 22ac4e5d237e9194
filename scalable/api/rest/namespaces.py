"""Tenants and their namespaces, with Pulsar's paths and field names."""

from collections.abc import Iterable
from dataclasses import asdict
from typing import Annotated, Any

from msgspec import Meta

from scalable.api.core.parsing import Body, Query
from scalable.api.rest.common import (
    MAX_NAMES_PAGE,
    NAMESPACE,
    TENANT,
    TOTAL_HEADER,
    CreateOnlyQuery,
    NamespaceText,
    PageQuery,
)
from scalable.api.rest.initial_policies import parse_policies, set_policies
from scalable.api.rest.router import Accepted, Reply, Router
from scalable.domain.access import Level, Permission, Subject
from scalable.domain.capabilities import Capability
from scalable.domain.errors import (
    AccessQuotaExceeded,
    AlreadyExists,
    ClusterNotFound,
    LimitExceeded,
    MalformedPolicy,
    NamespaceDeleting,
    NamespaceNotEmpty,
    NamespaceNotFound,
    NamespaceProtected,
    PolicyInvalid,
    ScalingWindowEnded,
    TenantExists,
    TenantNotEmpty,
    TenantNotFound,
    TenantProtected,
    TopicMigrating,
    TopicProtected,
    TopicsDisabled,
)
from scalable.domain.names import NamespaceName, reject_outer_spaces
from scalable.metadata.access import TenantRecord
from scalable.services import policies
from scalable.services.access import grants, tenants
from scalable.services.topics import namespaces
from scalable.wire import rest

api = Router("Tenants and namespaces", needs_topics=False)

TOTAL = {TOTAL_HEADER: "The number of items on all pages."}
CLUSTER_NAME = "standalone"
"""The name of the only cluster. Pulsar uses the same name in standalone mode."""

Role = Annotated[str, Meta(min_length=1, max_length=255)]
NamespacePolicies = dict[str, Any]
"""Pulsar's Policies. The Java client sends every field, even if the user sets none."""


class NamesQuery(PageQuery):
    limit: Annotated[int, Meta(ge=1, le=MAX_NAMES_PAGE)] = 1_000


@api.get("admin/v2/tenants", Permission.AUTHENTICATED, headers=TOTAL)
def list_tenants(query: NamesQuery, subject: Subject) -> Reply[list[str]]:
    """List the tenants that the caller can access."""
    records, total = tenants.list_tenants(subject=subject, limit=query.limit, offset=query.offset)
    return Reply([tenant.name for tenant in records], {TOTAL_HEADER: str(total)})


@api.get(TENANT, Permission.ADMIN, level=Level.TENANT, errors=[TenantNotFound], attached=True)
def get_tenant(tenant: str) -> rest.Tenant:
    """Get a tenant's admin roles."""
    return serialize_tenant(tenants.get_tenant(tenant=tenant))


def serialize_tenant(record: TenantRecord) -> rest.Tenant:
    return {"adminRoles": list(record.admin_roles), "allowedClusters": [CLUSTER_NAME]}


class TenantInfoBody(Body):
    """A tenant's admin roles and allowed clusters (Pulsar's TenantInfo). A new role with `*` is refused."""

    admin_roles: Annotated[list[Role], Meta(max_length=1_000)] = []
    allowed_clusters: Annotated[list[str], Meta(max_length=100)] = []


@api.put(
    TENANT,
    Permission.SUPERUSER,
    errors=[TenantExists, ClusterNotFound],
    audit="tenant.create",
    needs=Capability.MANAGE_NAMESPACES,
)
def create_tenant(tenant: str, body: TenantInfoBody | None) -> None:
    """Create a tenant."""
    reject_outer_spaces(tenant, "tenant")
    roles = parse_admin_roles(body or TenantInfoBody())
    tenants.create_tenant(tenant=tenant, admin_roles=roles)


def parse_admin_roles(body: TenantInfoBody) -> list[str]:
    """Return the admin roles. Raises ClusterNotFound if the body names an unknown cluster."""
    check_clusters(body.allowed_clusters)
    return body.admin_roles


def check_clusters(clusters: Iterable[str]) -> None:
    for cluster in clusters:
        if cluster != CLUSTER_NAME:
            raise ClusterNotFound(cluster=cluster[:255], known=CLUSTER_NAME)


@api.post(
    TENANT,
    Permission.SUPERUSER,
    errors=[TenantNotFound, TenantProtected, ClusterNotFound],
    audit="tenant.update",
    attached=True,
)
def update_tenant(tenant: str, body: TenantInfoBody, subject: Subject) -> None:
    """Replace a tenant's admin roles."""
    roles = parse_admin_roles(body)
    tenants.update_tenant(tenant=tenant, admin_roles=roles, actor=subject.role)


class DeleteTenantQuery(Query):
    """Pulsar's clients always send `force`. As in Pulsar by default, it does not delete any namespaces."""

    force: bool = False


@api.delete(
    TENANT,
    Permission.SUPERUSER,
    errors=[TenantNotFound, TenantProtected, TenantNotEmpty],
    audit="tenant.delete",
    needs=Capability.MANAGE_NAMESPACES,
)
def delete_tenant(tenant: str, query: DeleteTenantQuery, subject: Subject) -> None:
    """Delete an empty tenant."""
    tenants.delete_tenant(tenant=tenant, actor=subject.role)


@api.get(
    "admin/v2/namespaces/<str:tenant>",
    Permission.AUTHENTICATED,
    errors=[TenantNotFound],
    attached=True,
    headers=TOTAL,
)
def list_namespaces(tenant: str, query: NamesQuery, subject: Subject) -> Reply[list[str]]:
    """List the namespaces that the caller can access."""
    names, total = tenants.list_namespaces(
        tenant=tenant, subject=subject, limit=query.limit, offset=query.offset
    )
    return Reply([f"{tenant}/{name}" for name in names], {TOTAL_HEADER: str(total)})


@api.get(NAMESPACE, Permission.LOOKUP, errors=[NamespaceNotFound], attached=True)
def get_namespace(namespace: NamespaceName) -> rest.Namespace:
    """Get a namespace's policies."""
    settings = policies.get_settings(**asdict(namespace))
    return {
        "scalableTopicAutoScalePolicy": settings.auto_scale_policy,
        "retentionSeconds": settings.retention_seconds,
        "sessionGraceSeconds": settings.session_grace_seconds,
        "deleted": settings.deleting,
        "createdAtMs": settings.created_at_ms,
    }


@api.put(
    NAMESPACE,
    Permission.ADMIN,
    level=Level.TENANT,
    errors=[
        TenantNotFound,
        NamespaceProtected,
        NamespaceDeleting,
        ClusterNotFound,
        LimitExceeded,
        AccessQuotaExceeded,
        MalformedPolicy,
        PolicyInvalid,
        ScalingWindowEnded,
        AlreadyExists,
    ],
    audit="namespace.create",
    needs=Capability.MANAGE_NAMESPACES,
)
def create_namespace(
    namespace: NamespaceName, query: CreateOnlyQuery, body: NamespacePolicies | None, subject: Subject
) -> None:
    """Create a namespace with these policies, unless it exists."""
    initial = parse_policies(body or {})
    check_clusters([*(initial.replication_clusters or ()), *(initial.allowed_clusters or ())])

    def configure() -> None:
        reject_outer_spaces(namespace.namespace, "namespace")
        set_policies(namespace, initial, subject)

    namespaces.create_namespace(**asdict(namespace), configure=configure, create_only=query.create_only)


class DeleteNamespaceQuery(Query):
    """`force` deletes the topics too."""

    force: bool = False


@api.delete(
    NAMESPACE,
    Permission.ADMIN,
    level=Level.TENANT,
    errors=[
        NamespaceNotFound,
        NamespaceNotEmpty,
        TopicProtected,
        TopicMigrating,
        NamespaceProtected,
        TopicsDisabled,
    ],
    audit="namespace.delete",
    needs=Capability.MANAGE_NAMESPACES,
)
def delete_namespace(
    namespace: NamespaceName, query: DeleteNamespaceQuery, subject: Subject
) -> Accepted[None] | None:
    """Delete a namespace (202 if the deletion continues in the background)."""
    finished = namespaces.delete_namespace(**asdict(namespace), force=query.force, actor=subject.role)
    return None if finished else Accepted(None)


class SearchNamespacesQuery(PageQuery):
    """`search` matches part of `tenant/namespace`, ignoring case."""

    search: NamespaceText = ""


@api.get("admin/v2/namespaces", Permission.AUTHENTICATED)
def search_namespaces(query: SearchNamespacesQuery, subject: Subject) -> rest.NamespacePage:
    """Search the caller's namespaces in all tenants."""
    names = grants.search_namespaces(
        subject=subject, search=query.search, limit=query.fetch_limit, offset=query.offset
    )
    return {"namespaces": query.page(names, str), "nextOffset": query.next_offset(names)}
