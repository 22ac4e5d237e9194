"""Decide whether an append fits its quotas and the disk.

Measuring on every append would be slow. After a measurement, a node may write a share of the remaining
space for a short time. Measurements therefore become more frequent as a limit gets closer.
"""

import threading
from collections import Counter
from collections.abc import Callable, Hashable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial

from cachetools import TTLCache, cached
from django.db import connection

from scalable.domain.errors import DiskFull, QuotaExceeded
from scalable.domain.names import TopicName
from scalable.domain.topics.quotas import Quota, QuotaUsage
from scalable.domain.topics.storage import StorageBackend
from scalable.metadata.topics import quotas as metadata
from scalable.metadata.topics.quotas import QuotaRecord
from scalable.metadata.topics.topics import namespace_id
from scalable.services.quotas import eviction
from scalable.services.quotas.usage import measure_namespace, measure_topic
from scalable.storage.postgres import disk

CACHE_SECONDS = 1.0
MAX_CACHE_ENTRIES = 10_000
SHARES = 8
"""After measuring, a node may write 1/SHARES of the remaining space, so this many can write at once."""
EVICTION_ROUNDS = 2

rejections = Counter(storage=0, backlog=0, total_storage=0, disk=0)
"""The number of appends that this process rejected, keyed by the limit that was reached."""


@dataclass(slots=True)
class _Allowance:
    remaining_bytes: int


_lock = threading.Lock()
_allowances: TTLCache[Hashable, _Allowance] = TTLCache(MAX_CACHE_ENTRIES, CACHE_SECONDS)
_quotas: TTLCache[Hashable, QuotaRecord] = TTLCache(MAX_CACHE_ENTRIES, CACHE_SECONDS)
_read_quota = cached(_quotas, lock=_lock)(metadata.read)


def admit(incarnation: int, batches: Sequence[bytes], *, from_peer: bool = False) -> int:
    """Return how many of the bytes fit within the limits. Raises QuotaExceeded, DiskFull or TopicNotFound.

    The append that crosses a limit is accepted, so a batch that is larger than a quota can still be sent.
    Only local backlogs reject batches `from_peer`. Otherwise two full installations would block each other.
    """
    size_bytes = sum(map(len, batches))
    limits = _limits(_read_quota(incarnation), batches, from_peer=from_peer)
    return min([_spend(key, size_bytes, measure) for key, measure in limits], default=size_bytes)


def admit_staged(name: TopicName, batches: Sequence[bytes], *, staged_bytes: int) -> None:
    """Like `admit`, for a topic that a migration has filled with `staged_bytes` but not yet created."""
    key = namespace_id(name.tenant, name.namespace)
    total_bytes = Quota.resolve(None, metadata.read_namespace_override(key)).total_storage_bytes
    if total_bytes is not None:
        used_bytes = staged_bytes + sum(measure_namespace(key).values())
        _require_space(
            f"{name.tenant}/{name.namespace}", QuotaUsage("total_storage", used_bytes, total_bytes)
        )
    if disk.is_monitored():
        for is_large in {len(batch) > disk.TOAST_THRESHOLD_BYTES for batch in batches}:
            _disk_space(is_large=is_large)


def admit_from_memory(incarnation: int, batches: Sequence[bytes]) -> StorageBackend | None:
    """Admit the batches if recent measurements allow it, and return the topic's storage backend.

    Otherwise return None, and `admit` must decide.
    """
    size_bytes = sum(map(len, batches))
    with _lock:
        topic = _quotas.get((incarnation,))
        if topic is None:
            return None
        allowances = [_allowances.get(key) or _Allowance(-1) for key, _ in _limits(topic, batches)]
        if any(allowance.remaining_bytes < size_bytes for allowance in allowances):
            return None
        for allowance in allowances:
            allowance.remaining_bytes -= size_bytes
    return topic.storage.backend


def get_backend(incarnation: int) -> StorageBackend:
    """Return the storage backend that a topic had at most `CACHE_SECONDS` ago. Raises TopicNotFound."""
    return _read_quota(incarnation).storage.backend


def _limits(
    topic: QuotaRecord, batches: Sequence[bytes], *, from_peer: bool = False
) -> Iterator[tuple[Hashable, Callable[[], int]]]:
    """Yield the allowance key of each limit that applies, and a function that measures its free bytes."""
    if topic.quota.limits_topic_size:
        local_only = from_peer and topic.quota.action == "reject"
        yield ("topic", topic.incarnation, local_only), partial(_topic_space, topic, local_only=local_only)
    if (total_bytes := topic.namespace_limit_bytes) is not None:
        yield ("namespace", topic.namespace_id, total_bytes), partial(_namespace_space, topic, total_bytes)
    if disk.is_monitored():
        for is_large in {len(batch) > disk.TOAST_THRESHOLD_BYTES for batch in batches}:
            yield ("disk", is_large), partial(_disk_space, is_large=is_large)


def invalidate() -> None:
    """Make this process read quotas and usage again."""
    with _lock:
        _quotas.clear()
        _allowances.clear()


def _spend(key: Hashable, size_bytes: int, measure: Callable[[], int]) -> int:
    with _lock:
        if allowance := _allowances.get(key):
            allowance.remaining_bytes -= size_bytes
            if allowance.remaining_bytes >= 0:
                return size_bytes
    free_bytes = measure()
    with _lock:
        _allowances[key] = _Allowance(free_bytes // SHARES - size_bytes)
    return min(free_bytes, size_bytes)


def _topic_space(topic: QuotaRecord, *, local_only: bool) -> int:
    limit = _tightest_limit(topic, local_only=local_only)
    # Eviction locks the topic, which would break the lock order inside a caller's transaction.
    if limit.is_reached and not connection.in_atomic_block:
        eviction.enforce_size(topic.incarnation, max_rounds=EVICTION_ROUNDS)
        limit = _tightest_limit(topic, local_only=local_only)
    if topic.quota.action == "reject":
        _require_space(str(topic.name), limit)
    return limit.remaining_bytes


def _tightest_limit(topic: QuotaRecord, *, local_only: bool) -> QuotaUsage:
    usage = measure_topic(topic.incarnation, local_only=local_only)
    return min(usage.compare(topic.quota), key=lambda limit: limit.remaining_bytes)


def _namespace_space(topic: QuotaRecord, limit_bytes: int) -> int:
    limit = QuotaUsage("total_storage", sum(measure_namespace(topic.namespace_id).values()), limit_bytes)
    _require_space(f"{topic.name.tenant}/{topic.name.namespace}", limit)
    return limit.remaining_bytes


def _require_space(resource: str, limit: QuotaUsage) -> None:
    if limit.is_reached:
        rejections[limit.quota] += 1
        raise QuotaExceeded(
            resource=resource, quota=limit.quota, used_bytes=limit.used_bytes, limit_bytes=limit.limit_bytes
        )


def _disk_space(*, is_large: bool) -> int:
    disk.limit_wal()
    space = disk.measure()
    available_bytes = space.available_bytes(heap=not is_large, toast=is_large)
    if not available_bytes:
        rejections["disk"] += 1
        raise DiskFull
    return min(available_bytes, 2 * space.max_wal_bytes)  # Check again before the WAL can fill its reserve.
