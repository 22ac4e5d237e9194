"""Run synchronous services from the event loop on a thread pool."""

import asyncio
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from functools import partial
from typing import ParamSpec, Protocol, TypeVar

from django.db import connections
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
    """A bounded thread pool. Each thread keeps its database connection and reconnects after an error."""

    def __init__(self, *, threads: int) -> None:
        self._pool = ThreadPoolExecutor(max_workers=threads, thread_name_prefix="service")
        self._limit = threads * WAITING_PER_THREAD
        self._unfinished = 0
        self._lock = threading.Lock()
        self._opened: set[BaseDatabaseWrapper] = set()

    @property
    def unfinished(self) -> int:
        """The number of running and queued calls."""
        return self._unfinished

    async def call(self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Run `function` on a worker thread. Raises TooManyRequests if the queue is full."""
        if self._unfinished >= self._limit:
            raise TooManyRequests(limit=self._limit, retry_after_seconds=RETRY_AFTER_SECONDS)
        self._unfinished += 1
        try:
            loop = asyncio.get_running_loop()
            call = partial(copy_context().run, self._run, partial(function, *args, **kwargs))
            return await loop.run_in_executor(self._pool, call)
        finally:
            self._unfinished -= 1

    def close(self) -> None:
        """Block until the running calls finish, then close the database connections."""
        self._pool.shutdown(wait=True, cancel_futures=True)
        for connection in self._opened:
            connection.inc_thread_sharing()
            connection.close()
        self._opened.clear()

    def _run(self, call: Callable[[], T]) -> T:
        try:
            return call()
        finally:
            for connection in connections.all(initialized_only=True):
                self._track(connection)

    def _track(self, connection: BaseDatabaseWrapper) -> None:
        if connection.errors_occurred:
            drop(connection)
        if connection not in self._opened:
            with self._lock:
                self._opened.add(connection)


def drop(connection: BaseDatabaseWrapper) -> None:
    """Close a connection so that no pool reuses it. After a failover it may point to a read-only server."""
    if connection.connection is not None:
        connection.connection.close()
    connection.close()
    connection.errors_occurred = False
