"""Read entries from Pulsar on threads that never use the database."""

import logging
import threading
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from time import monotonic
from typing import Any, NamedTuple

from scalable.storage.pulsar import cluster
from scalable.storage.pulsar.cluster import Cluster, describe
from scalable.storage.types import EntryLocation

logger = logging.getLogger(__name__)

THREADS = 16
MAX_PENDING_DOWNLOADS = 4_096
MAX_READERS = 256
MAX_READERS_PER_TOPIC = 4
MAX_GAP_ENTRIES = 64
"""A reader passes over at most this many entries to reach the requested one."""
PREFETCH_BYTES = 2 * 1024 * 1024
MAX_PREFETCH_ENTRIES = 64
IDLE_SECONDS = 30.0


class Failure(NamedTuple):
    """The reason why an entry was not read. A retry cannot help if the entry is lost."""

    problem: str
    is_lost: bool = False


Entries = dict[EntryLocation, bytes | Failure]
TIMED_OUT = Failure("a read did not finish in time")


@dataclass(slots=True, eq=False)
class _Reader:
    handle: Any
    next_position: tuple[int, int]
    used_at: float = 0.0


@dataclass(slots=True)
class _Topic:
    """`lock` protects the readers. It also lets concurrent downloads of an entry share one read."""

    lock: threading.Lock = field(default_factory=threading.Lock)
    readers: list[_Reader] = field(default_factory=list)
    last_miss: tuple[int, int] = (-1, -1)
    """The last position that was not in the cache. A miss just after it starts a run."""
    failure: Failure | None = None
    """Why the last download failed, if it did."""
    pending: int = 0
    """The number of downloads that are queued or running."""
    used_at: float = 0.0


class Downloader:
    """Uses sequential readers for runs of entries and the admin API for single ones. It is thread-safe."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._lock = threading.Lock()
        self._topics: dict[str, _Topic] = {}
        self._pending = 0
        self._reader_slots = threading.BoundedSemaphore(MAX_READERS)
        self._pool = ThreadPoolExecutor(THREADS, thread_name_prefix="pulsar_read")

    def start(self, locations: Sequence[EntryLocation]) -> tuple[Entries, list[Future[Entries]]]:
        """Return the outcomes that are known now, and the downloads of the other entries."""
        outcomes: Entries = {}
        missing: dict[str, set[EntryLocation]] = {}
        for location in locations:
            if (payload := self._cluster.cache.get(location)) is None:
                missing.setdefault(location.topic, set()).add(location)
            else:
                outcomes[location] = payload
        cluster.READ_BATCHES.labels("cache").inc(len(outcomes))

        downloads = []
        deadline = monotonic() + self._cluster.timeout_seconds
        with self._lock:
            for name, missing_locations in missing.items():
                topic = self._topics.setdefault(name, _Topic())
                topic.used_at = monotonic()

                # A failing topic gets one thread, so that the topics on other brokers keep theirs.
                is_being_retried = topic.failure is not None and topic.pending > 0
                if is_being_retried or self._pending >= MAX_PENDING_DOWNLOADS:
                    failure = topic.failure or Failure("too many reads are waiting")
                    outcomes |= dict.fromkeys(missing_locations, failure)
                else:
                    topic.pending += 1
                    self._pending += 1
                    downloads.append(
                        self._pool.submit(self._download, topic, sorted(missing_locations), deadline)
                    )
        return outcomes, downloads

    def find_problem(self) -> str | None:
        with self._lock:
            return next((topic.failure.problem for topic in self._topics.values() if topic.failure), None)

    def close_idle(self) -> None:
        """Close idle readers, which use memory and keep Pulsar from deleting ledgers."""
        with self._lock:
            for name, topic in list(self._topics.items()):
                if not topic.pending:
                    self._retire_idle(topic)
                    if not topic.readers and monotonic() - topic.used_at > IDLE_SECONDS:
                        del self._topics[name]

    def close(self) -> None:
        self._pool.shutdown(cancel_futures=True)

    def _download(self, topic: _Topic, locations: Sequence[EntryLocation], deadline: float) -> Entries:
        entries: Entries = {}
        failure = None
        try:
            with topic.lock:
                self._retire_idle(topic)
                for location in locations:
                    cached = self._cluster.cache.get(location)
                    entries[location] = cached or self._read(topic, location, len(locations) > 1, deadline)
        except Exception as error:
            logger.warning("Could not read from Pulsar topic %s: %r", locations[0].topic, error)
            cluster.ERRORS.labels("read").inc()
            failure = Failure(describe(error))
            entries = {location: entries.get(location, failure) for location in locations}

        with self._lock:
            topic.failure = failure
            topic.pending -= 1
            self._pending -= 1
        return entries

    def _read(self, topic: _Topic, location: EntryLocation, is_run: bool, deadline: float) -> bytes | Failure:
        """Read an entry that is not cached. Use a sequential reader if more are likely to follow."""
        _remaining_ms(deadline)  # Raises TimeoutError.

        is_run = is_run or _is_near(topic.last_miss, location)
        topic.last_miss = location.position
        reader = next((reader for reader in topic.readers if _is_near(reader.next_position, location)), None)
        if reader is None and is_run:
            reader = self._open_reader(topic, location)

        if reader is not None:
            if payload := self._read_sequentially(reader, location, deadline):
                cluster.READ_BATCHES.labels("reader").inc()
                return payload
            self._retire(topic, reader)

        # A reader silently passes over deleted entries. Only the admin API confirms that one is missing.
        return self._read_single(location)

    def _read_sequentially(self, reader: _Reader, location: EntryLocation, deadline: float) -> bytes | None:
        reader.used_at = monotonic()
        while reader.next_position <= location.position:
            try:
                message = reader.handle.read_next(_remaining_ms(deadline) // 2 + 1)
            except self._cluster.library.PulsarException:
                return None

            message_id = message.message_id()
            payload = message.data()
            # Cache the entries on the way too, because Pulsar's order can differ from the offset order.
            read_location = self._cluster.cache.add(
                location.topic, message_id.ledger_id(), message_id.entry_id(), payload
            )
            reader.next_position = read_location.ledger_id, read_location.entry_id + 1
            if read_location == location:
                return bytes(payload)
        return None

    def _read_single(self, location: EntryLocation) -> bytes | Failure:
        payload = self._cluster.namespace.read_entry(location)
        if payload:
            # A location includes the size and the checksum, so this comparison verifies the bytes.
            read_location = self._cluster.cache.add(location.topic, *location.position, payload)
            if read_location == location:
                cluster.READ_BATCHES.labels("admin").inc()
                return payload

        state = "is missing" if payload is None else "has the wrong checksum"
        problem = f"entry {location.ledger_id}:{location.entry_id} of {location.topic} {state}"
        logger.error("A batch is lost: %s", problem)
        cluster.ERRORS.labels("lost").inc()
        return Failure(problem, is_lost=True)

    def _open_reader(self, topic: _Topic, location: EntryLocation) -> _Reader | None:
        """Start a new reader, which is many times faster than a seek."""
        if len(topic.readers) >= MAX_READERS_PER_TOPIC:
            self._retire(topic, min(topic.readers, key=lambda reader: reader.used_at))

        if not self._reader_slots.acquire(blocking=False):
            return None

        library = self._cluster.library
        try:
            handle = self._cluster.client.create_reader(
                f"persistent://{location.topic}",
                library.MessageId(-1, *location.position, -1),
                start_message_id_inclusive=True,
                receiver_queue_size=min(MAX_PREFETCH_ENTRIES, 2 + PREFETCH_BYTES // location.size_bytes),
            )
        except library.PulsarException as error:
            self._reader_slots.release()
            if isinstance(error, library.TopicNotFound):
                return None
            raise

        topic.readers.append(_Reader(handle, location.position))
        return topic.readers[-1]

    def _retire_idle(self, topic: _Topic) -> None:
        idle_readers = [reader for reader in topic.readers if monotonic() - reader.used_at > IDLE_SECONDS]
        for reader in idle_readers:
            self._retire(topic, reader)

    def _retire(self, topic: _Topic, reader: _Reader) -> None:
        topic.readers.remove(reader)
        self._cluster.retire(reader.handle)
        self._reader_slots.release()


def _is_near(position: tuple[int, int], location: EntryLocation) -> bool:
    ledger_id, entry_id = position
    return ledger_id == location.ledger_id and 0 <= location.entry_id - entry_id <= MAX_GAP_ENTRIES


def _remaining_ms(deadline: float) -> int:
    if (remaining_seconds := deadline - monotonic()) <= 0:
        raise TimeoutError
    return int(remaining_seconds * 1_000)
