"""The CLI encodes what people type, and exports all of it."""

import csv
import gzip
import json
from pathlib import Path
from typing import Any

import pytest
from google.protobuf.type_pb2 import Field

from scalable.client import Admin, Producer
from scalable.domain.errors import Forbidden, ValueUnencodable
from scalable.wire.schemas.values import describe_protobuf
from tests.support.cli import Command
from tests.support.processes import token
from tests.support.rest.client import NAMESPACE, Rest
from tests.support.schemas import BILL, BILLS, ENCODED_BILL, ORDER, protobuf_definition, record

TOPIC = "orders"


def decoded(admin: Admin, topic: str = TOPIC) -> list[Any]:
    return [
        json.loads(each["decoded"] or "null")
        for each in admin.browse_messages(topic, decode=True)["messages"]
    ]


@pytest.mark.nightly
@pytest.mark.parametrize("arguments", ["produce orders -m", "messages resend orders 0:0 --value"])
def test_value_is_encoded_or_refused_unless_it_is_raw(admin: Admin, command: Command, arguments: str) -> None:
    admin.register_schema(TOPIC, "AVRO", BILLS[0])
    admin.publish_messages(TOPIC, [{"value": BILL}])
    refused = command(*arguments.split(), '{"price": "high"}')
    assert refused.status != 0
    assert "the field price must be an int" in refused.err
    assert command(*arguments.split(), '{"price": 51}').status == 0
    assert command(*arguments.split(), "text", "--raw").status == 0
    assert decoded(admin) == [BILL, {"price": 51, "discount": 0}, None]

    export = command("messages", "export", TOPIC, "--format", "csv")
    assert (export.status, "Message 0:2: Cannot decode" in export.err) == (1, True)


def test_edit_keeps_the_compression_and_needs_the_right_to_read(admin: Admin) -> None:
    admin.register_schema(TOPIC, "AVRO", BILLS[0])
    with Producer(topic=TOPIC) as producer:
        producer.send("k", gzip.compress(ENCODED_BILL))
    admin.resend_message(TOPIC, 0, 0, edited={"value": {"price": 1}})
    assert decoded(admin)[1] == {"price": 1, "discount": 0}
    assert admin.browse_messages(TOPIC)["messages"][1]["valueBase64"].startswith("H4sI")
    Rest().call("POST", f"{NAMESPACE}/{TOPIC}/permissions/writer", ["produce"])
    with Admin(token=token("writer")) as writer, pytest.raises(Forbidden):
        writer.resend_message(TOPIC, 0, 0)


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize(
    ("kind", "definition", "plain", "hidden"),
    [
        ("PROTOBUF_NATIVE", protobuf_definition(), b"\x0a\x01a", b"\x0a\x01a\x12\x02\x78\x01"),
        ("AVRO", json.dumps(record("Api", version=["string", "bytes"])), b"\0\x02a", b"\x02\x02a"),
    ],
    ids=["unknown field", "union"],
)
def test_edit_is_refused_if_it_would_lose_what_is_not_shown(
    admin: Admin, kind: str, definition: str, plain: bytes, hidden: bytes
) -> None:
    admin.register_schema(TOPIC, kind, definition)
    with Producer(topic=TOPIC) as producer:
        producer.send_batch([("k", each) for each in (plain, b"\xff", hidden, gzip.compress(hidden))])
    for offset in (0, 1):
        admin.resend_message(TOPIC, 0, offset, edited={"value": {"version": "b"}})
    for offset in (2, 3):
        with pytest.raises(ValueUnencodable, match="would lose"):
            admin.resend_message(TOPIC, 0, offset, edited={"value": {"version": "b"}})
    assert [each["version"] for each in decoded(admin)[4:]] == ["b", "b"]


@pytest.mark.nightly
def test_export_decodes_more_than_one_page_can(admin: Admin, command: Command) -> None:
    admin.register_schema(TOPIC, "AVRO", json.dumps(record("Wide", **{"n" * 100_000: "int"})))
    with Producer(topic=TOPIC) as producer:
        producer.send_batch([("k", bytes([2 * number])) for number in range(50)])
    rows = csv.DictReader(command("messages", "export", TOPIC, "--format", "csv").out.splitlines())
    assert [json.loads(row["value"]).popitem()[1] for row in rows] == list(range(50))


@pytest.mark.nightly
def test_incompatible_history_is_imported_only_into_a_new_topic(
    admin: Admin, command: Command, tmp_path: Path
) -> None:
    values, path = [7, BILL, {"item": "pear", "count": 1, "note": None}], str(tmp_path / "export.jsonl")
    admin.set_schema_strategy(TOPIC, "ALWAYS_COMPATIBLE")
    for definition, value in zip(['"int"', BILLS[0], ORDER], values, strict=True):
        admin.register_schema(TOPIC, "AVRO", definition)
        admin.publish_messages(TOPIC, [{"key": "k", "value": value}])
        if value == 7:
            admin.delete_schemas(TOPIC)
    admin.create_topic("new")
    admin.create_topic("used")
    admin.register_schema("used", "AVRO", ORDER)
    command("messages", "export", TOPIC, "-f", path)

    for _ in range(2):
        assert command("messages", "import", "new", "-f", path, "--name", "a", "--resume").status == 0
    assert decoded(admin, "new") == values
    assert [each["data"] for each in admin.list_schemas("new")] == [BILLS[0], ORDER]
    assert "incompatible" in command("messages", "import", "used", "-f", path).err


@pytest.mark.nightly
def test_consumed_message_takes_its_schema_to_another_topic(
    admin: Admin, command: Command, tmp_path: Path
) -> None:
    admin.create_topic("copy")
    admin.register_schema("copy", "AVRO", BILLS[2])
    admin.register_schema(TOPIC, "AVRO", BILLS[0])
    admin.create_subscription(TOPIC, "s")
    admin.publish_messages(TOPIC, [{"value": BILL}])
    (path := tmp_path / "a").write_text(command("consume", TOPIC, "-s", "s", "-n", "1", "-o", "json").out)
    command("messages", "import", "copy", "-f", str(path))
    assert decoded(admin, "copy") == [BILL]
    assert admin.get_schema("copy")["data"] == BILLS[2]  # The topic's own producers keep their schema.


@pytest.mark.nightly
def test_key_field_has_alternatives(admin: Admin, command: Command, tmp_path: Path) -> None:
    (path := tmp_path / "a.jsonl").write_text('{"after": {"id": 1}}\n{"after": null, "before": {"id": 2}}')
    command("produce", TOPIC, "-f", str(path), "--key-field", "after.id,before.id")
    assert [each["key"] for each in admin.browse_messages(TOPIC)["messages"]] == ["1", "2"]


@pytest.mark.nightly
def test_schema_is_registered_from_a_class(admin: Admin, command: Command) -> None:
    command(
        "schemas", "register", TOPIC, "--type", "PROTOBUF_NATIVE", "--class", "google.protobuf.api_pb2:Api"
    )
    assert '"title"' in command("produce", TOPIC, "-m", '{"title": "shop"}').err
    command("produce", TOPIC, "-m", '{"name": "shop"}')
    assert [each["name"] for each in decoded(admin)] == ["shop"]


@pytest.mark.nightly
def test_search_finds_protobufs_zero_values(admin: Admin) -> None:
    admin.register_schema(TOPIC, "PROTOBUF_NATIVE", describe_protobuf(Field))
    other = {"packed": True, "number": 1, "kind": "TYPE_BOOL"}
    admin.publish_messages(TOPIC, [{"key": "zero", "value": {"name": "a"}}, {"key": "other", "value": other}])
    for name, zero in (("packed", "false"), ("number", "0"), ("kind", "TYPE_UNKNOWN")):
        found = admin.browse_messages(TOPIC, fields={name: zero})["messages"]
        assert [each["key"] for each in found] == ["zero"]


def test_redrive_takes_javas_dead_letters_of_its_subscription_and_resets_their_counter(admin: Admin) -> None:
    admin.create_topic("failed")
    admin.create_subscription(TOPIC, "s")
    for topic, subscription in (
        ("orders", "s"),
        ("orders", "t"),
        ("other", "s"),
        ("orders-partition-1", "s"),
    ):
        origin = {"REAL_TOPIC": f"persistent://public/default/{topic}", "REAL_SUBSCRIPTION": subscription}
        properties = {**origin, "RECONSUMETIMES": "3", "DELAY_TIME": "1000", "a": "b"}
        admin.publish_messages("failed", [{"key": "k", "value": topic, "properties": properties}])
    assert admin.redrive(TOPIC, "s", dead_letter_topic="failed")["skipped"] == 2
    assert [each["properties"] for each in admin.browse_messages(TOPIC)["messages"]] == [{"a": "b"}] * 2
