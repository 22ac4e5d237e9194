"""Run synchronous services from the event loop on a thread pool.

A call first waits for a *slot* in a fair pool, which has one per thread. It then goes straight to the job
queue of an idle thread, so calls never wait behind each other in a queue that knows no tenants.
"""

import asyncio
import select
import threading
from collections.abc import Awaitable, Callable
from contextvars import copy_context
from functools import partial
from queue import SimpleQueue
from time import monotonic
from typing import Any, ParamSpec, Protocol, TypeVar

from django.db import DEFAULT_DB_ALIAS, connections
from django.db.backends.base.base import BaseDatabaseWrapper

from scalable.db.backend.base import drop, drop_if_obsolete
from scalable.db.backend.deadlines import SHORT_STATEMENT_SECONDS, limit_statements
from scalable.node.fairness import FairPool, Reservation
from scalable.utils.limited_process import cpu_time

P = ParamSpec("P")
T = TypeVar("T")

WAITING_PER_THREAD = 256
"""For each role."""
HEALTH_CHECK_IDLE_SECONDS = 1.0
"""A thread that was idle for this long tests its connection, because it may have missed a restart."""

Job = tuple[asyncio.Future[Any], Callable[[], Any], Reservation]


class Call(Protocol):
    """The signature of `ServiceExecutor.call`."""

    def __call__(self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> Awaitable[T]:
        """Run `function` on a worker thread."""


class ServiceExecutor:
    """A fair, bounded thread pool. Each thread keeps its database connection and reconnects after an error.

    Every message passes through here. The threads complete asyncio futures directly, because the second
    future and the locks of `run_in_executor` cost more than the thread switch itself.

    A call goes to the thread that finished last. Its PostgreSQL process is still in the CPU caches.
    """

    def __init__(self, *, threads: int, name: str = "service threads") -> None:
        self._slots = FairPool(name, total=threads, waiting_per_role=threads * WAITING_PER_THREAD)
        self._threads: list[threading.Thread] = []
        self._idle: list[SimpleQueue[Job | None]] = []
        """The job queues of the idle threads. None tells a thread to end."""
        self._lock = threading.Lock()
        self._closed = False

    @property
    def unfinished(self) -> int:
        """The number of running and queued calls."""
        return self._slots.used + self._slots.waiting

    async def call(self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Run `function` on a thread, after fair queuing. Cancellation skips a call that has not started.

        Raises TooManyRequests if the caller has too many calls waiting, or RuntimeError after `close`.
        """
        slot = self._slots.reservation()
        await slot.acquire()
        return await self._submit(partial(function, *args, **kwargs), slot)

    async def call_now(self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Like `call`, for a caller that has a time slice and knows that a thread is free."""
        slot = self._slots.reservation()
        slot.resize(1)
        return await self._submit(partial(function, *args, **kwargs), slot)

    def _submit(self, call: Callable[[], T], slot: Reservation) -> asyncio.Future[T]:
        """Hand a call to a thread. Its slot stays taken until it returns, even if the caller has gone."""
        future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        job = future, partial(copy_context().run, call), slot
        try:
            self._find_thread().put(job)
        except RuntimeError:
            slot.release()
            raise
        return future

    def close(self) -> None:
        """Wait for the running calls and close the database connections. The queued calls fail."""
        with self._lock:
            self._closed = True
            for jobs in self._idle:
                jobs.put(None)

        for thread in self._threads:
            thread.join()

    def _find_thread(self) -> SimpleQueue[Job | None]:
        """Return the job queue of an idle thread, or of a new one."""
        with self._lock:
            if self._closed:
                raise RuntimeError("The service executor is closed.")
            if self._idle:
                return self._idle.pop()

            jobs: SimpleQueue[Job | None] = SimpleQueue()
            name = f"{self._slots.name} {len(self._threads)}"
            thread = threading.Thread(target=self._work, args=[jobs], name=name, daemon=True)
            thread.start()
            self._threads.append(thread)
            return jobs

    @limit_statements(SHORT_STATEMENT_SECONDS)  # One stuck append would hold up all the others.
    def _work(self, jobs: SimpleQueue[Job | None]) -> None:
        connection = connections[DEFAULT_DB_ALIAS]
        used_at = monotonic()
        while job := jobs.get():
            if monotonic() - used_at >= HEALTH_CHECK_IDLE_SECONDS and not connection.is_usable():
                drop(connection)
            drop_if_obsolete(connection)

            self._run(connection, job, jobs)
            del job  # An idle thread must not keep a batch in memory.
            used_at = monotonic()

        connection.close()

    def _run(self, connection: BaseDatabaseWrapper, job: Job, jobs: SimpleQueue[Job | None]) -> None:
        """Run a job on this thread, and have the event loop complete its future."""
        future, call, slot = job
        # `complete` gives the future its outcome. It runs on the event loop, as futures are not thread-safe.
        complete: Callable[[], object] = future.cancel
        started_at = cpu_time()
        if not future.cancelled():
            try:
                complete = partial(future.set_result, _call_with(connection, call))
            except BaseException as error:
                complete = partial(future.set_exception, error)
        cpu_seconds = cpu_time() - started_at

        with self._lock:  # Do this first, so that the next call in this slot finds the thread idle.
            if self._closed:
                jobs.put(None)
            else:
                self._idle.append(jobs)

        try:
            future.get_loop().call_soon_threadsafe(_finish, future, complete, slot, cpu_seconds)
        except RuntimeError:  # The loop is closed, so no task is waiting.
            slot.release()


def _finish(
    future: asyncio.Future[Any], complete: Callable[[], object], slot: Reservation, cpu_seconds: float
) -> None:
    """Complete a call on the event loop, charge its tenant for the CPU time, and free its slot."""
    if not future.cancelled():
        complete()
    slot.caller.allocation.charge(cpu_seconds)
    slot.release()


def _call_with(connection: BaseDatabaseWrapper, call: Callable[[], T]) -> T:
    """Return the result of `call`. Drop the connection after a database error that may have broken it."""
    try:
        return call()
    except StopIteration as error:  # A future rejects this exception, and its waiter would hang.
        raise RuntimeError("The service raised StopIteration.") from error
    finally:
        if connection.errors_occurred:
            drop(connection)


def drop_if_hung_up(connection: BaseDatabaseWrapper) -> None:
    """Drop an idle connection that the server has closed. This needs no round trip."""
    if connection.connection is not None and not connection.connection.closed:
        poll = select.poll()
        poll.register(connection.connection.fileno(), select.POLLIN)
        if poll.poll(0):  # A server sends nothing else to an idle session.
            drop(connection)
