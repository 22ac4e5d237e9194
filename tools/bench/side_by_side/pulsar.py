"""Apache Pulsar through its blocking Python client, which wraps the C++ client."""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, closing, contextmanager
from time import perf_counter
from typing import Any

import pulsar

from launch.embedded.pulsar import embedded_pulsar
from tools.bench.harness import Bench
from tools.bench.side_by_side.rest import RestApi
from tools.bench.side_by_side.rounds import (
    BATCH_MESSAGES,
    PRODUCT,
    WAIT_SECONDS,
    Batch,
    Ping,
    Reading,
    ping_blocking,
    unique_name,
)
from tools.bench.side_by_side.sdk import BlockingSide
from tools.sandbox import LiveNode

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
UNBATCHED_SEND = {"max_pending_messages": 1_000, "block_if_queue_full": True}
# The default queue holds only one batch, so the client could not fetch ahead.
BATCH_RECEIVE = {
    "batch_receive_policy": pulsar.ConsumerBatchReceivePolicy(BATCH_MESSAGES, -1, WAIT_MS),
    "receiver_queue_size": 10 * BATCH_MESSAGES,
}


class _ClientSide:
    """Without `batched`, every message has its own receive call, and every send has a callback."""

    def __init__(self, service_url: str, authentication: object = None, *, batched: bool = True) -> None:
        self._service_url = service_url
        self._authentication = authentication
        self._batched = batched
        self.send_options: Mapping[str, object] = BATCH_SEND

    def connect(self) -> closing[Any]:
        logger = pulsar.ConsoleLogger(pulsar.LoggerLevel.Error)
        return closing(pulsar.Client(self._service_url, self._authentication, logger=logger))

    def produce(self, topic: str, batches: Iterable[Batch]) -> float:
        # The client has no batch call. Its fastest mode is to go without a receipt per message.
        on_receipt = None if self._batched else lambda result, message_id: None
        with self.connect() as client:
            producer = client.create_producer(topic, **self.send_options)
            started = perf_counter()
            for batch in batches:
                for key, value in batch:
                    producer.send_async(value, on_receipt, partition_key=key)
            producer.flush()
            return perf_counter() - started

    def consume(self, topic: str, subscription: str, reading: Reading) -> None:
        with self.connect() as client:
            consumer = client.subscribe(topic, subscription, **(BATCH_RECEIVE if self._batched else {}))
            while not reading.done:
                if self._batched:
                    messages = consumer.batch_receive()
                else:
                    messages = [consumer.receive(WAIT_MS) for _ in range(BATCH_MESSAGES)]
                consumer.acknowledge_cumulative(messages[-1])
                reading.add([message.data() for message in messages])

    def ping(self, topic: str, subscription: str, messages: Batch, gap_seconds: float) -> list[Ping]:
        with self.connect() as client:
            producer = client.create_producer(topic)
            consumer = client.subscribe(topic, subscription)

            def receive() -> tuple[float, bytes]:
                message = consumer.receive(WAIT_MS)
                arrived = perf_counter()
                consumer.acknowledge_cumulative(message)
                return arrived, message.data()

            return ping_blocking(
                messages, gap_seconds, lambda key, value: producer.send(value, partition_key=key), receive
            )


class PulsarSide(_ClientSide):
    """Starts a standalone that syncs its journal, with or without its default wait of 1 ms for more."""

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
        super().__init__(server.service_url, batched=batched)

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


class ListenerSide(_ClientSide):
    """The same client on a node's binary listener."""

    name = f"{PRODUCT} (pulsar-client)"

    def __init__(self, node: LiveNode) -> None:
        super().__init__(node.binary_url, pulsar.AuthenticationToken(node.admin_token))
        self._sdk = BlockingSide(node)

    def topic(self) -> AbstractContextManager[str]:
        return self._sdk.topic()

    def subscribe(self, topic: str) -> str:
        return self._sdk.subscribe(topic)
