"""Stats whose size does not depend on the number of segments."""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from django.conf import settings

from scalable.domain.access import Subject
from scalable.domain.attached.names import is_attached
from scalable.domain.errors import TopicNotFound
from scalable.domain.names import NamespaceName, TopicName
from scalable.domain.stats import Measurement
from scalable.metadata import presence
from scalable.metadata.access import visibility
from scalable.metadata.attached import mirrors
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.stats import lists
from scalable.metadata.stats.lists import SubscriptionFilter, SubscriptionSummary, Totals
from scalable.metadata.subscriptions import subscriptions
from scalable.services.access.authorization import visible_scopes
from scalable.services.stats.collector import measure

MAX_SUBSCRIPTIONS = 1_000
EXPORTED_PER_TOPIC = 20


@dataclass(frozen=True, slots=True)
class StatsSummary:
    measurement: Measurement
    producers: int
    subscriptions: Sequence[SubscriptionSummary]


def topic_summary(*, name: TopicName) -> StatsSummary:
    """Measure a topic now, without waiting for the collector. Raises TopicNotFound."""
    incarnation = subscriptions.get_incarnation(name)
    criteria = SubscriptionFilter(sort="backlog", descending=True)
    stored = lists.list_subscriptions([incarnation], criteria, limit=MAX_SUBSCRIPTIONS)
    measured = measure([incarnation], now_ms=milliseconds(database_now())).get(incarnation)
    if measured is None:
        raise TopicNotFound(topic=str(name))
    current = [
        replace(each, backlog=progress.backlog, lag_ms=progress.lag_ms)
        for each in stored
        if (progress := measured.subscriptions.get(each.subscription_id))
    ]
    if is_attached(name.tenant):
        producers = len(mirrors.read_observation(incarnation).stats.producers)
        return StatsSummary(measured, producers, [replace(each, lag_ms=None) for each in current])
    return StatsSummary(measured, presence.count_clients(incarnation).producers, current)


def most_lagging_subscriptions() -> list[SubscriptionSummary]:
    """Return the subscriptions whose lag the metrics endpoint exports."""
    return lists.most_lagging(limit=settings.SCALABLE_METRICS_TOPICS * EXPORTED_PER_TOPIC)


def cluster_totals(*, subject: Subject, namespace: NamespaceName | None) -> Totals:
    """Sum the last measurements of the topics that the subject can look up."""
    return lists.sum_topics(visibility.topics(visible_scopes(subject=subject), namespace))


def search_subscriptions(
    *,
    subject: Subject,
    namespace: NamespaceName | None,
    criteria: SubscriptionFilter,
    limit: int,
    offset: int,
) -> tuple[list[SubscriptionSummary], int]:
    """Return a page of the subscriptions that the subject can look up, and the number of matches."""
    topics = visibility.topics(visible_scopes(subject=subject), namespace)
    page = lists.list_subscriptions(topics, criteria, limit=limit, offset=offset)
    return page, lists.count_subscriptions(topics, criteria)
