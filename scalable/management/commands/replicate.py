"""`manage.py replicate` runs a replicator until it receives SIGTERM or SIGINT."""

import logging
import signal
from typing import Any

from django.core.management.base import BaseCommand

from scalable.replicator.process import Replicator


class Command(BaseCommand):
    help = "Send the messages of replicated topics to the peers. Several replicators share the work."
    requires_system_checks = ()  # They would import the whole API, which this process does not serve.

    def handle(self, *args: Any, **options: Any) -> None:
        logging.getLogger("httpx").setLevel(logging.WARNING)  # It would log every shipment.
        replicator = Replicator()
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, lambda *_: replicator.stop())
        replicator.run()
