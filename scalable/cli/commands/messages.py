"""Commands for stored messages and their producers."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import nullcontext
from functools import partial
from itertools import islice
from math import inf
from typing import Any

import click

from scalable.cli.commands.produce import flush_option, name_option, produce, resume_option
from scalable.cli.invocation import MAX_PAGE_SIZE, Invocation, fetch_all, with_admin
from scalable.cli.output import private_file
from scalable.cli.params import DURATION, TIMESTAMP, limit_option, topic_argument, yes_option
from scalable.client import Admin
from scalable.domain.names import TopicName
from scalable.wire.records.header import MAX_UNCOMPRESSED_BYTES
from scalable.wire.rest import BrowsedMessage, MessagePage

# Page through a topic's messages without a subscription

WHOLE_VALUE_BYTES = MAX_UNCOMPRESSED_BYTES
POLL_INTERVAL_SECONDS = 0.5
SKIPPED_WARNING = "Messages may be missing, because they are corrupt or were deleted during the scan."


class MessageReader:
    """Reads the pages of `fetch`, which is `Admin.browse_messages` with the topic and filters bound."""

    def __init__(self, fetch: Callable[..., MessagePage], *, warn: Callable[[str], None]) -> None:
        self._fetch, self._warn = fetch, warn
        self.tail_cursor: str | None = None
        """The end of the topic at the time of the first page."""

    def read(
        self, *, cursor: str | None = None, idle_seconds: float = 0, **options: Any
    ) -> Iterator[BrowsedMessage]:
        """Yield messages until the end is reached and none has arrived for `idle_seconds`."""
        deadline = time.monotonic() + idle_seconds
        while True:
            page = self._fetch(cursor=cursor, **options)
            cursor, self.tail_cursor = page["cursor"], self.tail_cursor or page["tailCursor"]
            if page["skipped"]:
                self._warn(SKIPPED_WARNING)
            yield from page["messages"]
            if page["messages"]:
                deadline = time.monotonic() + idle_seconds
            if not page["hasMore"]:
                if time.monotonic() >= deadline:
                    return
                time.sleep(POLL_INTERVAL_SECONDS)


def format_message(message: Mapping[str, Any]) -> str:
    """Format a message's JSON form as tab-separated position, key and value."""
    text = message["value"] if "value" in message else f"base64:{message['valueBase64']}"
    if message.get("encrypted"):
        text = f"(encrypted) {text}"
    if message.get("truncated"):
        text += f"... ({message['sizeBytes']:,} bytes)"
    if problem := message.get("decodingProblem"):
        text += f" ({problem})"
    text = message.get("decoded") or text
    position = f"{message['segmentId']}:{message['offset']}"
    return f"{position}\t{message['key'] or '-'}\t{'(null)' if text is None else text}"


# The `messages` commands

EXPORTED_FIELDS = frozenset({"key", "value", "valueBase64", "properties", "eventTimeMs", "deliverAtMs"})

truncation_option = click.option(
    "--max-value-bytes",
    type=click.IntRange(0, WHOLE_VALUE_BYTES),
    default=4_096,
    show_default=True,
    help="Truncate longer values.",
)
decode_option = click.option("--decode", is_flag=True, help="Decode the values with the topic's schemas.")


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
@decode_option
@with_admin
def browse(
    invocation: Invocation, admin: Admin, /, topic: TopicName, newest_first: bool, count: int, **options: Any
) -> None:
    """Print retained messages, oldest first."""
    reader = MessageReader(partial(admin.browse_messages, topic, **options), warn=invocation.output.warn)
    found = reader.read(order="newest" if newest_first else "oldest", count=min(count, MAX_PAGE_SIZE))
    _print(invocation, islice(found, count))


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
@decode_option
@with_admin
def tail(
    invocation: Invocation, admin: Admin, /, topic: TopicName, count: int, idle: float | None, **options: Any
) -> None:
    """Print the last messages, and then new ones as they arrive."""
    reader = MessageReader(partial(admin.browse_messages, topic, **options), warn=invocation.output.warn)
    size = max(count, 1)  # The first page is always needed, for its tail cursor.
    _print(invocation, reversed(list(islice(reader.read(order="newest", count=size), size))[:count]))
    idle_seconds = inf if idle is None else idle
    _print(invocation, reader.read(cursor=reader.tail_cursor, idle_seconds=idle_seconds, count=MAX_PAGE_SIZE))


def _print(invocation: Invocation, found: Iterable[BrowsedMessage]) -> None:
    for message in found:
        invocation.output.event(message, format_message(message))


@messages.command()
@topic_argument
@_filter_options
@click.option("-f", "--file", "path", help="Write to a new file with mode 0600 instead of stdout.")
@with_admin
def export(
    invocation: Invocation, admin: Admin, /, topic: TopicName, path: str | None, **filters: Any
) -> None:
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
    invocation.output.note(f"Messages exported: {exported}")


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
    invocation: Invocation, admin: Admin, topic: TopicName, segment_id: int, offset: int, yes: bool
) -> None:
    """Drop a corrupt or lost batch for all readers.

    The reader's error gives the segment and the offset. The server refuses an intact batch.
    """
    if not yes:
        click.confirm(f"Drop the batch at offset {offset} of segment {segment_id}?", abort=True, err=True)
    skipped = admin.skip_corrupt_batch(topic, segment_id, offset)
    invocation.output.done(f"Messages dropped: {skipped['count']}. {skipped['problem']}", **skipped)


# The `producers` commands

COLUMNS = ("producerName", "role", "lastSequence", "expiry", "lastUsedAtMs")


@click.group()
def producers() -> None:
    """Manage the deduplication state of producers."""


@producers.command("list")
@topic_argument
@limit_option
@with_admin
def list_producers(invocation: Invocation, admin: Admin, topic: TopicName, limit: int | None) -> None:
    """List the producers that have deduplication state."""
    rows = fetch_all(lambda size, offset: admin.list_producers(topic, limit=size, offset=offset), limit)
    invocation.output.rows(rows, COLUMNS, empty="No producers.")


@producers.command("delete")
@topic_argument
@click.argument("producer")
@click.option("--role", help="Delete only the state of this role. The default is all roles.")
@yes_option
@with_admin
def delete_producer(
    invocation: Invocation, admin: Admin, topic: TopicName, producer: str, role: str | None, yes: bool
) -> None:
    """Delete a producer's deduplication state.

    Messages that the producer resends afterwards are stored again.
    """
    if not yes:
        click.confirm(f"Delete the deduplication state of {producer}?", abort=True, err=True)
    admin.delete_producer(topic, producer, role=role)
    invocation.output.done(f"Deleted the deduplication state of {producer}", producer=producer)
