"""The on-call actions, with the last release's real SDK and beside its real worker."""

import os
import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from launch.services import worker_spec
from scalable.client import Admin, QueueConsumer
from scalable.domain.errors import UpgradeIncomplete
from scalable.domain.versions import VERSION
from scalable.services import versions
from tests.support.processes import LiveNode, ProcessFactory
from tests.support.topology import make_topic, read_all
from tests.support.upgrades import Applications, check_out_or_skip, with_code
from tests.support.waiting import wait_until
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


def test_actions_are_refused_until_the_old_worker_has_stopped(
    live_node: LiveNode,
    admin: Admin,
    processes: ProcessFactory,
    service_environment: dict[str, str],
    release: Path,
) -> None:
    topic = make_topic(segments=1).name
    namespace = f"{topic.tenant}/{topic.namespace}"
    admin.allow_webhook_origin(live_node.url)
    old_worker = processes.run(with_code(worker_spec(environment=service_environment, name="old"), release))
    wait_until(lambda: versions.list_older_processes(VERSION))

    with QueueConsumer(live_node.url, topic, "blue", live_node.admin_token, name="pod"):
        (consumer,) = admin.get_subscription(topic, "blue")["consumers"]
        actions = [
            partial(admin.pause_writes, topic),
            partial(admin.set_rate_limit, topic, "blue", 10),
            partial(
                admin.disconnect_consumer, topic, "blue", "pod", registered_at_ms=consumer["registeredAtMs"]
            ),
            partial(admin.create_subscription, topic, "green", position_of="blue"),
            partial(admin.copy_position, topic, "green", source="blue"),
            partial(admin.create_webhook, f"{namespace}/on-call", f"{live_node.url}/hook"),
        ]
        for action in actions:
            with pytest.raises(UpgradeIncomplete, match=r"\(0\.8\.0\)"):
                action()

        old_worker.stop()
        wait_until(lambda: not versions.list_older_processes(VERSION))
        for action in actions:
            action()
