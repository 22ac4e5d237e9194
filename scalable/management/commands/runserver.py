"""Replace Django's `runserver`, whose WSGI server has no WebSockets and would not start the node."""

import os
import re
import shlex
from typing import Any

import watchfiles
from django.conf import settings
from django.core.management.base import BaseCommand, CommandError, CommandParser
from django.db import connection
from django.db.migrations.executor import MigrationExecutor

from scalable.management.commands import serve
from scalable.utils.servers import check_database

PACKAGES = ("scalable", "tasks", "webui")


class Command(BaseCommand):
    help = "Run a node for development, and restart it when the code changes."
    requires_system_checks = ()

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("addrport", nargs="?", default="8000", help="PORT or HOST:PORT (default: 8000).")
        parser.add_argument("--noreload", action="store_true", help="Do not watch the code.")

    def handle(self, *args: Any, addrport: str, noreload: bool, **options: Any) -> None:
        address = re.fullmatch(r"(?:\[?(.+?)\]?:)?(\d+)", addrport)
        if address is None:
            raise CommandError(f"{addrport} is not a port or HOST:PORT.")

        check_database(settings.DATABASES["default"])
        executor = MigrationExecutor(connection)
        if executor.migration_plan(executor.loader.graph.leaf_nodes()):
            raise CommandError("The database has unapplied migrations. Run the command `migrate` first.")
        self.stderr.write("Splits, merges and cleanup also need the commands `worker` and `beat`.")
        connection.close()

        given_host, port = address.groups()
        host = given_host or serve.DEFAULT_HOST
        if host == "0":  # Django's shortcut for all addresses.
            host = "0.0.0.0"

        argv = serve.node_argv(host=host, port=int(port))
        if noreload:
            os.execv(argv[0], argv)

        # Django's reloader ends the process abruptly, so the node would not release its topics.
        watchfiles.run_process(
            *(settings.BASE_DIR / package for package in PACKAGES),
            target=shlex.join(argv),
            watch_filter=watchfiles.PythonFilter(extra_extensions=[".html"]),
            sigint_timeout=round(serve.STOP_SECONDS),
        )
