"""The entries that this process has recently written or read."""

import threading

from cachetools import LRUCache
from crc32c import crc32c

from scalable.storage.base import EntryLocation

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
