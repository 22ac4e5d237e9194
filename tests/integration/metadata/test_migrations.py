"""The migrations, and the installation of SQL functions by `manage.py migrate`."""

from io import StringIO
from pathlib import Path
from typing import Any

import pytest
from django.core.management import CommandError, call_command
from django.db import ProgrammingError, connection
from django.db.migrations.executor import MigrationExecutor
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.recorder import MigrationRecorder
from django.test.utils import CaptureQueriesContext

from scalable.metadata import schema
from scalable.models import Topic
from scalable.storage.registry import get_storage
from scalable.wire.records.batch import Record, encode_batch
from tests.support.storage import append_batches, new_store, read_all
from tools.releases import read_catalog

pytestmark = pytest.mark.django_db

TRIGGERS = "SELECT array_agg(tgname::text ORDER BY tgname) FROM pg_trigger WHERE NOT tgisinternal"


def fetch_value(query: str) -> Any:
    with connection.cursor() as cursor:
        cursor.execute(query)
        return cursor.fetchone()[0]


@pytest.fixture
def extra_sql(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    path = tmp_path / "extra.sql"
    monkeypatch.setattr(schema, "SQL_FILES", (*schema.SQL_FILES, path))
    return path


def test_migrations_match_models() -> None:
    output = StringIO()
    call_command("makemigrations", "scalable", check=True, dry_run=True, stdout=output)
    assert "No changes" in output.getvalue()


@pytest.mark.slow
def test_replaced_migrations_lead_to_the_schema_of_the_squashed_one() -> None:
    triggers, catalog = fetch_value(TRIGGERS), read_catalog()
    call_command("migrate", "scalable", "zero", verbosity=0)
    executor = MigrationExecutor(connection)
    executor.loader = MigrationLoader(connection, replace_migrations=False)
    executor.migrate([("scalable", "0003_initial_data")])
    # The test never commits, and deferred checks of the initial data would block later schema changes.
    connection.check_constraints()
    fetch_value(
        "INSERT INTO segment_batch SELECT log_id, 0, 3, 0, 0, NULL, 0, 0, 1, 'x', now() FROM segment_log"
        " RETURNING count"
    )
    call_command("migrate", verbosity=0)
    assert fetch_value(TRIGGERS) == triggers
    assert read_catalog() == catalog
    assert str(Topic.objects.get()) == "system/load/samples"
    ends = fetch_value("SELECT array_agg(end_offset ORDER BY segment_id) FROM segment_log")
    assert ends == [3, *[None] * 8], "existing samples stay readable in the sealed parent"


@pytest.mark.slow
def test_upgrade_moves_a_cursor_that_a_trim_left_behind() -> None:
    call_command("migrate", "scalable", "0026", verbosity=0)
    with connection.cursor() as cursor:
        cursor.execute("""
            INSERT INTO segment_log OVERRIDING SYSTEM VALUE VALUES (-1, -1, 0, 0, 65535, 10);
            INSERT INTO segment_cursor OVERRIDING SYSTEM VALUE VALUES (-1, -1, 'jobs');
            INSERT INTO segment_position VALUES (-1, 1, 2, 0, 14, 3, 2);
            INSERT INTO segment_pending VALUES (-1, 2, 4, 0, now(), 1), (-1, 12, 13, 10, now(), 1)
        """)
    call_command("migrate", verbosity=0)
    state = "SELECT ARRAY[position, frontier, pending, ranges] FROM segment_current_position(-1)"
    assert fetch_value(state) == [12, 14, 1, 1]


@pytest.mark.slow
def test_payloads_survive_a_downgrade_and_an_upgrade() -> None:
    storage, batch = get_storage(), encode_batch([Record("k", bytes(10_000))], published_at_ms=0)
    key = new_store(storage)
    append_batches(storage, key, [batch], producer=None)
    call_command("migrate", "scalable", "0030", verbosity=0)
    assert fetch_value("SELECT payload FROM segment_batch") == batch
    call_command("migrate", verbosity=0)
    append_batches(storage, key, [batch], producer=None)
    assert len(read_all(storage, key)) == 2
    assert storage.trim(key, before_offset=2, max_batches=2) == 2
    assert fetch_value("SELECT count(*) FROM segment_batch") == 0


def test_current_functions_are_not_reinstalled() -> None:
    assert not schema.install_functions(connection)


@pytest.mark.slow
def test_migrate_adds_changes_and_removes_functions(extra_sql: Path) -> None:
    triggers = fetch_value(TRIGGERS)
    for return_type, expected in (("integer", 1), ("text", "1")):
        extra_sql.write_text(f"CREATE FUNCTION example() RETURNS {return_type} RETURN 1;")
        call_command("migrate", verbosity=0)
        assert fetch_value("SELECT example()") == expected
    extra_sql.write_text("")
    call_command("migrate", verbosity=0)
    assert fetch_value("SELECT to_regproc('example')") is None
    assert fetch_value(TRIGGERS) == triggers


def test_failed_installation_keeps_previous_functions(extra_sql: Path) -> None:
    triggers = fetch_value(TRIGGERS)
    extra_sql.write_text("not SQL")
    with pytest.raises(ProgrammingError):
        schema.install_functions(connection)
    assert fetch_value(TRIGGERS) == triggers


def use_new_schema(*statements: str, search_path: str = "broker") -> None:
    with connection.cursor() as cursor:
        cursor.execute(
            ";".join(["CREATE SCHEMA broker", f"SET LOCAL search_path = {search_path}", *statements])
        )


@pytest.mark.parametrize(
    ("statement", "search_path", "message"),
    [
        ("CREATE TABLE orders ()", "broker", "belongs to another application"),
        (
            "CREATE TABLE django_migrations AS SELECT 'auth' AS app",
            "broker",
            "belongs to another application",
        ),
        ("", "broker, public", "public has an installation"),
        ("", "misspelled", "no schema that exists"),
    ],
)
def test_unusable_schema_is_rejected_without_writes(statement: str, search_path: str, message: str) -> None:
    use_new_schema(statement, search_path=search_path)
    with CaptureQueriesContext(connection) as queries, pytest.raises(CommandError, match=message):
        call_command("migrate", verbosity=0)
    assert {query["sql"].split()[0] for query in queries} == {"SELECT"}


def test_interrupted_first_migration_resumes_beside_another_application() -> None:
    use_new_schema(
        "CREATE SCHEMA shop",
        "CREATE TABLE shop.django_migrations AS TABLE public.django_migrations",
        "CREATE TABLE shop.auth_user AS SELECT 'root' AS username",
        search_path="broker, shop",
    )
    call_command("migrate", "auth", verbosity=0)
    call_command("migrate", "sessions", verbosity=0)
    assert fetch_value("SELECT count(*) FROM auth_user") == 0


def test_pre_release_database_is_rejected_without_writes() -> None:
    recorder = MigrationRecorder(connection)
    recorder.flush()
    recorder.record_applied("scalable", "0001_initial")
    with CaptureQueriesContext(connection) as queries, pytest.raises(CommandError, match="--data-dir"):
        call_command("migrate", verbosity=0)
    assert {query["sql"].split()[0] for query in queries} == {"SELECT"}
