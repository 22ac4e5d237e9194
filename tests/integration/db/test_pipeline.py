"""Deferred statements save round trips, and keep the order and the errors of a transaction."""

from collections.abc import Iterator
from contextlib import suppress

import psycopg
import pytest
from django.db import DataError, IntegrityError, InternalError, OperationalError, connection, transaction
from psycopg.types.json import Jsonb

from scalable.db import prepared
from scalable.models import Namespace
from tests.support.round_trips import record_round_trips
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.core, pytest.mark.django_db(transaction=True)]

INSERT = "INSERT INTO pipelined VALUES (%s)"


@pytest.fixture(autouse=True)
def table(transactional_db: None) -> Iterator[None]:
    prepared.execute("CREATE TABLE pipelined (number integer PRIMARY KEY)", prepare=False)
    yield
    prepared.execute("DROP TABLE pipelined", prepare=False)


def stored() -> list[int]:
    return [number for (number,) in prepared.execute("SELECT number FROM pipelined ORDER BY 1")]


def test_deferred_statements_travel_with_the_next_one_or_the_commit() -> None:
    with record_round_trips() as round_trips, transaction.atomic():
        prepared.defer(INSERT, [1])
        count = prepared.defer("SELECT count(*) FROM pipelined")
        assert stored() == [1]
        assert count() == [(1,)]
        with transaction.atomic():
            Namespace.objects.count()
        prepared.defer(INSERT, [2])

    assert len(round_trips) == 3
    assert stored() == [1, 2]


def test_process_that_freezes_after_a_pipeline_loses_its_locks() -> None:
    def freeze_with_a_lock() -> None:
        prepared.defer("SET LOCAL idle_in_transaction_session_timeout = 100")
        prepared.execute("SELECT pg_advisory_xact_lock(1), pg_sleep(0.05)")
        wait_until(lambda: other.execute("SELECT pg_try_advisory_xact_lock(1)").fetchone() == (True,))

    with (
        psycopg.connect(**connection.get_connection_params(), autocommit=True) as other,
        pytest.raises((InternalError, OperationalError)),
        transaction.atomic(),
    ):
        freeze_with_a_lock()


def test_pipeline_can_exceed_the_socket_buffers_in_both_directions() -> None:
    large = "x" * 8_000_000
    with transaction.atomic():
        first = prepared.defer("SELECT %s::text", [large])
        assert prepared.execute("SELECT %s::text", [large]) == first() == [(large,)]


def test_empty_transaction_sends_nothing() -> None:
    with record_round_trips() as round_trips, transaction.atomic(), transaction.atomic():
        pass
    assert round_trips == []


def test_statement_outside_a_transaction_is_not_deferred() -> None:
    prepared.defer(INSERT, [1])
    with pytest.raises(IntegrityError):
        prepared.defer(INSERT, [1])


def test_every_kind_of_statement_runs_inside_the_transaction() -> None:
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("INSERT INTO pipelined VALUES (1); INSERT INTO pipelined VALUES (2)")
        transaction.set_rollback(True)
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.executemany(INSERT, [[3], [4]])
        transaction.set_rollback(True)
    with transaction.atomic():
        connection.connection.execute(INSERT, [5])
        prepared.defer(INSERT, [6])
        with connection.chunked_cursor() as cursor:
            cursor.execute("SELECT number FROM pipelined ORDER BY 1")
            assert cursor.fetchall() == [(5,), (6,)]
        transaction.set_rollback(True)

    assert stored() == []


@pytest.mark.parametrize("value", [1, Jsonb(object())], ids=["on the server", "on the client"])
def test_failed_statement_prevents_the_commit_and_its_callbacks(value: object) -> None:
    callbacks: list[str] = []

    @transaction.atomic
    def write() -> None:
        transaction.on_commit(lambda: callbacks.append("committed"))
        prepared.defer(INSERT, [1])
        prepared.defer(INSERT, [value])
        prepared.defer(INSERT, [2])

    # Repeat, because the error and the skipped statements' results can arrive together or apart.
    for _ in range(50):
        with pytest.raises(InternalError, match=r"duplicate key|not JSON"):
            write()

    assert (stored(), callbacks) == ([], [])


def test_handler_of_a_later_statement_cannot_take_the_error_for_its_own() -> None:
    @transaction.atomic
    def write() -> None:
        prepared.defer(INSERT, [1])
        with suppress(IntegrityError), transaction.atomic():
            prepared.execute(INSERT, [2])

    prepared.execute(INSERT, [1])
    with pytest.raises(InternalError, match="duplicate key"):
        write()


def test_suppressed_error_still_prevents_the_commit() -> None:
    @transaction.atomic
    def write() -> None:
        prepared.defer("DO $$ BEGIN RAISE lock_not_available; END $$", prepare=False)
        for _ in range(2):
            with suppress(OperationalError), transaction.atomic():
                stored()

    with pytest.raises(OperationalError):
        write()


def test_statement_keeps_its_own_error() -> None:
    @transaction.atomic
    def insert_twice() -> None:
        prepared.defer(INSERT, [1])
        prepared.execute(INSERT, [1])

    with transaction.atomic():
        with pytest.raises(IntegrityError):
            insert_twice()
        with pytest.raises(DataError), transaction.atomic():
            prepared.execute("SELECT 1 / 0")
        prepared.defer(INSERT, [2])

    assert stored() == [2]


def test_savepoint_undoes_only_its_own_statements() -> None:
    with transaction.atomic():
        prepared.defer(INSERT, [1])
        with suppress(LookupError), transaction.atomic():
            prepared.defer(INSERT, [2])
            raise LookupError
        with pytest.raises(InternalError), transaction.atomic():
            prepared.defer(INSERT, [1])
        with suppress(LookupError), transaction.atomic():
            prepared.defer(INSERT, [3])
            raise LookupError
        with transaction.atomic():
            prepared.defer(INSERT, [4])

    assert stored() == [1, 4]


def test_closed_connection_returns_to_the_pool_without_its_statements() -> None:
    with transaction.atomic():
        prepared.defer(INSERT, [1])
        used = connection.connection
        connection.close()

    assert used.execute("SELECT count(*) FROM pipelined").fetchone() == (0,)
