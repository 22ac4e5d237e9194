"""The transactions of Apache's classic Java client against a node."""

from pathlib import Path

import pytest

from scalable.client import Admin
from tests.support.classic import EARLIEST, by_key, connect, name_of, numbers, receive, send
from tests.support.processes import LiveNode, token
from tests.support.pulsar import run_java
from tests.support.services.aged_topics import split
from tests.support.topology import make_topic

pytestmark = pytest.mark.pulsar

MESSAGES = 60


@pytest.mark.nightly
@pytest.mark.timeout(300)
def test_each_subscription_type_copies_exactly_once_despite_aborts(live_node: LiveNode) -> None:
    source = make_topic("input", segments=1)
    outputs = {name: make_topic(name) for name in ("Exclusive", "Failover", "Shared", "Key_Shared")}
    with Admin(live_node.url, live_node.admin_token) as admin, connect(live_node) as client:
        admin.grant_on_topic(source.name, "pipeline", ["consume"])
        for output in outputs.values():
            admin.grant_on_topic(output.name, "pipeline", ["produce"])
        send(client, source, range(30), batch_messages=10)
        split(source, 0)
        send(client, source, range(30, MESSAGES), batch_messages=10)

        program = Path(__file__).with_name("ClassicPipeline.java")
        run_java(program, live_node.binary_url, token("pipeline"), str(MESSAGES))

        for name, output in outputs.items():
            consumer = client.subscribe(name_of(output), "check", initial_position=EARLIEST)
            copied = numbers(receive(consumer, MESSAGES))
            assert by_key(sorted(copied) if "Shared" in name else copied) == by_key(range(MESSAGES)), name
            assert admin.get_subscription(output.name, "check")["msgBacklog"] == MESSAGES
            assert admin.get_subscription(source.name, name)["msgBacklog"] == 0
