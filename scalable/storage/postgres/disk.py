"""Measure and free space on the volume in SCALABLE_DATABASE_VOLUME, and notice when any disk is full.

The volume is *monitored* if that setting is not empty. *Reusable* space is free space inside a table's files,
which new rows can fill but the file system counts as used. See `DiskSpace` for the reserves.
"""

import math
import shutil
import threading
import uuid
from dataclasses import replace

import psycopg
from django.conf import settings
from django.db import OperationalError, connection, transaction

from scalable.domain.quotas import DiskSpace

TOAST_THRESHOLD_BYTES = 1_900
"""A larger payload is stored in a payload table. PostgreSQL would not leave it in its batch's row either."""

_WAL = "SELECT sum(size)::bigint, pg_size_bytes(current_setting('max_wal_size')) FROM pg_ls_waldir()"
_WAL_SINCE_CHECKPOINT = "SELECT (pg_current_wal_insert_lsn() - redo_lsn)::bigint FROM pg_control_checkpoint()"
# The extension may be in a schema that is not on the search path.
_EXTENSION_SCHEMA = """
SELECT coalesce(min(extnamespace::regnamespace::text), 'public')
FROM pg_extension WHERE extname = 'pg_freespacemap'
"""
# The heap that takes small batches, and the TOAST table that takes large ones.
_TARGETS = """
SELECT 'segment_batch'::regclass::oid, reltoastrelid FROM pg_class
WHERE oid = coalesce(segment_payload_relation(segment_writable_table(0)), 'segment_batch')
"""
_TOAST_TABLE = "SELECT reltoastrelid FROM pg_class WHERE oid = %s::regclass"
# Sample up to 4,096 pages of each table. A gap of less than 2 KiB may not fit another row.
_REUSABLE = """
SELECT (SELECT coalesce(sum(free) * step, 0)::bigint
        FROM generate_series(0, pages - 1, step) AS page, {schema}.pg_freespace(relation, page) AS free
        WHERE free >= 2048)
FROM unnest(%s::oid[]) WITH ORDINALITY AS tables (relation, number),
     LATERAL (SELECT pg_relation_size(relation) / current_setting('block_size')::bigint AS pages) AS size,
     LATERAL (SELECT pages / 4096 + 1 AS step) AS sample
ORDER BY number
"""
_IS_VACUUMING = """
SELECT EXISTS (SELECT FROM pg_stat_progress_vacuum WHERE relid = ANY (%s::oid[]) AND phase = 'vacuuming heap')
"""
_DEAD_ROWS = """
SELECT relname, n_dead_tup FROM pg_stat_user_tables
WHERE schemaname = current_schema AND relname ~ '^(segment|transaction)_' AND relname !~ '^segment_payload_'
"""


def is_monitored() -> bool:
    return bool(settings.SCALABLE_DATABASE_VOLUME)


def install_extension() -> None:
    with connection.cursor() as cursor:
        cursor.execute("CREATE EXTENSION IF NOT EXISTS pg_freespacemap")


def measure() -> DiskSpace:
    """Return the volume's free space, and the reusable space of the tables that take new batches."""
    with connection.cursor() as cursor:
        cursor.execute(_TARGETS)
        relations = list(cursor.fetchone())
        heap_bytes, toast_bytes = _measure_reusable(relations)
        cursor.execute(_IS_VACUUMING, [relations])
        (is_vacuuming,) = cursor.fetchone()

    return replace(
        _measure_files(),
        reusable_heap_bytes=heap_bytes,
        reusable_toast_bytes=toast_bytes,
        is_vacuuming=is_vacuuming,
    )


def measure_use() -> tuple[int, int | None]:
    """Return the bytes of the volume that producers cannot use, and the volume's size.

    If the volume is not monitored, return the size of the database and None.
    """
    if is_monitored():
        total_bytes = shutil.disk_usage(settings.SCALABLE_DATABASE_VOLUME).total
        return max(0, total_bytes - measure().available_bytes()), total_bytes

    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_database_size(current_database())")
        return cursor.fetchone()[0], None


def measure_reusable(payload_table: int | None) -> int:
    """Return the space for large payloads in the files of a payload table, or else of `segment_batch`."""
    with connection.cursor() as cursor:
        cursor.execute(_TOAST_TABLE, [table_name(payload_table)])
        return _measure_reusable(list(cursor.fetchone()))[0]


def measure_room() -> float:
    """Return how many bytes a copy may take until its original is freed. Unmonitored, there is no limit."""
    return _measure_files().room_bytes if is_monitored() else math.inf


def is_tight() -> bool:
    """Return whether the volume is monitored and has little space beyond its reserves."""
    if not is_monitored():
        return False
    space = _measure_files()
    return space.spare_bytes < space.margin_bytes


def limit_wal() -> None:
    """Wait for a checkpoint if the WAL could otherwise outgrow its reserve.

    PostgreSQL does not slow writers down when checkpoints fall behind. Deleting messages is as dangerous
    as appending them, because it copies each affected page to the WAL.
    """
    if not is_tight():
        return

    with connection.cursor() as cursor:
        cursor.execute(_WAL_SINCE_CHECKPOINT)
        (written_bytes,) = cursor.fetchone()
        if written_bytes > _measure_files().max_wal_bytes // 2:
            cursor.execute("CHECKPOINT")


def count_dead_rows() -> dict[str, int]:
    """Return PostgreSQL's estimate of the rows that await vacuum, for each table on the message path."""
    with connection.cursor() as cursor:
        cursor.execute(_DEAD_ROWS)
        return dict(cursor.fetchall())


def table_name(payload_table: int | None) -> str:
    return "segment_batch" if payload_table is None else f"segment_payload_{payload_table}"


def vacuum(payload_table: int | None = None) -> None:
    """Make the space of deleted messages reusable. This cannot run inside a transaction."""
    with connection.cursor() as cursor:
        cursor.execute(f"VACUUM (SKIP_LOCKED, INDEX_CLEANUP ON) {table_name(payload_table)}")


def _measure_reusable(relations: list[int]) -> list[int]:
    """Estimate the reusable bytes of each table, given their OIDs, from a sample of their pages."""
    with connection.cursor() as cursor:
        cursor.execute(_EXTENSION_SCHEMA)
        (schema,) = cursor.fetchone()
        cursor.execute(_REUSABLE.format(schema=schema), [relations])
        return [size_bytes for (size_bytes,) in cursor.fetchall()]


def _measure_files() -> DiskSpace:
    with connection.cursor() as cursor:
        cursor.execute(_WAL)
        wal_bytes, max_wal_bytes = cursor.fetchone()
    return DiskSpace(shutil.disk_usage(settings.SCALABLE_DATABASE_VOLUME).free, wal_bytes, max_wal_bytes)


# A disk that cannot be measured

PROBE_KIB = 8_192
_PROBE = "CREATE UNLOGGED TABLE scalable_probe_{} AS SELECT repeat('x', 1024) FROM generate_series(1, {})"

suspected_full = threading.Event()
"""Set from a statement of this process that found no space, until a probe finds some."""


def detect_full(error: BaseException) -> bool:
    """Return whether PostgreSQL refused a statement for lack of space, and remember it if so."""
    is_full = any(isinstance(candidate, psycopg.errors.DiskFull) for candidate in (error, error.__cause__))
    if is_full:
        suspected_full.set()
    return is_full


def probe_full() -> bool:
    """Return whether the database cannot grow. The rollback frees the probe's space at once."""
    try:
        with transaction.atomic(), connection.cursor() as cursor:
            cursor.execute(_PROBE.format(uuid.uuid4().hex, PROBE_KIB))
            transaction.set_rollback(True)
    except OperationalError as error:
        if detect_full(error):
            return True
        raise

    suspected_full.clear()
    return False
