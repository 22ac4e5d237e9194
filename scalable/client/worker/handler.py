"""Call the application's handler, and let it reject its message or ask for more time."""

from __future__ import annotations

import asyncio
import inspect
import threading
import traceback
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import Context, ContextVar, copy_context
from queue import SimpleQueue
from typing import Any, NamedTuple

from scalable.client.connection import logger
from scalable.client.consumer.base import BaseConsumer
from scalable.client.consumer.message import BaseMessage
from scalable.client.consumer.queue.consumer import validate_extension, validate_rejection
from scalable.client.greenlets import new_queue

_extend: ContextVar[Callable[[float], None]] = ContextVar("extend_deadline")


class Reject(Exception):
    """Raise this in a worker's handler to have the message tried again.

    Any other exception has the same effect, but is logged as an error and cannot choose the delay.

    Args:
        reason: Why the message failed. After the last attempt, the dead letter keeps it.
        delay_seconds: How long to wait before the next attempt, at most 7 days. By default, the delay grows
            with each attempt.
    """

    def __init__(self, reason: str, *, delay_seconds: float | None = None) -> None:
        validate_rejection(delay_seconds, reason)
        super().__init__(reason)
        self.reason, self.delay_seconds = reason, delay_seconds


def extend_deadline(seconds: float) -> None:
    """Give the running handler at least `seconds` from now to return. A handler can call this repeatedly.

    The first deadline is the consumer's `ack_timeout_seconds` on a queue, and its
    `max_poll_interval_seconds` on a stream.

    Args:
        seconds: The time needed, at most 12 hours.

    Raises:
        ValueError: `seconds` is out of range.
        RuntimeError: The caller is not a worker's handler.
    """
    validate_extension(seconds)
    extend = _extend.get(None)
    if extend is None:
        raise RuntimeError("Call extend_deadline() in a worker's handler, or use the consumer's method.")
    extend(seconds)


class Failure(NamedTuple):
    """Why a handler failed, and the delay that it asked for."""

    reason: str
    delay_seconds: float | None = None


def report_failure(message: BaseMessage, error: BaseException) -> Failure:
    """Log why a message failed."""
    if isinstance(error, Reject):
        logger.info("The handler rejected %s: %s", describe(message), error.reason)
        return Failure(error.reason, error.delay_seconds)
    logger.error("Could not handle %s", describe(message), exc_info=error)
    return Failure("".join(traceback.format_exception_only(error)).strip())


def describe(message: BaseMessage) -> str:
    return f"message {message.message_id.segment_id}:{message.message_id.offset} of {message.topic}"


class _Outcome(NamedTuple):
    """A future cannot carry every exception: it refuses StopIteration, for example."""

    result: object = None
    error: BaseException | None = None


class Handler:
    """Calls a coroutine function in the event loop, and any other function in a thread.

    The threads are daemons, because a hung handler must not keep a stopped worker's process alive. Python
    would wait for those of a `ThreadPoolExecutor`.
    """

    def __init__(self, function: Callable[[Any], object], consumer: BaseConsumer[Any]) -> None:
        is_generator = inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)
        if is_generator or not callable(function):
            raise ValueError(f"handler must be a function that takes a message, got {function!r}.")
        self._function, self._consumer = function, consumer
        self._is_async = inspect.iscoroutinefunction(function)
        self._calls: SimpleQueue[tuple[Future[_Outcome], Context, BaseMessage] | None] = new_queue()
        self._threads = 0

    def start(self, concurrency: int) -> None:
        for number in range(0 if self._is_async else concurrency):
            threading.Thread(target=self._serve, name=f"scalable-worker-{number}", daemon=True).start()
            self._threads += 1

    def stop(self) -> None:
        """End each thread once its call has returned."""
        for _ in range(self._threads):
            self._calls.put(None)

    async def call(self, message: BaseMessage, on_extend: Callable[[float], None]) -> Failure | None:
        """Run the handler once. `on_extend` is called in the event loop, and only until this returns."""
        loop, is_running = asyncio.get_running_loop(), True

        def extend(seconds: float) -> None:
            if is_running:
                loop.call_soon_threadsafe(lambda: on_extend(seconds) if is_running else None)

        _extend.set(extend)
        try:
            with self._consumer.trace(message):
                result, error = await self._invoke(message)
                if error is not None:
                    raise error
                if inspect.isawaitable(result):  # A plain function can return a coroutine too.
                    await result
        except (Exception, SystemExit, asyncio.CancelledError) as error:
            task = asyncio.current_task()
            if isinstance(error, asyncio.CancelledError) and task is not None and task.cancelling():
                raise
            return report_failure(message, error)
        finally:
            is_running = False
        return None

    async def _invoke(self, message: BaseMessage) -> _Outcome:
        if self._is_async:
            return _Outcome(self._function(message))
        future: Future[_Outcome] = Future()
        self._calls.put((future, copy_context(), message))
        return await asyncio.wrap_future(future)

    def _serve(self) -> None:
        for future, context, message in iter(self._calls.get, None):
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(_Outcome(context.run(self._function, message)))
                except BaseException as error:
                    future.set_result(_Outcome(error=error))
