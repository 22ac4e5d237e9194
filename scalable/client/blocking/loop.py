"""The event loop thread that all blocking clients of a process share.

It runs while any of them is open. It runs no code of the application, which could block it.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Callable, Coroutine, Generator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, ParamSpec, Protocol, TypeVar

from scalable.client.callbacks import CallbackThread
from scalable.client.connection import logger
from scalable.client.fork import PerProcess
from scalable.client.greenlets import loop_runner, new_event_loop
from scalable.client.producer.shutdown import LOOP_THREAD_NAME

P = ParamSpec("P")
T = TypeVar("T")

MAX_SHARED_WORKERS = 256


class Observer(Protocol):
    """Is called around each step of a task, which lasts from one suspension to the next."""

    def before_step(self) -> None: ...

    def after_step(self) -> None: ...


task_observer: ContextVar[Observer | None] = ContextVar("task_observer", default=None)
"""Observes the tasks that are created in this context."""
client_workers: ContextVar[ThreadPoolExecutor | None] = ContextVar("client_workers", default=None)
"""The threads for this context's blocking calls. A token supplier that hangs then stalls only its client."""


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


class _Executor(ThreadPoolExecutor):
    """Runs calls inline once Python has stopped its thread pools, so that the flush at exit can reconnect."""

    def submit(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        with suppress(RuntimeError):
            if workers := client_workers.get():
                return workers.submit(function, *args, **kwargs)
            return super().submit(function, *args, **kwargs)

        result: Future[T] = Future()
        result.set_result(function(*args, **kwargs))
        return result


class LoopThread(threading.Thread):
    """Runs the event loop from `acquire` until its last user has called `release`."""

    def __init__(self) -> None:
        # A daemon thread does not hang the exit of a program that never calls `close`.
        super().__init__(name=LOOP_THREAD_NAME, daemon=True)
        self.users: set[object] = set()
        self.logs = CallbackThread()
        self._unused = asyncio.Event()

        self.loop = new_event_loop()
        self.loop.set_default_executor(_Executor(MAX_SHARED_WORKERS))
        self.loop.set_task_factory(_create_task)

    @staticmethod
    def acquire(user: object) -> LoopThread:
        shared = _shared.get()
        with shared.lock:
            if shared.thread is None or not shared.thread.users:
                thread = LoopThread()
                thread.start()
                shared.thread = thread
            shared.thread.users.add(user)
            return shared.thread

    def release(self, user: object) -> None:
        """Call this in the event loop."""
        with _shared.get().lock:
            self.users.discard(user)
            if not self.users:
                self._unused.set()

    def run(self) -> None:
        with loop_runner(self.loop) as runner:
            while not self._unused.is_set():
                try:
                    runner.run(self._unused.wait())
                except (SystemExit, KeyboardInterrupt):  # asyncio passes these on from a token supplier.
                    logger.exception("A blocking client has failed")
        self.logs.stop()


class _Shared:
    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.thread: LoopThread | None = None


_shared = PerProcess(_Shared)


def in_loop_thread() -> bool:
    return isinstance(threading.current_thread(), LoopThread)


def _divert_log_record(record: logging.LogRecord) -> bool:
    """Pass the event loop's records to another thread, because a handler may block or use a producer."""
    thread = threading.current_thread()
    if isinstance(thread, LoopThread) and not thread.logs.is_full:
        with suppress(RuntimeError):  # Python is exiting.
            thread.logs.start()
            thread.logs.put(logger.handle, record)
            return False
    return True


logger.addFilter(_divert_log_record)
