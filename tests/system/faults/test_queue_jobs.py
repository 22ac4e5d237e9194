"""Operators change jobs under traffic, and the applications' own records show what became of each."""

import json
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from threading import Event
from typing import Any

import pytest

from scalable.client import Admin, AsyncQueueConsumer, Reject, Worker
from scalable.pulsar.client import import_pulsar
from tests.support.processes import LiveNode, ProcessFactory
from tests.support.rest.changes import rate_limit
from tests.support.services.aged_topics import split
from tests.support.topology import make_topic
from tests.support.waiting import TIMEOUT_SECONDS, wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.slow, pytest.mark.pulsar]

JOBS_PER_KIND = 150
LATER_MS = 4_000_000_000_000
KILL_ROUND = 2
DEAD_LETTERS = "orders-q-DLQ"


@contextmanager
def subscribe_shared(node: LiveNode) -> Iterator[Any]:
    pulsar = import_pulsar()
    client = pulsar.Client(node.binary_url, pulsar.AuthenticationToken(node.admin_token))
    try:
        yield client.subscribe(
            "orders",
            "q",
            pulsar.ConsumerType.Shared,
            consumer_name="apache",
            receiver_queue_size=5,
            negative_ack_redelivery_delay_ms=100,
        )
    finally:
        client.close()


def send(admin: Admin, kind: str, round_number: int, **fields: object) -> set[str]:
    ids = [f"{kind} {round_number} {number}" for number in range(JOBS_PER_KIND)]
    for start in range(0, len(ids), 10):
        batch = [
            {"key": job_id, "value": json.dumps({"kind": kind}), **fields}
            for job_id in ids[start : start + 10]
        ]
        admin.publish_messages("orders", batch)
    return set(ids)


def test_shared_consumer_gets_a_job_early_and_keeps_it(live_node: LiveNode) -> None:
    make_topic("orders", segments=1)
    with Admin(live_node.url, live_node.admin_token) as admin, subscribe_shared(live_node) as consumer:
        admin.publish_messages("orders", [{"value": value, "deliverAtMs": LATER_MS} for value in "ab"])
        assert admin.run_queue_jobs("orders", "q", text="b")["changed"] == 1
        message = consumer.receive(TIMEOUT_SECONDS * 1_000)
        assert message.data() == b"b"

        (job,) = admin.list_queue_jobs("orders", "q", "running")["jobs"]
        assert (job["consumer"], job["attempts"], job["heldSinceMs"] is None) == ("apache", 1, False)
        totals = admin.cancel_queue_jobs("orders", "q", all=True)
        assert (totals["changed"], totals["running"]) == (1, 1)

        consumer.acknowledge(message)
        wait_until(lambda: admin.get_subscription("orders", "q")["msgBacklog"] == 0)


class Applications:
    """A worker of the SDK and a Shared consumer of Pulsar's client. Both fail on poison."""

    def __init__(self) -> None:
        self.ran: dict[str, list[str]] = {"sdk": [], "pulsar": []}
        self._is_done = Event()

    @contextmanager
    def run(self, urls: list[str], survivor: LiveNode) -> Iterator[None]:
        consumer = AsyncQueueConsumer(urls, "orders", "q", survivor.admin_token)
        with (
            Worker(consumer, self._handle, concurrency=4),
            subscribe_shared(survivor) as shared,
            ThreadPoolExecutor(1) as pool,
        ):
            consuming = pool.submit(self._consume, shared)
            try:
                yield
            finally:
                self._is_done.set()
                consuming.result()

    def _handle(self, message: Any) -> None:
        if message.key.startswith("poison"):
            raise Reject("No such customer", delay_seconds=3_600)
        self.ran["sdk"].append(message.key)

    def _consume(self, shared: Any) -> None:
        while not self._is_done.is_set():
            with suppress(import_pulsar().Timeout):
                message = shared.receive(100)
                if message.partition_key().startswith("poison"):
                    shared.negative_acknowledge(message)
                else:
                    self.ran["pulsar"].append(message.partition_key())
                    shared.acknowledge(message)


def operate(admin: Admin) -> None:
    admin.dead_letter_queue_jobs("orders", "q", fields={"kind": "contested"})
    admin.cancel_queue_jobs("orders", "q", fields={"kind": "bad"})
    admin.run_queue_jobs("orders", "q", fields={"kind": "early"})
    admin.dead_letter_queue_jobs("orders", "q", state="retrying", text="poison")


@pytest.mark.timeout(600)
def test_every_job_ends_as_requested(processes: ProcessFactory, record_property: Callable[..., None]) -> None:
    doomed, survivor = (processes.node(SCALABLE_QUEUE_ACK_TIMEOUT_SECONDS="10") for _ in range(2))
    urls, token = [doomed.url, survivor.url], doomed.admin_token
    topic, applications = make_topic("orders", segments=2), Applications()
    sent: dict[str, set[str]] = {kind: set() for kind in ("plain", "early", "bad", "poison", "contested")}
    limit: Any = rate_limit(topic.name, "q", 100)

    def operate_until_empty() -> bool:
        list(pool.map(operate, [operator, sender]))  # Two colleagues do the same at the same moment.
        return sender.get_subscription("orders", "q")["msgBacklog"] == 0

    def play_round(number: int, disturb: Callable[[], object]) -> None:
        for kind in "early", "bad":
            sent[kind] |= send(sender, kind, number, deliverAtMs=LATER_MS)

        operating = pool.submit(operate, operator)
        sent["poison"] |= send(sender, "poison", number)
        disturb()
        sent["plain"] |= send(sender, "plain", number)
        operating.result()

        # The rate limit lets a backlog build up, for which the consumers and the operators compete.
        sender.apply_changes([limit], allow_disruption=True)
        sent["contested"] |= send(sender, "contested", number)
        operate_until_empty()
        sender.apply_changes([limit | {"new": None}], allow_disruption=True)
        wait_until(operate_until_empty, timeout_seconds=120)

    with Admin(urls, token) as operator, Admin(survivor.url, token) as sender, ThreadPoolExecutor(3) as pool:
        for subscription in "q", "other":
            sender.create_subscription("orders", subscription, kind="QUEUE")
        sender.create_dead_letter_topic("orders", "q")

        with applications.run(urls, survivor):
            play_round(0, lambda: None)
            play_round(1, lambda: split(topic, 0))
            play_round(KILL_ROUND, doomed.process.kill_group)

        letters = list(read_all_letters(sender))
        assert sender.get_subscription("orders", "other")["msgBacklog"] == sum(map(len, sent.values()))

    ran = Counter(applications.ran["sdk"] + applications.ran["pulsar"])
    kept = Counter(letter["key"] for letter in letters)
    record_property("ran", {client: len(ids) for client, ids in applications.ran.items()})
    record_property("contested dead letters", len(sent["contested"] & kept.keys()))

    assert all(applications.ran.values())
    assert max(kept.values()) == 1
    assert ran.keys() - sent["contested"] == sent["plain"] | sent["early"]
    assert kept.keys() - sent["contested"] == sent["poison"]
    assert sent["contested"] <= ran.keys() | kept.keys()

    # Only the killed node can lose an acknowledgement, and so let a job end twice.
    repeated = {job_id for job_id, count in (ran + kept).items() if count > 1}
    assert {job_id.split()[1] for job_id in repeated} <= {str(KILL_ROUND)}
    poison = [letter for letter in letters if letter["key"] in sent["poison"]]
    assert {letter["properties"]["failure-reason"] for letter in poison} == {"No such customer"}


def read_all_letters(admin: Admin) -> Iterator[Any]:
    cursor, has_more = None, True
    while has_more:
        page = admin.browse_messages(DEAD_LETTERS, cursor=cursor, count=500)
        yield from page["messages"]
        cursor, has_more = page["cursor"], page["hasMore"]
