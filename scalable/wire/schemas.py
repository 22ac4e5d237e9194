"""Decode message values by their schema.

Avro and Protobuf need the `schemas` extra. Any producer can write a schema and a value, so a small input must
not cause much work.
"""

from __future__ import annotations

import base64
import io
import json
import struct
from collections.abc import Callable
from decimal import Decimal
from functools import partial
from typing import Any

import msgspec

from scalable.domain.errors import ValueUndecodable
from scalable.domain.schemas import Schema, SchemaType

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
}


def build_decoder(schema: Schema) -> Decode:
    """Return a function that converts a value to Python objects. Both raise ValueUndecodable."""
    return partial(_attempt, _attempt(_build, schema))


def _to_builtin(value: object) -> object:
    return f"{value:f}" if isinstance(value, Decimal) else msgspec.to_builtins(value)


_JSON = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"), default=_to_builtin)


def to_json(decoded: object, *, max_bytes: int) -> str:
    """Return a decoded value as JSON text, with bytes in Base64. Raises ValueUndecodable."""

    def encode(value: object) -> str:
        text = io.BytesIO()
        # Every record repeats its field names, so the text can be far larger than the value.
        for chunk in _JSON.iterencode(value):
            text.write(chunk.encode())  # This rejects half of a surrogate pair.
            if text.tell() > max_bytes:
                raise ValueError(f"its JSON form is larger than {max_bytes} bytes")
        return text.getvalue().decode()

    return str(_attempt(encode, decoded))


def _attempt(function: Callable[[Any], Any], argument: object) -> Any:
    try:
        return function(argument)
    except ImportError as error:
        raise ValueUndecodable(problem="install the client's `schemas` extra") from error
    except Exception as error:  # The libraries raise many built-in errors for malformed input.
        raise ValueUndecodable(problem=str(error)[:MAX_PROBLEM_CHARACTERS] or type(error).__name__) from error


def _build(schema: Schema) -> Decode:
    match schema.type:
        case SchemaType.STRING:
            return bytes.decode
        case SchemaType.JSON:
            return json.loads
        case SchemaType.AVRO:
            from scalable.wire.avro import build_avro_decoder

            return build_avro_decoder(schema.data.decode())
        case SchemaType.PROTOBUF_NATIVE:
            return _build_protobuf_decoder(json.loads(schema.data))
        case kind if kind in _NUMBER_FORMATS:
            return lambda value: struct.unpack(_NUMBER_FORMATS[kind], value)[0]
    raise ValueError(f"values of type {schema.type.name} are not supported")


def _build_protobuf_decoder(definition: dict[str, str]) -> Decode:
    """The definition names a message type, and has its files as a FileDescriptorSet in Base64."""
    from google.protobuf import descriptor_pb2, descriptor_pool, json_format, message_factory

    files = descriptor_pb2.FileDescriptorSet.FromString(base64.b64decode(definition["fileDescriptorSet"]))
    # `GetMessages` adds each file after its imports. A new pool keeps the schemas of topics apart.
    pool = descriptor_pool.DescriptorPool()
    message_factory.GetMessages(files.file, pool=pool)
    root = message_factory.GetMessageClass(pool.FindMessageTypeByName(definition["rootMessageTypeName"]))
    return lambda value: json_format.MessageToDict(
        root.FromString(value), preserving_proto_field_name=True, descriptor_pool=pool
    )
