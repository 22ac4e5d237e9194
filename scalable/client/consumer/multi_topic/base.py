"""A consumer of all topics of a namespace with some properties: what comes is read, what goes is left.

One topic of a multi-topic consumer: subscribed with patience, followed while it is wanted, left well.
"""

from __future__ import annotations

import asyncio
import secrets
import uuid
from abc import abstractmethod
from collections.abc import Callable, Mapping
from contextlib import suppress
from itertools import count
from types import MappingProxyType
from typing import Any, Generic, TypeVar

from scalable.client.connection import (
    Backoff,
    ConnectionLost,
    ServiceAddress,
    Urls,
    least_pause_seconds,
    logger,
)
from scalable.client.consumer.base import MessageKind, Receiver, SharedPrefetch
from scalable.client.consumer.queue.consumer import AsyncQueueConsumer
from scalable.client.consumer.stream.consumer import AsyncStreamConsumer
from scalable.client.watch.namespace import AsyncNamespaceWatch, TopicsChange
from scalable.domain.errors import SessionSuperseded, SubscriptionNotFound
from scalable.domain.names import NamespaceName, TopicName

ReceiverKind = TypeVar("ReceiverKind", bound=Receiver[Any])

RETRY_SECONDS_MIN = 0.1
RETRY_SECONDS_MAX = 30 * 60.0
STABLE_SECONDS = 10.0
"""A consumer that held for so long was a success, and the next retry begins at the shortest wait."""
OPEN_SECONDS = 30.0


class Branch(Generic[ReceiverKind]):
    """Keeps a consumer of one topic open; tries again, at growing intervals, for as long as it is wanted.

    `opened` and `closed` are called with each consumer. What could not be done stands in `trouble`. Once a
    newer consumer of the same name has taken over, `superseded` is called, and nothing is tried again; nor is
    it once the subscription was deleted.
    """

    def __init__(
        self,
        topic: TopicName,
        make: Callable[[], ReceiverKind],
        *,
        gate: asyncio.Semaphore,
        opened: Callable[[Branch[ReceiverKind], ReceiverKind], None],
        closed: Callable[[ReceiverKind], None],
        superseded: Callable[[SessionSuperseded], None],
        before: Branch[ReceiverKind] | None = None,
    ) -> None:
        """Begin at once, or when `before`, which had the same topic, has ended."""
        self.topic = topic
        self.trouble: Exception | None = None
        self.tried = asyncio.Event()
        self._make, self._gate = make, gate
        self._opened, self._closed, self._superseded = opened, closed, superseded
        self._before = before
        self._passing: ReceiverKind | None = None
        """What is being opened or cleared away; if that is interrupted, something of it may be left."""
        self._consumer: ReceiverKind | None = None
        self._backoff = Backoff(first_seconds=2 * RETRY_SECONDS_MIN, limit_seconds=RETRY_SECONDS_MAX)
        self._task = asyncio.create_task(self._run(), name=f"consumer of {topic}")
        self._left: asyncio.Task[None] | None = None

    def leave(self, timeout_seconds: float) -> asyncio.Task[None]:
        """Begin to leave: what was acknowledged is made durable first, within the time-out."""
        if self._left is None:
            self._left = asyncio.create_task(self._leave(timeout_seconds), name=f"leave {self.topic}")
        return self._left

    async def ended(self) -> None:
        """Wait until a branch that was told to leave has left."""
        if self._left is not None:
            await asyncio.wait([self._left])

    async def _run(self) -> None:
        if self._before is not None:
            await self._before.ended()
            self._before = None
        while True:
            try:
                await self._follow()
            except SessionSuperseded as error:
                self._superseded(error)
                return
            except SubscriptionNotFound as error:
                # Another consumer would make again what somebody deleted under this one.
                self.trouble = error
                self.tried.set()
                logger.warning("%s: %s", self.topic, error)
                return
            except Exception as error:
                self.trouble = error
                self.tried.set()
                least_seconds = max(RETRY_SECONDS_MIN, least_pause_seconds(error))
                wait_seconds = max(least_seconds, self._backoff.next_seconds())
                logger.warning("%s: %s; again in %.1f s", self.topic, error, wait_seconds)
                await asyncio.sleep(wait_seconds)

    async def _follow(self) -> None:
        """Read the topic until that fails; raises what ended it."""
        async with self._gate:
            consumer = self._passing = self._make()
            await consumer.start(OPEN_SECONDS)
        self._passing, self._consumer, self.trouble = None, consumer, None
        opened_at = asyncio.get_running_loop().time()
        self._opened(self, consumer)
        self.tried.set()
        error = await consumer._wait_for_failure()
        if asyncio.get_running_loop().time() - opened_at > STABLE_SECONDS:
            self._backoff.reset()
        self._passing = consumer
        await self._close(0.0)
        raise error

    async def _leave(self, timeout_seconds: float) -> None:
        self._task.cancel()
        try:
            await asyncio.wait([self._task])
            if self._passing is not None:
                with suppress(Exception):
                    await self._passing.close(0.0)
            if self._before is not None:  # whoever waits for this one waits for that, too
                await self._before.ended()
        finally:
            self.tried.set()
            await self._close(timeout_seconds)

    async def _close(self, timeout_seconds: float) -> None:
        consumer, self._consumer = self._consumer, None
        if consumer is None:
            return
        try:
            await consumer.close(timeout_seconds)
        except Exception as error:
            logger.info("%s was left without goodbye: %s", self.topic, error)
        finally:
            self._closed(consumer)


ConsumerKind = TypeVar("ConsumerKind", bound=AsyncStreamConsumer | AsyncQueueConsumer)

OPENING_AT_ONCE = 16
LEAVE_SECONDS = 10.0
NUMBER_BITS = 64
"""Of a consumer's number: so many tell whose inside it is, and as many which one it is there."""


class MultiTopicReceiver(Receiver[MessageKind], Generic[MessageKind, ConsumerKind]):
    """What multi-topic consumers share; each makes the consumers of its topics and hands their messages out.

    Each consumer that was opened has a number, which its messages carry: an acknowledgement finds the one
    that delivered the message, also when the topic was deleted and made again, or left and came back. What
    another object handed out, whose consumers have other numbers, finds none.
    """

    def __init__(
        self,
        url: Urls,
        namespace: NamespaceName | str,
        subscription: str,
        token: str,
        *,
        properties: Mapping[str, str] | None,
        name: str | None,
        prefetch_messages: int,
    ) -> None:
        super().__init__()
        self.name = name or f"consumer-{uuid.uuid4().hex[:12]}"
        self.subscription = subscription
        self._url, self._token = url, token
        self._prefetch = SharedPrefetch(prefetch_messages)
        self._watch = AsyncNamespaceWatch(
            ServiceAddress(url, token),
            namespace,
            properties=properties,
            client=self.name,
            on_change=self._follow_topics,
        )
        self._gate = asyncio.Semaphore(OPENING_AT_ONCE)
        self._branches: dict[TopicName, Branch[ConsumerKind]] = {}
        self._departing: dict[TopicName, Branch[ConsumerKind]] = {}
        self._first_number = secrets.randbits(NUMBER_BITS) << NUMBER_BITS
        self._numbers = count(self._first_number)
        self._number_of: dict[ConsumerKind, int] = {}
        self._consumers: dict[int, ConsumerKind] = {}
        self._ready: dict[ConsumerKind, None] = {}
        self._task: asyncio.Task[None] | None = None

    # What each kind does in its own way

    @abstractmethod
    def _make(self, topic: TopicName, *, came_later: bool) -> ConsumerKind:
        """Make a consumer of one topic; `came_later` tells that it was not there at the start."""

    @abstractmethod
    def _hand_out(self, consumer: ConsumerKind, number: int) -> MessageKind | None:
        """Hand out a message that waits at the consumer of this number."""

    async def flush(self) -> None:
        """Wait until all acknowledgements are durable; those of topics that end meanwhile are left out."""
        self._raise_failure()
        await asyncio.gather(*(_flush(each) for each in tuple(self._consumers.values())))

    def _wants(self, topic: TopicName) -> bool:
        """Tell whether a topic that matches is to be read."""
        return True

    def _forget(self, number: int) -> None:
        """Forget what is kept of a consumer that was closed."""

    # Life

    @property
    def namespace(self) -> NamespaceName:
        """Give the namespace whose topics are read."""
        return self._watch.namespace

    @property
    def topics(self) -> frozenset[TopicName]:
        """Give the topics that are read, or to be read as soon as that works."""
        return frozenset(self._branches)

    @property
    def departing(self) -> frozenset[TopicName]:
        """Give the topics that are being left: their acknowledgements are made durable."""
        return frozenset(self._departing)

    @property
    def troubles(self) -> Mapping[TopicName, Exception]:
        """Give the topics that cannot be read just now, with what is wrong; each is tried again."""
        found = {name: branch.trouble for name, branch in self._branches.items() if branch.trouble}
        return MappingProxyType(found)

    async def start(self, timeout_seconds: float = 30.0) -> None:
        """Find the topics, and wait until each was subscribed to or failed for the first time.

        Raises NamespaceNotFound, Unauthenticated, Forbidden, ConnectionLost, TimeoutError; RuntimeError for a
        second start.
        """
        self._begin()
        try:
            async with self._watch.backoff.within(timeout_seconds):
                await self._watch.start(timeout_seconds)
                for branch in tuple(self._branches.values()):
                    await branch.tried.wait()
            self._raise_failure()
            self._task = asyncio.create_task(self._end_with_watch(), name=f"consumer {self.name}")
        except BaseException:
            await self._stop(0.0)
            raise

    async def close(self, timeout_seconds: float = 10.0) -> None:
        """Make acknowledgements durable, leave every subscription, disconnect."""
        await self._stop(timeout_seconds)

    async def _stop(self, timeout_seconds: float) -> None:
        self._leaving = True
        self._pulse()
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])
        await self._watch.close()
        for topic in tuple(self._branches):
            self._leave(topic, timeout_seconds)
        await asyncio.gather(*(branch.ended() for branch in self._departing.values()))
        self._fail(ConnectionLost(1000, "the consumer was closed"))

    async def _end_with_watch(self) -> None:
        try:
            await self._watch.wait_for(lambda _: False)
        except Exception as error:
            self._fail(error)

    # Topics

    def _follow_topics(self, change: TopicsChange) -> None:
        if self._leaving:
            return
        for topic in change.removed:
            self._leave(topic, LEAVE_SECONDS)
        for topic in filter(self._wants, change.added):
            self._enter(topic)

    def _enter(self, topic: TopicName) -> None:
        if topic in self._branches:
            return
        came_later = self._task is not None
        branch = self._branches[topic] = Branch(
            topic,
            lambda: self._make(topic, came_later=came_later),
            gate=self._gate,
            opened=self._opened,
            closed=self._closed,
            superseded=self._fail,
            before=self._departing.get(topic),
        )
        self._prefetch.note(branch, 1)

    def _leave(self, topic: TopicName, timeout_seconds: float) -> None:
        branch = self._branches.pop(topic, None)
        if branch is not None:
            self._departing[topic] = branch
            branch.leave(timeout_seconds).add_done_callback(lambda _: self._departed(branch))

    def _departed(self, branch: Branch[ConsumerKind]) -> None:
        self._prefetch.note(branch, 0)
        if self._departing.get(branch.topic) is branch:
            del self._departing[branch.topic]

    def _is_own(self, number: int) -> bool:
        """Tell whether a consumer of this number is or was inside this object."""
        return number >> NUMBER_BITS == self._first_number >> NUMBER_BITS

    def _opened(self, branch: Branch[ConsumerKind], consumer: ConsumerKind) -> None:
        number = self._number_of[consumer] = next(self._numbers)
        self._consumers[number] = consumer
        consumer.on_change = lambda: self._woken(branch, consumer)
        self._woken(branch, consumer)

    def _closed(self, consumer: ConsumerKind) -> None:
        consumer.on_change = None
        self._ready.pop(consumer, None)
        number = self._number_of.pop(consumer)
        del self._consumers[number]
        self._forget(number)
        self._pulse()

    def _woken(self, branch: Branch[ConsumerKind], consumer: ConsumerKind) -> None:
        self._prefetch.note(branch, max(1, consumer.segment_count))
        self._ready[consumer] = None
        self._pulse()

    # Messages

    def _next_message(self) -> MessageKind | None:
        """Hand out a message, from another topic each time."""
        while self._ready and not self._leaving:
            consumer = next(iter(self._ready))
            del self._ready[consumer]
            message = self._hand_out(consumer, self._number_of[consumer])
            if message is not None:
                self._ready[consumer] = None
                return message
        return None


async def _flush(consumer: AsyncStreamConsumer | AsyncQueueConsumer) -> None:
    with suppress(Exception):  # it ended; what was not durable by then is delivered again
        await consumer.flush()
