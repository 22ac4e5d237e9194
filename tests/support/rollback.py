"""Roll the test database back under running nodes."""

from django.db import connection, transaction


def restart_database(*, kept_messages: int) -> None:
    """Truncate every log, start a new timeline and drop all connections, as a real restart does."""
    with transaction.atomic(), connection.cursor() as cursor:
        # No transaction may see both timelines. New connections wait for this lock.
        cursor.execute("LOCK TABLE scalable_timeline")
        cursor.execute(
            "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity"
            " WHERE datname = current_database() AND pid <> pg_backend_pid()"
        )
        cursor.execute("DELETE FROM segment_batch WHERE base_offset >= %s", [kept_messages])
        cursor.execute("UPDATE scalable_timeline SET fingerprint = ''")
        cursor.execute("SELECT scalable_current_timeline()")
    connection.close()
    connection.close_pool()  # type: ignore[attr-defined]
