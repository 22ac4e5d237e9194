"""The clients, cache and metrics that a process's uploads and downloads share."""

import logging
import threading
from collections import deque
from typing import Any

from cachetools import LRUCache
from crc32c import crc32c
from django.conf import settings
from prometheus_client import Counter, Histogram

from scalable.domain.errors import PulsarUnavailable, ScalableError
from scalable.pulsar.admin import PulsarAdmin
from scalable.pulsar.client import PulsarConfig, create_client, import_pulsar
from scalable.storage.pulsar.namespace import StorageNamespace
from scalable.storage.types import EntryLocation

logger = logging.getLogger(__name__)


# Metrics

WRITTEN_BYTES = Counter("scalable_pulsar_written_bytes", "Bytes that Pulsar confirmed.", registry=None)
WRITE_SECONDS = Histogram(
    "scalable_pulsar_write_seconds",
    "Time until Pulsar confirms a batch.",
    buckets=(0.002, 0.005, 0.01, 0.025, 0.1, 0.5, 2.5),
    registry=None,
)
INLINE_BATCHES = Counter(
    "scalable_pulsar_inline_batches",
    "Batches that stayed in PostgreSQL although their topic uses Pulsar.",
    ["reason"],
    registry=None,
)
READ_BATCHES = Counter("scalable_pulsar_read_batches", "Batches read, by source.", ["source"], registry=None)
ERRORS = Counter("scalable_pulsar_errors", "Failed writes and reads.", ["kind"], registry=None)
ALL = (WRITTEN_BYTES, WRITE_SECONDS, INLINE_BATCHES, READ_BATCHES, ERRORS)

# Prometheus detects the first increase only if the series already exists.
for _kind in ("write", "read", "lost"):
    ERRORS.labels(_kind)


# Entry cache

ENTRY_OVERHEAD_BYTES = 500


class EntryCache:
    """A thread-safe cache. A key includes the checksum, so a lookup never returns a corrupt entry."""

    def __init__(self, limit_bytes: int) -> None:
        self._lock = threading.Lock()
        self._entries: LRUCache[EntryLocation, bytes] = LRUCache(limit_bytes, getsizeof=_memory_bytes)

    def add(self, topic: str, ledger_id: int, entry_id: int, payload: bytes) -> EntryLocation:
        """Cache an entry, and return its location with its actual size and checksum."""
        location = EntryLocation(topic, ledger_id, entry_id, len(payload), crc32c(payload))
        if _memory_bytes(payload) <= self._entries.maxsize:
            with self._lock:
                self._entries[location] = payload
        return location

    def get(self, location: EntryLocation) -> bytes | None:
        with self._lock:
            return self._entries.get(location)


def _memory_bytes(payload: bytes) -> int:
    return len(payload) + ENTRY_OVERHEAD_BYTES


# Clients


class Cluster:
    """Connects on first use. Raises PulsarNotConfigured."""

    def __init__(self) -> None:
        config = PulsarConfig.from_settings()
        self.timeout_seconds: int = settings.SCALABLE_PULSAR_TIMEOUT_SECONDS

        self.library = import_pulsar()
        self._admin = PulsarAdmin(config, timeout_seconds=self.timeout_seconds)
        self.client = create_client(config, timeout_seconds=self.timeout_seconds)
        self.namespace = StorageNamespace(self._admin, settings.SCALABLE_PULSAR_NAMESPACE)

        self.cache = EntryCache(settings.SCALABLE_PULSAR_CACHE_BYTES)
        self._retired: deque[Any] = deque()

    def retire(self, handle: Any) -> None:
        """Close a producer or reader later, because closing waits for the broker."""
        self._retired.append(handle)

    def close_retired(self) -> None:
        while self._retired:
            try:
                self._retired.popleft().close()
            except self.library.PulsarException as error:
                logger.debug("Could not close a Pulsar handle: %s", error)

    def close(self) -> None:
        self.retire(self.client)
        self.close_retired()
        self._admin.close()


def describe(error: Exception) -> str:
    """Return a failure as the `problem` of PulsarUnavailable."""
    if isinstance(error, PulsarUnavailable):
        return error.problem
    # The message of any other error could reveal internal addresses to a client.
    return error.reason.rstrip(".") if isinstance(error, ScalableError) else type(error).__name__
