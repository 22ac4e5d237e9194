"""Typed producers and consumers, of the SDK and of Apache Pulsar."""

import json
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pulsar
import pytest
from google.protobuf.api_pb2 import Api, Method
from pulsar.schema import AvroSchema, Integer, Record

from scalable.client import (
    Admin,
    AsyncProducer,
    AsyncStreamConsumer,
    ConnectionLost,
    DeserializationError,
    MultiTopicQueueConsumer,
    Producer,
    QueueConsumer,
    SchemaDecoder,
    SerializationError,
    Serializer,
    StreamConsumer,
    Worker,
)
from scalable.domain.errors import SchemaIncompatible
from tests.support.classic import EARLIEST, connect, receive
from tests.support.cli import Command
from tests.support.processes import LiveNode, token
from tests.support.pulsar import run_java
from tests.support.rest.client import NAMESPACE, Rest
from tests.support.schemas import BILL, BILLS, ENCODED_BILL, ORDER
from tests.support.waiting import TIMEOUT_SECONDS, wait_until

pytestmark = pytest.mark.usefixtures("admin")
TOPIC = "orders"


@dataclass
class Tipped:
    price: int = 0
    tip: int = 0
    notes: list[str] = field(default_factory=list)


class Bill(Record):  # type: ignore[misc]
    price = Integer(0, required=True, required_default=True)
    tip = Integer(0, required=True, required_default=True)


def send_and_change_schema(admin: Admin) -> None:
    admin.register_schema(TOPIC, "AVRO", BILLS[0])
    with Producer(topic=TOPIC) as producer:
        producer.send("k", ENCODED_BILL)
    admin.register_schema(TOPIC, "AVRO", BILLS[2])


@pytest.mark.nightly
def test_live_and_later_readers_get_the_version_of_the_storage_time(admin: Admin) -> None:
    live = []
    with Producer(topic=TOPIC) as producer:
        producer.send("k", b"before any schema")
        admin.register_schema(TOPIC, "AVRO", BILLS[0])
        with StreamConsumer(topic=TOPIC, subscription="live") as consumer:
            live.append(consumer.receive(TIMEOUT_SECONDS).schema_version)
            for definition in (*BILLS, None):
                if definition:
                    admin.register_schema(TOPIC, "AVRO", definition)
                else:
                    admin.delete_schemas(TOPIC)
                for _ in range(3):  # The later ones are optimistic appends.
                    producer.send("k", None)
                    live.append(consumer.receive(TIMEOUT_SECONDS).schema_version)
    assert live == [0, 0, 0, 0, 1, 1, 1, 2, 2, 2, None, None, None]
    assert [each["schemaVersion"] for each in admin.browse_messages(TOPIC)["messages"]] == live


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("kind", [StreamConsumer, QueueConsumer, MultiTopicQueueConsumer])
def test_consumer_resolves_each_version_to_its_own_schema(admin: Admin, kind: Any) -> None:
    send_and_change_schema(admin)
    with Producer(topic=TOPIC, serializer=Serializer.avro(BILLS[1])) as producer:
        producer.send_batch([("k", {"price": 1, "tip": 2})] * 100)
    where = "public/default" if kind is MultiTopicQueueConsumer else TOPIC
    with kind(None, where, "s", serializer=Serializer.avro(Tipped)) as consumer:
        values = [consumer.receive(TIMEOUT_SECONDS).value for _ in range(3)]
    assert values == [Tipped(50), Tipped(1, 2), Tipped(1, 2)]
    assert values[1].notes is not values[2].notes


@pytest.mark.nightly
def test_ordered_worker_waits_for_a_schema_that_cannot_be_read_yet(
    admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    send_and_change_schema(admin)
    outages, get_schema, handled = [ConnectionLost(1006, "down")] * 2, Admin.get_schema, []

    def fail_at_first(*arguments: Any) -> Any:
        if outages:
            raise outages.pop()
        return get_schema(*arguments)

    def handle(message: Any) -> None:
        handled.append(message.value)
        worker.stop()

    monkeypatch.setattr(Admin, "get_schema", fail_at_first)
    consumer = AsyncStreamConsumer(topic=TOPIC, subscription="s", serializer=Serializer.avro(Tipped))
    (worker := Worker(consumer, handle, max_deliveries=1)).run()
    assert (handled, outages) == ([Tipped(50)], [])


@pytest.mark.nightly
async def test_protobuf_class_is_registered_and_decoded(admin: Admin) -> None:
    serializer, api = Serializer.protobuf(Api), Api(name="shop", methods=[Method(name="buy")])
    async with AsyncProducer(topic=TOPIC, serializer=serializer) as producer:
        await producer.send("k", api)
    admin.publish_messages(TOPIC, [{"key": "k", "value": {"name": "shop", "methods": [{"name": "buy"}]}}])
    async with AsyncStreamConsumer(topic=TOPIC, subscription="s", serializer=serializer) as consumer:
        assert [(await consumer.receive(TIMEOUT_SECONDS)).value for _ in range(2)] == [api, api]
    async with AsyncStreamConsumer(
        topic=TOPIC, subscription="t", serializer=Serializer.protobuf(Method)
    ) as other:
        with pytest.raises(DeserializationError, match=r"protobuf\.Api, not"):
            await other.receive(TIMEOUT_SECONDS)


def test_producer_refuses_a_wrong_schema_or_value() -> None:
    with (
        Producer(topic=TOPIC, serializer=Serializer.avro(BILLS[0])) as producer,
        pytest.raises(SerializationError, match="field tip"),
    ):
        producer.send("k", {"tip": 1})
    with pytest.raises(SchemaIncompatible, match="count, item"):
        Producer(topic=TOPIC, serializer=Serializer.avro(ORDER))


@pytest.mark.nightly
def test_unknown_version_fails_only_its_message(admin: Admin) -> None:
    with Producer(topic=TOPIC) as producer:
        producer.send("k", ENCODED_BILL, schema_version=9)
    send_and_change_schema(admin)
    with StreamConsumer(topic=TOPIC, subscription="s", serializer=Serializer.avro(Tipped)) as consumer:
        with pytest.raises(DeserializationError, match="no schema 9"):
            consumer.receive(TIMEOUT_SECONDS)
        assert consumer.receive(TIMEOUT_SECONDS).value == Tipped(50)


@pytest.mark.nightly
def test_dead_letter_of_the_least_role_is_decoded_without_its_origin(admin: Admin) -> None:
    Rest().call("POST", f"{NAMESPACE}/{TOPIC}/permissions/worker", ["consume", "produce"])
    send_and_change_schema(admin)
    with QueueConsumer(
        None, TOPIC, "s", token("worker"), max_deliveries=1, serializer=Serializer.avro(Tipped)
    ) as consumer:
        consumer.negative_acknowledge(consumer.receive(TIMEOUT_SECONDS))
        wait_until(lambda: not admin.peek(TOPIC, "s"))
    admin.delete_topic(TOPIC, force=True)
    with StreamConsumer(topic="orders-s-DLQ", subscription="s") as reader:
        letter = reader.receive(TIMEOUT_SECONDS)
    assert SchemaDecoder(admin).decode(letter.topic, letter.value, letter.schema_version) == BILL


@pytest.mark.nightly
@pytest.mark.parametrize("kind", ["Exclusive", "Shared", "KeyShared"])
def test_apaches_python_client_interoperates(admin: Admin, live_node: LiveNode, kind: str) -> None:
    send_and_change_schema(admin)
    with connect(live_node) as client, Producer(topic=TOPIC, serializer=Serializer.avro(Bill)) as producer:
        producer.send("k", Bill(price=1, tip=2))
        client.create_producer(TOPIC, schema=AvroSchema(None, json.loads(BILLS[1]))).send(
            {"price": 3, "tip": 4}, partition_key="k"
        )
        theirs = client.subscribe(
            TOPIC, "a", getattr(pulsar.ConsumerType, kind), AvroSchema(Bill), initial_position=EARLIEST
        )
        values = [each.value() for each in receive(theirs, 3)]
    with StreamConsumer(topic=TOPIC, subscription="b", serializer=Serializer.avro(Bill)) as ours:
        values += [ours.receive(TIMEOUT_SECONDS).value for _ in range(3)]
    assert [(each.price, each.tip) for each in values] == [(50, 0), (1, 2), (3, 4)] * 2


@pytest.mark.nightly
@pytest.mark.parametrize("options", [{}, {"schema": AvroSchema(Bill)}], ids=["bytes", "newer-schema"])
def test_apaches_dead_letter_is_redriven_with_its_writers_schema(
    admin: Admin, live_node: LiveNode, options: dict[str, Any]
) -> None:
    send_and_change_schema(admin)
    admin.create_topic("failed")
    with connect(live_node) as client:
        consumer = client.subscribe(
            TOPIC,
            "s",
            pulsar.ConsumerType.Shared,
            initial_position=EARLIEST,
            negative_ack_redelivery_delay_ms=100,
            dead_letter_policy=pulsar.ConsumerDeadLetterPolicy(1, "failed"),
            **options,
        )
        for _ in range(2):
            consumer.negative_acknowledge(*receive(consumer, 1))
        wait_until(lambda: admin.browse_messages("failed")["messages"])
    assert admin.redrive(TOPIC, "s", dead_letter_topic="failed")["redriven"] == 1
    letter, copy = (admin.browse_messages(each, decode=True)["messages"][-1] for each in ("failed", TOPIC))
    assert [json.loads(each["decoded"] or "") for each in (letter, copy)] == [BILL, BILL]
    assert (copy["offset"], list(copy["properties"])) == (1, ["redrive-of"])


@pytest.mark.nightly
@pytest.mark.pulsar
def test_pulsar_java_client_interoperates(
    admin: Admin, command: Command, live_node: LiveNode, tmp_path: Path
) -> None:
    for topic in ("apis", "INLINE", "SEPARATED", "INLINE-copy", "SEPARATED-copy"):
        admin.create_topic(topic)
    with (
        Producer(topic=TOPIC, serializer=Serializer.avro(BILLS[0])) as bills,
        Producer(topic="apis", serializer=Serializer.protobuf(Api)) as apis,
    ):
        bills.send("k", BILL)
        apis.send("k", Api(name="python"))

    printed = run_java(
        Path(__file__).with_name("TypedClient.java"),
        live_node.binary_url,
        live_node.admin_token,
        artifact="pulsar-broker",  # The client does not bring Protobuf.
    )

    assert "read 50 0 python python" in printed
    cases: list[Any] = [
        (TOPIC, Serializer.avro(Tipped), Tipped(3, 4)),
        ("apis", Serializer.protobuf(Api), Api(name="java")),
    ]
    for topic, serializer, expected in cases:
        with StreamConsumer(topic=topic, subscription="s", serializer=serializer) as consumer:
            assert [consumer.receive(TIMEOUT_SECONDS).value for _ in range(2)][1] == expected
    for topic in ("INLINE", "SEPARATED"):
        text, copy, path = '{"key":"ada","value":{"price":3,"tip":4}}', f"{topic}-copy", str(tmp_path / topic)
        assert command("messages", "export", topic, "-f", path).status == 0
        assert command("messages", "import", copy, "-f", path).status == 0
        assert command("produce", copy, "-m", text).status == 0
        imported, typed = admin.browse_messages(copy, decode=True)["messages"]
        assert imported["decoded"] == text
        assert all(imported.get(name) == typed.get(name) for name in ("key", "value", "properties"))
