"""Admin operations for tenants, namespaces and nodes."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, Literal

from scalable.client.admin.http import Json, RestClient, decode_body, join_path, page_items

TENANT_ROOT = "/admin/v2/tenants"
NAMESPACE_ROOT = "/admin/v2/namespaces"
NODE_ROOT = "/admin/v2/nodes"
COLLECTION_ROOT = "/admin/v2/scalable-topics"
Sort = Literal["name", "created", "segments", "rate"]
TopicState = Literal["STEADY", "RESHAPING"]


class TenantAdmin(RestClient):
    """Tenant, namespace and node methods of `Admin`."""

    def list_tenants(self, *, limit: int = 1_000, offset: int = 0) -> list[str]:
        """Name the tenants in which the caller may do anything, a page of them."""
        names: list[str] = self._json("GET", TENANT_ROOT, params={"limit": limit, "offset": offset})
        return names

    def get_tenant(self, tenant: str) -> Json:
        """Give a tenant's `adminRoles`; raises TenantNotFound."""
        return self._object("GET", _tenant_path(tenant))

    def create_tenant(self, tenant: str, *, admin_roles: Collection[str] = ()) -> None:
        """Create a tenant; raises TenantExists."""
        self._call("PUT", _tenant_path(tenant), json={"adminRoles": list(admin_roles)})

    def update_tenant(self, tenant: str, *, admin_roles: Collection[str]) -> None:
        """Replace a tenant's admin roles; raises TenantNotFound, TenantProtected."""
        self._call("POST", _tenant_path(tenant), json={"adminRoles": list(admin_roles)})

    def delete_tenant(self, tenant: str) -> None:
        """Delete a tenant without namespaces; raises TenantNotFound, TenantProtected, TenantNotEmpty."""
        self._call("DELETE", _tenant_path(tenant))

    def list_namespaces(self, tenant: str, *, limit: int = 1_000, offset: int = 0) -> list[str]:
        """Name a tenant's namespaces in which the caller may do anything, as `tenant/namespace`."""
        path, params = f"{NAMESPACE_ROOT}/{join_path(tenant)}", {"limit": limit, "offset": offset}
        names: list[str] = self._json("GET", path, params=params)
        return names

    def get_namespace(self, namespace: str) -> Json:
        """Give all that a namespace sets for its topics; raises NamespaceNotFound."""
        return self._object("GET", _namespace_path(namespace))

    def get_namespace_retention(self, namespace: str) -> Json:
        """Return the retention of a namespace.

        Returns:
            `retentionSeconds` (None if inherited), and `effective` with its `value` and `source`.

        Raises:
            NamespaceNotFound: The namespace does not exist.
        """
        return self._object("GET", _namespace_path(namespace, "retentionPolicy"))

    def set_namespace_retention(self, namespace: str, seconds: int) -> None:
        """Set the retention that the topics of a namespace inherit.

        Args:
            namespace: The namespace, as `tenant/namespace`.
            seconds: How long to keep messages after every subscription has consumed them. -1 is forever.

        Raises:
            NamespaceNotFound: The namespace does not exist.
        """
        self._call("POST", _namespace_path(namespace, "retentionPolicy"), json={"retentionSeconds": seconds})

    def remove_namespace_retention(self, namespace: str) -> None:
        """Make a namespace inherit its retention from the server default.

        Raises:
            NamespaceNotFound: The namespace does not exist.
        """
        self._call("DELETE", _namespace_path(namespace, "retentionPolicy"))

    def get_namespace_session_grace(self, namespace: str) -> Json:
        """Return the session grace of a namespace.

        Returns:
            `sessionGraceSeconds` (None if inherited), and `effective` with its `value` and `source`.

        Raises:
            NamespaceNotFound: The namespace does not exist.
        """
        return self._object("GET", _namespace_path(namespace, "sessionGrace"))

    def set_namespace_session_grace(self, namespace: str, seconds: float) -> None:
        """Set the session grace that the topics of a namespace inherit.

        Args:
            namespace: The namespace, as `tenant/namespace`.
            seconds: How long a disconnected consumer keeps its segments.

        Raises:
            NamespaceNotFound: The namespace does not exist.
        """
        self._call("POST", _namespace_path(namespace, "sessionGrace"), json={"sessionGraceSeconds": seconds})

    def remove_namespace_session_grace(self, namespace: str) -> None:
        """Make a namespace inherit its session grace from the server default.

        Raises:
            NamespaceNotFound: The namespace does not exist.
        """
        self._call("DELETE", _namespace_path(namespace, "sessionGrace"))

    def get_namespace_policy(self, namespace: str) -> Json | None:
        """Give what a namespace sets of the auto-scale policy, or None; raises NamespaceNotFound."""
        response = self._call("GET", _policy_path(namespace))
        return None if response.status_code == 204 else dict(decode_body(response))

    def set_namespace_policy(self, namespace: str, override: Mapping[str, Any]) -> None:
        """Replace it; raises NamespaceNotFound, MalformedPolicy, PolicyInvalid, UnknownField."""
        self._call("POST", _policy_path(namespace), json=dict(override))

    def remove_namespace_policy(self, namespace: str) -> None:
        """Let a namespace set nothing of the auto-scale policy; raises NamespaceNotFound."""
        self._call("DELETE", _policy_path(namespace))

    def get_effective_namespace_policy(self, namespace: str) -> Json:
        """Give the policy of topics that set nothing themselves, with the source of each field."""
        return self._object("GET", f"{_policy_path(namespace)}/effective")

    def list_topic_summaries(
        self,
        namespace: str,
        *,
        search: str = "",
        properties: Mapping[str, str] | None = None,
        state: TopicState | None = None,
        sort: Sort = "name",
        descending: bool = False,
        limit: int = 50,
        offset: int = 0,
    ) -> Json:
        """Give a page of topics with their figures (`topics`), and how many match (`total`).

        Raises NamespaceNotFound, InvalidFilter.
        """
        tenant, _, name = namespace.partition("/")
        params: Json = {
            "search": search,
            "property": [f"{key}={value}" for key, value in (properties or {}).items()],
            "sort": sort,
            "descending": str(descending).lower(),
            "limit": limit,
            "offset": offset,
        }
        if state is not None:
            params["state"] = state
        return self._object("GET", f"{COLLECTION_ROOT}/{join_path(tenant, name)}", params=params)

    def list_nodes(self, *, limit: int = 100, offset: int = 0) -> list[Json]:
        """List the web nodes, the oldest first."""
        return page_items(self._json("GET", NODE_ROOT, params={"limit": limit, "offset": offset}), "nodes")

    def list_led_topics(self, node_id: str, *, limit: int = 100, offset: int = 0) -> list[Json]:
        """List the topics that a node leads; raises NodeNotFound."""
        path, params = f"{NODE_ROOT}/{join_path(node_id, 'topics')}", {"limit": limit, "offset": offset}
        return page_items(self._json("GET", path, params=params), "topics")

    def get_metrics(self) -> str:
        """Give a node's figures in the text form of Prometheus."""
        return self._call("GET", "/metrics").text


def _tenant_path(tenant: str) -> str:
    return f"{TENANT_ROOT}/{join_path(tenant)}"


def _namespace_path(namespace: str, *suffix: str) -> str:
    tenant, _, name = namespace.partition("/")
    return f"{NAMESPACE_ROOT}/{join_path(tenant, name, *suffix)}"


def _policy_path(namespace: str) -> str:
    return _namespace_path(namespace, "scalableTopicAutoScalePolicy")
