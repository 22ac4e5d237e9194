"""A queue's costs beside a million delayed jobs, compared with none, and new jobs beside a million retries.

Each job has its own batch. The waiting jobs are stored directly in the database. They are older than the
retention period, and retention has passed them once. A cost is the CPU time of the node and PostgreSQL.
The Shared consumer holds one job throughout, and the node renews its claims every second, not every ten.
Finally, the delayed jobs become waiting retries, and a queue consumer takes new jobs.
"""

from collections.abc import Iterator
from contextlib import suppress
from functools import partial

import pulsar

from scalable.client import Admin, Producer, QueueConsumer
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.metadata import topics
from scalable.services import retention
from scalable.services.subscriptions.lifecycle import create_subscription
from tools.bench.harness import Bench, CostMeter, execute
from tools.bench.results import Comparison
from tools.bench.scenarios.old_topics import connect_pulsar
from tools.sandbox import LiveNode
from tools.waiting_jobs import add_jobs

SUBSCRIPTION = "jobs"
RECEIVE_SECONDS = 60

Costs = dict[str, float]


class Queue:
    """One of the two topics. The methods that return costs each measure one round."""

    def __init__(self, node: LiveNode, admin: Admin, delayed: int) -> None:
        self.node, self.admin, self.meter = node, admin, CostMeter(node=node.process.pid)
        self.name = TopicName("public", "default", f"with-{delayed}")
        admin.create_topic(self.name, initial_segments=1)
        admin.set_retention(self.name, 86_400)
        create_subscription(name=self.name, subscription=SUBSCRIPTION, kind=SubscriptionType.QUEUE)
        self.incarnation = topics.read(self.name).incarnation
        add_jobs(self.incarnation, delayed, "delayed")
        self.trim()

    def trim(self) -> None:
        while retention.trim_topic(incarnation=self.incarnation).has_work:
            pass

    def delete_finished(self, count: int) -> Costs:
        add_jobs(self.incarnation, count, "finished")
        with self.meter.measure(count) as costs:
            self.trim()
        segment = self.admin.get_positions(self.name)["segments"]["0"]
        if segment["startOffset"] < segment["endOffset"]:
            raise RuntimeError("Retention has left finished jobs behind.")
        return costs

    def read_stats(self, count: int) -> Costs:
        with self.meter.measure(count) as costs:
            for _ in range(count):
                self.admin.get_stats(self.name)
        return costs

    def run_shared(self, count: int) -> Costs:
        with connect_pulsar(self.node) as client, self.open_producer() as producer:
            topic = f"persistent://{self.name.path}"
            consumer = client.subscribe(topic, SUBSCRIPTION, pulsar.ConsumerType.Shared)
            producer.send(None, b"slow job")
            held = consumer.receive(RECEIVE_SECONDS * 1000)
            with self.meter.measure(count) as costs:
                for _ in range(count):
                    producer.send(None, b"job")
                    consumer.acknowledge(consumer.receive(RECEIVE_SECONDS * 1000))
            consumer.acknowledge(held)
        return costs

    def count_delivered(self, count: int) -> int:
        """Send new jobs, and return how many arrive."""
        delivered = 0
        consumer = QueueConsumer(self.node.url, self.name, SUBSCRIPTION, self.node.admin_token)
        with consumer, self.open_producer() as producer, suppress(TimeoutError):
            while delivered < count:
                producer.send(None, b"job")
                consumer.acknowledge(consumer.receive(RECEIVE_SECONDS))
                delivered += 1
        return delivered

    def open_producer(self) -> Producer:
        return Producer(self.node.url, self.name, self.node.admin_token)


def run(bench: Bench) -> Iterator[Comparison]:
    waiting, finished, requests, jobs = bench.size((1_000_000, 20_000, 100, 400), quick=(3_000, 2_000, 5, 10))
    node = bench.node(SCALABLE_QUEUE_ACK_TIMEOUT_SECONDS=bench.size("3", quick="30"))
    with Admin(node.url, node.admin_token) as admin:
        empty, full = Queue(node, admin, 0), Queue(node, admin, waiting)
        execute("VACUUM ANALYZE segment_batch, segment_pending")  # Otherwise, autovacuum runs in a round.
        bench.flush_disk()
        for label, measure, count in (
            ("CPU to delete a finished job", Queue.delete_finished, finished),
            ("CPU per stats request", Queue.read_stats, requests),
            ("CPU per job of a Shared consumer", Queue.run_shared, jobs),
        ):
            baseline, product = (
                [1000 * (costs["node_ms"] + costs["postgres_ms"]) for costs in side]
                for side in bench.interleave(
                    label, partial(measure, empty, count), partial(measure, full, count)
                )
            )
            yield Comparison(
                label=label,
                unit="µs",
                baseline=baseline,
                product=product,
                required="<= 3",
                goal="<= 1.1",
                sides=("No delayed jobs", f"{waiting:,} delayed jobs"),
            )
        execute("UPDATE segment_pending SET deliveries = 1; UPDATE segment_position SET undelivered = 0")
        yield Comparison(
            label=f"New jobs delivered beside {waiting:,} waiting retries",
            unit="%",
            product=[100 * full.count_delivered(jobs) / jobs],
            required=">= 100",
            correctness=True,
        )
