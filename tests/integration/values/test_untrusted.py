"""Invalid definitions, unused versions and forged origins."""

import json
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from scalable.client import (
    Admin,
    DeserializationError,
    Producer,
    QueueConsumer,
    Serializer,
    TransactionClient,
)
from scalable.client.schemas import copy_schema
from scalable.domain.errors import (
    BatchInvalid,
    SchemaInvalid,
    SchemaLimitExceeded,
    SchemasInUse,
    SchemasNeeded,
)
from scalable.domain.names import TopicName
from scalable.domain.schemas import MAX_VERSIONS, Schema, SchemaType
from scalable.metadata.schemas import insert
from scalable.metadata.subscriptions import get_incarnation
from scalable.services.messages.browse import Filters, browse
from scalable.services.schemas import pruning
from scalable.services.schemas.registry import find_problem, register_replicated_schema
from scalable.utils import limited_process
from scalable.utils.budget import Budget
from tests.support.cli import Command
from tests.support.rest.client import NAMESPACE, Rest
from tests.support.schemas import BILL, BILLS, ENCODED_BILL, bill, record
from tests.support.waiting import TIMEOUT_SECONDS, wait_until
from tests.support.ws.topic_watcher import split

pytestmark = pytest.mark.slow

ORDERS, COPY = map(TopicName.resolve, ("orders", "copy"))
INVALID = json.dumps(record("Bill", a={"type": "fixed", "name": "null", "size": 2}))
PROBLEM = "the definition is invalid"


def definitions(admin: Admin, topic: TopicName = ORDERS) -> list[str]:
    versions = admin.get_schema_history(topic)["versions"]
    assert [each["version"] for each in versions] == list(range(len(versions)))
    return [each["data"] for each in versions]


def count_invalid(topic: TopicName) -> int:
    found = browse(name=topic, filters=Filters(), count=10, decode=True).messages
    return sum(each.record.value == ENCODED_BILL and PROBLEM in str(each.decoded.problem) for each in found)


def send(**options: Any) -> None:
    with Producer(topic=ORDERS) as producer:
        producer.send("k", ENCODED_BILL, **options)


def test_invalid_definition_is_neither_registered_nor_replicated(admin: Admin) -> None:
    admin.register_schema(ORDERS, "AVRO", BILLS[0])
    with pytest.raises(SchemaInvalid):
        admin.register_schema(ORDERS, "AVRO", INVALID, deleted=True)
    for data in (INVALID.encode(), b"no JSON", b'"\\u0000"'):
        schema = Schema(SchemaType.AVRO, data)
        send(schema_version=register_replicated_schema(topic=ORDERS, schema=schema, role="peer"))
    assert (count_invalid(ORDERS), admin.get_schema(ORDERS)["version"]) == (3, 0)


@pytest.mark.nightly
def test_stored_invalid_definition_is_withheld_but_its_messages_are_copied(admin: Admin) -> None:
    insert(get_incarnation(ORDERS), 0, Schema(SchemaType.AVRO, INVALID.encode()), deleted=False)
    send(schema_version=admin.register_schema(ORDERS, "AVRO", INVALID))
    assert (
        definitions(admin)
        == [admin.get_schema(ORDERS)["data"]]
        == [admin.list_schemas(ORDERS)[0]["data"]]
        == [""]
    )

    typed = Serializer.avro(BILLS[0])
    with QueueConsumer(topic=ORDERS, subscription="s", max_deliveries=1, serializer=typed) as consumer:
        with pytest.raises(DeserializationError, match=PROBLEM) as caught:
            consumer.receive(TIMEOUT_SECONDS)
        consumer.negative_acknowledge(caught.value.message)
        wait_until(lambda: not admin.peek(ORDERS, "s"))
    admin.redrive(ORDERS, "s")
    assert count_invalid(ORDERS) == 2

    admin.create_topic(COPY)
    admin.register_schema(COPY, "AVRO", BILLS[0])
    assert copy_schema(admin, ORDERS, 0, COPY) == 1


@pytest.mark.nightly
def test_export_with_an_invalid_definition_is_imported(
    admin: Admin, command: Command, tmp_path: Path
) -> None:
    versions = [
        {"version": number, "type": "AVRO", "data": data, "properties": {}, "timestamp": 0, "deleted": False}
        for number, data in enumerate([INVALID, BILLS[0]])
    ]
    line = {"schemaHistory": {"versions": versions}, "valueBase64": "ZAo=", "schemaVersion": 0}
    (path := tmp_path / "export.jsonl").write_text(json.dumps(line))
    admin.create_topic(COPY)
    admin.register_schema(COPY, "AVRO", BILLS[1])

    for topic, expected in ((ORDERS, ["", BILLS[0]]), (COPY, [BILLS[1], ""])):
        result = command("messages", "import", topic.name, "-f", str(path))
        assert (definitions(admin, topic), count_invalid(topic)) == (expected, 1), result.err


@pytest.mark.nightly
def test_pruning_makes_room_in_a_full_history(admin: Admin, command: Command) -> None:
    for version in range(MAX_VERSIONS):
        insert(get_incarnation(ORDERS), version, Schema(SchemaType.STRING), deleted=True)
    with pytest.raises(SchemaLimitExceeded):
        admin.register_schema(ORDERS, "AVRO", BILLS[0])

    assert command("schemas", "prune", "orders", "--yes").status == 0

    send(schema_version=admin.register_schema(ORDERS, "AVRO", BILLS[0]))
    assert definitions(admin) == [""] * MAX_VERSIONS + [BILLS[0]]
    with QueueConsumer(topic=ORDERS, subscription="s", serializer=Serializer.avro(BILLS[0])) as consumer:
        assert consumer.receive(TIMEOUT_SECONDS).value == BILL
    admin.create_topic(COPY)
    assert copy_schema(admin, ORDERS, MAX_VERSIONS, COPY) == 0


def test_pruning_keeps_the_versions_in_use(admin: Admin, rest: Rest, monkeypatch: pytest.MonkeyPatch) -> None:
    implied, unused, stated, uncommitted, current = map(bill, "abcde")
    admin.register_schema(ORDERS, "AVRO", implied)
    send()
    admin.delete_schemas(ORDERS)
    for each in (unused, stated, uncommitted, current):
        admin.register_schema(ORDERS, "AVRO", each, deleted=each != current)
    send(schema_version=2)
    split(ORDERS, 0)
    monkeypatch.setattr(pruning, "Budget", partial(Budget, batches=1))
    path = "/admin/v2/schemas/public/default/orders/prune?force=true"

    with (
        Producer(topic=ORDERS) as producer,
        TransactionClient() as client,
        client.transaction() as transaction,
    ):
        producer.send("k", b"", schema_version=3, transaction=transaction)
        with pytest.raises(SchemasInUse):
            admin.prune_schemas(ORDERS)
        step: Any = {}
        for expected in ([1, 2, 3], [1, 3], [1]):
            step = rest.call("POST", path, step).json()
            assert (step["versions"], step["done"]) == (expected, expected == [1])

    assert definitions(admin) == [implied, "", stated, uncommitted, current]


def test_version_that_is_written_behind_the_scan_is_kept(
    admin: Admin, rest: Rest, monkeypatch: pytest.MonkeyPatch
) -> None:
    for each in BILLS[:2]:
        admin.register_schema(ORDERS, "AVRO", each, deleted=True)
    split(ORDERS, 0)
    monkeypatch.setattr(pruning, "Budget", partial(Budget, batches=1))
    path = "/admin/v2/schemas/public/default/orders/prune?force=true"
    with Producer(topic=ORDERS) as producer:
        keys = {producer.send(key, b"").segment_id: key for key in "abcdefgh"}
        step = rest.call("POST", path, {}).json()
        while step["segmentId"] == min(keys):
            step = rest.call("POST", path, step).json()
        producer.send(keys[min(keys)], ENCODED_BILL, schema_version=0)
    while not step["done"]:
        step = rest.call("POST", path, step).json()

    assert definitions(admin) == [BILLS[0], ""]


@pytest.mark.nightly
def test_pruned_version_is_refused_until_it_is_registered_again(admin: Admin) -> None:
    register = partial(admin.register_schema, ORDERS, "AVRO", BILLS[0], deleted=True)
    version = register()
    with Producer(topic=ORDERS) as producer:
        producer.send("k", b"")
        assert admin.prune_schemas(ORDERS, force=True) == [version]
        with pytest.raises(BatchInvalid, match="pruned"):
            producer.send("k", ENCODED_BILL, schema_version=version)
        producer.send("k", ENCODED_BILL, schema_version=register())
    assert admin.prune_schemas(ORDERS, force=True) == []


@pytest.mark.nightly
def test_version_is_not_pruned_until_the_dead_letters_are_redriven(admin: Admin) -> None:
    admin.register_schema(ORDERS, "AVRO", BILLS[0], deleted=True)
    admin.create_subscription(ORDERS, "s")
    admin.create_topic("orders-s-DLQ")
    with Producer(topic="orders-s-DLQ") as producer:
        producer.send(
            "k", ENCODED_BILL, properties={"REAL_TOPIC": str(ORDERS), "original-schema-version": "0"}
        )

    with pytest.raises(SchemasNeeded, match="orders-s-DLQ"):
        admin.prune_schemas(ORDERS)

    admin.redrive(ORDERS, "s")
    assert admin.prune_schemas(ORDERS) == []
    (found,) = browse(name=ORDERS, filters=Filters(), count=10, decode=True).messages
    assert found.decoded.problem is None


@pytest.mark.nightly
def test_letter_that_refers_to_a_pruned_version_does_not_stop_a_redrive(admin: Admin) -> None:
    admin.register_schema(ORDERS, "AVRO", BILLS[0], deleted=True)
    admin.prune_schemas(ORDERS)
    admin.create_subscription(ORDERS, "s")
    admin.create_topic(COPY)
    origin = {"original-topic": str(ORDERS), "original-subscription": "s", "original-schema-version": "0"}
    with Producer(topic=COPY) as producer:
        producer.send("k", ENCODED_BILL, properties=origin)

    admin.redrive(ORDERS, "s", dead_letter_topic=COPY)

    (found,) = browse(name=ORDERS, filters=Filters(), count=10, decode=True).messages
    assert "pruned" in str(found.decoded.problem)


@pytest.mark.nightly
def test_killed_parser_does_not_make_a_schema_invalid(monkeypatch: pytest.MonkeyPatch) -> None:
    killed, healthy = limited_process._borrow(), limited_process._borrow()
    killed.process.kill()
    monkeypatch.setattr(limited_process, "_borrow", [healthy, killed].pop)
    assert find_problem(Schema(SchemaType.AVRO, bill("never_parsed").encode())) is None


def test_origin_in_another_namespace_gives_a_schema_only_if_the_request_names_it(
    admin: Admin, command: Command, rest: Rest
) -> None:
    foreign = TopicName("public", "other", "payments")
    admin.create_namespace("public/other")
    admin.create_topic(foreign)
    admin.create_subscription(foreign, "s")
    for each in BILLS[:2]:
        admin.register_schema(foreign, "AVRO", each)
    send(
        properties={
            "original-topic": str(foreign),
            "original-subscription": "s",
            "original-schema-version": "0",
        }
    )

    assert rest.json(f"{NAMESPACE}/orders/messages?decode=true")["messages"][0]["decoded"] is None
    assert command("messages", "resend", "orders", "0:0").status == 0
    assert definitions(admin) == []
    with (
        QueueConsumer(topic=ORDERS, subscription="s", serializer=Serializer.avro(BILLS[0])) as consumer,
        pytest.raises(DeserializationError, match="another namespace"),
    ):
        consumer.receive(TIMEOUT_SECONDS)

    admin.redrive(foreign, "s", dead_letter_topic=ORDERS)
    found = browse(name=foreign, filters=Filters(), count=10, decode=True).messages
    assert [json.loads(each.decoded.text or "") for each in found] == [BILL, BILL]
