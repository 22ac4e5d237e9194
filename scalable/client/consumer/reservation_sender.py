"""Send a consumer's transactional acknowledgements, which *reserve* messages until the transaction ends.

The protocol calls a reservation `hold`, and this socket `holds`. It opens on first use.

The node answers in order, so the sender does not wait for one response before it sends the next request.

* A *request* has the acknowledgements of one transaction that are sent together.
* A *check* is an empty reservation, with which a stream consumer learns that another client has ended a
  transaction. A transaction is *watched* while it gets such checks.
* A `redeliver` request makes the server send a stream's unacknowledged messages again. It uses this socket
  too.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, field
from time import monotonic
from typing import NamedTuple

from scalable.client.cancellation import spawn
from scalable.client.connection import (
    RETRIABLE_ERRORS,
    Backoff,
    Connection,
    error_from_frame,
    open_connection,
    race,
    run_with_retries,
)
from scalable.client.consumer.base import FRAME_RANGES, Membership, group_ranges
from scalable.client.nodes import ServiceAddress
from scalable.client.transactions.work import TransactionWork
from scalable.domain.errors import ScalableError, TopicDeleted, TopicNotFound, TransactionCommitted
from scalable.domain.subscriptions.key_ranges import Hashes
from scalable.domain.transactions import conflict_error
from scalable.wire.frames import MAX_RANGES, ErrorFrame, Hold, Redeliver, ReservedMessages
from scalable.wire.frames.queue import group_by_ranges

CHECK_SECONDS = 1.0
"""How often to ask about long transactions, which another client can commit."""
MAX_REQUESTS_IN_FLIGHT = 128
MAX_CHECKS_IN_FLIGHT = 4
"""However many transactions are open, a new reservation waits behind no more checks than this."""


class Source(NamedTuple):
    """The cursor that delivered a message: a segment, and the bounds of a key range in it."""

    segment_id: int
    hashes: Hashes
    fence: int
    """The version of the cursor at the delivery, by which the server rejects an outdated acknowledgement.

    This is a stream's generation or a queue's incarnation. For pending messages, see `ReservedMessages`.
    """


@dataclass(slots=True)
class ReservedOffsets:
    """A transaction's messages from one source. A queue uses only `offsets`."""

    offsets: set[int] = field(default_factory=set)
    position: int = 0
    """For a cumulative acknowledgement, the commit also acknowledges everything below this offset."""
    acknowledged: int = 0
    """How far the consumer has acknowledged outside transactions, which an abort must not undo."""
    is_pending: bool = False
    """Whether the messages are pending: the server tracks them individually, apart from the cursor."""

    def covers(self, offset: int) -> bool:
        return offset < self.position or offset in self.offsets


@dataclass(slots=True)
class ReservationRequest:
    """Acknowledgements that are sent together. The commit waits for `stored`."""

    transaction_id: str
    sources: dict[Source, ReservedOffsets] = field(default_factory=dict)
    stored: Future[None] = field(default_factory=Future)
    shared: bool = False
    """Whether another message can cause the abort, which then must not make these ones dead letters."""
    sync_id: int = 0
    """The id of a stream consumer's `sync` request, on another socket, that the server must store first.

    That request tells the server which messages are pending.
    """

    def frames(self, max_deliveries: int | None) -> Iterator[Hold]:
        """Divide the request into frames. No frame's positions pass the offsets of a later frame."""
        for cursors in group_by_ranges(self._pages(), lambda page: len(page.ranges) + FRAME_RANGES):
            yield Hold(
                transaction_id=self.transaction_id,
                cursors=cursors,
                max_deliveries=max_deliveries,
                shared=self.shared,
            )

    def _pages(self) -> Iterator[ReservedMessages]:
        """Yield each source's offsets, in parts that fit one frame."""
        for source, reserved in self.sources.items():
            for ranges in group_ranges(reserved.offsets):
                first_offset, _ = ranges[0]
                _, end_offset = ranges[-1]
                # The server requires `acknowledged` to be at or before a part's ranges, and `position` not to
                # be beyond them.
                yield ReservedMessages(
                    **source._asdict(),
                    ranges=ranges,
                    position=min(reserved.position, end_offset),
                    acknowledged=min(reserved.acknowledged, first_offset),
                    is_pending=reserved.is_pending,
                )


def report_conflict(work: TransactionWork, segment_id: int, cause: str) -> None:
    """Make the transaction's commit raise TransactionConflict."""
    failed: Future[None] = Future()
    failed.set_exception(conflict_error(work.transaction_id, segment_id, cause))
    work.track(failed)


class _Watch(NamedTuple):
    """When a watched transaction is checked next, and whom to tell whether it has committed."""

    due_at: float
    on_end: Callable[[bool], None]


class _Check(NamedTuple):
    """An empty reservation. Its rejection says how the transaction has ended."""

    transaction_id: str
    on_end: Callable[[bool], None]


class _InFlight(NamedTuple):
    """A request that was sent. The node answers each of its frames separately."""

    request: ReservationRequest | Redeliver | _Check
    frame_count: int


class ReservationSender:
    """Sends requests in order, and repeats the unanswered ones after a reconnect.

    `on_change` follows the response to each request.
    """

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
        self._address = address
        self._membership = membership
        self._max_deliveries = max_deliveries
        self._on_change = on_change
        self._on_failure = on_failure
        self._on_rejected = on_rejected

        self._waiting: deque[ReservationRequest | Redeliver] = deque()
        self._in_flight: deque[_InFlight] = deque()
        self._checks_in_flight = 0
        self._unsent: dict[str, ReservationRequest] = {}
        """The request of each transaction that can still take more messages."""
        self._watched: dict[str, _Watch] = {}
        """By transaction id, in the order in which their checks are due."""

        self._callbacks: asyncio.Queue[Callable[[], None]] = asyncio.Queue()
        self._wake = asyncio.Event()
        self._expects_response = asyncio.Event()
        self._backoff = Backoff()
        self._task: asyncio.Task[None] | None = None
        self._failure: BaseException | None = None

    @property
    def is_busy(self) -> bool:
        """Whether a request is unsent or unanswered. Checks do not count."""
        return bool(self._waiting) or len(self._in_flight) > self._checks_in_flight

    def list_reserving(self, segment_id: int) -> set[int]:
        """Return a segment's offsets whose reservation is unsent or unanswered."""
        offsets: set[int] = set()
        for request in [*self._waiting, *(sent.request for sent in self._in_flight)]:
            if isinstance(request, ReservationRequest):
                for source, reserved in request.sources.items():
                    if source.segment_id == segment_id:
                        offsets.update(reserved.offsets)
        return offsets

    def start(self) -> None:
        self._task = spawn(self._run(), name=f"reservations of {self._membership.consumer}")

    def stop(self, error: BaseException) -> None:
        """Fail the transactions whose acknowledgements are unconfirmed."""
        if self._failure is not None:
            return
        self._failure = error
        if self._task is not None:
            self._task.cancel()

        self._unsent.clear()
        self._requeue_unanswered()
        while self._waiting:
            request = self._waiting.popleft()
            if isinstance(request, ReservationRequest):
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
        """Return the transaction's unsent request, or queue a new one. The caller adds messages to it.

        The transaction's commit waits until the server has stored the request.
        """
        request = self._unsent.get(work.transaction_id)
        if request is not None:
            work.require_open()
            return request

        request = ReservationRequest(work.transaction_id)
        # A running future cannot be cancelled, so a cancelled commit leaves this one intact.
        request.stored.set_running_or_notify_cancel()
        work.track(request.stored)
        work.has_acknowledgements = True

        if self._failure is None:
            self._unsent[request.transaction_id] = request
            self._waiting.append(request)
            self._wake.set()
        else:
            request.stored.set_exception(self._failure)
        return request

    def redeliver(self, sources: list[Source]) -> None:
        """Ask the server to send the unacknowledged messages of these stream cursors again."""
        if self._failure is None:
            for start in range(0, len(sources), MAX_RANGES):
                self._waiting.append(Redeliver(cursors=[*sources[start : start + MAX_RANGES]]))
                self._wake.set()

    def watch(self, transaction_id: str, on_end: Callable[[bool], None]) -> None:
        """Call `on_end(committed)` if the server reports that the transaction is no longer usable."""
        # Remove an earlier entry first, so that the new one goes to the end and the dict stays in due order.
        self.unwatch(transaction_id)
        self._watched[transaction_id] = _Watch(monotonic() + CHECK_SECONDS, on_end)

    def unwatch(self, transaction_id: str) -> None:
        self._watched.pop(transaction_id, None)

    async def _run(self) -> None:
        """Run the socket and the callbacks, and report the error that ends them to the consumer."""
        try:
            await race(self._run_sessions(), self._run_callbacks())
        except TopicNotFound:
            self._on_failure(TopicDeleted(topic=str(self._membership.topic)))
        except Exception as error:
            self._on_failure(error)

    async def _run_callbacks(self) -> None:
        while True:
            callback = await self._callbacks.get()
            callback()

    async def _run_sessions(self) -> None:
        """Connect when the first request is queued, and reconnect whenever the socket fails."""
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
            await race(self._send_requests(connection), self._read_responses(connection))
        finally:
            self._requeue_unanswered()
            await connection.close()

    def _requeue_unanswered(self) -> None:
        """Put the requests in flight back, in their order. A check is not repeated before it is due again."""
        while self._in_flight:
            request = self._in_flight.pop().request
            if not isinstance(request, _Check):
                self._waiting.appendleft(request)
        self._checks_in_flight = 0

    # Requests

    async def _send_requests(self, connection: Connection) -> None:
        """Send the due checks and the waiting requests, within the limits on what may be in flight."""
        while True:
            requests_in_flight = len(self._in_flight) - self._checks_in_flight
            if check := self._take_due_check():
                self._checks_in_flight += 1
                self._expect_response(check, frame_count=1)
                await connection.send(Hold(transaction_id=check.transaction_id))
            elif self._waiting and requests_in_flight < MAX_REQUESTS_IN_FLIGHT:
                await self._send(connection, self._waiting.popleft())
            else:
                await self._wait()

    def _take_due_check(self) -> _Check | None:
        """Return the check that is most overdue, if there is room for one, and plan its repetition."""
        now = monotonic()
        while self._watched and self._checks_in_flight < MAX_CHECKS_IN_FLIGHT:
            transaction_id, watch = next(iter(self._watched.items()))
            if watch.due_at > now:
                break

            # Watching again moves the transaction to the end, with a new due time. It needs no check now if
            # an answer about it is on its way anyway.
            self.watch(transaction_id, watch.on_end)
            if not self._is_unanswered(transaction_id):
                return _Check(transaction_id, watch.on_end)
        return None

    def _is_unanswered(self, transaction_id: str) -> bool:
        """Return whether the node has yet to answer a reservation or a check of the transaction."""
        return transaction_id in self._unsent or any(
            not isinstance(request, Redeliver) and request.transaction_id == transaction_id
            for request, _ in self._in_flight
        )

    async def _send(self, connection: Connection, request: ReservationRequest | Redeliver) -> None:
        """Send a request's frames. It is recorded as in flight first, so that a reconnect repeats it."""
        if isinstance(request, Redeliver):
            self._expect_response(request, frame_count=1)
            await connection.send(request)
            return

        # From now on, the transaction's acknowledgements go into a new request.
        if self._unsent.get(request.transaction_id) is request:
            del self._unsent[request.transaction_id]
        frames = list(request.frames(self._max_deliveries))
        self._expect_response(request, frame_count=len(frames))

        if self._wait_for_sync:
            await self._wait_for_sync(request.sync_id)
        for frame in frames:
            await connection.send(frame)

    def _expect_response(self, request: ReservationRequest | Redeliver | _Check, *, frame_count: int) -> None:
        self._in_flight.append(_InFlight(request, frame_count))
        self._expects_response.set()

    async def _wait(self) -> None:
        """Wait for a new request or a response, but at most until checks may be due."""
        self._wake.clear()
        timer = asyncio.get_running_loop().call_later(CHECK_SECONDS, self._wake.set)
        try:
            await self._wake.wait()
        finally:
            timer.cancel()

    # Responses

    async def _read_responses(self, connection: Connection) -> None:
        """Match the responses to the requests in flight, oldest first, and complete each request."""
        while True:
            while not self._in_flight:
                self._expects_response.clear()
                await self._expects_response.wait()

            # The request stays in flight until all its frames are answered, so that a reconnect repeats it.
            request, frame_count = self._in_flight[0]
            rejections = [await self._read_rejection(connection) for _ in range(frame_count)]
            if self._failure is not None:  # `stop` has completed the request meanwhile.
                return

            self._in_flight.popleft()
            self._wake.set()
            first_rejection = next(filter(None, rejections), None)
            self._complete(request, first_rejection)

    async def _read_rejection(self, connection: Connection) -> ScalableError | None:
        """Return the error in the next response, if any. Raise the errors that call for a retry."""
        response = await connection.receive()
        error = error_from_frame(response) if isinstance(response, ErrorFrame) else None
        if isinstance(error, RETRIABLE_ERRORS):
            raise error
        self._backoff.reset()
        return error

    def _complete(
        self, request: ReservationRequest | Redeliver | _Check, rejection: ScalableError | None
    ) -> None:
        """Pass on the node's answer to a request. `rejection` is None if the node has accepted it.

        A rejected check means that its transaction has ended. A rejected reservation fails its transaction,
        and a rejected `redeliver` fails the consumer.
        """
        if isinstance(request, _Check):
            self._checks_in_flight -= 1
            if rejection:
                request.on_end(isinstance(rejection, TransactionCommitted))
            return

        if isinstance(request, Redeliver):
            if rejection:
                raise rejection
        elif rejection:
            request.stored.set_exception(rejection)
            self._on_rejected(request)
        else:
            request.stored.set_result(None)
        self._on_change()
