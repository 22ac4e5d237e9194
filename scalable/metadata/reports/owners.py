"""Find the present owners of recorded usage. A later owner of the same name is not one of them."""

from collections.abc import Collection
from typing import NamedTuple

from django.db.models import Q, QuerySet

from scalable.domain.access import Scope
from scalable.metadata.clock import milliseconds
from scalable.models import Namespace, Tenant, Topic


class OwnerKeys(NamedTuple):
    """The ids of a topic, its namespace and its tenant. None stands for one that has been deleted."""

    topic_key: int | None
    namespace_key: int | None
    tenant_key: int | None


class Owners:
    """The tenants, namespaces and topics that exist now."""

    def __init__(self) -> None:
        # By path: (tenant,), (tenant, namespace) or (tenant, namespace, topic).
        self.ids: dict[tuple[str, ...], int] = {}
        self._creation_ms: dict[tuple[str, ...], int] = {}

        for key, tenant, created_at in Tenant.objects.values_list("pk", "name", "created_at"):
            self.ids[tenant,] = key
            self._creation_ms[tenant,] = milliseconds(created_at)

        namespaces = Namespace.objects.values_list("pk", "tenant", "name", "created_at")
        for key, tenant, name, created_at in namespaces:
            self.ids[tenant, name] = key
            self._creation_ms[tenant, name] = milliseconds(created_at)

        for key, *path in Topic.objects.values_list("pk", "namespace__tenant", "namespace__name", "name"):
            self.ids[tuple(map(str, path))] = key

    def find_keys(
        self, tenant: str, namespace: str, name: str, *, incarnation: int | None, created_at_ms: int
    ) -> OwnerKeys:
        # After a restore from a backup, another topic can have an incarnation that is in the history.
        exists = incarnation is not None and self.ids.get((tenant, namespace, name)) == incarnation

        # A deleted topic that is older than its namespace belonged to an earlier namespace of the same name.
        is_same_namespace = exists or self._existed((tenant, namespace), created_at_ms)
        is_same_tenant = is_same_namespace or self._existed((tenant,), created_at_ms)
        return OwnerKeys(
            topic_key=incarnation if exists else None,
            namespace_key=self.ids.get((tenant, namespace)) if is_same_namespace else None,
            tenant_key=self.ids.get((tenant,)) if is_same_tenant else None,
        )

    def _existed(self, path: tuple[str, ...], at_ms: int) -> bool:
        return path in self._creation_ms and self._creation_ms[path] <= at_ms


def whole_tenants(scopes: Collection[Scope] | None) -> QuerySet[Tenant]:
    """Return the tenants that lie in a scope. None stands for all scopes."""
    if scopes is None:
        return Tenant.objects.all()
    return Tenant.objects.filter(name__in=[scope.tenant for scope in scopes if not scope.namespace])


def match_names(**names: str) -> Q:
    """Require each column to equal its name. An empty name matches everything."""
    return Q(*((column, name) for column, name in names.items() if name))
