"""Apache's V5 stream consumers in an application that acknowledges in batches."""

import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from threading import Thread

import pytest

from scalable.client import Admin, Producer
from scalable.metadata.topics import TopicRecord
from tests.support.classic import wait_until_shared
from tests.support.processes import LiveNode, token
from tests.support.pulsar import java_command
from tests.support.services.aged_topics import split
from tests.support.topology import make_topic
from tests.support.waiting import wait_until
from tests.support.ws.topic_watcher import merge

pytestmark = pytest.mark.pulsar

COUNT = 100
KEYS = 500


@dataclass
class Application:
    process: subprocess.Popen[str]
    topic: TopicRecord
    admin: Admin
    producer: Producer
    sent: int = 0
    events: list[list[str]] = field(default_factory=list)

    def read_events(self) -> None:
        for line in self.process.stdout or ():
            if line.startswith("event "):
                self.events.append(line.split()[1:])

    def join(self, name: str) -> None:
        def count_members() -> int:
            return len(self.admin.get_assignments(self.topic.name, "s")["consumers"])

        before = count_members()
        print(name, file=self.process.stdin, flush=True)
        wait_until(lambda: count_members() > before, f"consumer {name}")

    def publish(self, count: int) -> None:
        for number in range(self.sent, self.sent + count):
            self.producer.submit(f"key-{number % KEYS}", str(number))
        self.producer.flush()
        self.sent += count

    def publish_until(self, is_done: Callable[[], object], what: str) -> None:
        def poll() -> object:
            assert self.process.poll() is None
            self.publish(COUNT // 2)
            return is_done()

        wait_until(poll, what)

    def has_received(self, count: int) -> bool:
        return {event for _, event in self.events} >= set(map(str, range(count)))

    def catch_up(self) -> None:
        count = self.sent + KEYS
        self.publish_until(lambda: self.has_received(count), "the next message of every key")

    def check_events(self) -> None:
        """Each key is complete and in order, and moves only after its consumer has acknowledged it."""
        expected, holders = list(range(KEYS)), dict[int, str]()
        for name, event in self.events:
            if event == "acknowledged":
                holders = {key: holder for key, holder in holders.items() if holder != name}
            else:
                key = int(event) % KEYS
                assert (int(event), holders.setdefault(key, name)) == (expected[key], name)
                expected[key] += KEYS


@contextmanager
def start(node: LiveNode, *, segments: int, io_threads: int | None = 1) -> Iterator[Application]:
    topic, source = make_topic(segments=segments), Path(__file__).with_name("CountingConsumers.java")
    options = [] if io_threads is None else [str(io_threads)]
    command = java_command(source, node.binary_url, token("app"), str(topic.name), str(COUNT), *options)
    with (
        Admin(node.url, node.admin_token) as admin,
        Producer(node.url, topic.name, node.admin_token) as producer,
    ):
        admin.grant_on_namespace("public/default", "app", ["consume"])
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
            application = Application(process, topic, admin, producer)
            admin.create_subscription(topic.name, "s", roles=["app"])
            (reader := Thread(target=application.read_events)).start()
            try:
                yield application
            finally:
                process.kill()
                reader.join()


@pytest.mark.nightly
def test_consumers_pass_a_join_and_splits(live_node: LiveNode) -> None:
    with start(live_node, segments=1) as application:
        application.join("a")
        application.publish(COUNT + 30)  # From now on, every acknowledgement is inside a batch.
        wait_until(lambda: application.has_received(application.sent), "the first messages")
        application.join("b")
        application.publish_until(lambda: ["b", "acknowledged"] in application.events, "the handover")
        split(application.topic, 0)
        split(application.topic, 1)
        application.catch_up()
    application.check_events()


@pytest.mark.nightly
def test_consumers_pass_a_merge(live_node: LiveNode) -> None:
    with start(live_node, segments=2) as application:
        application.join("a")
        application.join("b")
        wait_until_shared(application.admin, application.topic)
        application.publish(COUNT)
        merge(application.topic.name, 0, 1)
        application.catch_up()
    application.check_events()


@pytest.mark.nightly
def test_default_client_receives_every_message_once_across_a_split(live_node: LiveNode) -> None:
    """Its early acknowledgements can move a key too soon, but lose nothing without an abort or a crash."""
    with start(live_node, segments=2, io_threads=None) as application:
        application.join("a")
        application.catch_up()
        split(application.topic, 0)
        application.catch_up()
    numbers = [event for _, event in application.events if event != "acknowledged"]
    assert len(numbers) == len(set(numbers))
