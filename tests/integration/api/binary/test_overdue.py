"""Pulsar consumers that hold up their subscription."""

import time
from typing import Any

import pulsar
import pytest

from scalable.api.binary.controller import MAX_MISSED_CHECKS
from scalable.client import Admin
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.metadata.topics import TopicRecord
from scalable.pulsar.protocol import commands
from scalable.services.subscriptions.lifecycle import create_subscription
from tests.support.classic import EARLIEST, KEYS, connect, name_of, process, receive, send, subscribe
from tests.support.delays import count_child_owners, pass_an_hour, send_mixed
from tests.support.processes import LiveNode, ProcessFactory
from tests.support.services.aged_topics import split
from tests.support.topology import make_topic
from tests.support.v5_consumers import SUBSCRIPTION, V5Client, publish
from tests.support.waiting import wait_until
from tests.support.ws.topic_watcher import merge

pytestmark = pytest.mark.slow

OVERDUE_SECONDS = 2
REMEDY = "Acknowledge also when receive times out"


@pytest.fixture
def node(processes: ProcessFactory) -> LiveNode:
    return processes.node(
        SCALABLE_BINARY_OVERDUE_SECONDS=str(OVERDUE_SECONDS), SCALABLE_NODE_TIMEOUT_SECONDS="600"
    )


def make_stream(messages: int) -> TopicRecord:
    topic = make_topic(segments=1)
    create_subscription(name=topic.name, subscription=SUBSCRIPTION, kind=SubscriptionType.STREAM)
    publish(topic, messages)
    return topic


def start(client: V5Client) -> commands.Deliver:
    client.join()
    client.subscribe()
    return client.take(commands.Deliver)


def test_v5_consumer_at_a_split_gets_an_error_only_when_it_stops_acknowledging(node: LiveNode) -> None:
    topic = make_stream(60)
    split(topic, 0)
    with V5Client(node.binary_url, topic) as client:
        entry = start(client)
        for count in range(1, 51):  # Without receipts, so that a slow commit causes no silence.
            named = commands.MessageId(
                ledger_id=entry.message_id.ledger_id,
                entry_id=entry.message_id.entry_id,
                ack_set=[-1 << count],
            )
            client.send(commands.Ack(consumer_id=0, cumulative=True, message_ids=[named]))
            time.sleep(OVERDUE_SECONDS / 20)
        assert not client.list_received(commands.Error)

        assert REMEDY in client.take(commands.Error).message
        wait_until(lambda: REMEDY in node.process.log.tail(100), "the node's log")
        client.acknowledge(entry, cumulative=True)
        assert client.wait_for_segments(2) == [1, 2]


def test_v5_consumer_that_holds_up_a_handover_and_then_hangs_loses_its_keys(node: LiveNode) -> None:
    topic = make_stream(1)
    with V5Client(node.binary_url, topic) as first, V5Client(node.binary_url, topic, "b") as second:
        entry = start(first)
        second.join()
        second.subscribe(0, commands.SubType.KEY_SHARED)
        assert REMEDY in first.take(commands.Error).message
        assert not first.list_received(commands.ScalableTopicAssignmentUpdate)

        first.acknowledge(entry, cumulative=True)
        first.wait_for_segments(1)  # It should now subscribe as Key_Shared.
        publish(topic, 20)
        while "was removed" not in first.take(commands.Error).message:
            pass
        assert len({second.take(commands.Deliver).message_id.entry_id for _ in range(20)}) == 20

        with Admin(node.url, node.admin_token) as admin:

            def count_members() -> int:
                return len(admin.get_assignments(topic.name, SUBSCRIPTION)["consumers"])

            assert "was removed" in first.take(commands.Error).message
            assert count_members() == 1
            first.close_consumer()
            wait_until(lambda: count_members() == 2, "the return of the first consumer")


@pytest.mark.parametrize("is_hung", [True, False])
def test_v5_consumer_keeps_a_returned_segment_only_if_it_reads_it(node: LiveNode, is_hung: bool) -> None:
    topic = make_stream(1)
    split(topic, 0)
    publish(topic, 1, 1, segment_id=1)
    with V5Client(node.binary_url, topic) as client, Admin(node.url, node.admin_token) as admin:
        client.acknowledge(start(client), cumulative=True)
        client.wait_for_segments(2)
        client.close_consumer()
        for segment_id in (1, 2):
            client.subscribe(segment_id)
        for _ in range(2):
            client.take(commands.Deliver)

        admin.seek(topic.name, SUBSCRIPTION, 0)
        client.wait_for_segments(1)
        client.subscribe(client.take(commands.CloseConsumer).consumer_id)  # Even a hung client does this.
        client.subscribe()
        client.acknowledge(client.take(commands.Deliver), cumulative=True)
        entry = client.take(commands.Deliver)

        if is_hung:
            while "was removed" not in client.take(commands.Error).message:
                pass
        else:
            client.acknowledge(entry, cumulative=True)
            time.sleep((MAX_MISSED_CHECKS + 2) * OVERDUE_SECONDS)  # It is slow with the second message.
        assert len(admin.get_assignments(topic.name, SUBSCRIPTION)["consumers"]) == (0 if is_hung else 1)


def test_classic_consumers_that_wait_for_each_other_at_a_merge_log_the_remedy(
    node: LiveNode, capfd: pytest.CaptureFixture[str]
) -> None:
    topic = make_topic(segments=2)
    with connect(node) as client, Admin(node.url, node.admin_token) as admin:

        def list_members() -> Any:
            return admin.get_assignments(topic.name, SUBSCRIPTION)["consumers"]

        admin.create_subscription(topic.name, SUBSCRIPTION, exclusive=True)
        first, second = (
            client.subscribe(
                name_of(topic), SUBSCRIPTION, pulsar.ConsumerType.KeyShared, initial_position=EARLIEST
            )
            for _ in range(2)
        )
        wait_until(lambda: all(each["units"] for each in list_members()), "a segment for each consumer")
        for segment_id in (0, 1):
            publish(topic, 1, segment_id=segment_id)
        (held,), _ = receive(first, 1), receive(second, 1)
        merge(topic.name, 0, 1)
        publish(topic, 5, segment_id=2)
        for _ in range(4):  # The last reports come after the ranges are pinned.
            wait_until(lambda: REMEDY in capfd.readouterr().out, "the client's log")

        first.acknowledge(held)
        receive(second, 5)
        time.sleep(OVERDUE_SECONDS)  # It still holds a message of the parent, but nothing waits for that.
        capfd.readouterr()
        time.sleep(2 * OVERDUE_SECONDS)
        assert REMEDY not in capfd.readouterr().out


def test_classic_consumer_that_holds_the_key_of_a_due_message_is_reported(node: LiveNode) -> None:
    topic = make_topic(segments=1)
    with connect(node) as client:
        consumers = [subscribe(client, topic)]
        prompt, _ = send_mixed(topic, range(KEYS))
        split(topic, 0)
        send(client, topic, range(KEYS))
        process(consumers, len(prompt) + KEYS)
        consumers.append(subscribe(client, topic))
        wait_until(lambda: count_child_owners(topic) == 2, "the handover")
        send(client, topic, range(KEYS))
        for consumer in consumers:
            receive(consumer, 1)
        pass_an_hour(topic)
        send_mixed(topic, range(41, 50))  # Deferring these makes the consumers look for due messages.
        wait_until(lambda: REMEDY in node.process.log.tail(100), "the node's log")
