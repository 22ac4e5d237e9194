"""Commands for stored messages and their producers."""

import csv
import json
import stat
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from datetime import UTC, datetime
from functools import partial
from itertools import islice
from math import inf
from typing import IO, Any

import click
import msgspec

from scalable.cli.commands.produce import (
    dry_run_option,
    encoding_option,
    flush_option,
    name_option,
    produce,
    raw_option,
    resume_option,
    schema_version_option,
)
from scalable.cli.invocation import MAX_PAGE_SIZE, Invocation, fetch_all, with_admin
from scalable.cli.output import format_timestamp, private_file, progress_bar
from scalable.cli.params import (
    DURATION,
    MESSAGE_ID,
    PAIR,
    TIMESTAMP,
    TOPIC,
    limit_option,
    pairs_to_dict,
    topic_argument,
    yes_option,
)
from scalable.cli.streams import get_file_mode
from scalable.cli.terminal import escaping
from scalable.client import Admin
from scalable.domain.errors import Forbidden
from scalable.domain.names import TopicName
from scalable.wire import rest
from scalable.wire.files.exports import CSV_COLUMNS
from scalable.wire.json_messages import MAX_BROWSED_MESSAGES, JsonMessage, value_to_json
from scalable.wire.records.header import MAX_UNCOMPRESSED_BYTES
from scalable.wire.spreadsheets import defuse

# Page through a topic's messages without a subscription

WHOLE_VALUE_BYTES = MAX_UNCOMPRESSED_BYTES
POLL_INTERVAL_SECONDS = 0.5
VALUE_OPTIONS = ("decode", "max_value_bytes")
HIDDEN = "(hidden)"
SKIPPED_WARNING = "Messages may be missing, because they are corrupt or were deleted during the scan."
HELD_BACK_WARNING = "An open transaction hides its own messages and those that were stored after them."
UNDECODED_WARNING = (
    "Matches may be missing, because some values are encrypted, binary, too large or malformed."
)


class MessageReader:
    """Reads the pages of `fetch`, which is bound to a topic and its filters."""

    def __init__(self, fetch: Callable[..., rest.MessagePage], *, warn: Callable[[str], None]) -> None:
        self._fetch = fetch
        self._warn = warn
        self.tail_cursor: str | None = None
        """The end of the topic at the time of the first page."""

    def read(
        self, *, cursor: str | None = None, idle_seconds: float = 0, **options: Any
    ) -> Iterator[rest.BrowsedMessage]:
        """Yield messages until the end is reached and none has arrived for `idle_seconds`."""
        deadline = time.monotonic() + idle_seconds
        while True:
            page = self._fetch(cursor=cursor, **options)
            cursor = page["cursor"]
            self.tail_cursor = self.tail_cursor or page["tailCursor"]
            for warning in _find_warnings(page):
                self._warn(warning)

            yield from page["messages"]
            if page["messages"]:
                deadline = time.monotonic() + idle_seconds

            if not page["hasMore"]:
                if time.monotonic() >= deadline:
                    return
                time.sleep(POLL_INTERVAL_SECONDS)


def _bind_fetch(admin: Admin, topic: TopicName, *, masked: bool, **filters: Any) -> Callable[..., Any]:
    """Return the function that reads a page of whole or masked messages."""
    if masked:
        positions = [filters.pop(name, None) for name in ("segment_id", "offset", "reason")]
        if positions[0] is not None or any(positions):
            raise click.UsageError("--segment-id, --offset and --reason need whole messages. Omit --masked.")

    def fetch(**paging: Any) -> rest.MessagePage | rest.MaskedPage:
        options = filters | paging
        if masked:  # The visible fields are always decoded and complete.
            options = {name: value for name, value in options.items() if name not in VALUE_OPTIONS}
            return admin.inspect_messages(topic, **options)

        try:
            return admin.browse_messages(topic, **options)
        except Forbidden as error:
            error.hint += " With the inspect permission, pass --masked."
            raise

    return fetch


def _find_warnings(page: Mapping[str, Any]) -> list[str]:
    warnings = {"skipped": SKIPPED_WARNING, "undecoded": UNDECODED_WARNING, "heldBack": HELD_BACK_WARNING}
    return [warning for name, warning in warnings.items() if page.get(name)]


def locate_in_segment(message: Mapping[str, Any]) -> object:
    """Return a message's offset, or Pulsar's id if it is of an attached topic."""
    return message.get("pulsarId", message["offset"])


def format_message(message: Mapping[str, Any]) -> str:
    """Format a message's JSON form as tab-separated position, key and value."""
    if "id" in message:
        return f"{message['id']}\t{message.get('key', HIDDEN) or '-'}\t{message['value']}"

    text = message["value"] if "value" in message else f"base64:{message['valueBase64']}"
    if message.get("encrypted"):
        text = f"(encrypted) {text}"
    if message.get("truncated"):
        text += f"... ({message['sizeBytes']:,} bytes)"
    if problem := message.get("decodingProblem"):
        text += f" ({problem})"

    text = message.get("decoded") or text
    position = f"{message['segmentId']}:{locate_in_segment(message)}"
    return f"{position}\t{message['key'] or '-'}\t{'(null)' if text is None else text}"


# The `messages` commands

EXPORTED_FIELDS = frozenset(JsonMessage.__struct_encode_fields__)
DECODED_PAGE_SIZE = 100
MAX_REASONS = 10_000

truncation_option = click.option(
    "--max-value-bytes",
    type=click.IntRange(0, WHOLE_VALUE_BYTES),
    default=4_096,
    show_default=True,
    help="Truncate longer values.",
)
decode_option = click.option("--decode", is_flag=True, help="Decode gzip and the topic's schemas.")


def _pairs_option(*names: str, **settings: Any) -> Callable[[Callable[..., None]], Callable[..., None]]:
    return click.option(
        *names, type=PAIR, multiple=True, callback=lambda _, __, pairs: pairs_to_dict(pairs), **settings
    )


def _conditions_option(*names: str, purpose: str) -> Callable[[Callable[..., None]], Callable[..., None]]:
    return click.option(*names, metavar="CONDITION", multiple=True, help=f"{purpose} Repeatable.")


def _count_option(command: Callable[..., None]) -> Callable[..., None]:
    return click.option(
        "-n",
        "--count",
        type=click.IntRange(1, sys.maxsize),
        default=100,
        show_default=True,
        help="Maximum number of messages.",
    )(command)


def _filter_options(command: Callable[..., None]) -> Callable[..., None]:
    options = (
        click.option("-k", "--key", help="Select messages with this key."),
        click.option("-s", "--segment-id", type=click.IntRange(0), help="Select one segment."),
        click.option("--offset", type=click.IntRange(0), default=0, help="Lowest offset in that segment."),
        click.option("--from", "since_ms", type=TIMESTAMP, help="Start time: ISO 8601 or an age such as 1h."),
        click.option("--to", "until_ms", type=TIMESTAMP, help="End time (exclusive), in the same format."),
        click.option("-t", "--text", help="Select messages with this text in the key, value or a property."),
        _conditions_option("--field", "fields", purpose="Select by JSON field, such as id=7 or 'total>100'."),
        _conditions_option("-p", "--property", "properties", purpose="Select by property, in the same way."),
        click.option("--reason", help='Select dead letters by a reason from "messages reasons".'),
        click.option("--masked", is_flag=True, help="See only the visible fields, which needs only inspect."),
    )
    for option in reversed(options):
        command = option(command)
    return command


@click.group()
def messages() -> None:
    """Browse, search, trace, export and import messages without a subscription."""


@messages.command()
@topic_argument
@_filter_options
@click.option("--newest", "newest_first", is_flag=True, help="Start with the newest message.")
@_count_option
@truncation_option
@decode_option
@with_admin
def browse(
    invocation: Invocation, admin: Admin, /, topic: TopicName, newest_first: bool, count: int, **options: Any
) -> None:
    """Print retained messages, oldest first."""
    reader = MessageReader(_bind_fetch(admin, topic, **options), warn=invocation.output.warn)
    browsed = reader.read(order="newest" if newest_first else "oldest", count=min(count, MAX_PAGE_SIZE))
    _print(invocation, islice(browsed, count))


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
    reader = MessageReader(_bind_fetch(admin, topic, **options), warn=invocation.output.warn)

    size = max(count, 1)  # The first page is always needed, for its tail cursor.
    newest_first = list(islice(reader.read(order="newest", count=size), size))
    _print(invocation, reversed(newest_first[:count]))

    idle_seconds = inf if idle is None else idle
    _print(invocation, reader.read(cursor=reader.tail_cursor, idle_seconds=idle_seconds, count=MAX_PAGE_SIZE))


def _print(invocation: Invocation, browsed: Iterable[rest.BrowsedMessage]) -> None:
    for message in browsed:
        invocation.output.event(message, format_message(message))


@messages.command()
@topic_argument
@_filter_options
@click.option("--oldest", "oldest_first", is_flag=True, help="Start with the oldest message.")
@click.option("--cursor", help="Continue an earlier search with the same filters.")
@_count_option
@truncation_option
@with_admin
def search(
    invocation: Invocation,
    admin: Admin,
    /,
    topic: TopicName,
    oldest_first: bool,
    cursor: str | None,
    count: int,
    **options: Any,
) -> None:
    """Print the messages that match all filters, newest first and decoded.

    If the search stops at --count, at Ctrl-C or at an error, it prints how to continue.
    """
    fetch = _bind_fetch(admin, topic, order="oldest" if oldest_first else "newest", **options)
    matches = 0
    scanned = 0
    has_more = True
    warnings: set[str] = set()

    progress = progress_bar(quiet=invocation.output.as_json)
    task = progress.add_task("searching", total=None)

    try:
        while has_more and matches < count:
            # A running bar would send the matches to stderr.
            with nullcontext() if progress.disable else progress:
                page = fetch(cursor=cursor, count=min(count - matches, DECODED_PAGE_SIZE), decode=True)
            _print(invocation, page["messages"])

            cursor = page["cursor"]
            has_more = page["hasMore"]
            matches += len(page["messages"])
            scanned += page["scanned"]
            warnings.update(_find_warnings(page))
            total = scanned + page["remaining"] if page.get("remainingExact", True) else None
            progress.update(task, completed=scanned, total=total)
    finally:
        if scanned or not has_more:  # A search that was refused has no result.
            invocation.output.note(f"Found {matches:,} in {scanned:,} messages.")
        if has_more and cursor:
            warnings.add(_describe_continuation(cursor, options["since_ms"], options["until_ms"]))
        for warning in sorted(warnings):
            invocation.output.warn(warning)


def _describe_continuation(cursor: str, since_ms: int | None, until_ms: int | None) -> str:
    # An age such as 1h would mean another time in the next run.
    time_options = ""
    if since_ms is not None:
        time_options += f" --from {_iso_time(since_ms)}"
    if until_ms is not None:
        time_options += f" --to {_iso_time(until_ms)}"
    return f"The search is not finished. To continue, add{time_options} --cursor={cursor}"


def _iso_time(time_ms: int) -> str:
    # The extra half millisecond keeps a conversion back from rounding down.
    return datetime.fromtimestamp((time_ms + 0.5) / 1000, UTC).isoformat(timespec="microseconds")


@messages.command()
@topic_argument
@click.argument("key")
@click.option("-s", "--subscription", help="Show only this subscription.")
@click.option(
    "--dead-letter-topic", type=TOPIC, help="Look for dead letters here, not in the default topics."
)
@_count_option
@truncation_option
@with_admin
def trace(
    invocation: Invocation, admin: Admin, /, topic: TopicName, key: str, count: int, **options: Any
) -> None:
    """Print a key's last messages in order, with their state in every subscription."""
    fetch = partial(admin.trace_key, topic, key, order="newest", decode=True, **options)

    pages = [fetch(count=min(count, DECODED_PAGE_SIZE))]
    newest_first = list(pages[0]["messages"])
    while pages[-1]["hasMore"] and len(newest_first) < count:
        page_size = min(count - len(newest_first), DECODED_PAGE_SIZE)
        pages.append(fetch(cursor=pages[-1]["cursor"], count=page_size))
        newest_first += pages[-1]["messages"]

    segment_ids = [str(segment["segmentId"]) for segment in pages[0]["path"]]
    invocation.output.note("Segments: " + " -> ".join(segment_ids))
    for message in reversed(newest_first):
        states = [
            f"\n    {name}: {_describe(delivery)}" for name, delivery in message["subscriptions"].items()
        ]
        invocation.output.event(message, format_message(message) + "".join(states))

    for warning in sorted(_find_trace_warnings(pages)):
        invocation.output.warn(warning)


def _find_trace_warnings(pages: Sequence[rest.KeyTrace]) -> set[str]:
    warnings: set[str] = set()
    for page in pages:
        warnings.update(_find_warnings(page))
        for subscription in page["subscriptions"]:
            if not subscription["deadLettersChecked"]:
                name = subscription["name"]
                warnings.add(
                    f"Acknowledged messages of {name} may be dead letters. Not all of those could be read."
                )

    if omitted := pages[0]["omittedSubscriptions"]:
        warnings.add(f"{omitted} subscriptions are not shown. Select one with --subscription.")
    return warnings


def _describe(delivery: rest.TracedDelivery) -> str:
    letter = delivery["deadLetter"]
    details = {
        "consumer": delivery["consumer"],
        "deliveries": delivery["deliveries"],
        "until": format_timestamp(delivery["dueAtMs"]),
        "transaction": delivery["transactionId"],
        "as": f"{letter['segmentId']}:{letter['offset']} of {letter['topic']}" if letter else None,
    }
    known_details = (f"{name} {value}" for name, value in details.items() if value)
    return ", ".join([delivery["state"].replace("_", " "), *known_details])


@messages.command()
@topic_argument
@with_admin
def reasons(invocation: Invocation, admin: Admin, topic: TopicName) -> None:
    """Count the messages of a dead-letter topic by why they failed.

    Reasons that differ only in ids, numbers and times count as one. Pass one as --reason to
    "messages search", "subscriptions redrive" or "messages discard".
    """
    totals: dict[str, rest.FailureReason] = {}
    cursor = None
    scanned = 0
    has_more = True
    warnings: set[str] = set()

    with progress_bar(quiet=invocation.output.as_json) as progress:
        task = progress.add_task("counting", total=None)
        while has_more:
            page = admin.count_failure_reasons(topic, cursor=cursor)
            for count in page["reasons"]:
                total = totals.setdefault(
                    count["reason"], {**count, "messages": 0, "redriven": 0, "discarded": 0}
                )
                total["messages"] += count["messages"]
                total["redriven"] += count["redriven"]
                total["discarded"] += count.get("discarded", 0)  # An older server discards nothing.

            cursor = page["cursor"]
            has_more = page["hasMore"]
            scanned += page["scanned"]
            warnings.update(_find_warnings(page))
            progress.update(task, completed=scanned, total=scanned + page["remaining"])
            if has_more and len(totals) > MAX_REASONS:
                warnings.add(f"There are too many reasons. These are of the newest {scanned:,} messages.")
                break

    rows = sorted(totals.values(), key=lambda total: -total["messages"])
    invocation.output.rows(rows, ("messages", "redriven", "discarded", "reason"), empty="No dead letters.")
    for warning in sorted(warnings):
        invocation.output.warn(warning)


def edit_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the options of `read_edited`."""
    options = (
        click.option("-k", "--key", help="Change the key."),
        click.option("--value", help="Change the value to this text, or with a schema to this JSON."),
        click.option("--value-file", type=click.File("rb"), help="Change the value to a file's content."),
        _pairs_option("-p", "--property", "properties", help="Set a property. Repeatable."),
        raw_option,
    )
    for option in reversed(options):
        command = option(command)
    return command


def read_edited(
    admin: Admin,
    topic: TopicName,
    message_id: rest.MessageId,
    *,
    key: str | None,
    value: str | None,
    value_file: IO[bytes] | None,
    properties: Mapping[str, str],
    raw: bool,
) -> dict[str, Any]:
    """Return the changes for a copy of a stored message."""
    if value is not None and value_file is not None:
        raise click.UsageError("Pass either --value or --value-file.")

    edited: dict[str, Any] = {} if key is None else {"key": key}
    content = value_file.read() if value_file else value
    if content is not None:
        value_fields = value_to_json(content) if isinstance(content, bytes) else {"value": content}
        edited.update(value_fields, encode=not raw)

    if properties:
        page = admin.browse_messages(
            topic, segment_id=message_id["segmentId"], offset=message_id["offset"], count=1
        )
        # If the message is missing, the server reports that when it is asked for the copy.
        stored_properties = page["messages"][0]["properties"] if page["messages"] else {}
        edited["properties"] = {**stored_properties, **properties}
    return edited


@messages.command()
@topic_argument
@click.argument("message_id", type=MESSAGE_ID, metavar="SEGMENT:OFFSET")
@edit_options
@with_admin
def resend(
    invocation: Invocation, admin: Admin, /, topic: TopicName, message_id: rest.MessageId, **edits: Any
) -> None:
    """Publish a copy of a message to the same topic, with optional changes.

    To edit a dead letter, use "subscriptions redrive".
    """
    edited = read_edited(admin, topic, message_id, **edits)
    published = admin.resend_message(topic, message_id["segmentId"], message_id["offset"], edited=edited)
    (stored,) = published["messageIds"]
    invocation.output.done(f"Stored the copy as {stored['segmentId']}:{stored['offset']}", **stored)


@messages.command()
@topic_argument
@_filter_options
@click.option("-f", "--file", "path", help="Write to a new file with mode 0600 instead of stdout.")
@click.option(
    "--format",
    "file_format",
    type=click.Choice(["jsonl", "csv"]),
    default="jsonl",
    show_default=True,
    help="CSV has decoded values, for a spreadsheet. It cannot be imported.",
)
@with_admin
def export(
    invocation: Invocation,
    admin: Admin,
    /,
    topic: TopicName,
    path: str | None,
    file_format: str,
    **filters: Any,
) -> None:
    """Write the retained messages as JSON Lines for "messages import", or as CSV.

    JSON Lines keeps keys, values, properties, event times, delivery times, schemas and the order of each
    key. The export fails if messages are corrupt or are deleted before it reads them. CSV also fails if it
    cannot decode a value, which it then writes as it is stored.
    """
    if filters["until_ms"] is None:
        # Set an end, or a busy topic would never finish. The local clock may be behind the server's.
        newest = _bind_fetch(admin, topic, masked=filters["masked"])(order="newest", count=1)["messages"]
        stored_times_ms = [message["storedAtMs"] for message in newest]
        now_ms = time.time_ns() // 1_000_000
        filters["until_ms"] = max([now_ms, *stored_times_ms]) + 1

    warnings: set[str] = set()
    reader = MessageReader(_bind_fetch(admin, topic, **filters), warn=warnings.add)

    def read(**options: Any) -> Iterator[rest.BrowsedMessage]:
        browsed = reader.read(max_value_bytes=WHOLE_VALUE_BYTES, **options)
        return _omit_redriven(browsed, invocation.output.note)

    output = private_file(path) if path and path != "-" else nullcontext(escaping(sys.stdout))
    with output as file:
        # Excel needs the byte order mark to read a file as UTF-8. A program on a pipe does not expect it.
        if file_format == "csv" and stat.S_ISREG(get_file_mode(file)):
            file.write("\ufeff")

        if filters["masked"]:
            exported = _write_masked(file, read(count=MAX_BROWSED_MESSAGES), file_format)
        elif file_format == "csv":
            decoded = read(count=MAX_PAGE_SIZE, decode=True)
            exported = _write_csv(file, _report_undecoded(decoded, invocation.output.warn, warnings))
        else:
            get_history = partial(admin.get_schema_history, topic)
            exported = _write_json_lines(file, read(count=MAX_BROWSED_MESSAGES), get_history)
        file.flush()

    if warnings:
        raise click.ClickException(f"Exported {exported} messages. {' '.join(sorted(warnings))}")
    invocation.output.note(f"Messages exported: {exported}")


def _omit_redriven(
    browsed: Iterable[rest.BrowsedMessage], note: Callable[[str], None]
) -> Iterator[rest.BrowsedMessage]:
    """Leave out the copies for one subscription, which an import would repeat for all."""
    count = 0
    for message in browsed:
        if "redrivenFor" in message:
            count += 1
        else:
            yield message

    if count:
        note(f"Copies left out, because they were redriven for one subscription: {count}")


def _report_undecoded(
    browsed: Iterable[rest.BrowsedMessage], warn: Callable[[str], None], failures: set[str]
) -> Iterator[rest.BrowsedMessage]:
    """Pass the messages on, warn about each value that is not decoded, and add their number to `failures`."""
    count = 0
    for message in browsed:
        problem = "The value is encrypted." if message["encrypted"] else message["decodingProblem"]
        if problem:
            count += 1
            warn(f"Message {message['segmentId']}:{locate_in_segment(message)}: {problem}")
        yield message

    if count:
        failures.add(f"{count} of them could not be decoded.")


def _write_json_lines(
    file: IO[str], browsed: Iterable[rest.BrowsedMessage], get_history: Callable[[], rest.SchemaHistory]
) -> int:
    """Write one line for each message, and return their number.

    Schema versions are numbered per topic. The first message that has a version therefore also carries the
    topic's schema history, and so does a message whose version is newer than that history.
    """
    count = 0
    known_versions: set[int] = set()
    for message in browsed:
        count += 1
        fields = {name: value for name, value in message.items() if name in EXPORTED_FIELDS}

        version = message["schemaVersion"]
        if version is None:
            del fields["schemaVersion"]
        elif version not in known_versions:
            history = get_history()
            version_count = len(history["versions"])
            known_versions.update([version], range(version_count))
            if version < version_count:  # A producer can state any version.
                fields["schemaHistory"] = history

        file.write(_to_ascii_json(fields) + "\n")
    return count


def _write_masked(file: IO[str], messages: Iterable[Mapping[str, Any]], file_format: str) -> int:
    writer = csv.writer(file, quoting=csv.QUOTE_ALL)
    if file_format == "csv":
        writer.writerow(("id", "storedAt", "key", "value", "properties"))

    count = 0
    for message in messages:
        count += 1
        if file_format == "csv":
            stored_at = datetime.fromtimestamp(message["storedAtMs"] / 1000, UTC).isoformat()
            properties = json.dumps(message["properties"], ensure_ascii=False)
            cells = message["id"], stored_at, message.get("key", HIDDEN) or "", message["value"], properties
            writer.writerow(map(defuse, cells))
        else:
            file.write(_to_ascii_json(message) + "\n")
    return count


def _to_ascii_json(fields: Mapping[str, Any]) -> str:
    """Like `json.dumps`, but faster. An export in ASCII survives a shell that converts its pipes."""
    encoded = msgspec.json.format(msgspec.json.encode(fields), indent=0)
    return encoded.decode() if encoded.isascii() else json.dumps(fields)


def _write_csv(file: IO[str], browsed: Iterable[rest.BrowsedMessage]) -> int:
    writer = csv.writer(file, quoting=csv.QUOTE_ALL)
    writer.writerow(CSV_COLUMNS)

    count = 0
    for message in browsed:
        cells = _to_csv_cells(message)
        writer.writerow(defuse("" if cell is None else str(cell)) for cell in cells)
        count += 1
    return count


def _to_csv_cells(message: rest.BrowsedMessage) -> tuple[object, ...]:
    """Return the values of `CSV_COLUMNS`."""
    stored_at = datetime.fromtimestamp(message["storedAtMs"] / 1000, UTC).isoformat(timespec="milliseconds")
    encoding, value = _choose_value(message)
    properties = json.dumps(message["properties"], ensure_ascii=False)
    offset = locate_in_segment(message)
    return message["segmentId"], offset, stored_at, message["key"], value, encoding, properties


def _choose_value(message: rest.BrowsedMessage) -> tuple[str, object]:
    """Return the encoding and the content of the value's most readable form."""
    for encoding, field in (("decoded", "decoded"), ("text", "value"), ("base64", "valueBase64")):
        if (value := message.get(field)) is not None:
            return encoding, value
    return "null", None


@messages.command("import")
@topic_argument
@click.option(
    "-f", "--file", "source", type=click.File("rb"), default="-", help="Read a file instead of stdin."
)
@encoding_option
@dry_run_option
@name_option
@resume_option
@flush_option
@raw_option
@schema_version_option
def import_messages(**options: Any) -> None:
    """Publish the output of "messages export". The messages get new offsets and publish times."""
    click.get_current_context().invoke(produce, input_format="messages", values=(), properties=(), **options)


@messages.command()
@topic_argument
@click.option(
    "-m",
    "--message",
    "selected",
    type=MESSAGE_ID,
    multiple=True,
    help="Discard only this message. Repeatable.",
)
@click.option("--reason", help='Discard only the dead letters of this reason from "messages reasons".')
@click.option(
    "--before", type=TIMESTAMP, help="Discard only the dead letters that were stored before this time."
)
@click.option("--preview", is_flag=True, help="Only count them.")
@yes_option
@with_admin
def discard(
    invocation: Invocation,
    admin: Admin,
    topic: TopicName,
    selected: tuple[rest.MessageId, ...],
    reason: str | None,
    before: int | None,
    preview: bool,
    yes: bool,
) -> None:
    """Give up the dead letters of a dead-letter topic.

    No redrive publishes them afterwards, and the topic's retention applies to them.
    """
    if selected and (reason is not None or before is not None or preview):
        raise click.UsageError("--message cannot be used with --reason, --before or --preview.")

    count = len(selected)
    if not selected and (preview or not yes):
        found = admin.discard_dead_letters(topic, reason=reason, before_ms=before, preview=True)
        # Keep the preview's end, so that no dead letter is discarded that the user was not asked about.
        count, before = found["discarded"], found["beforeMs"]
        if preview:
            invocation.output.done(f"Dead letters to discard: {count:,}", **found)
            return
    if count and not yes:
        click.confirm(f"Discard {count:,} dead letters of {topic}?", abort=True, err=True)

    if selected:
        count = admin.discard_selected_dead_letters(topic, selected)["discarded"]
    else:
        count = admin.discard_dead_letters(topic, reason=reason, before_ms=before)["discarded"]
    invocation.output.done(f"Dead letters discarded: {count:,}", discarded=count)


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


LOSS_COLUMNS = ("segmentId", "batches", "messages", "firstOffset", "endOffset")


@messages.command("skip-lost")
@topic_argument
@click.option("--dry-run", is_flag=True, help="Only list the lost batches.")
@yes_option
@with_admin
def skip_lost(invocation: Invocation, admin: Admin, topic: TopicName, dry_run: bool, yes: bool) -> None:
    """Drop all batches that Pulsar has lost, for all readers.

    The command lists them first. The server drops only batches that Pulsar confirms as missing.
    """
    output = invocation.output
    total = None

    if dry_run or not yes:
        lost = _collect_losses(partial(admin.list_lost_batches, topic), "Lost messages")
        output.rows(lost, LOSS_COLUMNS, empty="Pulsar has every batch of this topic.")
        if dry_run or not lost:
            return

        total = sum(loss["messages"] for loss in lost)
        click.confirm(
            f"Drop {total:,} messages for all readers? This cannot be undone.", abort=True, err=True
        )

    dropped = _collect_losses(partial(admin.skip_lost_batches, topic), "Dropped messages", total)
    count = sum(loss["messages"] for loss in dropped)
    advice = " Restart the consumers that stopped." if count else ""
    output.done(f"Messages dropped: {count}.{advice}", messages=count, segments=dropped)


def _collect_losses(
    request: Callable[..., rest.LostBatches], label: str, total: int | None = None
) -> list[rest.SegmentLoss]:
    losses: list[rest.SegmentLoss] = []
    segment_id: int | None = 0

    with progress_bar(quiet=False) as progress:
        task = progress.add_task(label, total=total)
        while segment_id is not None:
            page = request(from_segment_id=segment_id)
            losses += page["segments"]
            segment_id = page["nextSegmentId"]
            progress.advance(task, sum(loss["messages"] for loss in page["segments"]))
    return losses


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
