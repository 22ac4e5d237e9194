"""Decide when each message goes to the handler, and acknowledge it afterwards.

This module has the base of both dispatchers, and the dispatcher for queues (docs/design/queues.md#workers).

* A *slot* is the right to run one handler. A worker has `concurrency` slots.
* A handler is *stuck* if it has exceeded its time limit and cannot be cancelled. It keeps its slot.
* A *delivery* is one arrival of a message. All deliveries of a message have the same *identity*.
* A *claim* is the consumer's exclusive right to a delivered message. It ends with the connection, for
  example, and the server then delivers the message again.
* A delivery's `incarnation` is the version of the cursor that it came from. A seek starts a new one.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Collection, Hashable, Sequence
from time import monotonic
from typing import Any, Generic, TypeVar, TypeVarTuple

from scalable.client.cancellation import hide, reveal
from scalable.client.connection import logger, race
from scalable.client.consumer.base import ConsumerControl
from scalable.client.consumer.demand import PERIOD_SECONDS, Demand
from scalable.client.consumer.message import BaseMessage
from scalable.client.consumer.multi_topic.queue import AsyncMultiTopicQueueConsumer
from scalable.client.consumer.multi_topic.stream import AsyncMultiTopicStreamConsumer
from scalable.client.consumer.queue.consumer import AsyncQueueConsumer
from scalable.client.consumer.stream.consumer import AsyncStreamConsumer
from scalable.client.errors import DeserializationError, HandlerStuck
from scalable.client.transactions.work import TransactionWork
from scalable.client.worker.handler import Failure, Handler, describe, identify, report_failure
from scalable.domain.errors import DeadLetterFailed, Forbidden, LastAttemptShared, StoredBatchLost

QueueConsumers = AsyncQueueConsumer | AsyncMultiTopicQueueConsumer
StreamConsumers = AsyncStreamConsumer | AsyncMultiTopicStreamConsumer
ConsumerT = TypeVar("ConsumerT", bound=QueueConsumers | StreamConsumers)
Arguments = TypeVarTuple("Arguments")


class BaseDispatcher(ABC, Generic[ConsumerT]):
    """Runs one task per attempt. It receives a message only when a handler is free."""

    def __init__(self, consumer: ConsumerT, handler: Handler, concurrency: int) -> None:
        self._consumer: ConsumerT = consumer
        self._control = ConsumerControl[Any](consumer)
        self._handler = handler
        self._concurrency = concurrency

        self._changed = asyncio.Event()
        """Set when `run` may be able to start another handler, or must stop."""
        self._error: Exception | None = None
        """Ends `run`. The consumer stays usable, so that the worker can stop gracefully."""
        self.tasks: set[asyncio.Task[None]] = set()
        """The work that a stopping worker waits for, which excludes stuck handlers."""

    @abstractmethod
    async def run(self) -> None:
        """Dispatch messages. Cancelling this leaves the `tasks` running."""

    @abstractmethod
    async def hand_over(self, stuck: Collection[Hashable], delay_seconds: float) -> None:
        """Tell the server about the messages whose handlers the stopping worker has cancelled or abandoned.

        Call this after `cancel`. No worker gets these messages for `delay_seconds`. Only those whose identity
        is in `stuck` count as failed.
        """

    async def supervise(self) -> None:
        """Enforce the time limit, which replaces the consumer's timeouts, until the worker has stopped."""
        # The block pauses the poll timer, so the consumer never concludes that the application has stalled.
        with self._control.poll_timer:
            while True:
                await asyncio.sleep(PERIOD_SECONDS)
                self._check_handlers()

    def _check_handlers(self) -> None:
        """Enforce the time limit, and stop the worker if one handler stays stuck, or all slots are stuck."""
        self._handler.enforce_time_limit()
        for call in self._handler.stuck.values():
            self.tasks.discard(call.task)
            # Since the call became stuck, its deadline has been the time at which the worker gives up.
            if call.deadline <= monotonic():
                self._require_restart(f"The handler of {describe(call.message)} exceeded the time limit")

        if len(self._handler.stuck) >= self._concurrency:
            self._require_restart("Every slot has a handler that exceeded the time limit")

    def _require_restart(self, problem: str) -> None:
        """Make `run` raise HandlerStuck, unless it already has an error to raise."""
        self._error = self._error or HandlerStuck(
            f"{problem} and cannot be stopped. Restart the process. "
            "If handlers need more time, raise the limit."
        )
        self._changed.set()

    async def close(self) -> None:
        """Release what the tasks have used."""
        return

    async def _wait_for_change(self) -> None:
        await asyncio.sleep(0)  # A quick handler ends meanwhile, which saves an iteration of the event loop.
        await self._changed.wait()

    def _spawn(self, work: Callable[[*Arguments], Awaitable[None]], *arguments: *Arguments) -> None:
        """Run `work` in one of the `tasks`. Any error that it raises stops the worker."""

        async def run() -> None:
            try:
                await work(*arguments)
            except asyncio.CancelledError:
                # `cancel` empties `tasks` first, so this cancellation did not come from the worker.
                if task in self.tasks:
                    self._control.fail(RuntimeError("A handler's task was cancelled, so the worker stops."))
                raise
            except BaseException as error:
                self._control.fail(error)
            finally:
                self.tasks.discard(task)

        task = asyncio.get_running_loop().create_task(run(), name=self._consumer.name)
        hide(task)  # At the end of `asyncio.run`, the worker waits for its handlers as at any other stop.
        self.tasks.add(task)

    def cancel(self) -> int:
        """Cancel the tasks and return their number."""
        for call in self._handler.stuck.values():
            call.task.cancel()
            reveal(call.task)

        tasks = self.tasks
        self.tasks = set()
        cancelled_tasks = [task for task in tasks if task.cancel()]
        for task in cancelled_tasks:
            reveal(task)  # The worker no longer waits for it, so the end of the event loop must.
        return len(cancelled_tasks)


def needs_operator(error: Exception) -> bool:
    """Return whether the error says that no retry can store a dead letter.

    The worker must then stop, or such messages would fill the consumer's prefetch window.
    """
    # Either the server has refused the topic, for example because its name is taken, or a permission is
    # missing. Any other cause, such as an outage, may pass.
    cause = error.__cause__ or error
    return isinstance(error, DeadLetterFailed) and isinstance(cause, DeadLetterFailed | Forbidden)


class UnorderedDispatcher(BaseDispatcher[QueueConsumers]):
    """Handles messages in any order. The subscription redelivers those that fail."""

    def __init__(self, consumer: QueueConsumers, handler: Handler, concurrency: int) -> None:
        super().__init__(consumer, handler, concurrency)
        self._demand = Demand(concurrency)
        """Counts the free slots, from which the consumer derives how many messages to fetch."""
        self._control.follow_demand(self._demand)
        self._needs_restart = asyncio.Event()

        self._running: dict[Hashable, Any] = {}
        """The delivery that the handler got, for each message whose outcome is still open."""
        self._redelivered: dict[Hashable, Any] = {}
        """The latest delivery of a running message that came again, after a reconnect, an abort or a seek."""
        self._transactions: dict[Hashable, TransactionWork] = {}
        """The last transaction in which each running message was acknowledged."""

    async def run(self) -> None:
        self._control.worker.on_reserving = self._on_reserving
        try:
            await race(self._dispatch(), self._raise_error())
        finally:
            self._demand.stop()

    async def _dispatch(self) -> None:
        while True:
            if self._demand.free_slots:
                await self._receive()
            else:
                self._changed.clear()
                await self._wait_for_change()

    async def _raise_error(self) -> None:
        """Raise the error of `_require_restart`, even while `_dispatch` waits for a message."""
        await self._needs_restart.wait()
        assert self._error is not None
        raise self._error

    def _require_restart(self, problem: str) -> None:
        super()._require_restart(problem)
        self._needs_restart.set()

    def _check_handlers(self) -> None:
        super()._check_handlers()
        self._demand.end_period()

    async def _receive(self) -> None:
        """Wait for one message and start its handler. An error that the consumer survives is only logged."""
        try:
            message = await self._consumer.receive()
        except DeserializationError as error:
            self._reject(error.message, report_failure(error.message, error.__cause__ or error))
        except (DeadLetterFailed, LastAttemptShared, StoredBatchLost) as error:
            if self._control.failure is not None or needs_operator(error):
                raise
            if not isinstance(error, DeadLetterFailed):  # The consumer logs that, but not at each attempt.
                logger.error("Worker %s continues after an error: %s", self._consumer.name, error)
        else:
            self._start(message)

    def _start(self, message: Any) -> None:
        """Start a handler for the message. If one is still running for it, only remember the new delivery."""
        identity = identify(message)
        if identity in self._running:
            self._redelivered[identity] = message
        else:
            self._demand.on_started()
            self._spawn(self._handle, identity, message)
            self._running[identity] = message

    def _on_reserving(self, messages: Sequence[BaseMessage], work: TransactionWork) -> None:
        """Remember the transaction in which a handler acknowledges its running message."""
        for message in messages:
            identity = identify(message)
            if identity in self._running:
                self._transactions[identity] = work

    async def _handle(self, identity: Hashable, message: Any) -> None:
        """Call the handler, and then acknowledge the message or have it delivered again.

        If the message was delivered again while the handler ran, only the latest delivery still has a claim.
        The outcome is therefore reported on that delivery.
        """
        started_at = monotonic()
        failure = await self._handler.call(message)
        work = self._transactions.get(identity)
        if failure is None and work is not None:
            failure = await _check_committed(message, work)

        self._transactions.pop(identity, None)
        del self._running[identity]
        latest_delivery = self._redelivered.pop(identity, message)

        if failure is None:
            if latest_delivery.incarnation == message.incarnation:
                self._consumer.acknowledge(latest_delivery)
            else:  # A seek has asked for the message again.
                self._control.return_unhandled(latest_delivery, 0)
        elif latest_delivery is message:
            self._reject(message, failure)
        else:  # Only the earlier delivery has failed.
            self._control.return_unhandled(latest_delivery, failure.delay_seconds or 0)

        self._demand.on_finished(monotonic() - started_at)
        self._changed.set()

    async def hand_over(self, stuck: Collection[Hashable], delay_seconds: float) -> None:
        # The closing consumer releases all running messages with this delay, and counts no attempt.
        self._demand.unfinished_delay_ms = round(delay_seconds * 1_000)
        for identity in self._running.keys() & stuck:
            self._reject(self._running[identity], Failure(self._handler.overdue.reason, delay_seconds))

    def _reject(self, message: Any, failure: Failure) -> None:
        self._consumer.negative_acknowledge(
            message, delay_seconds=failure.delay_seconds, reason=failure.reason
        )


async def _check_committed(message: BaseMessage, work: TransactionWork) -> Failure | None:
    """Return None if the transaction in which a handler acknowledged its message has committed.

    Otherwise return a failure, for which the worker rejects the message. If the server has already stored the
    acknowledgement as part of the transaction, the consumer ignores that rejection: the message then comes
    again only if the transaction aborts.
    """
    if work.state == "OPEN":
        # Wait for the server's answers to the transaction's requests, which may set `work.failure`.
        await work.settle()

    if work.state == "COMMITTED":
        return None
    if work.failure is not None:
        return report_failure(message, work.failure)
    return Failure("The handler's transaction did not commit")
