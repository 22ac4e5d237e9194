"""Admin operations for tenants, namespaces and nodes."""

from collections.abc import Collection, Mapping
from typing import Literal, cast

from scalable.client.admin.http import (
    NAMESPACE_ROOT,
    TENANT_ROOT,
    Json,
    RestClient,
    join_path,
    namespace_path,
    page_items,
)
from scalable.wire import rest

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

    def get_tenant(self, tenant: str) -> rest.Tenant:
        """Return a tenant, including its `adminRoles`.

        Raises:
            TenantNotFound: The tenant does not exist.
        """
        return cast("rest.Tenant", self._object("GET", _tenant_path(tenant)))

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
        path = f"{NAMESPACE_ROOT}/{join_path(tenant)}"
        params = {"limit": limit, "offset": offset}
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

    def get_namespace(self, namespace: str) -> rest.Namespace:
        """Return the policies that a namespace sets for its topics.

        Raises:
            NamespaceNotFound: The namespace does not exist.
        """
        return cast("rest.Namespace", self._object("GET", namespace_path(namespace)))

    def list_topic_summaries(
        self,
        namespace: str | None = None,
        *,
        search: str = "",
        properties: Mapping[str, str] | None = None,
        state: TopicState | None = None,
        activity: rest.Activity | None = None,
        sort: Sort = "name",
        descending: bool = False,
        limit: int = 50,
        offset: int = 0,
    ) -> rest.TopicSummaryPage:
        """Search the topics of one namespace or of all namespaces.

        Args:
            namespace: The namespace, as `tenant/namespace`. By default, search all topics that the caller
                can look up, except system topics.
            search: Include only topics whose name contains this text. A text with a slash is compared
                with `tenant/namespace/topic`.
            properties: Include only topics that have all of these properties.
            state: Filter by state.
            activity: Include only topics that are known to be `unused` for a week, or written but `unread`.
            sort: The field to sort by.
            descending: Whether to reverse the order.
            limit: The page size.
            offset: The number of results to skip.

        Returns:
            A page of summary statistics in `topics`, and the number of matches in `total`.

        Raises:
            NamespaceNotFound: The namespace does not exist.
            InvalidFilter: A property filter is malformed.
            ActivityUnknown: `activity` needs a current capacity report with seven complete days.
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
        if activity is not None:
            params["activity"] = activity

        if namespace is None:
            return cast("rest.TopicSummaryPage", self._object("GET", COLLECTION_ROOT, params=params))
        tenant, _, name = namespace.partition("/")
        return cast(
            "rest.TopicSummaryPage",
            self._object("GET", f"{COLLECTION_ROOT}/{join_path(tenant, name)}", params=params),
        )

    def list_nodes(self, *, limit: int = 100, offset: int = 0) -> list[rest.Node]:
        """Return the web nodes, oldest first.

        Args:
            limit: The page size.
            offset: The number of results to skip.
        """
        return page_items(self._json("GET", NODE_ROOT, params={"limit": limit, "offset": offset}), "nodes")

    def list_moves(self, *, limit: int = 100, offset: int = 0) -> list[rest.TopicMove]:
        """Return the moves of topics between nodes with their reasons, newest first.

        Args:
            limit: The page size.
            offset: The number of results to skip.
        """
        params = {"limit": limit, "offset": offset}
        return page_items(self._json("GET", "/admin/v2/scalable-cluster/moves", params=params), "moves")

    def list_led_topics(self, node_id: str, *, limit: int = 100, offset: int = 0) -> list[rest.LedTopic]:
        """Return the topics whose controller runs on a node.

        Args:
            node_id: The id of the node, from `list_nodes`.
            limit: The page size.
            offset: The number of results to skip.

        Raises:
            NodeNotFound: The node does not exist.
        """
        path = f"{NODE_ROOT}/{join_path(node_id, 'topics')}"
        params = {"limit": limit, "offset": offset}
        return page_items(self._json("GET", path, params=params), "topics")

    def get_metrics(self) -> str:
        """Return the current node's metrics in the Prometheus text format."""
        return self._call("GET", "/metrics", media_type="text/plain").text


def _tenant_path(tenant: str) -> str:
    return f"{TENANT_ROOT}/{join_path(tenant)}"
