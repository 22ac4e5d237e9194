"""Run synchronous services from the event loop on a thread pool."""

import asyncio
import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from queue import SimpleQueue
from typing import Any, ParamSpec, Protocol, TypeVar

from django.db import DEFAULT_DB_ALIAS, connections
from django.db.backends.base.base import BaseDatabaseWrapper

from scalable.domain.errors import TooManyRequests

P = ParamSpec("P")
T = TypeVar("T")

WAITING_PER_THREAD = 256
RETRY_AFTER_SECONDS = 1.0


class Call(Protocol):
    """The signature of `ServiceExecutor.call`."""

    def __call__(self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> Awaitable[T]:
        """Run `function` on a worker thread."""


class ServiceExecutor:
    """A bounded thread pool. Each thread keeps its database connection and reconnects after an error.

    Every message passes through here. The threads complete asyncio futures directly, because the second
    future and the locks of `run_in_executor` cost more than the thread switch itself.
    """

    def __init__(self, *, threads: int) -> None:
        self._max_threads = threads
        self._limit = threads * WAITING_PER_THREAD
        self._threads: list[threading.Thread] = []
        self._queue: SimpleQueue[tuple[asyncio.Future[Any], Callable[[], Any]] | None] = SimpleQueue()
        self._unfinished: set[asyncio.Future[Any]] = set()
        self._lock = threading.Lock()
        self._closed = False

    @property
    def unfinished(self) -> int:
        """The number of running and queued calls."""
        return len(self._unfinished)

    async def call(self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Run `function` on a worker thread. Cancellation skips the call unless it has started.

        Raises TooManyRequests if the queue is full, or RuntimeError after `close`.
        """
        if self.unfinished >= self._limit:
            raise TooManyRequests(limit=self._limit, retry_after_seconds=RETRY_AFTER_SECONDS)
        future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        with self._lock:
            if self._closed:
                raise RuntimeError("The service executor is closed.")
            if len(self._threads) < min(self.unfinished + 1, self._max_threads):
                thread = threading.Thread(
                    target=self._work, name=f"service_{len(self._threads)}", daemon=True
                )
                thread.start()
                self._threads.append(thread)
            self._unfinished.add(future)
            self._queue.put((future, partial(copy_context().run, partial(function, *args, **kwargs))))
        return await future

    def close(self) -> None:
        """Cancel the queued calls, wait for the running ones and close the database connections."""
        with self._lock:
            self._closed = True
        for _ in self._threads:
            self._queue.put(None)
        for thread in self._threads:
            thread.join()

    def _work(self) -> None:
        connection = connections[DEFAULT_DB_ALIAS]
        while item := self._queue.get():
            self._run(connection, *item)
            del item  # An idle thread must not keep a batch in memory.
        connection.close()

    def _run(self, connection: BaseDatabaseWrapper, future: asyncio.Future[T], call: Callable[[], T]) -> None:
        complete: Callable[[], object] = future.cancel
        if not (self._closed or future.cancelled()):
            try:
                complete = partial(future.set_result, _call_with(connection, call))
            except BaseException as error:
                complete = partial(future.set_exception, error)
        self._unfinished.discard(future)
        with suppress(RuntimeError):  # The loop is closed, so nobody is waiting.
            future.get_loop().call_soon_threadsafe(lambda: future.cancelled() or complete())


def _call_with(connection: BaseDatabaseWrapper, call: Callable[[], T]) -> T:
    try:
        return call()
    except StopIteration as error:  # A future rejects this exception, and its waiter would hang.
        raise RuntimeError("The service raised StopIteration.") from error
    finally:
        if connection.errors_occurred:
            drop(connection)


def drop(connection: BaseDatabaseWrapper) -> None:
    """Close a connection so that no pool reuses it. After a failover it may point to a read-only server."""
    if connection.connection is not None:
        connection.connection.close()
    connection.close()
    connection.errors_occurred = False
