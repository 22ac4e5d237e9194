"""A new deployment takes over at the position of one that is still consuming."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from itertools import count

import pytest

from scalable.client import Admin, StreamConsumer
from scalable.metadata.topics import TopicRecord
from scalable.services.messages.publish import NewMessage, publish
from scalable.wire.records.batch import Record
from tests.support import classic
from tests.support.processes import ProcessFactory
from tests.support.services.aged_topics import split
from tests.support.topology import make_topic
from tests.support.waiting import TIMEOUT_SECONDS, wait_until

pytestmark = pytest.mark.nightly

STUCK_KEY = "key-3"


def produce(topic: TopicRecord, sent: list[int], stop: threading.Event) -> None:
    for first in count(step=10):
        numbers = range(first, first + 10)
        records = [Record(f"key-{number % classic.KEYS}", b"%d" % number) for number in numbers]
        publish(name=topic.name, messages=list(map(NewMessage, records)))
        sent.extend(numbers)
        if stop.wait(0.05):
            return


def consume_blue(consumer: StreamConsumer[bytes], finished: list[int], stop: threading.Event) -> None:
    while not stop.is_set():
        with suppress(TimeoutError):
            message = consumer.receive(timeout_seconds=0.1)
            if message.key != STUCK_KEY:
                finished.append(int(message.value))
                consumer.acknowledge_individually(message)


def test_copies_of_a_running_subscription_continue_each_key_without_a_gap(processes: ProcessFactory) -> None:
    nodes, topic = [processes.node(), processes.node()], make_topic(segments=1)
    stop = threading.Event()
    sent: list[int] = []
    finished_by_blue: list[int] = []

    def wait_for_traffic() -> None:
        goal = len(finished_by_blue) + 100
        wait_until(lambda: len(finished_by_blue) >= goal)

    with ExitStack() as stack, Admin(nodes[1].url, nodes[1].admin_token) as admin:
        blue = [
            stack.enter_context(StreamConsumer(node.url, topic.name, "blue", node.admin_token))
            for node in nodes
        ]
        pool = stack.enter_context(ThreadPoolExecutor(3))
        stack.callback(stop.set)
        tasks = [pool.submit(consume_blue, consumer, finished_by_blue, stop) for consumer in blue]
        tasks.append(pool.submit(produce, topic, sent, stop))
        admin.create_subscription(topic.name, "classic")

        wait_for_traffic()
        split(topic, 0)
        wait_for_traffic()
        admin.create_subscription(topic.name, "sdk", position_of="blue")
        admin.copy_position(topic.name, "classic", source="blue")
        finished_at_copy = set(finished_by_blue)

        wait_for_traffic()
        stop.set()
        for task in tasks:
            task.result()
        backlogs = {
            name: admin.get_subscription(topic.name, name)["msgBacklog"] for name in ("sdk", "classic")
        }

    with StreamConsumer(nodes[0].url, topic.name, "sdk", nodes[0].admin_token) as green:
        by_sdk = []
        for _ in range(backlogs["sdk"]):
            message = green.receive(timeout_seconds=TIMEOUT_SECONDS)
            by_sdk.append(int(message.value))
            green.acknowledge(message)
    with classic.connect(*nodes) as client:
        consumer = client.subscribe(classic.name_of(topic), "classic")
        by_classic = classic.numbers(classic.receive(consumer, backlogs["classic"]))

    for received in (by_sdk, by_classic):
        assert finished_at_copy | set(received) == set(sent)
        assert len(received) < len(sent) - 100
        for key, numbers in classic.by_key(received).items():
            assert numbers == classic.by_key(sent)[key][-len(numbers) :]
