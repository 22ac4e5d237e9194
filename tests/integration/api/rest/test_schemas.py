"""The schema versions of a topic."""

import base64
import json
from typing import Any

import pytest
from google.protobuf import struct_pb2
from google.protobuf.descriptor_pb2 import DescriptorProto, FileDescriptorProto, FileDescriptorSet

from scalable.domain import schemas
from scalable.domain.names import TopicName
from scalable.services.schemas.registry import admit_consumer, register_replicated_schema
from tests.support.rest.client import NAMESPACE, Rest
from tests.support.schemas import ORDER, PRICED_ORDER, encode_avro, logical, record

TOPIC = f"{NAMESPACE}/orders"
SCHEMAS = "/admin/v2/schemas/public/default/orders"
SCHEMA = f"{SCHEMAS}/schema"


@pytest.fixture(autouse=True)
def topic(rest: Rest) -> None:
    assert rest.call("PUT", TOPIC).status_code == 204


def avro(definition: str) -> dict[str, Any]:
    return {"type": "AVRO", "schema": definition, "properties": {"owner": "shop"}}


def register(rest: Rest, body: object, path: str = SCHEMA) -> Any:
    response = rest.call("POST", path, body)
    assert response.status_code == 200, response.content
    return response.json()["version"]["version"]


def set_strategy(rest: Rest, strategy: str, scope: str = TOPIC) -> None:
    assert rest.call("PUT", f"{scope}/schemaCompatibilityStrategy", strategy).status_code == 204


def with_fields(names: str) -> dict[str, Any]:
    """Return a record with a name of its own, and a required field for each letter."""
    return avro(json.dumps(record(names, **dict.fromkeys(names, "int"))))


@pytest.mark.parametrize(
    ("strategy", "accepted"),
    [
        ("ALWAYS_COMPATIBLE", "a b ba abc abd"),
        ("ALWAYS_INCOMPATIBLE", ""),
        ("BACKWARD", "a b ba"),
        ("BACKWARD_TRANSITIVE", "a"),
        ("FORWARD", "ba abc abd"),
        ("FORWARD_TRANSITIVE", "abc"),
        ("FULL", "ba"),
        ("FULL_TRANSITIVE", ""),
        ("UNDEFINED", "ba"),
    ],
)
def test_strategy_decides_which_fields_may_change(rest: Rest, strategy: str, accepted: str) -> None:
    set_strategy(rest, "ALWAYS_COMPATIBLE")
    register(rest, with_fields("ac"))
    register(rest, with_fields("ab"))
    set_strategy(rest, strategy)

    assert accepted.split() == [
        names
        for names in ("a", "b", "ba", "abc", "abd")
        if rest.call("POST", f"{SCHEMAS}/compatibility", with_fields(names)).json()["compatibility"]
    ]
    reformatted = json.dumps(json.loads(with_fields("ac")["schema"]), indent=1)
    assert register(rest, {"type": "AVRO", "schema": reformatted}) == 0


def test_topic_inherits_its_strategy(rest: Rest) -> None:
    path = f"{TOPIC}/schemaCompatibilityStrategy"
    set_strategy(rest, "FORWARD", "/admin/v2/namespaces/public/default")
    assert (rest.json(path), rest.json(f"{path}?applied=true")) == ("UNDEFINED", "FORWARD")
    set_strategy(rest, "BACKWARD")
    assert rest.json(f"{path}?applied=true") == "BACKWARD"


def test_branch_of_a_union_is_compared_with_its_namesake(rest: Rest) -> None:
    register(rest, avro(json.dumps([record("Ping"), record("Order", count="int")])))
    changed = avro(json.dumps([record("Ping"), record("Order", count="string")]))
    assert rest.error("POST", SCHEMA, changed) == (409, "schema_incompatible")


def test_stricter_rules_apply_only_to_registering_a_new_version(rest: Rest) -> None:
    old, new = (
        json.dumps(record("E", at=logical("long", f"timestamp-{each}"))) for each in ("millis", "micros")
    )
    name, schema = (
        TopicName.parse("topic://public/default/orders"),
        schemas.Schema(schemas.SchemaType.AVRO, new.encode()),
    )
    body = {"type": "AVRO", "schema": new}
    register(rest, avro(old))

    assert "E.at is written as timestamp-millis" in rest.call("POST", SCHEMA, body).json()["reason"]
    assert rest.call("POST", f"{SCHEMAS}/compatibility", body).json()["compatibility"] is False

    admit_consumer(topic=name, schema=schema, role="test", may_register=False)
    register_replicated_schema(topic=name, schema=schema, role="test")
    assert [register(rest, avro(each)) for each in (old, new)] == [0, 1]


@pytest.mark.nightly
def test_costly_comparison_is_refused(rest: Rest) -> None:
    def union(name: str) -> dict[str, Any]:
        return avro(json.dumps([{"type": "fixed", "name": f"{name}{n}", "size": 1} for n in range(5_000)]))

    register(rest, union("a"))
    response = rest.call("POST", SCHEMA, union("b"))
    assert (response.status_code, "memory" in response.json()["reason"].lower()) == (409, True)


def test_equal_schema_keeps_its_version(rest: Rest) -> None:
    set_strategy(rest, "ALWAYS_COMPATIBLE")
    assert [register(rest, avro(each)) for each in (ORDER, PRICED_ORDER, ORDER)] == [0, 1, 0]

    latest = rest.json(SCHEMA)
    assert (latest["version"], latest["type"], latest["data"]) == (1, "AVRO", PRICED_ORDER)
    assert latest["properties"] == {"owner": "shop"}
    assert rest.json(f"{SCHEMAS}/schemas")["getSchemaResponses"] == [rest.json(f"{SCHEMA}/0"), latest]
    assert rest.call("POST", f"{SCHEMAS}/version", avro(ORDER)).json() == {"version": 0}


def test_missing_schema_is_not_found(rest: Rest) -> None:
    for path in (SCHEMA, f"{SCHEMA}/0", f"{SCHEMA}/{2**63 - 1}"):
        assert rest.error("GET", path) == (404, "schema_not_found")
    assert rest.error("DELETE", SCHEMA) == (404, "schema_not_found")
    assert rest.error("POST", f"{SCHEMAS}/version", avro(ORDER)) == (404, "schema_not_found")


def test_type_changes_only_after_a_deletion_that_keeps_old_versions_readable(rest: Rest) -> None:
    text = {"type": "STRING"}
    register(rest, avro(ORDER))
    assert rest.error("POST", SCHEMA, text) == (409, "schema_incompatible")
    assert rest.call("POST", f"{SCHEMAS}/compatibility", text).json()["compatibility"] is False

    assert rest.call("DELETE", f"{SCHEMA}?force=false").json() == {"version": 0}

    assert rest.json(f"{SCHEMAS}/schemas")["getSchemaResponses"] == []
    assert rest.call("POST", f"{SCHEMAS}/compatibility", text).json()["compatibility"] is True
    assert register(rest, text) == 1
    assert rest.json(f"{SCHEMA}/0")["data"] == ORDER


def test_recreated_topic_has_no_schema(rest: Rest) -> None:
    register(rest, avro(ORDER))
    assert rest.call("DELETE", TOPIC).status_code == 204
    assert rest.call("PUT", TOPIC).status_code == 204
    assert rest.error("GET", f"{SCHEMA}/0") == (404, "schema_not_found")


@pytest.mark.parametrize(
    "body",
    [
        {"type": "XML"},
        {"type": "KEY_VALUE"},
        avro("not JSON"),
        avro(f'"{"x" * schemas.MAX_SCHEMA_BYTES}"'),
        {"type": "STRING", "properties": {"a": "\0"}},
    ],
    ids=["type", "binary", "malformed", "large", "nul"],
)
def test_invalid_schema_is_refused(rest: Rest, body: object) -> None:
    assert rest.error("POST", SCHEMA, body) == (422, "schema_invalid")


@pytest.mark.parametrize(
    ("limit", "value", "other_topic_has_room"),
    [("MAX_VERSIONS", 1, True), ("MAX_TOPIC_BYTES", 600, True), ("MAX_TENANT_BYTES", 600, False)],
)
def test_schemas_are_bounded(
    rest: Rest, monkeypatch: pytest.MonkeyPatch, limit: str, value: int, other_topic_has_room: bool
) -> None:
    monkeypatch.setattr(schemas, limit, value)
    set_strategy(rest, "ALWAYS_COMPATIBLE")
    register(rest, avro(ORDER))

    assert rest.error("POST", SCHEMA, avro(PRICED_ORDER)) == (412, "schema_limit_exceeded")
    assert register(rest, avro(ORDER)) == 0
    assert rest.call("PUT", f"{TOPIC}-2").status_code == 204
    response = rest.call("POST", f"{SCHEMAS}-2/schema", avro(ORDER))
    assert response.status_code == (200 if other_topic_has_room else 412)


def browse_decoded(rest: Rest, *values: bytes) -> list[tuple[str | None, str | None]]:
    messages = [{"key": "k", "valueBase64": base64.b64encode(value).decode()} for value in values]
    assert rest.call("POST", f"{TOPIC}/messages", messages).status_code == 200
    page = rest.json(f"{TOPIC}/messages?decode=true")
    return [(each["decoded"], each["decodingProblem"]) for each in page["messages"]]


def test_values_without_a_schema_are_not_decoded(rest: Rest) -> None:
    assert browse_decoded(rest, b"text") == [(None, None)]


def test_undecodable_value_does_not_hide_the_others(rest: Rest) -> None:
    register(rest, avro(ORDER))
    pears = encode_avro(ORDER, {"item": "päron", "count": 3, "note": None})

    corrupt, large, good = browse_decoded(rest, b"\xff", bytes(70_000), pears)

    assert good == ('{"item":"päron","count":3,"note":null}', None)
    assert "Cannot decode" in str(corrupt[1])
    assert "longer than its schema" in str(large[1])


def test_decoded_text_is_bounded(rest: Rest) -> None:
    name = "n" * 100_000
    definition = json.dumps({"type": "array", "items": record("Wide", **{name: "boolean"})})
    register(rest, avro(definition))

    ((decoded, problem),) = browse_decoded(rest, encode_avro(definition, [{name: True}] * 400))

    assert decoded is None
    assert "larger than" in str(problem)


def test_problem_does_not_repeat_a_long_schema(rest: Rest) -> None:
    assert 0 < len(rest.call("POST", SCHEMA, avro(json.dumps("n" * 100_000))).json()["reason"]) < 1_000


@pytest.mark.parametrize(
    ("kind", "definition", "reason"),
    [
        ("AVRO", json.dumps(record("A", b=["null", record("B", c="shop.C")])), "the field B.c"),
        ("JSON", '{"type": "object", "properties": {}}', "Avro's notation"),
        ("PROTOBUF_NATIVE", 'syntax = "proto3";', "protoc"),
        ("PROTOBUF_NATIVE", "{}", "fileDescriptorSet"),
    ],
)
def test_unusable_definition_is_explained(rest: Rest, kind: str, definition: str, reason: str) -> None:
    assert reason in rest.call("POST", SCHEMA, {"type": kind, "schema": definition}).json()["reason"]


def test_incompatible_field_is_named(rest: Rest) -> None:
    def define(kind: str) -> dict[str, Any]:
        lines = {"type": "array", "items": record("Line", item="string", count=kind)}
        return avro(json.dumps(record("Event", after=["null", record("Order", lines=["null", lines])])))

    register(rest, define("int"))
    assert "(after.lines.count: type mismatch" in rest.call("POST", SCHEMA, define("string")).json()["reason"]


def test_value_near_the_size_limit_is_decoded(rest: Rest) -> None:
    definition = json.dumps({"type": "array", "items": json.loads(ORDER)})
    register(rest, avro(definition))
    order, count = {"item": "p" * 500, "count": 3, "note": None}, 10_000
    ((decoded, problem),) = browse_decoded(
        rest, encode_avro('"int"', count) + encode_avro(ORDER, order) * count + b"\0"
    )
    assert problem is None
    assert json.loads(decoded or "") == [order] * count


def test_large_enum_is_decoded_within_the_budget(rest: Rest) -> None:
    enum = {"type": "enum", "name": "E", "symbols": [f"s{number}" for number in range(25_000)]}
    register(rest, avro(json.dumps({"type": "array", "items": enum})))
    value = encode_avro('{"type": "array", "items": "int"}', [24_999] * 10_000)
    ((decoded, _),) = browse_decoded(rest, value)
    assert json.loads(decoded or "") == ["s24999"] * 10_000


@pytest.mark.nightly
@pytest.mark.slow
def test_protobuf_value_that_exhausts_memory_does_not_hide_the_others(rest: Rest) -> None:
    file = FileDescriptorProto(name="node.proto")
    node = file.message_type.add(name="Node")
    node.field.add(name="children", number=1, label="LABEL_REPEATED", type_name=".Node")
    node.field.add(name="n" * 100_000, number=2, type="TYPE_BOOL")
    files = base64.b64encode(FileDescriptorSet(file=[file]).SerializeToString()).decode()
    definition = json.dumps({"fileDescriptorSet": files, "rootMessageTypeName": "Node"})
    register(rest, {"type": "PROTOBUF_NATIVE", "schema": definition})

    # Each child gets its own copy of the long name.
    good, bomb = browse_decoded(rest, b"\x0a\x00", b"\x0a\x02\x10\x01" * 16_000)

    assert good == ('{"children":[{"children":[]}]}', None)
    assert "memory" in str(bomb[1]).lower()
    assert rest.json(f"{TOPIC}/messages?text=children&order=newest")["undecoded"] == 1


def test_check_says_why_a_schema_is_refused(rest: Rest) -> None:
    register(rest, avro(ORDER))

    def check(definition: str) -> Any:
        return rest.call("POST", f"{SCHEMAS}/compatibility", avro(definition)).json()["problem"]

    assert check(ORDER) is None
    assert check(PRICED_ORDER).startswith("it cannot read the values of version 0 (price")


def test_protobuf_definition_has_a_readable_outline(rest: Rest) -> None:
    files = FileDescriptorSet(file=[FileDescriptorProto.FromString(struct_pb2.DESCRIPTOR.serialized_pb)])
    definition = {
        "fileDescriptorSet": base64.b64encode(files.SerializeToString()).decode(),
        "rootMessageTypeName": "google.protobuf.Value",
        "rootFileDescriptorName": struct_pb2.DESCRIPTOR.name,
    }
    register(rest, {"type": "PROTOBUF_NATIVE", "schema": json.dumps(definition)})

    outline = rest.json(f"{SCHEMA}/0?outline=true")["outline"]

    assert "message Struct {\n  map<string, google.protobuf.Value> fields = 1;\n}" in outline
    assert "  oneof kind {\n    google.protobuf.NullValue null_value = 1;\n    double number_value" in outline
    assert "  repeated google.protobuf.Value values = 1;" in outline
    assert "enum NullValue {\n  NULL_VALUE = 0;\n}" in outline
    assert "outline" not in rest.json(f"{SCHEMA}/0")


def test_example_of_the_latest_schema_can_be_published(rest: Rest) -> None:
    assert rest.error("GET", f"{SCHEMAS}/exampleValue") == (404, "schema_not_found")
    register(rest, avro(ORDER))
    rest.call("POST", f"{TOPIC}/permissions/writer", ["produce"])
    writer = Rest("writer")

    example = writer.json(f"{SCHEMAS}/exampleValue")

    assert (example["version"], example["type"], example["format"]) == (0, "AVRO", "json")
    assert (
        writer.call("POST", f"{TOPIC}/messages", {"value": example["value"], "encode": True}).status_code
        == 200
    )
    (message,) = rest.json(f"{TOPIC}/messages?decode=true")["messages"]
    assert json.loads(message["decoded"]) == {"item": "example", "count": 1, "note": "example"}


def repeat_long_type_name(root: DescriptorProto) -> None:
    value = root.nested_type.add(name="V" * 2_000)
    entry = root.nested_type.add(name="E", options={"map_entry": True})
    entry.field.add(name="key", number=1, type="TYPE_STRING")
    entry.field.add(name="value", number=2, type="TYPE_MESSAGE", type_name=value.name)
    for number in range(1, 200):
        root.field.add(
            name=f"f{number}", number=number, label="LABEL_REPEATED", type="TYPE_MESSAGE", type_name="E"
        )


def nest_deeply(message: DescriptorProto) -> None:
    for _ in range(60):
        message = message.nested_type.add(name="N")
    for number in range(200):
        message.nested_type.add(name=f"M{number}")


@pytest.mark.parametrize("fill", [repeat_long_type_name, nest_deeply])
def test_outline_far_longer_than_its_definition_is_omitted(rest: Rest, fill: Any) -> None:
    files = FileDescriptorSet()
    fill(files.file.add(name="a.proto", syntax="proto3").message_type.add(name="R"))
    encoded = base64.b64encode(files.SerializeToString()).decode()
    definition = json.dumps({"fileDescriptorSet": encoded, "rootMessageTypeName": "R"})
    register(rest, {"type": "PROTOBUF_NATIVE", "schema": definition})

    info = rest.json(f"{SCHEMA}/0?outline=true")

    assert info["data"] == definition
    assert "outline" not in info
