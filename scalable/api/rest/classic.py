"""Pulsar's paths for `persistent://` topics, as far as Spring, KEDA, Terraform and HTTP lookups use them.

Most endpoints translate the request and call their counterpart under `/admin/v2/scalable`.
"""

from collections.abc import Mapping
from typing import Annotated, Literal
from urllib.parse import unquote_plus

from msgspec import UNSET, Meta, Struct, UnsetType
from rest_framework.request import Request

from scalable.api.core.errors import no_such_path
from scalable.api.core.parsing import Query
from scalable.api.rest import access, cluster, stats, subscriptions, topics
from scalable.api.rest.common import MAX_BIGINT, NAMESPACE
from scalable.api.rest.router import Router
from scalable.api.rest.settings import PulsarRetentionBody, parse_retention_seconds, serialize_retention
from scalable.domain.access import Level, Permission, Subject
from scalable.domain.capabilities import Capability
from scalable.domain.configuration.settings import RETENTION
from scalable.domain.errors import (
    FeatureUnsupported,
    NamespaceNotFound,
    NoLeader,
    TopicNotFound,
)
from scalable.domain.migration import source_name
from scalable.domain.names import NamespaceName, TopicName, validate_part
from scalable.domain.partitions import (
    COORDINATORS_TOPIC,
    MAX_DECLARED_PARTITIONS,
    PARTITIONS_PROPERTY,
    choose_initial_policy,
    count_partitions,
    declare_partitions,
    partition_names,
    reject_partition,
)
from scalable.domain.properties import Properties, merge_properties
from scalable.domain.replication import reject_reserved
from scalable.node.listeners import choose_listener, find_listener, reject_listener_name
from scalable.node.runtime import node
from scalable.services import policies
from scalable.services.stats.subscriptions import topic_stats
from scalable.services.topics import lifecycle, watch
from scalable.wire import rest

api = Router("Pulsar tools", needs=Capability.CLASSIC_TOPICS)

PERSISTENT = "admin/v2/persistent/<str:tenant>/<str:namespace>"
NON_PERSISTENT = "admin/v2/non-persistent/<str:tenant>/<str:namespace>"
TOPIC = f"{PERSISTENT}/<str:topic>"
PARTITIONS = f"{TOPIC}/partitions"
SUBSCRIPTION = f"{TOPIC}/subscription/<str:subscription>"

MAX_LISTED_NAMES = 200_000
"""Pulsar's lists have no pages, and its tools take a missing name for a missing topic."""

PartitionCount = Annotated[int, Meta(ge=1, le=MAX_DECLARED_PARTITIONS)]
NullableProperties = Annotated[Properties | None, Meta(description="Pulsar's Go client sends null.")]


# Lists


class ClassicListQuery(Query):
    """`includeSystemTopic` has no effect."""

    include_system_topic: bool = False


@api.get(PERSISTENT, Permission.LOOKUP, errors=[NamespaceNotFound, FeatureUnsupported])
def list_classic_topics(namespace: NamespaceName, query: ClassicListQuery) -> list[str]:
    """List topics, with a name for each declared partition."""
    counts = _read_partition_counts(namespace)
    _check_list_length(sum(count or 1 for count in counts.values()))

    names: list[str] = []
    for topic, count in counts.items():
        names += partition_names(topic, count)
    return names


@api.get(TOPIC, Permission.LOOKUP, level=Level.NAMESPACE, errors=[NamespaceNotFound, FeatureUnsupported])
def list_partitioned_topics(
    namespace: NamespaceName, topic: TopicName, query: ClassicListQuery, request: Request
) -> list[str]:
    """List the topics with declared partitions. The path must end in `partitioned`.

    With any other method, that path names a topic, so it cannot have a route of its own.
    """
    if topic.name != "partitioned":
        raise no_such_path(request.path)
    return [name for name, count in _read_partition_counts(namespace).items() if count]


def _read_partition_counts(namespace: NamespaceName) -> dict[str, int]:
    counts = lifecycle.list_partition_counts(namespace=namespace, limit=MAX_LISTED_NAMES + 1)
    _check_list_length(len(counts))
    return {source_name(name): count for name, count in counts.items()}


def _check_list_length(name_count: int) -> None:
    if name_count > MAX_LISTED_NAMES:
        feature = f"a list of more than {MAX_LISTED_NAMES:,} topics and partitions"
        raise FeatureUnsupported(feature=feature, remedy="List them in pages under /admin/v2/scalable.")


@api.get(NON_PERSISTENT, Permission.LOOKUP)
def list_non_persistent_topics(namespace: NamespaceName, query: ClassicListQuery) -> list[str]:
    """Get an empty list, because all topics are persistent."""
    return []


@api.get(f"{NON_PERSISTENT}/partitioned", Permission.LOOKUP)
def list_non_persistent_partitioned_topics(namespace: NamespaceName, query: ClassicListQuery) -> list[str]:
    """Get an empty list, because all topics are persistent."""
    return []


# Topics


@api.like(topics.create_topic, "PUT", TOPIC, errors=[FeatureUnsupported])
def create_classic_topic(topic: TopicName, body: NullableProperties | None, subject: Subject) -> None:
    """Create a topic that stays at one segment, and so keeps all its messages in order."""
    _create(topic, 0, body, subject)


class CreatePartitionedQuery(Query):
    """`createLocalTopicOnly` has no effect."""

    create_local_topic_only: bool = False


class PartitionedTopicBody(Struct):
    """Pulsar's PartitionedTopicMetadata."""

    partitions: PartitionCount
    properties: Properties | None = None


@api.like(topics.create_topic, "PUT", PARTITIONS, errors=[FeatureUnsupported])
def create_partitioned_topic(
    topic: TopicName,
    query: CreatePartitionedQuery,
    body: PartitionCount | PartitionedTopicBody,
    subject: Subject,
) -> None:
    """Create a topic with a segment for each partition, and declare that count."""
    metadata = PartitionedTopicBody(body) if isinstance(body, int) else body
    _create(topic, metadata.partitions, metadata.properties, subject)


def _create(topic: TopicName, partitions: int, properties: Properties | None, subject: Subject) -> None:
    reject_partition(topic.name)
    segments = partitions or 1
    all_properties = merge_properties(properties or {}, declare_partitions(partitions))
    lifecycle.create_topic(
        name=topic,
        initial_segments=segments,
        properties=all_properties,
        policy=choose_initial_policy(all_properties, segments=segments),
        actor=subject.role,
    )


class PartitionsQuery(Query):
    """Producers and consumers send `checkAllowAutoCreation`, and admin tools do not."""

    check_allow_auto_creation: bool | None = None


@api.like(topics.get_topic, "GET", PARTITIONS, errors=topics.CREATION_ERRORS)
def get_partitions(topic: TopicName, query: PartitionsQuery, request: Request) -> rest.Partitions:
    """Get the declared partition count. A client's lookup gets 0, so that it uses the topic as a whole."""
    if source_name(topic) == COORDINATORS_TOPIC:
        return {"partitions": 1}

    # Another site can make a browser send a GET, so the console's session must not create a topic.
    if query.check_allow_auto_creation and request.auth is not None:
        watch.expect_client(name=topic)
        return {"partitions": 0}

    declared_count = count_partitions(topics.get_properties(topic, topics.PropertiesQuery()))
    is_admin_tool = query.check_allow_auto_creation is None
    return {"partitions": declared_count if is_admin_tool else 0}


class UpdatePartitionsQuery(Query):
    """Neither parameter has an effect."""

    update_local_topic_only: bool = False
    force: bool = False


@api.like(topics.set_properties, "POST", PARTITIONS)
def set_partitions(topic: TopicName, query: UpdatePartitionsQuery, body: PartitionCount) -> None:
    """Declare another partition count. The segments stay as they are."""
    update_classic_properties(topic, declare_partitions(body))


class DeleteClassicQuery(Query):
    """`force` deletes the topic even if it has clients. Its schema is always deleted."""

    force: bool = False
    delete_schema: bool = True


@api.like(topics.delete_topic, "DELETE", TOPIC)
def delete_classic_topic(
    topic: TopicName, query: DeleteClassicQuery, subject: Subject, request: Request
) -> None:
    """Delete a topic and its messages."""
    topics.delete_topic(topic, topics.DeleteTopicQuery(force=query.force), subject, request)


@api.like(topics.delete_topic, "DELETE", PARTITIONS)
def delete_partitioned_topic(
    topic: TopicName, query: DeleteClassicQuery, subject: Subject, request: Request
) -> None:
    """Delete a topic and its messages."""
    delete_classic_topic(topic, query, subject, request)


@api.like(cluster.move_topic, "PUT", f"{TOPIC}/unload")
def unload_classic_topic(topic: TopicName) -> None:
    """Move a topic to another node."""
    cluster.move_topic(topic, None)


# Properties, retention and permissions


@api.like(topics.get_properties, "GET", f"{TOPIC}/properties")
def get_classic_properties(topic: TopicName) -> Properties:
    """Get a topic's properties, without its partition count."""
    return _omit(topics.get_properties(topic, topics.PropertiesQuery()), PARTITIONS_PROPERTY)


@api.like(topics.set_properties, "PUT", f"{TOPIC}/properties")
def update_classic_properties(topic: TopicName, body: Properties) -> None:
    """Set some of a topic's properties, and keep the others."""
    lifecycle.change_properties(name=topic, change=lambda stored: merge_properties(stored, body))


class PropertyQuery(Query):
    """`key` names the property."""

    key: str = ""


@api.like(topics.set_properties, "DELETE", f"{TOPIC}/properties")
def remove_classic_property(topic: TopicName, query: PropertyQuery) -> None:
    """Remove one of a topic's properties."""
    lifecycle.change_properties(name=topic, change=lambda stored: _omit(stored, query.key))


def _omit(properties: Mapping[str, str], omitted: str) -> Properties:
    return {key: value for key, value in properties.items() if key != omitted}


class AppliedQuery(Query):
    """With `applied`, a topic without an override returns the inherited value."""

    applied: bool = False


@api.get(f"{TOPIC}/retention", Permission.LOOKUP, errors=[TopicNotFound])
def get_classic_retention(topic: TopicName, query: AppliedQuery) -> PulsarRetentionBody | None:
    """Get a topic's retention override in minutes (204 if there is none)."""
    retention = policies.get_setting(scope=topic, setting=RETENTION)
    seconds = retention.effective.value if query.applied else retention.override
    return None if seconds is None else serialize_retention(seconds)


@api.post(f"{TOPIC}/retention", Permission.ADMIN, errors=[TopicNotFound], audit="topic.retention")
def set_classic_retention(topic: TopicName, body: PulsarRetentionBody) -> None:
    """Set a topic's retention in minutes."""
    policies.set_setting(scope=topic, setting=RETENTION, value=parse_retention_seconds(body))


@api.delete(f"{TOPIC}/retention", Permission.ADMIN, errors=[TopicNotFound], audit="topic.retention")
def remove_classic_retention(topic: TopicName) -> None:
    """Remove a topic's retention override."""
    policies.set_setting(scope=topic, setting=RETENTION, value=None)


@api.like(access.get_topic_permissions, "GET", f"{TOPIC}/permissions")
def get_classic_permissions(topic: TopicName) -> access.Permissions:
    """List the permissions on a topic, including inherited ones."""
    return access.get_topic_permissions(topic, access.TopicPermissionsQuery())


@api.like(access.grant_on_topic, "POST", f"{TOPIC}/permissions/<str:role>")
def grant_on_classic_topic(topic: TopicName, role: str, body: access.Actions, subject: Subject) -> None:
    """Replace a role's permissions on a topic."""
    access.grant_on_topic(topic, role, body, subject)


@api.like(access.revoke_on_topic, "DELETE", f"{TOPIC}/permissions/<str:role>")
def revoke_on_classic_topic(topic: TopicName, role: str, subject: Subject) -> None:
    """Revoke a role's permissions on a topic."""
    access.revoke_on_topic(topic, role, subject)


# Statistics and subscriptions


class ClassicStatsQuery(Query):
    """Pulsar's admin clients send these parameters. They have no effect."""

    per_partition: bool = False
    get_precise_backlog: bool = False
    subscription_backlog_size: bool = False
    get_earliest_time_in_backlog: bool = False
    exclude_publishers: bool = False
    exclude_consumers: bool = False


@api.like(stats.get_stats, "GET", f"{TOPIC}/stats")
def get_classic_stats(topic: TopicName, query: ClassicStatsQuery) -> rest.ClassicStats:
    """Get a topic's rates, size and backlogs."""
    measured = topic_stats(name=topic)
    full_stats = stats.serialize_topic_stats(measured)

    return {
        "metadata": {"partitions": count_partitions(measured.topic.properties)},
        "msgRateIn": full_stats["msgRateIn"],
        "msgRateOut": full_stats["msgRateOut"],
        "msgThroughputIn": full_stats["byteRateIn"],
        "msgThroughputOut": full_stats["byteRateOut"],
        "storageSize": full_stats["storageSize"],
        "backlogSize": full_stats["backlogSize"],
        "publishers": [
            {"producerName": producer["producerName"]} for producer in full_stats["connectedProducers"]
        ],
        "subscriptions": {
            name: {
                "msgBacklog": subscription["msgBacklog"],
                "backlogSize": subscription["backlogSize"],
                "consumers": [
                    {"consumerName": consumer["consumerName"]} for consumer in subscription["consumers"]
                ],
            }
            for name, subscription in full_stats["subscriptions"].items()
        },
    }


@api.like(stats.get_stats, "GET", f"{TOPIC}/partitioned-stats")
def get_partitioned_stats(topic: TopicName, query: ClassicStatsQuery) -> rest.ClassicStats:
    """Get a topic's rates, size and backlogs."""
    return get_classic_stats(topic, query)


@api.like(subscriptions.list_subscriptions, "GET", f"{TOPIC}/subscriptions")
def list_classic_subscriptions(topic: TopicName) -> list[str]:
    """List the names of a topic's subscriptions."""
    listing = subscriptions.list_subscriptions(topic)
    return [subscription["name"] for subscription in listing["subscriptions"]]


class ClassicSubscriptionQuery(Query):
    """`replicated` creates a replicated subscription."""

    replicated: bool = False


class MessageIdBody(Struct, rename="camel"):
    """Pulsar's earliest or latest message id. Its other fields are ignored."""

    ledger_id: int


_POSITIONS: Mapping[int, Literal["earliest", "latest"]] = {-1: "earliest", MAX_BIGINT: "latest"}


@api.like(subscriptions.create_subscription, "PUT", SUBSCRIPTION, errors=[FeatureUnsupported])
def create_classic_subscription(
    topic: TopicName,
    subscription: str,
    query: ClassicSubscriptionQuery,
    body: MessageIdBody | None,
    subject: Subject,
) -> None:
    """Create a subscription at the earliest or, by default, the latest position."""
    position = _POSITIONS.get(body.ledger_id if body else MAX_BIGINT)
    if position is None:
        remedy = "Create it at the earliest or latest position, and let a consumer seek."
        raise FeatureUnsupported(feature="creating a subscription at a message id", remedy=remedy)

    options = subscriptions.CreateSubscriptionQuery(initial_position=position, replicated=query.replicated)
    subscriptions.create_subscription(topic, _decode(subscription), options, None, subject)


@api.like(subscriptions.delete_subscription, "DELETE", SUBSCRIPTION)
def delete_classic_subscription(
    topic: TopicName,
    subscription: str,
    query: subscriptions.DeleteSubscriptionQuery,
    subject: Subject,
    request: Request,
) -> None:
    """Delete a subscription."""
    subscriptions.delete_subscription(topic, _decode(subscription), query, subject, request)


def _decode(subscription: str) -> str:
    """Decode a name once more, as Pulsar does, because its admin clients encode it twice."""
    name = validate_part(unquote_plus(subscription), "subscription")
    reject_reserved(name)
    return name


# Clients whose service URL is `http://` or `https://`


class LookupQuery(Query):
    """Any `listenerName` is refused."""

    listener_name: str = ""


@api.get(
    "lookup/v2/topic/persistent/<str:tenant>/<str:namespace>/<str:topic>",
    Permission.LOOKUP,
    errors=[FeatureUnsupported, TopicNotFound, NoLeader],
)
def look_up_topic(topic: TopicName, query: LookupQuery) -> rest.BrokerUrls:
    """Find the node that serves a topic's classic clients."""
    reject_listener_name(query.listener_name)
    if not any(node.binary_urls):
        remedy = "Set SCALABLE_BINARY_URL or SCALABLE_BINARY_TLS_URL on every node."
        raise FeatureUnsupported(feature="Pulsar's clients on a node without a listener", remedy=remedy)

    urls = choose_listener(find_listener(topic), needs_tls=not node.binary_urls.plain)
    return {"brokerUrl": urls.plain, "brokerUrlTls": urls.tls}


class NamespaceTopicsQuery(Query):
    """All topics are persistent, and there are no system topics.

    A pattern consumer sends only `mode`. That leaves out the dead-letter topics.
    """

    mode: Literal["PERSISTENT", "NON_PERSISTENT", "ALL"] | UnsetType = UNSET
    include_system_topic: bool | UnsetType = UNSET


@api.get(f"{NAMESPACE}/topics", Permission.LOOKUP, errors=[NamespaceNotFound, FeatureUnsupported])
def list_namespace_topics(namespace: NamespaceName, query: NamespaceTopicsQuery) -> list[str]:
    """List topics for a pattern consumer, without partitions."""
    if query.mode == "NON_PERSISTENT":
        return []

    # Pulsar's admin clients send both parameters or neither.
    is_for_consumer = query.mode is not UNSET and query.include_system_topic is UNSET
    listing = watch.topic_list(tenant=namespace.tenant, namespace=namespace.namespace, filters={})
    names = listing.topics.keys() - (listing.dead_letter_topics if is_for_consumer else ())

    _check_list_length(len(names))
    return [source_name(TopicName(namespace.tenant, namespace.namespace, name)) for name in sorted(names)]
