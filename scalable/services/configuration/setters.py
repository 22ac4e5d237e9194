"""Make one change with the service that owns the setting."""

from collections.abc import Callable, Mapping
from dataclasses import astuple

from scalable.domain.access import Scope, Subject
from scalable.domain.configuration.changes import Change
from scalable.domain.configuration.settings import (
    EXCLUSIVE,
    LAG_THRESHOLD,
    MIN_CONSUMERS,
    NEW_TOPIC,
    RATE_LIMIT,
    REPLICATED,
    ROLES,
)
from scalable.domain.names import TopicName
from scalable.domain.schemas import Strategy
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.metadata import namespaces, subscriptions, topics
from scalable.services import consumer_limits, policies, quotas, storage
from scalable.services.access import grants
from scalable.services.diagnosis import thresholds
from scalable.services.schemas import registry
from scalable.services.subscriptions import key_ranges, rate_limits
from scalable.services.subscriptions import lifecycle as subscription_lifecycle
from scalable.services.topics import lifecycle as topic_lifecycle


def lock(change: Change) -> None:
    """Keep others from changing the same value until the commit. Raises EpochMismatch."""
    scope = change.scope
    if change.role is not None:
        grants.lock(scope=Scope(*astuple(scope)), role=change.role)
    elif not isinstance(scope, TopicName):
        namespaces.lock(scope.tenant, scope.namespace)
    elif change.setting is not NEW_TOPIC:
        incarnation = topics.lock_name(scope)
        if change.epoch is not None:
            topics.lock(scope).check_epoch(change.epoch)
        if change.subscription and (record := subscriptions.find(incarnation, change.subscription)):
            subscriptions.lock(record.subscription_id)


def write(change: Change, subject: Subject) -> None:
    """Store a validated value, whatever the old one is. The caller has checked the setting's permission."""
    if change.role is not None:
        _write_grant(change, change.role, subject)
    elif change.subscription is not None:
        _write_subscription(change, change.subscription, subject)
    elif change.setting is NEW_TOPIC:
        topic_lifecycle.create_topic(
            name=change.topic,
            initial_segments=change.new["segments"],
            properties=change.new["properties"],
            actor=subject.role,
        )
    elif setter := _SETTERS.get(change.setting.column):
        setter(change, subject)
    else:
        policies.set_setting(scope=change.scope, setting=change.setting, value=change.new)


def _write_grant(change: Change, role: str, subject: Subject) -> None:
    scope = Scope(*astuple(change.scope))
    if change.new is None:
        grants.revoke(scope=scope, role=role, actor=subject.role)
    else:
        grants.check_grantor(subject=subject, scope=scope, role=role, actions=change.new)
        grants.grant(scope=scope, role=role, actions=change.new, actor=subject.role)


def _write_subscription(change: Change, subscription: str, subject: Subject) -> None:
    name = change.topic
    new = change.new
    if change.setting is ROLES:
        subscription_lifecycle.set_roles(name=name, subscription=subscription, roles=new, subject=subject)
    elif change.setting is EXCLUSIVE:
        key_ranges.set_exclusive(name=name, subscription=subscription, exclusive=new, subject=subject)
    elif change.setting is REPLICATED:
        subscription_lifecycle.set_replicated(
            name=name, subscription=subscription, replicated=new, subject=subject
        )
    elif change.setting is RATE_LIMIT:
        rate_limits.set_limit(name=name, subscription=subscription, messages_per_second=new, subject=subject)
    elif change.setting is LAG_THRESHOLD:
        thresholds.set_subscription_threshold(
            name=name, subscription=subscription, key=change.setting.key, value=new, subject=subject
        )
    elif change.setting.column == MIN_CONSUMERS.column:
        consumer_limits.set_subscription_limit(
            name=name, subscription=subscription, key=change.setting.key, value=new, subject=subject
        )
    else:
        subscription_lifecycle.create_subscription(
            name=name,
            subscription=subscription,
            kind=SubscriptionType(new["type"]),
            exclusive=new["exclusive"],
            holds_pruning=new["holdsPruning"],
            replicated=new["replicated"],
            roles=new["roles"],
            incarnation=change.incarnation,
            create_only=True,
            subject=subject,
        )


def _write_policy(change: Change, subject: Subject) -> None:
    if change.new is None:
        policies.remove_auto_scale_policy(scope=change.scope)
    else:
        policies.set_auto_scale_policy(scope=change.scope, override=change.new, limited=not subject.superuser)


_SETTERS: Mapping[str, Callable[[Change, Subject], None]] = {
    "auto_scale_policy": _write_policy,
    "consumer_limits": lambda change, _: consumer_limits.set_limit(
        scope=change.scope, key=change.setting.key, value=change.new
    ),
    "properties": lambda change, _: topic_lifecycle.set_properties(
        name=change.topic, properties=change.new or {}
    ),
    "quota": lambda change, subject: quotas.set_quota(
        scope=change.scope, changes={change.setting.key: change.new}, subject=subject
    ),
    "schema_strategy": lambda change, _: registry.set_strategy(
        scope=change.scope, strategy=Strategy(change.new or Strategy.UNDEFINED)
    ),
    "storage_backend": lambda change, _: storage.set_policy(scope=change.scope, backend=change.new),
    "thresholds": lambda change, _: thresholds.set_threshold(
        scope=change.scope, key=change.setting.key, value=change.new
    ),
}
"""The columns that have a service of their own."""
