"""A node records the writers of every protocol, and the CLI names them before it stops them."""

import io

import pytest

from scalable.client import Admin, Producer
from tests.support.binary import RawClient
from tests.support.binary_producer import batch_entry, open_producer, send
from tests.support.cli import Command
from tests.support.processes import LiveNode
from tests.support.waiting import wait_until

TOPIC = "public/default/used"


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.mark.nightly
def test_writers_of_every_protocol_are_named(
    command: Command, live_node: LiveNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    tokens = {}
    with Admin(live_node.url, live_node.admin_token) as admin:
        admin.create_topic(TOPIC)
        admin.create_subscription(TOPIC, "invoicing")
        for role in ("pulsar-app", "rest-app", "sdk-app"):
            admin.grant_on_topic(TOPIC, role, ["produce"])
            tokens[role] = admin.mint_token(role)["token"]

    with RawClient(live_node.binary_url, "pulsar-app") as client:
        open_producer(client, f"persistent://{TOPIC}")
        send(client, batch_entry([("key", b"order")], 0))
    with Admin(live_node.url, tokens["rest-app"]) as application:
        application.publish_messages(TOPIC, [{"value": "order"}])
    with Producer(live_node.url, TOPIC, tokens["sdk-app"]) as producer:
        producer.send("key", b"order")
    wait_until(
        lambda: (
            [row["role"] for row in command("-o", "json", "topics", "writers", TOPIC).body] == list(tokens)
        )
    )

    assert TOPIC in command("permissions", "grant", TOPIC, "sdk-app", "read", "--preview").out
    monkeypatch.setattr("sys.stdin", Terminal(f"n\nused\n{TOPIC}\n"))
    assert command("permissions", "revoke", TOPIC, "sdk-app").status == 130

    refused = command("topics", "delete", TOPIC)
    assert refused.status == 130
    assert all(name in refused.err for name in [*tokens, "invoicing"])
    assert command("topics", "delete", TOPIC, "--force").status == 0
