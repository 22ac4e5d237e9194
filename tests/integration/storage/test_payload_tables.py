"""Large payloads are stored in tables that are truncated as a whole."""

import os
import subprocess
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any
from uuid import uuid4

import psycopg
import pytest
from django.db import IntegrityError, InternalError, OperationalError, connection, connections, transaction
from msgspec import structs
from psycopg.conninfo import make_conninfo

from launch.embedded.postgres import PACKAGE
from launch.programs import install
from scalable.domain.payload_tables import APPENDED, MOVED, PayloadTable
from scalable.domain.quotas import DiskSpace
from scalable.node.cluster_metrics import storage_metrics
from scalable.services import payload_tables as service
from scalable.storage.postgres import disk, payload_tables
from scalable.storage.postgres.appends import APPEND, group_parameters, validate_batches
from scalable.storage.registry import get_storage
from scalable.storage.types import AppendRequest, SegmentKey
from scalable.wire.records.batch import Record, encode_batch
from tests.support.locks import wait_for_lock_waiters
from tests.support.storage import append_batches, new_store, remove_store
from tests.support.waiting import wait_until

pytestmark = pytest.mark.django_db(transaction=True)

Connect = Callable[[], psycopg.Connection[Any]]
MIB = 2**20
FIRST = 0
PAYLOADS = "SELECT segment_payload(payload_table, payload_id) FROM segment_batch ORDER BY log_id, base_offset"
storage = get_storage()


@pytest.fixture(autouse=True)
def empty_tables(transactional_db: None, settings: Any) -> None:
    """Remove the dead rows of earlier tests, and measure the tables in every sweep."""
    execute("TRUNCATE " + ", ".join(map(disk.table_name, (None, 0, 1, 2))))
    settings.SCALABLE_RETENTION_SWEEP_SECONDS = 0
    settings.SCALABLE_DATABASE_VOLUME = ""


@pytest.fixture
def connect(service_environment: dict[str, str]) -> Iterator[Connect]:
    with ExitStack() as stack:
        yield lambda: stack.enter_context(psycopg.connect(service_environment["DATABASE_URL"]))


@pytest.fixture
def key() -> SegmentKey:
    return new_store(storage)


def execute(statement: str) -> list[Any]:
    with connection.cursor() as cursor:
        cursor.execute(statement)
        return [row[0] for row in cursor.fetchall()] if cursor.description else []


def large(size_bytes: int = 100_000) -> bytes:
    return encode_batch([Record("k", os.urandom(size_bytes))], published_at_ms=0)


def append(key: SegmentKey, count: int = 1, size_bytes: int = 100_000) -> list[bytes]:
    batches = [large(size_bytes) for _ in range(count)]
    append_batches(storage, key, batches, producer=None)
    return batches


def request(key: SegmentKey, *batches: bytes) -> AppendRequest:
    return AppendRequest(key.incarnation, validate_batches(key.segment_id, batches), None, "idle")


def append_on(other: psycopg.Connection[Any], key: SegmentKey, batch: bytes) -> None:
    only = request(key, batch)
    other.execute(APPEND, {**group_parameters([only], awaited=only), "wait": "fully"})


def read(key: SegmentKey) -> list[bytes]:
    return [
        batch.payload for batch in storage.read(key, offset=0, max_bytes=100 * MIB, max_batches=1_000).batches
    ]


def trim(key: SegmentKey, before_offset: int = 1_000) -> None:
    storage.trim(key, before_offset=before_offset, max_batches=1_000)


def table(number: int = FIRST) -> PayloadTable:
    return payload_tables.read_all()[number]


def places() -> list[int | None]:
    return execute("SELECT payload_table FROM segment_batch ORDER BY log_id, base_offset")


def close(number: int = FIRST) -> None:
    payload_tables.switch(closed=number, opened=None, generation=APPENDED, limit_bytes=0)


def sweep() -> None:
    service.sweep(seconds=60)


def sweep_until(condition: Callable[[], object], step: Callable[[], None] = sweep) -> None:
    """Repeat the step, because autovacuum's snapshots can delay a truncation."""

    def poll() -> object:
        step()
        return condition()

    wait_until(poll)


def sweep_until_truncated(number: int = FIRST) -> None:
    before = table(number).truncations
    sweep_until(lambda: table(number).truncations > before)


def assert_is_not_truncated() -> None:
    for _ in range(3):
        sweep()
    assert table().truncations == 0


def open_snapshot(connect: Connect) -> psycopg.Connection[Any]:
    """Take a snapshot but no lock, as pg_dump does when it starts."""
    other = connect()
    other.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
    other.execute("SELECT 1")
    return other


# Appends and reads


def test_only_large_payloads_go_to_a_table(key: SegmentKey) -> None:
    batches = [large(size) for size in (10, 5_000, 1_000, 300_000)]
    append_batches(storage, key, batches, producer=None)
    assert places() == [None, FIRST, None, FIRST]
    assert read(key) == batches
    assert storage.sizes(incarnation=key.incarnation) == {0: sum(map(len, batches))}
    trim(key, 1)
    assert storage.sizes(incarnation=key.incarnation) == {0: sum(map(len, batches[1:]))}
    found = storage.find_batch(key, offset=3)
    assert found is not None
    assert found.payload == batches[3]
    page = storage.read(key, offset=1, max_bytes=10_000, max_batches=10)
    assert [batch.payload for batch in page.batches] == batches[1:3]


def test_queue_claims_a_large_payload_before_and_after_its_move() -> None:
    key = new_store(storage, "jobs")
    batches = append(key)
    for _ in range(2):
        claimed = storage.claim(
            key, subscription="jobs", consumer="c", session="s", max_messages=1, max_bytes=1, lease_seconds=0
        )
        assert [batch.payload for batch in claimed.batches] == batches
        close()
        payload_tables.move_some(FIRST)


def test_backlog_size_counts_pending_large_batches() -> None:
    key = new_store(storage, "jobs")
    (batch,) = append(key)
    storage.claim(
        key, subscription="jobs", consumer="c", session="s", max_messages=1, max_bytes=1, lease_seconds=60
    )
    (usage,) = storage.usage(incarnation=key.incarnation)
    assert usage.estimate_bytes(1, end_offset=1) == len(batch)


def test_rejected_request_stores_no_payload(key: SegmentKey) -> None:
    first, last = large(), large()
    rejected = request(key, large())
    rejected = structs.replace(rejected, batches=[*rejected.batches, *validate_batches(7, [large()])])
    storage.append_group([request(key, first), rejected, request(key, last), rejected], wait="fully")
    assert read(key) == [first, last]
    assert execute("SELECT count(*) FROM segment_payload_0") == [2]


def test_appends_continue_without_a_sweep(key: SegmentKey) -> None:
    execute("UPDATE segment_payload_table SET max_bytes = 50000")
    batches = append(key) + append(key)
    close()
    batches += append(key)
    assert places() == [FIRST, None, None]
    assert read(key) == batches
    trim(key)
    assert places() == []


def test_missing_payload_fails_the_read(key: SegmentKey) -> None:
    append(key)
    execute("UPDATE segment_batch SET payload_id = -1")
    with pytest.raises(InternalError, match="missing"):
        read(key)


# Rotation


def test_full_table_is_truncated_after_its_last_batch(key: SegmentKey) -> None:
    append(key, 17, MIB)
    sweep()
    later = append(key)
    assert (table().state, places()[-1]) == ("closed", 1)
    trim(key, 2)
    assert_is_not_truncated()
    trim(key, 17)
    sweep_until_truncated()
    assert execute("SELECT count(*) FROM segment_payload_0") == [0]
    assert read(key) == later
    metrics = {metric.name: metric.samples for metric in storage_metrics()}
    assert metrics["scalable_payload_table_truncations"][0].value == 1
    assert [sample.value for sample in metrics["scalable_payload_tables"]] == [30, 2, 0, 0]


def test_deleting_a_store_frees_the_open_table(key: SegmentKey) -> None:
    append(key, 2, MIB)
    remove_store(storage, key)
    sweep_until_truncated()


def test_idle_sweep_takes_one_query(django_assert_num_queries: Any) -> None:
    sweep()
    with django_assert_num_queries(1):
        sweep()


@pytest.mark.core
def test_reading_leaves_the_payloads_pages_clean(key: SegmentKey) -> None:
    """A page that a read changes, even by a hint bit, would be copied to the WAL."""
    append(key, 20)
    execute("CHECKPOINT")
    (plan,) = execute(
        f"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) SELECT md5(payload) FROM ({PAYLOADS}) AS p (payload)"
    )
    assert plan[0]["Plan"]["Shared Dirtied Blocks"] < plan[0]["Plan"]["Shared Hit Blocks"] / 10


# Races


def test_old_snapshot_keeps_its_payloads(key: SegmentKey, connect: Connect) -> None:
    batches = append(key, 2)
    close()
    sweep()
    dump = open_snapshot(connect)
    trim(key)
    assert_is_not_truncated()
    assert dump.execute(PAYLOADS).fetchall() == [(batch,) for batch in batches]
    dump.commit()
    sweep_until_truncated()


@pytest.mark.slow
def test_dump_during_a_rotation_restores_every_payload(
    key: SegmentKey, connect: Connect, service_environment: dict[str, str], tmp_path: Path
) -> None:
    programs = install("postgresql", PACKAGE, alternative="") / "bin"
    url, copy, backup = service_environment["DATABASE_URL"], f"restored_{uuid4().hex}", tmp_path / "backup"
    batches = append(key, 2)
    close()
    sweep()
    batches += append(key)
    ((snapshot,),) = open_snapshot(connect).execute("SELECT pg_export_snapshot()")
    trim(key)
    assert_is_not_truncated()
    subprocess.run([programs / "pg_dump", "-Fc", f"--snapshot={snapshot}", "-f", backup, url], check=True)
    execute(f"CREATE DATABASE {copy}")
    try:
        url = make_conninfo(url, dbname=copy)
        subprocess.run([programs / "pg_restore", "--single-transaction", "-d", url, backup], check=True)
        with psycopg.connect(url) as restored:
            restored.execute("SELECT segment_move_payloads(0, 1)")
            assert restored.execute(PAYLOADS).fetchall() == [(batch,) for batch in batches]
    finally:
        execute(f"DROP DATABASE {copy} WITH (FORCE)")


def test_snapshot_from_before_a_move_keeps_its_payloads(key: SegmentKey, connect: Connect) -> None:
    batches = append(key, 20)
    trim(key, 19)
    dump = open_snapshot(connect)
    close()
    assert_is_not_truncated()
    assert FIRST not in places()
    assert dump.execute(PAYLOADS).fetchall() == [(batches[-1],)]


def test_locked_tables_delay_only_the_truncation(key: SegmentKey, connect: Connect) -> None:
    append(key)
    trim(key)
    close()
    dump = connect()
    dump.execute("LOCK segment_payload_table, segment_payload_0, segment_payload_1 IN ACCESS SHARE MODE")
    execute("SET lock_timeout = 0")  # A sweep that waited would never return.
    try:
        sweep_until(lambda: table().state == "retired")
        assert_is_not_truncated()
        assert append(key) == read(key)
    finally:
        execute("RESET lock_timeout")
    dump.commit()
    sweep_until_truncated()


def test_truncation_blocks_neither_appends_nor_reads(key: SegmentKey, connect: Connect) -> None:
    close()
    sweep()
    connect().execute("SELECT segment_lock_tables(); TRUNCATE segment_payload_0")
    assert append(key) == read(key)


def test_uncommitted_append_keeps_its_table(key: SegmentKey, connect: Connect) -> None:
    # The append gets a later transaction id than the closing, so it does not hold back the freeze.
    closer, appender, batch = connect(), connect(), large()
    closer.execute("SELECT segment_switch_tables(0, 1, 0, 0)")
    append_on(appender, key, batch)
    closer.commit()
    appender.execute("SELECT 1")  # This ends the append's snapshot.
    is_frozen = """SELECT age(t.xmin) > age(relfrozenxid) FROM segment_payload_table t
                   JOIN pg_class c ON c.oid = t.tableoid WHERE number = 0"""
    sweep_until(lambda: execute(is_frozen) == [True])
    assert_is_not_truncated()
    assert table().state == "closed"
    appender.commit()
    assert places() == [FIRST]
    assert read(key) == [batch]


def test_append_that_chose_a_table_before_it_closed_is_kept(key: SegmentKey, connect: Connect) -> None:
    appender, batch = open_snapshot(connect), large()
    close()
    assert_is_not_truncated()
    append_on(appender, key, batch)
    appender.commit()
    assert places() == [FIRST]
    assert_is_not_truncated()
    assert read(key) == [batch]


def test_trim_deletes_a_batch_that_is_being_moved(key: SegmentKey, connect: Connect) -> None:
    append(key, 2)
    close()
    mover = connect()
    mover.execute("SELECT segment_move_payloads(0, 1)")

    def trim_all() -> None:
        try:
            trim(key)
        finally:
            connections.close_all()

    with ThreadPoolExecutor(1) as pool:
        trimming = pool.submit(trim_all)
        wait_for_lock_waiters()
        mover.commit()
        trimming.result()
    assert places() == []


def test_move_passes_a_batch_that_is_being_trimmed(key: SegmentKey, connect: Connect) -> None:
    batches = append(key, 2)
    close()
    trimmer = connect()
    trimmer.execute(
        "SELECT segment_trim(%s, '{0}', ARRAY['{[0,1)}'::int8multirange], '{}')", [key.incarnation]
    )
    assert payload_tables.move_some(FIRST) == len(batches[1])
    trimmer.commit()
    assert read(key) == batches[1:]


# Long-lived messages


def test_long_lived_payload_is_moved_at_most_twice(key: SegmentKey) -> None:
    """It outlives first its own table's other payloads, and then those that were moved with it."""
    medium, short = new_store(storage), new_store(storage)
    kept = append(key, 1, 5_000)
    others = append(medium, 2)
    append(short, 40)
    close()
    trim(short)
    sweep_until_truncated()
    (second,) = set(places())
    assert second is not None
    assert table(second).generation == MOVED
    assert (read(key), read(medium)) == (kept, others)
    trim(medium)
    close(second)
    sweep_until_truncated(second)
    assert (places(), read(key)) == ([None], kept)
    moved_bytes = sum(each.moved_bytes for each in payload_tables.read_all())
    assert moved_bytes == sum(map(len, kept + others + kept))


def test_half_used_table_is_moved_after_its_messages_had_time_to_expire(key: SegmentKey) -> None:
    batches = append(key, 10)
    trim(key, 6)
    close()
    execute("UPDATE segment_payload_table SET opened_at = closed_at - interval '1 hour' WHERE number = 0")
    assert_is_not_truncated()
    assert set(places()) == {FIRST}
    execute("UPDATE segment_payload_table SET sparse_since = sparse_since - interval '1 hour'")
    sweep_until_truncated()
    assert read(key) == batches[6:]


def test_sweep_without_time_moves_one_step(key: SegmentKey, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(payload_tables, "MAX_TRIM_BYTES", 1)
    batches = append(key, 40)
    trim(key, 38)
    close()
    service.sweep(seconds=0)
    assert places().count(FIRST) == 1
    sweep_until_truncated()
    assert read(key) == batches[38:]


# Invariants


@pytest.mark.parametrize(
    "statement",
    [
        "TRUNCATE segment_payload_0",
        "DELETE FROM segment_payload_0",
        "INSERT INTO segment_payload_5 VALUES (1, '')",
        "UPDATE segment_batch SET payload = ''",
        "UPDATE segment_batch SET payload_id = NULL",
        "UPDATE segment_payload_table SET state = 'open'",
    ],
)
def test_database_refuses_to_lose_a_payload(key: SegmentKey, statement: str) -> None:
    append(key)
    with pytest.raises(IntegrityError):
        execute(statement)


def test_nothing_is_released_during_a_restore() -> None:
    with transaction.atomic():
        execute("DROP INDEX segment_batch_payload")
        with pytest.raises(OperationalError, match="being restored"):
            execute("SELECT segment_release_table(0)")
        transaction.set_rollback(True)


# A nearly full disk


@pytest.fixture
def full_disk(empty_tables: None, settings: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Leave no room for a copy."""
    if execute("SELECT current_setting('is_superuser')") != ["on"]:
        pytest.skip("Only the embedded PostgreSQL has disk protection.")
    space = DiskSpace(free_bytes=0, wal_bytes=2 * 2**30, max_wal_bytes=2**30)
    monkeypatch.setattr(disk, "_measure_files", lambda: replace(space, free_bytes=space.margin_bytes // 2))
    settings.SCALABLE_DATABASE_VOLUME = "/"
    disk.install_extension()


@pytest.mark.usefixtures("full_disk")
def test_full_disk_reuses_the_gaps_of_a_table(key: SegmentKey, connect: Connect) -> None:
    deleted = new_store(storage)
    append(deleted, 30)
    batches = append(key, 30)
    payload_tables.switch(closed=FIRST, opened=1, generation=APPENDED, limit_bytes=0)
    dump = open_snapshot(connect)
    remove_store(storage, deleted)
    service.reclaim()
    assert len(dump.execute(PAYLOADS).fetchall()) == 60
    dump.commit()
    sweep_until(lambda: disk.measure().reusable_toast_bytes > 2.5 * MIB, service.reclaim)
    size_bytes = table().size_bytes
    batches += append(key, 20)
    assert set(places()) == {FIRST}
    assert table().size_bytes < size_bytes + MIB / 2
    assert read(key) == batches


@pytest.mark.usefixtures("full_disk")
def test_full_disk_reuses_the_space_of_payloads_outside_the_tables(key: SegmentKey) -> None:
    close()
    append(key, 30)
    batches = append(key)
    payload_tables.switch(closed=None, opened=FIRST, generation=APPENDED, limit_bytes=0)
    trim(key, 30)
    sweep_until(lambda: disk.measure().reusable_toast_bytes > 2.5 * MIB, service.reclaim)
    batches += append(key)
    assert (places(), read(key)) == ([None, None], batches)


@pytest.mark.usefixtures("full_disk")
def test_full_disk_truncates_the_open_table(key: SegmentKey) -> None:
    append(key, 20)
    trim(key)
    sweep_until(lambda: table().truncations, service.reclaim)
