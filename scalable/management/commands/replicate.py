"""`scalable-topics-server replicate` runs a replicator until it receives SIGTERM or SIGINT."""

import logging
import signal
from typing import Any

from django.core.management.base import BaseCommand, CommandParser

from scalable.replicator import Replicator
from scalable.services.versions import prepare_process


class Command(BaseCommand):
    help = "Send the messages of replicated topics to the peers. Several replicators share the work."
    requires_system_checks = ()  # They would import the whole API, which this process does not serve.

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument(
            "--name", default="", help="Name in the list of restarts (default: the host name)."
        )

    def handle(self, *args: Any, **options: Any) -> None:
        logging.getLogger("httpx").setLevel(logging.WARNING)  # It would log every shipment.
        prepare_process(needs_valkey=False)

        replicator = Replicator(process_name=options["name"])
        for signal_number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(signal_number, lambda *_: replicator.stop())
        replicator.run()
