"""Call the handler within its time limit, and let it reject its message or ask for more time.

A call is *overdue* once it has passed its deadline. An `async` handler is then cancelled, and fails. A call
is *stuck* if it is overdue and cannot be stopped: it runs in a thread, or has outlasted its cancellation. See
docs/design/queues.md#workers.
"""

import asyncio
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
        self.reason = reason
        self.delay_seconds = delay_seconds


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
    """Log why a message failed, and return the failure to record for it.

    If the handler raised only `Reject`, that gives the reason and the delay. Anything else is logged as an
    error.
    """
    causes = _ungroup(error)

    rejections = [cause for cause in causes if isinstance(cause, Reject)]
    if len(rejections) == len(causes):
        rejection = rejections[0]
        logger.info("The handler rejected %s: %s", describe(message), rejection.reason)
        return Failure(rejection.reason, rejection.delay_seconds)

    logger.error("Could not handle %s", describe(message), exc_info=error)
    reasons = ["".join(traceback.format_exception_only(cause)).strip() for cause in causes]
    distinct_reasons = dict.fromkeys(reasons)
    return Failure("; ".join(distinct_reasons))


def _ungroup(error: BaseException) -> list[BaseException]:
    """Return the exceptions in a group, such as that of `asyncio.TaskGroup`, whose own text says little."""
    if not isinstance(error, BaseExceptionGroup):
        return [error]

    causes = []
    for member in error.exceptions:
        causes += _ungroup(member)
    return causes


def describe(message: BaseMessage) -> str:
    return f"message {message.message_id.segment_id}:{message.message_id.offset} of {message.topic}"


def identify(message: BaseMessage) -> Hashable:
    """Return a key for a message that is the same for each of its deliveries.

    A consumer's topics share a namespace, so the topic's name suffices. The time distinguishes the messages
    of a recreated topic.
    """
    return message.topic.name, message.message_id, message.published_at_ms


@dataclass(eq=False, slots=True)
class _Call:
    """One call of the handler."""

    message: BaseMessage
    deadline: float
    """When the call becomes overdue.

    A cancellation moves this by `CANCELLATION_SECONDS`, and becoming stuck moves it by `STUCK_SECONDS`.
    """
    task: asyncio.Task[Any]
    thread_id: int = 0
    """The thread that runs the handler, or 0 for the event loop."""
    is_in_function: bool = False
    """Whether the handler has been entered and has not ended yet."""
    is_cancellable: bool = False
    """Whether the task awaits the handler's coroutine, so that a cancellation reaches the handler."""
    was_cancelled: bool = False
    """Whether the time limit has cancelled the task."""
    jobs: Jobs = field(default_factory=set)
    """The unfinished work that an `async` handler has passed to executors."""

    @property
    def is_running(self) -> bool:
        """Whether the handler's code may still run, which can outlast the task."""
        return self.is_in_function or bool(self.jobs)

    async def wait_for_jobs(self) -> None:
        """Wait for the jobs, so that no retry overlaps them. At the deadline, the call becomes stuck."""
        self.is_cancellable = False
        while self.jobs:  # noqa: ASYNC110 - they end in other threads
            await asyncio.sleep(POLL_SECONDS)


class _Outcome(NamedTuple):
    """What a handler's thread passes to the event loop.

    The error is a field, because a future cannot carry every exception: it refuses StopIteration.
    """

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

        self._function = function
        self._consumer = consumer
        self._is_async = inspect.iscoroutinefunction(function)

        self._calls: SimpleQueue[tuple[asyncio.Future[_Outcome], Context, _Call] | None] = new_queue()
        """The calls that wait for a thread, each with the future for its outcome. None ends one thread."""
        self._threads = 0
        self._databases: Databases | None = None

        self._time_limit_seconds = self.callback_limit_seconds = time_limit_seconds
        self._timed: set[_Call] = set()
        """The running calls that are not stuck."""
        self.stuck: dict[Hashable, _Call] = {}
        """The overdue calls that cannot be stopped, by the identity of their message."""
        self.overdue = Failure(f"The handler exceeded its time limit of {time_limit_seconds:g} s")
        """The failure of a call that has exceeded the time limit."""

    def start(self, concurrency: int) -> None:
        """Prepare the running event loop, and start the threads if the handler is a blocking function."""
        track_jobs(asyncio.get_running_loop())
        if self._is_async:
            return

        for number in range(concurrency):
            threading.Thread(target=self._serve, name=f"scalable-worker-{number}", daemon=True).start()
            self._threads += 1

    def stop(self) -> None:
        """End each thread once its call has returned."""
        for _ in range(self._threads):
            self._calls.put(None)

    async def call(self, message: BaseMessage) -> Failure | None:
        """Run the handler once, and wait until it has ended. Return why it failed, or None after a success.

        The handler's exceptions become the failure, and so does a cancellation by the time limit. If anybody
        else cancels the task, CancelledError is raised.
        """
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
            # The time limit's own cancellation is a failure. Any further one must end the task.
            own_cancellations = 1 if call.was_cancelled else 0
            if isinstance(error, asyncio.CancelledError) and task.cancelling() > own_cancellations:
                raise
            failure = report_failure(message, error)
            await call.wait_for_jobs()
        else:
            if call.was_cancelled:  # The handler has swallowed the cancellation, but still counts as failed.
                await call.wait_for_jobs()
        finally:
            self._timed.discard(call)
            if self.stuck:
                self.stuck.pop(identify(message), None)

        return self.overdue if call.was_cancelled else failure

    async def call_back(self, callback: KeyCallback, keys: KeySet) -> None:
        """Run `on_assigned` or `on_revoked`, in a thread if the handler is a blocking function.

        Raises HandlerStuck if the callback takes longer than `callback_limit_seconds`.
        """

        def call_in_thread() -> object:
            try:
                return callback(keys)
            finally:
                self._close_connections(only_stale=False)

        self._databases = self._databases or find_databases()
        limit_seconds = self.callback_limit_seconds

        try:
            async with asyncio.timeout(limit_seconds) as limit:
                if self._is_async:
                    await call_in_loop(callback, keys)
                else:
                    result = await asyncio.to_thread(call_in_thread)
                    if inspect.isawaitable(result):
                        await result
        except TimeoutError:
            # The callback may have raised a TimeoutError of its own, which is passed on.
            if limit.expired():
                raise HandlerStuck(
                    f"The callback {callback!r} did not return within {limit_seconds:g} s."
                ) from None
            raise

    def watch_calls(self) -> Callable[[], bool]:
        """Return a function that tells, in any thread, whether one of the current calls still runs."""
        calls = [*self._timed, *self.stuck.values()]
        return lambda: any(call.is_running for call in calls)

    def find_overdue(self, now: float) -> BaseMessage | None:
        """Return the message of a call that was overdue at `now`, or None. Any thread may call this.

        Only the calls that `enforce_time_limit` has yet to cancel or mark as stuck are considered.
        """
        return next((call.message for call in self._timed.copy() if call.deadline <= now), None)

    def enforce_time_limit(self) -> None:
        """Cancel the overdue calls. Mark as stuck those that cannot be cancelled or have ignored it."""
        now = monotonic()
        overdue_calls = [call for call in self._timed if call.deadline <= now]

        for call in overdue_calls:
            problem = f"{self.overdue.reason} for {describe(call.message)}"
            if call.is_cancellable and not call.was_cancelled:
                logger.error("%s, and is cancelled", problem)
                call.was_cancelled = True
                call.deadline = now + CANCELLATION_SECONDS
                call.task.cancel()
            else:
                logger.error("%s, and cannot be stopped%s", problem, _format_stack(call.thread_id))
                self.stuck[identify(call.message)] = call
                self._timed.remove(call)
                call.deadline = now + STUCK_SECONDS

    async def _await(self, call: _Call, result: Any) -> None:
        """Await the coroutine that the handler has returned, with its own thread for Django's ORM."""
        # A blocking function may have returned this coroutine. From here on, the call runs in the event loop.
        call.is_cancellable = True
        call.is_in_function = True
        call.thread_id = 0
        current_jobs.set(call.jobs)

        databases = self._databases
        context = None if databases is None else databases.reserve_thread()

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
        """Run queued calls in this thread until `stop` queues None."""
        for future, context, call in iter(self._calls.get, None):
            # Set this first, or a stopping worker could miss a call that is about to start.
            call.is_in_function = True
            call.thread_id = threading.get_ident()
            if future.cancelled():
                call.is_in_function = False
                continue

            # As around a Django request, drop broken and expired database connections before and after.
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
    """Return a thread's stack as the end of a log message, or "" if there is no such thread."""
    frame = sys._current_frames().get(thread_id)  # noqa: SLF001 - documented, despite its name
    if frame is None:
        return ""
    return ". It is at:\n" + "".join(traceback.format_stack(frame)).rstrip()
