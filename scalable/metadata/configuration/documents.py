"""Read the configuration of a whole namespace, with the same few statements for any number of topics."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from typing import Any

from django.db.models import Count, Q, QuerySet, Sum, TextField
from django.db.models.functions import Cast, Length

from scalable.domain.configuration.documents.model import (
    MAX_PROPERTY_CHARACTERS,
    MAX_SUBSCRIPTIONS,
    MAX_TOPICS,
    NamespaceState,
    RoleGrants,
    SubscriptionState,
    TopicState,
    Values,
)
from scalable.domain.configuration.settings import POLICY, PROPERTIES, Setting, list_settings
from scalable.domain.errors import DocumentTooLarge, NamespaceNotFound
from scalable.domain.names import NamespaceName, TopicName
from scalable.domain.subscriptions import dead_letters
from scalable.models import Grant, Namespace, ReplicationSource, Subscription, SubscriptionReplication, Topic
from scalable.models.access import read_actions

_CREATED_BY_WORKER = Q(properties__contains={dead_letters.TOPIC_PROPERTY: "true"})


def read_state(
    name: NamespaceName, *, topic_names: Collection[str] | None, with_grants: bool
) -> NamespaceState:
    """Return a namespace with the named topics, or with all. Raises NamespaceNotFound or DocumentTooLarge."""
    settings = [*list_settings("namespace"), POLICY]
    row = (
        Namespace.objects.filter(tenant=name.tenant, name=name.namespace).values(*_columns(settings)).first()
    )
    if row is None:
        raise NamespaceNotFound(namespace=str(name))

    topics = _select_topics(name)
    if topic_names is not None:
        topics = topics.filter(name__in=topic_names)

    state = NamespaceState(name, _read_values(row, settings), _read_topics(name, topics))
    if not with_grants:
        return state

    grants = _read_grants(name)
    worker_topics = _select_topics(name).filter(_CREATED_BY_WORKER, name__in=list(grants))
    return replace(state, grants=grants, worker_topics=set(worker_topics.values_list("name", flat=True)))


def list_other_topics(name: NamespaceName, topic_names: Collection[str]) -> list[str]:
    """Return the first topics that are not named, apart from the dead-letter topics of workers."""
    others = _select_topics(name).exclude(name__in=topic_names)
    ordinary = others.exclude(_CREATED_BY_WORKER)
    return list(ordinary.order_by("name").values_list("name", flat=True)[:MAX_TOPICS])


def has_copies(name: NamespaceName) -> bool:
    """Return whether a peer has created a topic or subscription of the namespace."""
    topics = _select_topics(name)
    creators = ReplicationSource.objects.filter(topic__in=topics, has_created_topic=True, is_forgotten=False)
    copies = SubscriptionReplication.objects.filter(subscription__topic__in=topics, created_by_peer=True)
    return creators.exists() or copies.exists()


def _select_topics(name: NamespaceName) -> QuerySet[Topic]:
    return Topic.objects.filter(namespace__tenant=name.tenant, namespace__name=name.namespace)


def _read_topics(namespace: NamespaceName, topics: QuerySet[Topic]) -> dict[str, TopicState]:
    totals = topics.aggregate(count=Count("pk"), size=Sum(Length(Cast("properties", TextField())), default=0))
    _check_size(totals["count"], MAX_TOPICS, "topics")
    _check_size(totals["size"], MAX_PROPERTY_CHARACTERS, "characters of properties")

    settings = [*list_settings("topic"), POLICY, PROPERTIES]
    rows = list(topics.values("pk", "name", *_columns(settings)))
    subscriptions = _read_subscriptions([row["pk"] for row in rows])

    return {
        row["name"]: TopicState(
            name=TopicName(namespace.tenant, namespace.namespace, row["name"]),
            incarnation=row["pk"],
            values=_read_values(row, settings),
            subscriptions=subscriptions.get(row["pk"], {}),
        )
        for row in rows
    }


def _read_subscriptions(incarnations: Collection[int]) -> dict[int, dict[str, SubscriptionState]]:
    settings = list_settings("subscription")
    columns = ["topic_id", "name", "type", "holds_pruning", "job_engine", *_columns(settings)]
    rows = Subscription.objects.filter(topic_id__in=incarnations).values(*columns)[: MAX_SUBSCRIPTIONS + 1]
    _check_size(len(rows), MAX_SUBSCRIPTIONS, "subscriptions")

    by_topic: dict[int, dict[str, SubscriptionState]] = defaultdict(dict)
    for row in rows:
        by_topic[row["topic_id"]][row["name"]] = SubscriptionState(
            values=_read_values(row, settings),
            fixed={"type": row["type"], "holdsPruning": row["holds_pruning"]},
            is_held_by_job=row["job_engine"] is not None,
        )
    return by_topic


def _read_grants(name: NamespaceName) -> Mapping[str, RoleGrants]:
    rows = Grant.objects.filter(tenant=name.tenant, namespace=name.namespace)
    by_topic: dict[str, dict[str, list[str]]] = defaultdict(dict)
    for topic, role, actions, exact_actions in rows.values_list("topic", "role", "actions", "exact_actions"):
        by_topic[topic][role] = read_actions(actions, exact_actions)
    return by_topic


def _columns(settings: Iterable[Setting]) -> list[str]:
    return sorted({setting.column for setting in settings})


def _read_values(row: Mapping[str, Any], settings: Iterable[Setting]) -> Values:
    return {setting: setting.read(row) for setting in settings}


def _check_size(size: int, limit: int, unit: str) -> None:
    if size > limit:
        raise DocumentTooLarge(limit=limit, unit=unit)
