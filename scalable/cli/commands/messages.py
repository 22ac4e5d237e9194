"""The `messages` commands."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable, Iterable
from contextlib import nullcontext
from functools import partial
from itertools import islice
from math import inf
from typing import Any

import click

from scalable.cli.browsing import WHOLE_VALUE_BYTES, MessageReader, format_message
from scalable.cli.commands.produce import flush_option, name_option, produce, resume_option
from scalable.cli.files import private_file
from scalable.cli.pagination import MAX_PAGE_SIZE
from scalable.cli.params import DURATION, TIMESTAMP, topic_argument, yes_option
from scalable.cli.session import Session, with_admin
from scalable.client import Admin
from scalable.client.admin.results import BrowsedMessage
from scalable.domain.names import TopicName

EXPORTED_FIELDS = frozenset({"key", "value", "valueBase64", "properties", "eventTimeMs", "deliverAtMs"})

truncation_option = click.option(
    "--max-value-bytes",
    type=click.IntRange(0, WHOLE_VALUE_BYTES),
    default=4_096,
    show_default=True,
    help="Truncate longer values.",
)


def _filter_options(command: Callable[..., None]) -> Callable[..., None]:
    options = (
        click.option("-k", "--key", help="Select messages with this key."),
        click.option("-s", "--segment-id", type=click.IntRange(0), help="Select one segment."),
        click.option("--offset", type=click.IntRange(0), default=0, help="Lowest offset in that segment."),
        click.option("--from", "since_ms", type=TIMESTAMP, help="Start time: ISO 8601 or an age such as 1h."),
        click.option("--to", "until_ms", type=TIMESTAMP, help="End time (exclusive), in the same format."),
    )
    for option in reversed(options):
        command = option(command)
    return command


@click.group()
def messages() -> None:
    """Browse, export and import messages without a subscription."""


@messages.command()
@topic_argument
@_filter_options
@click.option("--newest", "newest_first", is_flag=True, help="Start with the newest message.")
@click.option(
    "-n",
    "--count",
    type=click.IntRange(1, sys.maxsize),
    default=100,
    show_default=True,
    help="Maximum number of messages.",
)
@truncation_option
@with_admin
def browse(
    session: Session, admin: Admin, /, topic: TopicName, newest_first: bool, count: int, **options: Any
) -> None:
    """Print retained messages, oldest first."""
    reader = MessageReader(partial(admin.browse_messages, topic, **options), warn=session.output.warn)
    found = reader.read(order="newest" if newest_first else "oldest", count=min(count, MAX_PAGE_SIZE))
    _print(session, islice(found, count))


@messages.command()
@topic_argument
@_filter_options
@click.option(
    "-n",
    "--count",
    type=click.IntRange(0, MAX_PAGE_SIZE),
    default=10,
    show_default=True,
    help="Number of existing messages to print.",
)
@click.option("--idle", type=DURATION, help="Exit after this long without a message, such as 10s.")
@truncation_option
@with_admin
def tail(
    session: Session, admin: Admin, /, topic: TopicName, count: int, idle: float | None, **options: Any
) -> None:
    """Print the last messages, and then new ones as they arrive."""
    reader = MessageReader(partial(admin.browse_messages, topic, **options), warn=session.output.warn)
    size = max(count, 1)  # The first page is always needed, for its tail cursor.
    _print(session, reversed(list(islice(reader.read(order="newest", count=size), size))[:count]))
    idle_seconds = inf if idle is None else idle
    _print(session, reader.read(cursor=reader.tail_cursor, idle_seconds=idle_seconds, count=MAX_PAGE_SIZE))


def _print(session: Session, found: Iterable[BrowsedMessage]) -> None:
    for message in found:
        session.output.event(message, format_message(message))


@messages.command()
@topic_argument
@_filter_options
@click.option("-f", "--file", "path", help="Write to a new file with mode 0600 instead of stdout.")
@with_admin
def export(session: Session, admin: Admin, /, topic: TopicName, path: str | None, **filters: Any) -> None:
    """Write the retained messages as JSON Lines for "messages import".

    The export keeps keys, values, properties, event times, delivery times and the order of each key. It
    fails if messages are corrupt or are deleted before it reads them.
    """
    if filters["until_ms"] is None:
        # Set an end, or a busy topic would never finish. The local clock may be behind the server's.
        newest = admin.browse_messages(topic, order="newest", count=1)["messages"]
        filters["until_ms"] = 1 + max([time.time_ns() // 1_000_000, *(each["storedAtMs"] for each in newest)])
    warnings: set[str] = set()
    reader = MessageReader(partial(admin.browse_messages, topic, **filters), warn=warnings.add)
    exported = 0
    with private_file(path) if path and path != "-" else nullcontext(sys.stdout) as file:
        for message in reader.read(count=MAX_PAGE_SIZE, max_value_bytes=WHOLE_VALUE_BYTES):
            fields = {name: value for name, value in message.items() if name in EXPORTED_FIELDS}
            file.write(json.dumps(fields) + "\n")
            exported += 1
        file.flush()
    if warnings:
        raise click.ClickException(f"Exported {exported} messages. {warnings.pop()}")
    session.output.note(f"Messages exported: {exported}")


@messages.command("import")
@topic_argument
@click.option(
    "-f", "--file", "source", type=click.File("rb"), default="-", help="Read a file instead of stdin."
)
@name_option
@resume_option
@flush_option
def import_messages(**options: Any) -> None:
    """Publish the output of "messages export". The messages get new offsets and publish times."""
    click.get_current_context().invoke(produce, input_format="messages", values=(), properties=(), **options)


@messages.command("skip-corrupt")
@topic_argument
@click.argument("segment_id", type=click.IntRange(0))
@click.argument("offset", type=click.IntRange(0))
@yes_option
@with_admin
def skip_corrupt(
    session: Session, admin: Admin, topic: TopicName, segment_id: int, offset: int, yes: bool
) -> None:
    """Drop a corrupt or lost batch for all readers.

    The reader's error gives the segment and the offset. The server refuses an intact batch.
    """
    if not yes:
        click.confirm(f"Drop the batch at offset {offset} of segment {segment_id}?", abort=True, err=True)
    skipped = admin.skip_corrupt_batch(topic, segment_id, offset)
    session.output.done(f"Messages dropped: {skipped['count']}. {skipped['problem']}", **skipped)
