"""Select the namespaces and topics that lie in a set of scopes. A set of None stands for all scopes."""

from collections import defaultdict
from collections.abc import Collection
from dataclasses import dataclass

from django.db.models import Q, QuerySet, Value
from django.db.models.functions import Concat

from scalable.domain.access import SYSTEM_TENANT, Scope
from scalable.domain.names import NamespaceName, TopicName
from scalable.models import Namespace, Topic


@dataclass(frozen=True, slots=True)
class TopicSelector:
    """Selects one topic or else a namespace, and narrows the result to names that contain `search`."""

    topic: TopicName | None
    namespace: NamespaceName | None
    search: str

    def select(self, scopes: Collection[Scope] | None) -> QuerySet[Topic]:
        if self.topic is None:
            rows = topics(scopes, self.namespace)
        else:
            namespace = NamespaceName(self.topic.tenant, self.topic.namespace)
            rows = topics(scopes, namespace).filter(name=self.topic.name)
        return rows.filter(name__icontains=self.search) if self.search else rows


def list_namespaces(scopes: Collection[Scope] | None, *, search: str, limit: int, offset: int) -> list[str]:
    """Return a page of the namespaces that overlap a scope, as `tenant/namespace`."""
    rows = namespaces(scopes)
    matches = rows.annotate(path=_path()).filter(path__icontains=search).order_by("tenant", "name")
    return [str(row) for row in matches[offset : offset + limit]]


def namespaces(scopes: Collection[Scope] | None) -> QuerySet[Namespace]:
    """Return the namespaces that overlap a scope."""
    return Namespace.objects.all() if scopes is None else _overlapping(scopes)


def topics(scopes: Collection[Scope] | None, namespace: NamespaceName | None = None) -> QuerySet[Topic]:
    """Return the topics in the scopes. System topics are included only if `namespace` selects them."""
    if namespace is None:
        rows = Topic.objects.exclude(namespace__tenant=SYSTEM_TENANT)
    else:
        # With a single id, PostgreSQL can read a sorted page from the per-namespace indexes.
        selected = Namespace.objects.filter(tenant=namespace.tenant, name=namespace.namespace)
        rows = Topic.objects.filter(namespace=selected.values("pk")[:1])
    if scopes is None:
        return rows
    names = defaultdict(list)
    for scope in scopes:
        if scope.topic and not scope.is_system:
            names[scope.tenant, scope.namespace].append(scope.topic)
    by_topic = (
        Q(namespace__tenant=tenant, namespace__name=name, name__in=granted)
        for (tenant, name), granted in names.items()
    )
    by_namespace = Q(namespace__in=_overlapping([scope for scope in scopes if not scope.topic]))
    return rows.filter(Q(by_namespace, *by_topic, _connector=Q.OR))


def topic_names(scopes: Collection[Scope] | None, incarnations: Collection[int]) -> dict[int, TopicName]:
    """Return the names of the topics that exist and lie in the scopes, by incarnation."""
    rows = topics(scopes).filter(pk__in=incarnations)
    parts = rows.values_list("pk", "namespace__tenant", "namespace__name", "name")
    return {key: TopicName(tenant, namespace, name) for key, tenant, namespace, name in parts}


def _overlapping(scopes: Collection[Scope]) -> QuerySet[Namespace]:
    tenants = {scope.tenant for scope in scopes if not scope.namespace}
    paths = {f"{scope.tenant}/{scope.namespace}" for scope in scopes if scope.namespace}
    rows = Namespace.objects.exclude(tenant=SYSTEM_TENANT).alias(full_name=_path())
    return rows.filter(Q(tenant__in=tenants) | Q(full_name__in=paths))


def _path() -> Concat:
    return Concat("tenant", Value("/"), "name")
