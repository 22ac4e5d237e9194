"""Run an asyncio client in a background thread and call it from the application's threads.

A signal handler can raise an exception anywhere in the main thread. That could leave the lock of a
`concurrent.futures.Future` held and block the event loop, so calls wait on a `SimpleQueue` instead.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from queue import Empty, SimpleQueue
from typing import Any, ParamSpec, Protocol, TypeVar, cast

from scalable.client.connection import ConnectionLost
from scalable.client.fork import current_process, require_process
from scalable.client.producer.shutdown import PORTAL_THREAD_NAME


class Startable(Protocol):
    async def start(self) -> None: ...


P = ParamSpec("P")
T = TypeVar("T")
ClientT = TypeVar("ClientT", bound=Startable)

MAX_WAIT_SECONDS = 1.0
"""How often a waiting thread checks that the event loop is still running."""


class _ExitSafeExecutor(ThreadPoolExecutor):
    """Runs calls inline once Python has stopped its thread pools, so that the flush at exit can reconnect."""

    def submit(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        with suppress(RuntimeError):
            return super().submit(function, *args, **kwargs)
        result: Future[T] = Future()
        result.set_result(function(*args, **kwargs))
        return result


@dataclass(slots=True)
class _Call:
    """A coroutine function to await in the event loop. Its outcome is a result and an error."""

    function: Callable[[], Awaitable[Any]]
    outcome: SimpleQueue[tuple[Any, BaseException | None]] = field(default_factory=SimpleQueue)
    task: asyncio.Task[Any] | None = None
    abandoned: bool = False

    def cancel(self) -> None:
        if self.task is not None:
            self.task.cancel()

    def finish(self, task: asyncio.Task[Any]) -> None:
        error = _closed_error() if task.cancelled() else task.exception()
        self.outcome.put((task.result() if error is None else None, error))
        self.task = None


def _closed_error() -> ConnectionLost:
    return ConnectionLost(1000, "the client was closed")


class Portal:
    """The event loop of one blocking client. Calls raise ConnectionLost once it has stopped."""

    def __init__(self) -> None:
        self._stopped = self.closing = False
        self._process = current_process()
        self._tasks: set[asyncio.Task[Any]] = set()
        self._stop_requested = asyncio.Event()
        self._loop = self._create_loop()
        self._loop.set_default_executor(_ExitSafeExecutor())
        # A daemon thread does not hang the exit of a program that never calls `close`.
        self._thread = threading.Thread(target=self._run_loop, name=PORTAL_THREAD_NAME, daemon=True)
        self._thread.start()

    def _create_loop(self) -> asyncio.AbstractEventLoop:
        return asyncio.new_event_loop()

    def _run_loop(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(self._serve())

    async def _serve(self) -> None:
        await self._stop_requested.wait()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _start(self, call: _Call) -> None:
        if self._stopped:
            call.outcome.put((None, _closed_error()))
            return
        task = call.task = asyncio.create_task(self._invoke(call))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(call.finish)

    async def _invoke(self, call: _Call) -> Any:
        self._before_call()
        return None if call.abandoned else await call.function()

    def _before_call(self) -> None:
        """Let a subclass finish the work that was requested before this call."""

    def require_application_thread(self) -> None:
        if threading.current_thread() is self._thread:
            raise RuntimeError("A blocking client cannot be called from one of its own callbacks.")

    def _require_running(self) -> None:
        require_process(self._process, "client")
        if self._stopped:
            raise _closed_error()

    def _call_soon(self, callback: Callable[..., object], *args: object) -> None:
        with suppress(RuntimeError):  # The loop is closed.
            self._loop.call_soon_threadsafe(callback, *args)

    def _wait(self, replies: SimpleQueue[T]) -> T:
        while True:
            is_running = not self._loop.is_closed()  # An interrupt can make `Thread.is_alive` wrong for good.
            with suppress(Empty):
                return replies.get(is_running, MAX_WAIT_SECONDS)
            if not is_running:
                raise _closed_error()

    def run(self, function: Callable[P, Awaitable[T]], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Await a coroutine function in the event loop and return its result. An interrupt cancels it."""
        self._require_running()
        self.require_application_thread()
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

    def close(self, cleanup: Callable[[], Awaitable[None]]) -> None:
        """Run `cleanup` and stop the event loop, unless it has stopped or belongs to the parent process."""
        if self._process != current_process():
            return
        self.require_application_thread()
        try:
            if not self._stopped:
                self.closing = True
                self.run(cleanup)
        finally:
            self.stop()

    def stop(self) -> None:
        """Cancel pending calls and wait for the thread to exit."""
        self._stopped = True
        self._call_soon(self._stop_requested.set)
        self._thread.join()


def start_client(
    factory: Callable[P, ClientT], /, *args: P.args, **kwargs: P.kwargs
) -> tuple[Portal, ClientT]:
    """Create and start an asyncio client in a new event loop."""
    portal = Portal()
    try:
        client = portal.call(factory, *args, **kwargs)
        portal.run(client.start)
    except BaseException:
        portal.stop()
        raise
    return portal, client
