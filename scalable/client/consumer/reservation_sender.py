"""Send a consumer's transactional acknowledgements, which *reserve* messages until the transaction ends.

The protocol calls a reservation `hold`, and this socket `holds`. It opens on first use.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, field
from time import monotonic
from typing import NamedTuple

from scalable.client.connection import (
    RETRIABLE_ERRORS,
    Backoff,
    Connection,
    ServiceAddress,
    error_from_frame,
    open_connection,
    race,
    run_with_retries,
)
from scalable.client.consumer.base import FRAME_RANGES, Membership, group_ranges
from scalable.client.transactions.work import TransactionWork
from scalable.domain.errors import ScalableError, TopicDeleted, TopicNotFound, TransactionCommitted
from scalable.domain.subscriptions.key_ranges import Hashes
from scalable.domain.transactions import conflict_error
from scalable.wire.frames import MAX_RANGES, ErrorFrame, Hold, Redeliver, ReservedMessages
from scalable.wire.frames.queue import group_by_ranges

CHECK_SECONDS = 1.0
"""How often to ask about long transactions, which another client can commit."""


class Source(NamedTuple):
    """The cursor that delivered a message. `fence` is a stream's generation or a queue's incarnation."""

    segment_id: int
    hashes: Hashes
    fence: int


@dataclass(slots=True)
class ReservedOffsets:
    """A transaction's messages from one source. See `ReservedMessages` for the positions."""

    offsets: set[int] = field(default_factory=set)
    position: int = 0
    acknowledged: int = 0
    is_pending: bool = False

    def covers(self, offset: int) -> bool:
        return offset < self.position or offset in self.offsets


@dataclass(slots=True)
class ReservationRequest:
    """Acknowledgements that are sent together. The commit waits for `stored`."""

    transaction_id: str
    sources: dict[Source, ReservedOffsets] = field(default_factory=dict)
    stored: Future[None] = field(default_factory=Future)
    shared: bool = False
    """See `Hold`."""
    sync_id: int = 0
    """The `sync` request about a stream's pending messages that must be stored first."""

    def frames(self, max_deliveries: int | None) -> Iterator[Hold]:
        """Divide the request into frames. No frame's positions pass the offsets of a later frame."""
        pages = (
            ReservedMessages(
                **source._asdict(),
                ranges=ranges,
                position=min(reserved.position, ranges[-1][1]),
                acknowledged=min(reserved.acknowledged, ranges[0][0]),
                is_pending=reserved.is_pending,
            )
            for source, reserved in self.sources.items()
            for ranges in group_ranges(reserved.offsets)
        )
        for cursors in group_by_ranges(pages, lambda page: len(page.ranges) + FRAME_RANGES):
            yield Hold(
                transaction_id=self.transaction_id,
                cursors=cursors,
                max_deliveries=max_deliveries,
                shared=self.shared,
            )


def report_conflict(work: TransactionWork, segment_id: int, cause: str) -> None:
    """Make the transaction's commit raise TransactionConflict."""
    failed: Future[None] = Future()
    failed.set_exception(conflict_error(work.transaction_id, segment_id, cause))
    work.track(failed)


class ReservationSender:
    """Sends one request at a time, and repeats it after a reconnect. `on_change` follows each response."""

    def __init__(
        self,
        address: ServiceAddress,
        membership: Membership,
        *,
        on_change: Callable[[], None],
        on_failure: Callable[[BaseException], None],
        on_rejected: Callable[[ReservationRequest], None] = lambda _: None,
        wait_for_sync: Callable[[int], Awaitable[None]] | None = None,
        max_deliveries: int | None = None,
    ) -> None:
        self._wait_for_sync = wait_for_sync
        self._address, self._membership, self._max_deliveries = address, membership, max_deliveries
        self._on_change, self._on_failure, self._on_rejected = on_change, on_failure, on_rejected
        self._requests: deque[ReservationRequest | Redeliver] = deque()
        self._unsent: dict[str, ReservationRequest] = {}
        self._watched: dict[str, tuple[float, Callable[[bool], None]]] = {}
        self._callbacks: asyncio.Queue[Callable[[], None]] = asyncio.Queue()
        self._wake = asyncio.Event()
        self._backoff = Backoff()
        self._task: asyncio.Task[None] | None = None
        self._failure: BaseException | None = None

    @property
    def is_busy(self) -> bool:
        return bool(self._requests)

    def start(self) -> None:
        self._task = asyncio.create_task(self._run(), name=f"reservations of {self._membership.consumer}")

    def stop(self, error: BaseException) -> None:
        """Fail the transactions whose acknowledgements are unconfirmed."""
        if self._failure is not None:
            return
        self._failure = error
        if self._task is not None:
            self._task.cancel()
        self._unsent.clear()
        while self._requests:
            if isinstance(request := self._requests.popleft(), ReservationRequest):
                request.stored.set_exception(error)

    async def wait_stopped(self) -> None:
        if self._task is not None:
            await asyncio.wait([self._task])

    def call_soon(self, callback: Callable[[], None]) -> None:
        """Schedule a callback from any thread, unless the consumer has stopped.

        It runs in a task, where it may change the consumer's messages (see `BaseConsumer`).
        """
        if self._task is not None and self._failure is None:
            with suppress(RuntimeError):  # The loop is closed.
                self._task.get_loop().call_soon_threadsafe(self._callbacks.put_nowait, callback)

    def next_request(self, work: TransactionWork) -> ReservationRequest:
        """Return the transaction's unsent request, to which the caller adds messages."""
        request = self._unsent.get(work.transaction_id)
        if request is not None:
            work.require_open()
            return request
        request = ReservationRequest(work.transaction_id)
        request.stored.set_running_or_notify_cancel()  # A cancelled commit must not cancel it.
        work.track(request.stored)
        work.has_acknowledgements = True
        if self._failure is None:
            self._unsent[request.transaction_id] = request
            self._requests.append(request)
            self._wake.set()
        else:
            request.stored.set_exception(self._failure)
        return request

    def redeliver(self, sources: list[Source]) -> None:
        if self._failure is None:
            for start in range(0, len(sources), MAX_RANGES):
                self._requests.append(Redeliver(cursors=[*sources[start : start + MAX_RANGES]]))
                self._wake.set()

    def watch(self, transaction_id: str, on_end: Callable[[bool], None]) -> None:
        """Call `on_end(committed)` if the server reports that the transaction is no longer usable."""
        self._watched[transaction_id] = monotonic() + CHECK_SECONDS, on_end

    def unwatch(self, transaction_id: str) -> None:
        self._watched.pop(transaction_id, None)

    async def _run(self) -> None:
        try:
            await race(self._run_sessions(), self._run_callbacks())
        except TopicNotFound:
            self._on_failure(TopicDeleted(topic=str(self._membership.topic)))
        except Exception as error:
            self._on_failure(error)

    async def _run_callbacks(self) -> None:
        while True:
            (await self._callbacks.get())()

    async def _run_sessions(self) -> None:
        await self._wake.wait()
        label = f"consumer {self._membership.consumer}"
        await run_with_retries(self._session, backoff=self._backoff, label=label)

    async def _session(self) -> None:
        member = self._membership
        connection = await open_connection(
            self._address,
            "holds",
            member.topic,
            member.subscription,
            hello=member.hello(),
            history=member.history,
        )
        try:
            while True:
                await self._check_watched(connection)
                if self._requests:
                    await self._send_first(connection)
                else:
                    await self._wait()
        finally:
            await connection.close()

    async def _wait(self) -> None:
        self._wake.clear()
        timer = asyncio.get_running_loop().call_later(CHECK_SECONDS, self._wake.set)
        try:
            await self._wake.wait()
        finally:
            timer.cancel()

    async def _send_first(self, connection: Connection) -> None:
        """The request stays in the queue until it is answered, so that a new connection repeats it."""
        request = self._requests[0]
        if isinstance(request, Redeliver):
            if error := await self._request(connection, request):
                raise error
        else:
            await self._send_reservation(connection, request)
        self._requests.popleft()
        self._on_change()

    async def _send_reservation(self, connection: Connection, request: ReservationRequest) -> None:
        """Send a request, and complete its `stored`. Acknowledgements made meanwhile go into a new one."""
        if self._unsent.get(request.transaction_id) is request:
            del self._unsent[request.transaction_id]
        if self._wait_for_sync:
            await self._wait_for_sync(request.sync_id)
        for frame in request.frames(self._max_deliveries):
            if error := await self._request(connection, frame):
                self._on_rejected(request)
                request.stored.set_exception(error)
                return
        request.stored.set_result(None)

    async def _check_watched(self, connection: Connection) -> None:
        """Send an empty reservation for each long transaction. A rejection says how it has ended."""
        for transaction_id, (due_at, on_end) in list(self._watched.items()):
            if monotonic() >= due_at and transaction_id in self._watched:
                self.watch(transaction_id, on_end)
                if error := await self._request(connection, Hold(transaction_id=transaction_id)):
                    on_end(isinstance(error, TransactionCommitted))

    async def _request(self, connection: Connection, frame: Hold | Redeliver) -> ScalableError | None:
        """Return the server's rejection, if any. Raise the errors that call for a retry."""
        await connection.send(frame)
        response = await connection.receive()
        error = error_from_frame(response) if isinstance(response, ErrorFrame) else None
        if isinstance(error, RETRIABLE_ERRORS):
            raise error
        self._backoff.reset()
        return error
