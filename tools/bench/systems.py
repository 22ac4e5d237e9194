"""The brokers and clients on which the benchmarks of ordered consumers run."""

import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass
from threading import Event
from typing import Any

import pulsar

from scalable.client import Admin, Producer, StreamConsumer
from tools.bench.harness import Bench
from tools.bench.scaling_out import Handler, Send
from tools.bench.side_by_side.pulsar import ListenerSide, PulsarSide
from tools.bench.side_by_side.rounds import PRODUCT, unique_name
from tools.bench.traffic import SUBSCRIPTION
from tools.sandbox import LiveNode

RECEIVE_TIMEOUT_MS = 250


@dataclass
class Sdk:
    name: str
    node: LiveNode
    segments: int = 1

    @contextmanager
    def topic(self) -> Iterator[str]:
        topic = unique_name()
        with Admin(self.node.url, self.node.admin_token) as admin:
            admin.create_topic(topic, initial_segments=self.segments)
            yield topic
            admin.delete_topic(topic, force=True)

    @contextmanager
    def producer(self, topic: str) -> Iterator[Send]:
        with Producer(self.node.url, topic, self.node.admin_token) as producer:
            yield producer.submit

    def consume(self, topic: str, handle: Handler, stopping: Event) -> None:
        url = self.node.url
        token = self.node.admin_token
        with StreamConsumer(url, topic, SUBSCRIPTION, token, initial_position="earliest") as consumer:
            while not stopping.is_set():
                with suppress(TimeoutError):
                    message = consumer.receive(RECEIVE_TIMEOUT_MS / 1000)
                    handle(message.value)
                    consumer.acknowledge(message)


@dataclass
class KeyShared:
    name: str
    connect: Callable[[], AbstractContextManager[Any]]
    create_topic: Callable[[], AbstractContextManager[str]]
    commit_seconds: float = 0

    def topic(self) -> AbstractContextManager[str]:
        return self.create_topic()

    @contextmanager
    def producer(self, topic: str) -> Iterator[Send]:
        with self.connect() as client:
            producer = client.create_producer(topic, block_if_queue_full=True)  # Or it would drop messages.
            yield lambda key, value: producer.send_async(value, None, partition_key=key)
            producer.flush()

    def consume(self, topic: str, handle: Handler, stopping: Event) -> None:
        with self.connect() as client:
            consumer = client.subscribe(
                topic,
                SUBSCRIPTION,
                pulsar.ConsumerType.KeyShared,
                initial_position=pulsar.InitialPosition.Earliest,
            )

            unacknowledged = []
            committed_at = time.monotonic()
            while not stopping.is_set():
                with suppress(pulsar.Timeout):
                    message = consumer.receive(RECEIVE_TIMEOUT_MS)
                    handle(message.data())
                    unacknowledged.append(message)

                if time.monotonic() >= committed_at + self.commit_seconds:
                    for message in unacknowledged:
                        consumer.acknowledge(message)
                    unacknowledged = []
                    committed_at = time.monotonic()
            consumer.close()


def start_key_shared(bench: Bench, node: LiveNode) -> tuple[KeyShared, KeyShared]:
    """Start Apache Pulsar. Return its Key_Shared system and that of the node."""
    apache = PulsarSide(bench)
    node_system = KeyShared(PRODUCT, ListenerSide(node).connect, Sdk(PRODUCT, node).topic)
    return KeyShared(apache.name, apache.connect, apache.topic), node_system
