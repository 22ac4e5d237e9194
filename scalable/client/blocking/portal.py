"""Run an asyncio client in a background thread and call it through an anyio blocking portal."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import CancelledError, Future, ThreadPoolExecutor
from contextlib import suppress
from typing import Any, ParamSpec, Protocol, TypeVar

from anyio.from_thread import BlockingPortal

from scalable.client.connection import ConnectionLost
from scalable.client.fork import current_process, require_process
from scalable.client.producer.shutdown import PORTAL_THREAD_NAME


class Startable(Protocol):
    async def start(self) -> None: ...


P = ParamSpec("P")
T = TypeVar("T")
ClientT = TypeVar("ClientT", bound=Startable)


class _ExitSafeExecutor(ThreadPoolExecutor):
    """Runs calls inline once Python has stopped its thread pools, so that the flush at exit can reconnect."""

    def submit(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        with suppress(RuntimeError):
            return super().submit(function, *args, **kwargs)
        result: Future[T] = Future()
        result.set_result(function(*args, **kwargs))
        return result


class Portal:
    """The event loop of one blocking client. Calls raise ConnectionLost once it has stopped."""

    def __init__(self) -> None:
        ready: Future[BlockingPortal] = Future()

        async def serve() -> None:
            asyncio.get_running_loop().set_default_executor(_ExitSafeExecutor())
            async with BlockingPortal() as portal:
                ready.set_result(portal)
                await portal.sleep_until_stopped()

        def run_loop() -> None:
            try:
                self._run_loop(serve())
            except Exception as error:
                if ready.done():
                    raise
                ready.set_exception(error)

        # `start_blocking_portal` waits for its thread when it is finalized. That would hang the exit of a
        # program that never calls `close`, so the portal runs in a plain daemon thread instead.
        self._thread = threading.Thread(target=run_loop, name=PORTAL_THREAD_NAME, daemon=True)
        self._thread.start()
        self._portal = ready.result()
        self._lock = threading.RLock()
        self._stopped = self.closing = False
        self._process = current_process()

    def _run_loop(self, main: Coroutine[Any, Any, None]) -> None:
        asyncio.run(main)

    def run(self, function: Callable[P, Awaitable[T]], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Await a coroutine function in the event loop and return its result."""
        require_process(self._process, "client")
        if threading.current_thread() is self._thread:
            raise RuntimeError("A blocking client cannot be called from one of its own callbacks.")
        with self._lock:
            if self._stopped:
                raise ConnectionLost(1000, "the client was closed")
            future: Future[T] = self._portal.start_task_soon(lambda: function(*args, **kwargs))
        try:
            return future.result()
        except CancelledError:
            raise ConnectionLost(1000, "the client was closed") from None
        except BaseException:
            # After Ctrl-C, an abandoned `receive` must not go on to take a message.
            future.cancel()
            raise

    def call(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Call a regular function in the event loop and return its result."""

        async def invoke() -> T:
            return function(*args, **kwargs)

        return self.run(invoke)

    def close(self, cleanup: Callable[[], Awaitable[None]]) -> None:
        """Run `cleanup` and stop the event loop, unless it has stopped or belongs to the parent process."""
        if not self._stopped and self._process == current_process():
            self.closing = True
            try:
                self.run(cleanup)
            finally:
                self.stop()

    def stop(self) -> None:
        """Cancel pending calls and wait for the thread to exit."""
        with self._lock:
            if not self._stopped:
                self._stopped = True
                self._portal.start_task_soon(lambda: self._portal.stop(cancel_remaining=True))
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
