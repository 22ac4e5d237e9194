"""Admin operations for the limits of tenants and namespaces."""

from collections.abc import Collection, Mapping
from typing import cast

from scalable.client.admin.http import TENANT_ROOT, RestClient, join_path, namespace_path
from scalable.wire import rest


class LimitAdmin(RestClient):
    """Limit methods of `Admin`. Their `scope` is `tenant` or `tenant/namespace`."""

    def get_limits(self, scope: str) -> rest.Limits:
        """Return each limit of a tenant or `tenant/namespace`, and its use.

        Raises:
            TenantNotFound: The tenant does not exist.
        """
        return cast("rest.Limits", self._object("GET", _limits_path(scope)))

    def set_limits(self, scope: str, limits: Mapping[str, int]) -> None:
        """Change some limits of a tenant or `tenant/namespace`. Requires a superuser.

        Args:
            scope: The tenant or namespace.
            limits: Values by name, such as `{"topics": 100}`. -1 means no limit.

        Raises:
            TenantNotFound: The tenant does not exist.
            InvalidParameter: A name is unknown, or a value is neither positive nor -1.
        """
        self._call("POST", _limits_path(scope), json=dict(limits))

    def remove_limits(self, scope: str, *, only: Collection[str] | None = None) -> None:
        """Restore the defaults of all limits, or `only` of those named. Requires a superuser."""
        if only is None:
            self._call("DELETE", _limits_path(scope))
        else:
            self._call("POST", _limits_path(scope), json=dict.fromkeys(only))


def _limits_path(scope: str) -> str:
    return namespace_path(scope, "limits") if "/" in scope else f"{TENANT_ROOT}/{join_path(scope, 'limits')}"
