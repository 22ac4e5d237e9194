"""The worker: its start, its signals and its graceful shutdown.

A handler is *stuck* if it has exceeded its time limit and cannot be cancelled, usually because it runs in a
thread. Only the end of the process stops it, so several timers here call `_exit`. Otherwise the handler could
overlap the retry of its message. See docs/design/queues.md#workers.
"""

import asyncio
import os
import signal
import sys
import threading
from collections.abc import Callable, Collection, Hashable, Iterator
from concurrent.futures import Future
from contextlib import AsyncExitStack, ExitStack, contextmanager, nullcontext
from time import monotonic
from types import TracebackType
from typing import Self

from scalable.client._utils import require_new
from scalable.client.cancellation import finish, spawn
from scalable.client.connection import logger, race
from scalable.client.consumer.base import BaseConsumer, ConsumerControl, MessageT
from scalable.client.consumer.demand import PERIOD_SECONDS
from scalable.client.errors import HandlerStuck, ShutdownTimeout
from scalable.client.fork import current_process
from scalable.client.greenlets import loop_runner, new_event_loop
from scalable.client.interrupts import deferring_interrupts, suppress_errors
from scalable.client.worker.dead_letters import DeadLetters
from scalable.client.worker.dispatch import (
    QueueConsumers,
    StreamConsumers,
    UnorderedDispatcher,
)
from scalable.client.worker.handler import POLL_SECONDS, Handler, describe
from scalable.client.worker.ordered import OrderedDispatcher
from scalable.domain.names import TopicName

MAX_CONCURRENCY = 1_000
DEFAULT_TIME_LIMIT_SECONDS = 30 * 60.0
CLOSE_SECONDS = 10.0
"""How long a stopping worker may take to store its last acknowledgements and attempts."""
CLEAN_UP_SECONDS = 1.0
"""How long a stopping worker waits for the handlers that it has cancelled."""
EXIT_SECONDS = 15.0
"""How long stuck handlers may keep a useless process alive."""
STUCK_EXIT_SECONDS = 30.0
"""How long a handler may outlive its worker."""
STUCK_DELAY_SECONDS = 2 * STUCK_EXIT_SECONDS
"""How long the message of such a handler waits for the next worker. By then, this process has ended."""
DEFAULT_SHUTDOWN_TIMEOUT_SECONDS = 25.0
"""Shorter than the 30 seconds after which Kubernetes kills a pod."""


class Worker:
    """Calls a handler for each message of a consumer, and acknowledges the message when the handler returns.

    If the handler raises an exception, the message is tried again after a delay. `max_deliveries` limits the
    attempts, and the dead letter keeps the exception's text. On a stream, each key's messages run one at a
    time and in order, so a failing message delays its key while the other keys continue.

    In a `with` block, the worker runs in a background thread. It is connected when the block begins, and
    stops gracefully when the block ends.

    Example:
        ```python
        def send_email(message):
            print(message.value)

        consumer = AsyncQueueConsumer(topic="emails", subscription="senders", max_deliveries=5)
        Worker(consumer, send_email, concurrency=8).run()
        ```

    Args:
        consumer: An asyncio queue, stream or multi-topic consumer that has not been started. The worker
            starts and closes it, and runs its `on_assigned` and `on_revoked`. If one fails, the worker stops.
            Its acknowledgements are never cumulative: a call covers only the messages that it names.
        handler: Takes a message. A blocking function runs in a thread, and an `async` one in the event loop.
            It can call `extend_deadline` and raise `Reject`.
        concurrency: How many handlers may run at once, at most 1,000.
        time_limit_seconds: How long one call may take; 30 minutes by default. It replaces the consumer's
            timeouts. At the limit, an `async` handler is cancelled and fails. One that is busy in a thread
            is stuck: it keeps its slot and its message, and after five more minutes the worker stops.
        max_deliveries: On a stream, move a message to the dead-letter topic after this many failed attempts
            or crashes, and continue with its key. Unlimited by default. On a queue, set this option and
            the next on the consumer.
        dead_letter_topic: Defaults to `<topic>-<subscription>-DLQ`.
        shutdown_timeout_seconds: How long a stopping worker waits for the running handlers. If one still
            runs 30 seconds after any stop, the worker ends the process, so that no retry can overlap it.

    Raises:
        ValueError: An argument is invalid.
    """

    def __init__(
        self,
        consumer: BaseConsumer[MessageT],
        handler: Callable[[MessageT], object],
        *,
        concurrency: int = 1,
        time_limit_seconds: float = DEFAULT_TIME_LIMIT_SECONDS,
        max_deliveries: int | None = None,
        dead_letter_topic: TopicName | str | None = None,
        shutdown_timeout_seconds: float = DEFAULT_SHUTDOWN_TIMEOUT_SECONDS,
    ) -> None:
        if not 1 <= concurrency <= MAX_CONCURRENCY:
            raise ValueError(f"concurrency must be between 1 and {MAX_CONCURRENCY:,}, got {concurrency}.")
        # These two conditions are negated so that they also reject NaN.
        if not shutdown_timeout_seconds >= 0:
            raise ValueError(f"shutdown_timeout_seconds must be at least 0, got {shutdown_timeout_seconds}.")
        if not time_limit_seconds > 0:
            raise ValueError(f"time_limit_seconds must be positive, got {time_limit_seconds}.")

        self._handler = Handler(handler, consumer, time_limit_seconds)
        self._dispatcher = _make_dispatcher(
            consumer, self._handler, concurrency, max_deliveries, dead_letter_topic
        )
        self._consumer = consumer
        self._concurrency = concurrency
        self._shutdown_timeout_seconds = shutdown_timeout_seconds

        self._loop: asyncio.AbstractEventLoop | None = None
        self._stop_requested = False
        self._stopping = asyncio.Event()
        self._impatient = asyncio.Event()
        """Set by a further Ctrl-C, which ends the wait for the handlers."""
        self._started: Future[None] = Future()
        """Completes when the consumer has connected. `__enter__` waits for it."""
        self._ended: Future[None] = Future()
        """Completes when a worker in a `with` block has stopped. `__exit__` waits for it."""

    def run(self) -> None:
        """Handle messages until `stop` is called, or until SIGTERM or SIGINT if this is the main thread.

        The worker then takes no more messages, waits for the running handlers and flushes the
        acknowledgements. A further SIGINT ends the wait. If the handler of another signal raises an
        exception, as for Celery's soft time limit, the worker stops in the same way and then raises it.

        An overdue handler can block the event loop, or keep Python from exiting. After 15 to 30 seconds of
        that, a worker in the main thread ends the process with status 1.

        Raises:
            HandlerStuck: Handlers that exceeded the time limit keep the worker from continuing.
            ShutdownTimeout: Some handlers were still running when the wait ended.
            DeadLetterFailed: The worker may not store its dead letters.
            ScalableError: The consumer could not start or has failed, for example with `TopicDeleted`.
            ConnectionLost: No node could be reached within 30 seconds of the start.
            RuntimeError: The worker has already run.
        """
        if threading.current_thread() is not threading.main_thread():
            with loop_runner(new_event_loop()) as runner:
                runner.run(self.run_async())
            return

        with (
            deferring_interrupts(self.stop),
            ExitStack() as after_loop,  # Its callbacks run only once the event loop has been closed.
            loop_runner(new_event_loop()) as runner,
        ):
            ended = threading.Event()
            after_loop.callback(ended.set)
            threading.Thread(target=self._watch_loop, args=[ended], name="scalable-watchdog").start()

            try:
                runner.run(self.run_async(handle_signals=True))
            finally:
                # Closing the loop waits for its executor, which a stuck handler may still be using.
                timer = threading.Timer(EXIT_SECONDS, _exit, [sys.exception()])
                after_loop.callback(timer.cancel)
                timer.start()

    def _watch_loop(self, ended: threading.Event) -> None:
        """End the process if an overdue handler blocks the event loop, which then cannot cancel it."""
        previous_check_at = monotonic()
        while not ended.wait(EXIT_SECONDS):
            # Look for a call that was already overdue at the previous check. A working event loop would have
            # dealt with that call since then.
            if message := self._handler.find_overdue(previous_check_at):
                _exit(HandlerStuck(f"The event loop is blocked, and {describe(message)} is overdue."))
            previous_check_at = monotonic()

    async def run_async(self, *, handle_signals: bool = False) -> None:
        """Like `run`, in the current event loop. Cancelling the call also stops the worker gracefully.

        Args:
            handle_signals: Whether to stop on SIGTERM and SIGINT, instead of leaving them to the application.
        """
        require_new("worker", ended=self._loop is not None)
        self._loop = asyncio.get_running_loop()
        if self._stop_requested:
            return

        signal_handling = self._handling_signals() if handle_signals else nullcontext()
        with signal_handling:
            unfinished_count = await finish(self._serve_until_stopped(), on_cancel=self._stopping.set)

        if unfinished_count:
            raise ShutdownTimeout(
                f"The worker stopped with unfinished messages ({unfinished_count}), "
                "which will be redelivered. If handlers need more time, raise the shutdown timeout."
            )

    async def _serve_until_stopped(self) -> int:
        """Return the number of unfinished messages."""
        supervisor = spawn(self._dispatcher.supervise())
        try:
            await race(self._serve(), _wait(self._stopping))
        finally:
            unfinished_count = await self._shut_down(supervisor)
        return unfinished_count

    def stop(self, *, wait_for_handlers: bool = True) -> None:
        """Begin a graceful shutdown and return at once. Any thread or handler may call this.

        Args:
            wait_for_handlers: If false, give up on the running handlers, as a further SIGINT does.
        """
        self._stop_requested = True
        if not wait_for_handlers:
            self._set_soon(self._impatient)
        self._set_soon(self._stopping)

    def _set_soon(self, event: asyncio.Event) -> None:
        """Set an event of the worker's loop from any thread, or from a signal handler."""
        if self._loop is not None:
            with suppress_errors(RuntimeError):  # The loop is closed, so the worker has stopped.
                self._loop.call_soon_threadsafe(event.set)

    async def _serve(self) -> None:
        """Start the consumer, and dispatch messages until this is cancelled or something fails."""
        self._handler.start(self._concurrency)
        ConsumerControl(self._consumer).attach_worker()
        await self._consumer.start()
        self._started.set_result(None)
        if not self._stopping.is_set():
            await race(self._dispatcher.run(), self._raise_failure())

    async def _raise_failure(self) -> None:
        raise await ConsumerControl(self._consumer).wait_for_failure()

    async def _shut_down(self, supervisor: asyncio.Task[None]) -> int:
        """Wait for the handlers and close the consumer. Return the number of unfinished messages."""
        try:
            if self._dispatcher.tasks:
                logger.info("The worker is stopping, and waits for its handlers")
                await race(self._wait_for_handlers(), _wait(self._impatient))
        finally:
            supervisor.cancel()
            # Take note of the running calls first, because a cancelled task forgets its call.
            stuck = set(self._handler.stuck)
            is_running = self._handler.watch_calls()

            unfinished_count = self._dispatcher.cancel()
            self._handler.stop()
            await self._close(stuck, is_running)
        return unfinished_count

    async def _close(self, stuck: Collection[Hashable], is_running: Callable[[], bool]) -> None:
        """Record the unfinished attempts, and close the consumer and the dispatcher even if that fails.

        `stuck` has the identities of the stuck handlers' messages. `is_running` tells whether any handler's
        code is still running.
        """
        close_seconds = CLOSE_SECONDS
        if stuck:  # If a stuck message's failure is not stored, it takes down the next worker too.
            close_seconds += self._shutdown_timeout_seconds
        # Closing the consumer calls `on_revoked`, which must not get a handler's whole time limit.
        self._handler.callback_limit_seconds = max(CLOSE_SECONDS, self._shutdown_timeout_seconds)

        async with AsyncExitStack() as closing:
            closing.push_async_callback(self._dispatcher.close)
            closing.push_async_callback(self._consumer.close, close_seconds)
            try:
                async with asyncio.timeout(close_seconds):
                    await self._hand_over(stuck, is_running)
            except TimeoutError:
                logger.warning("The worker could not record its unfinished attempts")

    async def _hand_over(self, stuck: Collection[Hashable], is_running: Callable[[], bool]) -> None:
        """Let the cancelled handlers clean up, and then have the dispatcher report their messages.

        If a handler is still running, the messages are delayed until this process has certainly ended.
        """
        deadline = monotonic() + CLEAN_UP_SECONDS
        try:
            while is_running() and monotonic() < deadline:  # noqa: ASYNC110 - threads end the wait
                await asyncio.sleep(POLL_SECONDS)
        finally:
            delay_seconds = 0.0
            if is_running():  # A handler outlives its worker.
                _exit_later_if(is_running)
                delay_seconds = STUCK_DELAY_SECONDS
            await self._dispatcher.hand_over(stuck, delay_seconds)

    async def _wait_for_handlers(self) -> None:
        """Wait until the dispatcher's tasks have ended, for at most the shutdown timeout."""
        deadline = monotonic() + self._shutdown_timeout_seconds
        # The tasks change meanwhile: a last attempt adds a dead letter, and a handler can become stuck.
        while self._dispatcher.tasks and monotonic() < deadline:
            await asyncio.wait(self._dispatcher.tasks, timeout=min(PERIOD_SECONDS, deadline - monotonic()))

    @contextmanager
    def _handling_signals(self) -> Iterator[None]:
        """Stop the worker on SIGINT and SIGTERM within the block, and then restore the signal handlers."""
        process = current_process()
        received: list[int] = []

        def on_signal(number: int, _: object) -> None:
            # A handler has forked, and its child has inherited this function. Give SIGTERM its earlier
            # meaning there, because the child has no worker to stop.
            if number == signal.SIGTERM and current_process() != process:
                signal.signal(number, previous_handlers[signal.SIGTERM])
                signal.raise_signal(number)
                return

            # Only Ctrl-C ends the wait, because a wrapper script can repeat the SIGTERM of a supervisor.
            is_impatient = bool(received) and number == signal.SIGINT
            received.append(number)
            self.stop(wait_for_handlers=not is_impatient)

        previous_handlers = {
            number: signal.signal(number, on_signal) for number in (signal.SIGINT, signal.SIGTERM)
        }
        try:
            yield
        finally:
            for number, handler in previous_handlers.items():
                signal.signal(number, handler)

    def __enter__(self) -> Self:
        require_new("worker", ended=self._loop is not None)
        try:
            threading.Thread(target=self._run_in_background, name="scalable-worker", daemon=True).start()
            self._started.result()
        except BaseException:
            self.stop()
            raise
        return self

    def _run_in_background(self) -> None:
        """Run the worker for a `with` block, and pass its error to `__enter__` or `__exit__`."""
        try:
            self.run()
        except BaseException as error:
            if self._started.done() and not self._stop_requested:
                logger.error("The worker has stopped: %s", error)  # Its `with` block can last much longer.
            awaited_future = self._ended if self._started.done() else self._started
            awaited_future.set_exception(error)
        else:
            self._ended.set_result(None)
            # The worker was stopped before it had connected, and `__enter__` is still waiting.
            if not self._started.done():
                self._started.set_result(None)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.stop()
        failure = self._ended.exception()
        if failure is not None and error is None:
            raise failure


def _make_dispatcher(
    consumer: object,
    handler: Handler,
    concurrency: int,
    max_deliveries: int | None,
    dead_letter_topic: TopicName | str | None,
) -> UnorderedDispatcher | OrderedDispatcher:
    if isinstance(consumer, QueueConsumers):
        if (max_deliveries, dead_letter_topic) != (None, None):
            raise ValueError("On a queue, pass max_deliveries and dead_letter_topic to the consumer.")
        return UnorderedDispatcher(consumer, handler, concurrency)

    if isinstance(consumer, StreamConsumers):
        if max_deliveries is None and dead_letter_topic is not None:
            raise ValueError("dead_letter_topic requires max_deliveries.")
        dead_letters = None
        if max_deliveries is not None:
            dead_letters = DeadLetters(consumer, max_deliveries, dead_letter_topic)
        return OrderedDispatcher(consumer, handler, concurrency, dead_letters)

    raise ValueError(
        "consumer must be an asyncio queue or stream consumer, such as AsyncQueueConsumer, "
        f"even for a blocking handler. Got {type(consumer).__name__}."
    )


def _exit_later_if(is_stuck: Callable[[], bool]) -> None:
    """End the process after STUCK_EXIT_SECONDS if a handler still runs then.

    Otherwise the handler could overlap its retry: the application may carry on after the worker has stopped,
    and Python's exit waits for any thread pool that the handler uses.
    """

    def exit_if_stuck() -> None:
        if is_stuck():
            _exit(HandlerStuck("A handler has outlived its worker, and its message is about to be retried."))

    timer = threading.Timer(STUCK_EXIT_SECONDS, exit_if_stuck)
    timer.daemon = True
    timer.start()


def _exit(error: BaseException | None) -> None:
    logger.critical("A handler does not end, so the worker ends the process", exc_info=error)
    os._exit(1)


async def _wait(event: asyncio.Event) -> None:
    await event.wait()
