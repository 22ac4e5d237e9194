"""Bytes without a schema version are refused if the topic's versions could decode them differently."""

import asyncio
import base64
from concurrent.futures import wait

import pytest

from scalable.client import (
    Admin,
    AsyncProducer,
    DeserializationError,
    Producer,
    QueueConsumer,
    Serializer,
    StreamConsumer,
    TransactionClient,
)
from scalable.domain.errors import SchemaVersionRequired, TransactionAborted
from tests.support.classic import connect
from tests.support.cli import Command
from tests.support.processes import LiveNode
from tests.support.schemas import BILL, BILLS, ENCODED_BILL, protobuf_definition
from tests.support.waiting import TIMEOUT_SECONDS, wait_until

TOPIC = "orders"


@pytest.fixture
def versions(admin: Admin) -> None:
    for definition in BILLS[:2]:
        admin.register_schema(TOPIC, "AVRO", definition)


def list_versions(admin: Admin, topic: str = TOPIC) -> list[int | None]:
    return [message["schemaVersion"] for message in admin.browse_messages(topic)["messages"]]


def test_running_producer_needs_a_version_from_the_second_schema_on(admin: Admin) -> None:
    admin.register_schema(TOPIC, "AVRO", BILLS[0])
    with Producer(topic=TOPIC) as producer:
        producer.send("k", ENCODED_BILL)
        admin.register_schema(TOPIC, "AVRO", BILLS[1])

        for _ in range(2):  # The second time, the node remembers the end of the log.
            with pytest.raises(SchemaVersionRequired):
                producer.send("k", ENCODED_BILL)
            producer.send("k", ENCODED_BILL, schema_version=0)
            producer.send("k", ENCODED_BILL, schema_version=0)

        producer.send("k", None)
    assert list_versions(admin) == [0, 0, 0, 0, 0, 1]


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize(
    ("steps", "is_refused"),
    [
        ([("JSON", BILLS[0]), ("JSON", BILLS[1])], False),
        ([("AVRO", BILLS[0]), None], False),
        ([("AVRO", BILLS[0]), None, ("AVRO", BILLS[0])], False),
        ([("AVRO", BILLS[0]), None, ("AVRO", BILLS[1])], True),
        ([("INT32", ""), None, ("FLOAT", "")], True),
        ([("AVRO", BILLS[0]), None, ("PROTOBUF_NATIVE", protobuf_definition())], True),
    ],
)
def test_only_versions_that_could_differ_count(
    admin: Admin, steps: list[tuple[str, str] | None], is_refused: bool
) -> None:
    for step in steps:
        if step is None:
            admin.delete_schemas(TOPIC)
        else:
            admin.register_schema(TOPIC, *step)

    with Producer(topic=TOPIC) as producer:
        error = producer.submit("k", b"1234").exception(TIMEOUT_SECONDS)
    assert isinstance(error, SchemaVersionRequired) == is_refused


@pytest.mark.usefixtures("versions")
def test_other_writers_must_state_the_version(admin: Admin, command: Command) -> None:
    message = {"valueBase64": base64.b64encode(ENCODED_BILL).decode()}
    with pytest.raises(SchemaVersionRequired):
        admin.publish_messages(TOPIC, [message])
    admin.publish_messages(TOPIC, [{**message, "schemaVersion": 0}, {"value": BILL}])

    produce = ("produce", TOPIC, "--raw", "-m", "ab")
    assert "--schema-version" in command(*produce).err
    assert "schema_not_found" in command(*produce, "--schema-version", "7").err
    assert command(*produce, "--schema-version", "0").status == 0

    with TransactionClient() as client, Producer(topic=TOPIC) as producer:
        transaction = client.begin()
        producer.submit("k", ENCODED_BILL, transaction=transaction)
        with pytest.raises((SchemaVersionRequired, TransactionAborted), match="schema version"):
            transaction.commit()
    assert list_versions(admin) == [0, 1, 0]


@pytest.mark.nightly
@pytest.mark.usefixtures("versions")
def test_pulsar_client_may_omit_the_version(admin: Admin, live_node: LiveNode) -> None:
    with connect(live_node) as client:
        client.create_producer(TOPIC).send(ENCODED_BILL)
    assert list_versions(admin) == [1]


@pytest.mark.nightly
@pytest.mark.usefixtures("versions")
def test_dead_letter_without_a_schema_gets_none_of_its_new_topic(admin: Admin) -> None:
    admin.create_topic("plain")
    admin.publish_messages("plain", [{"value": "ab"}])
    with QueueConsumer(topic="plain", subscription="s", max_deliveries=1, dead_letter_topic=TOPIC) as queue:
        queue.negative_acknowledge(queue.receive(TIMEOUT_SECONDS))
        wait_until(lambda: list_versions(admin))

    with (
        StreamConsumer(topic=TOPIC, subscription="s", serializer=Serializer.avro(BILLS[1])) as consumer,
        pytest.raises(DeserializationError, match="arrived without one"),
    ):
        consumer.receive(TIMEOUT_SECONDS)

    admin.redrive("plain", "s", dead_letter_topic=TOPIC)
    assert list_versions(admin, "plain") == [None, None]


@pytest.mark.nightly
@pytest.mark.usefixtures("versions")
def test_flush_and_close_raise_an_error_that_nobody_has_seen() -> None:
    seen: list[BaseException | None] = []
    producer = Producer(topic=TOPIC)

    producer.submit("k", b"ignored")
    with pytest.raises(SchemaVersionRequired):
        producer.flush()
    producer.flush()

    assert producer.submit("k", b"asked").exception(TIMEOUT_SECONDS)
    producer.submit("k", b"called back").add_done_callback(lambda receipt: seen.append(receipt.exception()))
    producer.flush()
    assert len(seen) == 1

    wait([producer.submit_batch([("k", b"waited for")] * 10)], TIMEOUT_SECONDS)
    with pytest.raises(SchemaVersionRequired):
        producer.close()
    producer.close()

    with pytest.raises(SchemaVersionRequired), Producer(topic=TOPIC) as producer:
        producer.submit("k", b"ignored")


@pytest.mark.nightly
@pytest.mark.usefixtures("versions")
def test_asyncio_producer_raises_an_error_that_nobody_has_seen() -> None:
    async def produce() -> None:
        async with AsyncProducer(topic=TOPIC) as producer:
            with pytest.raises(SchemaVersionRequired):
                await producer.send("k", b"sent")
            with pytest.raises(SchemaVersionRequired):
                await producer.send_batch([("k", b"sent")])
            await asyncio.gather(await producer.submit("k", b"gathered"), return_exceptions=True)
            (await producer.submit("k", b"called back")).add_done_callback(lambda done: done.exception())
            await producer.flush()

            await producer.submit("k", b"ignored")
            with pytest.raises(SchemaVersionRequired):
                await producer.flush()

    asyncio.run(produce())
