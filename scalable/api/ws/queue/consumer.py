"""The queue endpoint: distributes messages among the consumers of a QUEUE subscription.

Any node can serve any segment. A delivered message stays claimed in the database until it is acknowledged,
it is returned or the claim expires. A disconnect returns all of the consumer's claims.
"""

import asyncio
import uuid
from collections.abc import Awaitable
from functools import partial

from django.conf import settings

from scalable.api.core.errors import internal_error
from scalable.api.ws.core.ack_batch import AckBatch, Range, merge_ranges
from scalable.api.ws.core.concurrency import run_limited
from scalable.api.ws.core.consumer import TopicSocket
from scalable.api.ws.core.send_queue import HEADROOM_FRAMES, SendQueue
from scalable.api.ws.core.send_window import SendWindow
from scalable.api.ws.queue.dispatcher import PageLimiter, QueueContext, QueueReader, dispatch_queues
from scalable.domain.access import Permission
from scalable.domain.errors import (
    FrameInvalid,
    PermitsExceeded,
    ScalableError,
    SubscriptionNotFound,
    TopicDeleted,
)
from scalable.domain.names import validate_part
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.metadata.subscriptions.subscriptions import SubscriptionRecord
from scalable.node.notifier import notifier, subscription_key
from scalable.node.runtime import node
from scalable.services.messaging import queues
from scalable.services.subscriptions import lifecycle as subscriptions
from scalable.wire.frames import (
    MAX_ATTACHED,
    MAX_RANGES,
    Detached,
    Frame,
    Hello,
    NegativeAck,
    QueueAck,
    QueueAcked,
    QueueAttach,
    QueueClientFrame,
    QueueDetach,
    QueueFlow,
    Renew,
    Renewed,
    SegmentDone,
    SegmentReopened,
    Window,
    decoder,
)

BATCH_DELAY_SECONDS = 0.003
RECHECK_SECONDS = 30.0
GOING_AWAY, SERVICE_RESTART = 1001, 1012
MAX_PAGES = 4
MAX_WAITING_RANGES = 100_000
"""At this many unwritten ranges the socket flushes before it reads another frame."""


class QueueSocket(TopicSocket):
    """One consumer of a QUEUE subscription."""

    permission = Permission.CONSUME
    frames = decoder(QueueClientFrame)
    subscription: SubscriptionRecord

    def __init__(self) -> None:
        super().__init__()
        self._readers: dict[int, QueueReader] = {}
        self._leaving: set[QueueReader] = set()
        self._done: set[int] = set()
        self._ack_batches: dict[tuple[int, QueueReader | None], AckBatch] = {}
        self._has_pending = asyncio.Event()
        self._writing = asyncio.Lock()
        self._writer: asyncio.Task[None] | None = None
        self._waiting_ranges = 0
        self._session = uuid.uuid4().hex
        self._attachments = 0
        self._window = SendWindow()
        self._context: QueueContext | None = None
        self._node_stopping = False

    def make_send_queue(self) -> SendQueue:
        return SendQueue(max_frames=64, headroom=HEADROOM_FRAMES)

    async def opened(self, hello: Hello) -> None:
        consumer = validate_part(hello.consumer or "", "consumer")
        self.subscription = await node.call(
            subscriptions.find_subscription,
            name=self.topic,
            subscription=self.scope["url_route"]["kwargs"]["subscription"],
            kind=SubscriptionType.QUEUE,
            incarnation=hello.incarnation,
            subscription_id=hello.joined_subscription_id,
        )
        self._window.set_limit(hello.window_bytes)
        self._context = QueueContext(
            topic=self.topic,
            subscription=self.subscription,
            consumer=consumer,
            pages=PageLimiter(MAX_PAGES),
            window=self._window,
            deliver=self.push_when_ready,
        )
        await node.presence.add(
            self,
            name=consumer,
            incarnation=self.subscription.incarnation,
            subscription_id=self.subscription.subscription_id,
        )
        self.follow(self.subscription.incarnation)
        self.spawn(self._watch_subscription())
        self._writer = self.spawn_detached(self._flush_loop())
        self.welcome(
            permits=settings.SCALABLE_CONSUME_MAX_PERMITS,
            ack_timeout_ms=_default_timeout_ms(),
            incarnation=self.subscription.incarnation,
            subscription_id=self.subscription.subscription_id,
        )

    async def frame_received(self, frame: Frame) -> None:
        if self._waiting_ranges >= MAX_WAITING_RANGES:
            await self._flush()
        match frame:
            case QueueAttach():
                self._attach(frame)
            case QueueFlow():
                reader = self._readers.get(frame.segment_id)
                if reader is not None:  # The segment may have been detached while the frame was in flight.
                    self._grant(reader, frame.permits)
            case Window():
                self._window.set_limit(frame.limit_bytes)
            case QueueDetach():
                self._detach(frame.segment_id)
            case QueueAck():
                self._pending_batch(frame.segment_id, frame.ranges).acknowledge(frame)
            case NegativeAck():
                self._pending_batch(frame.segment_id, frame.ranges).return_claims(frame)
            case Renew():
                self._pending_batch(frame.segment_id, frame.ranges).renew(frame)

    async def disconnect(self, code: int) -> None:
        """Detect a node shutdown, which must not increase delivery counts."""
        self._node_stopping = code in {GOING_AWAY, SERVICE_RESTART}

    async def closed(self) -> None:
        """Return the consumer's remaining claims. If this fails, they expire on their own."""
        await self._flush()  # Flush first, or acknowledged messages would be redelivered.
        if self._writer is not None:
            self._writer.cancel()
        readers = [*self._readers.values(), *self._leaving]
        counted = not self._node_stopping
        await run_limited(partial(reader.return_claims, count_delivery=counted) for reader in readers)

    def _attach(self, frame: QueueAttach) -> None:
        if self._context is None:
            raise FrameInvalid(problem="the socket is not open")
        self._remove_reader(frame.segment_id)
        if len(self._readers) >= MAX_ATTACHED:
            raise PermitsExceeded(limit=MAX_ATTACHED)
        self._attachments += 1
        timeout_ms = frame.ack_timeout_ms or _default_timeout_ms()
        reader = QueueReader(
            self._context,
            segment_id=frame.segment_id,
            session=f"{self._session}-{self._attachments}",
            lease_seconds=timeout_ms / 1_000,
        )
        self._grant(reader, frame.permits)
        self._done.discard(frame.segment_id)
        self._readers[frame.segment_id] = reader
        reader.task = self.spawn(self._read(reader))

    def _grant(self, reader: QueueReader, permits: int) -> None:
        if reader.permits + permits > settings.SCALABLE_CONSUME_MAX_PERMITS:
            raise PermitsExceeded(limit=settings.SCALABLE_CONSUME_MAX_PERMITS)
        reader.grant(permits)

    def _detach(self, segment_id: int) -> None:
        if not self._remove_reader(segment_id, confirm=True):
            self.push(Detached(segment_id=segment_id))

    def _remove_reader(self, segment_id: int, *, confirm: bool = False) -> bool:
        reader = self._readers.pop(segment_id, None)
        if reader is None:
            return False
        self._leaving.add(reader)
        self.spawn(self._close_reader(reader, confirm=confirm))
        return True

    async def _close_reader(self, reader: QueueReader, *, confirm: bool) -> None:
        if reader.task is not None:
            reader.task.cancel()
            await asyncio.wait([reader.task])
        # Finish writing pending acknowledgements before returning the remaining claims.
        await asyncio.shield(self.spawn_detached(self._flush()))
        await reader.return_claims()
        self._leaving.discard(reader)
        if confirm:
            self.push(Detached(segment_id=reader.segment_id))

    async def _read(self, reader: QueueReader) -> None:
        try:
            if await self._run_unless_deleted(reader.run()):
                await self._finish(reader)
        except ScalableError as error:
            self.send_error(error, segment_id=reader.segment_id)
            if self._readers.get(reader.segment_id) is reader:
                self._detach(reader.segment_id)

    async def _run_unless_deleted(self, work: Awaitable[None]) -> bool:
        """Await `work` and return True. If the topic or subscription was deleted, close and return False."""
        try:
            await work
        except TopicDeleted:
            self.end_with_topic()
        except SubscriptionNotFound as error:
            self.fail(error)
        else:
            return True
        return False

    async def _finish(self, reader: QueueReader) -> None:
        """Report a drained segment to the client and to the other consumers."""
        if self._readers.get(reader.segment_id) is reader:
            del self._readers[reader.segment_id]
            self._done.add(reader.segment_id)
            self.push(SegmentDone(segment_id=reader.segment_id))
            await node.call(
                queues.publish_drained, subscription=self.subscription, segment_id=reader.segment_id
            )

    async def _watch_subscription(self) -> None:
        await self._run_unless_deleted(self._report_reopened())

    async def _report_reopened(self) -> None:
        """Notify the client when a seek reopens a drained segment."""
        with notifier.watch(subscription_key(self.subscription.subscription_id)) as watch:
            while True:
                reopened = await node.call(
                    queues.reopened,
                    topic=self.topic,
                    subscription=self.subscription,
                    segment_ids=sorted(self._done),
                )
                for segment_id in reopened:
                    self._done.discard(segment_id)
                    self.push(SegmentReopened(segment_id=segment_id))
                await watch.wait(RECHECK_SECONDS)

    def _pending_batch(self, segment_id: int, ranges: list[Range]) -> AckBatch:
        if any(first >= end for first, end in ranges):
            raise FrameInvalid(problem="the end of a range must be greater than its start")
        self._waiting_ranges += len(ranges)
        self._has_pending.set()
        return self._ack_batches.setdefault((segment_id, self._readers.get(segment_id)), AckBatch())

    async def _flush_loop(self) -> None:
        while True:
            await self._has_pending.wait()
            await asyncio.sleep(BATCH_DELAY_SECONDS)
            await self._flush()

    async def _flush(self) -> None:
        async with self._writing:
            self._has_pending.clear()
            acks, self._ack_batches = self._ack_batches, {}
            self._waiting_ranges = 0
            writes = (partial(self._write, *key, each) for key, each in acks.items())
            for failure in await run_limited(writes):
                raise failure

    async def _write(self, segment_id: int, reader: QueueReader | None, acks: AckBatch) -> None:
        for incarnation, ranges in acks.acknowledged.items():
            await self._report_errors(
                segment_id, self._acknowledge(segment_id, incarnation, merge_ranges(ranges))
            )
        if reader is None:  # The claims were already returned, or the segment is drained.
            for renewals in acks.renewals.values():
                self._confirm_renewals(renewals, complete=False)
            return
        for (delay_ms, counted), ranges in acks.returned.items():
            await self._report_errors(segment_id, self._return_claims(reader, ranges, delay_ms, counted))
        for attempt, renewals in acks.renewals.items():
            await self._report_errors(segment_id, self._renew(reader, renewals, attempt=attempt))

    async def _report_errors(self, segment_id: int, writing: Awaitable[None]) -> None:
        try:
            await writing
        except ScalableError as error:
            self.send_error(error, segment_id=segment_id)
        except Exception as error:
            self.send_error(internal_error(error), segment_id=segment_id)

    async def _acknowledge(self, segment_id: int, incarnation: int, ranges: list[Range]) -> None:
        await node.call(
            queues.acknowledge,
            subscription=self.subscription,
            segment_id=segment_id,
            incarnation=incarnation,
            ranges=ranges,
        )
        dispatch_queues.acknowledged(self.subscription, segment_id)
        for start in range(0, len(ranges), MAX_RANGES):
            page = ranges[start : start + MAX_RANGES]
            self.push(QueueAcked(segment_id=segment_id, incarnation=incarnation, ranges=page))

    async def _return_claims(
        self, reader: QueueReader, ranges: list[Range], delay_ms: int, count_delivery: bool
    ) -> None:
        await node.call(
            queues.release,
            subscription=self.subscription,
            segment_id=reader.segment_id,
            session=reader.session,
            ranges=merge_ranges(ranges),
            delay_seconds=delay_ms / 1_000,
            count_delivery=count_delivery,
        )

    async def _renew(self, reader: QueueReader, renewals: list[Renew], *, attempt: bool) -> None:
        ranges = merge_ranges(each for frame in renewals for each in frame.ranges)
        held = await node.call(
            queues.renew,
            subscription=self.subscription,
            segment_id=reader.segment_id,
            session=reader.session,
            ranges=ranges,
            lease_seconds=reader.lease_seconds,
            attempt=attempt,
        )
        self._confirm_renewals(renewals, complete=held == sum(end - first for first, end in ranges))

    def _confirm_renewals(self, renewals: list[Renew], *, complete: bool) -> None:
        for frame in renewals:
            if frame.request_id:
                self.push(
                    Renewed(segment_id=frame.segment_id, request_id=frame.request_id, complete=complete)
                )


def _default_timeout_ms() -> int:
    return round(settings.SCALABLE_QUEUE_ACK_TIMEOUT_SECONDS * 1_000)
