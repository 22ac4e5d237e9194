"""Decide when each message goes to the handler, and acknowledge it afterwards."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Coroutine
from functools import partial
from typing import Any, Generic, TypeVar

from scalable.client.connection import logger
from scalable.client.consumer.base import ConsumerControl
from scalable.client.consumer.multi_topic.queue import AsyncMultiTopicQueueConsumer
from scalable.client.consumer.multi_topic.stream import AsyncMultiTopicStreamConsumer
from scalable.client.consumer.queue.consumer import AsyncQueueConsumer
from scalable.client.consumer.stream.consumer import AsyncStreamConsumer
from scalable.client.errors import DeserializationError
from scalable.client.worker.handler import Failure, Handler, describe, report_failure
from scalable.domain.errors import DeadLetterFailed, Forbidden, LastAttemptShared, StoredBatchLost

QueueConsumers = AsyncQueueConsumer | AsyncMultiTopicQueueConsumer
StreamConsumers = AsyncStreamConsumer | AsyncMultiTopicStreamConsumer
ConsumerT = TypeVar("ConsumerT", bound=QueueConsumers | StreamConsumers)


class BaseDispatcher(ABC, Generic[ConsumerT]):
    """Runs one task per attempt. It receives a message only when a handler is free.

    Until then the message stays in the consumer's buffer, where its deadline has not begun.
    """

    def __init__(self, consumer: ConsumerT, handler: Handler) -> None:
        self._consumer: ConsumerT = consumer
        self._control = ConsumerControl[Any](consumer)
        self._handler = handler
        self.tasks: set[asyncio.Task[None]] = set()

    @abstractmethod
    async def run(self) -> None:
        """Dispatch messages. Cancelling this leaves the `tasks` running."""

    async def close(self) -> None:
        """Release what the tasks have used."""
        return

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work, name=f"worker {self._consumer.name}")
        self.tasks.add(task)
        task.add_done_callback(self._on_done)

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


def needs_operator(error: Exception) -> bool:
    """Return whether no retry can store the dead letters. They would fill the consumer's prefetch window."""
    cause = error.__cause__ or error
    return isinstance(error, DeadLetterFailed) and isinstance(cause, DeadLetterFailed | Forbidden)


class UnorderedDispatcher(BaseDispatcher[QueueConsumers]):
    """Handles messages in any order. The subscription redelivers those that fail."""

    def __init__(self, consumer: QueueConsumers, handler: Handler, concurrency: int) -> None:
        super().__init__(consumer, handler)
        self._slots = asyncio.Semaphore(concurrency)

    async def run(self) -> None:
        while True:
            async with self._slots:
                pass
            try:
                message = await self._consumer.receive()
            except DeserializationError as error:
                self._reject(error.message, report_failure(error.message, error.__cause__ or error))
            except (DeadLetterFailed, LastAttemptShared, StoredBatchLost) as error:
                if self._control.failure is not None or needs_operator(error):
                    raise
                logger.error("Worker %s continues after an error: %s", self._consumer.name, error)
            else:
                self._spawn(self._handle(message))
            await asyncio.sleep(0)  # Let the new task take its slot.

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
