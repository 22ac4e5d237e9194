"""A new timeline raises the sequences that a logical copy has left behind."""

import os

import pytest
from django.db import connection

from scalable.db.prepared import execute
from scalable.storage.registry import SegmentStorage
from scalable.wire.records.batch import Record, encode_batch
from tests.support.storage import append_batches, batch, new_store, sequences
from tests.support.topology import make_topic

pytestmark = [pytest.mark.core, pytest.mark.django_db]


def read_sequences() -> dict[str, int]:
    rows = execute("SELECT sequencename, last_value FROM pg_sequences WHERE schemaname = current_schema()")
    return {name: value or 0 for name, value in rows}


def lose_sequences() -> None:
    """Unlike `setval`, a restart is rolled back with the test's transaction."""
    with connection.cursor() as cursor:
        for name in read_sequences():
            cursor.execute(f"ALTER SEQUENCE {name} RESTART")


def begin_timeline() -> None:
    with connection.cursor() as cursor:
        cursor.execute("UPDATE scalable_timeline SET fingerprint = ''; SELECT scalable_current_timeline()")


def test_ids_keep_rising_after_a_copy() -> None:
    storage, before = SegmentStorage(), read_sequences()
    make_topic("orders")
    execute("SELECT segment_switch_tables(NULL, 3, 0, 1000000)")
    large = encode_batch([Record("key", os.urandom(200_000), 0)], published_at_ms=0)
    append_batches(storage, new_store(storage, "billing"), [large], producer="shop")

    used = {name: value for name, value in read_sequences().items() if value > before[name]}
    used.pop("scalable_topicchange_id_seq", None)  # A new timeline empties its table.
    assert used.keys() >= {"segment_log_log_id_seq", "segment_incarnation", "segment_payload_id"}

    lose_sequences()
    begin_timeline()

    raised = read_sequences()
    assert [name for name in used if raised[name] < used[name]] == []


def test_new_producer_does_not_inherit_the_batches_of_a_forgotten_one() -> None:
    storage = SegmentStorage()
    key = new_store(storage)
    with connection.cursor() as cursor:
        cursor.execute("ALTER TABLE segment_producer ALTER producer_id RESTART")
        append_batches(storage, key, [batch(0, 2)], producer="forgotten")
        cursor.execute("DELETE FROM segment_producer")

    lose_sequences()
    begin_timeline()

    append_batches(storage, key, [batch(0, 1)], producer="new")
    append_batches(storage, key, [batch(1, 2)], producer="new")
    assert sequences(storage, key) == [0, 1, 0, 1]


def test_id_of_a_deleted_row_is_not_used_again() -> None:
    make_topic("orders")
    ((deleted_id,),) = execute("SELECT nextval('scalable_topic_id_seq')")

    lose_sequences()
    begin_timeline()

    assert make_topic("payments").incarnation > deleted_id


def test_restart_changes_no_sequence() -> None:
    begin_timeline()
    make_topic("orders")
    with connection.cursor() as cursor:
        cursor.execute("CREATE TABLE notes (id smallserial); INSERT INTO notes VALUES (5)")
    before = read_sequences()

    begin_timeline()

    assert read_sequences() == before


def test_every_table_can_be_copied_by_logical_replication() -> None:
    """PostgreSQL refuses to update a published table without such a key."""
    without_key = execute("""
        SELECT relname FROM pg_class c WHERE relnamespace = current_schema()::regnamespace AND relkind = 'r'
           AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND indisprimary AND indimmediate)
    """)
    assert not without_key
