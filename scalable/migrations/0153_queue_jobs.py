"""Record the failures of a queue's jobs, and find its retries among its scheduled jobs."""

from django.apps.registry import Apps
from django.db import migrations
from django.db.backends.base.schema import BaseDatabaseSchemaEditor

CREATE_TABLE = """
CREATE TABLE IF NOT EXISTS segment_failure (
    cursor_id          bigint NOT NULL REFERENCES segment_cursor ON DELETE CASCADE,
    cursor_incarnation bigint NOT NULL,
    job_offset         bigint NOT NULL,
    error              text,
    busy_until         timestamptz NOT NULL,
    check_at           timestamptz NOT NULL,
    CONSTRAINT segment_failure_pkey PRIMARY KEY (cursor_id, cursor_incarnation, job_offset)
);
CREATE INDEX IF NOT EXISTS segment_failure_check_at ON segment_failure (check_at);
"""
INDEX = """
segment_pending_waiting ON segment_pending ((cursor_id + 0), least(deliveries, 1), due_at, first_offset)
WHERE session IS NULL AND key_id IS NULL
"""


def create_index(apps: Apps, editor: BaseDatabaseSchemaEditor) -> None:
    """An interrupted attempt leaves an invalid index behind."""
    mode = "" if editor.connection.in_atomic_block else "CONCURRENTLY"
    editor.execute(f"DROP INDEX {mode} IF EXISTS segment_pending_waiting")
    editor.execute(f"CREATE INDEX {mode} {INDEX}")


def drop_index(apps: Apps, editor: BaseDatabaseSchemaEditor) -> None:
    editor.execute("DROP INDEX segment_pending_waiting")


class Migration(migrations.Migration):
    atomic = False
    dependencies = [("scalable", "0152_recorded_usage")]
    operations = [
        migrations.RunSQL(CREATE_TABLE, "DROP TABLE segment_failure CASCADE"),
        migrations.RunPython(create_index, drop_index),
    ]
