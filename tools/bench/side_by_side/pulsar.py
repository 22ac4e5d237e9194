"""Apache Pulsar through its blocking Python client, which wraps the C++ client."""

from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from time import perf_counter
from typing import Any
from uuid import uuid4

import pulsar

from tools.bench.messages import Pair
from tools.bench.side_by_side.sdk import (
    BATCH_MESSAGES,
    SUBSCRIPTIONS,
    WAIT_SECONDS,
    Ping,
    RestApi,
    ping_blocking,
)

WAIT_MS = WAIT_SECONDS * 1000
# By default, the client does not batch. These are the size limits of our producer.
BATCH_SEND = {
    "batching_enabled": True,
    "batching_max_messages": BATCH_MESSAGES,
    "batching_max_allowed_size_in_bytes": 256 * 1024,
    "batching_max_publish_delay_ms": 5,
    "max_pending_messages": 50_000,
    "block_if_queue_full": True,
}
# The default queue holds only one batch, so the client could not fetch ahead.
BATCH_RECEIVE = {
    "batch_receive_policy": pulsar.ConsumerBatchReceivePolicy(BATCH_MESSAGES, -1, WAIT_MS),
    "receiver_queue_size": 10 * BATCH_MESSAGES,
}


class PulsarSide:
    def __init__(self, service_url: str, api: RestApi) -> None:
        self._service_url, self._api = service_url, api

    def _connect(self) -> closing[Any]:
        return closing(
            pulsar.Client(self._service_url, logger=pulsar.ConsoleLogger(pulsar.LoggerLevel.Error))
        )

    @contextmanager
    def topic(self) -> Iterator[str]:
        topic = f"public/default/bench-{uuid4().hex[:12]}"
        self._api.call("PUT", f"persistent/{topic}")
        with self._connect() as client:
            for subscription in SUBSCRIPTIONS.values():
                client.subscribe(topic, subscription).close()
        yield topic
        self._api.call("DELETE", f"persistent/{topic}?force=true")

    def produce(self, topic: str, messages: Sequence[Pair], *, batched: bool) -> float:
        # The client has no batch call. Its fastest mode is to go without a receipt per message.
        on_receipt = None if batched else lambda result, message_id: None
        with self._connect() as client:
            producer = client.create_producer(topic, **BATCH_SEND)
            started = perf_counter()
            for key, value in messages:
                producer.send_async(value, on_receipt, partition_key=key)
            producer.flush()
            return perf_counter() - started

    def consume(self, topic: str, count: int, *, batched: bool) -> tuple[float, list[bytes]]:
        values: list[bytes] = []
        started = perf_counter()
        with self._connect() as client:
            consumer = client.subscribe(topic, SUBSCRIPTIONS[batched], **(BATCH_RECEIVE if batched else {}))
            while len(values) < count:
                if batched:
                    messages = consumer.batch_receive()
                else:
                    messages = [consumer.receive(WAIT_MS) for _ in range(BATCH_MESSAGES)]
                values += [message.data() for message in messages]
                consumer.acknowledge_cumulative(messages[-1])
            return perf_counter() - started, values

    def ping(self, topic: str, messages: Sequence[Pair]) -> list[Ping]:
        with self._connect() as client:
            producer, consumer = client.create_producer(topic), client.subscribe(topic, SUBSCRIPTIONS[False])

            def receive() -> tuple[float, bytes]:
                message, arrived = consumer.receive(WAIT_MS), perf_counter()
                consumer.acknowledge_cumulative(message)
                return arrived, message.data()

            return ping_blocking(
                messages, lambda key, value: producer.send(value, partition_key=key), receive
            )
