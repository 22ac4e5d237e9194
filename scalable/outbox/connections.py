"""Move a relay's connections to the new primary after a failover of the application's database."""

import threading
import time

from django import db

CHECK_SECONDS = 2.0


class _Thread(threading.local):
    generation = 0


class Connections:
    """The connections of a relay's threads, with or without a pool. After an error, it replaces them all."""

    def __init__(self, using: str) -> None:
        self._using = using
        self._generation = 0
        self._thread = _Thread()
        self._check_at = 0.0

    def require_writable(self) -> None:
        """Raise OperationalError if this thread's connection is read-only. This asks only every few seconds.

        A former primary shows no new messages, so the relay would have nothing to write and get no error.
        """
        self.close_if_outdated()
        connection = db.connections[self._using]
        if connection.vendor != "postgresql" or time.monotonic() < self._check_at:
            return

        with connection.cursor() as cursor:
            cursor.execute("SHOW transaction_read_only")
            if cursor.fetchone() == ("on",):
                raise db.OperationalError("The database is read-only.")
        self._check_at = time.monotonic() + CHECK_SECONDS

    def replace_all(self) -> None:
        """Close this thread's connection and those in the pool. The other threads close theirs later."""
        self._generation += 1
        self._check_at = 0.0
        self.close_if_outdated()

        pool = getattr(db.connections[self._using], "pool", None)
        if pool is not None and hasattr(pool, "drain"):  # Before psycopg_pool 3.3, they fail one by one.
            pool.drain()

    def close_if_outdated(self) -> None:
        """Close this thread's connection if it was open at the last `replace_all`."""
        if self._thread.generation == self._generation:
            return
        self._thread.generation = self._generation

        connection = db.connections[self._using]
        if connection.vendor == "postgresql" and connection.connection is not None:
            connection.connection.close()  # Otherwise it would return to the pool.
        connection.close()
