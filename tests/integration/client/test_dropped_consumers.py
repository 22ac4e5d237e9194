"""A blocking consumer that is garbage-collected while it is open."""

import gc
import subprocess
import sys
import warnings
from typing import Any

import pytest

from scalable.client import (
    Admin,
    CheckpointConsumer,
    KeySet,
    QueueConsumer,
    StreamConsumer,
    TransactionClient,
)
from tests.support.processes import LiveNode
from tests.support.waiting import TIMEOUT_SECONDS, wait_until

DROP_AT_EXIT = """
import os, sys
from scalable.client import StreamConsumer

def main(url, topic, token):
    consumer = StreamConsumer(url, topic, "s", token)
    if not os.fork():
        del consumer
        print("The child has ended", file=sys.stderr, flush=True)
        sys.exit()
    os.wait()
    consumer.acknowledge(consumer.receive(60))

main(*sys.argv[1:])
"""


@pytest.fixture(autouse=True)
def _messages(admin: Admin, topic: str) -> None:
    admin.publish_messages(topic, [{"key": "key", "value": value} for value in "012"])


def drop(holder: list[Any]) -> None:
    def clear() -> None:
        holder.clear()
        gc.collect()

    with pytest.warns(ResourceWarning, match="garbage-collected while it was open"):
        clear()


def test_successor_gets_what_was_not_acknowledged(live_node: LiveNode, topic: str) -> None:
    arguments = live_node.url, topic, "s", live_node.admin_token
    revoked: list[KeySet] = []
    holder: list[Any] = [StreamConsumer(*arguments, on_revoked=revoked.append)]
    messages = [holder[0].receive(TIMEOUT_SECONDS) for _ in range(3)]
    holder[0].acknowledge(messages[0])

    drop(holder)

    with StreamConsumer(*arguments) as successor:
        assert successor.receive(TIMEOUT_SECONDS).value == b"1"
    assert revoked == []


@pytest.mark.nightly
def test_successor_resumes_from_the_last_commit(live_node: LiveNode, topic: str) -> None:
    arguments = live_node.url, topic, live_node.admin_token
    holder: list[Any] = [CheckpointConsumer(*arguments, group="g")]
    holder[0].receive(TIMEOUT_SECONDS)
    holder[0].commit(holder[0].checkpoint())
    for _ in range(2):
        holder[0].receive(TIMEOUT_SECONDS)

    drop(holder)

    with CheckpointConsumer(*arguments, group="g") as successor:
        assert successor.receive(TIMEOUT_SECONDS).value == b"1"


@pytest.mark.nightly
@pytest.mark.parametrize("kind", [StreamConsumer, QueueConsumer])
def test_open_transaction_can_still_commit(live_node: LiveNode, admin: Admin, topic: str, kind: Any) -> None:
    url, token = live_node.url, live_node.admin_token
    holder = [kind(url, topic, "s", token)]
    portal = holder[0]._portal
    with TransactionClient(url, token) as client, client.transaction() as transaction:
        acknowledged = holder[0].receive(TIMEOUT_SECONDS)
        holder[0].acknowledge(acknowledged, transaction=transaction)

        drop(holder)
        wait_until(lambda: portal._stopped)

    assert transaction.state == "COMMITTED"
    with kind(url, topic, "s", token) as successor:
        values = {successor.receive(TIMEOUT_SECONDS).value for _ in range(2)}
    assert values == {b"0", b"1", b"2"} - {acknowledged.value}


@pytest.mark.nightly
def test_closed_consumer_does_not_warn(live_node: LiveNode, topic: str) -> None:
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        StreamConsumer(live_node.url, topic, "closed", live_node.admin_token).close()
        gc.collect()

    assert not [warning for warning in caught if "subscription closed" in str(warning.message)]


@pytest.mark.nightly
def test_exit_waits_for_the_acknowledgements_and_a_child_does_nothing(
    live_node: LiveNode, topic: str
) -> None:
    url, token = live_node.url, live_node.admin_token
    command = [sys.executable, "-Walways::ResourceWarning", "-c", DROP_AT_EXIT, url, topic, token]
    result = subprocess.run(command, capture_output=True, text=True, timeout=90, check=True)

    in_child, _, in_parent = result.stderr.partition("The child has ended")
    assert "garbage-collected" not in in_child
    assert "ResourceWarning: StreamConsumer" in in_parent
    with StreamConsumer(url, topic, "s", token) as successor:
        assert successor.receive(TIMEOUT_SECONDS).value == b"1"
