"""Many consumers return to a node that is short of CPU. Set `FLEET_CONSUMERS` to change their number."""

import os
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from threading import Event

import httpx
import pytest

from scalable.client import AsyncQueueConsumer, AsyncStreamConsumer
from scalable.domain.names import TopicName
from scalable.models import ConsumerRegistration
from scalable.services.messages.publish import NewMessage, publish
from scalable.wire.records.batch import Record
from tests.support.processes import LiveNode, ProcessFactory
from tests.support.waiting import TIMEOUT_SECONDS, wait_until
from tools.bench.fleet import Fleet, create_topics
from tools.bench.traffic import SUBSCRIPTION

CONSUMERS = int(os.environ.get("FLEET_CONSUMERS", "40"))
SCRAPE_SECONDS = 5

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300 + CONSUMERS)]


def read_metrics(node: LiveNode) -> str:
    response = httpx.get(f"{node.url}/metrics", headers=node.headers, timeout=TIMEOUT_SECONDS)
    return response.raise_for_status().text


@contextmanager
def competing_work(node: LiveNode) -> Iterator[None]:
    def scrape() -> None:
        while not done.is_set():
            with suppress(httpx.HTTPError):  # The node is down at times.
                read_metrics(node)
            done.wait(SCRAPE_SECONDS)

    done, busy_loop = Event(), f"import os\nwhile os.getppid() == {os.getpid()}: pass"
    with subprocess.Popen([sys.executable, "-c", busy_loop]) as busy, ThreadPoolExecutor(1) as threads:
        scraping = threads.submit(scrape)
        try:
            yield
        finally:
            done.set()
            busy.kill()
        scraping.result()


@pytest.mark.nightly
def test_every_consumer_resumes_after_a_restart_and_a_kill(processes: ProcessFactory) -> None:
    def send(value: bytes) -> None:
        for topic in topics:
            publish(name=TopicName("public", "default", topic), messages=[NewMessage(Record("key", value))])

    with Fleet() as fleet:
        node = processes.node()
        topics, token = create_topics(node, CONSUMERS), node.admin_token
        fleet.join(
            AsyncStreamConsumer(node.url, topic, SUBSCRIPTION, token)
            if number % 10
            else AsyncQueueConsumer(node.url, topic, "jobs", token)
            for number, topic in enumerate(topics)
        )
        registrations = set(ConsumerRegistration.objects.all())
        with competing_work(node):
            for stop, value in ((node.process.stop, b"restarted"), (node.process.kill_group, b"killed")):
                stop()
                wait_until(lambda: node.process.returncode is not None)
                send(value)
                node.process.spawn()
                assert fleet.wait_for(CONSUMERS) == [[value]] * CONSUMERS
                assert "scalable_pool_refusals_total{" not in read_metrics(node)
            send(b"live")
            assert fleet.wait_for(CONSUMERS) == [[b"live"]] * CONSUMERS
        assert set(ConsumerRegistration.objects.all()) == registrations
        fleet.leave()  # Only a consumer that has reached the leader again can end its registration.
        assert not ConsumerRegistration.objects.exists()
