"""A node records the use of tokens on every protocol, and a token can be replaced as the guide says."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from threading import Event

import pulsar
import pytest

from scalable.client import Admin, Producer, TokenFile, Unauthenticated
from scalable.models.access import ServiceToken
from tests.support.cli import Command
from tests.support.processes import LiveNode
from tests.support.tokens import DAY_SECONDS, issue_aged_token
from tests.support.waiting import wait_until

pytestmark = pytest.mark.pulsar

TOPIC = "public/default/orders"


def publish_over_rest(node: LiveNode, token: TokenFile, sent: list[object], stop: Event) -> None:
    with Admin(node.url, token) as admin:
        while not stop.wait(0.01):
            sent.append(admin.publish_messages(TOPIC, [{"value": "order"}]))


def publish_over_websocket(node: LiveNode, token: TokenFile, sent: list[object], stop: Event) -> None:
    with Producer(node.url, TOPIC, token) as producer:
        while not stop.wait(0.01):
            sent.append(producer.send("key", "order"))


def publish_over_binary(node: LiveNode, token: TokenFile, sent: list[object], stop: Event) -> None:
    with closing(pulsar.Client(node.binary_url, pulsar.AuthenticationToken(token))) as client:
        producer = client.create_producer(TOPIC)
        while not stop.wait(0.01):
            sent.append(producer.send(b"order"))


PUBLISHERS = {"rest": publish_over_rest, "websocket": publish_over_websocket, "binary": publish_over_binary}


@pytest.mark.nightly
def test_rotation_fails_no_publish(live_node: LiveNode, command: Command, tmp_path: Path) -> None:
    command("topics", "create", TOPIC)
    for role in PUBLISHERS:
        command("permissions", "grant", TOPIC, role, "produce")
        (tmp_path / role).write_text(issue_aged_token(role, left_seconds=DAY_SECONDS).token)
    sent: dict[str, list[object]] = {role: [] for role in PUBLISHERS}
    stop = Event()

    with ThreadPoolExecutor() as threads:
        applications = [
            threads.submit(publish, live_node, TokenFile(tmp_path / role), sent[role], stop)
            for role, publish in PUBLISHERS.items()
        ]
        try:
            wait_until(lambda: all(sent.values()), "the first publishes")
            for role in PUBLISHERS:
                assert command("tokens", "rotate", str(tmp_path / role)).status == 0

            unused = ServiceToken.objects.filter(last_used_at=None)
            wait_until(lambda: not unused.exists(), "the use of the old and the new tokens")
            for receipts in sent.values():
                receipts.clear()
            wait_until(lambda: all(sent.values()), "further publishes")
        finally:
            stop.set()
            for application in applications:
                application.result()


@pytest.mark.nightly
def test_refusals_are_recorded(live_node: LiveNode, tmp_path: Path) -> None:
    for role, publish in PUBLISHERS.items():
        (tmp_path / role).write_text(issue_aged_token(role, left_seconds=-3_600).token)
        with pytest.raises((Unauthenticated, pulsar.PulsarException)):
            publish(live_node, TokenFile(tmp_path / role), [], Event())

    wait_until(lambda: not ServiceToken.objects.filter(last_refused_at=None).exists())
