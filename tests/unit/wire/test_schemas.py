"""Decode values by their schema."""

import json

import pytest
from google.protobuf import api_pb2
from hypothesis import given
from hypothesis import strategies as st

from scalable.domain.errors import ValueUndecodable
from scalable.domain.schemas import Schema, SchemaType
from scalable.wire.schemas import build_decoder, to_json
from tests.support.schemas import ORDER, encode_avro, protobuf_definition, record

PEARS = {"item": "pear", "count": 3, "note": "ripe"}


def avro_schema(definition: object) -> Schema:
    return Schema(SchemaType.AVRO, json.dumps(definition).encode())


@pytest.mark.parametrize(
    ("schema", "value", "expected"),
    [
        (Schema(SchemaType.AVRO, ORDER.encode()), encode_avro(ORDER, PEARS), PEARS),
        (Schema(SchemaType.JSON, ORDER.encode()), json.dumps(PEARS).encode(), PEARS),
        (
            Schema(SchemaType.PROTOBUF_NATIVE, protobuf_definition().encode()),
            api_pb2.Api(name="shop", methods=[api_pb2.Method(request_streaming=True)]).SerializeToString(),
            {"name": "shop", "methods": [{"request_streaming": True}]},
        ),
        (Schema(SchemaType.STRING), "päron".encode(), "päron"),
        (Schema(SchemaType.INT32), b"\xff\xff\xff\xfe", -2),
        (Schema(SchemaType.DOUBLE), b"\x3f\xf8\0\0\0\0\0\0", 1.5),
        (
            avro_schema(record("Link", next=["null", "Link"])),
            b"\x02\x02\x00",
            {"next": {"next": {"next": None}}},
        ),
    ],
    ids=["avro", "json", "protobuf", "string", "int32", "double", "recursive"],
)
def test_value_is_decoded(schema: Schema, value: bytes, expected: object) -> None:
    assert build_decoder(schema)(value) == expected


def test_avro_collections_can_have_several_blocks() -> None:
    colours = {"type": "array", "items": {"type": "enum", "name": "Colour", "symbols": ["red", "blue"]}}
    decode = build_decoder(avro_schema({"type": "map", "values": colours}))
    assert decode(b"\x02\x02a" + b"\x03\x04\x02\x00" + b"\x02\x02" + b"\0\0") == {
        "a": ["blue", "red", "blue"]
    }


@pytest.mark.parametrize(("value", "text"), [(b"\x02\x00", '"0.00000000"'), (b"\x02\xff", '"-0.00000001"')])
def test_decimal_is_written_without_an_exponent(value: bytes, text: str) -> None:
    schema = avro_schema({"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 8})
    assert to_json(build_decoder(schema)(value), max_bytes=100) == text


def nested_nulls(depth: int) -> object:
    if not depth:
        return record("Level0", empty="null")
    return record(f"Level{depth}", left=nested_nulls(depth - 1), right=f"Level{depth - 1}")


@pytest.mark.parametrize(
    ("schema", "value", "problem"),
    [
        (avro_schema({"type": "array", "items": "null"}), b"\x80\x89\x7a\x00", "too many objects"),
        (avro_schema(nested_nulls(60)), b"", "expands to more than"),
        (avro_schema(record("Link", next=["null", "Link"])), b"\x02" * 60_000, "recursion"),
        (
            avro_schema({"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2}),
            encode_avro('"bytes"', b"\x01" * 60_000),
            "decimal",
        ),
        (Schema(SchemaType.AVRO, ORDER.encode()), encode_avro(ORDER, PEARS) + b"\0", "longer"),
        (Schema(SchemaType.PROTOBUF_NATIVE, b"{}"), b"", "fileDescriptorSet"),
        (Schema(SchemaType.KEY_VALUE), b"", "not supported"),
    ],
    ids=["nulls", "doubling", "deep", "decimal", "trailing", "no-files", "unsupported"],
)
def test_hostile_input_is_refused(schema: Schema, value: bytes, problem: str) -> None:
    with pytest.raises(ValueUndecodable, match=problem):
        build_decoder(schema)(value)


@given(st.binary(max_size=40))
def test_any_bytes_give_a_record_or_a_named_error(value: bytes) -> None:
    try:
        decoded = build_decoder(Schema(SchemaType.AVRO, ORDER.encode()))(value)
    except ValueUndecodable:
        return
    assert decoded.keys() == PEARS.keys()
