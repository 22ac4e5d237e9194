"""Keep slow requests from taking all threads and database connections."""

import threading
from collections import Counter
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from django.db import connection

on_release: ContextVar[Callable[[], object] | None] = ContextVar("scalable_on_release", default=None)
on_upload: ContextVar[Callable[[int], object] | None] = ContextVar("scalable_on_upload", default=None)
"""Told when the request starts (1) and stops (-1) waiting for an upload to Pulsar. It is thread-safe."""


def release_before_waiting() -> None:
    """Give up this thread's database connection before a long wait, unless it is in a transaction.

    A request also gives up its slot among those that may run at once. It should do little afterwards.
    """
    if not connection.in_atomic_block:
        connection.close()
        if notify := on_release.get():
            notify()


class ConcurrencyLimit:
    """Limits the threads that run a block at once. Unlike the event loop's `FairPool`, it never waits."""

    def __init__(self, *, per_tenant: int, total: int | None = None) -> None:
        self._per_tenant = per_tenant
        self._total = total
        self._running: Counter[Hashable] = Counter()
        self._lock = threading.Lock()

    @contextmanager
    def slot(self, tenant: Hashable, make_error: Callable[[int], Exception]) -> Iterator[None]:
        """Hold a slot, or raise what `make_error` returns for the limit that is reached."""
        with self._lock:
            if self._total is not None and self._running.total() >= self._total:
                raise make_error(self._total)
            if self._running[tenant] >= self._per_tenant:
                raise make_error(self._per_tenant)
            self._running[tenant] += 1

        try:
            yield
        finally:
            with self._lock:
                self._running -= Counter([tenant])  # This drops a count of zero.
