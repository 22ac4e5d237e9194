"""All that the checks of a migration in place have read about a classic topic.

The structs decode Pulsar's stats, and clean the texts that its clients choose.
"""

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any

import msgspec
from msgspec.structs import force_setattr

from scalable.domain.attached.classic_names import blocks_migration
from scalable.domain.attached.untrusted import Amount, clean_fields, clean_keys
from scalable.domain.in_place_migration.inherited import Inherited
from scalable.domain.in_place_migration.plan import Plan
from scalable.domain.migration import SubscriptionMode

MAX_NAMED = 5

COPIED_POLICIES = {
    "retention": "retention",
    "messageTTL": "TTL",
    "maxMessageSize": "maximum message size",
    "delayedDelivery": "delayed delivery",
    "persistence": "persistence",
}
"""The policies that a scalable topic can have too. The keys are the resources of Pulsar's API."""
LOST_POLICIES = {
    "backlogQuotaMap": "backlog quota",
    "publishRate": "publish rate",
    "dispatchRate": "dispatch rate",
    "subscriptionDispatchRate": "dispatch rate per subscription",
    "subscribeRate": "subscribe rate",
    "maxProducers": "limit of producers",
    "maxConsumers": "limit of consumers",
    "maxConsumersPerSubscription": "limit of consumers per subscription",
    "maxSubscriptionsPerTopic": "limit of subscriptions",
    "maxUnackedMessagesOnConsumer": "limit of unacknowledged messages per consumer",
    "maxUnackedMessagesOnSubscription": "limit of unacknowledged messages per subscription",
    "subscriptionTypesEnabled": "allowed subscription types",
    "subscriptionExpirationTime": "subscription expiry",
    "autoSubscriptionCreation": "automatic creation of subscriptions",
    "inactiveTopicPolicies": "deletion when inactive",
    "schemaCompatibilityStrategy": "schema compatibility strategy",
    "schemaValidationEnforced": "enforced schema validation",
    "entryFilters": "entry filters",
    "dispatcherPauseOnAckStatePersistent": "pause at too many acknowledgement holes",
}
CHECKED_POLICIES = ("replication", "shadowTopics", "compactionThreshold", "offloadPolicies")
"""Only the refusals need these."""

_GENERATED_NAME = re.compile(r".+-[0-9]+-[0-9]+")
"""Pulsar gives an unnamed producer another such name in each partition, so it would look like many."""


class _Struct(msgspec.Struct, frozen=True, rename="camel"):
    pass


class Client(_Struct, frozen=True):
    producer_name: str | None = None
    consumer_name: str | None = None
    client_version: str | None = None
    address: str | None = None
    metadata: dict[str, str] | None = None

    def __post_init__(self) -> None:
        clean_fields(self, "producer_name", "consumer_name", "client_version", "address")

    @property
    def is_classic(self) -> bool:
        return blocks_migration(self.metadata or {})

    def describe(self) -> str:
        """Omit the port, because a client has a connection to each broker."""
        name = f"producer {self.producer_name}" if self.producer_name else f"consumer {self.consumer_name}"
        if _GENERATED_NAME.fullmatch(self.producer_name or ""):
            name = "a producer"

        host = (self.address or "").removeprefix("/").rpartition(":")[0]
        return f"{name} at {host}" if host else name


class Cursor(_Struct, frozen=True):
    """A subscription in one partition. Its `type` is "None" from an unload until a consumer connects."""

    durable: bool = True
    type: str | None = None
    msg_backlog: Amount = 0
    msg_delayed: Amount = 0
    consumers: tuple[Client, ...] = ()
    subscription_properties: dict[str, str] | None = None


class Partition(_Struct, frozen=True):
    """The stats of a partition, or of a topic without partitions."""

    publishers: tuple[Client, ...]
    subscriptions: dict[str, Cursor]
    replication: dict[str, msgspec.Raw]
    ongoing_txn_count: Amount
    deduplication_status: str | None = None
    aborted_txn_count: Amount = 0
    committed_txn_count: Amount = 0

    def __post_init__(self) -> None:
        force_setattr(self, "subscriptions", clean_keys(self.subscriptions))

    @property
    def has_ended_transactions(self) -> bool:
        """Pulsar counts them since it has loaded the partition."""
        return bool(self.committed_txn_count or self.aborted_txn_count)

    @property
    def durable_subscriptions(self) -> set[str]:
        return {name for name, cursor in self.subscriptions.items() if cursor.durable}

    @property
    def consumers(self) -> list[Client]:
        return [consumer for cursor in self.subscriptions.values() for consumer in cursor.consumers]


@dataclass(frozen=True, slots=True, kw_only=True)
class Snapshot:
    """A classic topic.

    Attributes:
        partition_count: As in Pulsar, 0 means that the topic is not partitioned.
        partitions: The partitions that exist, or the topic itself.
        policies: Those that the topic sets itself, locally or globally, by their name in Pulsar's API.
    """

    partition_count: int
    partitions: list[Partition]
    policies: dict[str, Any]
    inherited: Inherited
    has_properties: bool
    has_scalable_namesake: bool

    @property
    def subscriptions(self) -> list[str]:
        return list_durable_subscriptions(self.partitions)

    @property
    def producers(self) -> list[Client]:
        return [producer for partition in self.partitions for producer in partition.publishers]

    @property
    def consumers(self) -> list[Client]:
        return [consumer for partition in self.partitions for consumer in partition.consumers]

    @property
    def plan(self) -> Plan:
        copied = {name: value for name, value in self.policies.items() if name in COPIED_POLICIES}
        return Plan(self.partition_count, self.subscriptions, copied)

    def list_cursors(self, subscription: str) -> Iterator[Cursor]:
        for partition in self.partitions:
            if subscription in partition.subscriptions:
                yield partition.subscriptions[subscription]

    def advise_consumer(self, subscription: str) -> SubscriptionMode | None:
        """Return the V5 consumer that behaves like the classic one, or None if Pulsar has forgotten that."""
        types = {cursor.type for cursor in self.list_cursors(subscription)}
        if "Shared" in types:
            return "QUEUE"
        return "STREAM" if types & {"Exclusive", "Failover", "Key_Shared"} else None


def list_durable_subscriptions(partitions: Iterable[Partition]) -> list[str]:
    return sorted({name for partition in partitions for name in partition.durable_subscriptions})


def name_some(names: Iterable[str]) -> str:
    """Join the first few of the distinct names."""
    distinct = sorted(set(names))
    named = ", ".join(distinct[:MAX_NAMED])
    return f"{named} and {len(distinct) - MAX_NAMED:,} more" if len(distinct) > MAX_NAMED else named
