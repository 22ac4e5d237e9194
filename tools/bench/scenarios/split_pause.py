"""The pause that a split causes a producer, with and without 100,000 closed producers.

A blocking producer sends one message at a time to a segment while REST and Celery split it. The pause is its
longest send. The closed producers have names, so their deduplication state remains. That state is inserted
with SQL for the first segment, from which all others descend.
"""

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from statistics import median

from django.db import connection

from scalable.client import Admin, Producer, StreamConsumer
from scalable.domain.keyspace import key_hash, segment_hash
from tools.bench.harness import Bench
from tools.bench.messages import KEYS, MessageSource, verify
from tools.bench.results import Comparison
from tools.bench.traffic import SUBSCRIPTION, WAIT_SECONDS, temporary_topic
from tools.sandbox import LiveNode

_CLOSED_PRODUCERS = """
WITH producer AS (
    INSERT INTO segment_producer (incarnation, name, expiry)
    SELECT %s, 'closed-' || n, 'idle' FROM generate_series(1, %s) AS n
    RETURNING producer_id, incarnation)
INSERT INTO segment_sequence (producer_id, log_id, hash_start, hash_end, deleted_sequence, ancestor_sequence)
SELECT producer_id, log_id, hash_start, hash_end, 0, -1 FROM producer JOIN segment_log USING (incarnation)
"""


class SplittingTopic:
    """Splits its segments in the order of their ids while a producer writes to them."""

    def __init__(self, topic: str, admin: Admin, producer: Producer) -> None:
        self._topic, self._admin, self._producer = topic, admin, producer
        self.source = MessageSource()
        self.pauses_ms: list[float] = []

    def split(self) -> float:
        """Split the next segment and return the pause in milliseconds."""
        segment_id = len(self.pauses_ms)
        hashes = self._admin.get_topic(self._topic)["segments"][str(segment_id)]["hashRange"]
        key_index = next(
            n for n, key in enumerate(KEYS) if hashes["start"] <= segment_hash(key_hash(key)) <= hashes["end"]
        )
        self._send_ms(key_index)
        durations = []
        with ThreadPoolExecutor(1) as thread:
            split = thread.submit(self._admin.split, self._topic, segment_id)
            while not split.done():
                durations.append(self._send_ms(key_index))
            split.result()
        durations.append(self._send_ms(key_index))  # This one certainly goes to a child.
        self.pauses_ms.append(max(durations))
        return self.pauses_ms[-1]

    def _send_ms(self, key_index: int) -> float:
        started = time.perf_counter()
        self._producer.send(*self.source.one(key_index))
        return (time.perf_counter() - started) * 1000


@contextmanager
def splitting_topic(node: LiveNode, *, closed_producers: int = 0) -> Iterator[SplittingTopic]:
    with temporary_topic(node) as target, Admin(target.url, target.token) as admin:
        with connection.cursor() as cursor:
            cursor.execute(
                _CLOSED_PRODUCERS, [admin.get_topic(target.topic)["incarnation"], closed_producers]
            )
            if cursor.rowcount != closed_producers:
                raise RuntimeError(f"Only {cursor.rowcount} closed producers were created.")
        with Producer(*target) as producer:
            yield (topic := SplittingTopic(target.topic, admin, producer))
        values = []
        with StreamConsumer(target.url, target.topic, SUBSCRIPTION, target.token) as consumer:
            for _ in range(topic.source.count):
                values.append(consumer.receive(WAIT_SECONDS).value)
                consumer.acknowledge_all()
        verify(values, [topic.source.count])


def run(bench: Bench) -> Iterator[Comparison]:
    closed, splits = bench.size(100_000, quick=1_000), bench.size(7, quick=2)
    node = bench.node()
    bench.processes.worker()

    def median_pause_ms(topic: SplittingTopic) -> float:
        return median(topic.split() for _ in range(splits))

    # Warm up on another topic, so that the split of the first segment counts.
    with splitting_topic(node) as warm_up:
        median_pause_ms(warm_up)
    with splitting_topic(node) as new, splitting_topic(node, closed_producers=closed) as old:
        baseline, product = bench.interleave(
            "splits", lambda: median_pause_ms(new), lambda: median_pause_ms(old), warm_up_rounds=0
        )
    yield Comparison(
        label="Median pause",
        unit="ms",
        sides=("New topic", f"{closed:,} closed producers"),
        required="<= 1.5",
        goal="<= 1",
        baseline=baseline,
        product=product,
        note=f"The longest of {len(old.pauses_ms)} pauses was {max(new.pauses_ms):.0f} ms on the new topic "
        f"and {max(old.pauses_ms):.0f} ms with closed producers.",
    )
