"""Find a subscription for a caller, and say what the caller may do with it.

Fetching a subscription also authorizes it, so that no service can forget the check.
"""

from collections.abc import Collection
from dataclasses import astuple
from functools import cache

from django.conf import settings

from scalable.domain import subscription_actions
from scalable.domain.access import Permission, Scope, Subject
from scalable.domain.errors import (
    Forbidden,
    ReadOnly,
    ScalableError,
    SubscriptionForbidden,
    SubscriptionNotFound,
    TopicDeleted,
)
from scalable.domain.names import TopicName, validate_part
from scalable.domain.replication import reject_reserved
from scalable.domain.subscription_actions import SubscriptionAction
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.metadata import subscriptions
from scalable.metadata.subscriptions import SubscriptionPath, SubscriptionRecord
from scalable.services import capabilities
from scalable.services.access import authorization
from scalable.services.subscriptions import roles


def access_subscription(
    name: TopicName,
    subscription: str,
    subject: Subject | None,
    *,
    lock: bool = False,
    incarnation: int | None = None,
    subscription_id: int | None = None,
    allow_reserved: bool = False,
) -> SubscriptionRecord:
    """Return a subscription that the subject may use. The caller has verified the consume permission.

    Args:
        subject: None is the server, or a caller who only looks and so needs none of the subscription's roles.
        lock: Lock it until the commit, and check the locked row. Lock the topic first, if that is needed.
        incarnation: The id that the topic must have.
        subscription_id: The id that the subscription must have.
        allow_reserved: Also return the subscription of a replication link.

    Raises TopicNotFound, TopicDeleted, InvalidName, SubscriptionReserved, SubscriptionNotFound or
    SubscriptionForbidden.
    """
    validate_part(subscription, "subscription")
    if not allow_reserved:
        reject_reserved(subscription)

    record = subscriptions.find_by_name(name, subscription)
    if record and lock:
        record = subscriptions.lock(record.subscription_id)
    return admit(
        record, name, subscription, subject, incarnation=incarnation, subscription_id=subscription_id
    )


def admit(
    record: SubscriptionRecord | None,
    name: TopicName,
    subscription: str,
    subject: Subject | None,
    *,
    incarnation: int | None = None,
    subscription_id: int | None = None,
) -> SubscriptionRecord:
    """The checks of `access_subscription`, for a row that has come with another statement's round trip."""
    current_incarnation = record.incarnation if record else subscriptions.get_incarnation(name)
    if incarnation not in {None, current_incarnation}:
        raise TopicDeleted(topic=str(name))
    if record is None or subscription_id not in {None, record.subscription_id}:
        raise SubscriptionNotFound(subscription=subscription)

    roles.require(subject, name, subscription, record.roles)
    return record


class ActionJudge:
    """Says which actions a subject cannot take. It asks about each topic once, so keep it for one request."""

    def __init__(self, subject: Subject) -> None:
        self._subject = subject
        self._list_topic_refusals = cache(capabilities.list_refusals)

    def list_refused(
        self,
        name: TopicName,
        subscription: str,
        *,
        kind: SubscriptionType,
        owners: Collection[str],
        job_engine: str | None,
    ) -> dict[SubscriptionAction, str]:
        """Return the refused actions with their reasons. `owners` are the subscription's roles."""
        scope = Scope(*astuple(name))
        if denial := self._find_denial(scope, subscription, owners):
            return dict.fromkeys(subscription_actions.CAPABILITIES, denial.reason)

        refused = subscription_actions.list_obstacles(name.tenant, subscription, kind, job_engine)
        topic_refusals = self._list_topic_refusals(Scope(name.tenant, name.namespace))
        for action, capability in subscription_actions.CAPABILITIES.items():
            if capability and capability in topic_refusals:
                refused[action] = topic_refusals[capability].reason
        return refused

    def list_refused_by_path(
        self, paths: Collection[SubscriptionPath]
    ) -> dict[SubscriptionPath, dict[SubscriptionAction, str]]:
        """Like `list_refused`, for those of the subscriptions that exist."""
        return {
            path: self.list_refused(
                TopicName(path.tenant, path.namespace, path.topic),
                path.subscription,
                kind=traits.type,
                owners=traits.roles,
                job_engine=traits.job_engine,
            )
            for path, traits in subscriptions.read_traits(paths).items()
        }

    def _find_denial(self, scope: Scope, subscription: str, owners: Collection[str]) -> ScalableError | None:
        subject = self._subject
        if settings.SCALABLE_READ_ONLY:
            return ReadOnly()
        if not authorization.has_permission(subject=subject, permission=Permission.CONSUME, scope=scope):
            return Forbidden(role=subject.role, permission=Permission.CONSUME.value)
        if not roles.may_use(subject, scope, owners):
            return SubscriptionForbidden(role=subject.role, subscription=subscription)
        return None
