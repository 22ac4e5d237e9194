"""Pulsar consumers that hold up their subscription."""

import time
from contextlib import ExitStack
from typing import Any

import pulsar
import pytest

from scalable.api.binary.controller import MAX_MISSED_CHECKS, PROBE_IDS
from scalable.client import Admin, StreamConsumer
from scalable.domain.errors import AcknowledgementAwaited
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.metadata.topics import TopicRecord
from scalable.pulsar.protocol import commands
from scalable.services.subscriptions.lifecycle import create_subscription
from tests.support.classic import EARLIEST, KEYS, connect, name_of, process, receive, send, subscribe
from tests.support.delays import count_child_owners, pass_an_hour, send_mixed
from tests.support.metrics import read_metric
from tests.support.processes import LiveNode, ProcessFactory
from tests.support.services.aged_topics import split
from tests.support.topology import make_topic
from tests.support.v5_consumers import SUBSCRIPTION, V5Client, publish
from tests.support.waiting import TIMEOUT_SECONDS, wait_until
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
    with V5Client(node.binary_url, topic) as first, ExitStack() as stack:
        entry = start(first)
        second = stack.enter_context(StreamConsumer(node.url, topic.name, SUBSCRIPTION, node.admin_token))
        assert REMEDY in first.take(commands.Error).message
        updates = first.list_received(commands.ScalableTopicAssignmentUpdate)
        assert not any(each.bucket_ranges for update in updates for each in update.assignment.segments)

        first.acknowledge(entry, cumulative=True)
        while not first.take(commands.ScalableTopicAssignmentUpdate).assignment.segments[0].bucket_ranges:
            pass  # It should now subscribe as Key_Shared.
        publish(topic, 20)
        while "was removed" not in first.take(commands.Error).message:
            pass
        assert len({second.receive(TIMEOUT_SECONDS).message_id for _ in range(20)}) == 20

        assert "was removed" in first.take(commands.Error).message
        assert len(list_members(node, topic)) == 1
        first.close_consumer()
        wait_until(lambda: len(list_members(node, topic)) == 2, "the return of the first consumer")


def test_v5_consumer_whose_last_acknowledgement_was_lost_gets_higher_ids(processes: ProcessFactory) -> None:
    node, topic = processes.node(), make_stream(1)
    split(topic, 0)
    with V5Client(node.binary_url, topic) as client:
        first = start(client).message_id
        client.close_consumer()
        client.subscribe()
        assert client.take(commands.Deliver).message_id == first  # Apache's client would drop this.

        client.subscribe(client.take(commands.CloseConsumer).consumer_id)
        entry = client.take(commands.Deliver)
        assert entry.message_id.ledger_id > first.ledger_id
        client.acknowledge(entry, cumulative=True)
        assert client.wait_for_segments(2) == [1, 2]


def follow_probes(client: V5Client, seconds: float) -> int:
    """Open and close the segments that are not in the layout, as a healthy client does. Count them."""
    opened: set[int] = set()
    count, deadline = 0, time.monotonic() + seconds
    while time.monotonic() < deadline:
        for _ in client.list_received(commands.ScalableTopicAssignmentUpdate):
            probes = {each for each in client.take_assignment() if each in PROBE_IDS}
            for segment_id in opened - probes:
                client.close_consumer(segment_id)
            for segment_id in probes - opened:
                client.subscribe(segment_id)
                count += 1
            opened = probes
        time.sleep(0.05)
    assert not opened
    return count


def list_members(node: LiveNode, topic: TopicRecord) -> list[Any]:
    with Admin(node.url, node.admin_token) as admin:
        return list(admin.get_assignments(topic.name, SUBSCRIPTION)["consumers"])


def test_slow_v5_consumer_keeps_its_keys_while_it_follows_assignments(node: LiveNode) -> None:
    topic = make_stream(1)
    with V5Client(node.binary_url, topic) as client:
        start(client)
        assert follow_probes(client, (MAX_MISSED_CHECKS + 3) * OVERDUE_SECONDS) == 1
        assert len(list_members(node, topic)) == 1
        assert not client.list_received(commands.Deliver)


def test_hung_v5_consumer_loses_a_segment_that_it_has_kept_open(node: LiveNode) -> None:
    topic = make_stream(1)
    with V5Client(node.binary_url, topic) as client:
        start(client)
        probe = client.take_assignment()[-1]
    with V5Client(node.binary_url, topic) as client:  # Even a hung client reconnects whatever it has open.
        start(client)
        client.subscribe(probe)
        while "was removed" not in client.take(commands.Error).message:
            pass
        assert not list_members(node, topic)


def test_classic_consumers_that_wait_for_each_other_at_a_merge_get_errors(node: LiveNode) -> None:
    def count_errors() -> float:
        return read_metric(node, f'scalable_binary_refusals_total{{error="{AcknowledgementAwaited.code}"}}')

    topic = make_topic(segments=2)
    with connect(node) as client, Admin(node.url, node.admin_token) as admin:
        admin.create_subscription(topic.name, SUBSCRIPTION, exclusive=True)
        first, second = (
            client.subscribe(
                name_of(topic), SUBSCRIPTION, pulsar.ConsumerType.KeyShared, initial_position=EARLIEST
            )
            for _ in range(2)
        )
        wait_until(
            lambda: all(each["units"] for each in list_members(node, topic)), "a segment for each consumer"
        )
        for segment_id in (0, 1):
            publish(topic, 1, segment_id=segment_id)
        (held,), _ = receive(first, 1), receive(second, 1)
        merge(topic.name, 0, 1)
        publish(topic, 5, segment_id=2)
        wait_until(lambda: count_errors() >= 6, "errors after the ranges are pinned")

        first.acknowledge(held)
        receive(second, 5)
        time.sleep(OVERDUE_SECONDS)  # It still holds a message of the parent, but nothing waits for that.
        before = count_errors()
        time.sleep(2 * OVERDUE_SECONDS)
        assert count_errors() == before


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
