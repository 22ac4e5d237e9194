"""Apache Pulsar through its blocking Python client, which wraps the C++ client."""

from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from time import perf_counter
from typing import Any

import pulsar

from launch.embedded.pulsar import embedded_pulsar
from tools.bench.harness import Bench
from tools.bench.side_by_side.rest import RestApi
from tools.bench.side_by_side.rounds import (
    BATCH_MESSAGES,
    WAIT_SECONDS,
    Batch,
    Ping,
    Reading,
    ping_blocking,
    unique_name,
)

SETTINGS = {
    "managedLedgerNewEntriesCheckDelayInMillis": "0",
    "journalMaxBackups": "0",  # By default, 10 GB of old journals stay on the disk.
}
NO_JOURNAL_WAIT = {"journalMaxGroupWaitMSec": "0", "journalFlushWhenQueueEmpty": "true"}
WAIT_MS = WAIT_SECONDS * 1000
EARLIEST = {"ledgerId": -1, "entryId": -1}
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
    """Starts a standalone that syncs its journal, with or without the default wait of 1 ms for more writes.

    Without `batched`, every message has its own receive call, and every send has a callback.
    """

    def __init__(self, bench: Bench, *, journal_wait: bool = True, batched: bool = True) -> None:
        server = embedded_pulsar(
            directory=bench.directory / f"pulsar-{unique_name()}",
            report=bench.report,
            settings=SETTINGS if journal_wait else SETTINGS | NO_JOURNAL_WAIT,
        )
        bench.report("  starting Apache Pulsar")
        bench.processes.run(server.spec)
        self.api = RestApi(server.admin_url, {})
        version = self.api.call("GET", "brokers/version").decode().strip('"')
        self.name = f"Pulsar {version}" + ("" if journal_wait else " without its journal wait")
        self._service_url, self._batched = server.service_url, batched

    def _connect(self) -> closing[Any]:
        return closing(
            pulsar.Client(self._service_url, logger=pulsar.ConsoleLogger(pulsar.LoggerLevel.Error))
        )

    @contextmanager
    def topic(self) -> Iterator[str]:
        topic = f"public/default/{unique_name()}"
        self.api.call("PUT", f"persistent/{topic}")
        self.subscribe(topic)  # Pulsar deletes the messages that no subscription needs.
        yield topic
        self.api.call("DELETE", f"persistent/{topic}?force=true")

    def subscribe(self, topic: str) -> str:
        name = unique_name()
        self.api.call("PUT", f"persistent/{topic}/subscription/{name}", EARLIEST)
        return name

    def produce(self, topic: str, batches: Iterable[Batch]) -> float:
        # The client has no batch call. Its fastest mode is to go without a receipt per message.
        on_receipt = None if self._batched else lambda result, message_id: None
        with self._connect() as client:
            producer = client.create_producer(topic, **BATCH_SEND)
            started = perf_counter()
            for batch in batches:
                for key, value in batch:
                    producer.send_async(value, on_receipt, partition_key=key)
            producer.flush()
            return perf_counter() - started

    def consume(self, topic: str, subscription: str, reading: Reading) -> None:
        with self._connect() as client:
            consumer = client.subscribe(topic, subscription, **(BATCH_RECEIVE if self._batched else {}))
            while not reading.done:
                if self._batched:
                    messages = consumer.batch_receive()
                else:
                    messages = [consumer.receive(WAIT_MS) for _ in range(BATCH_MESSAGES)]
                consumer.acknowledge_cumulative(messages[-1])
                reading.add([message.data() for message in messages])

    def ping(self, topic: str, subscription: str, messages: Batch, gap_seconds: float) -> list[Ping]:
        with self._connect() as client:
            producer, consumer = client.create_producer(topic), client.subscribe(topic, subscription)

            def receive() -> tuple[float, bytes]:
                message, arrived = consumer.receive(WAIT_MS), perf_counter()
                consumer.acknowledge_cumulative(message)
                return arrived, message.data()

            return ping_blocking(
                messages, gap_seconds, lambda key, value: producer.send(value, partition_key=key), receive
            )
