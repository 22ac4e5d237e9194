"""Admin operations for tenants, namespaces and nodes."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, Literal

from scalable.client.admin import results
from scalable.client.admin.http import Json, RestClient, decode_body, join_path, page_items

TENANT_ROOT = "/admin/v2/tenants"
NAMESPACE_ROOT = "/admin/v2/namespaces"
NODE_ROOT = "/admin/v2/nodes"
COLLECTION_ROOT = "/admin/v2/scalable-topics"
Sort = Literal["name", "created", "segments", "rate", "published", "delivered", "backlog", "lag", "storage"]
TopicState = Literal["STEADY", "RESHAPING"]


class TenantAdmin(RestClient):
    """Tenant, namespace and node methods of `Admin`."""

    def list_tenants(self, *, limit: int = 1_000, offset: int = 0) -> list[str]:
        """Return the names of the tenants in which the caller has any permission.

        Args:
            limit: The page size.
            offset: The number of results to skip.
        """
        names: list[str] = self._json("GET", TENANT_ROOT, params={"limit": limit, "offset": offset})
        return names

    def get_tenant(self, tenant: str) -> results.Tenant:
        """Return a tenant, including its `adminRoles`.

        Raises:
            TenantNotFound: The tenant does not exist.
        """
        return self._result(results.Tenant, "GET", _tenant_path(tenant))

    def create_tenant(self, tenant: str, *, admin_roles: Collection[str] = ()) -> None:
        """Create a tenant.

        Args:
            tenant: The tenant name.
            admin_roles: The roles that administer the tenant.

        Raises:
            TenantExists: The tenant already exists.
        """
        self._call("PUT", _tenant_path(tenant), json={"adminRoles": list(admin_roles)})

    def update_tenant(self, tenant: str, *, admin_roles: Collection[str]) -> None:
        """Replace a tenant's admin roles.

        Args:
            tenant: The tenant name.
            admin_roles: The roles that administer the tenant.

        Raises:
            TenantNotFound: The tenant does not exist.
            TenantProtected: The tenant is built in and does not allow this change.
        """
        self._call("POST", _tenant_path(tenant), json={"adminRoles": list(admin_roles)})

    def delete_tenant(self, tenant: str) -> None:
        """Delete an empty tenant.

        Raises:
            TenantNotFound: The tenant does not exist.
            TenantProtected: The tenant is built in and does not allow this change.
            TenantNotEmpty: The tenant still has namespaces.
        """
        self._call("DELETE", _tenant_path(tenant))

    def list_namespaces(self, tenant: str, *, limit: int = 1_000, offset: int = 0) -> list[str]:
        """Return the namespaces in which the caller has any permission, as `tenant/namespace`.

        Args:
            tenant: The tenant name.
            limit: The page size.
            offset: The number of results to skip.
        """
        path, params = f"{NAMESPACE_ROOT}/{join_path(tenant)}", {"limit": limit, "offset": offset}
        names: list[str] = self._json("GET", path, params=params)
        return names

    def search_namespaces(self, search: str = "", *, limit: int = 100, offset: int = 0) -> list[str]:
        """Return the caller's namespaces in all tenants, as `tenant/namespace`.

        Args:
            search: Include only namespaces whose full name contains this text.
            limit: The page size.
            offset: The number of results to skip.
        """
        params = {"search": search, "limit": limit, "offset": offset}
        names: list[str] = self._json("GET", NAMESPACE_ROOT, params=params)["namespaces"]
        return names

    def get_namespace(self, namespace: str) -> results.Namespace:
        """Return the policies that a namespace sets for its topics.

        Raises:
            NamespaceNotFound: The namespace does not exist.
        """
        return self._result(results.Namespace, "GET", namespace_path(namespace))

    def get_namespace_retention(self, namespace: str) -> results.RetentionSetting:
        """Return the retention of a namespace.

        Returns:
            `retentionSeconds` (None if inherited), and `effective` with its `value` and `source`.

        Raises:
            NamespaceNotFound: The namespace does not exist.
        """
        return self._result(results.RetentionSetting, "GET", namespace_path(namespace, "retentionPolicy"))

    def set_namespace_retention(self, namespace: str, seconds: int) -> None:
        """Set the retention that the topics of a namespace inherit.

        Args:
            namespace: The namespace, as `tenant/namespace`.
            seconds: How long to keep messages after every subscription has consumed them. -1 is forever.

        Raises:
            NamespaceNotFound: The namespace does not exist.
        """
        self._call("POST", namespace_path(namespace, "retentionPolicy"), json={"retentionSeconds": seconds})

    def remove_namespace_retention(self, namespace: str) -> None:
        """Make a namespace inherit its retention from the server default.

        Raises:
            NamespaceNotFound: The namespace does not exist.
        """
        self._call("DELETE", namespace_path(namespace, "retentionPolicy"))

    def get_namespace_session_grace(self, namespace: str) -> results.SessionGraceSetting:
        """Return the session grace of a namespace.

        Returns:
            `sessionGraceSeconds` (None if inherited), and `effective` with its `value` and `source`.

        Raises:
            NamespaceNotFound: The namespace does not exist.
        """
        return self._result(results.SessionGraceSetting, "GET", namespace_path(namespace, "sessionGrace"))

    def set_namespace_session_grace(self, namespace: str, seconds: float) -> None:
        """Set the session grace that the topics of a namespace inherit.

        Args:
            namespace: The namespace, as `tenant/namespace`.
            seconds: How long a disconnected consumer keeps its segments.

        Raises:
            NamespaceNotFound: The namespace does not exist.
        """
        self._call("POST", namespace_path(namespace, "sessionGrace"), json={"sessionGraceSeconds": seconds})

    def remove_namespace_session_grace(self, namespace: str) -> None:
        """Make a namespace inherit its session grace from the server default.

        Raises:
            NamespaceNotFound: The namespace does not exist.
        """
        self._call("DELETE", namespace_path(namespace, "sessionGrace"))

    def get_namespace_policy(self, namespace: str) -> Json | None:
        """Return a namespace's autoscale policy override, or `None` if it has none.

        Raises:
            NamespaceNotFound: The namespace does not exist.
        """
        response = self._call("GET", _policy_path(namespace))
        return None if response.status_code == 204 else dict(decode_body(response))

    def set_namespace_policy(self, namespace: str, override: Mapping[str, Any]) -> None:
        """Replace a namespace's autoscale policy override.

        Args:
            namespace: The namespace, as `tenant/namespace`.
            override: Policy fields by their REST names. Omitted fields are inherited.

        Raises:
            NamespaceNotFound: The namespace does not exist.
            MalformedPolicy: A policy field cannot be parsed.
            PolicyInvalid: The policy's values are out of range or inconsistent.
            UnknownField: The policy contains an unknown field.
        """
        self._call("POST", _policy_path(namespace), json=dict(override))

    def remove_namespace_policy(self, namespace: str) -> None:
        """Make a namespace inherit the server's autoscale policy.

        Raises:
            NamespaceNotFound: The namespace does not exist.
        """
        self._call("DELETE", _policy_path(namespace))

    def get_effective_namespace_policy(self, namespace: str) -> results.EffectivePolicy:
        """Return the autoscale policy that a namespace's topics inherit, and the source of each field."""
        return self._result(results.EffectivePolicy, "GET", f"{_policy_path(namespace)}/effective")

    def preview_namespace_policy(
        self, namespace: str, override: Mapping[str, Any]
    ) -> results.EffectivePolicy:
        """Return the effective policy that a namespace would have with an override, without saving it.

        Args:
            namespace: The namespace, as `tenant/namespace`.
            override: The policy override to try in place of the namespace's own.

        Raises:
            MalformedPolicy: A policy field cannot be parsed.
            PolicyInvalid: The policy's values are out of range or inconsistent.
        """
        path = f"{_policy_path(namespace)}/preview"
        return self._result(results.EffectivePolicy, "POST", path, json=dict(override))

    def list_topic_summaries(
        self,
        namespace: str | None = None,
        *,
        search: str = "",
        properties: Mapping[str, str] | None = None,
        state: TopicState | None = None,
        sort: Sort = "name",
        descending: bool = False,
        limit: int = 50,
        offset: int = 0,
    ) -> results.TopicSummaryPage:
        """Search the topics of one namespace or of all namespaces.

        Args:
            namespace: The namespace, as `tenant/namespace`. By default, search all topics that the caller
                can look up, except system topics.
            search: Include only topics whose name contains this text.
            properties: Include only topics that have all of these properties.
            state: Filter by state.
            sort: The field to sort by.
            descending: Whether to reverse the order.
            limit: The page size.
            offset: The number of results to skip.

        Returns:
            A page of summary statistics in `topics`, and the number of matches in `total`.

        Raises:
            NamespaceNotFound: The namespace does not exist.
            InvalidFilter: A property filter is malformed.
        """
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
        if namespace is None:
            return self._result(results.TopicSummaryPage, "GET", COLLECTION_ROOT, params=params)
        tenant, _, name = namespace.partition("/")
        return self._result(
            results.TopicSummaryPage, "GET", f"{COLLECTION_ROOT}/{join_path(tenant, name)}", params=params
        )

    def list_nodes(self, *, limit: int = 100, offset: int = 0) -> list[results.Node]:
        """Return the web nodes, oldest first.

        Args:
            limit: The page size.
            offset: The number of results to skip.
        """
        return page_items(self._json("GET", NODE_ROOT, params={"limit": limit, "offset": offset}), "nodes")

    def list_led_topics(self, node_id: str, *, limit: int = 100, offset: int = 0) -> list[results.LedTopic]:
        """Return the topics whose controller runs on a node.

        Args:
            node_id: The id of the node, from `list_nodes`.
            limit: The page size.
            offset: The number of results to skip.

        Raises:
            NodeNotFound: The node does not exist.
        """
        path, params = f"{NODE_ROOT}/{join_path(node_id, 'topics')}", {"limit": limit, "offset": offset}
        return page_items(self._json("GET", path, params=params), "topics")

    def get_metrics(self) -> str:
        """Return the current node's metrics in the Prometheus text format."""
        return self._call("GET", "/metrics").text


def _tenant_path(tenant: str) -> str:
    return f"{TENANT_ROOT}/{join_path(tenant)}"


def namespace_path(namespace: str, *suffix: str) -> str:
    tenant, _, name = namespace.partition("/")
    return f"{NAMESPACE_ROOT}/{join_path(tenant, name, *suffix)}"


def _policy_path(namespace: str) -> str:
    return namespace_path(namespace, "scalableTopicAutoScalePolicy")
