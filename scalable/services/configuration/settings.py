"""Read the present values of declared settings."""

from collections.abc import Iterable
from dataclasses import replace
from typing import Any, NamedTuple

from scalable.domain.configuration.changes import Address, Configuration, level_of, namespace_of
from scalable.domain.configuration.pulsar_policies import (
    is_pulsar_policy,
    is_stored_here,
    list_pulsar_policies,
)
from scalable.domain.configuration.settings import (
    NEW_SUBSCRIPTION,
    SETTINGS,
    Setting,
    SettingLevel,
    list_settings,
)
from scalable.domain.errors import (
    CredentialUnreadable,
    InvalidParameter,
    PulsarRefused,
    PulsarUnavailable,
    ScalableError,
    SubscriptionNotFound,
    TooManyRequests,
    TopicDeleted,
    TopicNotFound,
)
from scalable.domain.names import SettingScope, TopicName
from scalable.metadata.configuration import current_values
from scalable.services.attached.policies import read_policies
from scalable.services.policies import get_default

MAX_PULSAR_TOPICS = 20
"""The most topics whose policies one list can change. Reading one takes seven requests to Pulsar."""


def read_defaults() -> dict[Setting, Any]:
    return {setting: get_default(setting) for setting in SETTINGS.values()}


def read_values(addresses: Iterable[Address]) -> Configuration:
    """Raises NamespaceNotFound. A policy in Pulsar can also raise InvalidParameter and Pulsar's errors."""
    addresses = list(addresses)
    present = current_values.read(addresses, defaults=read_defaults())

    in_pulsar = {address.scope for address in addresses if is_pulsar_policy(address.scope, address.setting)}
    topic_count = sum(isinstance(scope, TopicName) for scope in in_pulsar)
    if topic_count > MAX_PULSAR_TOPICS:
        problem = f"change the policies of at most {MAX_PULSAR_TOPICS} topics in Pulsar at a time"
        raise InvalidParameter(parameter="changes", value=topic_count, problem=problem)

    for scope in in_pulsar & present.ids.keys():
        present = _add_pulsar_policies(present, scope)
    return present


def _add_pulsar_policies(present: Configuration, scope: SettingScope) -> Configuration:
    ranked = read_policies(scope)

    values = dict(present.values)
    for setting in list_pulsar_policies(scope):
        values[Address(namespace_of(scope), setting)] = ranked.namespace.get(setting)
        values[Address(scope, setting)] = ranked.own.get(setting)
    return replace(present, values=values, in_pulsar={**present.in_pulsar, scope: ranked})


def list_available(scope: SettingScope, level: SettingLevel) -> list[Setting]:
    """Return the settings that a topic or namespace, or a topic's subscriptions, have."""
    return [setting for setting in list_settings(level) if is_stored_here(scope, setting)]


class Shown(NamedTuple):
    """If Pulsar did not tell its policies, `settings` lacks them because of `error`."""

    settings: list[Setting]
    present: Configuration
    error: ScalableError | None = None


def show_settings(*, scope: SettingScope) -> Shown:
    """Like `read_settings`, with the policies that Pulsar stores."""
    available = list_available(scope, level_of(scope))
    present = read_settings(scope=scope)
    in_pulsar = list_pulsar_policies(scope)
    if not in_pulsar:
        return Shown(available, present)

    try:
        return Shown([*in_pulsar, *available], _add_pulsar_policies(present, scope))
    except (CredentialUnreadable, PulsarRefused, PulsarUnavailable, TooManyRequests, TopicDeleted) as error:
        return Shown(available, present, error)


def read_settings(*, scope: SettingScope) -> Configuration:
    """Return the settings that are stored here. Raises TopicNotFound or NamespaceNotFound."""
    present = read_values(Address(scope, setting) for setting in list_available(scope, level_of(scope)))
    if scope not in present.ids:
        raise TopicNotFound(topic=str(scope))
    return present


def read_subscription_settings(*, name: TopicName, subscription: str) -> Configuration:
    """Raises NamespaceNotFound, TopicNotFound or SubscriptionNotFound."""
    present = read_values(Address(name, setting, subscription) for setting in list_settings("subscription"))
    if name not in present.ids:
        raise TopicNotFound(topic=str(name))
    if not present.get(Address(name, NEW_SUBSCRIPTION, subscription)):
        raise SubscriptionNotFound(subscription=subscription)
    return present
