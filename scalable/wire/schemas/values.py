"""Decode and encode message values by their schema.

Avro and Protobuf need the `schemas` extra. Any producer can write a schema and a value, so a small input must
not cause much work.
"""

import base64
import json
import struct
from collections.abc import Callable, Mapping
from contextlib import suppress
from decimal import Decimal
from functools import partial
from sys import maxsize
from typing import TYPE_CHECKING, Any

import msgspec
from msgspec.structs import replace

from scalable.domain.errors import SchemaInvalid, ValueUndecodable, ValueUnencodable
from scalable.domain.schemas import (
    Schema,
    SchemaType,
    join_parts,
    parse_type,
    split_pair,
    split_parts,
)
from scalable.domain.strict_json import NestedTooDeep, unique_keys
from scalable.wire.records import reserved
from scalable.wire.records.batch import Record

if TYPE_CHECKING:  # A producer needs none of the REST responses, which are slow to import.
    from scalable.wire.rest.schemas import SchemaInfo

Decode = Callable[[bytes], Any]

MAX_PROBLEM_CHARACTERS = 300
"""A library's error can quote the whole schema."""
_NUMBER_FORMATS = {
    SchemaType.BOOLEAN: "?",
    SchemaType.INT8: "b",
    SchemaType.INT16: ">h",
    SchemaType.INT32: ">i",
    SchemaType.INT64: ">q",
    SchemaType.FLOAT: ">f",
    SchemaType.DOUBLE: ">d",
    SchemaType.DATE: ">q",
    SchemaType.TIME: ">q",
    SchemaType.TIMESTAMP: ">q",
    SchemaType.LOCAL_DATE: ">q",
    SchemaType.LOCAL_TIME: ">q",
}


# Definitions


class _Pair(msgspec.Struct, forbid_unknown_fields=True):
    key: msgspec.Raw
    value: msgspec.Raw


def format_definition(schema: Schema) -> str:
    """Return a key-value pair as one JSON object, which Pulsar's clients expect over HTTP."""
    if schema.type is not SchemaType.KEY_VALUE:
        return schema.data.decode(errors="replace")
    key, value = (part.data.decode(errors="replace") or '""' for part in split_pair(schema))
    return f'{{"key":{key},"value":{value}}}'


def parse_schema(type_name: str, definition: str, properties: Mapping[str, str]) -> Schema:
    """The reverse of `format_definition`. Raises SchemaInvalid."""
    if (kind := parse_type(type_name)) is not SchemaType.KEY_VALUE:
        return Schema(kind, definition.encode(), properties)

    try:
        parts = _read_pair(definition.encode())
    except (msgspec.DecodeError, RecursionError) as error:
        raise SchemaInvalid(problem='a KEY_VALUE definition must be {"key": ..., "value": ...}') from error

    if "value.schema.type" not in properties:
        raise SchemaInvalid(problem="KEY_VALUE needs the properties key.schema.type and value.schema.type")

    data = join_parts(*(b"" if part == b'""' else part for part in parts))
    return Schema(kind, data, properties)


def read_schema(info: SchemaInfo) -> Schema:
    return parse_schema(info["type"], info["data"], info["properties"])


def _read_pair(text: bytes) -> tuple[bytes, bytes]:
    pair = msgspec.json.decode(text, type=_Pair)
    return bytes(pair.key), bytes(pair.value)


def _is_separated(pair: Schema) -> bool:
    """Return whether a pair's key is the key of its message, instead of a part of the payload."""
    return pair.properties.get("kv.encoding.type") == "SEPARATED"


def describe_protobuf(message_type: Any) -> str:
    """Return the `PROTOBUF_NATIVE` definition of a generated class."""
    from google.protobuf.descriptor_pb2 import FileDescriptorSet

    root = message_type.DESCRIPTOR
    files = FileDescriptorSet()
    needed_files = [root.file]
    for file in needed_files:  # The list grows during the loop.
        file.CopyToProto(files.file.add())
        needed_files += [dependency for dependency in file.dependencies if dependency not in needed_files]

    definition = {
        "fileDescriptorSet": base64.b64encode(files.SerializeToString()).decode(),
        "rootMessageTypeName": root.full_name,
        "rootFileDescriptorName": root.file.name,
    }
    return _JSON.encode(definition)


def load_protobuf(schema: Schema) -> Any:
    """The reverse of `describe_protobuf`."""
    from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

    definition = json.loads(schema.data)
    files = descriptor_pb2.FileDescriptorSet.FromString(base64.b64decode(definition["fileDescriptorSet"]))
    # `GetMessages` adds each file after its imports. A new pool keeps the schemas of topics apart.
    pool = descriptor_pool.DescriptorPool()
    message_factory.GetMessages(files.file, pool=pool)
    return message_factory.GetMessageClass(pool.FindMessageTypeByName(definition["rootMessageTypeName"]))


def _attempt(
    failure: type[ValueUndecodable | ValueUnencodable], function: Callable[..., Any], *arguments: object
) -> Any:
    try:
        return function(*arguments)
    except ImportError as error:
        raise failure(problem="install the client's `schemas` extra") from error
    except Exception as error:  # The libraries raise many built-in errors for malformed input.
        problem = str(error)[:MAX_PROBLEM_CHARACTERS].rstrip(".")
        raise failure(problem=problem or type(error).__name__) from error


_decoding = partial(_attempt, ValueUndecodable)
_encoding = partial(_attempt, ValueUnencodable)


# Decoding


def build_decoder(schema: Schema) -> Callable[[Record], Any]:
    """Return a function that converts a record's value to Python objects. Both raise ValueUndecodable."""
    read = _decoding(_build_reader, schema, _build_decoder)
    return partial(_decoding, read)


def build_formatter(
    schema: Schema, *, max_bytes: int, max_checked_bytes: int = maxsize
) -> Callable[[Record], str]:
    """Like `build_decoder`, for JSON text with bytes in Base64. A `JSON` or `STRING` value stays as it is."""

    def build(part: Schema) -> Decode:
        if part.type is SchemaType.JSON:
            return _check_json
        decode = _build_decoder(part, max_checked_bytes)
        if schema.type is SchemaType.STRING:
            return decode
        return lambda value: _JSON.encode(decode(value))

    def to_text(record: Record) -> str:
        text = read(record)
        if schema.type is SchemaType.KEY_VALUE:
            text = f'{{"key":{text["key"] or "null"},"value":{text["value"] or "null"}}}'

        # Every record repeats its field names, so the text can be far larger than the value.
        if len(text) > max_bytes or len(text.encode()) > max_bytes:
            raise ValueError(f"its JSON form is larger than {max_bytes} bytes")
        return str(text)

    read = _decoding(_build_reader, schema, build)
    return partial(_decoding, to_text)


def _to_builtin(value: object) -> object:
    return f"{value:f}" if isinstance(value, Decimal) else msgspec.to_builtins(value)


_JSON = json.JSONEncoder(ensure_ascii=False, check_circular=False, separators=(",", ":"), default=_to_builtin)


def _check_json(value: bytes) -> str:
    try:
        msgspec.json.decode(value, type=msgspec.Raw)
    except msgspec.DecodeError:
        json.loads(value)  # This needs far more memory, but accepts the NaN that Python writes.
    return value.decode()


def _build_reader(schema: Schema, build: Callable[[Schema], Decode]) -> Callable[[Record], Any]:
    if schema.problem:
        raise ValueError(schema.problem)
    if schema.type is not SchemaType.KEY_VALUE:
        decode = build(schema)
        return lambda record: decode(record.value or b"")

    decode_key, decode_value = map(build, split_pair(schema))

    def read(record: Record) -> dict[str, Any]:
        if _is_separated(schema):
            key = _read_key(record)
            value = record.value
        else:
            key, value = split_parts(record.value or b"")

        return {
            "key": None if key is None else decode_key(key),
            "value": None if value is None else decode_value(value),
        }

    return read


def _read_key(record: Record) -> bytes | None:
    key = record.key
    if reserved.ORDERING_KEY in record.properties:
        key, _ = reserved.split_keys(key, record.properties)
    if key is None:
        return None
    return base64.b64decode(key) if reserved.KEY_IS_BASE64 in record.properties else key.encode()


def _build_decoder(schema: Schema, max_checked_bytes: int = maxsize) -> Decode:
    match schema.type:
        case SchemaType.NONE:
            return bytes
        case SchemaType.STRING:
            return bytes.decode
        case SchemaType.JSON:
            return json.loads
        case SchemaType.AVRO:
            from scalable.wire.schemas.avro.decoding import build_avro_decoder

            return build_avro_decoder(schema.data.decode(), max_checked_bytes=max_checked_bytes)
        case SchemaType.PROTOBUF_NATIVE:
            from scalable.wire.schemas.protobuf import build_protobuf_decoder

            return build_protobuf_decoder(load_protobuf(schema), checked=max_checked_bytes == maxsize)
        case kind if kind in _NUMBER_FORMATS:
            return lambda value: struct.unpack(_NUMBER_FORMATS[kind], value)[0]
    raise ValueError(f"values of type {schema.type.name} are not supported")


# Encoding


def build_encoder(schema: Schema) -> Callable[[Record], Record]:
    """Return a function that encodes the text of `build_formatter`. Both raise ValueUnencodable."""
    write = _encoding(_build_writer, schema)
    return partial(_encoding, write)


def _build_writer(schema: Schema) -> Callable[[Record], Record]:
    if schema.problem:
        raise ValueError(schema.problem)
    if schema.type is SchemaType.NONE:
        return lambda record: record
    if schema.type is SchemaType.STRING:
        return lambda record: replace(record, value=(record.value or b"").decode().encode())
    if schema.type is not SchemaType.KEY_VALUE:
        encode = _build_encoder(schema)
        return lambda record: replace(record, value=encode(record.value or b""))

    return _build_pair_writer(schema)


def _build_pair_writer(schema: Schema) -> Callable[[Record], Record]:
    encoders = list(map(_build_encoder, split_pair(schema)))

    def write(record: Record) -> Record:
        parts = zip(encoders, _read_pair(record.value or b""), strict=True)
        key, value = (None if text == b"null" else encode(text) for encode, text in parts)

        if not _is_separated(schema):
            return replace(record, value=join_parts(key, value))
        if key == _read_key(record):
            return replace(record, value=value)

        # The key has changed, so the properties that described the old one no longer apply.
        properties = {
            name: text for name, text in record.properties.items() if name not in reserved.KEY_NAMES
        }
        if key is None:
            return replace(record, key=None, value=value, properties=properties)
        properties[reserved.KEY_IS_BASE64] = "true"
        return replace(record, key=base64.b64encode(key).decode(), value=value, properties=properties)

    return write


_EXACT_JSON = json.JSONDecoder(parse_float=Decimal, object_pairs_hook=unique_keys)


def _parse_exactly(text: bytes) -> Any:
    try:
        return _EXACT_JSON.decode(text.decode())
    except RecursionError as error:
        raise ValueError(f"it is not JSON ({NestedTooDeep()})") from error
    except ValueError as error:
        raise ValueError(f"it is not JSON ({error})") from error


def _build_encoder(schema: Schema) -> Callable[[bytes], bytes]:
    match schema.type:
        case SchemaType.NONE:
            return msgspec.json.Decoder(bytes).decode
        case SchemaType.STRING:
            return lambda text: msgspec.json.decode(text, type=str).encode()
        case SchemaType.JSON | SchemaType.AVRO:
            return _build_avro_encoder(schema)
        case SchemaType.PROTOBUF_NATIVE:
            from scalable.wire.schemas.protobuf import build_protobuf_encoder

            return build_protobuf_encoder(load_protobuf(schema))
        case kind if form := _NUMBER_FORMATS.get(kind):
            expected = {"?": bool, ">f": float, ">d": float}.get(form, int)
            return lambda text: struct.pack(form, msgspec.json.decode(text, type=expected))
    raise ValueError(f"values of type {schema.type.name} are not supported")


def _build_avro_encoder(schema: Schema) -> Callable[[bytes], bytes]:
    from scalable.wire.schemas.avro.encoding import AvroEncoder, Form

    is_json = schema.type is SchemaType.JSON
    encoder = AvroEncoder(schema.data.decode(), Form.JSON if is_json else Form.SHOWN)

    def check(text: bytes) -> bytes:
        encoder.check(_parse_exactly(text))
        return text

    return check if is_json else lambda text: encoder.encode(_parse_exactly(text))


# Editing


def build_edit_check(schema: Schema) -> Callable[[Record], str | None]:
    """Return a function that tells what an edit would lose, because a value's JSON form does not show it."""
    read = _encoding(_build_reader, schema, _build_loss_finder)

    def check(record: Record) -> str | None:
        with suppress(ValueUndecodable):  # An edit is the way to replace a malformed value.
            result = _decoding(read, record)
            is_pair = isinstance(result, dict)
            loss: str | None = (result["key"] or result["value"]) if is_pair else result
            return loss
        return None

    return check


def _build_loss_finder(schema: Schema) -> Callable[[bytes], str | None]:
    if schema.type is SchemaType.PROTOBUF_NATIVE:
        return partial(_find_unknown_fields, load_protobuf(schema))
    if schema.type is not SchemaType.AVRO:
        return lambda _: None

    from scalable.wire.schemas.avro.decoding import build_choice_reader
    from scalable.wire.schemas.avro.definitions import Definition

    definition = Definition(schema.data.decode())
    if not definition.has_choices:
        return lambda _: None

    decode = _build_decoder(schema)
    encode = _build_encoder(schema)
    read_choices = build_choice_reader(definition)

    def find(value: bytes) -> str | None:
        copy = encode(_JSON.encode(decode(value)).encode())
        is_same = copy == value or read_choices(copy) == read_choices(value)
        return None if is_same else "the original's branch of a union"

    return find


def _find_unknown_fields(root: Any, value: bytes) -> str | None:
    from scalable.wire.schemas.protobuf import has_unknown_fields

    return "fields of the original that its schema lacks" if has_unknown_fields(root, value) else None
