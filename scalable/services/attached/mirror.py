"""Keep the local mirror of a Pulsar topic. These functions never contact Pulsar."""

from collections.abc import Collection, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from django.db import transaction

from scalable import events
from scalable.domain.attached import topics as attached_rules
from scalable.domain.attached.topics import ACTOR, Attachment, RemoteSubscription, local_name, tenant_prefix
from scalable.domain.configuration.settings import DELETION_PROTECTION
from scalable.domain.errors import TenantNotEmpty, TopicNotFound
from scalable.domain.names import TopicName
from scalable.domain.topics import Layout
from scalable.metadata import (
    access,
    attached,
    autoscale,
    classic_topics,
    load,
    namespaces,
    operations,
    retention,
    topics,
)
from scalable.metadata.attached import PollLease
from scalable.metadata.clock import database_now, to_datetime
from scalable.metadata.configuration import overrides
from scalable.metadata.stats_schedule import schedule_measurement, schedule_measurement_on_commit
from scalable.metadata.subscriptions import get_incarnation, read_layout
from scalable.pulsar.scalable_topics import RemoteTopic
from scalable.services.access.tenants import delete_tenant
from scalable.services.topics.lifecycle import delete_topic
from scalable.services.topics.namespaces import delete_namespace


def is_mirror_of(attachment: Attachment, remote: RemoteTopic) -> bool:
    """Return False if `remote` is another topic with the same name. Raises TopicNotFound."""
    current = attached_rules.to_local(remote.layout, attachment.epoch_offset)
    return attached_rules.is_same_topic(read_layout(attachment.incarnation), current)


@transaction.atomic
def create_mirror(lease: PollLease, remote_name: TopicName, remote: RemoteTopic) -> Attachment:
    """Create a topic without storage, and its tenant and namespace. Raises LeaseLost or InvalidName."""
    attached.renew_lease(lease)
    return _insert_mirror(lease.cluster, lease.row_id, remote_name, remote)


@transaction.atomic
def add_mirror(cluster: str, remote_name: TopicName, remote: RemoteTopic) -> None:
    """Show a topic that a user has just created, without waiting for a poll."""
    if (cluster_id := attached.lock_cluster(cluster)) is not None:
        _insert_mirror(cluster, cluster_id, remote_name, remote)
        attached.schedule_poll(cluster)


def _insert_mirror(cluster: str, cluster_id: int, remote_name: TopicName, remote: RemoteTopic) -> Attachment:
    """The caller has locked the cluster. A poll and a user's request can both find a new topic."""
    name = local_name(cluster, remote_name)
    with suppress(TopicNotFound):
        existing = attached.read_mirror(get_incarnation(name))
        if is_mirror_of(existing, remote):
            return existing
        _delete_mirror(existing)

    epoch_offset = attached_rules.find_epoch_offset(remote.layout)
    layout = attached_rules.to_local(remote.layout, epoch_offset)

    access.insert_tenant(name.tenant, admin_roles=())
    namespaces.insert(name.tenant, name.namespace)
    topic = topics.insert(name=name, layout=layout, properties=remote.properties, created_at=database_now())
    topics.increment_revision(topic.incarnation, **_cooldown_columns(layout, after_epoch=epoch_offset))
    attached.insert_mirror(
        topic.incarnation, cluster_id=cluster_id, remote_name=remote_name, epoch_offset=epoch_offset
    )
    if epoch_offset:  # It was migrated from a classic topic.
        classic_topics.delete_topic(name)

    events.publish(events.NamespaceChanged(name.tenant, name.namespace))
    return attached.read_mirror(topic.incarnation)


@transaction.atomic
def update_mirror(attachment: Attachment, remote: RemoteTopic) -> Layout:
    """Store Pulsar's metadata, unless the mirror is newer. Return the layout, or raise TopicNotFound."""
    topic = topics.lock_incarnation(attachment.incarnation)
    layout = attached_rules.to_local(remote.layout, attachment.epoch_offset)
    if remote.properties != topic.properties:
        topics.write_properties(topic.incarnation, remote.properties)
        events.publish(events.NamespaceChanged(topic.name.tenant, topic.name.namespace))

    if layout.epoch <= topic.epoch:
        return topic.layout

    # The database lets only sealed segments be pruned, so this takes two steps.
    unpruned = attached_rules.with_missed_seals(topic.layout, layout)
    topics.write_layout(topic, unpruned, **_cooldown_columns(unpruned, after_epoch=topic.epoch))
    revision = topics.write_layout(topics.read_incarnation(topic.incarnation), layout)
    _record_pulsar_changes(topic.incarnation, unpruned, after_epoch=topic.epoch)
    events.publish(events.TopicChanged(topic.incarnation, str(topic.name), revision))
    return layout


def _record_pulsar_changes(incarnation: int, layout: Layout, *, after_epoch: int) -> None:
    """Add a finished operation for each change that no operation of this server has requested."""
    unfinished = operations.unfinished([incarnation])
    requested = {(operation.kind, frozenset(operation.plan.parent_ids)) for operation in unfinished}

    for plan, epoch, at_ms in attached_rules.list_changes(layout, after_epoch=after_epoch):
        if (plan.kind, frozenset(plan.parent_ids)) not in requested:
            operations.insert_made_by_pulsar(incarnation, plan, epoch=epoch, at_ms=at_ms)
    retention.trim_operations(incarnation)  # The retention sweep skips mirrors.


def _cooldown_columns(layout: Layout, *, after_epoch: int) -> dict[str, Any]:
    changes = attached_rules.last_changes_ms(layout, after_epoch=after_epoch)
    return {f"last_{kind.lower()}_at": to_datetime(at_ms) for kind, at_ms in changes.items()}


@transaction.atomic
def mark_stale(lease: PollLease, attachments: Sequence[Attachment], reason: str) -> None:
    """Record a failed poll, and make the topics' loads unknown. Raises LeaseLost."""
    attached.renew_lease(lease)
    locked = load.lock_topics([attachment.incarnation for attachment in attachments])
    with_loads = attached.read_loads(locked)
    attached.write_error(locked, reason)

    changed = [mirror for mirror in attachments if mirror.error is None or mirror.incarnation in with_loads]
    publish_changes(changed)
    transaction.on_commit(
        partial(schedule_measurement, [mirror.incarnation for mirror in changed]), robust=True
    )


@transaction.atomic
def delete_mirror(lease: PollLease, attachment: Attachment) -> None:
    """Delete a mirror with its history, policy and grants. Raises LeaseLost."""
    attached.renew_lease(lease)
    _delete_mirror(attachment)


@transaction.atomic
def remove_mirror(attachment: Attachment) -> bool:
    """Delete the mirror of a topic that a user has just deleted. Return False if a poll has done so."""
    attached.lock_cluster(attachment.cluster)
    return _delete_mirror(attachment)


def _delete_mirror(attachment: Attachment) -> bool:
    """The caller has locked the cluster."""
    if not attached.read_mirrors([attachment.incarnation]):
        return False

    name = local_name(attachment.cluster, attachment.remote_name)
    topics.lock_to_delete(name)
    # The protection is for the topic in Pulsar, which is gone or no longer attached.
    overrides.write(overrides.read_incarnation(attachment.incarnation, DELETION_PROTECTION.column), False)
    attached.delete_mirror(attachment.incarnation)
    delete_topic(name=name, force=True, actor=ACTOR)
    topics.delete_tombstone(name)
    return True


def update_subscription(
    attachment: Attachment, remote: RemoteTopic, name: str, state: RemoteSubscription | None
) -> None:
    """Show a subscription that a user has just changed or deleted, without waiting for a poll."""
    with suppress(TopicNotFound), transaction.atomic():
        update_mirror(attachment, remote)
        attached.write_subscription(attachment.incarnation, name, state)
        publish_changes([attachment])
        schedule_measurement_on_commit(attachment.incarnation)


def delete_empty_namespaces(lease: PollLease, *, keep: Collection[str]) -> None:
    """Delete a cluster's empty namespaces and tenants. `keep` has names in Pulsar. Raises LeaseLost."""
    for name in attached.list_empty_namespaces(lease.cluster):
        if name.path.removeprefix(tenant_prefix(lease.cluster)) not in keep:
            with transaction.atomic():
                attached.renew_lease(lease)
                access.lock_tenant(name.tenant)
                delete_namespace(tenant=name.tenant, namespace=name.namespace, actor=ACTOR)
                with suppress(TenantNotEmpty):
                    delete_tenant(tenant=name.tenant, actor=ACTOR)


def publish_changes(attachments: Sequence[Attachment]) -> None:
    """Lock topics whose state or load has changed, and notify their watchers and the autoscaler."""
    names = {
        attachment.incarnation: local_name(attachment.cluster, attachment.remote_name)
        for attachment in attachments
    }
    revisions = load.refresh_topics(load.lock_topics(names))
    for incarnation, revision in sorted(revisions.items()):
        autoscale.schedule(incarnation)
        events.publish(events.TopicChanged(incarnation, str(names[incarnation]), revision))
