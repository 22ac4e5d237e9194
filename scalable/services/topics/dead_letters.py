"""Create what dead letters need, also for workers that cannot create topics or are at a limit."""

from collections.abc import Callable
from contextlib import suppress

from django.db import transaction

from scalable.domain.access import Permission, Scope, Subject, workers_role
from scalable.domain.errors import (
    DeadLetterFailed,
    TopicExists,
    TopicMigrating,
    TopicNotFound,
)
from scalable.domain.names import TopicName, validate_part
from scalable.domain.replication import is_reserved
from scalable.domain.subscriptions import dead_letters
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.metadata import migration, subscriptions
from scalable.metadata.access import count_role_grants, grants_at
from scalable.metadata.subscriptions import get_incarnation
from scalable.services import limits
from scalable.services.access import authorization, grants
from scalable.services.subscriptions.lifecycle import (
    create_subscription,
    find_acknowledging,
    list_subscriptions,
)
from scalable.services.topics.lifecycle import create_topic

_REMEDY = "Set dead_letter_topic, or use a subscription with another name."


def create_default_topic(*, name: TopicName, subscription: str, subject: Subject) -> None:
    """Create the topic, and let the workers of `name` produce to it.

    An existing topic gets no grant. The caller chooses the subscription's name, so it may be someone else's.

    Raises TopicNotFound, SubscriptionNotFound, SubscriptionTypeMismatch, TopicDeleted, TopicNameReserved,
    SubscriptionForbidden, AccessQuotaExceeded, LimitExceeded or DeadLetterFailed, which includes a name that
    belongs to another topic.
    """
    find_acknowledging(name=name, subscription=subscription, subject=subject)
    topic = dead_letters.default_topic(name, subscription)
    if not _exists(topic):
        with suppress(TopicExists):
            _create(topic, name, subject)

    if find_other_writer(topic, name):
        problem = f"It holds the dead letters of another topic. {_REMEDY}"
        raise DeadLetterFailed(topic=str(topic), problem=problem)
    # A topic that an administrator created has no grant that tells its source.
    _check_name_is_free(topic, name, lambda other: _has_subscription(other, topic))


def create_initial_subscription(*, name: TopicName, subscription: str, subject: Subject) -> None:
    """Create the subscription that keeps a Pulsar client's dead letters until their first consumer connects.

    An existing one stays as it is, because it may belong to the role that reads the dead letters by now.
    Raises TopicNotFound, InvalidName, SubscriptionForbidden or LimitExceeded.
    """
    if subscriptions.find(get_incarnation(name), validate_part(subscription, "subscription")):
        return
    with transaction.atomic():
        create_subscription(
            name=name, subscription=subscription, kind=SubscriptionType.QUEUE, subject=subject, limited=False
        )
        limits.check_subscription(name, is_for_dead_letters=True)


def find_other_writer(topic: TopicName, source: TopicName) -> TopicName | None:
    """Return a topic other than `source` whose workers have `topic` as a default dead-letter topic."""
    roles = grants_at(Scope(topic.tenant, topic.namespace, topic.name))
    others = (other for other in dead_letters.possible_sources(topic) if other != source)
    return next((other for other in others if workers_role(other.name) in roles), None)


def _create(topic: TopicName, source: TopicName, subject: Subject) -> None:
    role = workers_role(source.name)
    scope = Scope(topic.tenant, topic.namespace, topic.name)
    is_admin = authorization.has_permission(subject=subject, permission=Permission.ADMIN, scope=scope)
    with transaction.atomic():
        # The grant locks the namespace, so concurrent requests cannot exceed the limit or take the name.
        grants.grant(scope=scope, role=role, actions=[Permission.PRODUCE], actor=subject.role, limited=False)
        properties = {dead_letters.TOPIC_PROPERTY: "true"}
        create_topic(name=topic, properties=properties, recreate=False, actor=subject.role)
        _check_name_is_free(topic, source, _exists_or_is_migrating)

        # Otherwise a chain of dead-letter topics for dead-letter topics would evade the limit.
        limit = 0 if dead_letters.is_dead_letter_topic(source) else dead_letters.MAX_TOPICS
        if not is_admin and count_role_grants(role, tenant=source.tenant, namespace=source.namespace) > limit:
            problem = f"Without the admin permission, {source} can have {limit} dead-letter topics."
            raise DeadLetterFailed(topic=str(topic), problem=problem)


def _check_name_is_free(topic: TopicName, source: TopicName, has_claim: Callable[[TopicName], bool]) -> None:
    """Leave the name to the longest topic that it can belong to, which no subscription's name can change."""
    for other in dead_letters.possible_sources(topic):
        if len(other.name) > len(source.name) and has_claim(other):
            problem = f"The name is reserved for the dead letters of another topic. {_REMEDY}"
            raise DeadLetterFailed(topic=str(topic), problem=problem)


def _exists(topic: TopicName) -> bool:
    with suppress(TopicNotFound):
        get_incarnation(topic)
        return True
    return False


def _exists_or_is_migrating(topic: TopicName) -> bool:
    try:
        migration.require_none(topic=topic)
    except TopicMigrating:
        return True
    return _exists(topic)


def _has_subscription(source: TopicName, topic: TopicName) -> bool:
    """Return whether `topic` is the default dead-letter topic of a subscription of `source`."""
    with suppress(TopicNotFound):
        return any(
            dead_letters.is_default_topic(topic, source, subscription.name)
            for subscription in list_subscriptions(name=source)
            if subscription.type is not SubscriptionType.CHECKPOINT and not is_reserved(subscription.name)
        )
    return False
