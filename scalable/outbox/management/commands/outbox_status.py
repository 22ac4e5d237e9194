"""`manage.py outbox_status` reports the outbox's backlog."""

import json
from collections.abc import Iterator
from dataclasses import asdict
from typing import Any

from django import db
from django.core.management import BaseCommand, CommandError, CommandParser

from scalable.outbox import Backlog, status


class Command(BaseCommand):
    help = "Show each topic's unpublished messages."

    def add_arguments(self, parser: CommandParser) -> None:
        add = parser.add_argument
        add("--database", choices=tuple(db.connections), help="The database that has the outbox.")
        add("--format", choices=("text", "json", "prometheus"), default="text")
        add("--max-age-seconds", type=float, help="Exit with status 1 if a message has waited longer.")

    def handle(self, *args: Any, **options: Any) -> None:
        backlogs, limit = status(using=options["database"]), options["max_age_seconds"]
        if options["format"] == "json":
            self.stdout.write(json.dumps([asdict(each) for each in backlogs], indent=2))
        else:
            lines = _metrics(backlogs) if options["format"] == "prometheus" else _text(backlogs)
            self.stdout.write("\n".join(lines))
        if late := [each.topic for each in backlogs if limit is not None and each.age_seconds > limit]:
            raise CommandError(
                f"Messages for {', '.join(late)} have waited more than {limit:g} seconds. "
                "Check that a relay is running, and fix any error above."
            )


def _text(backlogs: list[Backlog]) -> Iterator[str]:
    if not backlogs:
        yield "The outbox is empty."
    for each in backlogs:
        yield f"{each.topic}: {each.messages} waiting, {each.parked} parked, oldest {each.age_seconds:.0f} s"
        if each.error:
            yield f"  {each.error}"


def _metrics(backlogs: list[Backlog]) -> Iterator[str]:
    """Report totals, which exist even when the outbox is empty."""
    gauges = {
        "messages": ("Unpublished messages.", sum(each.messages for each in backlogs)),
        "parked_messages": ("Messages that wait for an operator.", sum(each.parked for each in backlogs)),
        "failing_topics": ("Topics with an error.", sum(bool(each.error) for each in backlogs)),
        "age_seconds": (
            "Age of the oldest message.",
            max((each.age_seconds for each in backlogs), default=0),
        ),
    }

    for name, (description, value) in gauges.items():
        yield f"# HELP scalable_outbox_{name} {description}"
        yield f"# TYPE scalable_outbox_{name} gauge"
        yield f"scalable_outbox_{name} {value}"
