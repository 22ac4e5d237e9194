"""Let a request that sleeps make way for other requests."""

from collections.abc import Callable
from contextvars import ContextVar

from django.db import connection

on_release: ContextVar[Callable[[], object] | None] = ContextVar("scalable_on_release", default=None)


def release_before_waiting() -> None:
    """Give up this thread's database connection before a long wait, unless it is in a transaction.

    A request also gives up its slot among those that may run at once. It should do little afterwards.
    """
    if not connection.in_atomic_block:
        connection.close()
        if notify := on_release.get():
            notify()
