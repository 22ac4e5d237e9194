"""Convert between application values and the bytes of a message."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Generic, cast

import msgspec
from typing_extensions import TypeVar

from scalable.client.errors import DeserializationError, SerializationError

T = TypeVar("T")
MessageT = TypeVar("MessageT")
ValueT = TypeVar("ValueT", default=Any)
ValueT_co = TypeVar("ValueT_co", default=Any, covariant=True)
# The value types of producers and consumers. The defaults apply without a serializer.
SentT = TypeVar("SentT", default=bytes | bytearray | memoryview | str)
ReceivedT = TypeVar("ReceivedT", default=bytes)


@dataclass(frozen=True, slots=True)
class Serializer(Generic[ValueT]):
    """A pair of functions that convert message values. Neither is called for a null value.

    A type checker infers the value type of a producer or consumer from its serializer. If a topic has null
    values, include `None` in that type, as in `Serializer[Order | None]`.

    Attributes:
        encode: Converts an application value to bytes or a string.
        decode: Converts the stored bytes to an application value.
    """

    encode: Callable[[ValueT], bytes | str]
    decode: Callable[[bytes], ValueT]

    @staticmethod
    def json(value_type: type[T]) -> Serializer[T]:
        """Return a JSON serializer that decodes to `value_type`, and rejects a value that does not match it.

        Args:
            value_type: A type that msgspec supports, such as a dataclass, a `TypedDict` or `list[int]`.
        """
        return Serializer(msgspec.json.encode, msgspec.json.Decoder(value_type).decode)


JSON: Serializer[Any] = Serializer(msgspec.json.encode, msgspec.json.decode)
"""Values are JSON. Dataclasses, dates, UUIDs and decimals can be sent, and arrive as plain JSON types."""

TEXT: Serializer[str] = Serializer(str.encode, bytes.decode)
"""Values are UTF-8 strings."""


def validate_serializer(serializer: object) -> Serializer | None:
    if serializer is None or isinstance(serializer, Serializer):
        return serializer
    raise ValueError(f"serializer must be JSON, TEXT or Serializer(encode, decode), got {serializer!r}.")


def serialize(value: Any, serializer: Serializer | None) -> Any:
    if serializer is None or value is None:
        return value
    try:
        encoded: object = serializer.encode(value)
    except Exception as error:
        raise SerializationError(
            f"Cannot serialize a value of type {type(value).__name__}: {error}. "
            "Convert the value or use another serializer."
        ) from error
    if encoded is None:
        raise SerializationError("The serializer returned None. It must return bytes or a string.")
    return encoded


def deserialize(message: MessageT, serializer: Serializer | None) -> MessageT:
    """Return a copy of the message with its value decoded."""
    raw: Any = message
    if serializer is None or raw.value is None:
        return message
    try:
        return cast("MessageT", msgspec.structs.replace(raw, value=serializer.decode(raw.value)))
    except Exception as error:
        raise DeserializationError(
            f"Cannot deserialize {raw.message_id} of {raw.topic}: {error}. "
            "To skip it, catch this error and acknowledge its `message`.",
            message,
        ) from error


def deserialize_batch(messages: list[MessageT], serializer: Serializer) -> list[MessageT]:
    """Decode the messages before the first undecodable one. Raise its error only if it comes first."""
    decoded = [deserialize(messages[0], serializer)]
    with suppress(DeserializationError):
        for message in messages[1:]:
            decoded.append(deserialize(message, serializer))  # noqa: PERF401
    return decoded
