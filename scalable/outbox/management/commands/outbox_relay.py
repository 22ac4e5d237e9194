"""`manage.py outbox_relay` publishes the outbox's messages."""

import signal
from typing import Any

from django import db
from django.core.management import BaseCommand, CommandError, CommandParser

from scalable.outbox import OutboxBlocked
from scalable.outbox.relay import LEASE_SECONDS, POLL_SECONDS, THREADS, Relay

STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM)
LIMITS = {"threads": (1, 64), "poll_seconds": (0.01, 60), "lease_seconds": (1, 600)}


class Command(BaseCommand):
    help = "Publish the outbox's messages until SIGTERM or Ctrl-C. The token comes from SCALABLE_TOKEN."

    def add_arguments(self, parser: CommandParser) -> None:
        add = parser.add_argument
        add("--url", help="Node URLs, separated by commas (default: SCALABLE_URL).")
        add("--database", choices=tuple(db.connections), help="The database that has the outbox.")
        add(
            "--once", action="store_true", help="Exit when the outbox is empty. Fail if messages are blocked."
        )

        add("--threads", type=int, default=THREADS, help="Topics to publish at once (default: %(default)s).")
        add(
            "--poll-seconds",
            type=float,
            default=POLL_SECONDS,
            help="How often to look for messages (default: %(default)s).",
        )
        add(
            "--lease-seconds",
            type=float,
            default=LEASE_SECONDS,
            help="When another relay takes over if this one is killed (default: %(default)s).",
        )

    def handle(self, *args: Any, **options: Any) -> None:
        for name, (lowest, highest) in LIMITS.items():
            if not lowest <= options[name] <= highest:
                raise CommandError(f"--{name.replace('_', '-')} must be between {lowest} and {highest}.")

        try:
            relay = Relay(
                using=options["database"], url=options["url"], lease_seconds=options["lease_seconds"]
            )
        except ValueError as error:
            raise CommandError(error) from error

        try:
            with relay:
                if options["once"]:
                    self.stdout.write(f"Messages published: {relay.drain()}")
                else:
                    _stop_on_signal(relay)
                    self.stdout.write("The relay is running. Stop it with Ctrl-C.")
                    self.stdout.flush()
                    relay.run(threads=options["threads"], poll_seconds=options["poll_seconds"])
        except OutboxBlocked as error:
            raise CommandError(error) from error
        except db.Error as error:
            raise CommandError(
                f"Cannot read the outbox. Check the database and run migrate. {error}"
            ) from error


def _stop_on_signal(relay: Relay) -> None:
    """The first signal lets the batches finish. A second one kills the relay, which is safe too."""

    def stop(*_: object) -> None:
        relay.stop()
        for number in STOP_SIGNALS:
            signal.signal(number, kill)

    def kill(number: int, _: object) -> None:
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)

    for number in STOP_SIGNALS:
        signal.signal(number, stop)
