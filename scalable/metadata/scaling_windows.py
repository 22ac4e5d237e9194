"""Queries for the topics and namespaces whose own policy has schedules."""

from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

from django.db.models import Q, QuerySet

from scalable.domain.access import Scope
from scalable.domain.names import NamespaceName, SettingScope, TopicName
from scalable.domain.suggestions import ConsumerLimits
from scalable.metadata.access import TopicSelector, visible_namespaces, visible_topics
from scalable.models import Subscription, Topic

_HAS_SCHEDULES = Q(auto_scale_policy__schedules__0__isnull=False) | Q(
    auto_scale_policy__oneTimeSchedules__0__isnull=False
)


class ScheduledScope(NamedTuple):
    """A topic or namespace, and the overrides that give its policy."""

    scope: SettingScope
    topic_policy: dict[str, Any] | None
    namespace_policy: dict[str, Any] | None

    @property
    def own_policy(self) -> dict[str, Any]:
        return (self.topic_policy if isinstance(self.scope, TopicName) else self.namespace_policy) or {}


def list_scopes(
    scopes: Collection[Scope] | None, selector: TopicSelector, *, limit: int
) -> list[ScheduledScope]:
    """Return up to `limit` namespaces and then as many topics, each in name order."""
    topics = selector.select(scopes).filter(_HAS_SCHEDULES)
    path = ("namespace__tenant", "namespace__name", "name")
    rows = topics.order_by(*path).values_list(*path, "auto_scale_policy", "namespace__auto_scale_policy")

    namespace_scopes = [] if selector.topic else _list_namespaces(scopes, selector, limit)
    topic_scopes = [
        ScheduledScope(TopicName(tenant, namespace, name), topic_policy, namespace_policy)
        for tenant, namespace, name, topic_policy, namespace_policy in rows[:limit]
    ]
    return namespace_scopes + topic_scopes


def _list_namespaces(
    scopes: Collection[Scope] | None, selector: TopicSelector, limit: int
) -> list[ScheduledScope]:
    # A grant on a topic does not reveal its namespace's policy.
    rows = visible_namespaces(None if scopes is None else [scope for scope in scopes if not scope.topic])
    rows = rows.filter(_HAS_SCHEDULES, name__icontains=selector.search).order_by("tenant", "name")
    if selector.namespace:
        rows = rows.filter(tenant=selector.namespace.tenant, name=selector.namespace.namespace)

    return [
        ScheduledScope(NamespaceName(tenant, name), None, policy)
        for tenant, name, policy in rows.values_list("tenant", "name", "auto_scale_policy")[:limit]
    ]


def list_capped_topics(
    namespace: NamespaceName, segments: int, *, is_recurring: bool
) -> list[tuple[TopicName, int]]:
    """Return the topics whose own maximum is below `segments`, in name order and each with that maximum."""
    rows = _select_topics(namespace).filter(auto_scale_policy__maxSegments__lt=segments)
    if is_recurring:  # A topic's own recurring windows replace those of its namespace.
        rows = rows.exclude(auto_scale_policy__has_key="schedules")

    maxima = rows.order_by("name").values_list("name", "auto_scale_policy__maxSegments")
    return [(TopicName(namespace.tenant, namespace.namespace, name), maximum) for name, maximum in maxima]


def list_exceptions(
    scopes: Collection[Scope] | None, namespaces: Collection[NamespaceName]
) -> dict[NamespaceName, dict[str, Mapping[str, Any]]]:
    """Return the own policies that can limit a namespace's windows, by the names of the visible topics."""
    if not namespaces:
        return {}

    is_exception = Q(auto_scale_policy__has_any_keys=["schedules", "maxSegments"])
    rows = visible_topics(scopes).filter(
        is_exception | Q(auto_scale_policy__enabled=False),
        namespace__tenant__in={name.tenant for name in namespaces},
        namespace__name__in={name.namespace for name in namespaces},
    )

    exceptions: dict[NamespaceName, dict[str, Mapping[str, Any]]] = {}
    for tenant, namespace, name, policy in rows.values_list(
        "namespace__tenant", "namespace__name", "name", "auto_scale_policy"
    ):
        exceptions.setdefault(NamespaceName(tenant, namespace), {})[name] = policy or {}
    return exceptions


def read_consumer_limits(scope: SettingScope, names: Collection[str]) -> dict[str, set[ConsumerLimits]]:
    """Return the distinct limits of the scope's subscriptions with these names, by name."""
    rows = Subscription.objects.filter(topic__in=_select_topics(scope), name__in=names)
    levels = "consumer_limits", "topic__consumer_limits", "topic__namespace__consumer_limits"

    limits: dict[str, set[ConsumerLimits]] = {}
    for name, *overrides in rows.order_by().values_list("name", *levels).distinct():
        limits.setdefault(name, set()).add(ConsumerLimits.resolve(*overrides))
    return limits


def _select_topics(scope: SettingScope) -> QuerySet[Topic]:
    selector = (
        TopicSelector(scope, None, "") if isinstance(scope, TopicName) else TopicSelector(None, scope, "")
    )
    return selector.select(None)
