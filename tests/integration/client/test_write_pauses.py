"""Once writes are paused, no node stores a message of any client. Afterwards, each is stored once."""

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pulsar
import pytest

from scalable.client import Admin, AsyncProducer, Producer, QueueConsumer
from scalable.domain.errors import WritesPaused
from scalable.metadata.topics import TopicRecord
from tests.support import classic
from tests.support.client.proxy import TcpProxy
from tests.support.processes import LiveNode, ProcessFactory
from tests.support.services.aged_topics import split
from tests.support.topology import make_topic, read_all
from tests.support.waiting import TIMEOUT_SECONDS, wait_until
from tests.support.ws.peers import run_sync

pytestmark = pytest.mark.slow


class Writer:
    """An application that sends numbers with one key, and repeats those that are refused."""

    def __init__(self, key: str, send: Callable[[str, bytes], object]) -> None:
        self.key, self.send = key, send
        self.confirmed = self.refusals = 0

    def run(self, stop: threading.Event) -> None:
        while not stop.is_set():
            try:
                self.send(self.key, f"{self.key} {self.confirmed}".encode())
                self.confirmed += 1
            except WritesPaused:
                self.refusals += 1
                stop.wait(0.02)


def connect_pulsar(client: pulsar.Client, topic: TopicRecord) -> Callable[[str, bytes], object]:
    producer = client.create_producer(classic.name_of(topic), send_timeout_millis=0)
    return lambda key, value: producer.send(value, partition_key=key)


@pytest.mark.nightly
def test_pause_holds_on_two_nodes_under_traffic_and_through_a_split(processes: ProcessFactory) -> None:
    first, second = processes.node(), processes.node()
    topic, stop = make_topic(segments=1), threading.Event()

    with (
        Admin(first.url, first.admin_token) as admin,
        Admin(second.url, second.admin_token) as other_admin,
        Producer(first.url, topic.name, first.admin_token) as first_producer,
        Producer(second.url, topic.name, second.admin_token) as second_producer,
        ThreadPoolExecutor(4) as pool,
        classic.connect(first, second) as client,
    ):
        writers = [
            Writer("first", first_producer.send),
            Writer("second", second_producer.send),
            Writer(
                "rest",
                lambda key, value: other_admin.publish_messages(
                    topic.name, [{"key": key, "value": value.decode()}]
                ),
            ),
            Writer("pulsar", connect_pulsar(client, topic)),
        ]

        def wait_for_more(writers: list[Writer], counter: str) -> None:
            goals = {writer: getattr(writer, counter) + 5 for writer in writers}
            wait_until(lambda: all(getattr(writer, counter) >= goal for writer, goal in goals.items()))

        runs = [pool.submit(writer.run, stop) for writer in writers]
        try:
            for segment_id in (0, 1):
                wait_for_more(writers, "confirmed")
                admin.pause_writes(topic.name)
                stored = read_all(topic)

                wait_for_more(writers[:3], "refusals")
                split(topic, segment_id)
                wait_for_more(writers[:3], "refusals")
                assert read_all(topic) == stored
                other_admin.resume_writes(topic.name)

            wait_for_more(writers, "confirmed")
        finally:
            stop.set()
            admin.resume_writes(topic.name)
        for run in runs:
            run.result(TIMEOUT_SECONDS)

    stored = read_all(topic)
    for writer in writers:
        values = [value for value in stored if value.startswith(writer.key)]
        assert values == [f"{writer.key} {number}" for number in range(writer.confirmed)]


@pytest.mark.nightly
def test_pause_survives_a_move_and_a_restart(processes: ProcessFactory) -> None:
    nodes, topic = [processes.node(), processes.node()], make_topic(segments=1)
    urls, token = [node.url for node in nodes], nodes[0].admin_token

    with Admin(urls, token) as admin, Producer(urls, topic.name, token) as producer:
        producer.send("key", b"before")
        admin.pause_writes(topic.name)
        admin.move_topic(topic.name)
        with pytest.raises(WritesPaused):
            producer.send("key", b"after the move")

    for node in nodes:
        node.process.stop()
    node = processes.node()
    with Admin(node.url, token) as admin, Producer(node.url, topic.name, token) as producer:
        with pytest.raises(WritesPaused):
            producer.send("key", b"after the restart")
        admin.resume_writes(topic.name)
        producer.send("key", b"resumed")

    assert read_all(topic) == ["before", "resumed"]


@pytest.mark.core
def test_pause_of_a_role_stops_the_optimistic_appends_of_only_that_role(
    live_node: LiveNode, admin: Admin
) -> None:
    topic = make_topic(segments=1)
    with Producer(live_node.url, topic.name, live_node.admin_token) as producer:
        admin.pause_writes(topic.name, roles=["importer"])
        for _ in range(3):
            producer.send("key", b"stored")

        admin.pause_writes(topic.name, roles=["admin"], reason="Runaway")
        with pytest.raises(WritesPaused, match=r"for role admin \(Runaway\)"):
            producer.send("key", b"refused")

    assert read_all(topic) == ["stored"] * 3


async def test_stored_batch_that_lost_its_receipt_is_confirmed_during_a_pause(
    live_node: LiveNode, admin: Admin
) -> None:
    topic = await run_sync(make_topic, segments=1)
    async with (
        TcpProxy(live_node.url) as proxy,
        AsyncProducer(proxy.url, topic.name, live_node.admin_token) as producer,
    ):
        await producer.send("key", b"first")
        proxy.pause_responses()
        sending = asyncio.ensure_future(producer.send("key", b"second"))
        await asyncio.to_thread(wait_until, lambda: len(admin.browse_messages(topic.name)["messages"]) == 2)

        await asyncio.to_thread(admin.pause_writes, topic.name)
        proxy.cut()
        proxy.resume_responses()
        assert (await sending).duplicate

    assert await run_sync(read_all, topic) == ["first", "second"]


def test_message_of_a_pulsar_client_that_timed_out_is_never_stored(live_node: LiveNode, admin: Admin) -> None:
    topic = make_topic(segments=1)
    with classic.connect(live_node) as client:
        producer = client.create_producer(classic.name_of(topic), send_timeout_millis=1_000)
        admin.pause_writes(topic.name)
        with pytest.raises(pulsar.Timeout):
            producer.send(b"timed out")
        with pytest.raises(pulsar.ProducerBlockedQuotaExceededError):
            client.create_producer(classic.name_of(topic))

        admin.resume_writes(topic.name)
        wait_until(producer.is_connected)
        connect_pulsar(client, topic)("key", b"later")

    assert read_all(topic) == ["later"]


def test_dead_letter_waits_while_its_topic_is_paused(
    live_node: LiveNode, admin: Admin, caplog: pytest.LogCaptureFixture
) -> None:
    topic, failed = make_topic(segments=1), make_topic("failed", segments=1)
    admin.publish_messages(topic.name, [{"key": "key", "value": "poison"}])
    admin.pause_writes(failed.name)

    def count_backlog() -> int:
        return admin.get_subscription(topic.name, "tasks")["msgBacklog"]

    options = {"max_deliveries": 1, "dead_letter_topic": str(failed.name)}
    with QueueConsumer(live_node.url, topic.name, "tasks", live_node.admin_token, **options) as consumer:
        consumer.negative_acknowledge(consumer.receive(TIMEOUT_SECONDS))
        wait_until(lambda: "are paused" in caplog.text)
        assert count_backlog() == 1

        admin.resume_writes(failed.name)
        wait_until(lambda: count_backlog() == 0)

    assert read_all(failed) == ["poison"]
