"""Synchronize tests on database lock waits."""

import time

from django.db import connections


def wait_for_lock_waiters(database: str = "default", *, count: int = 1) -> None:
    """Block until at least `count` statements are waiting for a lock."""
    query = """SELECT count(*) FROM pg_stat_activity
               WHERE datname = current_database() AND wait_event_type = 'Lock'"""
    deadline = time.monotonic() + 60
    while time.monotonic() < deadline:
        with connections[database].cursor() as cursor:
            cursor.execute("SELECT pg_stat_clear_snapshot()")  # Stats are cached per transaction.
            cursor.execute(query)
            if cursor.fetchone()[0] >= count:
                return
        time.sleep(0.002)
    raise AssertionError(f"Fewer than {count} statements waited for a lock.")
