"""The queue socket: attach segments, grant permits, send acknowledgements and renew claims.

* To *attach* a segment is to ask the server for its messages. A *drained* segment is sealed and fully
  acknowledged, and needs no attaching unless a seek *reopens* it.
* A *claim* is the consumer's exclusive right to a delivered message. It lasts one *lease* unless renewed.
* Three things limit the deliveries: each segment's *permits* (one per message), the socket's *window* in
  bytes, and under a worker, the socket's *limit* in messages (demand.py).
* An *outcome* is an acknowledgement, or a negative one, which *returns* the message to the server.
* A *suspect* may have crashed a consumer. The server must record its *attempt* before it runs (isolation.py).
* After a move to another node, an *old socket* keeps the claims on the messages that it delivered (moves.py).

The consumer only changes its state and wakes the send loop. That loop calls the `_take_*` methods, which
return the frames that are due and record them as sent. See docs/design/queues.md.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine
from time import monotonic
from typing import Any

from scalable.client.cancellation import run_all
from scalable.client.connection import (
    Backoff,
    Connection,
    error_from_frame,
    logger,
    race,
    run_with_retries,
)
from scalable.client.consumer.base import Membership, Prefetch, ReceiveWindow
from scalable.client.consumer.demand import MessageWindow
from scalable.client.consumer.queue.connector import QueueConnector, send_together
from scalable.client.consumer.queue.moves import OldSocket, PreferredNode, Received
from scalable.client.consumer.queue.receive_queue import PROCESSING_FRACTION, QueueReceiveQueue
from scalable.client.consumer.queue.segment import QueueSegment
from scalable.domain.errors import (
    ConsumerDisconnected,
    CursorReset,
    PositionInvalid,
    SegmentNotFound,
    StoredBatchLost,
)
from scalable.domain.ranges import expand_ranges
from scalable.wire.frames import (
    Detached,
    ErrorFrame,
    NegativeAck,
    QueueAcked,
    QueueAttach,
    QueueDeliveries,
    QueueDelivery,
    QueueFlow,
    QueueLimit,
    QueuePaused,
    QueueRequest,
    Renew,
    Renewed,
    SegmentDone,
    SegmentReopened,
    WatchDrained,
    Window,
)

ACK_INTERVAL_SECONDS = 0.1
"""After sending acknowledgements, the fetcher collects further ones for this long."""
RETRY_SECONDS = 1.0
MAX_BUFFERED_SEGMENTS = 256
"""A socket pauses while this many segments have prefetched messages, because permits limit only each one."""
MAX_OLD_SOCKETS = 4
"""A further move waits while long jobs keep this many connections open."""
TICK_FRACTION = 1 / 32
"""The interval between event loop liveness checks, as a fraction of the lease."""


class QueueFetcher:
    """Maintains one queue socket and calls `on_change` after each frame.

    `socket` is the index of this socket. It selects the segments that the fetcher serves.
    `list_reserving` returns a segment's offsets whose acknowledgement in a transaction is not stored yet.
    """

    def __init__(
        self,
        connector: QueueConnector,
        membership: Membership,
        *,
        receive_queue: QueueReceiveQueue,
        prefetch: Prefetch,
        ack_timeout_seconds: float | None,
        socket: int,
        on_change: Callable[[], None],
        wait_to_rejoin: Callable[[], Coroutine[Any, Any, None]] = lambda: asyncio.sleep(0),
        on_new_segments: Callable[[], None] = lambda: None,
        on_lost_batch: Callable[[StoredBatchLost], None] = lambda _: None,
        list_reserving: Callable[[int], set[int]] = lambda _: set(),
    ) -> None:
        self._connector = connector
        self._membership = membership
        self._consumer = membership.consumer
        self._socket = socket
        self.backoff = Backoff()
        self.has_connected = False
        self.interruptions = 0
        self._leaving = False
        self._suspended = False

        self.preferred_node = PreferredNode(connector)
        self._next_connection: Connection | None = None
        """A connection to the preferred node, which is about to replace the current one."""
        self._old_sockets: set[OldSocket] = set()
        self._list_reserving = list_reserving

        self._receive_queue = receive_queue
        self._on_change = on_change
        self._wait_to_rejoin = wait_to_rejoin
        self._on_lost_batch = on_lost_batch
        self._on_new_segments = on_new_segments

        self._prefetch = prefetch
        self._message_window: MessageWindow | None = None
        """The limit in messages. Only a worker's consumer has one."""
        self._is_buffer_full = False
        """Whether at least half of the byte budget is in use, so taking a message may reopen the window."""
        self._has_many_buffered = False
        """Whether `MAX_BUFFERED_SEGMENTS` segments have prefetched messages."""

        self._wake = asyncio.Event()
        self._next_ack_at = 0.0
        self._delays_acks = False
        """Whether acknowledgements are queued, and wait until `_next_ack_at`."""

        self._ack_timeout_seconds = ack_timeout_seconds
        self._renew_at = 0.0
        """When the claims of the buffered messages are next renewed."""
        self._last_tick = 0.0
        self._arrived_after = 0.0
        """The frames being read arrived after this time. See `_track_arrival_time`."""

    def wake(self) -> None:
        """Wake the send loop."""
        self._wake.set()

    def flush(self) -> None:
        """Send the queued acknowledgements without waiting for more."""
        self._next_ack_at = 0.0
        self._wake.set()

    def on_buffer_change(self, segment: QueueSegment) -> None:
        """React to messages that have left a segment's buffer, or to a suspect that is about to start.

        Wake the send loop only if it may have a frame to send: the suspect's attempt, a larger window, more
        permits or a higher limit.
        """
        may_resume = self._is_buffer_full or (self._has_many_buffered and not segment.buffer)
        are_permits_due = segment.owed_permits * 2 >= segment.granted_permits
        if segment.starting or may_resume or are_permits_due:
            self._wake.set()
        elif self._message_window is not None:
            self._message_window.on_taken()

    def on_acknowledged(self) -> None:
        """Wake the send loop for a new acknowledgement, unless it is already collecting them for later.

        While a suspect is being isolated, the application's next message waits for the acknowledgement.
        """
        if not self._delays_acks or self._receive_queue.isolation.is_active:
            self._wake.set()

    def on_reserved(self) -> None:
        """React to the answer to a transaction's acknowledgements, which an old socket may be waiting for."""
        if self._old_sockets:
            self._wake.set()

    def leave(self) -> None:
        """Send the queued acknowledgements, release prefetched messages and stop."""
        self._leaving = True
        self._wake.set()

    def set_suspended(self, suspended: bool) -> None:
        """Release all messages and disconnect, or connect again."""
        self._suspended = suspended
        self._wake.set()

    async def run(self) -> None:
        """Run until `leave` is called or a non-retriable error occurs."""
        while not self._leaving:
            if self._suspended:
                self._wake.clear()
                await self._wake.wait()
                continue

            try:
                await run_with_retries(
                    self._session, backoff=self.backoff, label=f"consumer {self._consumer}"
                )
            except ConsumerDisconnected:
                await race(self._wait_to_rejoin(), self._wait_until_leaving())

    async def _wait_until_leaving(self) -> None:
        while not self._leaving:
            self._wake.clear()
            await self._wake.wait()

    async def _session(self) -> None:
        """Connect, and exchange frames until the socket fails, or the fetcher leaves or is suspended."""
        window = ReceiveWindow(self._prefetch, self._receive_queue.buffered_bytes)
        connection = await self._connector.connect(window_bytes=window.limit_bytes)

        try:
            await self._exchange(connection, window)
            while self._next_connection is not None and self._is_wanted:
                self._retire(connection)
                connection, self._next_connection = self._next_connection, None
                window = ReceiveWindow(self._prefetch, self._receive_queue.buffered_bytes)
                window.close()  # As the new connection's `hello` has said.
                await self._exchange(connection, window)

            await self._return_messages(connection)
        finally:
            self.interruptions += 1
            self._receive_queue.on_connection_lost(self._socket)
            self._on_change()
            await self._close_all(connection)

    @property
    def _is_wanted(self) -> bool:
        return not (self._leaving or self._suspended)

    async def _exchange(self, connection: Connection, window: ReceiveWindow) -> None:
        """Use a connection until the next one is ready, or the fetcher leaves or is suspended."""
        if self._receive_queue.demand is not None:
            self._message_window = MessageWindow(self._receive_queue.demand, self.wake)

        try:
            self._on_welcome(connection)
            # The consumer does not attach the drained segments, so it must be told if one reopens.
            if connection.welcome.drained_segments:
                await connection.send(WatchDrained())
            await race(
                self._send(connection, window),
                self._receive(connection, window),
                self._track_arrival_time(),
                self._prepare_move(connection),
            )
        finally:
            if self._message_window is not None:
                self._message_window.close()

    async def _close_all(self, connection: Connection) -> None:
        closing = [connection.close(), *(old.abort() for old in self._old_sockets)]
        if self._next_connection is not None:
            closing.append(self._next_connection.close())

        self._next_connection = None
        self._old_sockets.clear()
        await run_all(closing)

    def _on_welcome(self, connection: Connection) -> None:
        """Apply the server's first frame: the subscription's id, the timeout and the drained segments."""
        welcome = connection.welcome
        self._membership.pin(welcome.incarnation, welcome.subscription_id)
        self.has_connected = True
        self.backoff.reset()

        # A message can be up to one renewal interval into its lease when the application receives it. The
        # lease is longer than the timeout by that interval, so the application still gets the whole timeout.
        timeout_seconds = self._ack_timeout_seconds or welcome.ack_timeout_ms / 1_000
        self._receive_queue.lease_seconds = timeout_seconds / PROCESSING_FRACTION
        if not self._old_sockets:  # After a move, the earlier claims keep their schedule.
            self._renew_at = monotonic() + self._renewal_seconds
            self._last_tick = self._arrived_after = monotonic()

        self._receive_queue.on_welcome(
            self._socket, expand_ranges(welcome.drained_segments), max_attached=welcome.max_attached
        )
        self._on_new_segments()
        self._on_change()

    @property
    def _renewal_seconds(self) -> float:
        return self._receive_queue.lease_seconds * (1 - PROCESSING_FRACTION)

    # Sending

    async def _send(self, connection: Connection, window: ReceiveWindow) -> None:
        """Send the frames that are due after each wake-up."""
        while self._is_wanted and self._next_connection is None:
            self._wake.clear()
            prefetch = self._prefetch.within(connection.welcome.permits)
            frames = self._take_requests(window, prefetch)
            if self._old_sockets:
                frames = self._divert(frames)
                self._finish_old_sockets()
            await send_together(connection, frames)

            wake_at = min(self._renew_at, self._next_ack_at) if self._delays_acks else self._renew_at
            timer = asyncio.get_running_loop().call_later(wake_at - monotonic(), self.wake)
            try:
                await self._wake.wait()
            finally:
                timer.cancel()

    async def _return_messages(self, connection: Connection) -> None:
        """Send the last acknowledgements, and release all other messages of this socket."""
        queue = self._receive_queue
        queue.fail_attempts(self._socket)
        queue.return_buffered(self._socket)

        outcomes = []
        for segment in queue.busy_segments(self._socket):
            outcomes += queue.take_outcomes(segment)
        # Stop deliveries first, or the server could send the released messages straight back.
        await send_together(connection, [Window(limit_bytes=0), *self._divert(outcomes)])

        for old in self._old_sockets:
            old.finish()
        await asyncio.gather(*(old.task for old in self._old_sockets))

    def _take_requests(self, window: ReceiveWindow, prefetch: int) -> list[QueueRequest]:
        """Return all frames that are due, in the order in which the server must apply them.

        `prefetch` is the number of messages that each segment may buffer.
        """
        queue = self._receive_queue
        now = monotonic()
        segments = queue.busy_segments(self._socket)

        # The limit goes first, or the server could send returned messages straight back.
        frames = self._take_limit(segments) + self._take_outcomes(segments, now)
        frames += self._take_window(window, segments)

        is_renewal_due = now >= self._renew_at
        if is_renewal_due:
            self._renew_at = now + self._renewal_seconds

        for segment in segments:
            if is_renewal_due or segment.starting or segment.has_new_deadline:
                frames += self._take_renewals(segment, now, is_due=is_renewal_due)
            if segment.dead:
                frames += queue.take_doubts(segment, now)

            if segment.attached:
                if permits := segment.take_permits(prefetch):
                    frames.append(QueueFlow(segment_id=segment.segment_id, permits=permits))
            elif segment.may_attach:
                frames.append(self._attach(segment, prefetch))

            if segment.is_idle:
                queue.mark_idle(segment)
        return frames

    def _take_window(self, window: ReceiveWindow, segments: list[QueueSegment]) -> list[QueueRequest]:
        """Return the frame with the socket's new limit in bytes, if the limit has moved."""
        buffered_bytes = self._receive_queue.buffered_bytes
        buffered_segments = sum(1 for segment in segments if segment.buffer)
        self._is_buffer_full = buffered_bytes * 2 >= self._prefetch.bytes_per_topic
        self._has_many_buffered = buffered_segments >= MAX_BUFFERED_SEGMENTS

        has_moved = window.close() if self._has_many_buffered else window.update(buffered_bytes)
        return [Window(limit_bytes=window.limit_bytes)] if has_moved else []

    def _take_limit(self, segments: list[QueueSegment]) -> list[QueueRequest]:
        """Return the frame with a worker's new limit in messages. First release any excess messages."""
        if (window := self._message_window) is None:
            return []

        buffered_count = sum(len(segment.buffer) for segment in segments)
        if window.must_return(buffered_count):
            self._return_prefetched()
            buffered_count = 0

        limit = window.update(buffered_count)
        return [] if limit is None else [QueueLimit(messages=limit)]

    def _return_prefetched(self) -> None:
        for segment in self._receive_queue.busy_segments(self._socket):
            for offset in list(segment.buffer):
                segment.return_message(offset)

    def _take_renewals(self, segment: QueueSegment, now: float, *, is_due: bool) -> list[QueueRequest]:
        """Return a segment's `renew` frames.

        They report a suspect's attempt, renew the buffered messages if that `is_due`, and renew the running
        messages that need more time.
        """
        queue = self._receive_queue
        frames: list[QueueRequest] = []
        if attempt := queue.take_attempt(segment, now):
            frames.append(attempt)
        if is_due:
            frames += queue.take_renewals(segment, now)
        frames += queue.take_extensions(segment, now)
        return frames

    def _take_outcomes(self, segments: list[QueueSegment], now: float) -> list[QueueRequest]:
        """Return the frames for the queued outcomes, or none while acknowledgements are being collected."""
        self._receive_queue.isolation.release_rejected()

        segments_with_outcomes = [segment for segment in segments if segment.acknowledged or segment.returned]
        # Negative acknowledgements never wait. Nor do the acknowledgements of a detached segment, because the
        # segment is not attached again until they are confirmed.
        is_due = (
            now >= self._next_ack_at
            or self._receive_queue.isolation.is_active  # The application waits for the confirmation.
            or any(segment.returned or not segment.attached for segment in segments_with_outcomes)
        )
        self._delays_acks = bool(segments_with_outcomes) and not is_due
        if not (segments_with_outcomes and is_due):
            return []

        interval_seconds = min(ACK_INTERVAL_SECONDS, self._receive_queue.lease_seconds * TICK_FRACTION)
        self._next_ack_at = now + interval_seconds

        frames = []
        for segment in segments_with_outcomes:
            frames += self._receive_queue.take_outcomes(segment)
        return frames

    def _attach(self, segment: QueueSegment, prefetch: int) -> QueueAttach:
        """Mark a segment as attached, and return the frame that asks for its messages."""
        segment.attached = True
        return QueueAttach(
            segment_id=segment.segment_id,
            permits=segment.initial_permits(prefetch),
            ack_timeout_ms=round(self._receive_queue.lease_seconds * 1_000),
        )

    # Receiving

    async def _track_arrival_time(self) -> None:
        """Maintain a lower bound on the arrival time of the frames being read.

        After the process has been paused, buffered frames are old and their claims may have expired. The
        bound is the tick before the last one, because the last tick may have been the first after the pause.
        """
        while True:
            next_tick = self._last_tick + self._receive_queue.lease_seconds * TICK_FRACTION
            await asyncio.sleep(next_tick - monotonic())
            self._arrived_after = self._last_tick
            self._last_tick = monotonic()

    async def _receive(self, connection: Connection, window: ReceiveWindow) -> None:
        """Apply the server's frames until the socket fails."""
        while True:
            frame = await connection.receive()
            if isinstance(frame, QueueDeliveries):
                for delivery in frame.deliveries:
                    self._on_delivery(delivery, window)
            elif isinstance(frame, ErrorFrame):
                self._on_error(frame)
            elif isinstance(frame, SegmentDone | SegmentReopened | Detached):
                self._on_state(frame)
            else:
                self._on_claim_frame(frame)

            self._on_change()
            # Any frame can free permits or require an acknowledgement to be resent.
            self.wake()

    def _on_claim_frame(self, frame: Received) -> None:
        """Apply a frame about the messages that the consumer already has."""
        if isinstance(frame, QueueAcked):
            for ack in frame.acks:
                self._receive_queue.on_acked(*ack)
        elif isinstance(frame, Renewed):
            self._receive_queue.on_renewed(frame.segment_id, frame.request_id, complete=frame.complete)
        elif isinstance(frame, QueuePaused):
            self._return_prefetched()

    def _on_delivery(self, delivery: QueueDelivery, window: ReceiveWindow) -> None:
        window.on_delivery(delivery.batch)
        if self._message_window is not None:
            self._message_window.received += sum(run.end - run.first for run in delivery.ranges)
        self._receive_queue.deliver(delivery, self._arrived_after)

    def _on_state(self, frame: SegmentDone | SegmentReopened | Detached) -> None:
        """Apply the news that a segment is drained, has been reopened by a seek, or was detached."""
        if isinstance(frame, SegmentDone):
            self._receive_queue.on_drained(frame.segment_id)
        elif isinstance(frame, SegmentReopened):
            self._receive_queue.on_reopened(frame.segment_id)
            self._on_new_segments()
        elif segment := self._receive_queue.use_segment(frame.segment_id):
            segment.attached = False
            segment.drop_claims()  # The server released them after an error.

    def _on_error(self, frame: ErrorFrame) -> None:
        """Handle an error that leaves the socket open. Most such errors concern one segment."""
        error = error_from_frame(frame)
        if isinstance(error, StoredBatchLost):
            self._on_lost_batch(error)
            return

        segment = None if frame.segment_id is None else self._receive_queue.segments.get(frame.segment_id)
        if isinstance(error, SegmentNotFound):
            # Expected when a drained segment is pruned. The topology watch may have removed it already.
            logger.debug("consumer %s: %s", self._consumer, error)
            if segment is not None:
                self._receive_queue.discard(segment.segment_id)
        elif segment is None:
            # The error names no segment, or one that the consumer has dropped and no longer cares about.
            level = logging.WARNING if frame.segment_id is None else logging.DEBUG
            logger.log(level, "consumer %s: %s", self._consumer, error)
        elif isinstance(error, CursorReset):
            # A seek has invalidated acknowledgements that were sent for the cursor's earlier incarnation.
            self._receive_queue.on_cursor_reset(segment.segment_id, error.incarnation, error.current)
        else:
            logger.warning("consumer %s, segment %s: %s", self._consumer, segment.segment_id, error)
            self.interruptions += 1  # The server detaches the segment and releases its claims.
            if isinstance(error, PositionInvalid):
                # The server has refused the acknowledged offsets, and would refuse them again.
                segment.sent.clear()
            segment.paused = True
            asyncio.get_running_loop().call_later(RETRY_SECONDS, self._resume, segment)

    def _resume(self, segment: QueueSegment) -> None:
        """Attach a segment again after an error, once its acknowledgements have been repeated."""
        segment.paused = False
        segment.resend_acks()
        self.wake()

    # Moving to another node

    async def _prepare_move(self, connection: Connection) -> None:
        """Connect to the preferred node, once that is another one. Never returns."""
        while len(self._old_sockets) >= MAX_OLD_SOCKETS:
            await asyncio.wait([old.task for old in self._old_sockets], return_when=asyncio.FIRST_COMPLETED)

        self._next_connection = await self.preferred_node.connect(current_url=connection.welcome.node)
        # The send loop must end by itself. Cancelling it could lose the frames that it has taken.
        self.wake()
        await asyncio.Event().wait()

    def _retire(self, connection: Connection) -> None:
        """Make a connection an old socket, and have the next one attach the segments."""
        old = OldSocket(connection, on_frame=self._on_old_frame, on_end=self._on_old_socket_end)
        self._old_sockets.add(old)
        old.task.add_done_callback(lambda _: self._old_sockets.discard(old))

        for segment in self._receive_queue.use_segments(self._socket):
            segment.leave_claims_with(old, reserving=self._list_reserving(segment.segment_id))

    def _divert(self, frames: list[QueueRequest]) -> list[QueueRequest]:
        """Give the old sockets the frames about their claims, and return the other frames."""
        remaining = []
        for frame in frames:
            old = None
            # Any connection can acknowledge a message.
            if isinstance(frame, NegativeAck | Renew):
                first_offset, _ = frame.ranges[0]
                old = self._receive_queue.segments[frame.segment_id].old_claims.get(first_offset)

            if old is None:
                remaining.append(frame)
            else:
                old.send(frame)
        return remaining

    def _finish_old_sockets(self) -> None:
        """Close the old sockets whose messages are all finished."""
        needed = {old for old in self._old_sockets if old.may_deliver}
        for segment in self._receive_queue.busy_segments(self._socket):
            if segment.old_claims:
                segment.forget_finished_claims(reserving=self._list_reserving(segment.segment_id))
                needed.update(segment.old_claims.values())

        for old in self._old_sockets - needed:
            old.finish()

    def _on_old_frame(self, old: OldSocket, frame: Received) -> None:
        """Apply a frame of an old socket. Only the current socket decides about the states of segments."""
        if isinstance(frame, QueueDeliveries):
            for delivery in frame.deliveries:
                self._receive_queue.deliver(delivery, self._arrived_after, old)
        elif isinstance(frame, ErrorFrame):
            error = error_from_frame(frame)
            if frame.segment_id is not None and not isinstance(error, CursorReset | SegmentNotFound):
                raise error  # A write has failed. Closing the socket releases its claims.
            self._on_error(frame)
        else:
            self._on_claim_frame(frame)

        self._on_change()
        self.wake()

    def _on_old_socket_end(self, old: OldSocket) -> None:
        """Drop any claims that an old socket still had, and repeat the requests that it left open."""
        segments = self._receive_queue.busy_segments(self._socket)
        if any(old in segment.old_claims.values() for segment in segments):
            self.interruptions += 1

        for segment in segments:
            segment.drop_claims_of(old)
            segment.resend_acks()
        self._renew_at = monotonic()

        self._on_change()
        self.wake()
