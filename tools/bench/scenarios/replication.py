"""What a hundred quiet replicated topics cost, and how much they delay a busy one.

Two installations run on this machine. Each has its own PostgreSQL, node, replicator and periodic tasks. The
quiet topics are replicated one way, and each has a replicated subscription. They do not exist in the rounds
of the baseline.

* **Transactions** are those of both databases in 30 seconds without any message, including reads.
* **Lag** is the time from a send on one side to its receipt on the other, at 200 messages a second.
* **Backlog.** A topic with 150 MB starts to replicate. Each quiet topic gets a message every ten seconds.
"""

import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import cycle
from statistics import median
from typing import NamedTuple
from unittest.mock import patch
from uuid import uuid4

import psycopg

from scalable.client import Admin, Producer, StreamConsumer, install_sigterm_handler
from tools.bench.harness import Bench
from tools.bench.messages import STAMP, MessageSource, verify
from tools.bench.results import Comparison
from tools.bench.traffic import SUBSCRIPTION, Target, temporary_topic
from tools.sandbox import ProcessFactory, Sandbox

PEER = "west"
QUIET_TOPICS = 100
QUIET_INTERVAL_SECONDS = 10
SETTLE_SECONDS = 11
"""An idle PostgreSQL connection reports its counters within ten seconds."""
IDLE_SECONDS = 30
MESSAGES_PER_SECOND = 200
BACKLOG_MB = 150
TIMEOUT_SECONDS = 300


class Round(NamedTuple):
    transactions_per_second: float
    lag_ms: float
    backlog_seconds: float


class Site:
    """One installation, with all its processes."""

    def __init__(self, processes: ProcessFactory, database_url: str) -> None:
        self.node = processes.node()
        processes.worker()
        processes.beat()
        processes.replicator()

        self.admin = Admin(self.node.url, self.node.admin_token)
        self._database_url = database_url

    def count_transactions(self) -> int:
        with psycopg.connect(self._database_url) as connection:
            [(count,)] = connection.execute("SELECT sum(xact_commit + xact_rollback) FROM pg_stat_database")
        return int(count)


def run(bench: Bench) -> Iterator[Comparison]:
    install_sigterm_handler()
    bench.rounds = bench.size(3, quick=1)
    topic_count = bench.size(QUIET_TOPICS, quick=5)

    with _start_peer(bench) as west:
        pair = Pair(bench, Site(bench.processes, bench.database_url), west)
        alone, beside = bench.interleave(
            "replication", lambda: pair.measure(0), lambda: pair.measure(topic_count), warm_up_rounds=0
        )

    yield Comparison(
        label="Database transactions a second that an idle topic adds",
        unit="",
        product=[
            (with_topics.transactions_per_second - without.transactions_per_second) / topic_count
            for without, with_topics in zip(alone, beside, strict=True)
        ],
        required="<= 2",
        goal="<= 0.1",
    )
    yield Comparison(
        label="Median lag of a busy topic",
        unit="ms",
        sides=("Alone", "Beside the quiet topics"),
        baseline=[outcome.lag_ms for outcome in alone],
        product=[outcome.lag_ms for outcome in beside],
        required="<= 1.5",
        goal="<= 1",
    )
    yield Comparison(
        label="Time to ship a backlog",
        unit="s",
        sides=("Alone", "Beside the quiet topics"),
        baseline=[outcome.backlog_seconds for outcome in alone],
        product=[outcome.backlog_seconds for outcome in beside],
        required="<= 2",
        goal="<= 1.1",
    )


@contextmanager
def _start_peer(bench: Bench) -> Iterator[Site]:
    with patch.dict(os.environ):  # A sandbox would use the servers that these variables name.
        del os.environ["DATABASE_URL"], os.environ["REDIS_URL"]
        sandbox = Sandbox(durable=True)
        own_settings = sandbox.environment()

    try:
        sandbox.start()
        own_settings |= sandbox.postgres_settings
        environment = {name: own_settings[name] for name in bench.environment}

        migrate = [sys.executable, "-m", "django", "migrate", "--verbosity", "0"]
        subprocess.run(migrate, env=os.environ | environment, check=True)
        yield Site(ProcessFactory(sandbox, environment), environment["DATABASE_URL"])
    finally:
        sandbox.stop()


class Pair:
    """Two installations, of which `east` replicates to `west`."""

    def __init__(self, bench: Bench, east: Site, west: Site) -> None:
        self._bench = bench
        self._east = east
        self._west = west
        east.admin.set_peer(PEER, url=west.node.url, token=west.node.admin_token)

    def measure(self, topic_count: int) -> Round:
        with self._quiet_topics(topic_count) as topics:
            self._bench.flush_disk()
            time.sleep(self._bench.size(SETTLE_SECONDS, quick=0))
            outcome = Round(self._measure_transactions(), self._measure_lag(), self._measure_backlog(topics))

        self._bench.report(f"      {topic_count} quiet topics: {outcome}")
        return outcome

    @contextmanager
    def _quiet_topics(self, count: int) -> Iterator[list[str]]:
        east, west = self._east.admin, self._west.admin
        namespace = f"public/quiet-{uuid4().hex[:8]}"
        topics = [f"{namespace}/orders-{number}" for number in range(count)]
        for admin in (east, west):
            admin.create_namespace(namespace)

        for topic in topics:
            east.create_topic(topic)
            east.create_subscription(topic, SUBSCRIPTION)
            east.enable_subscription_replication(topic, SUBSCRIPTION)
        east.enable_replication(namespace, PEER)

        def count_ready() -> int:
            return sum(source["readyTopics"] for source in west.check_failover(namespace)["sources"])

        _wait_until(lambda: count_ready() == count, interval_seconds=1)
        yield topics

        east.remove_replication(namespace, PEER)
        for admin in (east, west):
            admin.delete_namespace(namespace, force=True)

    @contextmanager
    def _busy_topic(self) -> Iterator[Target]:
        with temporary_topic(self._east.node) as target:
            self._west.admin.create_topic(target.topic)
            yield target
            self._east.admin.remove_replication(target.topic, PEER)
        self._west.admin.delete_topic(target.topic, force=True)

    def _measure_transactions(self) -> float:
        sites = self._east, self._west
        seconds = self._bench.size(IDLE_SECONDS, quick=1)

        before = sum(site.count_transactions() for site in sites)
        time.sleep(seconds)
        return (sum(site.count_transactions() for site in sites) - before) / seconds

    def _measure_lag(self) -> float:
        total = int(self._bench.round_seconds * MESSAGES_PER_SECOND)
        west = self._west.node
        values = []
        lags_ms: list[float] = []

        with (
            self._busy_topic() as target,
            StreamConsumer(west.url, target.topic, SUBSCRIPTION, west.admin_token) as consumer,
            ThreadPoolExecutor(1) as thread,
        ):
            self._east.admin.enable_replication(target.topic, PEER)
            sending = thread.submit(_send_steadily, target, total)
            for _ in range(total):
                message = consumer.receive(TIMEOUT_SECONDS)
                *_, sent_at = STAMP.unpack_from(message.value)
                lags_ms.append((time.monotonic() - sent_at) * 1000)
                values.append(message.value)
                consumer.acknowledge(message)
            sending.result()

        verify(values, [total])
        return median(lags_ms[total // 4 :])  # The first messages wait for the link to start.

    def _measure_backlog(self, quiet_topics: Sequence[str]) -> float:
        east = self._east.admin
        source = MessageSource(size_bytes=1_000)

        def count_shipped(topic: str) -> int:
            return sum(link["replicatedMessages"] for link in east.get_replication(topic)["links"])

        with self._busy_topic() as target, self._trickle(quiet_topics):
            with Producer(*target) as producer:
                for _ in range(self._bench.size(BACKLOG_MB, quick=2)):
                    producer.submit_batch(source.take(1_000))
            self._bench.flush_disk()

            started = time.monotonic()
            east.enable_replication(target.topic, PEER)
            _wait_until(lambda: count_shipped(target.topic) == source.count, interval_seconds=0.2)
            return time.monotonic() - started

    @contextmanager
    def _trickle(self, topics: Sequence[str]) -> Iterator[None]:
        """Send to the topics in turn while the block runs."""
        node = self._east.node
        stopped = threading.Event()

        def send(producers: Sequence[Producer]) -> None:
            for producer in cycle(producers):
                producer.submit_batch([("key", b"value")])
                if stopped.wait(QUIET_INTERVAL_SECONDS / len(producers)):
                    return

        with ExitStack() as stack, ThreadPoolExecutor(1) as thread:
            producers = [stack.enter_context(Producer(node.url, topic, node.admin_token)) for topic in topics]
            sending = thread.submit(send, producers)
            try:
                yield
            finally:
                stopped.set()
            sending.result()


def _send_steadily(target: Target, total: int) -> None:
    source = MessageSource()
    with Producer(*target) as producer:
        started = time.monotonic()
        for number in range(total):
            time.sleep(max(0.0, started + number / MESSAGES_PER_SECOND - time.monotonic()))
            producer.submit_batch(source.take(1, time.monotonic()))


def _wait_until(condition: Callable[[], bool], *, interval_seconds: float) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"The peer has not caught up in {TIMEOUT_SECONDS} seconds.")
        time.sleep(interval_seconds)
