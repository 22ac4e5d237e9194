"""Encode and decode the frames of Pulsar's protocol.

A frame is its size (u32), the size of its envelope (u32), the envelope and, for a message, an entry. The
envelope's field 1 is the command's number, and the field with that number is the command.
"""

import struct
from collections.abc import Iterator, MutableSequence
from itertools import accumulate
from typing import Any, Generic, TypeVar

from google.protobuf.message import DecodeError

from scalable.domain.errors import FrameInvalid, FrameUnknownType
from scalable.pulsar.protocol.commands import COMMAND_NUMBERS
from scalable.pulsar.protocol.protobuf import Message, build_class, has_more_fields, optional, required
from scalable.wire.records.batch import MAX_TEXT_BYTES
from scalable.wire.records.header import MAX_BATCH_BYTES

M = TypeVar("M", bound=Message)

SIZE = struct.Struct(">I")
_SIZES = struct.Struct(">II")
METADATA_BYTES = 2 * MAX_TEXT_BYTES
"""Space for a message's key and other metadata, which the message limit does not count."""
MAX_ENTRY_BYTES = MAX_BATCH_BYTES * 7 // 8 + METADATA_BYTES
"""The limit that clients are told. They discard a larger delivery, so it must fit a message that was stored
under the highest possible SCALABLE_MAX_MESSAGE_BYTES."""
PADDING_BYTES = 10 * 1024
"""By how much a frame may exceed the entry limit. Pulsar's clients have the same value."""
MAX_COMMAND_ITEMS = 100_000
"""The limit for all lists of a command together. A consumer has at most this many entries to acknowledge."""
MAX_COMMAND_FIELDS = 7 * MAX_COMMAND_ITEMS
"""Bounds the memory for parsing a command, before its items can be counted. A message id has six fields."""

_FIELDS = {number: kind.__name__ for kind, number in COMMAND_NUMBERS.items()}
_Envelope = build_class(
    "Envelope",
    {"type": (int, required(1))}
    | {kind.__name__: (kind, optional(number)) for kind, number in COMMAND_NUMBERS.items()},
)


class Head(Generic[M]):
    """A frame without its entry. Changing `command` for the next frame is much faster than building one."""

    def __init__(self, command: M) -> None:
        kind = type(command)
        self._envelope = _Envelope(type=COMMAND_NUMBERS[kind], **{kind.__name__: command})
        self.command: M = getattr(self._envelope, kind.__name__)

    def encode(self, entry_bytes: int = 0) -> bytes:
        envelope: bytes = self._envelope.SerializeToString()
        return _SIZES.pack(SIZE.size + len(envelope) + entry_bytes, len(envelope)) + envelope


def encode_head(command: Message, entry_bytes: int = 0) -> bytes:
    return Head(command).encode(entry_bytes)


def decode_frame(frame: bytes) -> tuple[Message, bytes]:
    """Return the command and the entry of a frame without its size.

    Raises FrameInvalid or FrameUnknownType.
    """
    end = SIZE.size + int.from_bytes(frame[: SIZE.size])
    if end > len(frame):
        raise FrameInvalid(problem="its command is longer than the frame")

    encoded = frame[SIZE.size : end]
    try:
        # Each field takes at least two bytes, so a short command needs no count.
        if end > 2 * MAX_COMMAND_FIELDS and has_more_fields(_Envelope, encoded, MAX_COMMAND_FIELDS):
            raise FrameInvalid(problem=f"its command has more than {MAX_COMMAND_FIELDS:,} fields")
        envelope = _Envelope.FromString(encoded)
    except DecodeError as error:
        raise FrameInvalid(problem="its command cannot be decoded") from error
    if envelope.type not in _FIELDS:
        raise FrameUnknownType(problem=f"command {envelope.type}")

    # Each item takes at least a byte, so a short command needs no count.
    if end > MAX_COMMAND_ITEMS and _has_too_many_items(envelope):
        raise FrameInvalid(problem=f"the lists of its command have more than {MAX_COMMAND_ITEMS:,} items")

    return getattr(envelope, _FIELDS[envelope.type]), frame[end:]


def _has_too_many_items(envelope: Any) -> bool:
    running_totals = accumulate(_list_lengths(envelope))
    return any(total > MAX_COMMAND_ITEMS for total in running_totals)


def _list_lengths(message: Any) -> Iterator[int]:
    """Yield the length of every list in a message, at any depth."""
    for field, value in message.ListFields():
        is_list = isinstance(value, MutableSequence)  # protobuf 6.30 has no `field.is_repeated`.
        if is_list:
            yield len(value)

        if field.message_type is not None:
            nested_messages = value if is_list else [value]
            for nested in nested_messages:
                yield from _list_lengths(nested)
