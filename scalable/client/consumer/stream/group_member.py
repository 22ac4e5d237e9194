"""Keep a stream or checkpoint consumer registered with the topic's leader, and act on what the leader says.

The consumers of a subscription share its key ranges, much as a Kafka group shares partitions. The *leader* is
the node that decides who reads what. Each consumer has one socket to the leader, which this module serves.
The messages of the ranges arrive on other sockets, with one `StreamFetcher` per node. All sockets feed the
`StreamReceiveQueue`, which has the consumer's state and performs no I/O.

A *session* is the consumer's membership of the subscription. It outlasts a lost connection by the *grace
period*. An *assignment* lists all of the consumer's ranges. A *lease* is the leader's answer to a heartbeat,
and promises that the session lasts until a certain time. See docs/design/ordered-delivery.md#leases.

The leader runs the *controller*, so its socket has that name. The *poll timer* measures how long the
application has made no progress, and is paused inside `with self._poll_timer`. A *pending* message is
unacknowledged, but its range has passed it. The consumer reports and *claims* such messages in `sync`
requests. A *release* ends the handover of a range. `_membership.incarnation` identifies the topic, and is
None until the first assignment.

Invariants:

* The application gets a message only during a lease. A consumer that is cut off cannot be told that its keys
  have moved, so it stops by itself. An ended lease discards nothing.
* A lease also says whether the subscription is paused. The application then gets no messages either, but
  its callbacks, acknowledgements and handovers go on.
* Any frame can be lost with its connection. A new connection therefore repeats the releases that have had no
  effect, the unanswered `sync` request and an unconfirmed `leave`.
* A closing consumer first stores its acknowledgements, and then leaves. If the leader cannot be reached in
  time, the ranges stay assigned for the grace period.

Example: a consumer starts, loses its connection to the leader, and closes.

1. `start` runs `_keep_session` in the background. That connects, follows a redirect, and sends `register`.
2. `_on_assignment` passes the ranges to the receive queue, and starts a fetcher for each node that they name.
3. `_on_lease` gets the answer to the first heartbeat. From now on, the application receives messages.
4. The connection breaks. The fetchers read on, and the application continues until the lease ends.
5. `_serve_connection` registers again. The assignment lists the same ranges, so the buffers stay.
6. `close` waits for the acknowledgements. `_report` then sends `leave`, and the leader closes the socket.
"""

import asyncio
import logging
from abc import abstractmethod
from contextlib import suppress
from enum import Enum, auto
from time import monotonic

from scalable.client.cancellation import finish, spawn
from scalable.client.connection import (
    Connection,
    SpareSocket,
    error_from_frame,
    logger,
    race,
    run_with_retries,
)
from scalable.client.consumer.base import SingleTopicConsumer, State
from scalable.client.consumer.message import Message
from scalable.client.consumer.options import ConsumerOptions
from scalable.client.consumer.reservation_sender import ReservationSender
from scalable.client.consumer.stream.announcer import Announcer
from scalable.client.consumer.stream.fetcher import NodeRoute, StreamFetcher
from scalable.client.consumer.stream.leader_route import LeaderRoute
from scalable.client.consumer.stream.receive_queue import StreamReceiveQueue
from scalable.client.consumer.stream.reservations import StreamReservations
from scalable.client.consumer.stream.waits import CHECK_SECONDS
from scalable.client.fork import current_process, require_process
from scalable.client.nodes import ConnectionLost, ServiceAddress
from scalable.client.serializers import ReceivedT, Serializer
from scalable.client.transactions.work import aborts
from scalable.domain.errors import (
    ConsumerDisconnected,
    ConsumerStalled,
    GenerationSuperseded,
    LeaderUnreachable,
    NotLeader,
    SegmentNotOwned,
    SessionSuperseded,
    SubscriptionNotFound,
    TermSuperseded,
    TopicDeleted,
    TopicNotFound,
)
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.pending import SyncRequest
from scalable.wire.frames import (
    Assignment,
    Deliveries,
    Delivery,
    ErrorFrame,
    Frame,
    Heartbeat,
    Lease,
    Leave,
    Register,
    Synced,
)
from scalable.wire.frames.controller import split_sync

LEAVE_SECONDS = 5.0
"""The time allowed for leaving the subscription, in addition to the flush timeout."""
MAX_LEAVE_RETRY_SECONDS = 1.0
"""The longest retry delay while leaving. It is short so that a new leader is reached in time."""
MAX_HEARTBEAT_SECONDS = 15.0
HEARTBEATS_PER_PERIOD = 4
"""At least this many heartbeats are sent within the poll interval, and within the grace period."""
UNUSED_FETCHER_SECONDS = 30.0
REPEAT_RELEASE_SECONDS = 5.0
CLOSE_LEFT = 1000
"""The close code with which the server confirms a leave."""


class SessionState(Enum):
    """How far the latest connection to the leader has come."""

    OPEN = auto()
    STALLED = auto()
    """The server ended it because the application made no progress."""
    DISCONNECTED = auto()
    """An operator ended it."""
    LEAVE_SENT = auto()


class GroupMember(SingleTopicConsumer[Message[ReceivedT]]):
    """Base class of the stream and checkpoint consumers."""

    def __init__(
        self,
        address: ServiceAddress,
        topic: TopicName | str,
        subscription: str,
        serializer: Serializer[ReceivedT] | None,
        options: ConsumerOptions,
    ) -> None:
        super().__init__(address, topic, subscription, serializer, options)
        self._route = LeaderRoute(address, self._membership)
        self._task: asyncio.Task[None] | None = None
        self._session_state = SessionState.OPEN
        self._has_sent_registration = False
        self._is_registered = asyncio.Event()
        """Set once the current connection has received an assignment."""

        self._lease_end = monotonic()
        """No message may start from this time on. Until the first lease arrives, it is in the past."""
        self._grace_seconds: float | None = None
        """The session's grace period, once a lease has stated it."""
        self._is_heartbeat_due = asyncio.Event()

        self._has_waits = asyncio.Event()
        self._is_sync_due = asyncio.Event()
        self._receive_queue = self._make_receive_queue()
        self._receive_queue.on_wait = self._has_waits.set
        self._receive_queue.on_sync_due = self._is_sync_due.set
        self._receive_queue.on_ranges_changed = self._wake_fetchers
        self._announcer: Announcer | None = None

        self._reservation_sender = ReservationSender(
            self._address,
            self._membership,
            on_change=self._notify,
            on_failure=self._fail,
            wait_for_sync=self._require_pending_stored,
        )
        self._reservations = StreamReservations(self._receive_queue, self._reservation_sender, self._notify)

        self._fetchers: dict[str, tuple[StreamFetcher, asyncio.Task[None]]] = {}
        """The fetcher of each node and its task, by the node's URL."""
        self._spare = SpareSocket()

    # Subclass hooks

    @abstractmethod
    def _registration(self) -> Register:
        """Return the frame that joins the subscription. Called for each new connection."""

    @abstractmethod
    async def _release_segments(self, connection: Connection) -> None:
        """Report finished and released segments to the controller. Called after every state change."""

    @abstractmethod
    async def _finish(self) -> None:
        """Store the progress before leaving."""

    def _make_receive_queue(self) -> StreamReceiveQueue:
        return StreamReceiveQueue(self.topic)

    async def _before_leave(self, connection: Connection) -> None:
        """Send any frames that must precede `leave`."""
        return

    def _report_overdue(self, now: float) -> None:
        """Tell the application if other messages have waited too long for its acknowledgements."""
        return

    def _on_frame(self, frame: Frame) -> None:
        """Handle a controller frame other than an assignment or error."""
        return

    # Lifecycle

    async def start(self, timeout_seconds: float | None = None) -> None:
        """Join the subscription and wait for the first assignment.

        Args:
            timeout_seconds: How long to keep trying to connect. By default, retry for 30 seconds, but wait
                up to five minutes in the queue of a busy node.

        Raises:
            TopicNotFound: The topic does not exist.
            SubscriptionTypeMismatch: The subscription exists with a different type.
            Unauthenticated: The token was rejected.
            Forbidden: The token's role lacks the required permission.
            ConnectionLost: No node could be reached in time.
            TimeoutError: The node did not respond in time.
            RuntimeError: The consumer was already started.
        """
        self._mark_started()

        if self._callbacks:
            self._announcer = Announcer(
                self.topic,
                self._receive_queue,
                self._callbacks,
                is_member=self._is_member,
                on_change=self._notify,
            )

        self._reservation_sender.start()
        self._task = spawn(self._keep_session(), name=f"consumer {self.name}")

        try:
            async with self._backoff.within(timeout_seconds, self._address):
                with self._poll_timer:
                    await self._wait_until_assigned()
        except asyncio.CancelledError:
            await finish(self._leave_unstarted(self._task))
            raise
        except BaseException:
            await finish(self._stop())
            raise

    async def _leave_unstarted(self, session: asyncio.Task[None]) -> None:
        """The leader may already have assigned keys, which would stand still for the grace period."""
        try:
            if self._has_sent_registration:
                self._advance(State.ABORTING)
                await self._leave(session, LEAVE_SECONDS)
        finally:
            await self._stop()

    async def _wait_until_assigned(self) -> None:
        while self._membership.incarnation is None:
            self._raise_failure()
            await self._changed.wait()

    async def close(self, timeout_seconds: float = 10.0) -> None:
        """Flush acknowledgements and leave the subscription, so that other consumers take over at once.

        If no leader can be reached in time, the segments stay assigned for the session grace period.

        Args:
            timeout_seconds: How long to wait for unconfirmed acknowledgements. Leaving can take up to 5
                seconds more.
        """
        if self._process != current_process():
            return  # The session belongs to the parent process.
        self._home_loop.require()

        try:
            await self._revoke_keys()
        finally:
            await finish(self._flush_and_leave(timeout_seconds))

    async def _flush_and_leave(self, timeout_seconds: float) -> None:
        """Wait for the unconfirmed acknowledgements, leave the subscription, and stop all tasks.

        The wait can take `timeout_seconds`. Leaving gets the time that remains, and up to `LEAVE_SECONDS`
        more.
        """
        self._advance(State.FLUSHING)
        now = asyncio.get_running_loop().time
        deadline = now() + timeout_seconds + min(timeout_seconds, LEAVE_SECONDS)

        try:
            if self._task is not None and not self._task.done():
                with self._poll_timer:
                    # A failed consumer cannot flush, but its successor should not wait for the grace period.
                    if self._failure is None:
                        await self._finish_within(timeout_seconds)
                    await self._leave(self._task, deadline - now())
        except (ConnectionLost, SessionSuperseded, SubscriptionNotFound) as error:
            logger.info("Consumer %s did not close cleanly: %s", self.name, error)
        finally:
            await self._stop()

    async def _finish_within(self, seconds: float) -> None:
        try:
            async with asyncio.timeout(seconds):
                await self._finish()
        except TimeoutError:  # Confirmations can queue behind deliveries; `leave` uses another socket.
            logger.info("Consumer %s timed out flushing acknowledgements", self.name)

    async def _leave(self, session: asyncio.Task[None], seconds: float) -> None:
        """Make the `session` task send `leave`, and wait until it has ended or the time is up."""
        self._advance(State.LEAVING)
        self._backoff.cap_delay(MAX_LEAVE_RETRY_SECONDS)
        self._notify()

        _, unfinished = await asyncio.wait([session], timeout=seconds)
        if unfinished:
            logger.warning(
                "Consumer %s could not leave; its segments stay assigned for the grace period", self.name
            )

    async def _stop(self) -> None:
        if self._announcer:
            self._announcer.close()
        self._mark_closed()

        tasks = [task for _, task in self._fetchers.values()]
        if self._task is not None:
            tasks.append(self._task)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self._reservation_sender.wait_stopped()

    def _fail(self, error: BaseException) -> None:
        if isinstance(error, SessionSuperseded):
            self._receive_queue.discard_all()
        self._reservation_sender.stop(error)
        super()._fail(error)

    def _notify(self) -> None:
        """Wake all waiters after a change. First, schedule any redelivery or callback that has become due."""
        self._reservations.request_redelivery()
        if self._announcer:
            self._announcer.check()
        super()._notify()

    # Messages

    def _next_message(self) -> Message | None:
        """Take the next message in one step, which is faster than `_peek` and `_take`.

        Return None if no message is buffered, the lease has ended, or the application has key callbacks. The
        caller then tries `_peek`, which also handles the callbacks.
        """
        # `aborts.last` is 0 until any transaction of this process aborts. Without transactions, this check
        # saves a call per message.
        if aborts.last or self._reservations.is_transactional:
            self._reservations.before_receive()
        if self._announcer or monotonic() >= self._lease_end:
            return None
        return self._receive_queue.next_message()

    def _peek(self, limit: int) -> list[Message]:
        self._reservations.before_receive()
        if monotonic() >= self._lease_end:
            return []
        if self._announcer is not None:
            return self._announcer.peek(limit)
        return self._receive_queue.peek(limit)

    def _find_lease_end(self, messages: list[Message]) -> float:
        return self._lease_end

    def _is_member(self) -> bool:
        """Return whether the session is certain to exist. See docs/design/ordered-delivery.md#leases."""
        return self._failure is None and monotonic() < self._lease_end

    def _take(self, messages: list[Message], batch_size: int) -> None:
        self._receive_queue.take(messages)

    def _owns(self, message: Message) -> bool:
        return self._receive_queue.find(message) is not None

    def _owns_all(self, messages: list[Message]) -> bool:
        _, lost_segment_ids = self._receive_queue.group(messages)
        return not lost_segment_ids

    @property
    def owned_segments(self) -> tuple[int, ...]:
        """The ids of the segments of which this consumer reads all keys or some."""
        return tuple(self._receive_queue.segments)

    @property
    def segment_count(self) -> int:
        """The number of `owned_segments`."""
        return len(self._receive_queue.segments)

    @property
    def standby(self) -> bool:
        """Whether this consumer is idle because nothing is assigned to it."""
        return self._receive_queue.standby

    # Controller session

    async def _keep_session(self) -> None:
        """Stay registered until the consumer has left. Pass a fatal error on to the application."""
        try:
            await self._run_sessions()
        except TopicNotFound as error:
            # A topic that the consumer has already been assigned must have been deleted since.
            was_registered = self._membership.incarnation is not None
            self._fail(TopicDeleted(topic=str(self.topic)) if was_registered else error)
        except Exception as error:
            self._fail(error)

    async def _run_sessions(self) -> None:
        """Keep a session. If the leader evicts a stalled application, rejoin once the application resumes."""
        while True:
            try:
                await run_with_retries(
                    self._serve_connection, backoff=self._backoff, label=f"consumer {self.name}"
                )
                return
            except ConsumerStalled as error:
                logger.warning("%s: %s %s", self.topic, error.reason, error.hint)
                if isinstance(error, ConsumerDisconnected):
                    await self._poll_timer.wait_to_rejoin()
                await self._poll_timer.wait_while_expired()
                self._session_state = SessionState.OPEN

    async def _serve_connection(self) -> None:
        """Serve one connection to the topic's leader. Return only when the consumer has left.

        Every other end raises an error, on which `run_with_retries` decides whether to connect again. If the
        node is not the leader, the next attempt goes to the node that it has named.
        """
        connection = await self._route.connect()
        self._session_state = SessionState.OPEN
        self._is_registered.clear()

        try:
            if self._must_register():
                await self._register_and_serve(connection)
            else:
                await race(self._receive_frames(connection), self._leave_after_flush(connection))
        except NotLeader as redirect:
            self._route.follow(redirect)
            raise
        except ConnectionLost as lost:
            # Without the server's confirmation, the leave must be repeated at the next leader.
            has_left = self._session_state is SessionState.LEAVE_SENT and lost.close_code == CLOSE_LEFT
            if not has_left:
                raise
        finally:
            await connection.close()

    def _must_register(self) -> bool:
        """Return whether a new connection must register, or only has to leave.

        A closing consumer avoids registering again, which would evict a newer consumer with the same name.
        It does register while it can still store changes to pending messages.
        """
        has_joined = bool(self._membership.subscription_id)
        if not has_joined or self._state < State.FLUSHING:
            return True
        return self._state is State.FLUSHING and not self._receive_queue.pending.is_confirmed

    async def _register_and_serve(self, connection: Connection) -> None:
        """Register, and run the loops that share the connection until one of them ends or fails."""
        self._has_sent_registration = True
        await connection.send(self._registration())

        loops = [
            self._receive_frames(connection),
            self._report(connection),
            self._send_heartbeats(connection),
            self._close_unused_fetchers(),
            self._check_waits(connection),
            self._send_syncs(connection),
        ]
        # On the first start, open a socket for reading while the leader registers. A fetcher can take it
        # over.
        if self._membership.incarnation is None:
            loops.append(self._spare.offer(self._route.address, "consume", self.topic, self.subscription))
        await race(*loops)

    async def _receive_frames(self, connection: Connection) -> None:
        """Apply the leader's frames. Claimed messages arrive just before the `synced` that names them."""
        claimed_batches: list[Delivery] = []
        while True:
            frame = await connection.receive()
            if isinstance(frame, Assignment):
                self._backoff.reset()
                self._route.reset()
                self._on_assignment(frame)
                self._is_registered.set()
            elif isinstance(frame, Lease):
                self._on_lease(frame)
            elif isinstance(frame, Deliveries):
                claimed_batches += frame.batches
            elif isinstance(frame, Synced):
                self._receive_queue.on_synced(frame.response, claimed_batches, monotonic())
                claimed_batches.clear()
                self._notify()
            elif isinstance(frame, ErrorFrame):
                self._on_error(frame)
            elif isinstance(frame, Frame):
                self._on_frame(frame)

    def _on_error(self, frame: ErrorFrame) -> None:
        """Raise an error that ends the consumer's session. Log any other error."""
        error = error_from_frame(frame)

        # Act before the socket closes, so that the application receives no more buffered messages. A session
        # is superseded when another consumer registers under the same name.
        if isinstance(error, SessionSuperseded):
            self._fail(error)
            raise error
        if isinstance(error, ConsumerStalled):
            is_by_operator = isinstance(error, ConsumerDisconnected)
            self._session_state = SessionState.DISCONNECTED if is_by_operator else SessionState.STALLED
            self._receive_queue.discard_all()
            self._notify()
            raise error

        # A release can race with a reassignment, and the next connection looks for the leader again.
        is_expected = isinstance(
            error, GenerationSuperseded | SegmentNotOwned | NotLeader | LeaderUnreachable | TermSuperseded
        )
        logger.log(logging.DEBUG if is_expected else logging.WARNING, "consumer %s: %s", self.name, error)

    def _on_lease(self, lease: Lease) -> None:
        """Extend the time for which messages may start. The leader states it on this process's clock."""
        had_ended = monotonic() >= self._lease_end
        self._lease_end = lease.until_ms / 1_000

        grace_seconds = lease.grace_ms / 1_000
        # The planned heartbeat could be too late for a grace period that is new or has become shorter, so one
        # is sent now. That is unnecessary if even the longest pause between heartbeats is short enough.
        is_shorter = self._grace_seconds is None or grace_seconds < self._grace_seconds
        if is_shorter and grace_seconds < HEARTBEATS_PER_PERIOD * MAX_HEARTBEAT_SECONDS:
            self._is_heartbeat_due.set()
        self._grace_seconds = grace_seconds

        was_paused = self._receive_queue.is_subscription_paused
        self._receive_queue.is_subscription_paused = lease.paused
        if had_ended or lease.paused != was_paused:
            self._notify()

    def _on_assignment(self, assignment: Assignment) -> None:
        self._membership.pin(assignment.incarnation, assignment.subscription_id)
        if self._receive_queue.apply(assignment):
            for segment in assignment.segments:
                self._ensure_fetcher(segment.url.rstrip("/"))
            self._wake_fetchers()
        self._notify()

    async def _report(self, connection: Connection) -> None:
        """Report released segments until the consumer closes, then leave."""
        while self._state < State.LEAVING:
            # Take the event first, so that a change during a send is not missed.
            changed = self._changed
            await self._release_segments(connection)
            await changed.wait()

        # A consumer that has failed or is ABORTING hands over no progress.
        if self._state is State.LEAVING and self._failure is None:
            await self._before_leave(connection)
        await self._send_leave(connection)

    async def _check_waits(self, connection: Connection) -> None:
        """Run the timers of the ranges that delay a handover or a child segment, and repeat lost releases."""
        queue = self._receive_queue
        # A release is repeated if it is outstanding at two checks in a row. The first check is at once,
        # because the previous connection may have lost its releases.
        earlier_releases = set(queue.released)
        repeat_at = 0.0

        while True:
            now = monotonic()
            queue.check_waits(now)
            self._report_overdue(now)
            # Wake `_report`, which sends the releases. A confirmation would do that, but none follows if the
            # server's cursor was already ahead.
            if queue.has_releasable:
                self._notify()

            if now >= repeat_at and self._state < State.LEAVING:
                for frame in earlier_releases.intersection(queue.released):
                    await connection.send(frame)
                earlier_releases = set(queue.released)
                repeat_at = now + REPEAT_RELEASE_SECONDS

            if queue.has_waits or queue.released:
                await asyncio.sleep(CHECK_SECONDS)
            else:
                self._has_waits.clear()
                await self._has_waits.wait()

    async def _send_syncs(self, connection: Connection) -> None:
        """Send the requests that store and claim pending messages, one at a time, whenever one is due."""
        await self._is_registered.wait()

        queue = self._receive_queue
        # The previous connection has lost this request or its response.
        if queue.pending.request is not None:
            await self._send_sync(connection, queue.pending.request)

        while True:
            await self._wait_until_sync_is_due()
            request = queue.start_sync(monotonic(), max_messages=self._prefetch.per_segment)
            await self._send_sync(connection, request)

    async def _wait_until_sync_is_due(self) -> None:
        while True:
            wait_seconds = self._receive_queue.seconds_until_sync(monotonic())
            if wait_seconds == 0:
                return

            self._is_sync_due.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(wait_seconds):
                    await self._is_sync_due.wait()

    async def _send_sync(self, connection: Connection, request: SyncRequest) -> None:
        for frame in split_sync(request, connection.welcome.max_frame_bytes):
            await connection.send(frame)

    async def _flush_pending(self) -> bool:
        """Wait until the changes to pending messages are stored. Return False if the session ends first."""
        return await self._wait_for_sync(self._receive_queue.pending.flush())

    async def _wait_for_sync(self, request_id: int) -> bool:
        """Wait until this `sync` request is stored. Return False if the consumer stops first."""
        while self._receive_queue.pending.confirmed_id < request_id:
            if self._state is State.CLOSED or self._task is None or self._task.done():
                return False
            await self._changed.wait()
        return True

    async def _require_pending_stored(self, request_id: int) -> None:
        if not await self._wait_for_sync(request_id):
            self._raise_failure()

    async def _send_heartbeats(self, connection: Connection) -> None:
        """Keep telling the leader how much longer the application may go without progress.

        The leader evicts the consumer after that time, and answers each heartbeat with a lease. The consumer
        cannot enforce the deadline itself, because a hung handler can block this event loop.
        """
        pause_seconds = min(self._poll_timer.interval_seconds / HEARTBEATS_PER_PERIOD, MAX_HEARTBEAT_SECONDS)
        # A worker is saturated while long jobs occupy all its handlers. The leader learns of a change at
        # once, so that it can move waiting keys to other consumers.
        self._poll_timer.saturation_events.add(self._is_heartbeat_due)

        while True:
            # The added pause covers progress that the application makes before the next report.
            timeout_seconds = max(0.0, self._poll_timer.remaining_seconds + pause_seconds)
            heartbeat = Heartbeat(
                timeout_ms=round(timeout_seconds * 1_000),
                saturated=self._poll_timer.is_saturated,
                clock_ms=int(monotonic() * 1_000),
            )
            self._is_heartbeat_due.clear()
            await connection.send(heartbeat)

            wait_seconds = pause_seconds
            if self._grace_seconds is not None:
                wait_seconds = min(pause_seconds, self._grace_seconds / HEARTBEATS_PER_PERIOD)
            with suppress(TimeoutError):
                async with asyncio.timeout(wait_seconds):
                    await self._is_heartbeat_due.wait()

    async def _leave_after_flush(self, connection: Connection) -> None:
        """Wait for the flush to finish, then leave without registering."""
        while self._state < State.LEAVING:
            await self._changed.wait()
        await self._send_leave(connection)

    async def _send_leave(self, connection: Connection) -> None:
        if self._state is State.CLOSED:  # This task can run once more before its cancellation arrives.
            return

        await connection.send(Leave())
        self._session_state = SessionState.LEAVE_SENT
        # Wait for the server to close the socket. Closing it first could abort the leave.
        await asyncio.Event().wait()

    def _ensure_fetcher(self, url: str) -> None:
        if url in self._fetchers:
            return

        fetcher = StreamFetcher(
            NodeRoute(url, lambda: self._route.address),
            self._membership,
            receive_queue=self._receive_queue,
            prefetch=self._prefetch,
            on_change=self._notify,
            count_sockets=lambda: len(self._fetchers) or 1,
            on_urgent=self._yielder.make_due,
            spare=self._spare,
        )

        task = spawn(self._serve(fetcher.run), name=f"{self.name} at {url}")
        self._fetchers[url] = fetcher, task

    async def _close_unused_fetchers(self) -> None:
        """Disconnect from nodes that serve none of the ranges.

        This runs periodically instead of at each assignment, because a child segment may soon need the node.
        """
        while True:
            await asyncio.sleep(UNUSED_FETCHER_SECONDS)
            used_urls = {owned.assigned.url.rstrip("/") for owned in self._receive_queue.owned.values()}

            tasks = []
            for url in self._fetchers.keys() - used_urls:
                _, task = self._fetchers.pop(url)
                tasks.append(task)
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    def _wake_fetchers(self) -> None:
        require_process(self._process, "consumer")
        for fetcher, _ in self._fetchers.values():
            fetcher.wake()
