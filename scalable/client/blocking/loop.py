"""The event loop thread that all blocking clients of a process share.

It runs while any of them is open. It runs no code of the application, which could block it.
"""

import asyncio
import logging
import threading
from collections.abc import Callable, Coroutine, Generator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from contextvars import ContextVar, copy_context
from math import inf
from time import monotonic, sleep
from typing import Any, ParamSpec, Protocol, TypeVar

from scalable.client.callbacks import POLL_INTERVAL_SECONDS, CallbackThread
from scalable.client.connection import logger
from scalable.client.fork import PerProcess, current_process, is_current_process
from scalable.client.greenlets import loop_runner, new_event_loop, threads_are_greenlets
from scalable.client.interrupts import suppress_errors
from scalable.client.producer.shutdown import FLUSH_SECONDS, LOOP_THREAD_NAME, exit_flusher
from scalable.client.threads import DaemonExecutor
from scalable.client.uwsgi import PausingEventLoop, is_uwsgi_parent

P = ParamSpec("P")
T = TypeVar("T")

MAX_CLIENT_WORKERS = 16
WORKER_THREAD_NAME = "scalable-client-worker"
DIVERTED_LOGGERS = (
    "scalable.client",
    "scalable.wire.certificates",
    "asyncio",
    "httpx",
    "httpcore.connection",
    "httpcore.http11",
    "httpcore.proxy",
    "httpcore.socks",
)
"""The loggers that the loop's thread and its workers use. A filter does not apply to a logger's children."""


class User(Protocol):
    @property
    def needs_loop(self) -> bool:
        """Whether the loop must keep running although the user has no messages to send."""


class Observer(Protocol):
    """Is called around each step of a task, which lasts from one suspension to the next."""

    def before_step(self) -> None: ...

    def after_step(self) -> None: ...


task_observer: ContextVar[Observer | None] = ContextVar("task_observer", default=None)
"""Observes the tasks that are created in this context."""
client_workers: ContextVar[DaemonExecutor | None] = ContextVar("client_workers", default=None)
"""The threads for this context's blocking calls. A token supplier that hangs then stalls only its client."""
_is_creating_loop = ContextVar("is_creating_loop", default=False)


class _Observed(Coroutine[Any, Any, T]):
    def __init__(self, coroutine: Coroutine[Any, Any, T], observer: Observer) -> None:
        self._coroutine = coroutine
        self._observer = observer

    def _step(self, resume: Callable[..., Any], *args: Any) -> Any:
        self._observer.before_step()
        try:
            return resume(*args)
        finally:
            self._observer.after_step()

    def send(self, value: Any) -> Any:
        return self._step(self._coroutine.send, value)

    def throw(self, *error: Any) -> Any:
        return self._step(self._coroutine.throw, *error)

    def close(self) -> None:
        self._coroutine.close()

    def __await__(self) -> Generator[Any, Any, T]:
        return self._coroutine.__await__()


def _create_task(loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> asyncio.Task[Any]:
    context = options.get("context")
    observer = task_observer.get() if context is None else context.get(task_observer)
    if observer:
        coroutine = _Observed(coroutine, observer)
    return asyncio.Task(coroutine, loop=loop, **options)


def create_workers() -> DaemonExecutor:
    return DaemonExecutor(MAX_CLIENT_WORKERS, WORKER_THREAD_NAME)


class _Executor(ThreadPoolExecutor):
    """Passes calls to the client's workers. It has this base class only because asyncio requires it.

    Once Python starts no more threads, it runs calls inline, so that the flush at exit can reconnect.
    """

    def __init__(self) -> None:
        super().__init__()
        self._shared_workers = create_workers()

    def submit(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        workers = client_workers.get() or self._shared_workers
        with suppress(RuntimeError):
            return workers.submit(function, *args, **kwargs)

        result: Future[T] = Future()
        result.set_result(function(*args, **kwargs))
        return result


class LoopThread(threading.Thread):
    """Runs the event loop from `acquire` until its last user has called `release`."""

    def __init__(self) -> None:
        # A daemon thread does not hang the exit of a program that never calls `close`.
        super().__init__(name=LOOP_THREAD_NAME, daemon=True)
        self.process = current_process()
        self.users: set[User] = set()
        self.logs = CallbackThread()
        self._unused = asyncio.Event()

        self.loop = copy_context().run(self._create_loop)
        if isinstance(self.loop, asyncio.BaseEventLoop):
            # While freezegun starts, asyncio sees the frozen clock, and a timer set then would never fire.
            self.loop.time = monotonic  # type: ignore[method-assign]
        self.loop.set_debug(False)  # In its debug mode, asyncio would take the lock of `logging`.
        self.loop.set_default_executor(_Executor())
        self.loop.set_task_factory(_create_task)

    def _create_loop(self) -> asyncio.AbstractEventLoop:
        _is_creating_loop.set(True)
        if is_uwsgi_parent() and not threads_are_greenlets():
            return PausingEventLoop(self._is_needed)
        return new_event_loop()

    def _pauses_after_sending(self) -> bool:
        users = list(self.users)  # Without users, the loop has to end.
        return is_uwsgi_parent() and bool(users) and not any(user.needs_loop for user in users)

    def _is_needed(self) -> bool:
        if not self._pauses_after_sending():
            return True

        producers = list(exit_flusher.get().producers.values())
        return any(producer.count_pending(inf) for producer in producers)

    def prepare_for_fork(self) -> None:
        """If uWSGI may fork once the caller returns, send the pending messages and wait for the pause."""
        if not isinstance(self.loop, PausingEventLoop) or not self._pauses_after_sending():
            return

        for producer in list(exit_flusher.get().producers.values()):
            if producer.loop is self.loop and producer.count_pending(inf):
                self.loop.call_soon_threadsafe(producer.send_now)

        deadline = monotonic() + FLUSH_SECONDS
        while not self.loop.is_paused and self._pauses_after_sending() and monotonic() < deadline:
            sleep(POLL_INTERVAL_SECONDS)

    @staticmethod
    def acquire(user: User) -> LoopThread:
        """Return the running thread. Call `release` even if this call is interrupted."""
        shared = _shared.get()
        with shared.lock:
            if shared.thread is None or not shared.thread.users:
                shared.thread = LoopThread()
                shared.thread.start()
            shared.thread.users.add(user)
            return shared.thread

    @staticmethod
    def release(user: User) -> None:
        shared = _shared.get()
        with shared.lock:
            if shared.thread is not None:
                shared.thread._remove(user)  # noqa: SLF001

    def _remove(self, user: User) -> None:
        self.users.discard(user)
        if self not in threading.enumerate():  # An interrupt has kept the thread from starting.
            self.loop.close()
        elif not self.users:
            with suppress_errors(RuntimeError):  # The loop is closed.
                self.loop.call_soon_threadsafe(self._unused.set)

    def run(self) -> None:
        with loop_runner(self.loop) as runner:
            while not self._unused.is_set():
                try:
                    runner.run(self._unused.wait())
                except SystemExit, KeyboardInterrupt:  # asyncio passes these on from a token supplier.
                    logger.exception("A blocking client has failed")
        self.logs.stop()


class _Shared:
    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.thread: LoopThread | None = None


_shared = PerProcess(_Shared)


def find_loop_thread() -> LoopThread | None:
    """Return the current thread if it runs the event loop.

    After a fork without Python's hooks, `threading` mistakes a new thread for the parent's with the same id.
    """
    thread = threading.current_thread()
    return thread if isinstance(thread, LoopThread) and is_current_process(thread.process) else None


def in_loop_thread() -> bool:
    return find_loop_thread() is not None


def _divert_log_record(record: logging.LogRecord) -> bool:
    """Pass the records of the SDK's threads to another thread, because a handler may wait for a producer."""
    # asyncio logs its selector's name. A handler would call the very producer that is connecting.
    if _is_creating_loop.get():
        return False

    with suppress(RuntimeError):  # Python is exiting, or the loop is closed.
        if thread := find_loop_thread():
            _queue_log_record(thread.logs, record)
            return False
        if threading.current_thread().name == WORKER_THREAD_NAME and (thread := _shared.get().thread):
            thread.loop.call_soon_threadsafe(_queue_log_record, thread.logs, record)
            return False
    return True


def _queue_log_record(logs: CallbackThread, record: logging.LogRecord) -> None:
    if is_uwsgi_parent():  # A worker that is forked while a handler runs would never get that handler's lock.
        if logging.lastResort and record.levelno >= logging.lastResort.level:
            logging.lastResort.handle(record)
        return

    logs.start()
    if not logs.is_full:  # The handlers are stuck, so calling them here would stall all clients.
        logs.put(_handle_log_record, record)


def _handle_log_record(record: logging.LogRecord) -> None:
    logging.getLogger(record.name).handle(record)


for _name in DIVERTED_LOGGERS:
    logging.getLogger(_name).addFilter(_divert_log_record)
