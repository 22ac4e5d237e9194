"""Real workers follow the suggestion through a slow rise, a tenfold spike and a fall to zero.

The server has its default settings, except that the subscriptions may scale to zero.
"""

import time
from collections import defaultdict
from contextlib import ExitStack

import pytest

from scalable.client import Admin, Producer
from scalable.domain.stats import STEP_MS
from scalable.services.diagnosis.runs import diagnose
from scalable.services.stats.collector import collect_stats
from tests.support.client.worker_command import WorkerCommand
from tests.support.waiting import wait_until

TOPICS = {"stream": "public/default/orders", "queue": "public/default/mails"}
KEYS = 100
HANDLER_SECONDS = 0.5
"""So a process handles two messages per second."""
MAX_PROCESSES = 6
FIRST_RATE, RISEN_RATE, RISE_SECONDS = 1.2, 3.2, 100
SPIKE_RATE, SPIKE_SECONDS = 10 * RISEN_RATE, 20


class Traffic:
    """Sends the same messages to both topics, and does the work of the server's periodic tasks."""

    def __init__(self, admin, producers):
        self._admin, self._producers = admin, producers
        self._measure_at = 0
        self.sent_count = 0
        self.problems = []

    def send(self):
        for producer in self._producers:
            producer.submit(f"key-{self.sent_count % KEYS}", f"{self.sent_count} {HANDLER_SECONDS}")
        self.sent_count += 1

    def flow(self, first_rate, last_rate, *, seconds):
        """Send at a rate that changes evenly."""
        started_at, first_count = time.monotonic(), self.sent_count
        while (elapsed := time.monotonic() - started_at) < seconds:
            mean_rate = first_rate + (last_rate - first_rate) * elapsed / seconds / 2
            while self.sent_count - first_count < mean_rate * elapsed:
                self.send()
            self._measure_if_due()
            time.sleep(0.05)

    def wait_until(self, condition, what):
        wait_until(lambda: self._measure_if_due() or condition(), what, timeout_seconds=300)

    def _measure_if_due(self):
        if time.monotonic() < self._measure_at:
            return

        self._measure_at = time.monotonic() + STEP_MS / 1000
        collect_stats()
        diagnose()
        for topic in TOPICS.values():
            problems = self._admin.get_diagnosis(topic=topic)["problems"]
            self.problems += [problem["summary"] for problem in problems if problem["topic"]]


def group_by_key(calls):
    numbers = defaultdict(list)
    for call in calls:
        numbers[call.key].append(call.number)
    return numbers


@pytest.mark.nightly
@pytest.mark.timeout(900)
def test_stream_and_queue_scale_up_and_to_zero_and_lose_nothing(live_node, tmp_path):
    url, token = live_node.url, live_node.admin_token
    with ExitStack() as stack:
        admin = stack.enter_context(Admin(url, token))
        admin.apply_changes([{"target": "public/default", "setting": "minConsumers", "new": 0}])
        pools = {}
        for kind, topic in TOPICS.items():
            admin.create_topic(topic)
            options = [f"--type={kind}", f"--max-processes={MAX_PROCESSES}", "--scale-down-delay=30s"]
            pools[kind] = stack.enter_context(WorkerCommand(tmp_path / kind, url, token, topic, *options))

        def count_processes():
            return [len(pool.list_workers()) for pool in pools.values()]

        def have_handled_all():
            return all(len(pool.list_calls()) >= traffic.sent_count for pool in pools.values())

        def read_summaries():
            return [
                row for topic in TOPICS.values() for row in admin.get_stats_summary(topic)["subscriptions"]
            ]

        wait_until(lambda: [row["consumerCount"] for row in read_summaries()] == [1, 1], "the first workers")
        traffic = Traffic(
            admin, [stack.enter_context(Producer(url, topic, token)) for topic in TOPICS.values()]
        )

        traffic.flow(FIRST_RATE, RISEN_RATE, seconds=RISE_SECONDS)
        traffic.flow(RISEN_RATE, RISEN_RATE, seconds=20)
        risen_counts = count_processes()
        assert all(2 <= count < MAX_PROCESSES for count in risen_counts), risen_counts
        assert traffic.problems == []

        traffic.flow(SPIKE_RATE, SPIKE_RATE, seconds=SPIKE_SECONDS)
        traffic.flow(RISEN_RATE, RISEN_RATE, seconds=20)
        traffic.wait_until(have_handled_all, "the end of the spike's backlog")
        traffic.wait_until(lambda: count_processes() == [0, 0], "the end of all processes")

        for topic, risen_count in zip(TOPICS.values(), risen_counts, strict=True):
            history = admin.get_stats_history(topic)["subscriptions"]["billing"]
            assert risen_count < max(filter(None, history["consumerCount"])) <= MAX_PROCESSES
            assert history["suggestedConsumers"][-1] == 0

        traffic.send()
        traffic.wait_until(have_handled_all, "a new process")
        for pool in pools.values():
            pool.process.terminate()
        assert [pool.wait() for pool in pools.values()] == [0, 0]
        assert [row["msgBacklog"] for row in read_summaries()] == [0, 0]

    for pool in pools.values():
        assert sorted(call.number for call in pool.list_calls()) == list(range(traffic.sent_count))

    in_order = {f"key-{key}": list(range(key, traffic.sent_count, KEYS)) for key in range(KEYS)}
    assert group_by_key(pools["stream"].list_calls("started")) == in_order
    assert group_by_key(pools["stream"].list_calls("finished")) == in_order
