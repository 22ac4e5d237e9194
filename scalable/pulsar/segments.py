"""Read the entries of a scalable topic's segment, without a durable subscription.

Each read has its own subscription, which ends with the read or with its connection. Pulsar has no call that
lists a segment's ledgers, and reads only forwards. Earlier entries are therefore found by probing.
"""

import secrets
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cached_property
from http import HTTPStatus
from math import ceil
from typing import NamedTuple

from scalable.domain.attached.topics import READER_PREFIX
from scalable.domain.errors import BatchInvalid, PulsarRefused, PulsarUnavailable, TooManyProperties
from scalable.domain.migration import Position
from scalable.pulsar.broker import TIMEOUT_SECONDS, Broker, Brokers
from scalable.pulsar.protocol import commands
from scalable.pulsar.protocol.records import SentEntry, parse_entry
from scalable.wire.records.header import MAX_RECORDS

FIRST = Position(0, 0)
CLOCK_MARGINS_MS = (0, 10_000, 100_000, 1_000_000)
"""The broker finds a time by its own clock. If the result shows that it differs, the next margin is tried."""


class Entry(NamedTuple):
    """An entry as the broker delivers it. `sent` is None if it is corrupt."""

    position: Position
    sent: SentEntry | None
    size_bytes: int


class Chunk(NamedTuple):
    """Consecutive entries. If a limit has ended them before the last requested one, there is at least one."""

    entries: list[Entry]
    is_complete: bool

    @property
    def size_bytes(self) -> int:
        return sum(entry.size_bytes for entry in self.entries)


def after(position: Position, entries: int = 1) -> Position:
    return Position(position.ledger_id, position.entry_id + entries)


class SegmentReader:
    """Reads what a segment holds at the first call. Each call can raise PulsarUnavailable or PulsarRefused.

    The broker omits markers and the entries of aborted transactions. `deadline` is a monotonic time.
    """

    def __init__(self, brokers: Brokers, topic: str, *, deadline: float) -> None:
        self._brokers = brokers
        self._topic = topic
        self._deadline = deadline

    @cached_property
    def last(self) -> Position | None:
        """The last entry that the broker would deliver, or None if the segment is empty or deleted."""
        try:
            with self._subscribe(FIRST) as consumer_id:
                last = _to_position(self._get_ids(consumer_id).last_message_id)
        except PulsarRefused as error:
            if error.status != HTTPStatus.NOT_FOUND:
                raise
            return None
        return last if last.entry_id >= 0 else None

    def read(self, first: Position, last: Position, *, max_entries: int, max_bytes: int) -> Chunk:
        """Return the entries from `first` to `last`, which must not be after the segment's last."""
        entries: list[Entry] = []
        size_bytes = 0
        permits = 0
        batch_size = 1

        with self._subscribe(first) as consumer_id:
            while len(entries) < max_entries and size_bytes < max_bytes:
                if permits <= 0:  # Permits count messages, so a batch can overdraw them.
                    granted = (max_entries - len(entries)) * batch_size - permits
                    self._broker.send(commands.Flow(consumer_id=consumer_id, message_permits=granted))
                    permits += granted

                entry = self._receive(consumer_id)
                stated_size = entry.sent.metadata.num_messages_in_batch if entry.sent else MAX_RECORDS
                batch_size = min(max(stated_size, 1), MAX_RECORDS)
                permits -= batch_size

                if first <= entry.position <= last:
                    entries.append(entry)
                    size_bytes += entry.size_bytes
                if entry.position >= last:
                    return Chunk(entries, is_complete=True)

        return Chunk(entries, is_complete=False)

    def read_one(self, first: Position) -> Entry | None:
        """Return the entry at a position, or else the next one."""
        if self.last is None or first > self.last:
            return None
        entries = self.read(first, self.last, max_entries=1, max_bytes=1).entries
        return entries[0] if entries else None

    def find_previous(self, limit: Position) -> Position | None:
        """Return the last entry before a position, in a number of reads that is logarithmic in the ids."""

        def probe(first: Position) -> Position | None:
            entry = self.read_one(first) if first < limit else None
            return entry.position if entry and entry.position < limit else None

        found = probe(FIRST)
        if found is None:
            return None

        end_ledger_id = limit.ledger_id + 1
        while found.ledger_id + 1 < end_ledger_id:
            middle_ledger_id = (found.ledger_id + end_ledger_id) // 2
            if later := probe(Position(middle_ledger_id, 0)):
                found = later
            else:
                end_ledger_id = middle_ledger_id

        step = 1
        while later := probe(after(found, step)):
            found = later
            step *= 16
        while step := step // 2:
            found = probe(after(found, step)) or found
        return found

    def find_first_since(self, time_ms: int) -> Position:
        """Return a position shortly before the first entry that was published at this time or later."""
        for margin_ms in CLOCK_MARGINS_MS:
            before = self._find_last_before(time_ms - margin_ms)
            entry = self.read_one(before)
            if entry is None or entry.position > before or _is_before(entry, time_ms):
                return max(after(before), FIRST)
        return FIRST

    def find_last_until(self, time_ms: int) -> Position | None:
        """Return a position shortly after the last entry that was published before this time."""
        for margin_ms in CLOCK_MARGINS_MS:
            # The broker counts whole seconds.
            later_ms = time_ms + margin_ms + 1_000
            if self.last is None or later_ms >= time.time() * 1_000:
                break

            before = self._find_last_before(later_ms)
            entry = self.read_one(after(before))
            if entry and entry.sent and not _is_before(entry, time_ms):
                return before
        return self.last

    def _find_last_before(self, time_ms: int) -> Position:
        age_seconds = max(1, ceil(time.time() - time_ms / 1_000))
        with self._subscribe(FIRST, rollback_seconds=age_seconds) as consumer_id:
            return _to_position(self._get_ids(consumer_id).consumer_mark_delete_position)

    @cached_property
    def _broker(self) -> Broker:
        return self._brokers.find_owner(self._topic)

    @contextmanager
    def _subscribe(self, first: Position, *, rollback_seconds: int = 0) -> Iterator[int]:
        """Yield a consumer id. After an error, the subscription ends when the caller closes the brokers."""
        if time.monotonic() > self._deadline:
            raise PulsarUnavailable(problem="the read takes too long. Select one key or one segment")

        consumer_id = secrets.randbits(48)
        start = first if first > FIRST else Position(-1, -1)
        subscribe = commands.Subscribe(
            topic=self._topic,
            subscription=f"{READER_PREFIX}{consumer_id:x}",
            sub_type=commands.SubType.EXCLUSIVE,
            consumer_id=consumer_id,
            request_id=1,
            durable=False,
            force_topic_creation=False,
            # With a batch index, the broker starts at this entry instead of the next.
            start_message_id=commands.MessageId(**start._asdict(), batch_index=0),
            start_message_rollback_duration_sec=rollback_seconds,
        )
        self._broker.request(subscribe, commands.Success)
        yield consumer_id
        self._broker.request(commands.CloseConsumer(consumer_id=consumer_id, request_id=1), commands.Success)

    def _get_ids(self, consumer_id: int) -> commands.GetLastMessageIdResponse:
        request = commands.GetLastMessageId(consumer_id=consumer_id, request_id=1)
        return self._broker.request(request, commands.GetLastMessageIdResponse)

    def _receive(self, consumer_id: int) -> Entry:
        while frame := self._broker.receive(min(time.monotonic() + TIMEOUT_SECONDS, self._deadline)):
            command, data = frame
            if isinstance(command, commands.CloseConsumer) and command.consumer_id == consumer_id:
                raise PulsarUnavailable(problem=f"the broker has closed the reader of {self._topic}")

            # An earlier subscription's entries can still be on their way.
            if isinstance(command, commands.Deliver) and command.consumer_id == consumer_id:
                sent = None
                with suppress(BatchInvalid, TooManyProperties):
                    sent = parse_entry(data)
                return Entry(_to_position(command.message_id), sent, len(data))

        raise PulsarUnavailable(problem=f"{self._topic} did not deliver its entries in time")


def _to_position(message_id: commands.MessageId) -> Position:
    return Position(message_id.ledger_id, message_id.entry_id)


def _is_before(entry: Entry, time_ms: int) -> bool:
    return entry.sent is not None and entry.sent.metadata.publish_time < time_ms
