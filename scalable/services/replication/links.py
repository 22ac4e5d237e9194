"""Keep each topic's links and reserved subscriptions in line with the replication rules."""

import time
from contextlib import suppress

from django.db import transaction

from scalable.domain.errors import NamespaceNotFound, ReplicationPending, TopicNotFound
from scalable.domain.replication import subscription_name
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.metadata import namespaces, subscriptions, topics
from scalable.metadata.replication import links as link_metadata
from scalable.metadata.replication import rules
from scalable.metadata.topics import TopicRecord
from scalable.services.subscriptions.cursors import create_cursors, delete_cursors
from scalable.storage.registry import get_storage


def create_links(topic: TopicRecord) -> None:
    """Apply the namespace's rules in the transaction that creates a topic, before its first message."""
    for rule in rules.list_effective(topic.incarnation):
        _create(topic, rule)


def prepare_deletion(topic: TopicRecord, *, force: bool) -> None:
    """Lock a topic's links. Raise ReplicationPending if one has a backlog, unless `force` is set."""
    for link in link_metadata.lock_for_topic(topic.incarnation):
        cursors = get_storage().backlogs(incarnation=topic.incarnation, subscription=link.subscription)
        has_unsent = any(cursor.backlog or cursor.stable_offset < cursor.end_offset for cursor in cursors)
        if has_unsent and not force:
            raise ReplicationPending(topic=str(topic.name), peer=link.peer)


def apply_rules(*, seconds: float) -> None:
    """Update outdated links for about `seconds`, with one transaction per topic."""
    deadline = time.monotonic() + seconds
    for incarnation in rules.list_outdated_topics():
        if name := topics.find_name(incarnation):
            with suppress(TopicNotFound, NamespaceNotFound), transaction.atomic():
                namespaces.lock(name.tenant, name.namespace)
                _reconcile(topics.lock_incarnation(incarnation))
        if time.monotonic() >= deadline:
            return


def _reconcile(topic: TopicRecord) -> None:
    unapplied_rules = {rule.peer: rule for rule in rules.list_effective(topic.incarnation)}
    records = {record.name: record for record in subscriptions.list_for_topic(topic.incarnation)}
    subscriptions.lock_many([record.subscription_id for record in records.values()])

    for link in link_metadata.lock_for_topic(topic.incarnation):
        if rule := unapplied_rules.pop(link.peer, None):
            link_metadata.update(link.link_id, backlog_quota_bytes=rule.backlog_quota_bytes)
        else:
            link_metadata.delete(link.link_id)
            subscriptions.delete(records[link.subscription].subscription_id)
            delete_cursors(records[link.subscription], topic.layout)

    for rule in unapplied_rules.values():
        _create(topic, rule)


def _create(topic: TopicRecord, rule: rules.EffectiveRule) -> None:
    record = subscriptions.insert(topic.incarnation, subscription_name(rule.peer), SubscriptionType.STREAM)
    link_metadata.insert(rule)
    create_cursors(record, topic.layout, {})
