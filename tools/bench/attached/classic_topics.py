"""Classic topics in a real Pulsar, with traffic from Apache's Python client."""

from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from threading import Event

import httpx
import pulsar

from scalable.domain.partitions import partition_names
from tools.bench.installation import in_background
from tools.bench.traffic import SUBSCRIPTION

PARTITIONS = 5
SEND_INTERVAL_SECONDS = 0.5


def create_topics(api: httpx.Client, paths: Sequence[str], *, unloaded: Sequence[str]) -> None:
    """Create partitioned topics with a subscription. The broker then keeps all but `unloaded` loaded."""

    def create(path: str) -> None:
        api.put(f"/admin/v2/persistent/{path}/partitions", json=PARTITIONS).raise_for_status()
        api.put(f"/admin/v2/persistent/{path}/subscription/{SUBSCRIPTION}").raise_for_status()
        if path in unloaded:
            api.put(f"/admin/v2/persistent/{path}/unload").raise_for_status()

    with ThreadPoolExecutor(8) as threads:
        list(threads.map(create, paths))


def count_loaded(api: httpx.Client, paths: Sequence[str]) -> int:
    """Return how many of the topics have a partition in the broker's last report."""
    report = api.get("/admin/v2/broker-stats/topics").raise_for_status().text
    return sum(
        any(f'"persistent://{partition}"' in report for partition in partition_names(path, PARTITIONS))
        for path in paths
    )


@contextmanager
def steady_traffic(service_url: str, paths: Sequence[str]) -> Iterator[None]:
    """Give each topic a producer and a consumer."""
    topics = [f"persistent://{path}" for path in paths]
    logger = pulsar.ConsoleLogger(pulsar.LoggerLevel.Error)

    with closing(pulsar.Client(service_url, logger=logger)) as client:
        producers = [client.create_producer(topic) for topic in topics]
        consumers = [client.subscribe(topic, SUBSCRIPTION) for topic in topics]

        def exchange(stop: Event) -> None:
            while not stop.wait(SEND_INTERVAL_SECONDS):
                for producer, consumer in zip(producers, consumers, strict=True):
                    producer.send(b"x" * 100)
                    consumer.acknowledge(consumer.receive(timeout_millis=60_000))

        with in_background(exchange):
            yield
