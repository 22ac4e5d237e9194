"""If the server accepts a schema change, a typed consumer reads each value with the same meaning."""

import io
import json
from datetime import UTC, date, datetime, time
from decimal import Decimal
from itertools import count
from random import Random
from typing import Any
from uuid import UUID

import fastavro
import pytest
from google.protobuf import descriptor_pool, message_factory
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from hypothesis import HealthCheck, assume, given, note, settings
from hypothesis import strategies as st

from scalable.client import Serializer
from scalable.domain.schemas import Schema, SchemaType, SchemaVersion, Strategy
from scalable.services.schemas.comparison import SchemaComparer
from tests.support.schemas import decimal, logical, record

STRATEGIES = st.sampled_from([Strategy.BACKWARD, Strategy.FORWARD, Strategy.FULL])


def find_problem(old: Schema, new: Schema, strategy: Strategy, *, strict: bool = True) -> str | None:
    return SchemaComparer(lambda: [SchemaVersion(0, old, 0)])(new, strategy, strict=strict)


def list_promises(old: Any, new: Any, strategy: Strategy) -> list[tuple[Any, Any]]:
    """Return pairs of a writer and a reader."""
    return [(old, new)] * strategy.is_backward + [(new, old)] * strategy.is_forward


def assert_only_strict_check_refuses(old: Schema, new: Schema, problem: str | None) -> None:
    assert find_problem(old, new, Strategy.BACKWARD, strict=False) is None
    found = find_problem(old, new, Strategy.BACKWARD)
    assert problem in str(found) if problem else found is None


# Avro

MOMENT = datetime(2024, 2, 29, 1, 2, 3, 4_000, UTC)
FAMILIES: list[list[tuple[Any, list[Any]]]] = [
    [
        ("int", [0, -(2**31)]),
        ("long", [1, 2**63 - 1]),
        ("float", [1.5]),
        ("double", [0.1]),
        (logical("int", "date"), [MOMENT.date()]),
        (logical("int", "time-millis"), [time(1, 2)]),
        (logical("long", "timestamp-millis"), [MOMENT]),
        (logical("long", "timestamp-micros"), [MOMENT.replace(microsecond=1)]),
    ],
    [
        ("string", ["", "päron"]),
        ("bytes", [b"text"]),
        (logical("string", "uuid"), [UUID(int=7)]),
        (decimal(4, 2), [Decimal("-12.34")]),
        (decimal(8, 2), [Decimal("123456.78")]),
        (decimal(8, 4), [Decimal("1.2345")]),
    ],
    [("null", [None]), ("boolean", [True])],
]
"""Types that could be mistaken for each other, and values of each."""
ADDED = {"name": "added", "type": [logical("int", "date"), "null"], "default": 1}


def avro(definition: object) -> Schema:
    return Schema(SchemaType.AVRO, json.dumps(definition).encode())


def kind_of(node: Any) -> Any:
    return node if isinstance(node, str) else node["type"]


def name_of(node: Any) -> Any:
    return node if isinstance(node, str) else node.get("name", node["type"])


class Changes:
    """Generates two versions of a type."""

    def __init__(self, random: Random) -> None:
        self._random, self._numbers = random, count()

    def _sometimes(self) -> bool:
        return self._random.randrange(5) == 4

    def any_type(self, depth: int) -> list[Any]:
        pairs = [self._branch(depth) for _ in range(self._random.randint(1, 3))]
        return [self._union(list(each)) for each in zip(*pairs, strict=True)]

    def _union(self, branches: list[Any]) -> Any:
        branches = list({name_of(each): each for each in branches}.values())
        self._random.shuffle(branches)
        if len(branches) > 1 and self._sometimes():
            branches.pop()
        return branches if len(branches) > 1 or self._sometimes() else branches[0]

    def _branch(self, depth: int) -> list[Any]:
        name = f"T{next(self._numbers)}"
        match self._random.randrange(8 if depth else 4):
            case 3:
                return [
                    {"type": "enum", "name": name, "symbols": [*self._random.choice(["xy", "yx", "zxy"])]}
                    for _ in range(2)
                ]
            case 4:
                return [{"type": "array", "items": each} for each in self.any_type(depth - 1)]
            case 5:
                return [{"type": "map", "values": each} for each in self.any_type(depth - 1)]
            case 6 | 7:
                return [self._record(name, each) for each in self.any_type(depth - 1)]
            case family:
                old, new = (self._random.choice(FAMILIES[family])[0] for _ in range(2))
                return [old, self._random.choice([old, new])]

    def _record(self, name: str, node: Any) -> Any:
        made = record(name + "Renamed" * self._sometimes(), x=node)
        recursive = {"name": "next", "type": ["null", made["name"]], "default": None}
        made["fields"] += self._random.sample([ADDED, recursive], self._random.randint(0, 2))
        self._random.shuffle(made["fields"])
        return made


def make_value(node: Any, random: Random) -> Any:
    """Return a value in fastavro's notation, which has the name of each branch."""
    match node:
        case list():
            return name_of(branch := random.choice(node)), make_value(branch, random)
        case {"items": items}:
            return [make_value(items, random) for _ in range(2)]
        case {"values": values}:
            return {"key": make_value(values, random)}
        case {"symbols": symbols}:
            return random.choice(symbols)
        case {"fields": fields}:
            value = {
                each["name"]: make_value(each["type"], random) for each in fields if each["name"] != "next"
            }
            return value | ({"next": (node["name"], value)} if len(value) < len(fields) else {})
    return random.choice(next(values for family in FAMILIES for each, values in family if each == node))


def assert_same_meaning(sent: Any, read: Any, written: Any, expected: Any) -> None:
    sources, targets = (each if isinstance(each, list) else [each] for each in (written, expected))
    name, sent = sent if isinstance(sent, tuple) else (name_of(written), sent)
    source = next(each for each in sources if name_of(each) == name)
    alike = [each for each in targets if kind_of(each) == kind_of(source)]
    match source:
        case {"items": items}:
            for one, other in zip(sent, read, strict=True):
                assert_same_meaning(one, other, items, alike[0]["items"])
        case {"values": values}:
            assert_same_meaning(sent["key"], read["key"], values, alike[0]["values"])
        case {"fields": _}:
            if len(alike) > 1 or sum(kind_of(each) == "record" for each in sources) > 1:
                assert name == (read.name if len(alike) > 1 else alike[0]["name"])
                alike = [each for each in alike if each["name"] == name]
            assert_same_record(sent, read, source, alike[0])
        case _ if source in targets:
            assert repr(read) == repr(sent)
        case "int" | "long":
            assert read == (sent if "long" in targets else float(sent))
        case "string" | "bytes" | {"logicalType": "uuid"}:
            text = sent.decode() if isinstance(sent, bytes) else str(sent)
            assert read == (text if "string" in targets else text.encode())
        case _:
            assert read == sent


def assert_same_record(sent: Any, read: Any, source: Any, target: Any) -> None:
    written, expected = ({each["name"]: each["type"] for each in node["fields"]} for node in (source, target))
    assert list(read) == list(expected)
    for name in expected:
        if name not in sent:
            assert read[name] == {"added": date(1970, 1, 2), "next": None}[name]
        elif name == "next":
            assert_same_record(sent[name][1], read[name], source, target)
        else:
            assert_same_meaning(sent[name], read[name], written[name], expected[name])


@pytest.mark.slow
@settings(max_examples=300)
@given(st.randoms(use_true_random=True), STRATEGIES)
def test_accepted_avro_change_keeps_the_meaning(random: Random, strategy: Strategy) -> None:
    pairs = (Changes(random).any_type(depth=2) for _ in range(1_000))
    old, new = next((a, b) for a, b in pairs if a != b and not find_problem(avro(a), avro(b), strategy))
    for written, expected in list_promises(old, new, strategy):
        note(f"{written} is read as {expected}")
        consumer: Any = Serializer.avro(json.dumps(expected))
        decode = consumer.resolve(avro(written))
        for _ in range(5):
            fastavro.schemaless_writer(target := io.BytesIO(), written, sent := make_value(written, random))
            assert_same_meaning(sent, decode(target.getvalue()), written, expected)


@pytest.mark.filterwarnings("ignore::avro.errors.IgnoredLogicalType")
@pytest.mark.parametrize(
    ("old", "new", "problem"),
    [
        (logical("string", "uuid"), "string", None),
        ("string", logical("string", "uuid"), "written as string, but read as uuid"),
        ("string", logical("string", "custom"), None),
        (logical("long", "timestamp-nanos"), "long", "timestamp-nanos"),
        (decimal(4, 2), decimal(8, 2), None),
        (decimal(8, 2), decimal(4, 2), "decimal(8, 2)"),
        (decimal(4, 2), decimal(8, 4), "decimal(8, 4)"),
        ([record("A"), record("B")], [record("A"), record("C")], "written as B"),
        ([record("A"), record("B")], [record("A"), record("C") | {"aliases": ["B"]}], None),
        (
            record("A", x="int"),
            record("B") | {"fields": [{"name": "y", "type": "int", "aliases": ["x"]}]},
            None,
        ),
        (*({"type": "enum", "name": "E", "symbols": each} for each in (["a-b"], ["a-b", "c"])), None),
    ],
)
def test_avro_change_is_judged_by_its_values(old: object, new: object, problem: str | None) -> None:
    assert_only_strict_check_refuses(avro(old), avro(new), problem)


# Protobuf

PROTOBUF_VALUES: dict[str, Any] = {
    **dict.fromkeys(["int32", "int64", "uint64", "sint32", "sint64", "fixed32", "sfixed32", "fixed64"], 77),
    **dict.fromkeys(["float", "double"], 1.5),
    **dict.fromkeys(["string", "bytes"], b"text"),
}
"""Each fits all types of its encoding, so Protobuf's own lossy rules do not apply."""


def field(
    name: str, number: int, kind: str = "int32", label: str = "optional", **other: Any
) -> dict[str, Any]:
    return {
        "name": name,
        "number": number,
        "type": f"TYPE_{kind.upper()}",
        "label": f"LABEL_{label.upper()}",
        **other,
    }


def protobuf(*fields: Any, symbols: str = "XY") -> Any:
    """Return the serializer of a recursive `Order`, whose `line` is an imported message with these fields."""
    imported = FileDescriptorProto(name="line.proto")
    values: Any = [{"name": name, "number": number} for number, name in enumerate(symbols)]
    imported.enum_type.add(name="Kind", value=values)
    line = imported.message_type.add(name="Line", field=fields)
    if any("oneof_index" in each for each in fields):
        line.oneof_decl.add(name="choice")
    root = FileDescriptorProto(name="order.proto", dependency=[imported.name])
    order = root.message_type.add(name="Order")
    order.field.add(name="line", number=1, type_name=".Line")
    order.field.add(name="next", number=2, type_name=".Order")
    pool = descriptor_pool.DescriptorPool()
    return Serializer.protobuf(message_factory.GetMessages([imported, root], pool=pool)["Order"])


def list_values(line: Any, name: str) -> list[Any]:
    value = getattr(line, name)
    values = value if line.DESCRIPTOR.fields_by_name[name].is_repeated else [value]
    return [each.encode() if isinstance(each, str) else each for each in values]


@st.composite
def protobuf_changes(draw: st.DrawFn) -> tuple[Any, Any]:
    parts: dict[str, st.SearchStrategy[Any]] = {
        "kind": st.sampled_from(list(PROTOBUF_VALUES)),
        "label": st.sampled_from(["optional", "repeated", "required"]),
        "number": st.integers(2, 3),
        "name": st.sampled_from("bc"),
    }
    old = draw(st.fixed_dictionaries(parts))
    new = old | draw(st.fixed_dictionaries({}, optional=parts))
    return field(**old), field(**new)


@pytest.mark.slow
@settings(max_examples=200, suppress_health_check=list(HealthCheck))
@given(protobuf_changes(), STRATEGIES)
def test_accepted_protobuf_change_keeps_the_meaning(change: tuple[Any, Any], strategy: Strategy) -> None:
    old, new = change
    assume(not find_problem(protobuf(old).schema, protobuf(new).schema, strategy))
    for written, expected in list_promises(old, new, strategy):
        producer, value = protobuf(written), PROTOBUF_VALUES[written["type"].removeprefix("TYPE_").lower()]
        line = {written["name"]: [value] * 2 if written["label"] == "LABEL_REPEATED" else value}
        sent = type(producer.decode(b""))(line=line)
        read = protobuf(expected).resolve(producer.schema)(producer.encode(sent))
        assert read.IsInitialized()
        if written["name"] == expected["name"] or written["number"] == expected["number"]:
            assert list_values(read.line, expected["name"]) == list_values(sent.line, written["name"])


KIND = field("a", 1, "enum", type_name=".Kind")
ONEOF = field("a", 1, oneof_index=0), field("b", 2, oneof_index=0)


@pytest.mark.parametrize(
    ("old", "new", "problem"),
    [
        (protobuf(field("a", 1)), protobuf(field("renamed", 1, "int64"), field("b", 2)), None),
        (protobuf(field("a", 1)), protobuf(field("a", 1, "double")), "Line.a is written as int32"),
        (protobuf(field("a", 1)), protobuf(field("a", 2)), "read as number 2"),
        (protobuf(KIND), protobuf(KIND, symbols="XYZ"), None),
        (protobuf(KIND), protobuf(KIND, symbols="XZY"), "another number for Y"),
        (protobuf(*ONEOF), protobuf(*ONEOF, field("c", 3, oneof_index=0)), None),
        (protobuf(field("a", 1), field("b", 2)), protobuf(*ONEOF), "Line.choice"),
    ],
)
def test_protobuf_change_is_judged_by_its_fields(old: Any, new: Any, problem: str | None) -> None:
    assert_only_strict_check_refuses(old.schema, new.schema, problem)
