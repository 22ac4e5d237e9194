"""Describe the producers and consumers of attached topics as those of local topics are described."""

from contextlib import suppress
from datetime import datetime

from scalable.domain.attached.topics import RemoteClient, RemoteStats, RemoteSubscription
from scalable.metadata.presence import ConnectedClient


def list_producers(stats: RemoteStats) -> list[ConnectedClient]:
    return [_to_client(producer.producer_name, producer) for producer in stats.producers]


def list_consumers(subscription: RemoteSubscription) -> list[ConnectedClient]:
    """Leave out the stream consumers that are in their grace period."""
    return [
        _to_client(consumer.consumer_name, consumer)._replace(segment_ids=consumer.segment_ids)
        for consumer in subscription.consumers
        if consumer.connected
    ]


def _to_client(name: str, client: RemoteClient) -> ConnectedClient:
    connected_at_ms = 0
    with suppress(ValueError, OverflowError):
        connected_at_ms = round(datetime.fromisoformat(client.connected_since or "").timestamp() * 1000)

    # Java writes a socket's address as `host name/IP address:port`, usually without the name.
    address = (client.address or "").rpartition("/")[2]
    return ConnectedClient(name, connected_at_ms, client.client_version or "", address)
