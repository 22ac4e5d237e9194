"""Claim and deliver the messages of a QUEUE subscription.

The consumers of a segment on this node take turns. The first waits for messages, claims a chunk and moves
to the back of the queue. This is fair, and it needs one query however many consumers are waiting.
"""

import asyncio
import logging
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from time import monotonic
from typing import Any, NamedTuple

from django.conf import settings

from scalable.api.ws.core.send_queue import ExpiringFrame
from scalable.api.ws.core.send_window import SendWindow
from scalable.domain.errors import TooManyRequests
from scalable.domain.names import TopicName
from scalable.metadata.subscriptions.subscriptions import SubscriptionRecord
from scalable.node.notifier import notifier, queue_key, segment_key, subscription_key
from scalable.node.runtime import node
from scalable.node.sampling.sampler import sampler
from scalable.services.messaging import queues
from scalable.storage.base import ClaimedBatch, ClaimedRange, ClaimResult
from scalable.wire.frames import DeliveredRange, QueueDelivery, encode_queue_delivery

logger = logging.getLogger(__name__)

ACKNOWLEDGED = "acknowledged"
COALESCING_SECONDS = 0.005
RECHECKS_PER_SECOND = 100
"""The node's budget for polling idle segments."""
CHUNK_ALONE = 500
CHUNK_SHARED = 50
"""The most messages claimed per turn when the segment has several consumers on this node."""
PAGE_BYTES = 1024 * 1024
MAX_LEASE_FRACTION = 1 / 2
"""The fraction of a lease that may pass before delivery. The client's timer only starts on receipt."""


class Turn:
    """Permission to claim once. The reader stores the outcome in `result`."""

    def __init__(self, max_messages: int) -> None:
        self.max_messages = max_messages
        self.result: ClaimResult | None = None


class DispatchQueue:
    """Gives this node's consumers of one segment and subscription their turns."""

    def __init__(
        self, subscription: SubscriptionRecord, segment_id: int, *, resync_seconds: Callable[[], float]
    ) -> None:
        self.members = 0
        self._resync_seconds = resync_seconds
        self._watching = ExitStack()
        self._watch = self._watching.enter_context(
            notifier.watch(
                segment_key(subscription.incarnation, segment_id),
                queue_key(subscription.subscription_id, segment_id),
                subscription_key(subscription.subscription_id),  # Fires after a seek.
            )
        )
        self._turn_lock = asyncio.Lock()
        self._empty = self._at_end = False
        self._due_at: float | None = None
        self._queried_at = 0.0

    def close(self) -> None:
        self._watching.close()

    def acknowledged(self) -> None:
        """Trigger a drain check if all messages have been delivered."""
        if self._at_end:
            self._watch.notify(ACKNOWLEDGED)

    @asynccontextmanager
    async def turn(self) -> AsyncIterator[Turn]:
        """Wait until the caller is first in the queue and messages may be available."""
        async with self._turn_lock:
            await self._wait_for_work()
            turn = Turn(CHUNK_ALONE if self.members == 1 else CHUNK_SHARED)
            self._queried_at = _now()
            self._watch.clear()
            self._empty = False  # If this turn fails, the next one must query again.
            yield turn
            if turn.result is not None:
                self._record_result(turn.result)

    async def _wait_for_work(self) -> None:
        if not self._empty:
            return
        await self._watch.wait(self._pause_seconds())
        self._empty = False  # Keep the notification for the next reader in case this one is cancelled.
        await asyncio.sleep(self._queried_at + COALESCING_SECONDS - _now())

    def _pause_seconds(self) -> float:
        resync_seconds = self._resync_seconds()
        return (
            resync_seconds if self._due_at is None else min(resync_seconds, max(0.0, self._due_at - _now()))
        )

    def _record_result(self, result: ClaimResult) -> None:
        self._empty, self._at_end = not result.batches, result.at_end
        self._due_at = None if result.next_due_seconds is None else _now() + result.next_due_seconds


class DispatchQueues:
    """This node's dispatch queues, keyed by subscription and segment."""

    def __init__(self) -> None:
        self._queues: dict[tuple[int, int], DispatchQueue] = {}

    def resync_seconds(self) -> float:
        """Return the polling interval for idle segments, which grows with their number."""
        return max(float(settings.SCALABLE_WATCH_RESYNC_SECONDS), len(self._queues) / RECHECKS_PER_SECOND)

    def acknowledged(self, subscription: SubscriptionRecord, segment_id: int) -> None:
        """Report an acknowledgement to the segment's dispatch queue, if it has one."""
        queue = self._queues.get((subscription.subscription_id, segment_id))
        if queue is not None:
            queue.acknowledged()

    @contextmanager
    def join(self, subscription: SubscriptionRecord, segment_id: int) -> Iterator[DispatchQueue]:
        """Join a segment's dispatch queue, which exists for as long as it has members."""
        key = (subscription.subscription_id, segment_id)
        queue = self._queues.get(key)
        if queue is None:
            queue = DispatchQueue(subscription, segment_id, resync_seconds=self.resync_seconds)
            self._queues[key] = queue
        queue.members += 1
        try:
            yield queue
        finally:
            queue.members -= 1
            if not queue.members:
                del self._queues[key]
                queue.close()


def _now() -> float:
    return asyncio.get_running_loop().time()


dispatch_queues = DispatchQueues()


class PageLimiter:
    """Limits how many claimed pages the readers of one socket hold in memory.

    `asyncio.Semaphore` reports itself locked while it has waiters, which would starve the non-blocking
    `take`. An `asyncio.Event` would wake thousands of readers for each free page.
    """

    def __init__(self, limit: int) -> None:
        self._free = limit
        self._waiting: deque[asyncio.Future[None]] = deque()

    def take(self) -> bool:
        """Reserve a page without waiting. Return False if none is free."""
        if self._free == 0:
            return False
        self._free -= 1
        return True

    def put_back(self) -> None:
        self._free += 1
        self._wake_next()

    async def wait(self) -> None:
        """Wait until a page is free, without reserving it."""
        enqueue = self._waiting.append
        while self._free == 0:
            woken = asyncio.get_running_loop().create_future()
            enqueue(woken)
            await woken
            enqueue = self._waiting.appendleft  # Stay first if another reader took the page.

    def _wake_next(self) -> None:
        """Wake waiters one by one until the free pages are taken. A woken reader may not get a turn."""
        while self._free and self._waiting:
            woken = self._waiting.popleft()
            if not woken.done():
                woken.set_result(None)
                asyncio.get_running_loop().call_soon(self._wake_next)
                return


@dataclass(frozen=True, slots=True)
class QueueContext:
    """State shared by the readers of one socket."""

    topic: TopicName
    subscription: SubscriptionRecord
    consumer: str
    pages: PageLimiter
    window: SendWindow
    deliver: Callable[[ExpiringFrame], Awaitable[None]]


class QueueReader:
    """Delivers one segment to one consumer. `session` uniquely identifies this reader's claims."""

    def __init__(self, context: QueueContext, *, segment_id: int, session: str, lease_seconds: float) -> None:
        self.segment_id = segment_id
        self.session = session
        self.lease_seconds = lease_seconds
        self.permits = 0
        self._may_hold = False
        """Whether a claim has returned messages, or has failed with an unknown outcome."""
        self.task: asyncio.Task[None] | None = None
        self._context = context
        self._permitted = asyncio.Event()
        self._returning: set[asyncio.Task[None]] = set()

    def grant(self, permits: int) -> None:
        self.permits += permits
        if self.permits > 0:
            self._permitted.set()

    async def run(self) -> None:
        """Deliver until the segment is drained.

        Raises SegmentNotFound, SubscriptionNotFound, TopicDeleted.
        """
        with dispatch_queues.join(self._context.subscription, self.segment_id) as queue:
            while not await self._take_turn(queue):
                pass

    async def _take_turn(self, queue: DispatchQueue) -> bool:
        """Claim and deliver one chunk. Return True if the segment is drained."""
        await self._wait_for_permits()
        await self._context.window.wait_until_open()
        pages, claimed = self._context.pages, None
        async with queue.turn() as turn:
            # Do not wait for a page during the turn: a slow consumer would block the others.
            if self._context.window.is_open and pages.take():
                try:
                    await self._wait_for_returns()
                    claimed = await self._claim(turn)
                    turn.result = claimed.result
                except BaseException:
                    pages.put_back()
                    raise
        if claimed is None:
            await pages.wait()
            return False
        try:
            await self._deliver_all(claimed)
        finally:
            pages.put_back()
        return claimed.result.drained

    async def return_claims(self, *, count_delivery: bool = True) -> None:
        """Return all claims of this reader. Call this after `run` has ended."""
        if not self._may_hold:
            return  # Skip the query: a socket can have thousands of idle segments.
        await self._wait_for_returns()
        await node.call(
            queues.release,
            subscription=self._context.subscription,
            segment_id=self.segment_id,
            session=self.session,
            ranges=None,
            count_delivery=count_delivery,
        )

    async def _wait_for_permits(self) -> None:
        while self.permits <= 0:
            self._permitted.clear()
            await self._permitted.wait()

    async def _claim(self, turn: Turn) -> "_Claimed":
        while True:
            claiming = asyncio.ensure_future(self._call_claim(min(self.permits, turn.max_messages)))
            try:
                return await asyncio.shield(claiming)
            except TooManyRequests as error:
                await asyncio.sleep(error.retry_after_seconds)
            except asyncio.CancelledError:
                # The thread cannot be cancelled. Wait for its claim so that the clean-up returns it.
                await _wait_uninterrupted(claiming)
                raise

    async def _call_claim(self, max_messages: int) -> "_Claimed":
        held_before, self._may_hold = self._may_hold, True
        try:
            claimed = await node.call(
                _claim_now,
                topic=self._context.topic,
                subscription=self._context.subscription,
                segment_id=self.segment_id,
                consumer=self._context.consumer,
                session=self.session,
                max_messages=max_messages,
                max_bytes=PAGE_BYTES,
                lease_seconds=self.lease_seconds,
            )
        except TooManyRequests:  # The call never started.
            self._may_hold = held_before
            raise
        self._may_hold = held_before or bool(claimed.result.batches)
        return claimed

    async def _deliver_all(self, claimed: "_Claimed") -> None:
        """Deliver the batches before their deadline. After a long pause, another consumer may hold them."""
        deadline = claimed.at + self.lease_seconds * MAX_LEASE_FRACTION
        unsent: list[ClaimedRange] = []
        for batch in claimed.result.batches:
            if monotonic() < deadline and self._context.window.is_open:
                await self._deliver(batch, claimed, deadline)
            else:
                unsent += batch.ranges
        if unsent:
            await self._return_ranges(unsent)

    async def _return_ranges(self, ranges: Sequence[ClaimedRange]) -> None:
        await node.call(
            queues.release,
            subscription=self._context.subscription,
            segment_id=self.segment_id,
            session=self.session,
            ranges=[(each.first, each.end) for each in ranges],
            count_delivery=False,
        )

    def _on_send_expired(self, batch: ClaimedBatch, count: int, ends_at: float) -> None:
        """Return the claims of messages that missed their send deadline, and refund their permits.

        An expired claim is not returned, because this reader may have claimed the same messages again.
        """
        if monotonic() < ends_at:
            returning = asyncio.create_task(self._return_ranges(batch.ranges))
            self._returning.add(returning)
            returning.add_done_callback(self._returned)
        self._context.window.on_discarded(batch.payload)
        self.grant(count)

    def _returned(self, returning: asyncio.Task[None]) -> None:
        self._returning.discard(returning)
        if not returning.cancelled() and returning.exception() is not None:
            logger.info(
                "Could not return unsent messages. Their claims will expire: %r", returning.exception()
            )

    async def _wait_for_returns(self) -> None:
        """Wait for pending returns, which would otherwise undo a new claim of the same messages."""
        while pending := [each for each in self._returning if not each.done()]:
            await asyncio.wait(pending)

    async def _deliver(self, batch: ClaimedBatch, claimed: "_Claimed", deadline: float) -> None:
        ranges = tuple(DeliveredRange(*each) for each in batch.ranges)
        count = sum(each.end - each.first for each in ranges)
        self.permits -= count
        delivery = QueueDelivery(
            self.segment_id, claimed.result.incarnation, batch.base_offset, ranges, batch.payload
        )
        on_late = partial(self._on_send_expired, batch, count, claimed.at + self.lease_seconds)
        self._context.window.on_delivery(batch.payload)
        try:
            await self._context.deliver(ExpiringFrame(encode_queue_delivery(delivery), deadline, on_late))
        except asyncio.CancelledError:
            self._context.window.on_discarded(batch.payload)
            raise
        sampler.count_out(
            self._context.topic,
            self._context.subscription.incarnation,
            self.segment_id,
            messages=count,
            size=len(batch.payload),
        )


class _Claimed(NamedTuple):
    """A claim result and the monotonic time at which its query started."""

    at: float
    result: ClaimResult


def _claim_now(**arguments: Any) -> _Claimed:
    return _Claimed(monotonic(), queues.claim(**arguments))


async def _wait_uninterrupted(work: asyncio.Future[_Claimed]) -> None:
    """Wait until `work` is done, ignoring its errors and any cancellation of the caller."""
    while not work.done():
        with suppress(Exception, asyncio.CancelledError):
            await asyncio.shield(work)
