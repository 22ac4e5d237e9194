"""Run synchronous services from the event loop on a thread pool."""

import asyncio
import select
import threading
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from queue import SimpleQueue
from time import monotonic
from typing import Any, ParamSpec, Protocol, TypeVar

from django.db import DEFAULT_DB_ALIAS, connections
from django.db.backends.base.base import BaseDatabaseWrapper

from scalable.domain.errors import TooManyRequests
from scalable.metadata.engine.deadlines import SHORT_STATEMENT_SECONDS, limit_statements

P = ParamSpec("P")
T = TypeVar("T")

WAITING_PER_THREAD = 256
RETRY_AFTER_SECONDS = 1.0
HEALTH_CHECK_IDLE_SECONDS = 1.0
"""A thread that was idle for this long tests its connection, because it may have missed a restart."""

Job = tuple[asyncio.Future[Any], Callable[[], Any]]


class Call(Protocol):
    """The signature of `ServiceExecutor.call`."""

    def __call__(self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> Awaitable[T]:
        """Run `function` on a worker thread."""


class ServiceExecutor:
    """A bounded thread pool. Each thread keeps its database connection and reconnects after an error.

    Every message passes through here. The threads complete asyncio futures directly, because the second
    future and the locks of `run_in_executor` cost more than the thread switch itself.

    A call goes to the thread that finished last. Its PostgreSQL process is still in the CPU caches.
    """

    def __init__(self, *, threads: int) -> None:
        self._max_threads = threads
        self._limit = threads * WAITING_PER_THREAD
        self._threads: list[threading.Thread] = []
        self._idle: list[SimpleQueue[Job | None]] = []
        self._waiting: deque[Job] = deque()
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
        job = future, partial(copy_context().run, partial(function, *args, **kwargs))
        with self._lock:
            if self._closed:
                raise RuntimeError("The service executor is closed.")
            if not self._idle and len(self._threads) < self._max_threads:
                self._start_thread()
            self._unfinished.add(future)
            if self._idle:
                self._idle.pop().put(job)
            else:
                self._waiting.append(job)
        return await future

    def close(self) -> None:
        """Cancel the queued calls, wait for the running ones and close the database connections."""
        with self._lock:
            self._closed = True
            for jobs in self._idle:
                jobs.put(None)
        for thread in self._threads:
            thread.join()

    def _start_thread(self) -> None:
        jobs: SimpleQueue[Job | None] = SimpleQueue()
        thread = threading.Thread(
            target=self._work, args=[jobs], name=f"service_{len(self._threads)}", daemon=True
        )
        thread.start()
        self._threads.append(thread)
        self._idle.append(jobs)

    @limit_statements(SHORT_STATEMENT_SECONDS)  # One stuck append would hold up all the others.
    def _work(self, jobs: SimpleQueue[Job | None]) -> None:
        connection, used_at = connections[DEFAULT_DB_ALIAS], monotonic()
        while job := jobs.get():
            if monotonic() - used_at >= HEALTH_CHECK_IDLE_SECONDS and not connection.is_usable():
                drop(connection)
            self._run(connection, job, jobs)
            del job  # An idle thread must not keep a batch in memory.
            used_at = monotonic()
        connection.close()

    def _run(self, connection: BaseDatabaseWrapper, job: Job, jobs: SimpleQueue[Job | None]) -> None:
        future, call = job
        complete: Callable[[], object] = future.cancel
        if not (self._closed or future.cancelled()):
            try:
                complete = partial(future.set_result, _call_with(connection, call))
            except BaseException as error:
                complete = partial(future.set_exception, error)
        self._unfinished.discard(future)
        self._request_job(jobs)  # Do this first, so that the caller's next call can use this thread.
        with suppress(RuntimeError):  # The loop is closed, so no task is waiting.
            future.get_loop().call_soon_threadsafe(lambda: future.cancelled() or complete())

    def _request_job(self, jobs: SimpleQueue[Job | None]) -> None:
        with self._lock:
            if self._waiting:
                jobs.put(self._waiting.popleft())
            elif self._closed:
                jobs.put(None)
            else:
                self._idle.append(jobs)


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


def drop_if_hung_up(connection: BaseDatabaseWrapper) -> None:
    """Drop an idle connection that the server has closed. This needs no round trip."""
    if connection.connection is not None and not connection.connection.closed:
        poll = select.poll()
        poll.register(connection.connection.fileno(), select.POLLIN)
        if poll.poll(0):  # A server sends nothing else to an idle session.
            drop(connection)
