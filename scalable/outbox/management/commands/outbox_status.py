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
        backlogs = status(using=options["database"])
        if options["format"] == "json":
            self.stdout.write(json.dumps([asdict(backlog) for backlog in backlogs], indent=2))
        else:
            lines = _metrics(backlogs) if options["format"] == "prometheus" else _text(backlogs)
            self.stdout.write("\n".join(lines))

        limit_seconds = options["max_age_seconds"]
        if limit_seconds is None:
            return
        late_topics = [backlog.topic for backlog in backlogs if backlog.age_seconds > limit_seconds]
        if late_topics:
            raise CommandError(
                f"Messages for {', '.join(late_topics)} have waited more than {limit_seconds:g} seconds. "
                "Check that a relay is running, and fix any error above."
            )


def _text(backlogs: list[Backlog]) -> Iterator[str]:
    if not backlogs:
        yield "The outbox is empty."
    for backlog in backlogs:
        yield (
            f"{backlog.topic}: {backlog.messages} waiting, {backlog.parked} parked, "
            f"oldest {backlog.age_seconds:.0f} s"
        )
        if backlog.error:
            yield f"  {backlog.error}"


def _metrics(backlogs: list[Backlog]) -> Iterator[str]:
    """Report totals, which exist even when the outbox is empty."""
    gauges = {
        "messages": ("Unpublished messages.", sum(backlog.messages for backlog in backlogs)),
        "parked_messages": (
            "Messages that wait for an operator.",
            sum(backlog.parked for backlog in backlogs),
        ),
        "failing_topics": ("Topics with an error.", sum(1 for backlog in backlogs if backlog.error)),
        "age_seconds": (
            "Age of the oldest message.",
            max((backlog.age_seconds for backlog in backlogs), default=0),
        ),
    }

    for name, (description, value) in gauges.items():
        yield f"# HELP scalable_outbox_{name} {description}"
        yield f"# TYPE scalable_outbox_{name} gauge"
        yield f"scalable_outbox_{name} {value}"
