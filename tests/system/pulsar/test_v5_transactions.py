"""Apache's V5 stream consumers in transactions."""

import re
from pathlib import Path

import pytest

from scalable.client import Admin, Producer
from tests.support.classic import KEYS, by_key
from tests.support.processes import LiveNode, token
from tests.support.pulsar import run_java
from tests.support.topology import make_topic

pytestmark = pytest.mark.pulsar

MESSAGES = 1_000


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize(("segments", "consumers"), [(2, 1), (1, 2)])
def test_every_message_is_committed_once_and_in_order_despite_aborts(
    live_node: LiveNode, segments: int, consumers: int
) -> None:
    topic = make_topic(segments=segments).name
    with Admin(live_node.url, live_node.admin_token) as admin:
        admin.grant_on_namespace("public/default", "app", ["consume"])
        admin.create_subscription(topic, "s", roles=["app"])
    with Producer(live_node.url, topic, live_node.admin_token) as producer:
        for number in range(MESSAGES):
            producer.submit(f"key-{number % KEYS}", str(number))
            if number % 50 == 0:
                producer.flush()

    source = Path(__file__).with_name("AbortingConsumers.java")
    output = run_java(source, live_node.binary_url, token("app"), *map(str, (topic, consumers, MESSAGES)))

    batches = sorted(
        [*map(int, line.split())] for line in re.findall(r"^committed (.*)", output, re.MULTILINE)
    )
    assert by_key([number for _, *numbers in batches for number in numbers]) == by_key(range(MESSAGES))
