"""Describe a topic to a peer, and give a new replica the settings of its original."""

from django.db import transaction

from scalable.domain.access import Subject
from scalable.domain.configuration.settings import MAX_SECONDS, RETENTION
from scalable.domain.failover import (
    MAX_DEAD_LETTER_TOPICS,
    MAX_DESCRIBED_SUBSCRIPTIONS,
    MAX_GAP_DETAIL_CHARACTERS,
    MAX_WAITING_TOPICS,
    TopicDescription,
    TopicSettings,
    keeps_longer,
)
from scalable.domain.names import TopicName
from scalable.domain.subscriptions import dead_letters
from scalable.metadata import topics
from scalable.metadata.configuration import overrides
from scalable.metadata.replication import failover as facts
from scalable.metadata.replication import links, sources
from scalable.metadata.replication.links import LinkLease
from scalable.services import policies, quotas
from scalable.services.schemas import registry
from scalable.storage.registry import get_storage


def describe_topic(name: TopicName, lease: LinkLease) -> TopicDescription:
    """Return what the peer needs in order to judge a failover to it."""
    incarnation = lease.incarnation
    topic_sources = sources.read_all(incarnation).values()
    awaits_settings = any(source.awaits_settings for source in topic_sources)

    subscriptions = facts.describe_subscriptions([incarnation])[incarnation][:MAX_DESCRIBED_SUBSCRIPTIONS]
    dead_letter_topics = facts.describe_dead_letter_topics(
        name,
        [subscription.name for subscription in subscriptions if subscription.type != "CHECKPOINT"],
        peer=lease.peer,
        limit=MAX_DEAD_LETTER_TOPICS,
    )

    gaps = links.list_gap_details(lease.row_id)
    return TopicDescription(
        is_replica=any(source.has_created_topic for source in topic_sources),
        settings=None if awaits_settings else facts.read_settings([incarnation]).get(incarnation),
        subscriptions=tuple(subscriptions),
        gaps=tuple(detail[:MAX_GAP_DETAIL_CHARACTERS] for detail in gaps),
        waiting_topics=tuple(sorted(links.list_waiting_topics(lease, limit=MAX_WAITING_TOPICS))),
        peer_name=lease.peer,
        dead_letter_topics=tuple(dead_letter_topics),
    )


@transaction.atomic
def adopt_settings(name: TopicName, original: TopicSettings, *, role: str) -> None:
    """Give a new replica the original's retention, TTL and schema strategy, where nobody has set them here.

    A topic that already has messages keeps its settings. Otherwise a peer could delay its first shipment, and
    then delete the messages of local applications with a short TTL.

    Raises TopicNotFound.
    """
    incarnation = topics.lock_name(name)
    stores = get_storage().segment_stats(incarnation=incarnation)
    if any(stats.end_offset for stats in stores.values()):
        return

    retention = overrides.read(name, "retention_seconds")
    # The server itself sets the retention of a new dead-letter topic.
    is_topic_default = retention.topic in (None, dead_letters.RETENTION_SECONDS)
    is_retention_unset = retention.namespace is None and is_topic_default
    current_seconds = policies.resolve_setting(RETENTION, retention).value
    if is_retention_unset and keeps_longer(original.retention_seconds, current_seconds):
        seconds = min(original.retention_seconds, MAX_SECONDS)
        policies.set_setting(scope=name, setting=RETENTION, value=seconds)

    quota = overrides.read(name, "quota")
    is_ttl_unset = all("message_ttl_seconds" not in (level or {}) for level in (quota.topic, quota.namespace))
    if is_ttl_unset and original.message_ttl_seconds is not None:
        changes = {"message_ttl_seconds": min(original.message_ttl_seconds, MAX_SECONDS)}
        quotas.set_quota(scope=name, changes=changes, subject=Subject(role))

    strategy = overrides.read(name, "schema_strategy")
    is_strategy_unset = not (strategy.topic or strategy.namespace)
    if is_strategy_unset and original.schema_strategy != registry.get_strategy(scope=name):
        registry.set_strategy(scope=name, strategy=original.schema_strategy)
