"""The queue socket: attach segments, grant permits, send acknowledgements and renew claims."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress

from scalable.client._utils import time_limit
from scalable.client.connection import (
    Backoff,
    Connection,
    ServiceAddress,
    error_from_frame,
    logger,
    open_connection,
    race,
    run_with_retries,
)
from scalable.client.consumer.base import Membership, Prefetch, ReceiveWindow
from scalable.client.consumer.queue.receive_queue import PROCESSING_FRACTION, QueueReceiveQueue
from scalable.client.consumer.queue.segment import QueueSegment
from scalable.domain.errors import CursorReset, PositionInvalid, SegmentNotFound
from scalable.wire.frames import (
    Detached,
    ErrorFrame,
    QueueAcked,
    QueueAttach,
    QueueDelivery,
    QueueFlow,
    Renewed,
    SegmentDone,
    SegmentReopened,
    Window,
)

ACK_DELAY_SECONDS = 0.005
"""Acknowledgements made within this interval are sent together."""
RETRY_SECONDS = 1.0
TICK_FRACTION = 1 / 32
"""The interval between event loop liveness checks, as a fraction of the lease."""


class QueueFetcher:
    """Maintains one queue socket and calls `on_change` after each frame.

    `socket` is the index of this socket. It selects the segments that the fetcher serves.
    """

    def __init__(
        self,
        address: ServiceAddress,
        membership: Membership,
        *,
        receive_queue: QueueReceiveQueue,
        prefetch: Prefetch,
        ack_timeout_seconds: float | None,
        socket: int,
        on_change: Callable[[], None],
    ) -> None:
        self._address, self._membership = address, membership
        self._consumer, self._receive_queue, self._prefetch = membership.consumer, receive_queue, prefetch
        self._ack_timeout_seconds, self._socket = ack_timeout_seconds, socket
        self._on_change = on_change
        self._wake = asyncio.Event()
        self._backoff = Backoff()
        self._renew_at = 0.0
        self._last_tick = self._arrived_after = 0.0
        self._leaving = self._suspended = False
        self.has_connected = False
        self.interruptions = 0

    def wake(self) -> None:
        """Wake the send loop."""
        self._wake.set()

    def leave(self) -> None:
        """Send pending acknowledgements, release prefetched messages and stop."""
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
            else:
                await run_with_retries(
                    self._session, backoff=self._backoff, label=f"consumer {self._consumer}"
                )

    async def _session(self) -> None:
        member = self._membership
        window = ReceiveWindow(self._prefetch, self._receive_queue.buffered_bytes)
        connection = await open_connection(
            self._address,
            "queue",
            member.topic,
            member.subscription,
            history=member.history,
            hello=member.hello(window_bytes=window.limit_bytes),
        )
        try:
            self._on_welcome(connection)
            await race(
                self._send(connection, window), self._receive(connection, window), self._track_arrival_time()
            )
        finally:
            self.interruptions += 1
            self._receive_queue.on_connection_lost(self._socket)
            self._on_change()
            await connection.close()

    def _on_welcome(self, connection: Connection) -> None:
        welcome = connection.welcome
        self._membership.pin(welcome.incarnation, welcome.subscription_id)
        self.has_connected = True
        self._backoff.reset()
        timeout_seconds = self._ack_timeout_seconds or welcome.ack_timeout_ms / 1_000
        self._receive_queue.lease_seconds = timeout_seconds / PROCESSING_FRACTION
        self._renew_at = _now() + self._renewal_seconds
        self._last_tick = self._arrived_after = _now()
        self._on_change()

    @property
    def _renewal_seconds(self) -> float:
        return self._receive_queue.lease_seconds * (1 - PROCESSING_FRACTION)

    # Sending

    async def _send(self, connection: Connection, window: ReceiveWindow) -> None:
        while not (self._leaving or self._suspended):
            self._wake.clear()
            self._receive_queue.budget_bytes = self._prefetch.bytes_per_topic
            if window.update(self._receive_queue.buffered_bytes):
                await connection.send(Window(limit_bytes=window.limit_bytes))
            renew = _now() >= self._renew_at
            if renew:
                self._renew_at = _now() + self._renewal_seconds
            for segment in self._receive_queue.socket_segments(self._socket):
                await self._sync_segment(connection, segment, renew=renew)
            next_send_at = _now() + ACK_DELAY_SECONDS
            with suppress(TimeoutError):
                async with time_limit(max(0.0, self._renew_at - _now())):
                    await self._wake.wait()
                    if not self._receive_queue.isolation.is_active:  # Otherwise the application is waiting.
                        await asyncio.sleep(next_send_at - _now())
        # Stop deliveries first, or the server could send the released messages straight back.
        await connection.send(Window(limit_bytes=0))
        self._receive_queue.fail_attempts(self._socket)
        self._receive_queue.return_buffered(self._socket)
        for segment in self._receive_queue.socket_segments(self._socket):
            await self._send_outcomes(connection, segment)

    async def _sync_segment(self, connection: Connection, segment: QueueSegment, *, renew: bool) -> None:
        await self._send_outcomes(connection, segment)
        if attempt := self._receive_queue.take_attempt(segment, _now()):
            await connection.send(attempt)
        if renew:
            for frame in self._receive_queue.take_renewals(segment, _now()):
                await connection.send(frame)
        if not (segment.attached or segment.done or segment.paused):
            # Wait for earlier acknowledgements first, or the server could redeliver their messages.
            if not segment.has_pending_acks:
                await self._attach(connection, segment)
        elif segment.attached and (permits := segment.take_permits(self._prefetch_limit(connection))):
            await connection.send(QueueFlow(segment_id=segment.segment_id, permits=permits))

    async def _send_outcomes(self, connection: Connection, segment: QueueSegment) -> None:
        for frame in self._receive_queue.take_outcomes(segment):
            await connection.send(frame)

    def _prefetch_limit(self, connection: Connection) -> int:
        return self._prefetch.within(connection.welcome.permits)

    async def _attach(self, connection: Connection, segment: QueueSegment) -> None:
        segment.attached = True
        permits = segment.initial_permits(self._prefetch_limit(connection))
        lease_ms = round(self._receive_queue.lease_seconds * 1_000)
        attach = QueueAttach(segment_id=segment.segment_id, permits=permits, ack_timeout_ms=lease_ms)
        await connection.send(attach)

    # Receiving

    async def _track_arrival_time(self) -> None:
        """Maintain a lower bound on the arrival time of the frames being read.

        After the process has been paused, buffered frames are old and their claims may have expired.
        """
        while True:
            await asyncio.sleep(self._receive_queue.lease_seconds * TICK_FRACTION)
            self._arrived_after, self._last_tick = self._last_tick, _now()

    async def _receive(self, connection: Connection, window: ReceiveWindow) -> None:
        while True:
            frame = await connection.receive()
            if isinstance(frame, QueueDelivery):
                window.on_delivery(frame.batch)
                self._receive_queue.deliver(frame, self._arrived_after)
            elif isinstance(frame, QueueAcked):
                self._receive_queue.on_acked(frame.segment_id, frame.incarnation, frame.ranges)
            elif isinstance(frame, Renewed):
                self._receive_queue.on_renewed(frame.segment_id, frame.request_id, complete=frame.complete)
            elif isinstance(frame, ErrorFrame):
                self._on_error(frame)
            elif isinstance(frame, SegmentDone | SegmentReopened | Detached):
                self._on_state(frame)
            # Any frame can free permits or require an acknowledgement to be resent.
            self.wake()
            self._on_change()

    def _on_state(self, frame: SegmentDone | SegmentReopened | Detached) -> None:
        segment = self._receive_queue.segments.get(frame.segment_id)
        if segment is not None:
            segment.attached = False
            segment.done = isinstance(frame, SegmentDone)
            if isinstance(frame, Detached):  # The server released the claims after an error.
                segment.drop_claims()

    def _on_error(self, frame: ErrorFrame) -> None:
        error = error_from_frame(frame)
        segment = None if frame.segment_id is None else self._receive_queue.segments.get(frame.segment_id)
        if isinstance(error, SegmentNotFound):
            # Expected when a drained segment is pruned. The topology watch may have removed it already.
            logger.debug("consumer %s: %s", self._consumer, error)
            if segment is not None:
                self._receive_queue.discard(segment.segment_id)
        elif segment is None:
            level = logging.WARNING if frame.segment_id is None else logging.DEBUG
            logger.log(level, "consumer %s: %s", self._consumer, error)
        elif isinstance(error, CursorReset):
            self._receive_queue.on_cursor_reset(segment.segment_id, error.incarnation, error.current)
        else:
            logger.warning("consumer %s, segment %s: %s", self._consumer, segment.segment_id, error)
            self.interruptions += 1  # The server detaches the segment and releases its claims.
            if isinstance(error, PositionInvalid):
                segment.sent.clear()
            segment.paused = True
            asyncio.get_running_loop().call_later(RETRY_SECONDS, self._resume, segment)

    def _resume(self, segment: QueueSegment) -> None:
        segment.paused = False
        segment.resend_acks()
        self.wake()


def _now() -> float:
    return asyncio.get_running_loop().time()
