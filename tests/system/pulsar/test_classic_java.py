"""What Apache's classic Java client does differently from the Python client."""

import re
from pathlib import Path

import pytest

from scalable.client import Admin
from tests.support.processes import LiveNode, token
from tests.support.pulsar import run_java

pytestmark = [pytest.mark.nightly, pytest.mark.pulsar]


def test_dead_letters_reach_a_pattern_consumer_and_the_initial_subscription(live_node: LiveNode) -> None:
    with Admin(live_node.url, live_node.admin_token) as admin:
        admin.set_auto_creation("public/default", True)
        admin.grant_on_namespace("public/default", "worker", ["produce", "consume"])
        admin.create_topic("rejected")
        admin.delete_topic("rejected")  # The first consumer has to create it again.
    output = run_java(Path(__file__).with_name("ClassicClient.java"), live_node.binary_url, token("worker"))
    assert re.findall(r"^dead letter: (.*)", output, re.MULTILINE) == ["rejected", "retried", "retried"]
