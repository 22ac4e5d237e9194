"""Call the handler within its time limit, and let it reject its message or ask for more time."""

from __future__ import annotations

import asyncio
import gc
import inspect
import sys
import threading
import traceback
from collections.abc import Callable, Hashable
from contextlib import suppress
from contextvars import Context, ContextVar, copy_context
from dataclasses import dataclass, field
from queue import SimpleQueue
from time import monotonic
from typing import Any, NamedTuple

from scalable.client._utils import time_limit
from scalable.client.connection import logger
from scalable.client.consumer.base import BaseConsumer
from scalable.client.consumer.key_callbacks import KeyCallback, KeySet, call_in_loop
from scalable.client.consumer.message import BaseMessage
from scalable.client.consumer.queue.consumer import validate_extension, validate_rejection
from scalable.client.errors import HandlerStuck
from scalable.client.greenlets import new_queue
from scalable.client.worker.databases import Databases, find_databases
from scalable.client.worker.executors import Jobs, current_jobs, track_jobs

POLL_SECONDS = 0.02
CANCELLATION_SECONDS = 5.0
"""How long a cancelled handler may take to clean up before it counts as stuck."""
STUCK_SECONDS = 300.0
"""How long a stuck handler may delay its message before the process must be restarted."""

_current: ContextVar[_Call] = ContextVar("call")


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
    """Give the running handler at least `seconds` from now, even beyond the worker's time limit.

    Args:
        seconds: The time needed, at most 12 hours.

    Raises:
        ValueError: `seconds` is out of range.
        RuntimeError: The caller is not a worker's handler.
    """
    validate_extension(seconds)

    call = _current.get(None)
    if call is None:
        raise RuntimeError("Call extend_deadline() in a worker's handler, or use the consumer's method.")
    call.deadline = max(call.deadline, monotonic() + seconds)


class Failure(NamedTuple):
    """Why a handler failed, and the delay that it asked for."""

    reason: str
    delay_seconds: float | None = None


def report_failure(message: BaseMessage, error: BaseException) -> Failure:
    """Log why a message failed."""
    errors = _ungroup(error)
    if isinstance(first := errors[0], Reject) and all(isinstance(each, Reject) for each in errors):
        logger.info("The handler rejected %s: %s", describe(message), first.reason)
        return Failure(first.reason, first.delay_seconds)

    logger.error("Could not handle %s", describe(message), exc_info=error)
    reasons = dict.fromkeys("".join(traceback.format_exception_only(each)).strip() for each in errors)
    return Failure("; ".join(reasons))


def _ungroup(error: BaseException) -> list[BaseException]:
    """The text of a group, such as that of `asyncio.TaskGroup`, does not say what failed."""
    if isinstance(error, BaseExceptionGroup):
        return [inner for each in error.exceptions for inner in _ungroup(each)]
    return [error]


def describe(message: BaseMessage) -> str:
    return f"message {message.message_id.segment_id}:{message.message_id.offset} of {message.topic}"


def identify(message: BaseMessage) -> Hashable:
    """A consumer's topics share a namespace. The time distinguishes the messages of a recreated topic."""
    return message.topic.name, message.message_id, message.published_at_ms


@dataclass(eq=False, slots=True)
class _Call:
    message: BaseMessage
    deadline: float
    task: asyncio.Task[Any]
    thread_id: int = 0
    is_in_function: bool = False
    is_cancellable: bool = False
    was_cancelled: bool = False
    jobs: Jobs = field(default_factory=set)

    @property
    def is_running(self) -> bool:
        """Whether the handler's code may still run, which can outlast the task."""
        return self.is_in_function or bool(self.jobs)

    async def wait_for_jobs(self) -> None:
        """Keep a retry from overlapping them. At the deadline, the call becomes stuck."""
        self.is_cancellable = False
        while self.jobs:  # noqa: ASYNC110 - they end in other threads
            await asyncio.sleep(POLL_SECONDS)


class _Outcome(NamedTuple):
    """A future cannot carry every exception: it refuses StopIteration, for example."""

    result: object = None
    error: BaseException | None = None


class Handler:
    """Calls a coroutine function in the event loop, and any other function in a thread.

    The threads are daemons, because a hung handler must not keep a stopped worker's process alive. Python
    would wait for those of a `ThreadPoolExecutor`.
    """

    def __init__(
        self, function: Callable[[Any], object], consumer: BaseConsumer[Any], time_limit_seconds: float
    ) -> None:
        is_generator = inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)
        if is_generator or not callable(function):
            raise ValueError(f"handler must be a function that takes a message, got {function!r}.")

        self._function, self._consumer = function, consumer
        self._is_async = inspect.iscoroutinefunction(function)

        self._calls: SimpleQueue[tuple[asyncio.Future[_Outcome], Context, _Call] | None] = new_queue()
        self._threads = 0
        self._databases: Databases | None = None

        self._time_limit_seconds = self.callback_limit_seconds = time_limit_seconds
        self._timed: set[_Call] = set()
        self.stuck: dict[Hashable, _Call] = {}
        """The overdue calls that cannot be stopped, by the identity of their message."""
        self.overdue = Failure(f"The handler exceeded its time limit of {time_limit_seconds:g} s")

    def start(self, concurrency: int) -> None:
        track_jobs(asyncio.get_running_loop())
        for number in range(0 if self._is_async else concurrency):
            threading.Thread(target=self._serve, name=f"scalable-worker-{number}", daemon=True).start()
            self._threads += 1

    def stop(self) -> None:
        """End each thread once its call has returned."""
        for _ in range(self._threads):
            self._calls.put(None)

    async def call(self, message: BaseMessage) -> Failure | None:
        """Run the handler once, and return only when it has ended."""
        self._databases = self._databases or find_databases()  # The handler itself may set Django up.

        task = asyncio.current_task()
        assert task is not None
        call = _Call(message, monotonic() + self._time_limit_seconds, task)
        _current.set(call)
        self._timed.add(call)

        failure = None
        try:
            with self._consumer.trace(message):
                if self._is_async:
                    await self._await(call, self._function(message))
                else:
                    result, error = await self._call_in_thread(call)
                    if error is not None:
                        raise error
                    if inspect.isawaitable(result):  # A plain function can return a coroutine too.
                        await self._await(call, result)
        except (Exception, SystemExit, asyncio.CancelledError) as error:
            if isinstance(error, asyncio.CancelledError) and task.cancelling() > call.was_cancelled:
                raise
            failure = report_failure(message, error)
            await call.wait_for_jobs()
        else:
            if call.was_cancelled:
                await call.wait_for_jobs()
        finally:
            self._timed.discard(call)
            if self.stuck:
                self.stuck.pop(identify(message), None)

        return self.overdue if call.was_cancelled else failure

    async def call_back(self, callback: KeyCallback, keys: KeySet) -> None:
        """Run `on_assigned` or `on_revoked`. A plain function gets a thread if the handler does."""

        def call_in_thread() -> object:
            try:
                return callback(keys)
            finally:
                self._close_connections(only_stale=False)

        self._databases = self._databases or find_databases()

        try:
            async with time_limit(seconds := self.callback_limit_seconds) as limit:
                if self._is_async:
                    await call_in_loop(callback, keys)
                elif inspect.isawaitable(result := await asyncio.to_thread(call_in_thread)):
                    await result
        except TimeoutError:
            if limit.expired():
                raise HandlerStuck(
                    f"The callback {callback!r} did not return within {seconds:g} s."
                ) from None
            raise

    def watch_calls(self) -> Callable[[], bool]:
        """Return a function that tells, in any thread, whether one of the current calls still runs."""
        calls = [*self._timed, *self.stuck.values()]
        return lambda: any(call.is_running for call in calls)

    def find_overdue(self, now: float) -> BaseMessage | None:
        """Return a message that `enforce_time_limit` has yet to deal with. Any thread may call this."""
        return next((each.message for each in self._timed.copy() if each.deadline <= now), None)

    def enforce_time_limit(self) -> None:
        now = monotonic()
        for call in [each for each in self._timed if each.deadline <= now]:
            problem = f"{self.overdue.reason} for {describe(call.message)}"
            if call.is_cancellable and not call.was_cancelled:
                logger.error("%s, and is cancelled", problem)
                call.was_cancelled, call.deadline = True, now + CANCELLATION_SECONDS
                call.task.cancel()
            else:
                logger.error("%s, and cannot be stopped%s", problem, _format_stack(call.thread_id))
                self.stuck[identify(call.message)] = call
                self._timed.remove(call)
                call.deadline = now + STUCK_SECONDS

    async def _await(self, call: _Call, result: Any) -> None:
        call.is_cancellable, call.is_in_function, call.thread_id = True, True, 0
        current_jobs.set(call.jobs)

        databases = self._databases
        context = databases and databases.reserve_thread()

        try:
            await result
        finally:
            try:
                if databases and databases.has_thread(context):
                    await databases.release_thread(context)
            finally:
                call.is_in_function = False

    async def _call_in_thread(self, call: _Call) -> _Outcome:
        future: asyncio.Future[_Outcome] = asyncio.get_running_loop().create_future()
        self._calls.put((future, copy_context(), call))
        return await future

    def _serve(self) -> None:
        for future, context, call in iter(self._calls.get, None):
            # Set this first, or a stopping worker could miss a call that is about to start.
            call.is_in_function, call.thread_id = True, threading.get_ident()
            if future.cancelled():
                call.is_in_function = False
            else:
                self._close_connections(only_stale=True)
                try:
                    outcome = _Outcome(context.run(self._function, call.message))
                except BaseException as error:
                    outcome = _Outcome(error=error)
                call.is_in_function = False
                self._close_connections(only_stale=True)
                with suppress(RuntimeError):  # The loop is closed, so the worker has stopped.
                    future.get_loop().call_soon_threadsafe(_resolve, future, outcome)
        self._close_connections(only_stale=False)

    def _close_connections(self, *, only_stale: bool) -> None:
        if self._databases is not None:
            self._databases.close(only_stale=only_stale)


def _resolve(future: asyncio.Future[_Outcome], outcome: _Outcome) -> None:
    if not future.cancelled():
        future.set_result(outcome)


def _format_stack(thread_id: int) -> str:
    # Python 3.11 can deadlock if it collects garbage here: https://github.com/python/cpython/issues/106883
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        frame = sys._current_frames().get(thread_id)  # noqa: SLF001 - documented, despite its name
    finally:
        if was_enabled:
            gc.enable()
    return "" if frame is None else ". It is at:\n" + "".join(traceback.format_stack(frame)).rstrip()
