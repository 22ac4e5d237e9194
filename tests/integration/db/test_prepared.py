"""Frequent statements are prepared, and keep working across migrations."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from django.db import OperationalError, connection, connections, transaction

from scalable.db import prepared
from scalable.metadata.db_schema import install_functions
from scalable.storage.registry import get_storage
from tests.support.topology import make_topic

pytestmark = pytest.mark.django_db(transaction=True)


def is_prepared(fragment: str) -> bool:
    with connection.cursor() as cursor:
        cursor.execute("SELECT statement FROM pg_prepared_statements")
        return any(fragment in statement for (statement,) in cursor.fetchall())


def run_in_other_session(statement: str) -> None:
    with closing(connections.create_connection("default")) as other, other.cursor() as cursor:
        cursor.execute(statement)


def test_function_calls_are_prepared_but_scans_of_batches_are_not() -> None:
    with transaction.atomic():  # On a rollback, psycopg discards the statements of earlier tests.
        prepared.execute("SELECT 1")
        transaction.set_rollback(True)
    assert not is_prepared("")
    get_storage().sizes(incarnation=make_topic("orders").incarnation)
    assert is_prepared("segment_create(")
    assert is_prepared("FROM scalable_topic")
    assert not is_prepared("FROM segment_batch ")


def test_statements_survive_reinstalled_functions() -> None:
    def reinstall() -> bool:
        with closing(connections["default"]) as other:
            return install_functions(other)

    make_topic("before")
    run_in_other_session("COMMENT ON FUNCTION segment_create IS 'outdated'")
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(reinstall).result()
    assert is_prepared("segment_create(")
    assert len(get_storage().keys(incarnation=make_topic("after", segments=2).incarnation)) == 2


def test_changed_result_type_fails_once() -> None:
    run_in_other_session("CREATE FUNCTION answer() RETURNS integer RETURN 1")
    try:
        assert prepared.execute("SELECT answer()") == [(1,)]
        run_in_other_session("DROP FUNCTION answer; CREATE FUNCTION answer() RETURNS text RETURN 'one'")
        with pytest.raises(OperationalError, match="result type"):
            prepared.execute("SELECT answer()")
        assert not connection.is_usable()
        connection.close()
        assert prepared.execute("SELECT answer()") == [("one",)]
    finally:
        run_in_other_session("DROP FUNCTION answer")
