"""The schemas of Pulsar's producers and consumers must be compatible with the topic's."""

import json
from collections.abc import Iterator

import pytest

from scalable.api.binary.errors import ServerError
from scalable.client import Admin
from scalable.domain.schemas import SchemaType
from scalable.pulsar.protocol import commands
from tests.support.binary import RawClient
from tests.support.binary_producer import open_producer, producer_command, send, single_entry
from tests.support.processes import LiveNode
from tests.support.schemas import record
from tests.support.topology import make_topic

TOPIC = "persistent://public/default/orders"


@pytest.fixture
def client(live_node: LiveNode) -> Iterator[RawClient]:
    make_topic("orders", segments=1)
    with RawClient(live_node.binary_url) as client:
        yield client


def order(count: str, kind: SchemaType = SchemaType.AVRO) -> commands.Schema:
    data, properties = json.dumps(record("Order", count=count)).encode(), []
    if kind is SchemaType.KEY_VALUE:
        data = bytes(4) + len(data).to_bytes(4) + data
        properties.append(commands.KeyValue(key="value.schema.type", value="AVRO"))
    return commands.Schema(name="orders", type=kind, schema_data=data, properties=properties)


def subscribe(schema: commands.Schema, *, durable: bool = True) -> commands.Subscribe:
    kind = commands.SubType.SHARED if durable else commands.SubType.EXCLUSIVE
    return commands.Subscribe(
        topic=TOPIC,
        subscription="s",
        sub_type=kind,
        consumer_id=1,
        request_id=1,
        schema=schema,
        durable=durable,
    )


@pytest.mark.nightly
@pytest.mark.parametrize("kind", [SchemaType.AVRO, SchemaType.JSON, SchemaType.KEY_VALUE])
def test_consumer_may_widen_a_field_but_a_producer_may_not(
    client: RawClient, admin: Admin, kind: SchemaType
) -> None:
    open_producer(client, TOPIC, schema=order("int", kind))

    for command in (producer_command(TOPIC, schema=order("long", kind)), subscribe(order("string", kind))):
        error = client.request(command, commands.Error)
        assert error.error == ServerError.INCOMPATIBLE_SCHEMA
        assert "(count: type mismatch" in error.message
    assert not admin.list_subscriptions("orders")

    client.request(subscribe(order("long", kind)), commands.Success)
    assert len(admin.list_schemas("orders")) == 1


@pytest.mark.nightly
def test_key_value_schema_is_json_over_http(client: RawClient, admin: Admin) -> None:
    open_producer(client, TOPIC, schema=order("int", SchemaType.KEY_VALUE))
    (found,) = admin.list_schemas("orders")
    assert json.loads(found["data"]) == {"key": "", "value": record("Order", count="int")}


def test_first_consumer_is_protected_from_later_producers(client: RawClient) -> None:
    client.request(subscribe(order("int")), commands.Success)
    error = client.request(producer_command(TOPIC, schema=order("string")), commands.Error)
    assert error.error == ServerError.INCOMPATIBLE_SCHEMA


@pytest.mark.nightly
def test_readers_and_late_consumers_register_nothing(client: RawClient, admin: Admin) -> None:
    client.request(subscribe(order("int"), durable=False), commands.Success)
    open_producer(client, TOPIC)
    send(client, single_entry(b"plain"))
    client.request(subscribe(order("int")), commands.Success)
    assert admin.list_schemas("orders") == []
