"""Create, read and delete topics, and change their properties and autoscale policies."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import datetime
from typing import Any, TypeVar

from django.conf import settings
from django.db import transaction

from scalable import events
from scalable.domain.access import Scope, workers_role
from scalable.domain.configuration.settings import DELETION_PROTECTION
from scalable.domain.errors import (
    SegmentClaimed,
    SegmentsProtected,
    TopicDeleted,
    TopicExists,
    TopicInUse,
    TopicNameReserved,
    TopicProtected,
)
from scalable.domain.names import SAMPLES_TOPIC, NamespaceName, TopicName
from scalable.domain.partitions import (
    PARTITIONS_PROPERTY,
    choose_initial_policy,
    count_partitions,
    declare_partitions,
)
from scalable.domain.subscriptions import dead_letters
from scalable.domain.topics import Layout, Segment
from scalable.metadata import operations, subscriptions, topics
from scalable.metadata.access import list_role_topics
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.configuration import overrides
from scalable.metadata.reports import usage_history
from scalable.metadata.topics import Page, TopicFilter, TopicRecord, TopicSummaryRecord
from scalable.services import audit, limits
from scalable.services.access import grants
from scalable.services.policies import extend_default_retention, resolve_setting
from scalable.services.replication import links
from scalable.services.subscriptions.lifecycle import describe_clients
from scalable.storage.registry import get_storage
from scalable.storage.types import STORE_BATCH_SIZE, NewStore

# Topics

__all__ = [
    "Page",
    "TopicFilter",
    "TopicRecord",
    "TopicSummaryRecord",
    "change_properties",
    "check_dead_letter_names",
    "create_topic",
    "delete_topic",
    "ensure_topic",
    "get_topic",
    "insert_topic",
    "list_partition_counts",
    "list_summaries",
    "list_topics",
    "set_properties",
]


def create_topic(
    *,
    name: TopicName,
    initial_segments: int = 1,
    properties: Mapping[str, str] | None = None,
    policy: dict[str, Any] | None = None,
    recreate: bool = True,
    actor: str,
) -> TopicRecord:
    """Create a topic whose initial segments divide the hash space evenly. `policy` must be valid.

    Raises NamespaceNotFound, NamespaceDeleting, TopicExists, TopicMigrating, TopicNameReserved,
    InvalidInitialSegments or LimitExceeded. If `recreate` is false and a topic with this name was deleted,
    raises TopicDeleted.
    """
    with transaction.atomic():
        now = database_now()
        layout = Layout.initial(
            initial_segments, milliseconds(now), bucket_budget=settings.SCALABLE_ENTRY_BUCKET_BUDGET
        )
        limits.check_new_topic(name, segments=initial_segments, properties=properties or {})
        return insert_topic(
            name=name,
            layout=layout,
            properties=properties or {},
            policy=policy,
            created_at=now,
            recreate=recreate,
            actor=actor,
        )


def insert_topic(
    *,
    name: TopicName,
    layout: Layout,
    properties: Mapping[str, str],
    policy: dict[str, Any] | None = None,
    created_at: datetime,
    recreate: bool = True,
    incarnation: int | None = None,
    actor: str,
) -> TopicRecord:
    """Like `create_topic`, for any layout and in the caller's transaction.

    The stores of sealed segments must already exist under a reserved `incarnation`. Such a topic has counted
    towards the limits since it was reserved.
    """
    topic = topics.insert(
        name=name,
        layout=layout,
        properties=properties,
        policy=policy,
        created_at=created_at,
        incarnation=incarnation,
    )
    # Check after the insert, which succeeds only once a concurrent deletion has committed.
    if topics.delete_tombstone(name) and not recreate:
        raise TopicDeleted(topic=str(name))
    check_dead_letter_names(name)

    create_stores(topic, layout.active)
    links.create_links(topic)

    has_marker = properties.get(dead_letters.TOPIC_PROPERTY) == "true"
    is_for_dead_letters = has_marker or dead_letters.is_dead_letter_topic(name)
    if is_for_dead_letters:
        extend_default_retention(incarnation=topic.incarnation, seconds=dead_letters.RETENTION_SECONDS)
    if incarnation is None:
        limits.check_topic(topic, is_for_dead_letters=is_for_dead_letters)

    audit.record(
        "topic.create",
        name,
        actor=actor,
        after={"segments": len(layout.active), "properties": dict(properties)},
    )
    if policy is not None:
        audit.record("topic.policy", name, actor=actor, after=policy)
    events.publish(events.NamespaceChanged(name.tenant, name.namespace))
    return topic


def check_dead_letter_names(name: TopicName) -> None:
    """Raise TopicNameReserved for `orders-eu` if workers of `orders` can write to `orders-eu-billing-DLQ`.

    Lock the namespace first, as inserting a topic does, so that a concurrent grant waits.
    """
    roles = [workers_role(name.name[:end]) for end, character in enumerate(name.name) if character == "-"]
    for role, granted_name in list_role_topics(roles, tenant=name.tenant, namespace=name.namespace):
        topic = TopicName(name.tenant, name.namespace, granted_name)
        if name in dead_letters.possible_sources(topic):
            raise TopicNameReserved(topic=str(name), dead_letter_topic=str(topic), role=role)


def ensure_topic(*, name: TopicName, recreate: bool, is_classic: bool = False, actor: str) -> int:
    """Return a topic's incarnation, creating it if necessary. A deleted one needs `recreate`.

    A classic client of Pulsar's protocol gets a non-partitioned topic.

    Raises TopicNotFound, TopicMigrating, TopicNameReserved, NamespaceNotFound, NamespaceDeleting or
    LimitExceeded.
    """
    properties = declare_partitions(0) if is_classic else {}
    policy = choose_initial_policy(properties, segments=1)

    try:
        topic = create_topic(name=name, properties=properties, policy=policy, recreate=recreate, actor=actor)
        return topic.incarnation
    except TopicExists, TopicDeleted:
        return topics.read(name).incarnation


def get_topic(*, name: TopicName) -> TopicRecord:
    """Return a topic and its layout. Raises TopicNotFound."""
    return topics.read(name)


def list_topics(
    *,
    tenant: str,
    namespace: str,
    filters: Mapping[str, str] | None = None,
    limit: int,
    offset: int = 0,
) -> tuple[list[TopicName], int]:
    """Return a page of the topic names whose properties match all filters, and their total.

    Raises NamespaceNotFound.
    """
    return topics.page(tenant=tenant, namespace=namespace, filters=filters or {}, limit=limit, offset=offset)


def list_partition_counts(*, namespace: NamespaceName, limit: int) -> dict[TopicName, int]:
    """Return the first topics by name, with their declared partition counts. Raises NamespaceNotFound."""
    values = topics.list_property(namespace, PARTITIONS_PROPERTY, limit=limit)
    return {name: count_partitions({PARTITIONS_PROPERTY: value}) for name, value in values.items()}


def list_summaries(*, tenant: str, namespace: str, wanted: TopicFilter, limit: int, offset: int = 0) -> Page:
    """Return a page of topic summaries and the number of matches. Raises NamespaceNotFound."""
    return topics.list_summaries(
        tenant=tenant, namespace=namespace, criteria=wanted, limit=limit, offset=offset
    )


def get_incarnation(*, name: TopicName) -> int:
    """Return a topic's current incarnation. Raises TopicNotFound."""
    return subscriptions.get_incarnation(name)


def delete_topic(
    *,
    name: TopicName,
    force: bool = False,
    expected_epoch: int | None = None,
    incarnation: int | None = None,
    actor: str,
) -> None:
    """Delete a topic and its messages.

    Clients, unfinished operations and unreplicated messages block the deletion unless `force` is set. If
    `incarnation` is set, the topic must match it. The stores are deleted in batches after the commit, and
    `sweep_stores` finishes that after a crash.

    Raises TopicNotFound, SegmentsProtected, EpochMismatch, TopicInUse, SegmentClaimed, ReplicationPending,
    TopicProtected or TopicDeleted.
    """
    with transaction.atomic():
        topic = topics.lock_to_delete(name)
        if name == SAMPLES_TOPIC:  # The load pipeline needs this topic, and only a migration creates it.
            raise SegmentsProtected(topic=str(name))
        if incarnation not in {None, topic.incarnation}:
            raise TopicDeleted(topic=str(name))
        topic.check_epoch(expected_epoch)
        check_unprotected(name, topic.incarnation)

        clients = "" if force else describe_clients(topic.incarnation)
        if clients:
            raise TopicInUse(topic=str(name), clients=clients)
        running = [] if force else operations.unfinished([topic.incarnation])
        if running:
            raise SegmentClaimed(
                segment_id=running[0].plan.parent_ids[0], operation_id=running[0].operation_id
            )

        links.prepare_deletion(topic, force=force)
        usage_history.keep_deleted_topic(topic.incarnation)
        topics.delete(topic.incarnation)
        topics.insert_tombstone(name)
        grants.delete_within(scope=Scope(name.tenant, name.namespace, name.name))

        audit.record(
            "topic.delete",
            name,
            actor=actor,
            before={"epoch": topic.epoch, "properties": dict(topic.properties)},
        )
        events.publish(events.TopicDeleted(topic.incarnation, str(name)))
        events.publish(events.NamespaceChanged(name.tenant, name.namespace))

    keys = get_storage().keys(incarnation=topic.incarnation)
    delete_stores(topic.incarnation, [key.segment_id for key in keys])


def check_unprotected(name: TopicName, incarnation: int) -> None:
    """Raise TopicProtected if the topic's deletion protection is on."""
    protection = overrides.read_incarnation(incarnation, DELETION_PROTECTION.column)
    if resolve_setting(DELETION_PROTECTION, protection).value:
        raise TopicProtected(topic=str(name))


def set_properties(
    *, name: TopicName, properties: Mapping[str, str], expected_epoch: int | None = None
) -> None:
    """Replace all properties of a topic. Raises TopicNotFound, EpochMismatch or LimitExceeded."""
    with transaction.atomic():
        topic = topics.lock(name)
        topic.check_epoch(expected_epoch)
        limits.check_properties(topic, properties)
        revision = topics.write_properties(topic.incarnation, properties)

        audit.record("topic.properties", name, before=topic.properties, after=dict(properties))
        events.publish(events.TopicChanged(topic.incarnation, str(name), revision))
        events.publish(events.NamespaceChanged(name.tenant, name.namespace))


@transaction.atomic
def change_properties(
    *,
    name: TopicName,
    change: Callable[[Mapping[str, str]], Mapping[str, str]],
    expected_epoch: int | None = None,
) -> None:
    """Compute a topic's properties from the stored ones. Raises an error of `set_properties`."""
    set_properties(name=name, properties=change(topics.lock(name).properties), expected_epoch=expected_epoch)


# Segment stores

Item = TypeVar("Item")


def create_stores(topic: TopicRecord, segments: Sequence[Segment]) -> None:
    """Create any missing stores for these segments, with cursors for every subscription."""
    subscriptions = topics.list_subscription_names(topic.incarnation)
    for chunk in _chunks(segments):
        stores = [NewStore(segment.segment_id, segment.hash_range, subscriptions) for segment in chunk]
        get_storage().create(incarnation=topic.incarnation, stores=stores)


def delete_stores(incarnation: int, segment_ids: Sequence[int]) -> None:
    """Delete the stores of these segments. Missing stores are ignored."""
    for chunk in _chunks(segment_ids):
        get_storage().delete(incarnation=incarnation, segment_ids=chunk)


def _chunks(items: Sequence[Item]) -> Iterator[Sequence[Item]]:
    for start in range(0, len(items), STORE_BATCH_SIZE):
        yield items[start : start + STORE_BATCH_SIZE]
