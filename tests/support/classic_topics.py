"""Classic topics in a real broker, with Apache's Python client."""

import threading
from contextlib import ExitStack
from typing import Any, Self
from urllib.parse import quote

import pytest

from tests.support.pulsar import PulsarCluster

CLASSIC_TOPICS = "/admin/v2/scalable-classic-topics"
SUBSCRIPTION = "etl"
SEND_INTERVAL_SECONDS = 0.02


def list_in_every_poll(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("scalable.services.attached.classic_listing.REFRESH_MS", 0)


class ClassicTopics(ExitStack):
    """The classic topics of one namespace. Their clients stop at the end of the `with` block."""

    def __init__(self, cluster: PulsarCluster, namespace: str) -> None:
        super().__init__()
        self.cluster, self.namespace = cluster, namespace

    def __enter__(self) -> Self:
        self.admin = self.enter_context(self.cluster.admin())
        return self

    def call(self, method: str, name: str, suffix: str = "", body: object = None) -> None:
        self.admin.request(method, f"persistent/{self.namespace}/{quote(name, safe='')}{suffix}", json=body)

    def create(self, name: str, *, partitions: int = 0) -> None:
        self.call("PUT", name, "/partitions" if partitions else "", partitions or None)

    def leave_backlog(self, name: str, *, messages: int) -> None:
        self.call("PUT", name, f"/subscription/{SUBSCRIPTION}")
        producer = self._connect().create_producer(self._full_name(name))
        for _ in range(messages):
            producer.send(b"waiting")
        producer.close()

    def start_skewed_traffic(self, name: str, *, consumers: int) -> None:
        """Keep sending one key. The failover consumers acknowledge nothing."""
        import pulsar  # It is optional.

        client = self._connect()
        for number in range(consumers):
            client.subscribe(
                self._full_name(name),
                SUBSCRIPTION,
                consumer_type=pulsar.ConsumerType.Failover,
                consumer_name=f"worker-{number}",
            )
        producer = client.create_producer(self._full_name(name), producer_name="checkout")
        stop = threading.Event()

        def send() -> None:
            while not stop.wait(SEND_INTERVAL_SECONDS):
                producer.send(b"x" * 100, partition_key="hot")

        thread = threading.Thread(target=send)
        thread.start()
        self.callback(thread.join)
        self.callback(stop.set)

    def _connect(self) -> Any:
        import pulsar

        client = pulsar.Client(
            self.cluster.service_url, logger=pulsar.ConsoleLogger(pulsar.LoggerLevel.Error)
        )
        self.callback(client.close)
        return client

    def _full_name(self, name: str) -> str:
        return f"persistent://{self.namespace}/{name}"
