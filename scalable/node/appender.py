"""Group commit: store the waiting batches of all producers, segments and topics with one statement.

A *request* is a list of batches that is stored completely or not at all. A *lane* runs one statement at a
time, and the requests that arrive meanwhile form its next *group*.

The main lane runs on the event loop and never waits, so that no request can stall the others. A request that
needs more moves to another lane, which uses a service thread:

* An *admission* lane measures a topic's quotas first.
* A *lock* lane waits briefly for a log that is locked, for example by a split.
* A *rejection* lane stores nothing. It reads the layout to explain why a segment has refused a request.

If the topic stores its payloads in Pulsar, a request joins the main lane only after its upload.

Each request gets exactly one outcome, and a receipt only after the commit. The readers of the segments learn
of the batches after that. See docs/design/storage.md#group-commit.

An *incarnation* is a topic's id. A *quota credit* is the number of bytes that this node may accept before it
must measure a quota again. An *allocation* is a tenant's share of the node (see `scalable.node.fairness`).
"""

import asyncio
import logging
import random
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from enum import StrEnum, auto
from math import inf
from time import monotonic
from typing import Literal, NamedTuple

from django.conf import settings
from django.db import DEFAULT_DB_ALIAS, OperationalError
from prometheus_client import Counter, Histogram

from scalable.db.backend.deadlines import SHORT_STATEMENT_SECONDS
from scalable.domain.errors import DiskFull, PulsarUnavailable, Unavailable
from scalable.domain.names import TopicName
from scalable.node import fairness, lanes, memory, pubsub
from scalable.node.database import Connector, LoopConnection
from scalable.node.executor import Call
from scalable.node.fairness import Caller, TenantAllocation
from scalable.node.notifier import notifier, segment_key
from scalable.node.sampling import sampler
from scalable.node.tail_cache import tail_cache
from scalable.services import quotas
from scalable.services.messages import appends
from scalable.storage.postgres import disk
from scalable.storage.postgres.appends import Refusal
from scalable.storage.postgres.optimistic import OptimisticAppends
from scalable.storage.pulsar.payloads import upload_async
from scalable.storage.pulsar.uploader import BUSY
from scalable.storage.types import AppendRequest, AppendResult, LockWait, LogLocked, StoredBatch
from scalable.utils.threads import on_upload, release_before_waiting
from scalable.wire.records.header import with_schema_version

logger = logging.getLogger(__name__)

MAX_LANE_BYTES = 64 * 1024 * 1024
"""Per tenant. Producers wait before they reach this, unless they disconnect and leave their requests."""
BATCH_MEMORY_BYTES = 1_024
"""The estimated memory of a waiting batch in addition to its payload."""
LOCK_RETRY_SECONDS = 0.01
THREAD_WAIT_SECONDS = 2 * SHORT_STATEMENT_SECONDS
"""Enough for the running statement of a lane and the next one."""

GROUP_BATCHES = Histogram(
    "scalable_append_group_batches",
    "Batches per append statement.",
    buckets=(1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1_024),
    registry=None,
)
GROUP_SECONDS = Histogram(
    "scalable_append_group_seconds",
    "Duration of an append statement and its commit.",
    buckets=(0.0005, 0.001, 0.002, 0.005, 0.01, 0.025, 0.1, 0.5, 2.5),
    registry=None,
)
LOCK_WAITS = Counter("scalable_append_lock_waits", "Appends that found a lock taken.", registry=None)

Outcome = list[AppendResult] | Exception


class PendingAppend:
    """A request and the callback that receives its outcome on the event loop, after the commit.

    `on_upload` is told when the request starts (1) and stops (-1) waiting for Pulsar.
    """

    __slots__ = (
        "caller",
        "lock_deadline",
        "name",
        "on_done",
        "on_upload",
        "rejection",
        "request",
        "rows",
        "size_bytes",
    )

    def __init__(
        self,
        name: TopicName,
        request: AppendRequest,
        on_done: Callable[[Outcome], None],
        caller: Caller | None = None,
        on_upload: Callable[[int], object] | None = None,
    ) -> None:
        self.name = name
        self.request = request
        self.on_done = on_done
        self.on_upload = on_upload

        self.caller = caller or fairness.current()
        self.rows = len(request.batches)
        self.size_bytes = sum([len(batch.payload) + BATCH_MEMORY_BYTES for batch in request.batches])

        self.lock_deadline: float | None = None
        """When the request fails, once it has found its log locked."""
        self.rejection: appends.Rejection | None = None
        """What a rejection lane must explain."""

    def finish(self, outcome: Outcome) -> None:
        try:
            self.on_done(outcome)
        except Exception:  # The rest of the group must still get its outcomes.
            logger.exception("Could not report the outcome of an append to %s", self.name)


class LaneKind(StrEnum):
    MAIN = auto()
    ADMISSION = auto()
    LOCK = auto()
    REJECTION = auto()

    @property
    def lock_wait(self) -> LockWait:
        """How long the lane's statement waits for a locked log."""
        return "briefly" if self is LaneKind.LOCK else "never"


class LaneKey(NamedTuple):
    """Identifies a lane by what it does, and for whom.

    The `scope` of an admission lane is the incarnation of the topic whose quotas it measures. That of a lock
    or rejection lane is a tenant's allocation: those lanes can be slow, so each tenant has its own.
    """

    kind: LaneKind
    scope: int | TenantAllocation | Literal["node"]


MAIN_LANE = LaneKey(LaneKind.MAIN, "node")


class _DirectConnection(NamedTuple):
    """The main lane's own connection, which the event loop drives."""

    database: LoopConnection
    appends: OptimisticAppends


class Appender:
    """Stores the appends of one node.

    Requests can overtake each other. A caller that needs an order waits for one outcome before it submits
    the next request.
    """

    def __init__(self, call: Call) -> None:
        self._call = call
        self._lanes = lanes.Lanes("append", self._write)
        self._uploads: dict[PendingAppend, asyncio.Task[None]] = {}
        self._loop: asyncio.AbstractEventLoop | None = None
        self._direct: _DirectConnection | None = None
        self._connector = Connector("appends")
        self._active_until = 0.0
        """The node renews its quota credits until then, because it has recently had an append."""

    @property
    def is_started(self) -> bool:
        return self._loop is not None

    @property
    def is_connected(self) -> bool:
        return self._direct is not None

    async def connect(self, timeline: int) -> None:
        """Give the main lane its own connection until that fails. Without one, it uses a service thread.

        `timeline` is the run of the database that the node's state belongs to. The connection is not used
        after a restart or failover has started another.
        """
        if (database := await self._connector.try_open(timeline)) is None:
            return

        self._direct = _DirectConnection(database, OptimisticAppends(database.call))
        try:
            await database.wait_closed()
        finally:
            self._direct = None
            database.close()

    async def renew_credits(self) -> None:
        """Renew the quota credits before they expire, so that the next append need not wait to measure."""
        if monotonic() < self._active_until:
            await self._call(quotas.renew_credits)

    def start(self) -> None:
        """Accept requests from other threads too."""
        self._loop = asyncio.get_running_loop()

    def stop(self) -> None:
        """Fail all unfinished requests with Unavailable. Those of a running statement may still be stored."""
        queued_requests = self._lanes.stop()
        self._loop = None

        uploads, self._uploads = self._uploads, {}
        for task in uploads.values():
            task.cancel()

        for pending in (*uploads, *queued_requests):
            pending.finish(Unavailable(reference="append interrupted"))

    def submit(self, requests: Sequence[PendingAppend]) -> None:
        """Queue one or more requests for the same topic. A full lane fails them with TooManyRequests."""
        requests[0].caller.allocation.note_publish()
        self._active_until = monotonic() + quotas.ACTIVE_SECONDS

        # `backend` is where the topic stores its payloads. It is None if the quota credits do not cover the
        # payloads, and an admission lane must then measure the quotas.
        incarnation = requests[0].request.incarnation
        payloads = [batch.payload for pending in requests for batch in pending.request.batches]
        backend = quotas.admit_from_memory(incarnation, payloads)

        for pending in requests:
            if backend == "pulsar":
                self._start_upload(pending)
            elif backend:
                self._enqueue(MAIN_LANE, pending)
            else:
                self._enqueue(LaneKey(LaneKind.ADMISSION, incarnation), pending)

    def append_from_thread(self, name: TopicName, request: AppendRequest) -> list[AppendResult]:
        """Store a request and block until it has committed. The caller must not be in a transaction.

        After Unavailable, the request may still be stored.
        """
        if (loop := self._loop) is None:
            raise Unavailable(reference="append interrupted")

        release_before_waiting()  # Waiting threads must leave a connection in the pool for the lane.
        result: Future[Outcome] = Future()
        pending = PendingAppend(name, request, result.set_result, on_upload=on_upload.get())
        loop.call_soon_threadsafe(self.submit, [pending])

        try:
            outcome = result.result(THREAD_WAIT_SECONDS)
        except TimeoutError:
            raise Unavailable(reference="append not confirmed") from None
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    def _start_upload(self, pending: PendingAppend) -> None:
        self._uploads[pending] = asyncio.create_task(self._upload(pending), name="upload")

    async def _upload(self, pending: PendingAppend) -> None:
        """Join a group only after Pulsar has the payloads, so that no lane waits for Pulsar."""
        try:
            pending.request = await _wait_for_pulsar(pending)
        except Exception as error:
            pending.finish(error)
        else:
            self._enqueue(MAIN_LANE, pending)
        finally:
            self._uploads.pop(pending, None)

    def _enqueue(self, key: LaneKey, pending: PendingAppend) -> None:
        """Add a request to a lane, or fail it if its tenant already has too many bytes waiting there."""
        allocation = pending.caller.allocation
        if self._lanes.count_waiting_bytes(key, allocation) >= MAX_LANE_BYTES:
            limit_name = "queued append bytes per tenant"
            pending.finish(fairness.refusal(pending.caller, "append lanes", limit_name, MAX_LANE_BYTES))
            return

        # The main lane serves all tenants, so it must not wait for the time or the threads of any one.
        run_as = fairness.NODE.allocation if key == MAIN_LANE else allocation
        self._lanes.put(key, pending, run_as=run_as)

    async def _write(self, key: LaneKey, group: list[PendingAppend]) -> float:
        """Store a lane's group, and return the seconds for which the lane must then pause."""
        if key.kind is LaneKind.LOCK:
            random.shuffle(group)  # Only the first request waits, so each must get its turn.

        started_at = monotonic()
        if key.kind is LaneKind.REJECTION:
            outcomes = await self._explain(group)
        else:
            outcomes = await self._store(key.kind, group)
        if key == MAIN_LANE:  # The executor charges for the other lanes.
            lanes.charge(group, monotonic() - started_at)
        self._finish(key, group, outcomes)

        # A statement skips a producer whose row is locked. Without a pause, the lock lane would spin on it.
        is_stuck = key.kind is LaneKind.LOCK and all(isinstance(outcome, LogLocked) for outcome in outcomes)
        return LOCK_RETRY_SECONDS if is_stuck else 0

    async def _store(self, kind: LaneKind, group: Sequence[PendingAppend]) -> Sequence[Outcome]:
        """Run a lane's statement for a group. Return an outcome per request, in order, instead of raising."""
        requests = [pending.request for pending in group]
        GROUP_BATCHES.observe(sum([len(request.batches) for request in requests]))
        sampler.work.add_append_group()

        try:
            with GROUP_SECONDS.time():
                if kind is LaneKind.MAIN and self._direct and self._direct.database.check():
                    return await self._direct.appends.append_group(requests)
                if kind is LaneKind.ADMISSION:
                    name = group[0].name
                    return await self._call(appends.admit_and_append_group, name, requests, wait="never")
                return await self._call(appends.append_group, requests, wait=kind.lock_wait)
        except Exception as error:
            if disk.detect_full(error):
                return await self._reject_for_disk(requests, kind.lock_wait)
            return [error] * len(group)

    async def _explain(self, group: Sequence[PendingAppend]) -> Sequence[Outcome]:
        """Return the error of each request in a rejection lane."""
        rejections = [pending.rejection for pending in group if pending.rejection]
        try:
            return await self._call(appends.explain, rejections)
        except Exception as error:
            return [error] * len(group)

    async def _reject_for_disk(self, requests: Sequence[AppendRequest], wait: LockWait) -> Sequence[Outcome]:
        """Fail the requests with DiskFull, except for retries of stored batches, which get their receipts."""
        quotas.rejections["disk"] += len(requests)
        try:
            return await self._call(appends.reject_new, requests, DiskFull(), wait=wait)
        except Exception as error:
            return [error] * len(requests)

    def _finish(self, key: LaneKey, group: Sequence[PendingAppend], outcomes: Sequence[Outcome]) -> None:
        """Report the outcomes that are final, and pass the other requests to the lane that they need next."""
        for pending, outcome in zip(group, outcomes, strict=True):
            if isinstance(outcome, list) or key.kind is LaneKind.REJECTION:
                pending.finish(outcome)
            elif isinstance(outcome, LogLocked):
                self._wait_for_lock(pending)
            elif isinstance(outcome, Refusal):
                # The error needs further statements. Nothing was stored, so a lock lane can start again.
                self._enqueue(LaneKey(LaneKind.LOCK, pending.caller.allocation), pending)
            elif isinstance(outcome, appends.AdmissionDeferred):
                # Earlier requests of the group have used up the measured space, so the lane measures again.
                self._enqueue(key, pending)
            elif isinstance(outcome, appends.Unexplained):
                pending.rejection = appends.Rejection(pending.name, pending.request.incarnation, outcome)
                self._enqueue(LaneKey(LaneKind.REJECTION, pending.caller.allocation), pending)
            elif isinstance(outcome, appends.UploadRequired):
                self._start_upload(pending)
            else:
                pending.finish(outcome)

        # The receipts go first, so that the producers prepare their next frames during the delivery.
        asyncio.get_running_loop().call_soon(_notify_readers, group, outcomes)

    def _wait_for_lock(self, pending: PendingAppend) -> None:
        """Retry a request in its tenant's lock lane, or fail it once the lock timeout has passed."""
        if pending.lock_deadline is None:
            LOCK_WAITS.inc()
            timeout_ms = settings.DATABASES[DEFAULT_DB_ALIAS]["TIMEOUTS_MS"]["lock_timeout"]
            timeout_seconds = timeout_ms / 1000 if timeout_ms else inf  # In PostgreSQL, 0 means no limit.
            pending.lock_deadline = monotonic() + timeout_seconds

        if monotonic() < pending.lock_deadline:
            self._enqueue(LaneKey(LaneKind.LOCK, pending.caller.allocation), pending)
        else:
            pending.finish(
                OperationalError(f"An append to {pending.name} was blocked beyond the lock timeout.")
            )


async def _wait_for_pulsar(pending: PendingAppend) -> AppendRequest:
    """Upload a request's payloads to Pulsar, and return the request to store in its place."""
    if not memory.uploads.has_room(pending.caller):
        raise refuse_upload(pending.caller)

    if pending.on_upload:
        pending.on_upload(1)
    try:
        return await upload_async(pending.request)
    finally:
        if pending.on_upload:
            pending.on_upload(-1)


def refuse_upload(caller: Caller) -> PulsarUnavailable:
    """Count a refusal by the full pool of uploads, and return its error."""
    fairness.REFUSALS.labels(memory.uploads.name, caller.allocation.name).inc()
    return PulsarUnavailable(problem=BUSY)


def _notify_readers(group: Sequence[PendingAppend], outcomes: Sequence[Outcome]) -> None:
    """Put the stored batches in the tail cache, and wake the readers of their segments on all nodes."""
    appended: dict[tuple[int, int], list[StoredBatch]] = {}
    for pending, outcome in zip(group, outcomes, strict=True):
        if not isinstance(outcome, list):
            continue

        for batch, result in zip(pending.request.batches, outcome, strict=True):
            # A transaction's batch is not visible yet. Its gap in the cache makes readers ask the database.
            if result.duplicate or batch.transaction is not None:
                continue

            payload = with_schema_version(batch.payload, result.schema_version)
            stored = StoredBatch(
                result.base_offset, batch.header.count, payload, timestamp_us=result.timestamp_us
            )
            appended.setdefault((pending.request.incarnation, batch.segment_id), []).append(stored)

    tail_cache.add(appended)
    keys = {segment_key(incarnation, segment_id) for incarnation, segment_id in appended}
    if keys:
        notifier.fire(*keys, skip=tail_cache)  # `add` has already told the cache's readers.
        pubsub.notify_other_nodes(keys)
