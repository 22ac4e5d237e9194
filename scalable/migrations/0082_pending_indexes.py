"""Give each kind of lookup in segment_pending one index. See docs/design/queues.md."""

from collections.abc import Mapping
from functools import partial

from django.apps.registry import Apps
from django.db import migrations
from django.db.backends.base.schema import BaseDatabaseSchemaEditor

OLD = {"segment_pending_due": "(cursor_id, due_at, first_offset)"}
NEW = {
    # Every row has a due time. The condition hides the index from the queries that do not compare it.
    "segment_pending_due_at": "(cursor_id, due_at, first_offset) WHERE due_at IS NOT NULL",
    "segment_pending_claimed": "((cursor_id + 0), (first_offset + 0)) WHERE session IS NOT NULL",
}
IS_VALID = "SELECT FROM pg_index WHERE indexrelid = to_regclass(%s) AND indisvalid"


def replace_indexes(
    old: Mapping[str, str], new: Mapping[str, str], apps: Apps, editor: BaseDatabaseSchemaEditor
) -> None:
    """Running nodes have an index by due time throughout, even if this is interrupted and repeated."""
    mode = "" if editor.connection.in_atomic_block else "CONCURRENTLY"
    with editor.connection.cursor() as cursor:
        for name, definition in new.items():
            cursor.execute(IS_VALID, [name])
            if not cursor.rowcount:
                cursor.execute(f"DROP INDEX {mode} IF EXISTS {name}")
                cursor.execute(f"CREATE INDEX {mode} {name} ON segment_pending {definition}")
        for name in old:
            cursor.execute(f"DROP INDEX {mode} IF EXISTS {name}")


class Migration(migrations.Migration):
    atomic = False
    dependencies = [("scalable", "0081_schema_pruning")]
    operations = [
        migrations.RunPython(partial(replace_indexes, OLD, NEW), partial(replace_indexes, NEW, OLD))
    ]
