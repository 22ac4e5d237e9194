"""Decide when each message goes to the handler, and acknowledge it afterwards."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Coroutine, Hashable
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import partial
from itertools import count
from sys import maxsize
from time import monotonic
from typing import Any, Generic, TypeVar

from scalable.client.connection import logger
from scalable.client.consumer.base import ConsumerControl
from scalable.client.consumer.message import Message
from scalable.client.consumer.multi_topic.queue import AsyncMultiTopicQueueConsumer
from scalable.client.consumer.multi_topic.stream import AsyncMultiTopicStreamConsumer
from scalable.client.consumer.queue.consumer import AsyncQueueConsumer, NegativeAckBackoff
from scalable.client.consumer.stream.consumer import AsyncStreamConsumer
from scalable.client.errors import DeserializationError
from scalable.client.worker.handler import Failure, Handler, describe, report_failure
from scalable.domain.errors import DeadLetterFailed, Forbidden, LastAttemptShared, StoredBatchLost

QueueConsumers = AsyncQueueConsumer | AsyncMultiTopicQueueConsumer
StreamConsumers = AsyncStreamConsumer | AsyncMultiTopicStreamConsumer
ConsumerT = TypeVar("ConsumerT", bound=QueueConsumers | StreamConsumers)

UNACKNOWLEDGED_PER_HANDLER = 32
"""How far a stream's worker reads past a slow or failing message, per unit of concurrency."""
RETRY_CHECK_SECONDS = 0.25
"""How often a message that waits for a retry checks for a seek, a reassignment or a shutdown."""


class BaseDispatcher(ABC, Generic[ConsumerT]):
    """Runs one task per message. It receives a message only when a handler is free.

    Until then the message stays in the consumer's buffer, where its deadline has not begun.
    """

    def __init__(self, consumer: ConsumerT, handler: Handler, concurrency: int) -> None:
        self._consumer: ConsumerT = consumer
        self._control = ConsumerControl[Any](consumer)
        self._handler, self._concurrency = handler, concurrency
        self._slots = asyncio.Semaphore(concurrency)
        self.tasks: set[asyncio.Task[None]] = set()

    async def run(self) -> None:
        """Dispatch messages until the consumer fails. Cancelling this leaves the `tasks` running."""
        while True:
            await self._wait_for_room()
            try:
                message = await self._consumer.receive()
            except DeserializationError as error:
                self._on_undecodable(error)
            except (DeadLetterFailed, LastAttemptShared, StoredBatchLost) as error:
                if self._control.failure is not None or _needs_operator(error):
                    raise
                logger.error("Worker %s continues after an error: %s", self._consumer.name, error)
            else:
                self._dispatch(message)
            await asyncio.sleep(0)  # Let the new task take its slot.

    def wind_down(self) -> None:
        """Have the tasks end as soon as that repeats no finished work."""
        return

    def start_no_more(self) -> None:
        """Have the tasks end with the handlers that are running, even if finished work will be repeated."""
        return

    async def _wait_for_room(self) -> None:
        async with self._slots:  # Keeping the slot during `receive` would block the retries.
            pass

    @abstractmethod
    def _dispatch(self, message: Any) -> None: ...

    @abstractmethod
    def _on_undecodable(self, error: DeserializationError) -> None: ...

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work, name=f"worker {self._consumer.name}")
        self.tasks.add(task)
        task.add_done_callback(self._on_done)
        return task

    def _on_done(self, task: asyncio.Task[None]) -> None:
        if task in self.tasks and task.cancelled():
            self._control.fail(RuntimeError("A handler's task was cancelled, so the worker stops."))
        elif not task.cancelled() and (error := task.exception()) is not None:
            self._control.fail(error)
        self.tasks.discard(task)

    def cancel(self) -> int:
        """Cancel the tasks and return their number."""
        tasks, self.tasks = self.tasks, set()
        return sum(task.cancel() for task in tasks)


def _needs_operator(error: Exception) -> bool:
    """Return whether no retry can store the dead letters. They would fill the consumer's prefetch window."""
    cause = error.__cause__ or error
    return isinstance(error, DeadLetterFailed) and isinstance(cause, DeadLetterFailed | Forbidden)


class UnorderedDispatcher(BaseDispatcher[QueueConsumers]):
    """Handles messages in any order. The subscription redelivers those that fail."""

    def _dispatch(self, message: Any) -> None:
        self._spawn(self._handle(message))

    def _on_undecodable(self, error: DeserializationError) -> None:
        self._reject(error.message, report_failure(error.message, error.__cause__ or error))

    async def _handle(self, message: Any) -> None:
        async with self._slots:
            failure = await self._handler.call(message, partial(self._extend, message))
        if failure is None:
            self._consumer.acknowledge(message)
        else:
            self._reject(message, failure)

    def _reject(self, message: Any, failure: Failure) -> None:
        self._consumer.negative_acknowledge(
            message, delay_seconds=failure.delay_seconds, reason=failure.reason
        )

    def _extend(self, message: Any, seconds: float) -> None:
        if not self._consumer.extend_deadline(message, seconds):
            logger.warning("It is too late to extend the deadline of %s", describe(message))


@dataclass(eq=False, slots=True)
class _Job:
    message: Any
    is_done: bool = False


@dataclass(eq=False, slots=True)
class _Source:
    """The unacknowledged messages of a segment or bucket in one assignment, in offset order."""

    key: Hashable
    jobs: deque[_Job] = field(default_factory=deque)
    started_end: int = 0
    """No message from this offset on has been started."""
    end: int = maxsize
    """The messages from this offset on are left to the next consumer."""
    failures: dict[_Job, Failure] = field(default_factory=dict)
    """The jobs that are being retried."""
    is_paused: bool = False


class _Phase(Enum):
    RUNNING = auto()
    CATCHING_UP = auto()
    """The worker is stopping, and starts only the messages that it has overtaken."""
    FINISHING = auto()
    """The worker only waits for the running handlers."""


class KeyOrderedDispatcher(BaseDispatcher[StreamConsumers]):
    """Handles each key's messages one at a time, and retries a failed one in place.

    An acknowledgement covers all earlier messages of its source, so it waits until they are done. A source
    with a failing message is paused when there is no more room, so that the other sources can go on.
    """

    def __init__(self, consumer: StreamConsumers, handler: Handler, concurrency: int) -> None:
        super().__init__(consumer, handler, concurrency)
        self._timer = self._control.poll_timer
        self._sources: dict[Hashable, _Source] = {}
        self._last_of_key: dict[Hashable, asyncio.Task[None]] = {}
        self._changed = asyncio.Event()
        self._phase = _Phase.RUNNING

    async def run(self) -> None:
        with self._timer:  # Only a handler can stall the consumer, not a wait for a retry.
            await super().run()

    def wind_down(self) -> None:
        self._phase = _Phase.CATCHING_UP
        for source in self._sources.values():
            source.end = min(source.end, source.started_end)

    def start_no_more(self) -> None:
        self._phase = _Phase.FINISHING

    @property
    def _is_full(self) -> bool:
        paused = sum(len(each.jobs) for each in self._sources.values() if each.is_paused)
        unacknowledged = sum(len(each.jobs) for each in self._sources.values())
        return max(len(self.tasks), unacknowledged) - paused >= UNACKNOWLEDGED_PER_HANDLER * self._concurrency

    async def _wait_for_room(self) -> None:
        while self._is_full:
            if not self._pause_failing_source():
                self._changed.clear()
                await self._changed.wait()
        await super()._wait_for_room()

    def _pause_failing_source(self) -> bool:
        """Return whether there was one."""
        for source in self._sources.values():
            if source.failures and not source.is_paused:
                job, failure = next(iter(source.failures.items()))
                logger.warning(
                    "The worker reads no further in the segment until %s succeeds: %s",
                    describe(job.message),
                    failure.reason,
                )
                source.is_paused = True
                self._control.set_paused(job.message, True)
                return True
        return False

    def _end_retries(self, source: _Source, job: _Job) -> None:
        source.failures.pop(job, None)
        if source.is_paused and not source.failures:
            source.is_paused = False
            self._control.set_paused(job.message, False)

    def _on_undecodable(self, error: DeserializationError) -> None:
        raise error  # A retry cannot succeed, and skipping the message would lose it.

    def _dispatch(self, message: Any) -> None:
        owner = message.topic, getattr(message, "consumer", None)
        source_key = owner, message.message_id.segment_id, message.bucket, message.generation
        source = self._sources.setdefault(source_key, _Source(source_key))
        source.jobs.append(job := _Job(message))
        key = job if message.key is None else (message.topic, message.key)
        self._last_of_key[key] = self._spawn(self._handle(source, job, key, self._last_of_key.get(key)))

    def _on_done(self, task: asyncio.Task[None]) -> None:
        super()._on_done(task)
        self._changed.set()

    async def _handle(
        self, source: _Source, job: _Job, key: Hashable, previous: asyncio.Task[None] | None
    ) -> None:
        try:
            if previous is not None:
                await asyncio.wait([previous])
            job.is_done = await self._try_until_done(source, job)
        finally:
            self._end_retries(source, job)
            if self._last_of_key.get(key) is asyncio.current_task():
                del self._last_of_key[key]
            if not job.is_done:  # No later message of its key may overtake it.
                source.end = min(source.end, job.message.message_id.offset)
            self._acknowledge_finished(source)

    async def _try_until_done(self, source: _Source, job: _Job) -> bool:
        """Return False if the message is left to the next consumer."""
        message = job.message
        for attempt in count(1):
            async with self._slots:
                if not self._may_run(source, message):
                    break
                source.started_end = max(source.started_end, message.message_id.offset + 1)
                failure = await self._call(message)
            if failure is None:
                return True
            source.failures[job] = failure
            self._changed.set()
            delay_seconds = failure.delay_seconds
            if delay_seconds is None:
                delay_seconds = NegativeAckBackoff().delay_seconds(attempt)
            await self._wait_for_retry(source, message, monotonic() + delay_seconds)
            if self._phase is not _Phase.RUNNING:
                break
        return False

    async def _wait_for_retry(self, source: _Source, message: Message, due_at: float) -> None:
        await asyncio.sleep(0)  # A coroutine that fails without awaiting must not take over the event loop.
        while self._phase is _Phase.RUNNING and self._may_run(source, message) and monotonic() < due_at:  # noqa: ASYNC110
            await asyncio.sleep(min(RETRY_CHECK_SECONDS, due_at - monotonic()))

    def _may_run(self, source: _Source, message: Any) -> bool:
        is_owned = self._control.failure is None and self._control.owns(message)
        return self._phase is not _Phase.FINISHING and is_owned and message.message_id.offset < source.end

    async def _call(self, message: Message) -> Failure | None:
        deadlines, attempt = self._timer.handler_deadlines, object()

        def extend(seconds: float) -> None:
            deadlines[attempt] = max(deadlines[attempt], monotonic() + seconds)
            self._timer.reset()

        deadlines[attempt] = monotonic() + self._timer.interval_seconds
        try:
            return await self._handler.call(message, extend)
        finally:
            del deadlines[attempt]
            self._timer.reset()

    def _acknowledge_finished(self, source: _Source) -> None:
        last: Any = None
        while source.jobs and source.jobs[0].is_done:
            last = source.jobs.popleft().message
        if last is not None:
            self._consumer.acknowledge(last)
        is_over = not source.jobs or source.end < maxsize
        if is_over and self._sources.get(source.key) is source:
            del self._sources[source.key]
