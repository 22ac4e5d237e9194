"""Create, update and delete the local mirror of a Pulsar topic. This module never contacts Pulsar."""

from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import Any

from django.db import transaction

from scalable import events
from scalable.domain.attached import layouts
from scalable.domain.attached.control import Attachment
from scalable.domain.attached.names import local_name, tenant_prefix
from scalable.domain.errors import TenantNotEmpty
from scalable.domain.names import TopicName
from scalable.domain.topics.layout import Layout
from scalable.metadata.access import tenants
from scalable.metadata.attached import clusters, mirrors
from scalable.metadata.attached.clusters import PollLease
from scalable.metadata.autoscale import evaluations
from scalable.metadata.clock import database_now, to_datetime
from scalable.metadata.load import ingestion
from scalable.metadata.subscriptions.subscriptions import read_layout
from scalable.metadata.topics import namespaces, tombstones, topics
from scalable.pulsar.scalable_topics import RemoteTopic
from scalable.services.access.tenants import delete_tenant
from scalable.services.topics.lifecycle import delete_topic
from scalable.services.topics.namespaces import delete_namespace

ACTOR = "pulsar-poller"


def is_mirror_of(attachment: Attachment, remote: RemoteTopic) -> bool:
    """Return False if `remote` is another topic with the same name. Raises TopicNotFound."""
    current = layouts.to_local(remote.layout, attachment.epoch_offset)
    return layouts.is_same_topic(read_layout(attachment.incarnation), current)


@transaction.atomic
def create_mirror(lease: PollLease, remote_name: TopicName, remote: RemoteTopic) -> Attachment:
    """Create a topic without storage, and its tenant and namespace. Raises LeaseLost or InvalidName."""
    clusters.renew(lease)
    name, offset = local_name(lease.cluster, remote_name), layouts.find_epoch_offset(remote.layout)
    layout = layouts.to_local(remote.layout, offset)
    tenants.insert(name.tenant, admin_roles=())
    namespaces.insert(name.tenant, name.namespace)
    topic = topics.insert(name=name, layout=layout, properties=remote.properties, created_at=database_now())
    topics.increment_revision(topic.incarnation, **_cooldown_columns(layout, after_epoch=offset))
    mirrors.insert(
        topic.incarnation, cluster_id=lease.cluster_id, remote_name=remote_name, epoch_offset=offset
    )
    events.publish(events.NamespaceChanged(name.tenant, name.namespace))
    return mirrors.read(topic.incarnation)


@transaction.atomic
def update_mirror(attachment: Attachment, remote: RemoteTopic) -> Layout:
    """Store Pulsar's metadata, unless the mirror is newer. Return the layout, or raise TopicNotFound."""
    topic = topics.lock_incarnation(attachment.incarnation)
    layout = layouts.to_local(remote.layout, attachment.epoch_offset)
    if remote.properties != topic.properties:
        topics.write_properties(topic.incarnation, remote.properties)
        events.publish(events.NamespaceChanged(topic.name.tenant, topic.name.namespace))
    if layout.epoch <= topic.epoch:
        return topic.layout
    # The database lets only sealed segments be pruned, so this takes two steps.
    unpruned = layouts.with_missed_seals(topic.layout, layout)
    topics.write_layout(topic, unpruned, **_cooldown_columns(unpruned, after_epoch=topic.epoch))
    revision = topics.write_layout(topics.read_incarnation(topic.incarnation), layout)
    events.publish(events.TopicChanged(topic.incarnation, str(topic.name), revision))
    return layout


def _cooldown_columns(layout: Layout, *, after_epoch: int) -> dict[str, Any]:
    changes = layouts.last_changes_ms(layout, after_epoch=after_epoch)
    return {f"last_{kind.lower()}_at": to_datetime(at_ms) for kind, at_ms in changes.items()}


@transaction.atomic
def mark_stale(lease: PollLease, attachment: Attachment, reason: str) -> None:
    """Record a failed poll, and make the topic's load unknown. Raises LeaseLost or TopicNotFound."""
    clusters.renew(lease)
    topics.lock_row(attachment.incarnation)
    mirrors.update(attachment.incarnation, error=reason)
    if mirrors.delete_loads(attachment.incarnation) or attachment.error is None:
        publish_changes([attachment])


@transaction.atomic
def delete_mirror(lease: PollLease, attachment: Attachment) -> None:
    """Delete a mirror with its history, policy and grants. Raises LeaseLost."""
    clusters.renew(lease)
    name = local_name(attachment.cluster, attachment.remote_name)
    topics.lock_to_delete(name)
    mirrors.delete(attachment.incarnation)
    delete_topic(name=name, force=True, actor=ACTOR)
    tombstones.delete(name)


def delete_empty_namespaces(lease: PollLease, *, keep: Collection[str]) -> None:
    """Delete a cluster's empty namespaces and tenants. `keep` has names in Pulsar. Raises LeaseLost."""
    for name in mirrors.list_empty_namespaces(lease.cluster):
        if name.path.removeprefix(tenant_prefix(lease.cluster)) not in keep:
            with transaction.atomic():
                clusters.renew(lease)
                tenants.lock(name.tenant)
                delete_namespace(tenant=name.tenant, namespace=name.namespace, actor=ACTOR)
                with suppress(TenantNotEmpty):
                    delete_tenant(tenant=name.tenant, actor=ACTOR)


def publish_changes(attachments: Sequence[Attachment]) -> None:
    """Lock topics whose state or load has changed, and notify their watchers and the autoscaler."""
    names = {each.incarnation: local_name(each.cluster, each.remote_name) for each in attachments}
    for incarnation, revision in sorted(ingestion.refresh_topics(ingestion.lock_topics(names)).items()):
        evaluations.schedule(incarnation)
        events.publish(events.TopicChanged(incarnation, str(names[incarnation]), revision))
