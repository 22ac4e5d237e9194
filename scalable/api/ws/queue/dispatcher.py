"""Delivers one segment's messages to one consumer of a QUEUE subscription, as long as it has permits.

Where the consumers of one segment on this node queue up for its next messages.

Whoever stands first waits for something to be there and claims a small part of it, then goes to the end of
the line: consumers get their turns fairly, and however many wait, the data plane is asked once.

How many claims the readers of one socket may hold in memory at once.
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

from scalable.api.ws.core.send_queue import Perishable
from scalable.domain.errors import TooManyRequests
from scalable.domain.names import TopicName
from scalable.metadata.subscriptions.subscriptions import SubscriptionRecord
from scalable.node.notifier import notifier, queue_key, segment_key, subscription_key
from scalable.node.runtime import node
from scalable.node.sampling.sampler import sampler
from scalable.services.messaging import queues
from scalable.storage.base import ClaimedBatch, ClaimedRange, ClaimResult
from scalable.wire.frames.control import DeliveredRange, QueueDelivery, encode_queue_delivery

ACKNOWLEDGED = "acknowledged"
COALESCING_SECONDS = 0.005
RECHECKS_PER_SECOND = 100
"""Of segments that a node was told nothing about: with more than a few hundred each is asked more seldom."""
CHUNK_ALONE = 500
CHUNK_SHARED = 50
"""How many messages one turn may claim, depending on whether others on this node want some."""


class Turn:
    """The right to claim once; `result` is what came of it."""

    def __init__(self, max_messages: int) -> None:
        self.max_messages = max_messages
        self.result: ClaimResult | None = None


class SegmentGate:
    """One segment of one subscription, for as long as any consumer on this node has it attached."""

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
                subscription_key(subscription.subscription_id),  # it was sought, in any segment
            )
        )
        self._first = asyncio.Lock()
        self._empty = self._at_end = False
        self._due_at: float | None = None
        self._asked_at = 0.0

    def close(self) -> None:
        """Hear no more of the segment."""
        self._watching.close()

    def acknowledged(self) -> None:
        """Look whether the segment is drained, if all of it was handed out."""
        if self._at_end:
            self._watch.notify(ACKNOWLEDGED)

    @asynccontextmanager
    async def turn(self) -> AsyncIterator[Turn]:
        """Wait in line, then for something to claim; put the outcome into the turn's `result`."""
        async with self._first:
            await self._wait_for_work()
            turn = Turn(CHUNK_ALONE if self.members == 1 else CHUNK_SHARED)
            self._asked_at = _now()
            self._watch.forget()
            self._empty = False  # whatever happens in the turn, the next one asks again
            yield turn
            if turn.result is not None:
                self._note(turn.result)

    async def _wait_for_work(self) -> None:
        if not self._empty:
            return
        await self._watch.wait(self._pause_seconds())
        self._empty = False  # what woke this one wakes nobody else, should its turn be cancelled
        await asyncio.sleep(self._asked_at + COALESCING_SECONDS - _now())

    def _pause_seconds(self) -> float:
        resync_seconds = self._resync_seconds()
        return (
            resync_seconds if self._due_at is None else min(resync_seconds, max(0.0, self._due_at - _now()))
        )

    def _note(self, result: ClaimResult) -> None:
        self._empty, self._at_end = not result.batches, result.at_end
        self._due_at = None if result.next_due_seconds is None else _now() + result.next_due_seconds


class Gates:
    """The gates of this process."""

    def __init__(self) -> None:
        self._gates: dict[tuple[int, int], SegmentGate] = {}

    def resync_seconds(self) -> float:
        """How long a segment of which nothing is heard is left alone; longer, the more of them there are."""
        return max(float(settings.SCALABLE_WATCH_RESYNC_SECONDS), len(self._gates) / RECHECKS_PER_SECOND)

    def acknowledged(self, subscription: SubscriptionRecord, segment_id: int) -> None:
        """Tell the gate, if this node has one, that messages of the segment were acknowledged."""
        gate = self._gates.get((subscription.subscription_id, segment_id))
        if gate is not None:
            gate.acknowledged()

    @contextmanager
    def join(self, subscription: SubscriptionRecord, segment_id: int) -> Iterator[SegmentGate]:
        """Stand at a segment's gate; the first to come opens it, the last to leave closes it."""
        key = (subscription.subscription_id, segment_id)
        gate = self._gates.get(key)
        if gate is None:
            gate = SegmentGate(subscription, segment_id, resync_seconds=self.resync_seconds)
            self._gates[key] = gate
        gate.members += 1
        try:
            yield gate
        finally:
            gate.members -= 1
            if not gate.members:
                del self._gates[key]
                gate.close()


def _now() -> float:
    return asyncio.get_running_loop().time()


gates = Gates()


class Pages:
    """A bound that readers take from when there is something to claim, and wait for where nothing is left.

    Not a semaphore: it counts those that wait as if they held something, and with many readers in turn before
    it none would ever find a page free. Nor an event, which wakes thousands of readers for each page.
    """

    def __init__(self, limit: int) -> None:
        self._free = limit
        self._waiting: deque[asyncio.Future[None]] = deque()

    def take(self) -> bool:
        """Take a page, if one is free."""
        if self._free == 0:
            return False
        self._free -= 1
        return True

    def put_back(self) -> None:
        """Let another reader have the page."""
        self._free += 1
        self._wake_next()

    async def wait(self) -> None:
        """Wait until a page is free; somebody else may be faster to take it."""
        place = self._waiting.append
        while self._free == 0:
            woken = asyncio.get_running_loop().create_future()
            place(woken)
            await woken
            place = self._waiting.appendleft  # who was overtaken stays the first

    def _wake_next(self) -> None:
        """Wake who waits longest, and the next one if that one leaves the page: it may have no turn."""
        while self._free and self._waiting:
            woken = self._waiting.popleft()
            if not woken.done():
                woken.set_result(None)
                asyncio.get_running_loop().call_soon(self._wake_next)
                return


logger = logging.getLogger(__name__)

PAGE_BYTES = 1024 * 1024
MOST_OF_A_LEASE = 1 / 2
"""How much of a claim's time may pass before the message leaves; the client counts from when it comes."""


@dataclass(frozen=True, slots=True)
class QueueContext:
    """What all readers of a socket share; `pages` bounds how many claims they hold in memory at once."""

    topic: TopicName
    subscription: SubscriptionRecord
    consumer: str
    pages: Pages
    deliver: Callable[[Perishable], Awaitable[None]]


class QueueReader:
    """One attached segment; `session` names what this attachment claims, and nothing else does."""

    def __init__(self, context: QueueContext, *, segment_id: int, session: str, lease_seconds: float) -> None:
        self.segment_id = segment_id
        self.session = session
        self.lease_seconds = lease_seconds
        self.permits = 0
        self._may_hold = False
        """Whether this attachment ever claimed a message, or may have, for a claim's answer was lost."""
        self.task: asyncio.Task[None] | None = None
        self._context = context
        self._permitted = asyncio.Event()
        self._returning: set[asyncio.Task[None]] = set()

    def grant(self, permits: int) -> None:
        """Allow so many more messages."""
        self.permits += permits
        if self.permits > 0:
            self._permitted.set()

    async def run(self) -> None:
        """Deliver until the segment is drained.

        Raises SegmentNotFound, SubscriptionNotFound, TopicDeleted.
        """
        with gates.join(self._context.subscription, self.segment_id) as gate:
            while not await self._take_turn(gate):
                pass

    async def _take_turn(self, gate: SegmentGate) -> bool:
        """Claim once and deliver it; True when the segment is drained."""
        await self._wait_for_permits()
        pages, claimed = self._context.pages, None
        async with gate.turn() as turn:
            # A consumer that does not take what it has must not stand in the way of those behind it.
            if pages.take():
                try:
                    await self._late_ones_returned()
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

    async def give_back(self, *, count_delivery: bool = True) -> None:
        """Give back whatever this attachment has claimed, if anything; call it when `run` is over."""
        if not self._may_hold:
            return  # of a socket's thousands of segments most may be idle, and others wait for the rest
        await self._late_ones_returned()
        await node.call(
            queues.give_back,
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
                # The thread cannot be stopped: what it claims must be there before it is given back.
                await _ended(claiming)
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
        except TooManyRequests:  # nothing was begun
            self._may_hold = held_before
            raise
        self._may_hold = held_before or bool(claimed.result.batches)
        return claimed

    async def _deliver_all(self, claimed: "_Claimed") -> None:
        """Deliver in time: a node that stood still since it claimed may hold what is others' by now."""
        deadline = claimed.at + self.lease_seconds * MOST_OF_A_LEASE
        for batch in claimed.result.batches:
            if monotonic() < deadline:
                await self._deliver(batch, claimed, deadline)
            else:
                await self._give_back_ranges(batch.ranges)

    async def _give_back_ranges(self, ranges: Sequence[ClaimedRange]) -> None:
        await node.call(
            queues.give_back,
            subscription=self._context.subscription,
            segment_id=self.segment_id,
            session=self.session,
            ranges=[(each.first, each.end) for each in ranges],
            count_delivery=False,
        )

    def _note_late(self, ranges: Sequence[ClaimedRange], count: int, ends_at: float) -> None:
        """These waited too long to be sent: others get them at once, and the permits are for the next ones.

        A claim that has run out may have been followed by another, of this reader too: it is left alone.
        """
        if monotonic() < ends_at:
            returning = asyncio.create_task(self._give_back_ranges(ranges))
            self._returning.add(returning)
            returning.add_done_callback(self._returned)
        self.grant(count)

    def _returned(self, returning: asyncio.Task[None]) -> None:
        self._returning.discard(returning)
        if not returning.cancelled() and returning.exception() is not None:
            logger.info("Late messages rest until their claims run out: %r", returning.exception())

    async def _late_ones_returned(self) -> None:
        """Wait for what is on its way back: after a new claim of the same messages it would undo that."""
        while pending := [each for each in self._returning if not each.done()]:
            await asyncio.wait(pending)

    async def _deliver(self, batch: ClaimedBatch, claimed: "_Claimed", deadline: float) -> None:
        ranges = tuple(DeliveredRange(*each) for each in batch.ranges)
        count = sum(each.end - each.first for each in ranges)
        self.permits -= count
        delivery = QueueDelivery(
            self.segment_id, claimed.result.incarnation, batch.base_offset, ranges, batch.payload
        )
        on_late = partial(self._note_late, batch.ranges, count, claimed.at + self.lease_seconds)
        await self._context.deliver(Perishable(encode_queue_delivery(delivery), deadline, on_late))
        sampler.count_out(
            self._context.topic,
            self._context.subscription.incarnation,
            self.segment_id,
            messages=count,
            size=len(batch.payload),
        )


class _Claimed(NamedTuple):
    """A claim and when it began, by this node's clock: after all waiting, in line or for a thread."""

    at: float
    result: ClaimResult


def _claim_now(**arguments: Any) -> _Claimed:
    return _Claimed(monotonic(), queues.claim(**arguments))


async def _ended(work: asyncio.Future[_Claimed]) -> None:
    """Wait for its end, whichever that is, and however often the one who waits is cancelled."""
    while not work.done():
        with suppress(Exception, asyncio.CancelledError):
            await asyncio.shield(work)
