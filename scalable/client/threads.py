"""Run blocking calls in threads that Python does not wait for at exit."""

import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Executor, Future
from functools import partial
from typing import Any, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")


class DaemonExecutor(Executor):
    """Runs calls in up to `max_threads` threads, which end as soon as no call waits.

    At exit, Python joins the threads of every `ThreadPoolExecutor`. In a child that was forked without
    Python's hooks, as by uWSGI, those include the parent's threads, which never end there.
    """

    def __init__(self, max_threads: int, thread_name: str) -> None:
        self._max_threads = max_threads
        self._thread_name = thread_name
        self._lock = threading.Lock()
        self._calls: deque[tuple[Future[Any], Callable[[], object]]] = deque()
        self._thread_count = 0

    def submit(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Queue a call. Raises RuntimeError if Python can start no more threads."""
        future: Future[T] = Future()
        with self._lock:
            if self._thread_count < self._max_threads:
                threading.Thread(target=self._serve, name=self._thread_name, daemon=True).start()
                self._thread_count += 1
            self._calls.append((future, partial(function, *args, **kwargs)))
        return future

    def _serve(self) -> None:
        while True:
            with self._lock:
                if not self._calls:
                    self._thread_count -= 1
                    return
                future, call = self._calls.popleft()

            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(call())
                except BaseException as error:
                    future.set_exception(error)
