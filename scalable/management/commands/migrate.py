"""Extend Django's `migrate` to reject incompatible databases and to install the SQL functions."""

from math import inf
from typing import Any

from django.core.management.base import CommandError
from django.core.management.commands import migrate
from django.db import OperationalError, connections
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.recorder import MigrationRecorder

from scalable.metadata.engine.deadlines import limit_statements
from scalable.metadata.schema import SchemaUnusable, check_schema, claim_schema, install_functions
from scalable.storage.postgres import disk
from scalable.utils.servers import check_database

PRE_RELEASE_MIGRATION = ("scalable", "0001_initial")
INCOMPATIBLE_DATABASE = """\
This database was created by a pre-release version of Scalable Topics and cannot be upgraded.
Its contents have not been changed, and the version that created it can still read them.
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
        if PRE_RELEASE_MIGRATION in MigrationRecorder(connection).applied_migrations():
            raise CommandError(INCOMPATIBLE_DATABASE)
        super().handle(*args, **options)
        if is_read_only:
            return
        if disk.is_monitored():
            disk.install_extension()
        # The functions are written for the latest tables.
        loader = MigrationLoader(connection)
        is_latest = all(node in loader.applied_migrations for node in loader.graph.leaf_nodes("scalable"))
        if is_latest and install_functions(connection) and options["verbosity"]:
            self.stdout.write("Installed SQL functions and triggers.")
