"""Queries for the setting `visibleFields`, and for the topics from which a topic can have dead letters."""

from typing import NamedTuple

from django.db.models import BooleanField, ExpressionWrapper, QuerySet

from scalable.domain.names import TopicName
from scalable.domain.subscriptions.dead_letters import RETRY_SUFFIX, TOPIC_SUFFIX, list_default_names
from scalable.metadata.clock import milliseconds
from scalable.metadata.dead_letters import IS_DEAD_LETTER_TOPIC
from scalable.models import Subscription, Topic


class StoredFields(NamedTuple):
    """The entries that a topic and its namespace set."""

    own: list[str] | None
    inherited: list[str] | None
    is_dead_letter_topic: bool
    created_at_ms: int


def find(name: TopicName) -> StoredFields | None:
    rows = _select_neighbours(name).filter(name=name.name)
    rows = rows.annotate(has_letters=ExpressionWrapper(IS_DEAD_LETTER_TOPIC, BooleanField()))
    for own, inherited, has_letters, created_at in rows.values_list(
        "visible_fields", "namespace__visible_fields", "has_letters", "created_at"
    ):
        return StoredFields(own, inherited, has_letters, milliseconds(created_at))
    return None


def list_other_overrides(name: TopicName) -> list[list[str] | None]:
    """Return the distinct entries of the namespace's other topics, except those for failed messages."""
    rows = _select_neighbours(name).exclude(name=name.name).exclude(IS_DEAD_LETTER_TOPIC)
    return list(rows.exclude(name__endswith=RETRY_SUFFIX).values_list("visible_fields", flat=True).distinct())


def list_sources(name: TopicName) -> list[tuple[TopicName, str]]:
    """Return each topic and subscription whose default dead-letter topic or retry topic this is."""
    if not name.name.endswith((TOPIC_SUFFIX, RETRY_SUFFIX)):
        return []

    prefixes = [name.name[:end] for end, character in enumerate(name.name) if character == "-"]
    rows = Subscription.objects.filter(topic__in=_select_neighbours(name).filter(name__in=prefixes))
    candidates = [
        (TopicName(name.tenant, name.namespace, topic), subscription)
        for topic, subscription in rows.values_list("topic__name", "name")
    ]
    return [candidate for candidate in candidates if name.name in list_default_names(*candidate)]


def _select_neighbours(name: TopicName) -> QuerySet[Topic]:
    return Topic.objects.filter(namespace__tenant=name.tenant, namespace__name=name.namespace)
