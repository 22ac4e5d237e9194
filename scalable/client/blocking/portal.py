"""Run an asyncio client in the shared event loop and call it from the application's threads.

A signal handler can raise an exception anywhere in the main thread. That could leave the lock of a
`concurrent.futures.Future` held and block the event loop, so calls wait on a `SimpleQueue` instead.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import copy_context
from dataclasses import dataclass, field
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any, ParamSpec, Protocol, Self, TypeVar, cast

from scalable.client.blocking.loop import (
    LoopThread,
    Observer,
    client_workers,
    create_workers,
    in_loop_thread,
    task_observer,
)
from scalable.client.callbacks import CallbackThread
from scalable.client.fork import current_process, require_process
from scalable.client.greenlets import new_queue
from scalable.client.interrupts import suppress_errors
from scalable.client.nodes import ConnectionLost


class Client(Protocol):
    async def start(self) -> None: ...

    async def close(self, timeout_seconds: float) -> None: ...


P = ParamSpec("P")
T = TypeVar("T")
ClientT = TypeVar("ClientT", bound=Client)

MAX_WAIT_SECONDS = 1.0
"""How often a waiting thread checks that the event loop is still running."""


@dataclass(slots=True)
class _Call:
    """A coroutine function to await in the event loop. Its outcome is a result and an error."""

    function: Callable[[], Awaitable[Any]]
    outcome: SimpleQueue[tuple[Any, BaseException | None]] = field(default_factory=new_queue)
    task: asyncio.Task[Any] | None = None
    abandoned: bool = False

    async def invoke(self) -> Any:
        return None if self.abandoned else await self.function()

    def cancel(self) -> None:
        if self.task is not None:
            self.task.cancel()

    def finish(self, task: asyncio.Task[Any]) -> None:
        error = _closed_error() if task.cancelled() else task.exception()
        result = task.result() if error is None else None
        self.outcome.put((result, error))
        self.task = None


def _closed_error() -> ConnectionLost:
    return ConnectionLost(1000, "the client was closed")


def require_application_thread() -> None:
    if in_loop_thread():  # The garbage collector can run a finalizer there.
        raise RuntimeError("A blocking client cannot be called from the SDK's event loop.")


class Portal:
    """One blocking client's access to the event loop. Calls raise ConnectionLost unless it is open."""

    def __init__(self, observer: Observer | None = None) -> None:
        require_application_thread()

        self.callbacks = CallbackThread()
        self._stopped = True
        self._process = current_process()
        self._tasks: set[asyncio.Task[Any]] = set()
        self._closer: asyncio.Task[None] | None = None

        self._context = copy_context()
        self._context.run(task_observer.set, observer)
        self._context.run(client_workers.set, create_workers())

    @property
    def closing(self) -> bool:
        return self._closer is not None

    @property
    def needs_loop(self) -> bool:
        return bool(self._tasks) or self.closing

    # Application threads

    def open(self) -> Self:
        try:
            self._thread = LoopThread.acquire(self)
            self._loop = self._thread.loop
            self._stopped = False
        except BaseException:
            LoopThread.release(self)
            raise
        return self

    def _require_running(self) -> None:
        require_process(self._process, "client")
        if self._stopped:
            raise _closed_error()

    def _call_soon(self, callback: Callable[..., object], *args: object) -> None:
        with suppress_errors(RuntimeError):  # The loop is closed.
            self._loop.call_soon_threadsafe(callback, *args, context=self._context)

    def prepare_for_fork(self) -> None:
        self._thread.prepare_for_fork()

    def _wait(self, replies: SimpleQueue[T]) -> T:
        while True:
            is_running = not self._loop.is_closed()  # An interrupt can make `Thread.is_alive` wrong for good.
            with suppress(Empty):
                reply = replies.get(is_running, MAX_WAIT_SECONDS)
                self.prepare_for_fork()
                return reply
            if not is_running:
                raise _closed_error()

    def run(self, function: Callable[P, Awaitable[T]], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Await a coroutine function in the event loop and return its result. An interrupt cancels it."""
        self._require_running()
        require_application_thread()

        call = _Call(lambda: function(*args, **kwargs))
        try:
            self._call_soon(self._start, call)
            result, error = self._wait(call.outcome)
        except BaseException:
            call.abandoned = True
            self._call_soon(call.cancel)
            raise

        if error is not None:
            raise error
        return cast("T", result)

    def call(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Call a regular function in the event loop and return its result."""

        async def invoke() -> T:
            return function(*args, **kwargs)

        return self.run(invoke)

    def start(self, factory: Callable[[], ClientT], adopt: Callable[[ClientT], T]) -> T:
        """Open the portal, create and start an asyncio client, and return what `adopt` makes of the client.

        If any of that fails or is interrupted, close the client and the portal.
        """
        started: list[ClientT] = []

        async def start() -> ClientT:
            client = factory()
            await client.start()
            started.append(client)
            return client

        async def discard() -> None:
            await self._cancel_calls()
            for client in started:  # A client whose start fails stops itself.
                with suppress(Exception):
                    await client.close(MAX_WAIT_SECONDS)

        try:
            self.open()
            return adopt(self.run(start))
        except BaseException:
            self.close(discard)
            raise

    def close(self, cleanup: Callable[[], Awaitable[None]]) -> None:
        """Run `cleanup` once and cancel the running calls, unless the client belongs to the parent process.

        An interrupt ends only the wait. A cancelled cleanup could leave tasks behind in the shared loop.
        """
        if self._process != current_process() or self._stopped:
            return

        require_application_thread()
        call = _Call(cleanup)
        error = None
        self._call_soon(self._start_closing, call)
        with suppress(ConnectionLost):  # Another thread has closed the last client.
            _, error = self._wait(call.outcome)

        if not self._thread.users:
            self._thread.join()
        self._thread.logs.wait(MAX_WAIT_SECONDS)
        if error is not None:
            raise error

    def close_soon(self, cleanup: Callable[[], Awaitable[None]]) -> None:
        """Begin to close, without waiting or taking a lock. The cleanup must report its own errors."""
        self._call_soon(self._start_closing, _Call(cleanup))

    # The event loop

    def _start(self, call: _Call) -> None:
        if self._closer is not None and self._closer.done():
            call.outcome.put((None, _closed_error()))
            return

        task = call.task = asyncio.create_task(call.invoke())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(call.finish)

    def _start_closing(self, call: _Call) -> None:
        if self._closer is None:
            self._closer = asyncio.create_task(self._close(call))
            self._closer.add_done_callback(partial(self._stop, call), context=self._context)
        else:
            self._closer.add_done_callback(lambda _: call.outcome.put((None, None)))

    async def _close(self, call: _Call) -> None:
        try:
            await call.invoke()
        finally:
            await self._cancel_calls()

    async def _cancel_calls(self) -> None:
        while self._tasks:
            for task in self._tasks:
                task.cancel()
            await asyncio.wait(self._tasks)

    def _stop(self, call: _Call, closer: asyncio.Task[None]) -> None:
        self.callbacks.stop()
        LoopThread.release(self)
        self._stopped = True
        call.finish(closer)
