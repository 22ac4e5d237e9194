"""A node keeps nothing of what an idle consumer has received."""

import secrets
from contextlib import ExitStack, closing
from typing import Any

import psutil
import pulsar
import pytest

from scalable.client import Producer, QueueConsumer, StreamConsumer
from tests.support.classic import EARLIEST, connect, name_of, receive
from tests.support.processes import ProcessFactory
from tests.support.topology import make_topic
from tests.support.waiting import TIMEOUT_SECONDS

pytestmark = [pytest.mark.nightly, pytest.mark.slow]

CONSUMERS = 40
MESSAGE_BYTES = 4 * 2**20
SDK = {"stream": StreamConsumer, "queue": QueueConsumer}


@pytest.mark.parametrize("kind", [*SDK, "Exclusive", "Shared", "KeyShared"])
def test_idle_consumers_do_not_hold_their_last_delivery(processes: ProcessFactory, kind: str) -> None:
    def consume(subscription: str) -> int:
        consumer: Any
        if kind in SDK:
            consumer = stack.enter_context(SDK[kind](node.url, topic.name, subscription, node.admin_token))
            consumer.acknowledge(consumer.receive(TIMEOUT_SECONDS))
        else:
            sub_type = getattr(pulsar.ConsumerType, kind)
            consumer = client.subscribe(name_of(topic), subscription, sub_type, initial_position=EARLIEST)
            stack.enter_context(closing(consumer)).acknowledge(*receive(consumer, 1))
        return int(psutil.Process(node.process.pid).memory_info().rss)

    node, topic = processes.node(SCALABLE_EXECUTOR_THREADS="2"), make_topic(segments=1)
    with Producer(node.url, topic.name, node.admin_token) as producer:
        producer.send("key", secrets.token_bytes(MESSAGE_BYTES))
    with connect(node) as client, ExitStack() as stack:
        sizes = [consume(f"s{number}") for number in range(CONSUMERS)]
    half = CONSUMERS // 2  # The first ones fill the memory pools of the node's threads.
    assert sizes[-1] - sizes[half] < half * MESSAGE_BYTES / 2
