"""The on-call actions, with the last release's real SDK."""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from scalable.client import Admin
from tests.support.processes import LiveNode, ProcessFactory
from tests.support.topology import make_topic, read_all
from tests.support.upgrades import Applications, check_out_or_skip
from tools.bench.last_release import COMMIT

pytestmark = [pytest.mark.nightly, pytest.mark.slow]

CARELESS_PRODUCER = """
import sys
from scalable.client import Producer
from scalable.domain.errors import ScalableError

with Producer(topic=sys.argv[1]) as producer:
    producer.submit("key", "refused").exception()
    try:
        producer.submit("key", "later")
    except ScalableError as error:
        print(error)
"""


@pytest.fixture(scope="module")
def release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return check_out_or_skip(COMMIT, tmp_path_factory.mktemp("release") / "code")


@pytest.fixture
def admin(live_node: LiveNode) -> Iterator[Admin]:
    with Admin(live_node.url, live_node.admin_token) as client:
        yield client


def test_old_producer_that_ignores_its_futures_learns_of_a_pause(
    live_node: LiveNode, admin: Admin, release: Path
) -> None:
    topic = make_topic(segments=1)
    admin.pause_writes(topic.name, reason="Wrong prices")

    environment = {"SCALABLE_URL": live_node.url, "SCALABLE_TOKEN": live_node.admin_token}
    command = [sys.executable, "-c", CARELESS_PRODUCER, topic.name.path]
    output = subprocess.check_output(command, cwd=release, env=os.environ | environment, text=True)

    assert "paused (Wrong prices)" in output
    assert read_all(topic) == []


def test_old_consumers_lose_nothing_when_they_are_disconnected(
    live_node: LiveNode, admin: Admin, processes: ProcessFactory, release: Path, tmp_path: Path
) -> None:
    topic = make_topic(segments=2).name.path
    applications = Applications(
        processes,
        name="old",
        urls=[live_node.url],
        topic=topic,
        sdk=release,
        directory=tmp_path,
        interval_seconds=0.05,
    )

    for _ in range(2):
        applications.wait_for_progress(messages=5)
        for subscription in ("old-shared", "old-worker", "old-queue"):
            consumer = admin.get_subscription(topic, subscription)["consumers"][0]
            admin.disconnect_consumer(
                topic, subscription, consumer["consumerName"], registered_at_ms=consumer["registeredAtMs"]
            )

    applications.wait_for_progress(messages=5)
    applications.stop_producers()
    applications.finish()
