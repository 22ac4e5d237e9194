"""What Apache's clients write, the SDK and REST read, and the reverse."""

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from scalable.client import Admin, Producer, StreamConsumer
from scalable.domain.operations import OperationKind
from scalable.pulsar.client import import_pulsar
from tests.support.classic import create_keys
from tests.support.paths import ROOT
from tests.support.processes import LiveNode
from tests.support.pulsar import java_command
from tests.support.topology import drive, make_topic, read_all, request
from tests.support.waiting import TIMEOUT_SECONDS

pytestmark = pytest.mark.pulsar

TIMEOUT_MS = TIMEOUT_SECONDS * 1_000
GUIDE = ROOT / "docs/how-to/pulsar-clients.md"


@pytest.fixture
def pulsar() -> Any:
    return import_pulsar()


@pytest.fixture
def client(pulsar: Any, live_node: LiveNode) -> Iterator[Any]:
    token = pulsar.AuthenticationToken(live_node.admin_token)
    client = pulsar.Client(live_node.binary_url, token, operation_timeout_seconds=TIMEOUT_SECONDS)
    yield client
    client.close()


def create_producer(client: Any, **options: Any) -> Any:
    return client.create_producer("orders", send_timeout_millis=TIMEOUT_MS, **options)


def subscribe(client: Any, pulsar: Any, **options: Any) -> Any:
    earliest = pulsar.InitialPosition.Earliest
    return client.subscribe("orders", "q", pulsar.ConsumerType.Shared, initial_position=earliest, **options)


def test_sdk_reads_every_compression_across_a_split(pulsar: Any, client: Any, live_node: LiveNode) -> None:
    topic, codecs, results = make_topic("orders", segments=1), ("NONE", "LZ4", "ZLib", "ZSTD", "SNAPPY"), []
    producers = {
        name: create_producer(
            client,
            producer_name=name,
            batching_enabled=True,
            compression_type=getattr(pulsar.CompressionType, name),
        )
        for name in codecs
    }
    for number in range(40):
        if number == 20:
            drive(request(OperationKind.SPLIT, topic))
        for name, producer in producers.items():
            fields = {
                "partition_key": f"{name}-{number % 4}",
                "properties": {"n": str(number)},
                "event_timestamp": 1 + number,
            }
            producer.send_async(b"%d" % number, lambda result, _: results.append(result), **fields)
            if number % 20 == 19:
                producer.flush()

    with StreamConsumer(live_node.url, "orders", "s", live_node.admin_token) as consumer:
        received = []
        for _ in range(200):
            received.append(message := consumer.receive(timeout_seconds=TIMEOUT_SECONDS))
            consumer.acknowledge(message)

    assert set(results) == {pulsar.Result.Ok}
    for name in codecs:
        for key in range(4):
            own = [each for each in received if each.key == f"{name}-{key}"]
            assert [
                (each.value, each.properties, each.event_time_ms, each.producer_name) for each in own
            ] == [(b"%d" % number, {"n": str(number)}, 1 + number, name) for number in range(key, 40, 4)]


def test_client_reads_what_the_sdk_wrote(pulsar: Any, client: Any, live_node: LiveNode) -> None:
    make_topic("orders", segments=1)
    with Producer(live_node.url, "orders", live_node.admin_token) as producer:
        producer.send("ключ", b"\xff", properties={"a": "b"}, event_time_ms=5)

    message = subscribe(client, pulsar).receive(TIMEOUT_MS)

    fields = message.partition_key(), message.data(), message.properties(), message.event_timestamp()
    assert fields == ("ключ", b"\xff", {"a": "b"}, 5)


def test_encrypted_message_stays_intact_and_is_labelled(
    pulsar: Any, client: Any, live_node: LiveNode, tmp_path: Path
) -> None:
    topic, keys = make_topic("orders", segments=1), create_keys(tmp_path)
    options = {"compression_type": pulsar.CompressionType.LZ4, "schema": pulsar.schema.StringSchema()}

    create_producer(client, encryption_key="k", crypto_key_reader=keys, producer_name="p", **options).send(
        "secret"
    )

    assert subscribe(client, pulsar, crypto_key_reader=keys).receive(TIMEOUT_MS).data() == b"secret"
    with Admin(live_node.url, live_node.admin_token) as admin:
        (shown,) = admin.browse_messages(topic.name)["messages"]
    assert (shown["encrypted"], shown["producerName"], shown["schemaVersion"]) == (True, "p", 0)
    with StreamConsumer(live_node.url, "orders", "s", live_node.admin_token) as consumer:
        message = consumer.receive(timeout_seconds=TIMEOUT_SECONDS)
    assert (message.encrypted, message.schema_version, b"secret" in message.value) == (True, 0, False)


@pytest.mark.nightly
def test_chunked_message_fails_and_the_producer_continues(pulsar: Any, client: Any) -> None:
    topic = make_topic("orders", segments=1)
    producer = create_producer(client, chunking_enabled=True)

    with pytest.raises(pulsar.ChecksumError):
        producer.send(bytes(8 * 1024 * 1024))
    producer.send(b"next")

    assert read_all(topic) == ["next"]


def test_fenced_producer_fails_its_sends(pulsar: Any, client: Any) -> None:
    topic, modes = make_topic("orders", segments=1), pulsar.ProducerAccessMode
    first = create_producer(client, access_mode=modes.Exclusive)
    first.send(b"first")

    second = create_producer(client, access_mode=modes.ExclusiveWithFencing)

    with pytest.raises(pulsar.ProducerFenced):
        first.send(b"late")
    second.send(b"second")
    assert read_all(topic) == ["first", "second"]


@pytest.mark.nightly
def test_client_reports_a_rejected_token(pulsar: Any, live_node: LiveNode) -> None:
    client = pulsar.Client(live_node.binary_url, pulsar.AuthenticationToken("nonsense"))

    with pytest.raises(pulsar.AuthenticationError):
        create_producer(client)
    client.close()


@pytest.mark.nightly
@pytest.mark.parametrize(("language", "file"), [("python", "hello.py"), ("java", "Hello.java")])
def test_example_in_the_guide_runs(live_node: LiveNode, tmp_path: Path, language: str, file: str) -> None:
    make_topic("orders")
    (source,) = re.findall(rf"```{language}\n(.*?)```", GUIDE.read_text(), re.DOTALL)
    path = tmp_path / file
    path.write_text(source.replace("pulsar://127.0.0.1:6650", live_node.binary_url))
    command = java_command(path) if language == "java" else [sys.executable, str(path)]
    environment = {**os.environ, "SCALABLE_TOKEN": live_node.admin_token}

    result = subprocess.run(
        command, env=environment, capture_output=True, text=True, timeout=240, check=False
    )

    assert (result.returncode, "Hello from" in result.stdout) == (0, True), result.stdout + result.stderr
