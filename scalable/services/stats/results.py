"""The current stats of one topic or subscription, as every backend returns them.

Flags say how to read the figures. With `counts_entries`, a backlog counts Pulsar's entries instead of
messages. If a topic `is_stale`, its figures are the last known ones.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from scalable.domain.autoscale.policy import EffectivePolicy
from scalable.domain.stats import Rates
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.metadata import operations
from scalable.metadata.presence import ConnectedClient
from scalable.metadata.subscriptions import AssignedConsumer, SubscriptionRecord
from scalable.metadata.topics import TopicRecord
from scalable.services.load import TopicLoads
from scalable.services.subscriptions.backlog import (
    Backlog,
    SegmentUsage,
)
from scalable.storage.types import Block


@dataclass(frozen=True, slots=True)
class SubscriptionStats:
    """A subscription's backlog and consumers. Only the leader knows which `consumers` are connected."""

    subscription: SubscriptionRecord
    backlog: Backlog
    usage: Mapping[int, SegmentUsage]
    consumers: tuple[AssignedConsumer, ...]
    clients: Sequence[ConnectedClient]
    """The connected queue consumers, or those of `consumers` that are Pulsar clients."""
    leader_url: str | None
    counts_entries: bool = False
    has_offsets: bool = True
    is_stale: bool = False
    is_backlog_known: bool = True
    reported_owners: Mapping[int, str] = field(default_factory=dict)
    """The consumer of each segment id, if Pulsar assigns them instead of this server."""

    @property
    def queue_consumers(self) -> Sequence[ConnectedClient]:
        return self.clients if self.subscription.type is SubscriptionType.QUEUE else ()

    def list_queue_readers(self, segment_id: int) -> list[str]:
        """Name a segment's queue consumers. One without segment ids reads the whole topic."""
        return [
            client.name
            for client in self.queue_consumers
            if not client.segment_ids or segment_id in client.segment_ids
        ]


@dataclass(frozen=True, slots=True)
class TopicStats:
    """A topic's leader, segment rates and sizes, and subscriptions.

    `last_sequences` and `connected_producers` cover the first 1,000 producers by name.
    """

    topic: TopicRecord
    term: int
    leader_url: str | None
    policy: EffectivePolicy
    loads: TopicLoads
    sizes: Mapping[int, int]
    storage_bytes: int
    node_urls: Mapping[int, str]
    last_sequences: Mapping[str, int]
    connected_producers: Sequence[ConnectedClient]
    subscriptions: tuple[SubscriptionStats, ...]
    readers: Sequence[ConnectedClient]
    newest_operation: operations.NewestOperation | None
    rates: Rates
    are_rates_known: bool
    counts_entries: bool = False
    has_segment_sizes: bool = True
    is_stale: bool = False
    brokers: Mapping[int, str | None] = field(default_factory=dict)
    """The Pulsar broker of each segment of an attached topic."""

    @property
    def is_backlog_known(self) -> bool:
        return all(subscription.is_backlog_known for subscription in self.subscriptions)


class Activity(NamedTuple):
    """A topic's number of connected producers, and the transaction that holds back its consumers, if any."""

    producers: int
    block: Block | None = None
