"""What a document asks for, and what a namespace has. All values are in their plain form."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Any

from scalable.domain.access import Permission, workers_role
from scalable.domain.configuration.settings import PROPERTIES, Setting
from scalable.domain.configuration.values import Fields
from scalable.domain.names import NamespaceName, TopicName
from scalable.domain.replication import is_reserved
from scalable.domain.subscriptions import dead_letters

VERSION = 1
MAX_TOPICS = 10_000
MAX_VALUES = 250_000
MAX_SUBSCRIPTIONS = 50_000
MAX_PROPERTY_CHARACTERS = 8_000_000

Values = Mapping[Setting, Any]
RoleGrants = Mapping[str, list[str]]
"""The sorted actions of each role."""


# A document


@dataclass(frozen=True, slots=True)
class SubscriptionEntry:
    """`fixed` has the fields that only a creation can set, by their names in the document."""

    values: Values
    fixed: Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class Entry:
    """The sections of a namespace or topic. None stands for an omitted section, which is left alone.

    `objects` has the sections that are one value: the properties and the autoscaling policy.
    """

    settings: Values | None
    objects: Values
    grants: RoleGrants | None
    subscriptions: Mapping[str, SubscriptionEntry] | None
    is_created_by_worker: bool


@dataclass(frozen=True, slots=True)
class Document:
    namespace: NamespaceName
    own: Entry
    topics: Mapping[str, Entry]


# The present state


@dataclass(frozen=True, slots=True)
class SubscriptionState:
    values: Values
    fixed: Mapping[str, Any]
    is_held_by_job: bool = False


@dataclass(frozen=True, slots=True)
class TopicState:
    """`incarnation` is None for a topic that does not exist yet."""

    name: TopicName
    incarnation: int | None = None
    values: Values = field(default_factory=dict)
    subscriptions: Mapping[str, SubscriptionState] = field(default_factory=dict)

    @property
    def is_created_by_worker(self) -> bool:
        properties = self.values.get(PROPERTIES) or {}
        return properties.get(dead_letters.TOPIC_PROPERTY) == "true"

    @property
    def holds_dead_letters(self) -> bool:
        return self.is_created_by_worker or dead_letters.is_dead_letter_topic(self.name)

    def list_ordinary_subscriptions(self) -> list[str]:
        """Return the subscriptions that belong neither to the server nor to a job."""
        return sorted(
            name
            for name, subscription in self.subscriptions.items()
            if not is_internal(name) and not subscription.is_held_by_job
        )


@dataclass(frozen=True, slots=True)
class NamespaceState:
    """A namespace and some of its topics.

    Attributes:
        grants: All grants by topic, with "" for the namespace's own. None if the caller may not read them.
        worker_topics: The topics with grants that a worker has created, even if they are not in `topics`.
    """

    name: NamespaceName
    values: Values
    topics: Mapping[str, TopicState]
    grants: Mapping[str, RoleGrants] | None = None
    worker_topics: Collection[str] = ()

    def find_kept_actions(self, topic: str, role: str) -> set[str]:
        """Return the actions that a document neither exports nor revokes: those of peers and of workers."""
        if topic in self.worker_topics and role.startswith(workers_role("")):
            return {Permission.REPLICATE.value, Permission.PRODUCE.value}
        return {Permission.REPLICATE.value}

    def list_configured_grants(self, topic: str) -> RoleGrants:
        """Return the grants on a topic, or with "" on the namespace, without the kept actions."""
        stored = (self.grants or {}).get(topic, {})
        configured = {
            role: set(stored[role]) - self.find_kept_actions(topic, role) for role in sorted(stored)
        }
        return {role: sorted(actions) for role, actions in configured.items() if actions}


# What is not configuration


def is_internal(subscription: str) -> bool:
    return is_reserved(subscription) or subscription.startswith(dead_letters.REDRIVE_PREFIX)


def strip_state(setting: Setting, value: Any) -> Any:
    """Remove the properties that the server sets, or a policy's one-time windows."""
    if not isinstance(setting.type, Fields) or value is None:
        return value
    return {key: value[key] for key in sorted(value) if key not in setting.type.kept} or None
