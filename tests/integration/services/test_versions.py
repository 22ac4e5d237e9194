"""Which versions may share a database, and which schema changes the previous version survives."""

import json
from contextlib import closing
from io import StringIO
from pathlib import Path

import psycopg
import pytest
from django.apps import apps
from django.core.management import CommandError, call_command
from django.db import connection
from django.db.models.signals import pre_migrate

from scalable.domain.errors import UpgradeIncomplete
from scalable.domain.versions import VERSION
from scalable.management.commands import migrate
from scalable.metadata import db_schema
from scalable.metadata import versions as version_metadata
from scalable.models import Heartbeat, Release
from scalable.services import cluster, versions
from tests.support.databases import MigratedSandbox
from tools import interface, releases
from tools.sandbox import Sandbox

pytestmark = pytest.mark.django_db


def execute(statement: str) -> list[tuple[object, ...]]:
    with connection.cursor() as cursor:
        cursor.execute(statement)
        return list(cursor.fetchall()) if cursor.description else []


@pytest.fixture
def extra_sql(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    path = tmp_path / "extra.sql"
    path.write_text("CREATE FUNCTION example() RETURNS integer RETURN 1;")
    monkeypatch.setattr(db_schema, "SQL_FILES", (*db_schema.SQL_FILES, path))
    return path


def test_process_needs_a_migrated_database() -> None:
    Release.objects.all().delete()
    Release.objects.create(version="0.0.9", oldest_compatible_version="0.0.1")
    with pytest.raises(CommandError, match="migrate` first"):
        versions.require_usable_database()
    call_command("migrate", verbosity=0)
    versions.require_usable_database()
    execute(f"DELETE FROM django_migrations WHERE name = '{version_metadata.find_last_migration()}'")
    with pytest.raises(CommandError, match="migrate` first"):
        versions.require_usable_database()


def test_new_feature_waits_until_no_older_process_runs() -> None:
    cluster.record_heartbeat("worker", "old")
    versions.require_upgraded(VERSION, feature="A feature")

    Heartbeat.objects.update(version="0.5.1")
    with pytest.raises(UpgradeIncomplete, match=r"old \(0.5.1\)"):
        versions.require_upgraded(VERSION, feature="A feature")


def test_earlier_version_leaves_a_newer_database_as_it_is(extra_sql: Path) -> None:
    Release.objects.create(version="90.0.0", oldest_compatible_version=VERSION)
    versions.require_usable_database()
    call_command("migrate", stdout=StringIO())
    assert execute("SELECT to_regproc('example')") == [(None,)]

    Release.objects.create(version="100.0.0", oldest_compatible_version="90.0.0")
    for refused in (versions.require_usable_database, lambda: call_command("migrate")):
        with pytest.raises(CommandError, match=r"Install version 90\.0\.0 or later"):
            refused()


@pytest.mark.parametrize(
    ("running", "build", "is_refused"),
    [
        ("0.0.9", VERSION, True),
        (f"{VERSION}+aaaa", f"{VERSION}+bbbb", True),
        (f"{VERSION}+aaaa", VERSION, True),
        (f"{VERSION}+aaaa", "90.0.0", True),
        (VERSION, f"{VERSION}+bbbb", True),
        (f"{VERSION}+aaaa", f"{VERSION}+aaaa", False),
        (VERSION, "90.0.0", False),
    ],
)
def test_migrate_refuses_to_break_a_running_process(
    extra_sql: Path, monkeypatch: pytest.MonkeyPatch, running: str, build: str, is_refused: bool
) -> None:
    monkeypatch.setattr(migrate, "RETRY_SECONDS", -versions.RUNNING_SECONDS - 1)
    monkeypatch.setattr(version_metadata, "BUILD", build)
    cluster.record_heartbeat("worker", "old")
    Heartbeat.objects.update(version=running)
    if is_refused:
        with pytest.raises(CommandError, match="Stop all server processes") as caught:
            call_command("migrate", verbosity=0)
        assert f"old ({running})" in str(caught.value)
        assert execute("SELECT to_regproc('example')") == [(None,)]
    else:
        assert versions.list_incompatible_processes() == []


def test_migrate_does_not_wait_for_the_clock_to_reach_a_heartbeat(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(versions, "RUNNING_SECONDS", 0.5)
    monkeypatch.setattr(migrate, "RETRY_SECONDS", 0.1)
    cluster.record_heartbeat("worker", "dead")
    execute("UPDATE scalable_heartbeat SET version = '0.0.1', seen_at = seen_at + interval '1 hour'")

    call_command("migrate", verbosity=0, stdout=StringIO())
    assert versions.list_incompatible_processes() == []


@pytest.fixture
def last_release(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    path = tmp_path / "last_release.json"
    path.write_text(json.dumps({"version": "0.0.9", "accepted": {}}))
    monkeypatch.setattr(version_metadata, "LAST_RELEASE", path)
    monkeypatch.setattr(interface, "RELEASED", tmp_path / "released")
    return path


@pytest.mark.nightly
@pytest.mark.slow
def test_recording_needs_a_new_version_and_a_passing_check(
    last_release: Path, extra_sql: Path, sandbox: Sandbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    unrecorded = version_metadata.name_build()
    assert unrecorded.startswith(f"{VERSION}+")
    assert releases.record(sandbox) == 0
    assert (releases.check(sandbox), version_metadata.name_build()) == (0, VERSION)
    recorded = last_release.read_text()

    extra_sql.write_text("CREATE FUNCTION example() RETURNS integer RETURN 2;")
    assert version_metadata.name_build() not in (VERSION, unrecorded)
    assert releases.record(sandbox) == 1
    monkeypatch.setattr(releases, "VERSION", "90.0.0")
    extra_sql.write_text("CREATE FUNCTION example() RETURNS text RETURN 2;")
    assert releases.record(sandbox) == 1
    assert last_release.read_text() == recorded


def test_migrate_does_not_queue_for_a_table_that_is_in_use(
    sandbox: MigratedSandbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(migrate, "MAX_WAIT_SECONDS", 0)
    execute("SET LOCAL lock_timeout = 0")
    app = apps.get_app_config("scalable")

    def alter_busy_table(**_: object) -> None:
        reader.execute("SET idle_in_transaction_session_timeout = '5s'")  # Ends a wait that has no limit.
        reader.execute("TABLE scalable_topicreport")
        execute("ALTER TABLE scalable_topicreport ADD example integer")

    with closing(psycopg.connect(sandbox.database_url(connection.settings_dict["NAME"]))) as reader:
        pre_migrate.connect(alter_busy_table, sender=app)
        try:
            with pytest.raises(CommandError, match="A table has been in use"):
                call_command("migrate", verbosity=0)
        finally:
            pre_migrate.disconnect(alter_busy_table, sender=app)


def test_functions_are_replaced_without_locking_tables(extra_sql: Path) -> None:
    call_command("migrate", verbosity=0)
    assert execute("SELECT example()") == [(1,)]
    locks = "SELECT mode FROM pg_locks WHERE pid = pg_backend_pid() AND relation = 'scalable_topic'::regclass"
    assert set(execute(locks)) <= {("AccessShareLock",)}


@pytest.mark.core
def test_removed_function_stays_for_the_previous_version(
    extra_sql: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    db_schema.install_functions(connection)
    extra_sql.write_text("")
    for version, oldest, expected in (("90.0.0", VERSION, "example"), ("91.0.0", "90.0.0", None)):
        monkeypatch.setattr(db_schema, "VERSION", version)
        monkeypatch.setattr(db_schema, "OLDEST_COMPATIBLE_VERSION", oldest)
        db_schema.install_functions(connection)
        assert execute("SELECT to_regproc('example')::text") == [(expected,)]


@pytest.mark.parametrize(
    ("change", "breaks"),
    [
        ("ADD COLUMN a integer, ADD COLUMN b integer NOT NULL DEFAULT 0 CHECK (b >= 0)", None),
        ("ADD COLUMN a integer NOT NULL", "example.a"),
        ("DROP COLUMN note", "example.note"),
        ("RENAME COLUMN note TO remark", "example.note"),
        ("ALTER COLUMN note TYPE varchar(5)", "example.note"),
        ("ALTER COLUMN note SET NOT NULL", "example.note"),
        ("ALTER COLUMN note DROP DEFAULT", "example.note"),
        ("ADD CONSTRAINT short CHECK (length(note) < 5)", "example.short"),
        ("DROP CONSTRAINT example_pkey", "example.example_pkey"),
    ],
)
def test_check_finds_changes_that_break_the_previous_version(change: str, breaks: str | None) -> None:
    execute("CREATE TABLE example (id integer NOT NULL PRIMARY KEY, note text DEFAULT '')")
    old = releases.read_catalog()
    execute(f"ALTER TABLE example {change}")
    execute("CREATE TABLE added (id integer PRIMARY KEY REFERENCES scalable_topic)")
    problems = dict(releases.compare_tables(old, releases.read_catalog()))
    assert list(problems) == ([breaks] if breaks else [])
    assert releases.report(problems, version=VERSION, accepted=[]) == bool(breaks)


def test_check_finds_a_changed_row_type() -> None:
    old = releases.read_catalog()
    execute("ALTER TABLE transaction_header ADD COLUMN added integer")
    assert list(dict(releases.compare_tables(old, releases.read_catalog()))) == ["transaction_header.added"]


def test_check_finds_a_changed_signature() -> None:
    source = db_schema.read_source()
    old = db_schema.list_signatures(source)
    assert len(old) == source.count("\nCREATE FUNCTION")
    new = db_schema.list_signatures(
        source.replace("current_timeline() RETURNS bigint", "current_timeline() RETURNS int")
    )
    assert list(dict(releases.compare_functions(old, new))) == ["scalable_current_timeline"]
