"""A subscription's rate limit holds for all its consumers and nodes together, and loses nothing."""

import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any

import pulsar
import pytest

from scalable.client import Admin, QueueConsumer, StreamConsumer
from scalable.metadata.topics import TopicRecord
from scalable.services.messages.publish import NewMessage, publish
from scalable.wire.records.batch import Record
from tests.support import classic
from tests.support.consumer_kinds import KINDS, LAST, consume
from tests.support.processes import LiveNode, ProcessFactory
from tests.support.rest.changes import rate_limit
from tests.support.services.aged_topics import split
from tests.support.topology import make_topic
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

WHOLE_ENTRIES = {"classic-exclusive", "classic-failover", "v5-stream"}
RATE = 50
WINDOW_SECONDS = 10


def store(topic: TopicRecord, numbers: range) -> None:
    """Store one batch per segment."""
    records = [Record(f"key-{number % classic.KEYS}", b"%d" % number) for number in numbers]
    publish(name=topic.name, messages=list(map(NewMessage, records)))


def test_every_kind_of_consumer_is_slowed_until_the_limit_is_removed(
    live_node: LiveNode, admin: Admin
) -> None:
    """The first batch has the allowance of two minutes."""
    topic = make_topic(segments=1)
    kinds = [kind for kind in KINDS if KINDS[kind].subscription]
    for kind in kinds:
        admin.create_subscription(topic.name, kind, **KINDS[kind].subscription)
        admin.apply_changes([rate_limit(topic.name, kind, 5)])
    store(topic, range(600))
    publish(name=topic.name, messages=[NewMessage(Record("key-0", LAST))])
    received = {kind: list[bytes]() for kind in kinds}

    def collect(kind: str) -> None:
        for value in consume(kind, live_node, topic):
            received[kind].append(value)

    with ThreadPoolExecutor(len(kinds)) as pool:
        started_at = time.monotonic()
        reads = pool.map(collect, kinds)
        try:
            wait_until(lambda: all(len(values) >= 8 for values in received.values()))
            for kind, values in received.items():
                allowed = 600 if kind in WHOLE_ENTRIES else 5 * (time.monotonic() - started_at + 1)
                assert len(values) <= allowed, kind
        finally:
            for kind in kinds:
                admin.apply_changes([rate_limit(topic.name, kind, None)])
        list(reads)

    expected = [*(b"%d" % number for number in range(600)), LAST]
    assert [kind for kind in kinds if received[kind] != expected] == []


class Tally:
    """What the consumers of one subscription have received, and when."""

    def __init__(self) -> None:
        self.arrivals: list[tuple[float, int]] = []
        self.stop = threading.Event()

    def read_sdk(self, consumer_class: Any, node: LiveNode, topic: TopicRecord, subscription: str) -> None:
        with consumer_class(node.url, topic.name, subscription, node.admin_token) as consumer:
            while not self.stop.is_set():
                with suppress(TimeoutError):
                    message = consumer.receive(timeout_seconds=0.2)
                    self.arrivals.append((time.monotonic(), int(message.value)))
                    consumer.acknowledge(message)

    def read_pulsar(self, kind: Any, node: LiveNode, topic: TopicRecord, subscription: str) -> None:
        with classic.connect(node) as client:
            consumer = client.subscribe(classic.name_of(topic), subscription, kind)
            while not self.stop.is_set():
                with suppress(pulsar.Timeout):
                    message = consumer.receive(200)
                    self.arrivals.append((time.monotonic(), int(message.data())))
                    consumer.acknowledge(message)

    def count_first_window(self) -> int:
        started_at, _ = self.arrivals[0]
        return sum(at < started_at + WINDOW_SECONDS for at, _ in self.arrivals)


@pytest.mark.nightly
def test_limit_holds_on_two_nodes_under_traffic_and_through_a_split(processes: ProcessFactory) -> None:
    nodes = [processes.node()]
    topic = make_topic(segments=2)
    tallies = {name: Tally() for name in ("stream", "queue", "key-shared")}
    readers: dict[str, list[Callable[..., None]]] = {
        "stream": [partial(tallies["stream"].read_sdk, StreamConsumer)],
        "queue": [
            partial(tallies["queue"].read_sdk, QueueConsumer),
            partial(tallies["queue"].read_pulsar, pulsar.ConsumerType.Shared),
        ],
        "key-shared": [partial(tallies["key-shared"].read_pulsar, pulsar.ConsumerType.KeyShared)],
    }

    def have_all(count: int) -> bool:
        return all(len(tally.arrivals) >= count for tally in tallies.values())

    with Admin(nodes[0].url, nodes[0].admin_token) as admin, ThreadPoolExecutor(8) as pool:
        for name in tallies:
            admin.create_subscription(topic.name, name, kind="QUEUE" if name == "queue" else "STREAM")
            admin.apply_changes([rate_limit(topic.name, name, RATE)])
        nodes.append(processes.node())  # It must learn of the limits when it starts.
        runs = [
            pool.submit(read, node, topic, name)
            for name in readers
            for read in readers[name]
            for node in nodes
        ]

        try:
            for name in tallies:
                wait_until(lambda name=name: len(admin.get_subscription(topic.name, name)["consumers"]) >= 2)
            store(topic, range(300))
            wait_until(lambda: have_all(50))
            split(topic, 0)
            for first in range(300, 700, 100):
                store(topic, range(first, first + 100))
                wait_until(lambda first=first: have_all(first - 200))
            wait_until(lambda: have_all(700))
        finally:
            for tally in tallies.values():
                tally.stop.set()
        for run in runs:
            run.result()

    counts = {name: tally.count_first_window() for name, tally in tallies.items()}
    assert counts == pytest.approx(dict.fromkeys(tallies, RATE * WINDOW_SECONDS), rel=0.1)
    for name, tally in tallies.items():
        numbers = [number for _, number in tally.arrivals]
        assert sorted(numbers) == list(range(700)), name
        assert name == "queue" or classic.by_key(numbers) == classic.by_key(range(700)), name
