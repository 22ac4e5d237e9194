"""`manage.py outbox_parked` lists, retries or discards the messages that the relay parks."""

from typing import Any

from django import db
from django.core.management import BaseCommand, CommandError, CommandParser

from scalable.client.names import resolve_topic
from scalable.domain.errors import InvalidName
from scalable.outbox.models import find_database, parked_messages


class Command(BaseCommand):
    help = "List, retry or discard the parked messages of a topic."

    def add_arguments(self, parser: CommandParser) -> None:
        add = parser.add_argument
        add("action", choices=("list", "retry", "discard"))
        add("topic")
        add("--id", type=int, action="append", dest="ids", help="Only this message. You can repeat it.")
        add("--database", choices=tuple(db.connections), help="The database that has the outbox.")

    def handle(self, *args: Any, action: str, topic: str, ids: list[int] | None, **options: Any) -> None:
        try:
            parked = parked_messages(find_database(options["database"]), resolve_topic(topic).path)
        except InvalidName as error:
            raise CommandError(error) from error

        if ids:
            parked = parked.filter(id__in=ids)
            missing_ids = set(ids).difference(parked.values_list("id", flat=True))
            if missing_ids:
                raise CommandError(
                    f"{topic} has no parked message {min(missing_ids)}. Use `list` to see them."
                )

        if action == "retry":
            retried_count = parked.update(parked_because=None)
            self.stdout.write(f"Messages to send again: {retried_count}")
        elif action == "discard":
            discarded_count, _ = parked.delete()
            self.stdout.write(f"Messages discarded: {discarded_count}")
        else:
            for message in parked.defer("value").iterator():
                self.stdout.write(
                    f"{message.id}\t{message.created_at:%F %T}\t{message.key!r}\t{message.parked_because}"
                )
