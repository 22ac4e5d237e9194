"""Validate messages before the producer queues them.

A valid message becomes an `Entry`. Many plain (key, value) pairs of one call become a single `Run`, which is
cheaper. An *explicit* sequence id is one that the application has set. See `batches.py`.
"""

import time
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from itertools import islice
from operator import index
from typing import Any, Generic

import msgspec

from scalable.client.errors import SerializationError, UsedAfterFork
from scalable.client.producer.batches import (
    ENTRY_OVERHEAD_BYTES,
    LENGTH_BYTES,
    MIN_RUN_MESSAGES,
    Entry,
    Run,
    Submitted,
)
from scalable.client.producer.sequences import INVALID_MESSAGE_ERRORS, SequenceValidator
from scalable.client.serializers import Serializer, TypedSerializer, ValueT, ValueT_co, serialize
from scalable.client.tracing import find_tracer
from scalable.domain.errors import BatchInvalid, MessageTooLarge, TooManyProperties
from scalable.domain.keyspace import encoded_key_hash, key_hash, segment_hash
from scalable.domain.schemas import UNKNOWN_VERSION
from scalable.wire.records.batch import (
    MAX_PROPERTIES,
    MAX_TEXT_BYTES,
    TOO_MANY_PROPERTIES,
    Codec,
    describe_if_oversized,
    find_oversized_text,
)

COMPRESSIONS = tuple(codec.name.lower() for codec in Codec)
MAX_TIME_MS = 2**63 - 1
HEADER_RESERVE_DIVISOR = 16
"""One sixteenth of a frame is reserved for headers."""
SEQUENCES_PER_HASH = 1_000
"""Keyless messages with explicit sequence ids share a hash in runs of this length, so they can be batched."""


class OutgoingMessage(msgspec.Struct, Generic[ValueT_co], frozen=True):
    """A message for `send_batch` or `submit_batch`. `Producer.send` gives the limits of each field.

    Attributes:
        key: The routing key, or None to spread such messages over all segments.
        value: Bytes, a string or a value for the serializer. `None` is a null value.
        properties: Application metadata.
        event_time_ms: When the event occurred, as Unix time in milliseconds.
        sequence: An increasing id, used to deduplicate across restarts.
        deliver_at: Withhold the message from QUEUE subscriptions until this aware `datetime`.
        deliver_after: The same as a delay from now.
        schema_version: The version of the topic's schema that describes the value.
    """

    key: str | None
    value: ValueT_co | None
    properties: Mapping[str, str] | None = None
    event_time_ms: int = 0
    sequence: int | None = None
    deliver_at: datetime | None = None
    deliver_after: timedelta | None = None
    schema_version: int | None = None


OutgoingMessages = Iterable[OutgoingMessage[ValueT] | tuple[str | None, ValueT | None]]


class MessageLimits:
    """The server's size limits for a message's value and properties, and for its whole encoded record."""

    def __init__(self, message_bytes: int, frame_bytes: int) -> None:
        self.message_bytes = message_bytes
        self.record_bytes = frame_bytes - frame_bytes // HEADER_RESERVE_DIVISOR


def require_no_inherited_sequence(name: str | None, entries: Submitted) -> None:
    """Reject a sequence id in a forked child, which does not send under the parent's producer name."""
    if name and any(entry.explicit_sequence for entry in entries):
        raise UsedAfterFork(
            f"The sequence ids of producer {name} belong to the process that called fork(). "
            "Create a producer with its own name in the child."
        )


def require_unused_sequence(entry: Entry | Run, last_sequence: int) -> None:
    """Reject an id that an aborted transaction may have used, because the server would drop the message."""
    if entry.explicit_sequence and entry.sequence <= last_sequence:
        raise BatchInvalid(
            problem=f"sequence must be greater than {last_sequence} in a transaction, got {entry.sequence}; "
            "to repeat work safely, begin the transaction with a label and an epoch instead"
        )


def make_submitted(
    limits: MessageLimits,
    serializer: Serializer | None,
    messages: OutgoingMessages,
    sequences: SequenceValidator,
    *,
    is_transactional: bool = False,
) -> Submitted:
    """Validate the messages of a batch call. Keyed pairs become one run, and anything else entries."""
    # A list of pairs whose values are already bytes needs no encoding.
    if type(messages) is list and serializer is None:
        run = _make_run(limits, messages)
        if run is not None:
            return (run,)

    # An iterator may reuse an object, so each message is encoded before the next one is requested.
    encoded: list[Entry | tuple[Any, bytes | None]] = []
    try:
        for position, message in enumerate(messages):
            encoded.append(_encode_message(limits, serializer, message, position, sequences))
    except (*INVALID_MESSAGE_ERRORS, SerializationError):
        if not is_transactional:  # A transaction refuses a used id, instead of confirming it.
            sequences.record_withheld(_list_other_sequences(encoded, messages))
        raise

    run = _make_run(limits, encoded)
    if run is not None:
        return (run,)

    entries = []
    for position, prepared in enumerate(encoded):
        entry = prepared if isinstance(prepared, Entry) else make_entry(limits, None, *prepared)
        entry.result_index = position
        entries.append(entry)
    return entries


def _list_other_sequences(encoded: Sequence[object], messages: OutgoingMessages) -> list[Any]:
    """Return the ids of the messages around the invalid one, which follows those that are `encoded`."""
    # The rest of an iterator has not been handed over.
    rest = islice(messages, len(encoded) + 1, None) if isinstance(messages, Sequence) else ()

    earlier = [entry.sequence for entry in encoded if isinstance(entry, Entry) and entry.explicit_sequence]
    return earlier + [message.sequence for message in rest if isinstance(message, OutgoingMessage)]


def _encode_message(
    limits: MessageLimits,
    serializer: Serializer | None,
    message: object,
    position: int,
    sequences: SequenceValidator,
) -> Entry | tuple[Any, bytes | None]:
    """Serialize a message. A plain pair stays a pair, so that it can still become part of a run."""
    if isinstance(message, (tuple, list)) and len(message) == 2:
        key, value = message
        if isinstance(serializer, TypedSerializer):  # A run has no schema version.
            return make_entry(limits, serializer, key, value)
        if serializer is not None or type(value) is not bytes:
            value = _to_bytes(serialize(value, serializer))
        return key, value

    if isinstance(message, OutgoingMessage):
        try:
            return make_entry(limits, serializer, *msgspec.structs.astuple(message))
        except INVALID_MESSAGE_ERRORS:
            sequences.record_invalid(message.sequence)
            raise
    raise BatchInvalid(problem=f"item {position} must be a (key, value) pair or an OutgoingMessage")


def _make_run(limits: MessageLimits, messages: list[Any]) -> Run | None:
    """Return a run, or None unless all messages are valid pairs of a string and bytes.

    This checks a column at a time, which is faster than checking each message.
    """
    if len(messages) < MIN_RUN_MESSAGES or set(map(type, messages)) != {tuple}:
        return None
    if find_tracer() is not None:  # A run has no properties for the trace context.
        return None

    try:
        keys = [str.encode(key) for key, _ in messages]
    except TypeError, ValueError:
        return None

    values = [value for _, value in messages]
    if set(map(type, values)) != {bytes}:
        return None

    sizes = [ENTRY_OVERHEAD_BYTES + len(key) + len(value) for key, value in zip(keys, values, strict=True)]
    # This check is stricter than the limits. `make_entry` checks each message exactly if it fails.
    largest_bytes = max(sizes) - ENTRY_OVERHEAD_BYTES
    if largest_bytes > min(MAX_TEXT_BYTES, limits.message_bytes, limits.record_bytes):
        return None

    hashes = list(map(encoded_key_hash, keys))
    return Run(keys, values, hashes, sizes, result_indexes=range(len(keys)), size=sum(sizes))


def make_entry(
    limits: MessageLimits,
    serializer: Serializer | None,
    key: str | None,
    value: Any,
    properties: Mapping[str, str] | None = None,
    event_time_ms: int = 0,
    sequence: int | None = None,
    deliver_at: datetime | None = None,
    deliver_after: timedelta | None = None,
    schema_version: int | None = None,
) -> Entry:
    """Validate a message and build its entry, or raise MessageTooLarge, BatchInvalid or SerializationError.

    Validating early prevents one invalid message from failing a whole batch. This runs for every message,
    so an unused option costs only a comparison.
    """
    if serializer is not None or type(value) is not bytes:
        value = _to_bytes(serialize(value, serializer))
        schema_version = _choose_version(serializer, schema_version)

    key_bytes = b"" if key is None else _encode_utf8(key, "key")
    if key and len(key_bytes) > MAX_TEXT_BYTES:
        raise BatchInvalid(problem=str(describe_if_oversized("the key", key)))
    entry = Entry(key, value, segment_hash(encoded_key_hash(key_bytes)))

    # The message limit covers the value and the properties. The record adds the key and length prefixes.
    message_bytes = len(value) if value else 0
    extra_bytes = len(key_bytes)
    if properties is not None:
        entry.properties = _copy_properties(properties)
        message_bytes += _measure_properties(entry.properties)
        extra_bytes += 2 * LENGTH_BYTES * len(properties)
    record_bytes = message_bytes + extra_bytes

    if message_bytes > limits.message_bytes:
        raise MessageTooLarge(size_bytes=message_bytes, limit_bytes=limits.message_bytes)
    if record_bytes > limits.record_bytes:
        raise MessageTooLarge(size_bytes=record_bytes, limit_bytes=limits.record_bytes)
    entry.size = ENTRY_OVERHEAD_BYTES + record_bytes

    # Only the integer 0 means "not set". Another false value, such as None, must be rejected.
    if type(event_time_ms) is not int or event_time_ms:
        entry.event_time_ms = _to_time(event_time_ms)
    if sequence is not None:
        _set_sequence(entry, _to_integer(sequence, "sequence"))
    if deliver_at is not None or deliver_after is not None:
        entry.deliver_at_ms = _deliver_at_ms(deliver_at, deliver_after)
    if schema_version is not None:
        entry.schema_version = _to_schema_version(schema_version)
    return entry


def _choose_version(serializer: Serializer | None, stated_version: int | None) -> int | None:
    """Return a typed serializer's schema version, or else the version that the application has stated."""
    if not isinstance(serializer, TypedSerializer):
        return stated_version
    if stated_version is not None:
        raise BatchInvalid(problem="schema_version cannot be combined with a serializer that has a schema")
    return serializer.version


def _copy_properties(properties: object) -> dict[str, str]:
    """Copy the properties, because the caller may modify them while the message is pending."""
    if not isinstance(properties, dict) and not isinstance(properties, Mapping):  # The first is much faster.
        raise BatchInvalid(problem=f"properties must be a mapping, got {type(properties).__name__}")
    return dict(properties)


def _measure_properties(properties: Mapping[str, str]) -> int:
    if len(properties) > MAX_PROPERTIES:
        raise TooManyProperties(problem=TOO_MANY_PROPERTIES)

    size_bytes = 0
    for name, value in properties.items():
        size_bytes += len(_encode_utf8(name, "property")) + len(_encode_utf8(value, "property"))

    if size_bytes > MAX_TEXT_BYTES:  # Otherwise no single name or value can be too long.
        problem = find_oversized_text([(None, properties)])
        if problem:
            raise BatchInvalid(problem=problem)
    return size_bytes


def _to_integer(number: Any, field: str) -> int:
    try:
        return index(number)
    except TypeError:
        raise BatchInvalid(problem=f"{field} must be an integer, got {number!r}") from None


def _to_time(event_time_ms: object) -> int:
    time_ms = _to_integer(event_time_ms, "event_time_ms")
    if not -MAX_TIME_MS - 1 <= time_ms <= MAX_TIME_MS:
        raise BatchInvalid(problem=f"event_time_ms must fit in 64 bits, got {event_time_ms}")
    return time_ms


def _to_schema_version(number: object) -> int:
    version = _to_integer(number, "schema_version")
    if not 0 <= version <= UNKNOWN_VERSION:
        raise BatchInvalid(problem=f"schema_version must be from 0 to {UNKNOWN_VERSION}, got {version}")
    return version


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


def _set_sequence(entry: Entry, sequence: int) -> None:
    entry.sequence = sequence
    entry.explicit_sequence = True
    if entry.key is None:  # A resent message must reach the same hash range.
        entry.hash16 = segment_hash(key_hash(str(sequence // SEQUENCES_PER_HASH)))


def parse_codec(compression: str) -> Codec:
    if compression not in COMPRESSIONS:
        raise ValueError(f"compression must be one of {', '.join(COMPRESSIONS)}, got {compression!r}.")
    return Codec[compression.upper()]


def _deliver_at_ms(at: object, after: object) -> int:
    """Return the delivery time as Unix milliseconds, given either `deliver_at` or `deliver_after`."""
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
