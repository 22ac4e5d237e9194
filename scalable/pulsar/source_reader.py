"""Read whole entries of a Pulsar partition, and account for each of them.

A Pulsar reader silently omits entries that are deleted, corrupt or incomplete. For every omitted entry, this
module asks the admin API whether it really holds no message.
"""

import time
from base64 import b64encode
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, suppress
from dataclasses import dataclass
from datetime import datetime
from http import HTTPStatus
from typing import Any, NamedTuple

from django.conf import settings

from scalable.domain.errors import PulsarUnavailable, SourceNotMigratable
from scalable.domain.migration import Position
from scalable.pulsar.client import import_pulsar
from scalable.pulsar.source import EARLIEST, Partition, SourceTopic, admin_path
from scalable.wire.records.batch import Record, find_oversized_text

# Messages

ORDERING_KEY_PROPERTY = "pulsar.orderingKey"
SCHEMA_VERSION_PROPERTY = "pulsar.schemaVersion"


@dataclass(slots=True)
class SourceMessage:
    record: Record
    size_bytes: int
    published_at_ms: int
    is_batched: bool
    deliver_at_ms: int = 0


def entry_error(partition: str, position: Position, problem: str, remedy: str = "") -> SourceNotMigratable:
    return SourceNotMigratable(
        source=partition,
        problem=f"entry {position} {problem}",
        remedy=remedy or "Cancel the migration, and copy this topic with a consumer and a producer.",
    )


def convert(message: Any, partition: str, position: Position) -> SourceMessage:
    """Convert a `pulsar.Message`, or raise SourceNotMigratable."""
    if message.encryption_context() is not None:
        raise entry_error(partition, position, "is encrypted")
    try:
        properties = message.properties()
    except UnicodeDecodeError:
        raise entry_error(partition, position, "has a property that is not UTF-8") from None
    if ordering_key := _read_key(message.ordering_key):
        properties.setdefault(ORDERING_KEY_PROPERTY, ordering_key)
    if version := _read_bytes(message.schema_version):
        properties.setdefault(SCHEMA_VERSION_PROPERTY, str(int.from_bytes(version)))
    key = _read_key(message.partition_key) or ordering_key or None
    value = None if message.has_null_value() else message.data()
    size_bytes = len(value or b"") + sum(len((name + text).encode()) for name, text in properties.items())
    if size_bytes > (limit_bytes := settings.SCALABLE_MAX_MESSAGE_BYTES):
        raise entry_error(
            partition,
            position,
            f"has a message of {size_bytes} bytes, and the limit is {limit_bytes}",
            "Raise SCALABLE_MAX_MESSAGE_BYTES and resume the migration, or cancel it.",
        )
    if problem := find_oversized_text([(key, properties)]):
        raise entry_error(partition, position, f"does not fit the batch format: {problem}")
    return SourceMessage(
        Record(key, value, event_time_ms=message.event_timestamp(), properties=properties),
        size_bytes=size_bytes + len(key or ""),
        published_at_ms=message.publish_timestamp(),
        is_batched=message.message_id().batch_index() >= 0,
    )


def _read_bytes(getter: Callable[[], str]) -> bytes:
    """The client decodes binary fields as UTF-8. If that fails, the error holds the bytes."""
    try:
        return getter().encode()
    except UnicodeDecodeError as error:
        return error.object


def _read_key(getter: Callable[[], str]) -> str:
    """Encode a binary key as Base64, as Pulsar's Java client does."""
    try:
        return getter()
    except UnicodeDecodeError as error:
        return b64encode(error.object).decode()


# Entries

_DELIVER_AT = "X-Pulsar-deliver-at-time"

PAGE_MESSAGES = 5_000
PAGE_BYTES = 8 * 1024 * 1024
PAGE_SECONDS = 5
MAX_PREFETCH_MESSAGES = 1_000
SHORT_WAIT_MS = 200
LONG_WAIT_MS = 10_000
MAX_INTERLEAVED_ENTRIES = 1_000
"""How many other entries may lie between the chunks of a message that spans two pages."""


class Entry(NamedTuple):
    position: Position
    messages: list[SourceMessage]


class PartitionReader:
    """Reads pages of one partition. `probe` names a subscription that the reader may create and delete."""

    def __init__(self, source: SourceTopic, client: Any, partition: Partition, *, probe: str) -> None:
        self._source = source
        self._client = client
        self._partition = partition
        self._probe = probe
        self._pulsar = import_pulsar()
        entries_per_page = PAGE_BYTES * partition.count_after(None) // max(1, partition.size_bytes)
        self._prefetch = min(MAX_PREFETCH_MESSAGES, max(10, entries_per_page))

    def read_page(self, *, after: Position | None) -> list[Entry]:
        """Return one or more consecutive entries of one ledger. An entry after `after` must exist.

        Raises SourceNotMigratable, PulsarUnavailable or PulsarRefused.
        """
        try:
            entries = list(self._read_entries(*next(self._partition.entries_after(after))))
            return list(self._add_delivery_times(entries))
        except self._pulsar.PulsarException as error:
            raise PulsarUnavailable(problem=f"reading {self._partition.name} failed ({error})") from None

    def _read_entries(self, ledger_id: int, entry_ids: range) -> Iterator[Entry]:
        deadline, count, size_bytes = time.monotonic() + PAGE_SECONDS, 0, 0
        with closing(self._open(Position(ledger_id, entry_ids.start))) as stream:
            for entry_id in entry_ids:
                position = Position(ledger_id, entry_id)
                try:
                    received = self._read_entry(stream, position)
                except PulsarUnavailable:
                    if entry_id == entry_ids.start:
                        raise
                    return  # Keep the entries so far. The next page reports the error if it persists.
                messages = [convert(message, self._partition.name, position) for message in received]
                yield Entry(position, messages)
                count += len(messages)
                size_bytes += sum(message.size_bytes for message in messages)
                if count >= PAGE_MESSAGES or size_bytes >= PAGE_BYTES or time.monotonic() > deadline:
                    return

    def _read_entry(self, stream: "_Stream", position: Position) -> list[Any]:
        messages: list[Any] = []
        while message := stream.take(position, len(messages), SHORT_WAIT_MS):
            messages.append(message)
            if message.message_id().batch_index() < 0:
                return messages
        if messages and stream.is_past(position):
            return messages
        # The entry has no message, or its batch may be incomplete. Only the broker knows.
        try:
            metadata = self._read_metadata(position)
        except PulsarUnavailable:
            stream.take(position, len(messages), LONG_WAIT_MS)
            metadata = self._read_metadata(position, was_omitted=stream.is_past(position))
        expected = _count_messages(metadata)
        if expected and (chunks := _count_chunks(metadata)) > 1:
            # The first chunk can precede this page.
            with closing(self._open(self._rewind(position, chunks + MAX_INTERLEAVED_ENTRIES))) as earlier:
                return [self._require(earlier, position, 0)]
        return messages + [self._require(stream, position, index) for index in range(len(messages), expected)]

    def _require(self, stream: "_Stream", position: Position, index: int) -> Any:
        if message := stream.take(position, index, LONG_WAIT_MS):
            return message
        # The entry's transaction may have been aborted during the wait. The next attempt then passes over it.
        if stream.is_past(position) and _count_messages(self._read_metadata(position)):
            raise entry_error(self._partition.name, position, "is corrupt or incomplete")
        raise PulsarUnavailable(
            problem=f"{self._partition.name} did not deliver entry {position}. A transaction may be open"
        )

    def _rewind(self, position: Position, entries: int) -> Position:
        for ledger_id, count in reversed(list(self._partition.ledgers.items())):
            if ledger_id <= position.ledger_id:
                entries -= position.entry_id if ledger_id == position.ledger_id else count
                if entries <= 0:
                    return Position(ledger_id, -entries)
        return EARLIEST

    def _open(self, start: Position) -> "_Stream":
        reader = self._client.create_reader(
            self._partition.name,
            self._pulsar.MessageId(-1, *start, -1),
            start_message_id_inclusive=True,
            receiver_queue_size=self._prefetch,
            # By default, an encrypted message would never arrive.
            crypto_failure_action=self._pulsar.ConsumerCryptoFailureAction.CONSUME,
        )
        return _Stream(reader)

    def _read_metadata(self, position: Position, *, was_omitted: bool = False) -> Mapping[str, str]:
        name, admin = self._partition.name, self._source.admin
        path = f"{admin_path(name)}/ledger/{position.ledger_id}/entry/{position.entry_id}"
        try:
            response = admin.request("GET", path, allow=[HTTPStatus.NOT_FOUND])
        except PulsarUnavailable:
            if not was_omitted:
                raise
            # The broker never responds for an entry that it cannot decompress. In an outage, this fails too.
            admin.get(f"{admin_path(name)}/internalStats")
            raise entry_error(
                name,
                position,
                "cannot be inspected. It may be corrupt, or a chunk of a compressed message",
                "Check the broker's log. Resume the migration to try again, or cancel it.",
            ) from None
        if not response.is_success:  # If the entry was deleted, the next snapshot shows that.
            raise PulsarUnavailable(problem=f"entry {position} of {name} was not found")
        return response.headers

    def _add_delivery_times(self, entries: list[Entry]) -> Iterator[Entry]:
        """Look up the delivery times, which the client does not expose. Batches are never delayed."""
        single = {entry.position for entry in entries if entry.messages and not entry.messages[0].is_batched}
        withheld = self._find_withheld(single) if single else set()
        deadline = time.monotonic() + PAGE_SECONDS
        for entry in entries:
            if entry.position in withheld and (due := self._read_metadata(entry.position).get(_DELIVER_AT)):
                entry.messages[0].deliver_at_ms = max(
                    0, round(datetime.fromisoformat(due).timestamp() * 1000)
                )
            yield entry
            if time.monotonic() > deadline:
                return

    def _find_withheld(self, positions: set[Position]) -> set[Position]:
        """Return the entries that a Shared consumer does not receive. The others are due already.

        This saves one HTTP request per message. A failure only makes the result larger.
        """
        name, withheld, last = self._partition.name, set(positions), max(positions)
        self._source.subscribe(name, self._probe, min(positions))
        with suppress(self._pulsar.PulsarException):
            consumer = self._client.subscribe(
                name, self._probe, self._pulsar.ConsumerType.Shared, receiver_queue_size=self._prefetch
            )
            with closing(consumer):
                while withheld and (position := _position(consumer.receive(5 * SHORT_WAIT_MS))) <= last:
                    withheld.discard(position)
        self._source.unsubscribe(name, self._probe)
        return withheld


class _Stream:
    """A Pulsar reader with one message of lookahead."""

    def __init__(self, reader: Any) -> None:
        self._reader = reader
        self._message: Any = None
        self._message_id = (EARLIEST, 0)

    def take(self, position: Position, index: int, wait_ms: int) -> Any:
        """Return a message of an entry, or None if a later message or nothing arrives."""
        while self._message_id < (position, index):
            try:
                self._message = self._reader.read_next(wait_ms)
            except import_pulsar().Timeout:
                return None
            self._message_id = _position(self._message), max(0, self._message.message_id().batch_index())
        return self._message if self._message_id == (position, index) else None

    def is_past(self, position: Position) -> bool:
        return self._message_id[0] > position

    def close(self) -> None:
        self._reader.close()


def _position(message: Any) -> Position:
    message_id = message.message_id()
    return Position(message_id.ledger_id(), message_id.entry_id())


def _count_chunks(metadata: Mapping[str, str]) -> int:
    return int(metadata.get("X-Pulsar-PROPERTY-TOTAL-CHUNKS", 1))


def _count_messages(metadata: Mapping[str, str]) -> int:
    """Return how many messages a consumer gets from an entry. A chunked message ends at its last chunk."""
    is_partial = int(metadata.get("X-Pulsar-PROPERTY-CHUNK-ID", 0)) < _count_chunks(metadata) - 1
    if is_partial or "X-Pulsar-marker-type" in metadata or metadata.get("X-Pulsar-txn-aborted") == "true":
        return 0
    return int(metadata.get("X-Pulsar-num-batch-message", 1))
