"""Extend Django's `migrate` to check versions, to run beside traffic and to install the SQL functions."""

import time
from collections.abc import Callable, Mapping
from contextlib import nullcontext
from math import inf
from typing import Any

from django.core.management.base import CommandError
from django.core.management.commands import migrate
from django.db import OperationalError, connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.migrations.recorder import MigrationRecorder
from psycopg.errors import DeadlockDetected, LockNotAvailable
from psycopg.pq import TransactionStatus

from scalable.db.backend.deadlines import limit_statements
from scalable.domain.versions import OLDEST_COMPATIBLE_VERSION
from scalable.metadata import versions as version_metadata
from scalable.metadata.db_schema import SchemaUnusable, check_schema, claim_schema, install_functions
from scalable.services import clock_steps, versions
from scalable.storage.postgres import disk
from scalable.utils.servers import check_database

LOCK_TIMEOUT_MS = 250
RETRY_SECONDS = 1.0
MAX_WAIT_SECONDS = 600
TABLE_BUSY = """\
A table has been in use for too long. End the long transactions in pg_stat_activity, or wait for the backup.
Then run this command again. The migrations that have finished are kept."""
PROCESSES_RUNNING = """\
Migrating to {build} could break these running processes: {names}.
Only an earlier release from {oldest} on can keep running. A version with a + is not a release.
Stop all server processes, and run this command again. Nothing has been changed."""
FIRST_MIGRATION = "0001_squashed_0073"
"""Version 0.3 records it both in a new database and in one that it has upgraded."""
INCOMPATIBLE_DATABASE = """\
This database is older than version 0.3, so this version cannot upgrade it. Nothing has been changed.
Check out commit d0def5d7, and follow its docs/how-to/upgrade.md. Then run this command again.
To start with an empty database, run `./run up --data-dir NEW_DIRECTORY` or move the old data directory away.
If you set DATABASE_URL, point it at a new database."""


class Command(migrate.Command):
    help = "Apply migrations, then install the current SQL functions and triggers."

    @limit_statements(inf)
    def handle(self, *args: Any, **options: Any) -> None:
        connection = connections[options["database"]]
        check_database(connection.settings_dict)
        try:
            is_empty = check_schema(connection)
        except (SchemaUnusable, OperationalError) as error:
            raise CommandError(error) from error

        is_read_only = options["plan"] or options["check_unapplied"] or options["prune"]
        if is_empty and not is_read_only:
            claim_schema(connection)

        recorded_migrations = MigrationRecorder(connection).applied_migrations()
        applied = {name for app, name in recorded_migrations if app == "scalable"}
        if applied and FIRST_MIGRATION not in applied:
            raise CommandError(INCOMPATIBLE_DATABASE)

        if is_read_only:
            super().handle(*args, **options)
        elif is_empty:
            self._migrate(connection, options)
        elif versions.is_database_newer():
            self.stdout.write("A later version has migrated the database. This version can use it as it is.")
        else:
            self._wait_for_old_processes()
            self._migrate_beside_traffic(connection, options)

    def _wait_for_old_processes(self) -> None:
        """Wait as long as the last heartbeat of a process that was killed makes it look alive."""
        deadline = time.monotonic() + versions.RUNNING_SECONDS + RETRY_SECONDS
        if names := versions.list_incompatible_processes():
            self.stdout.write(f"Checking whether these processes have stopped: {', '.join(names)}.")
            clock_steps.restart_heartbeats()

        while names := versions.list_incompatible_processes():
            if time.monotonic() > deadline:
                raise CommandError(
                    PROCESSES_RUNNING.format(
                        build=version_metadata.BUILD, names=", ".join(names), oldest=OLDEST_COMPATIBLE_VERSION
                    )
                )
            time.sleep(RETRY_SECONDS)

    def _migrate_beside_traffic(self, connection: BaseDatabaseWrapper, options: Mapping[str, Any]) -> None:
        """Wait for each lock only briefly, because all statements on its table would queue behind it."""
        deadline = time.monotonic() + MAX_WAIT_SECONDS
        while True:
            # A non-atomic migration that times out must not abort a transaction of the caller.
            savepoint = transaction.atomic(connection.alias) if connection.in_atomic_block else nullcontext()
            try:
                with savepoint, connection.execute_wrapper(_limit_lock_wait):
                    return self._migrate(connection, options)
            except OperationalError as error:
                if not isinstance(error.__cause__, LockNotAvailable | DeadlockDetected):
                    raise
                if time.monotonic() > deadline:
                    raise CommandError(TABLE_BUSY) from error

            self.stdout.write("\nA table is in use. Trying again.")
            time.sleep(RETRY_SECONDS)

    def _migrate(self, connection: BaseDatabaseWrapper, options: Mapping[str, Any]) -> None:
        super().handle(**options)
        if disk.is_monitored():
            disk.install_extension()

        # The functions are written for the latest tables.
        if not version_metadata.is_applied(version_metadata.find_last_migration()):
            version_metadata.delete_release()
            return

        if install_functions(connection) and options["verbosity"]:
            self.stdout.write("Installed SQL functions and triggers.")
        version_metadata.write_release()


def _limit_lock_wait(execute: Callable[..., Any], sql: str, params: Any, many: bool, context: Any) -> Any:
    """Set the limit per transaction, so that it stays out of a pooler's sessions and of concurrent builds."""
    connection = context["connection"]
    has_failed = connection.connection.info.transaction_status == TransactionStatus.INERROR
    if connection.in_atomic_block and not has_failed:
        connection.connection.execute(f"SET LOCAL lock_timeout = {LOCK_TIMEOUT_MS}")

    return execute(sql, params, many, context)
