"""The consume socket: attach a node's segments, grant permits and send acknowledgements."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from time import monotonic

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
from scalable.client.consumer.stream.receive_queue import OwnedSegment, StreamReceiveQueue
from scalable.domain.errors import GenerationSuperseded, SegmentNotOwned, SessionSuperseded
from scalable.domain.subscriptions.assignment import BucketKey
from scalable.wire.frames import (
    Ack,
    Acked,
    Attach,
    Delivery,
    Detach,
    Detached,
    EndOfSegment,
    ErrorFrame,
    Flow,
    Skipped,
    Window,
)

ACK_DELAY_SECONDS = 0.005
"""Acknowledgements made within this interval are sent as one frame per segment."""
RETRY_SECONDS = 1.0


class StreamFetcher:
    """Maintains the consume socket to one node and calls `on_change` after each frame."""

    def __init__(
        self,
        address: ServiceAddress,
        membership: Membership,
        *,
        receive_queue: StreamReceiveQueue,
        prefetch: Prefetch,
        on_change: Callable[[], None],
    ) -> None:
        self._address, self._membership = address, membership
        self._url = address.url
        self._consumer, self._receive_queue, self._prefetch = membership.consumer, receive_queue, prefetch
        self._on_change = on_change
        self._wake = asyncio.Event()
        self._backoff = Backoff()
        self._window = ReceiveWindow(prefetch, 0)
        self._attachments: dict[BucketKey, OwnedSegment] = {}
        """Segments for which `attach` was sent and `detached` has not arrived."""
        self._detaching: set[BucketKey] = set()
        """Attachments for which `detach` was sent."""

    @property
    def url(self) -> str:
        """The node chosen by the controller. After a failover, the socket connects to a different one."""
        return self._url

    def wake(self) -> None:
        """Wake the send loop."""
        self._wake.set()

    async def run(self) -> None:
        """Run until cancelled or until a non-retriable error occurs."""
        await run_with_retries(self._session, backoff=self._backoff, label=f"consumer {self._consumer}")

    def _local_segments(self) -> list[OwnedSegment]:
        return [segment for segment in self._receive_queue.owned.values() if self._is_local(segment)]

    def _is_local(self, segment: OwnedSegment) -> bool:
        return segment.assigned.url.rstrip("/") == self._url

    def _accepts_deliveries(self, segment: OwnedSegment) -> bool:
        """Return whether to accept this socket's deliveries for the segment.

        When a segment moves to another node, the old attachment keeps delivering until it is detached.
        Accepting both streams could skip messages that were dropped from only one of them.
        """
        return self._is_attached(segment) and segment.attached and self._is_local(segment)

    async def _session(self) -> None:
        member = self._membership
        self._window = ReceiveWindow(self._prefetch, self._receive_queue.buffered_bytes)
        hello = member.hello(window_bytes=self._window.limit_bytes)
        connection = await open_connection(
            self._address, "consume", member.topic, member.subscription, hello=hello, history=member.history
        )
        self._backoff.reset()
        try:
            await race(self._send(connection), self._receive(connection))
        finally:
            self._attachments.clear()
            self._detaching.clear()
            for segment in self._local_segments():
                segment.on_connection_lost()
                self._receive_queue.check_releasable(segment)
            self._on_change()
            await connection.close()

    async def _send(self, connection: Connection) -> None:
        while True:
            self._wake.clear()
            for segment in list(self._attachments.values()):
                if self._is_stale_attachment(segment):
                    self._detaching.add(segment.key)
                    await connection.send(Detach(segment_id=segment.segment_id, bucket=segment.key.bucket))
            for segment in self._local_segments():
                await self._sync_segment(connection, segment)
            if self._window.update(self._receive_queue.buffered_bytes):
                await connection.send(Window(limit_bytes=self._window.limit_bytes))
            # After a pause, send at once: a blocking handler would delay a timer by a whole message.
            next_send_at = monotonic() + ACK_DELAY_SECONDS
            await self._wake.wait()
            await asyncio.sleep(next_send_at - monotonic())

    def _is_stale_attachment(self, segment: OwnedSegment) -> bool:
        """Return whether the segment moved to another node since it was attached, even if it moved back."""
        return (
            self._is_attached(segment) and self._is_owned(segment) and not self._accepts_deliveries(segment)
        )

    def _is_attached(self, segment: OwnedSegment) -> bool:
        return self._attachments.get(segment.key) is segment and segment.key not in self._detaching

    def _is_owned(self, segment: OwnedSegment) -> bool:
        return self._receive_queue.owned.get(segment.key) is segment

    def _serves(self, segment: OwnedSegment) -> bool:
        """Return whether this fetcher still serves the segment. Assignments can change during any send."""
        return self._is_owned(segment) and self._is_local(segment) and not segment.suspended

    async def _sync_segment(self, connection: Connection, segment: OwnedSegment) -> None:
        while self._serves(segment) and (ack := segment.next_ack()) is not None:
            await connection.send(ack)
        if not self._serves(segment):
            return
        segment_id, bucket = segment.key
        if segment.has_gap and segment.attached and not segment.detaching:
            segment.detaching = True
            await connection.send(Detach(segment_id=segment_id, bucket=bucket))
        elif not (segment.releasing or segment.attached or self._attachments.get(segment.key) is segment):
            await self._attach(connection, segment)
        elif (
            segment.attached
            and not segment.has_gap
            and (permits := segment.take_permits(self._prefetch_limit(connection)))
        ):
            await connection.send(Flow(segment_id=segment_id, permits=permits, bucket=bucket))

    def _prefetch_limit(self, connection: Connection) -> int:
        return self._prefetch.within(connection.welcome.permits)

    async def _attach(self, connection: Connection, segment: OwnedSegment) -> None:
        segment.attached = True
        self._attachments[segment.key] = segment
        self._detaching.discard(segment.key)  # A pending detach belongs to an earlier generation.
        permits = segment.initial_permits(self._prefetch_limit(connection))
        segment_id, bucket = segment.key
        if self._membership.history.timeline_changed and segment.attach_position is None:
            # A rollback may have lost confirmed acknowledgements, although it kept their messages.
            await connection.send(
                Ack(
                    segment_id=segment_id,
                    generation=segment.generation,
                    position=segment.durable,
                    bucket=bucket,
                )
            )
        await connection.send(
            Attach(
                segment_id=segment_id,
                generation=segment.generation,
                permits=permits,
                bucket=bucket,
                position=segment.attach_position,
            )
        )

    async def _receive(self, connection: Connection) -> None:
        while True:
            frame = await connection.receive()
            if isinstance(frame, Delivery):
                self._on_delivery(frame)
            elif isinstance(frame, ErrorFrame):
                self._on_error(frame)
            elif isinstance(frame, Acked | Detached | Skipped | EndOfSegment):
                self._on_progress(frame)
            # Any frame can require a reply. For example, a delivery of only duplicates frees permits without
            # the application receiving anything.
            self.wake()
            self._on_change()

    def _on_delivery(self, delivery: Delivery) -> None:
        self._window.on_delivery(delivery.batch)
        segment = self._receive_queue.owned.get(BucketKey(delivery.segment_id, delivery.bucket))
        if segment is not None and self._accepts_deliveries(segment):
            self._receive_queue.deliver(delivery)

    def _on_progress(self, frame: Acked | Detached | Skipped | EndOfSegment) -> None:
        key = BucketKey(frame.segment_id, frame.bucket)
        segment = self._receive_queue.owned.get(key)
        accepted = segment is not None and self._accepts_deliveries(segment)
        if isinstance(frame, Detached):
            self._end_attachment(key, frame.generation)
        if segment is None or frame.generation != segment.generation:
            return  # A newer assignment overtook this frame.
        match frame:
            case Acked():
                segment.on_acked(frame)
            case Detached() if accepted:
                segment.end_attachment()
            case Skipped() if accepted:
                segment.skip_to(frame.position)
            case EndOfSegment() if accepted:
                segment.end_at(frame.end_offset)
        self._receive_queue.check_releasable(segment)

    def _end_attachment(self, key: BucketKey, generation: int) -> None:
        attached = self._attachments.get(key)
        if attached is not None and attached.generation == generation:
            del self._attachments[key]
            self._detaching.discard(key)

    def _on_error(self, frame: ErrorFrame) -> None:
        error = error_from_frame(frame)
        if isinstance(error, SessionSuperseded):
            self._receive_queue.discard_all()
            raise error
        key = None if frame.segment_id is None else BucketKey(frame.segment_id, frame.bucket)
        segment = None if key is None else self._receive_queue.owned.get(key)
        if segment is None or frame.generation not in (None, segment.generation):
            # Errors about an earlier generation are normal during a handover.
            level = logging.INFO if key is None else logging.DEBUG
            logger.log(level, "consumer %s: %s", self._consumer, error)
        elif isinstance(error, GenerationSuperseded) and error.generation >= segment.generation:
            # The segment has a new owner. Stop delivering now, before the assignment arrives.
            self._receive_queue.discard(segment.key)
        elif self._is_local(segment):  # Ignore errors from the segment's previous node.
            level = logging.INFO if isinstance(error, SegmentNotOwned) else logging.WARNING
            logger.log(level, "consumer %s, segment %s: %s", self._consumer, segment.segment_id, error)
            segment.suspend()
            asyncio.get_running_loop().call_later(RETRY_SECONDS, self._resume, segment)

    def _resume(self, segment: OwnedSegment) -> None:
        segment.suspended = False
        self.wake()
