"""The migrations, and the installation of SQL functions by `manage.py migrate`."""

from io import StringIO
from pathlib import Path
from typing import Any

import pytest
from django.core.management import CommandError, call_command
from django.db import ProgrammingError, connection
from django.db.migrations.recorder import MigrationRecorder
from django.test.utils import CaptureQueriesContext

from scalable.metadata import db_schema
from tools.releases import read_catalog

pytestmark = [pytest.mark.core, pytest.mark.django_db]

TRIGGERS = "SELECT array_agg(tgname::text ORDER BY tgname) FROM pg_trigger WHERE NOT tgisinternal"


def fetch_value(query: str) -> Any:
    with connection.cursor() as cursor:
        cursor.execute(query)
        return cursor.fetchone()[0]


@pytest.fixture
def extra_sql(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    path = tmp_path / "extra.sql"
    monkeypatch.setattr(db_schema, "SQL_FILES", (*db_schema.SQL_FILES, path))
    return path


def test_migrations_match_models() -> None:
    output = StringIO()
    call_command("makemigrations", "scalable", check=True, dry_run=True, stdout=output)
    assert "No changes" in output.getvalue()


@pytest.mark.nightly
def test_database_with_records_of_deleted_migrations_is_upgraded() -> None:
    triggers, catalog = fetch_value(TRIGGERS), read_catalog()
    call_command("migrate", "scalable", "0074", verbosity=0)
    for name in ("0001_models", "0073_stream_jobs"):
        MigrationRecorder(connection).record_applied("scalable", name)
    call_command("migrate", verbosity=0)
    assert (fetch_value(TRIGGERS), read_catalog()) == (triggers, catalog)


def test_current_functions_are_not_reinstalled() -> None:
    assert not db_schema.install_functions(connection)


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
        db_schema.install_functions(connection)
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


def test_older_database_is_rejected_without_writes() -> None:
    recorder = MigrationRecorder(connection)
    recorder.flush()
    recorder.record_applied("scalable", "0001_models")
    with CaptureQueriesContext(connection) as queries, pytest.raises(CommandError, match="commit d0def5d7"):
        call_command("migrate", verbosity=0)
    assert {query["sql"].split()[0] for query in queries} == {"SELECT"}


@pytest.mark.slow
def test_migration_that_has_added_some_columns_is_repeated() -> None:
    catalog = read_catalog()
    call_command("migrate", "scalable", "0141", verbosity=0)
    with connection.cursor() as cursor:
        cursor.execute("ALTER TABLE scalable_namespace ADD consumer_limits jsonb")

    call_command("migrate", verbosity=0)

    assert read_catalog() == catalog
