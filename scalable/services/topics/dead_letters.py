"""Create a queue subscription's default dead-letter topic for workers that cannot create topics."""

from contextlib import suppress

from django.db import transaction

from scalable.domain.access import Permission, Scope, Subject, workers_role
from scalable.domain.errors import DeadLetterFailed, TopicExists, TopicNotFound
from scalable.domain.names import TopicName
from scalable.domain.subscriptions import dead_letters
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.metadata.access.grants import count_role_grants
from scalable.metadata.subscriptions.subscriptions import get_incarnation
from scalable.services.access import authorization, grants
from scalable.services.subscriptions.lifecycle import find_subscription
from scalable.services.topics.lifecycle import create_topic


def create_default_topic(*, name: TopicName, subscription: str, subject: Subject) -> None:
    """Create the topic, and let the workers of `name` produce to it.

    An existing topic gets no grant. The caller chooses the subscription's name, so it may be someone else's.

    Raises TopicNotFound, SubscriptionNotFound, SubscriptionTypeMismatch, TopicDeleted, AccessQuotaExceeded or
    DeadLetterFailed.
    """
    find_subscription(name=name, subscription=subscription, kind=SubscriptionType.QUEUE)
    topic, role = dead_letters.default_topic(name, subscription), workers_role(name.name)
    scope = Scope(topic.tenant, topic.namespace, topic.name)
    is_admin = authorization.has_permission(subject=subject, permission=Permission.ADMIN, scope=scope)
    may_produce = authorization.has_permission(subject=subject, permission=Permission.PRODUCE, scope=scope)
    with suppress(TopicExists), transaction.atomic():
        # The grant locks the namespace, so concurrent requests cannot exceed the limit.
        grants.grant(scope=scope, role=role, actions=[Permission.PRODUCE], actor=subject.role)
        properties = {dead_letters.TOPIC_PROPERTY: "true"}
        create_topic(name=topic, properties=properties, recreate=False, actor=subject.role)
        if not may_produce:
            _check_name_is_free(topic, name)
        limit = 0 if dead_letters.is_dead_letter_topic(name) else dead_letters.MAX_TOPICS
        if not is_admin and count_role_grants(role, tenant=name.tenant, namespace=name.namespace) > limit:
            problem = f"Without the admin permission, {name} can have {limit} dead-letter topics."
            raise DeadLetterFailed(topic=str(topic), problem=problem)


def _check_name_is_free(topic: TopicName, source: TopicName) -> None:
    """Leave the name to the longest topic that it can belong to, which no subscription's name can change."""
    for other in dead_letters.possible_sources(topic):
        if len(other.name) > len(source.name):
            with suppress(TopicNotFound):
                get_incarnation(other)
                problem = "The name is reserved for the dead letters of another topic."
                raise DeadLetterFailed(topic=str(topic), problem=problem)
