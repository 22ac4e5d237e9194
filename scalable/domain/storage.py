"""The storage policy, which selects where a topic stores the payloads of new batches."""

from typing import Literal, NamedTuple, cast

from scalable.domain.access import SYSTEM_TENANT

StorageBackend = Literal["postgres", "pulsar"]
StorageSource = Literal["topic", "namespace", "server", "system"]


class StoragePolicy(NamedTuple):
    """The effective backend and the level that selects it."""

    backend: StorageBackend
    source: StorageSource


def resolve_storage(tenant: str, *, topic: str = "", namespace: str, server: str) -> StoragePolicy:
    """Select the most specific backend. An empty string inherits."""
    if tenant == SYSTEM_TENANT:  # Load reports and autoscaling must work while Pulsar is down.
        return StoragePolicy("postgres", "system")
    source: StorageSource = "topic" if topic else "namespace" if namespace else "server"
    return StoragePolicy(cast(StorageBackend, topic or namespace or server), source)
