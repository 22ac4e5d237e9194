"""Return the space of deleted messages by rotating the payload tables. See docs/design/storage.md."""

import time
from collections.abc import Collection, Sequence

from django.conf import settings

from scalable.domain.payload_tables import APPENDED, MIN_WASTE_BYTES, MOVED, PayloadTable, limit_bytes
from scalable.storage.postgres import disk, payload_tables

RECLAIM_MOVE_SECONDS = 10.0


def sweep(*, seconds: float) -> None:
    """Close full tables, move payloads out of sparse ones for about `seconds`, and truncate unused ones."""
    if disk.is_tight():  # `reclaim` takes over.
        return

    deadline = time.monotonic() + seconds
    interval_seconds = settings.SCALABLE_RETENTION_SWEEP_SECONDS
    tables = payload_tables.read_all()
    tables = _rotate(tables, [table for table in tables if table.should_close(tables)])
    _release(tables)

    for table in filter(_is_draining, tables):
        if table.should_measure(interval_seconds=interval_seconds):
            live_bytes = payload_tables.count_live_bytes(table.number)
            payload_tables.record_measurement(table.number, is_sparse=table.is_sparse(live_bytes))
            if table.should_move(live_bytes, interval_seconds=interval_seconds):
                _move(table, live_bytes, deadline)
            if time.monotonic() >= deadline:
                return


def reclaim() -> None:
    """Free the tables of a nearly full disk without delay. If that is not enough, reuse their gaps."""
    deadline = time.monotonic() + RECLAIM_MOVE_SECONDS
    tables = payload_tables.read_all()
    _release(tables)

    for table in tables:
        if table.state in {"open", "closed"} and table.size_bytes >= MIN_WASTE_BYTES:
            live_bytes = payload_tables.count_live_bytes(table.number)
            if table.is_sparse(live_bytes) and live_bytes <= disk.measure_room():
                _rotate(payload_tables.read_all(), [table])
                _move(table, live_bytes, deadline)

    disk.vacuum()
    if disk.measure().reclaim_bytes:
        _reuse_space()


def _rotate(tables: list[PayloadTable], finished: Collection[PayloadTable]) -> list[PayloadTable]:
    """Close the finished tables, and open free ones for the generations that have none. Return all tables."""
    finished_numbers = {table.number for table in finished}
    for generation in (APPENDED, MOVED):
        current = _find_open(tables, generation)
        free_number = next((table.number for table in tables if table.state == "free"), None)

        needs_switch = current.number in finished_numbers if current else free_number is not None
        if needs_switch:
            payload_tables.switch(
                closed=current.number if current else None,
                opened=free_number,
                generation=generation,
                limit_bytes=limit_bytes(tables),
            )
            tables = payload_tables.read_all()
    return tables


def _release(tables: Sequence[PayloadTable]) -> None:
    for table in tables:
        if table.is_releasable:
            payload_tables.release(table.number)


def _move(table: PayloadTable, live_bytes: int, deadline: float) -> None:
    """Move at least one step's payloads out of a closed table, if the disk has room for all of them."""
    if live_bytes > disk.measure_room():
        return

    while payload_tables.move_some(table.number):
        if time.monotonic() >= deadline:
            return
    payload_tables.release(table.number)


def _reuse_space() -> None:
    """Let appends fill the gaps of the table with the most unused space, because it cannot be truncated."""
    tables = payload_tables.read_all()
    reusable_bytes = {
        table.number: disk.measure_reusable(table.number) + payload_tables.count_unused_bytes(table.number)
        for table in tables
        if table.is_referenced
    }

    outside_bytes = disk.measure_reusable(None)
    if max([outside_bytes, *reusable_bytes.values()]) < MIN_WASTE_BYTES:
        return

    best_number: int | None = max(reusable_bytes, key=lambda number: reusable_bytes[number], default=None)
    if best_number is None or reusable_bytes[best_number] < outside_bytes:
        best_number = None  # Without an open table, appends use the TOAST table of `segment_batch`.
    else:
        payload_tables.purge(best_number, size_bytes=2 * disk.measure().margin_bytes)

    current = _find_open(tables, APPENDED)
    payload_tables.switch(
        closed=current.number if current else None, opened=best_number, generation=APPENDED, limit_bytes=0
    )


def _find_open(tables: Sequence[PayloadTable], generation: int) -> PayloadTable | None:
    return next((table for table in tables if (table.state, table.generation) == ("open", generation)), None)


def _is_draining(table: PayloadTable) -> bool:
    return table.state == "closed" and table.is_referenced
