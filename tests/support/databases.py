"""Clone test databases from one migrated template, which is cached between runs."""

import hashlib
import os
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlsplit

import django
import psycopg
import pytest
from django.db import connection as django_connection
from django.db.backends.utils import CursorWrapper

from launch.embedded import copy_postgres, embedded_postgres, remove_postgres
from launch.embedded.service import get_or_create_secret
from launch.processes.process import ROOT
from launch.programs import programs_home
from launch.services import SERVER
from launch.template import cached_template
from scalable.utils.files import write_private_file
from tools.sandbox import Sandbox

SOURCES = (
    "launch/embedded/postgres.py",
    "scalable/**/*.sql",
    "scalable/domain/versions.py",
    "scalable/management/commands/migrate.py",
    "scalable/metadata/db_schema.py",
    "scalable/migrations/*.py",
)
"""The files that determine the content of a migrated database."""


@contextmanager
def database_defaults(defaults: Mapping[str, str]) -> Iterator[None]:
    """Change the settings of the test database's new sessions."""
    name = django_connection.ops.quote_name(str(django_connection.settings_dict["NAME"]))
    with django_connection.cursor() as cursor:
        try:
            for setting, value in defaults.items():
                cursor.execute(f"ALTER DATABASE {name} SET {setting} = %s", [value])
            yield
        finally:
            cursor.execute(f"ALTER DATABASE {name} RESET ALL")


def insert_seeded_rows(cursor: CursorWrapper, tables: Sequence[str]) -> None:
    """Give empty tables the rows of the migrations again, from the copies that the fixture `tables` made."""
    cursor.execute(
        "SELECT name FROM unnest(%s::text[]) AS name"
        " WHERE pg_relation_size(('pristine.' || name)::regclass) > 0",
        [list(tables)],
    )
    inserts = [
        f"INSERT INTO {name} OVERRIDING SYSTEM VALUE SELECT * FROM pristine.{name}"
        for (name,) in cursor.fetchall()
    ]
    cursor.execute(";".join(inserts))


class MigratedSandbox(Sandbox):
    """A sandbox whose PostgreSQL server has a migrated database with the name `template`."""

    def __init__(self) -> None:
        super().__init__()
        # Django needs the URL before the cluster is copied, so all copies have the same password.
        self._password = get_or_create_secret(programs_home() / "test-database-password")
        write_private_file(self.directory / "postgres" / "password", self._password)
        self.template = "migrated" if self._embeds_postgres else f"migrated_{os.getpid()}"

    def _start_postgres(self) -> None:
        if not self._embeds_postgres:
            self._migrate()
            return

        with cached_template("test-templates", self._fingerprint(), self._build) as template:
            copy_postgres(source=template / "postgres", directory=self.directory / "postgres")
        super()._start_postgres()

        # Each test's node opens a dozen connections, and would hash the password 4,096 times for each.
        self.execute(f"SET scram_iterations = 1; ALTER ROLE CURRENT_USER PASSWORD '{self._password}'")

    def stop(self) -> None:
        if self._watchdog is not None and not self._embeds_postgres:
            self.drop_database(self.template)
        super().stop()

    def database_url(self, name: str | None = None) -> str:
        url = self.environment()["DATABASE_URL"]
        return urlsplit(url)._replace(path=f"/{name}").geturl() if name else url

    def create_database(self, name: str, *, template: str | None = None) -> str:
        """Copy the migrated database or another one. Return the URL of the copy."""
        self.execute(f"CREATE DATABASE {name} TEMPLATE {template or self.template} STRATEGY FILE_COPY")
        return self.database_url(name)

    def drop_database(self, name: str) -> None:
        self.execute(f"DROP DATABASE {name} WITH (FORCE)")

    def execute(self, statement: str) -> None:
        with psycopg.connect(self.database_url(), autocommit=True) as connection:
            connection.execute(statement)

    @contextmanager
    def stop_autovacuum(self) -> Iterator[None]:
        """Turn autovacuum off, or skip the test on an external server, whose other databases need it."""
        if not self._embeds_postgres:
            pytest.skip("turns autovacuum off for the whole server, so it runs only without DATABASE_URL")

        try:
            self.execute("ALTER SYSTEM SET autovacuum = off")
            self.execute("SELECT pg_reload_conf()")
            self.execute(
                "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity"
                " WHERE backend_type = 'autovacuum worker'"
            )
            yield
        finally:
            self.execute("ALTER SYSTEM RESET autovacuum")
            self.execute("SELECT pg_reload_conf()")

    def _fingerprint(self) -> str:
        digest = hashlib.sha256(f"{django.__version__} {self._password}".encode())
        for path in sorted(path for pattern in SOURCES for path in ROOT.glob(pattern)):
            digest.update(path.read_bytes())
        return digest.hexdigest()[:16]

    def _build(self, template: Path) -> None:
        directory = self.directory / "template"
        write_private_file(directory / "password", self._password)
        server = embedded_postgres(directory=directory, port=self._postgres_port, durable=False)
        process = self.run(server.spec)
        self._migrate()
        process.stop()
        copy_postgres(source=directory, directory=template / "postgres")
        remove_postgres(directory=directory)

    def _migrate(self) -> None:
        environment = self.environment()
        environment["DATABASE_URL"] = self.create_database(self.template, template="template1")
        subprocess.run([*SERVER, "migrate", "-v0"], env=os.environ | environment, cwd=ROOT, check=True)
