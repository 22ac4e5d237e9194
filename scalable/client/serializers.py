"""Convert between application values and the bytes of a message."""

import json
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import date, time, timedelta
from decimal import Decimal
from functools import partial
from importlib import import_module
from types import UnionType
from typing import Any, Generic, TypeVar, cast, overload

import msgspec

from scalable.client.errors import DeserializationError, SerializationError
from scalable.client.interrupts import raise_if_interrupted
from scalable.domain.schemas import Schema, SchemaType
from scalable.wire.schemas.values import describe_protobuf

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

    A serializer can be pickled, for example for a process pool, if its functions or its value type can.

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

        Raises:
            TypeError: msgspec does not support the type.
        """
        try:
            return Serializer(encode_json, _JsonDecoder(value_type))
        except TypeError as error:
            error.add_note("For a union of classes, use msgspec.Struct with tag=True, or Serializer.avro.")
            raise

    @overload
    @staticmethod
    def avro(schema: type[T]) -> Serializer[T]: ...
    @overload
    @staticmethod
    def avro(schema: str | Mapping[str, Any], value_type: type[T]) -> Serializer[T]: ...
    @overload
    @staticmethod
    def avro(schema: str | Mapping[str, Any], value_type: UnionType) -> Serializer[Any]: ...
    @overload
    @staticmethod
    def avro(schema: str | Mapping[str, Any] | UnionType) -> Serializer[Any]: ...
    @staticmethod
    def avro(schema: Any, value_type: Any = None) -> Serializer[Any]:
        """Return an Avro serializer. It needs the client's `schemas` extra.

        A producer registers the schema when it starts. A consumer reads each value with the schema of its
        writer, and resolves it to this one.

        Args:
            schema: A definition, as JSON text or a dict. Or a class to derive it from: a dataclass, a
                `TypedDict`, a `msgspec.Struct` or a `pulsar.schema.Record`. The first three can form a union.
            value_type: With a definition, the dataclass or similar type to decode to, instead of a dict.

        Raises:
            ValueError: The definition is invalid, or cannot be derived from the class.
        """
        try:
            return _build_avro(schema, value_type)
        except ImportError as error:
            raise ImportError("Avro needs the client's `schemas` extra.") from error
        except Exception as error:
            raise_if_interrupted(error)
            raise ValueError(f"Invalid Avro schema ({type(error).__name__}): {error}.") from error

    @staticmethod
    def protobuf(message_type: type[T]) -> Serializer[T]:
        """Return a Protobuf serializer. A producer registers it as a `PROTOBUF_NATIVE` schema when it starts.

        Args:
            message_type: A class that `protoc` has generated.

        Raises:
            ValueError: The argument is not such a class.
        """
        if not hasattr(message_type, "DESCRIPTOR"):
            raise ValueError("Compile the .proto file with protoc, and pass the generated message class.")
        return _build_protobuf(message_type)


class _JsonDecoder(Generic[T]):
    """Unlike the decoder of msgspec, this one can be pickled."""

    def __init__(self, value_type: type[T]) -> None:
        self._value_type = value_type
        self._decode = msgspec.json.Decoder(value_type).decode

    def __call__(self, value: bytes) -> T:
        return self._decode(value)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._value_type,)


@dataclass(frozen=True, slots=True)
class TypedSerializer(Serializer[ValueT]):
    """A serializer with a schema. `resolve` takes a writer's schema, and returns the decoder of its values.

    A producer's own copy has the schema's `version` in its topic. That of a consumer has `read`, which
    decodes the value of a message.

    The functions are closures, which cannot be pickled. Unpickling therefore calls `rebuild`.
    """

    schema: Schema
    resolve: Callable[[Schema], Callable[[bytes], ValueT]]
    rebuild: Callable[[], TypedSerializer[ValueT]]
    version: int | None = None
    read: Callable[[Any], ValueT] | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        return self.rebuild, ()


def _build_avro(schema: Any, value_type: Any) -> TypedSerializer:
    from scalable.wire.schemas.avro.classes import build_converter
    from scalable.wire.schemas.avro.decoding import build_avro_decoder
    from scalable.wire.schemas.avro.definitions import Definition, derive_definition
    from scalable.wire.schemas.avro.encoding import AvroEncoder, Form

    rebuild = partial(_build_avro, schema, value_type)

    is_pulsar_record = isinstance(schema, type) and hasattr(schema, "schema_info")
    if not isinstance(schema, str | Mapping | list):
        value_type = cast("Any", schema)
        schema = value_type.schema() if is_pulsar_record else derive_definition(value_type)
    definition = schema if isinstance(schema, str) else json.dumps(schema)

    encode = AvroEncoder(definition, Form.PYTHON).encode
    if is_pulsar_record:
        encode = import_module("pulsar.schema").AvroSchema(value_type).encode
    convert = build_converter(value_type, Definition(definition).alternatives)

    def resolve(writer: Schema) -> Callable[[bytes], Any]:
        if writer.type is not SchemaType.AVRO:
            raise ValueError(f"its schema has the type {writer.type.name}, not AVRO")

        writer_definition = definition if writer.content == own_schema.content else writer.data.decode()
        decode = build_avro_decoder(writer_definition, definition)
        if is_pulsar_record:
            return lambda value: value_type(**decode(value))
        if value_type is None:
            return decode
        return lambda value: convert(decode(value))

    own_schema = Schema(SchemaType.AVRO, definition.encode())
    return TypedSerializer(encode, resolve(own_schema), own_schema, resolve, rebuild)


def _build_protobuf(message_type: Any) -> TypedSerializer:
    name = message_type.DESCRIPTOR.full_name

    def encode(value: Any) -> bytes:
        if not isinstance(value, message_type):
            raise TypeError(f"it is not a {name}")
        return bytes(value.SerializeToString())

    def resolve(writer: Schema) -> Any:
        # Protobuf itself resolves the versions of one type, but would also accept the fields of another.
        is_native = writer.type is SchemaType.PROTOBUF_NATIVE
        writer_type = json.loads(writer.data)["rootMessageTypeName"] if is_native else writer.type.name
        if writer_type not in {name, SchemaType.PROTOBUF.name}:
            raise ValueError(f"its schema has the type {writer_type}, not {name}")
        return message_type.FromString

    schema = Schema(SchemaType.PROTOBUF_NATIVE, describe_protobuf(message_type).encode())
    rebuild = partial(_build_protobuf, message_type)
    return TypedSerializer(encode, message_type.FromString, schema, resolve, rebuild)


def _to_builtin(value: object) -> object:
    """Convert what Django's JSON encoder accepts and msgspec does not, which is mostly subclasses."""
    if value is None or isinstance(value, bool):  # msgspec refuses these only as keys.
        return json.dumps(value)
    if isinstance(value, str):
        return str.__str__(value)  # `str()` of Django's SafeString is a SafeString again.
    if isinstance(value, int):
        return int(value)
    if isinstance(value, float):
        return float(value)
    if isinstance(value, date | time):
        return value.isoformat().replace("+00:00", "Z")
    if isinstance(value, timedelta):
        return timedelta(value.days, value.seconds, value.microseconds)
    if isinstance(value, Decimal) or _is_lazy_text(value):
        return str(value)
    raise TypeError(f"Encoding objects of type {type(value).__name__} is unsupported")


def _is_lazy_text(value: object) -> bool:
    # The SDK does not depend on Django. A process that has such a value has imported the module.
    functional = sys.modules.get("django.utils.functional")
    return functional is not None and isinstance(value, functional.Promise)


def encode_json(value: object) -> bytes:
    data = msgspec.json.encode(value, enc_hook=_to_builtin)
    if b"null" in data:
        _refuse_non_finite(value)
    if "django.forms.utils" not in sys.modules or b"[]" not in data:
        return data

    # msgspec reads a list's storage directly. That of Django's `ErrorList` is empty, although it has items.
    return msgspec.json.encode(_with_plain_lists(value), enc_hook=_to_builtin)


def _refuse_non_finite(value: object) -> None:
    """Raise ValueError for NaN and infinity, which JSON lacks and msgspec would write as `null`."""
    _STRICT_JSON.encode(msgspec.to_builtins(value, enc_hook=_to_checked))


def _to_checked(value: object) -> object:
    return None if isinstance(value, msgspec.Raw) else _to_builtin(value)


_STRICT_JSON = json.JSONEncoder(allow_nan=False, check_circular=False)


def _with_plain_lists(value: object) -> object:
    if isinstance(value, list | tuple):
        return [_with_plain_lists(item) for item in value]
    if isinstance(value, dict):
        # The `items` of a QueryDict would drop all but the last value of each key.
        return {key: _with_plain_lists(item) for key, item in dict.items(value)}
    return value


JSON: Serializer[Any] = Serializer(encode_json, msgspec.json.decode)
"""Values are JSON. Dataclasses, dates, UUIDs, decimals and Django's lazy texts arrive as plain JSON types.

NaN and infinity are refused.
"""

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
        raise_if_interrupted(error)
        raise SerializationError(
            f"Cannot serialize a value of type {type(value).__name__}: {error}. "
            "Convert the value or use another serializer."
        ) from error
    if encoded is None:
        raise SerializationError("The serializer returned None. It must return bytes or a string.")
    return encoded


def deserialize(message: MessageT, serializer: Serializer | None) -> MessageT:
    """Return a copy of the message with its value decoded."""
    encoded_message: Any = message
    if serializer is None or encoded_message.value is None:
        return message

    try:
        read = serializer.read if isinstance(serializer, TypedSerializer) else None
        value = read(encoded_message) if read else serializer.decode(encoded_message.value)
        return cast("MessageT", msgspec.structs.replace(encoded_message, value=value))
    except Exception as error:
        raise_if_interrupted(error)
        raise DeserializationError(
            f"Cannot deserialize {encoded_message.message_id} of {encoded_message.topic}: {error}. "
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
