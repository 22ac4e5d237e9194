"""Inspect and change the payload tables. Each function is safe to repeat, and to run in several workers.

The *payload tables* hold the large payloads of all topics, and each has a `number`. A table is *open* while
it takes payloads, then *closed*, then *retired* once no batch refers to it, and *free* after its truncation.
See docs/design/storage.md.
"""

from typing import Any

from django.db import connection

from scalable.domain.payload_tables import PayloadTable
from scalable.storage.postgres import disk
from scalable.storage.types import MAX_TRIM_BYTES

_TABLES = """
SELECT number, state, generation,
       CASE WHEN state = 'free' THEN 0 ELSE pg_table_size(segment_payload_relation(number)) END,
       max_bytes, state <> 'free' AND segment_table_is_referenced(number),
       date_part('epoch', closed_at - opened_at), date_part('epoch', clock_timestamp() - measured_at),
       date_part('epoch', clock_timestamp() - sparse_since), moved_bytes, truncations
FROM segment_payload_table ORDER BY number
"""
_LIVE_BYTES = "SELECT coalesce(sum(payload_bytes), 0) FROM segment_batch WHERE payload_table = %s"
# Include the deleted TOAST rows, of up to 2,000 bytes, that an old snapshot kept from the last vacuum.
_STORED_BYTES = """
SELECT (SELECT coalesce(sum(octet_length(payload)), 0) FROM {table}) + 2000 * n_dead_tup
FROM pg_class c JOIN pg_stat_all_tables ON relid = c.reltoastrelid WHERE c.oid = '{table}'::regclass
"""
_RECORD_MEASUREMENT = """
UPDATE segment_payload_table
SET measured_at = clock_timestamp(),
    sparse_since = CASE WHEN %s THEN coalesce(sparse_since, clock_timestamp()) END
WHERE number = %s AND state = 'closed'
"""
# The next sweep measures the table at once, and so continues the move.
_RECORD_MOVE = """
UPDATE segment_payload_table SET moved_bytes = moved_bytes + %s, measured_at = NULL WHERE number = %s
"""
_FREEZE = "VACUUM (FREEZE, SKIP_LOCKED, TRUNCATE false) segment_payload_table"


def read_all() -> list[PayloadTable]:
    with connection.cursor() as cursor:
        cursor.execute(_TABLES)
        return [PayloadTable(*row) for row in cursor.fetchall()]


def switch(*, closed: int | None, opened: int | None, generation: int, limit_bytes: int) -> None:
    """Close a table and open another in one step. None stands for no table."""
    _execute("SELECT segment_switch_tables(%s, %s, %s, %s)", closed, opened, generation, limit_bytes)


def count_live_bytes(number: int) -> int:
    """Return the size of the payloads in a table that batches refer to."""
    return int(_execute(_LIVE_BYTES, number))


def count_unused_bytes(number: int) -> int:
    """Return about how much space `purge` can make reusable in a table."""
    stored_bytes = _execute(_STORED_BYTES.format(table=disk.table_name(number)))
    return max(0, int(stored_bytes) - count_live_bytes(number))


def record_measurement(number: int, *, is_sparse: bool) -> None:
    _execute(_RECORD_MEASUREMENT, is_sparse, number)


def move_some(number: int) -> int:
    """Move up to about `MAX_TRIM_BYTES` of payloads out of a closed table, and return their size."""
    disk.limit_wal()
    if moved_bytes := int(_execute("SELECT segment_move_payloads(%s, %s)", number, MAX_TRIM_BYTES)):
        _execute(_RECORD_MOVE, moved_bytes, number)
    return moved_bytes


def release(number: int) -> None:
    """Retire and truncate a closed table, unless a batch, a lock or an old snapshot still needs it.

    This cannot run inside a transaction.
    """
    # Each call takes one step, and only if every snapshot sees the previous step. A frozen row proves that.
    for _ in ("retire", "truncate"):
        _execute(_FREEZE)
        if not _execute("SELECT segment_release_table(%s)", number):
            return


def purge(number: int, *, size_bytes: int) -> None:
    """Delete about `size_bytes` of a table's unused payloads row by row, and make their space reusable."""
    last_id = 0
    for _ in range(0, size_bytes, MAX_TRIM_BYTES):
        disk.limit_wal()
        last_id = _execute("SELECT segment_purge_payloads(%s, %s, %s)", number, last_id, MAX_TRIM_BYTES)
        if last_id is None:
            break
    disk.vacuum(number)


def _execute(statement: str, *values: int | None) -> Any:
    """Run a statement, and return the first value of its result if it has one."""
    with connection.cursor() as cursor:
        cursor.execute(statement, values)
        return cursor.fetchone()[0] if cursor.description else None
