"""Treat Django's database connections around a handler's call as Django does around a request.

The SDK does not depend on Django, so this module uses it only if the application has loaded it.
"""

import asyncio
import sys
from functools import cached_property

from scalable.client.connection import logger


class Databases:
    """Django's connections, each of which belongs to one thread."""

    def __init__(self) -> None:
        self._db = sys.modules["django.db"]
        self._sync = sys.modules["asgiref.sync"]
        self._executors = self._sync.SyncToAsync.context_to_thread_executor
        """The executor of each context whose thread has started. asgiref adds the entries."""

    def close(self, *, only_stale: bool = False, spare_transactions: bool = False) -> None:
        """Close this thread's connections.

        `only_stale` closes only those that are broken or older than `CONN_MAX_AGE`, and `spare_transactions`
        then also leaves those inside `atomic`. An error is only logged, because it must not repeat a message
        that has succeeded.
        """
        try:
            for connection in self._db.connections.all(initialized_only=True):
                if not only_stale:
                    connection.close()
                elif not (spare_transactions and connection.in_atomic_block):
                    connection.close_if_unusable_or_obsolete()
        except Exception:
            logger.exception("Could not close Django's database connections")

    def reserve_thread(self) -> object:
        """Give this task its own thread for `sync_to_async` and the async ORM, as an ASGI request has.

        By default, the whole process shares one such thread, so one hung query would stop every handler.
        The thread starts on first use, so a handler that needs none does not pay for it.
        """
        context = self._sync.ThreadSensitiveContext()
        self._sync.SyncToAsync.thread_sensitive_context.set(context)
        return context

    def has_thread(self, context: object) -> bool:
        """Return whether the task with this result of `reserve_thread` may have used a thread."""
        return self._shares_thread or context in self._executors

    async def release_thread(self, context: object) -> None:
        """Close the connections of a task's thread, and let the thread end.

        A cancellation waits for this, because the handler has not ended while its thread is busy.
        """
        is_shared = self._shares_thread  # The thread's owner, such as a `TestCase`, may be in a transaction.
        try:
            await self._sync.sync_to_async(self.close)(only_stale=is_shared, spare_transactions=is_shared)
        except asyncio.CancelledError:
            # The cancellation has not stopped the thread. Wait for it again, and only then end the task.
            await self.release_thread(context)
            raise

        if executor := self._executors.pop(context, None):
            executor.shutdown(wait=False)

    @cached_property
    def _shares_thread(self) -> bool:
        """Under `async_to_sync`, every call goes to the thread that waits for the worker."""
        return getattr(self._sync.AsyncToSync.executors, "current", None) is not None


def find_databases() -> Databases | None:
    """Return the application's Django connections, or None if it has not set Django up."""
    # A module appears in `sys.modules` before its import has finished, so look for a late definition too.
    is_imported = "django.db" in sys.modules and hasattr(sys.modules["django.db"], "close_old_connections")
    if is_imported and sys.modules["django.conf"].settings.configured:
        return Databases()
    return None
