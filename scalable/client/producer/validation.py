"""Validate messages before the producer queues them."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from operator import index
from typing import Any, NamedTuple, SupportsIndex

from scalable.client.errors import UsedAfterFork
from scalable.client.producer.batches import LENGTH_BYTES, Entry, utf8_size
from scalable.domain.errors import BatchInvalid, MessageTooLarge
from scalable.domain.keyspace import key_hash, segment_hash
from scalable.wire.records.batch import NO_SEQUENCE, Codec, Record, describe_if_oversized, encode_batch

COMPRESSIONS = tuple(codec.name.lower() for codec in Codec)
MAX_SEQUENCE = MAX_TIME_MS = 2**63 - 1
HEADER_RESERVE_DIVISOR = 16
"""One sixteenth of a frame is reserved for headers."""
SEQUENCES_PER_HASH = 1_000
"""Keyless messages with explicit sequence ids share a hash in runs of this length, so they can be batched."""


class MessageLimits(NamedTuple):
    """The server's size limits for a message (value and properties) and for a frame."""

    message_bytes: int
    frame_bytes: int

    def check(self, size: int, extra: int) -> None:
        """Raise MessageTooLarge unless the message fits. `extra` counts the key and length prefixes."""
        if size > self.message_bytes:
            raise MessageTooLarge(size_bytes=size, limit_bytes=self.message_bytes)
        available = self.frame_bytes - self.frame_bytes // HEADER_RESERVE_DIVISOR
        if size + extra > available:
            raise MessageTooLarge(size_bytes=size + extra, limit_bytes=available)


class SequenceValidator:
    """Checks that explicit sequence ids increase and are set on all messages or on none."""

    def __init__(self) -> None:
        self._explicit: bool | None = None
        self._last = NO_SEQUENCE

    @property
    def explicit(self) -> bool:
        return bool(self._explicit)

    def check(self, sequence: int | None) -> None:
        """Raise BatchInvalid if `sequence` cannot follow the previous message."""
        explicit = sequence is not None
        if self._explicit not in {None, explicit}:
            raise BatchInvalid(problem="sequence must be set on all messages of a producer or on none")
        if explicit and not isinstance(sequence, SupportsIndex):
            raise BatchInvalid(problem=f"sequence must be an integer, got {sequence!r}")
        if sequence is not None and not self._last < sequence <= MAX_SEQUENCE:
            raise BatchInvalid(
                problem=f"sequence must be greater than {self._last} and below 2**63, got {sequence}"
            )

    def rewind(self, sequence: int) -> None:
        """Allow a rejected message to be sent again with its sequence id."""
        if self.explicit:
            self._last = min(self._last, sequence - 1)

    @contextmanager
    def using(self, sequence: int | None) -> Iterator[None]:
        """Reserve a sequence id. If the block fails, free it unless a later one has been reserved."""
        before = self._explicit, self._last
        self._explicit = sequence is not None
        taken = self._last = self._last if sequence is None else sequence
        try:
            yield
        except BaseException:
            if sequence is not None and self._last == taken:
                self._explicit, self._last = before
            raise


def require_no_inherited_sequence(name: str | None, sequence: int | None) -> None:
    """Reject a sequence id in a forked child, which does not send under the parent's producer name."""
    if name and sequence is not None:
        raise UsedAfterFork(
            f"The sequence ids of producer {name} belong to the process that called fork(). "
            "Create a producer with its own name in the child."
        )


def make_entry(
    key: str | None,
    value: bytes | str | None,
    *,
    handle: Any,
    limits: MessageLimits,
    properties: Mapping[str, str] | None = None,
    event_time_ms: int = 0,
    sequence: int | None = None,
    deliver_at: datetime | None = None,
    deliver_after: timedelta | None = None,
) -> Entry:
    """Validate a message and build its entry, or raise MessageTooLarge or BatchInvalid.

    Validating early prevents one invalid message from failing a whole batch.
    """
    value, pairs = _to_bytes(value), _copy_properties(properties)
    texts = [text for pair in pairs.items() for text in pair]
    size = len(value or b"") + sum(len(_encode_utf8(text, "property")) for text in texts)
    if key is not None and (problem := _encode_utf8(key, "key") and describe_if_oversized("the key", key)):
        raise BatchInvalid(problem=problem)
    limits.check(size, utf8_size(key or "") + 2 * LENGTH_BYTES * len(pairs))
    _check_time(event_time_ms)
    if pairs:
        encode_batch([Record(key, b"", properties=pairs)], published_at_ms=0)
    return Entry(
        key=key,
        value=value,
        hash16=_hash(key, sequence),
        handle=handle,
        properties=pairs,
        event_time_ms=event_time_ms,
        sequence=NO_SEQUENCE if sequence is None else sequence,
        explicit_sequence=sequence is not None,
        deliver_at_ms=_deliver_at_ms(deliver_at, deliver_after),
    )


def _copy_properties(properties: object) -> dict[str, str]:
    """Copy the properties, because the caller may modify them while the message is pending."""
    if properties is None:
        return {}
    if not isinstance(properties, Mapping):
        raise BatchInvalid(problem=f"properties must be a mapping, got {type(properties).__name__}")
    return dict(properties)


def _check_time(event_time_ms: object) -> None:
    if not isinstance(event_time_ms, SupportsIndex):
        raise BatchInvalid(problem=f"event_time_ms must be an integer, got {event_time_ms!r}")
    if not -MAX_TIME_MS - 1 <= index(event_time_ms) <= MAX_TIME_MS:
        raise BatchInvalid(problem=f"event_time_ms must fit in 64 bits, got {event_time_ms}")


def _to_bytes(value: object) -> bytes | None:
    if value is None or isinstance(value, bytes):
        return value
    if isinstance(value, str):
        return _encode_utf8(value, "value")
    if isinstance(value, bytearray | memoryview):
        return bytes(value)
    raise BatchInvalid(
        problem=f"value must be bytes, a string or None, got {type(value).__name__}; pass serializer=JSON"
    )


def _encode_utf8(text: object, field: str) -> bytes:
    if not isinstance(text, str):
        raise BatchInvalid(problem=f"{field} must be a string, got {type(text).__name__}")
    try:
        return text.encode()
    except UnicodeEncodeError as error:
        raise BatchInvalid(problem=f"{field} cannot be encoded as UTF-8: {error}") from error


def _hash(key: str | None, sequence: int | None) -> int:
    """Hash the key, or else the sequence id, so that a resent message reaches the same hash range.

    The accumulator assigns the hash of a message that has neither.
    """
    if key is not None:
        return segment_hash(key_hash(key))
    return 0 if sequence is None else segment_hash(key_hash(str(sequence // SEQUENCES_PER_HASH)))


def parse_codec(compression: str) -> Codec:
    if compression not in COMPRESSIONS:
        raise ValueError(f"compression must be one of {', '.join(COMPRESSIONS)}, got {compression!r}.")
    return Codec[compression.upper()]


def _deliver_at_ms(at: object, after: object) -> int:
    if at is None and after is None:
        return 0
    if at is not None and after is not None:
        raise BatchInvalid(problem="deliver_at and deliver_after cannot be combined")
    if not isinstance(at, datetime | None):
        raise BatchInvalid(problem=f"deliver_at must be a datetime, got {at!r}")
    if not isinstance(after, timedelta | None):
        raise BatchInvalid(problem=f"deliver_after must be a timedelta, got {after!r}")
    if at is not None and at.utcoffset() is None:
        raise BatchInvalid(problem="deliver_at must have a time zone")
    try:
        due = at if after is None else datetime.fromtimestamp(time.time(), UTC) + after
    except OverflowError as error:
        raise BatchInvalid(problem=f"deliver_after is too long: {after}") from error
    due_ms = 0 if due is None else int(due.timestamp() * 1000)
    if due_ms <= 0:
        raise BatchInvalid(problem=f"the delivery time {due} is before 1970")
    return due_ms
