"""Move the payloads of batches to and from Pulsar.

The blocking functions release the thread's database connection while they wait. Inside a transaction they
never wait. The event loop uses the coroutines, so that no service thread waits for Pulsar.
"""

import asyncio
import atexit
import os
import threading
from collections.abc import Iterable, Iterator, Sequence
from concurrent import futures
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import replace
from time import monotonic
from typing import TypeVar

import msgspec
from django.conf import settings
from django.db import connection

from scalable.domain.errors import PulsarNotConfigured, PulsarUnavailable, ScalableError, StoredBatchLost
from scalable.storage.pulsar.cluster import Cluster
from scalable.storage.pulsar.downloader import TIMED_OUT, Downloader, Entries, Failure
from scalable.storage.pulsar.uploader import Uploader
from scalable.storage.types import AppendRequest, ClaimedBatch, EntryLocation, ReadResult, StoredBatch
from scalable.utils.threads import on_upload, release_before_waiting
from scalable.wire.records.header import with_schema_version

B = TypeVar("B", StoredBatch, ClaimedBatch)

# Transfers
#
# The uploader and the downloader of a process start on first use.

CLEANUP_SECONDS = 1.0
CLOSE_TIMEOUT_SECONDS = 2.0


class Transfers:
    def __init__(self) -> None:
        self._cluster = Cluster()
        self.uploader = Uploader(self._cluster)
        self.downloader = Downloader(self._cluster)
        self.slow_until = 0.0
        """Optional reads do not wait before this monotonic time, because one has timed out."""

        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._clean_up, name="pulsar_cleanup", daemon=True)
        self._thread.start()

    def close(self, timeout_seconds: float) -> None:
        self._closing.set()
        self._thread.join(timeout_seconds)

    def _clean_up(self) -> None:
        while not self._closing.wait(CLEANUP_SECONDS):
            self.uploader.maintain()
            self.downloader.close_idle()
            self._cluster.close_retired()

        self.uploader.close()
        self.downloader.close()
        self._cluster.close()


_lock = threading.Lock()
_transfers: dict[int, Transfers] = {}
"""The transfers by process id, because threads do not survive a fork."""


def get_transfers() -> Transfers:
    """Raises PulsarUnavailable if this process lacks the settings, so that clients keep their messages."""
    with _lock:
        if (pid := os.getpid()) not in _transfers:
            try:
                _transfers[pid] = Transfers()
            except PulsarNotConfigured as error:
                raise PulsarUnavailable(problem=error.problem) from error
        return _transfers[pid]


def find_recent_problem() -> str | None:
    """Return why this process has recently failed to write or read a segment, unless that has recovered."""
    transfers = _transfers.get(os.getpid())
    if transfers is None:
        return None
    return transfers.uploader.find_problem() or transfers.downloader.find_problem()


@atexit.register
def close_transfers(timeout_seconds: float = CLOSE_TIMEOUT_SECONDS) -> None:
    with _lock:
        transfers = _transfers.pop(os.getpid(), None)
    if transfers is not None:
        transfers.close(timeout_seconds)


# Payloads

OPTIONAL_WAIT_SECONDS = 2.0
OPTIONAL_PAUSE_SECONDS = 30.0
_UNCONFIRMED = "it did not confirm a write in time"

_is_optional = ContextVar("is_optional", default=False)
_retained: ContextVar[Entries | None] = ContextVar("retained", default=None)


def upload(request: AppendRequest) -> AppendRequest:
    """Return the request with the locations of the batches that Pulsar stored. Raises PulsarUnavailable."""
    if connection.in_atomic_block:
        return request
    release_before_waiting()

    if notify := on_upload.get():
        notify(1)
    try:
        return get_transfers().uploader.start(request).result(settings.SCALABLE_PULSAR_TIMEOUT_SECONDS)
    except TimeoutError:
        raise PulsarUnavailable(problem=_UNCONFIRMED) from None
    finally:
        if notify:
            notify(-1)


async def upload_async(request: AppendRequest) -> AppendRequest:
    """Like `upload`, for the event loop."""
    try:
        async with asyncio.timeout(settings.SCALABLE_PULSAR_TIMEOUT_SECONDS):
            return await asyncio.wrap_future(get_transfers().uploader.start(request))
    except TimeoutError:
        raise PulsarUnavailable(problem=_UNCONFIRMED) from None


def download(locations: Sequence[EntryLocation]) -> Entries:
    """Read entries. Those that arrive too late are left out, and a retry finds them in the cache."""
    retained = _retained.get()
    entries = {} if retained is None else retained

    missing = [location for location in locations if not isinstance(entries.get(location), bytes)]
    outcomes, downloads = _start(missing)
    entries |= outcomes

    if downloads and not connection.in_atomic_block:
        release_before_waiting()
        for done in _wait(downloads):
            entries |= done.result()
    return entries


async def download_async(locations: Sequence[EntryLocation], *, timeout_seconds: float) -> Entries:
    """Like `download`, for the event loop."""
    entries, downloads = _start(locations)
    if downloads:
        finished, _ = await asyncio.wait(map(asyncio.wrap_future, downloads), timeout=timeout_seconds)
        for done in finished:
            entries |= done.result()
    return entries


@contextmanager
def optional() -> Iterator[None]:
    """Make reads give up early, for a caller that can do without them."""
    token = _is_optional.set(True)
    try:
        yield
    finally:
        _is_optional.reset(token)


@contextmanager
def retain() -> Iterator[None]:
    """Keep every entry that the block reads, so that a transaction in the block can read it again."""
    token = _retained.set({})
    try:
        yield
    finally:
        _retained.reset(token)


def find_locations(pages: Iterable[object]) -> list[EntryLocation]:
    """Return the locations of the batches in those items that are a `ReadResult`."""
    locations = []
    for page in pages:
        if isinstance(page, ReadResult):
            locations += [batch.location for batch in page.batches if batch.location]
    return locations


def get_payload(segment_id: int, batch: StoredBatch | ClaimedBatch, entries: Entries) -> bytes:
    """Return a batch's payload, with its schema version. Raises PulsarUnavailable or StoredBatchLost."""
    outcome = batch.payload if batch.location is None else entries.get(batch.location, TIMED_OUT)
    if not isinstance(outcome, Failure):
        return with_schema_version(outcome, batch.schema_version)

    if outcome.is_lost:
        raise StoredBatchLost(
            segment_id=segment_id, offset=batch.base_offset, count=batch.count, problem=outcome.problem
        )
    raise PulsarUnavailable(problem=outcome.problem)


def fill(segment_id: int, batch: B, entries: Entries) -> B:
    """Return the batch with its payload. Raises PulsarUnavailable or StoredBatchLost."""
    if batch.location is None and batch.schema_version is None:
        return batch
    return msgspec.structs.replace(batch, payload=get_payload(segment_id, batch, entries), location=None)


def fill_page(segment_id: int, page: ReadResult, entries: Entries) -> ReadResult:
    """Add the payloads. The page ends before an unreadable batch, or raises its error if it is the first."""
    batches: list[StoredBatch] = []
    for batch in page.batches:
        try:
            batches.append(fill(segment_id, batch, entries))
        except ScalableError:
            if not batches:
                raise
            return replace(page, batches=tuple(batches), next_offset=batch.base_offset)
    return replace(page, batches=tuple(batches))


def _start(locations: Sequence[EntryLocation]) -> tuple[Entries, list[futures.Future[Entries]]]:
    if not locations:
        return {}, []

    try:
        return get_transfers().downloader.start(locations)
    except PulsarUnavailable as error:
        return dict.fromkeys(locations, Failure(error.problem)), []


def _wait(downloads: Sequence[futures.Future[Entries]]) -> set[futures.Future[Entries]]:
    if not _is_optional.get():
        return futures.wait(downloads, settings.SCALABLE_PULSAR_TIMEOUT_SECONDS).done

    transfers = get_transfers()
    if monotonic() < transfers.slow_until:
        return set()

    done, late = futures.wait(downloads, OPTIONAL_WAIT_SECONDS)
    if late:
        transfers.slow_until = monotonic() + OPTIONAL_PAUSE_SECONDS
    return done
