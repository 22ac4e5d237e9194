"""Any Avro or Protobuf definition and value gives a result or a named error, within a fixed budget.

The code runs in a `LimitedProcess`, so a hang, a crash or too much memory fails the example instead of the
test run. Set FUZZ_EXAMPLES and HYPOTHESIS_PROFILE=random to search for longer.
"""

import base64
import json
import os
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from google.protobuf import any_pb2
from google.protobuf.descriptor_pb2 import FileDescriptorSet
from hypothesis import example, given, settings
from hypothesis import strategies as st

from scalable.domain.schemas import Schema, SchemaType
from scalable.utils.limited_process import LimitedProcess
from tests.support.fuzzing import build_target
from tests.support.schemas import record

EXAMPLES = int(os.environ.get("FUZZ_EXAMPLES", "100"))
pytestmark = [pytest.mark.slow, pytest.mark.timeout(EXAMPLES + 100)]
Target = Callable[[Schema, list[bytes]], list[str | None]]


@pytest.fixture(scope="module")
def decode() -> Iterator[Target]:
    with LimitedProcess(build_target, lambda: None) as process:
        yield process.call


def varint(number: int) -> bytes:
    return bytes([number]) if number < 0x80 else bytes([number & 0x7F | 0x80]) + varint(number >> 7)


NUMBERS = st.sampled_from([0, 1, 2, 3, 4, 8, 2**31, 2**56 - 2, 2**64 - 1, 2**69])
REPEATS = st.sampled_from([1, 1, 1, 2, 8, 2_000])

# Avro

NAMES = st.sampled_from(["A", "B", "C", "n.A", "n.B", "null", "array"])
PRIMITIVES = st.sampled_from(["null", "boolean", "int", "long", "float", "double", "bytes", "string"])
ATTRIBUTES: dict[str, st.SearchStrategy[Any]] = {
    "namespace": st.sampled_from(["", "n", None]),
    "logicalType": st.sampled_from(["decimal", "date", "uuid", "timestamp-micros", "time-millis", []]),
    "precision": NUMBERS,
    "scale": NUMBERS,
    "__fastavro_parsed": st.just(True),
}


def avro_type(kind: str, **parts: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    return st.fixed_dictionaries({"type": st.just(kind), **parts}, optional=ATTRIBUTES)


def avro_containers(types: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    field = st.fixed_dictionaries(
        {"name": st.sampled_from("abcd"), "type": types}, optional={"default": st.none() | NUMBERS | NAMES}
    )
    return st.one_of(
        avro_type("record", name=NAMES, fields=st.lists(field, max_size=4)),
        avro_type("array", items=types),
        avro_type("map", values=types),
        st.lists(types, max_size=3),
    )


AVRO_TYPES = st.recursive(
    st.one_of(
        PRIMITIVES,
        PRIMITIVES.flatmap(avro_type),
        NAMES,
        avro_type("fixed", name=NAMES, size=NUMBERS | st.sampled_from([-1, 0.5, "1"])),
        avro_type("enum", name=NAMES, symbols=st.lists(st.sampled_from("xyz"), unique=True)),
    ),
    avro_containers,
    max_leaves=8,
)
AVRO_VALUES = st.lists(
    st.builds(bytes.__mul__, NUMBERS.map(varint) | st.binary(max_size=4), REPEATS), max_size=6
).map(b"".join)
NULLS = {"type": "array", "items": "null"}
HIDDEN_COUNT = varint(2**56 - 2) + b"\0"
"""Either eight bytes and an empty array, or an array without end."""


def fixed(name: str, size: int, **attributes: str) -> dict[str, Any]:
    return {"type": "fixed", "name": name, "size": size, **attributes}


@settings(max_examples=EXAMPLES)
@given(AVRO_TYPES, st.lists(AVRO_VALUES, min_size=1, max_size=5))
@example(record("A", a=fixed("null", 8), b="null", c=NULLS), [bytes(8) + HIDDEN_COUNT])
@example(
    {**record("A", a="null", b=NULLS), "__fastavro_parsed": 1, "__named_schemas": {"null": fixed("B", 8)}},
    [HIDDEN_COUNT],
)
@example(
    [
        fixed("n.B", 8),
        {"type": "array", "items": record("n.A", a=fixed("B", 0, namespace=""), b="n.B", c=NULLS)},
    ],
    [b"\2\2" + HIDDEN_COUNT + b"\0"],
)
@example(record("n" * 100_000 + ".A", a=["A"] * 4_000), [b""])
@example(  # Guessing each branch from its fields would take exponential time.
    record("N", next=["null", record("A", n="N", a="int"), record("B", n="N", b="int")]),
    [b"\4" * 50 + bytes(51)],
)
def test_avro_stays_within_the_budget(decode: Target, definition: object, values: list[bytes]) -> None:
    assert "" not in decode(Schema(SchemaType.AVRO, json.dumps(definition).encode()), values)


# Protobuf

LONG_NAME = "n" * 50_000
CHILDREN = {"type_name": ".Node", "label": "LABEL_REPEATED"}
ANY = {"type_name": ".google.protobuf.Any"}


def protobuf(*fields: dict[str, Any], damage: bytes = b"") -> Schema:
    """Return the type `Node`, whose fields count from 1."""
    files = FileDescriptorSet()
    any_pb2.DESCRIPTOR.CopyToProto(files.file.add())
    file = files.file.add(name="node.proto", dependency=[any_pb2.DESCRIPTOR.name])
    file.enum_type.add(name="Kind").value.add(name=LONG_NAME, number=0)
    node = file.message_type.add(name="Node")
    entry = node.nested_type.add(name="Entry", options={"map_entry": True})
    entry.field.add(name="key", number=1, type="TYPE_INT32")
    entry.field.add(name="value", number=2, type_name=".Node")
    for number, field in enumerate(fields, start=1):
        node.field.add(**{"name": f"f{number}", "number": number, **field})
    encoded = base64.b64encode(files.SerializeToString() + damage).decode()
    definition = {"fileDescriptorSet": encoded, "rootMessageTypeName": "Node"}
    return Schema(SchemaType.PROTOBUF_NATIVE, json.dumps(definition).encode())


def nest(number: int, content: bytes) -> bytes:
    return varint(number << 3 | 2) + varint(len(content)) + content


def pack(content: bytes) -> bytes:
    return nest(1, b"/Node") + nest(2, content)


FIELD_NUMBERS = st.integers(1, 3)
PROTOBUF_VALUES = st.recursive(
    st.binary(max_size=4)
    | st.builds(lambda tag, value: varint(tag << 3) + varint(value), FIELD_NUMBERS, NUMBERS),
    lambda values: st.one_of(
        st.builds(nest, FIELD_NUMBERS, values | values.map(pack)),
        st.builds(
            lambda tag, value: varint(tag << 3 | 3) + value + varint(tag << 3 | 4), FIELD_NUMBERS, values
        ),
        st.builds(bytes.__add__, values, values),
        st.builds(lambda value, count: (value * count)[:20_000], values, REPEATS),
    ),
    max_leaves=6,
)
PROTOBUF_FIELDS = st.builds(
    lambda kind, attributes: kind | attributes,
    st.sampled_from(
        [
            CHILDREN,
            ANY,
            {"type_name": ".Kind"},
            CHILDREN | {"type": "TYPE_GROUP"},
            CHILDREN | {"type_name": ".Node.Entry"},
        ]
    )
    | st.fixed_dictionaries({"type": st.integers(1, 18)}),
    st.sampled_from(
        [{}, {"label": 2}, {"label": 3}, {"name": LONG_NAME}, {"default_value": "1"}, {"number": 1}]
    ),
)


@settings(max_examples=EXAMPLES)
@given(
    st.lists(PROTOBUF_FIELDS, min_size=1, max_size=3),
    st.just(b"") | PROTOBUF_VALUES,
    st.lists(PROTOBUF_VALUES, min_size=1, max_size=5),
)
def test_protobuf_stays_within_the_budget(
    decode: Target, fields: list[dict[str, Any]], damage: bytes, values: list[bytes]
) -> None:
    assert "" not in decode(protobuf(*fields, damage=damage), values)


WIDE = [{"type": "TYPE_STRING"}] * 3_000


@pytest.mark.parametrize(
    ("fields", "build"),
    [
        ([CHILDREN | {"name": LONG_NAME}], lambda count: nest(1, nest(1, b"")) * count),
        ([CHILDREN | {"type_name": ".Kind"}], lambda count: nest(1, bytes(count))),
        ([CHILDREN, *WIDE], lambda count: nest(1, b"") * count),
        ([CHILDREN | {"type": "TYPE_GROUP"}, *WIDE], lambda count: b"\x0b\x0c" * count),
        ([CHILDREN | {"type_name": ".Node.Entry"}, *WIDE], lambda count: nest(1, b"") * count),
        ([CHILDREN, ANY, *WIDE], lambda count: nest(2, pack(nest(1, b"") * count))),
        ([CHILDREN, CHILDREN | {"name": LONG_NAME}], lambda count: nest(1, b"") * count),
    ],
    ids=["field name", "enum symbol", "wide message", "group", "map", "any", "omitted field"],
)
def test_protobuf_value_that_expands_too_far_is_refused(
    decode: Target, fields: list[dict[str, Any]], build: Callable[[int], bytes]
) -> None:
    assert decode(protobuf(*fields), [build(3), build(10_000)]) == [
        None,
        "the value expands to too much memory",
    ]
