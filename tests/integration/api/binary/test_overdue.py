"""Pulsar consumers that hold up their subscription."""

import time
from contextlib import ExitStack, suppress
from typing import Any

import pulsar
import pytest

from scalable.api.binary.consumers.waits import MAX_WARNINGS, PIN_SECONDS
from scalable.api.binary.controller import MAX_MISSED_CHECKS, PROBE_IDS
from scalable.client import Admin, StreamConsumer
from scalable.domain.errors import AcknowledgementAwaited
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.metadata.topics import TopicRecord
from scalable.pulsar.protocol import commands
from scalable.services.subscriptions.lifecycle import create_subscription
from tests.support.classic import (
    EARLIEST,
    KEYS,
    connect,
    name_of,
    process,
    receive,
    send,
    subscribe,
    wait_for_backlog,
    wait_until_shared,
)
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


def test_v5_consumer_gets_the_children_once_they_cannot_overtake_the_parent(live_node: LiveNode) -> None:
    topic = make_stream(3)
    split(topic, 0)
    publish(topic, 1, segment_id=1)
    with V5Client(live_node.binary_url, topic) as client:
        start(client)
        client.grant(2)  # The third message is still in the parent's own queue.
        wait_until(
            lambda: client.list_received(commands.Deliver) or client.flushes > 1, "two attempts to pin"
        )
        assert list_owned(live_node, topic) == [0]
        client.grant(1)
        assert client.wait_for_segments(3) == [0, 1, 2]
        client.subscribe(1)
        client.take(commands.Deliver)

    with V5Client(live_node.binary_url, topic) as client:  # It may be a new process, or have all three open.
        assert [each.segment_id for each in client.join().assignment.segments] == [0, 1, 2]
        assert list_owned(live_node, topic) == [0]
        client.subscribe(1)
        client.subscribe(0)
        client.acknowledge(parent := client.take(commands.Deliver), cumulative=True)
        assert (parent.consumer_id, client.take(commands.Deliver).consumer_id) == (0, 1)


def test_v5_segment_that_reconnects_alone_comes_before_its_children_again(live_node: LiveNode) -> None:
    topic = make_stream(1)
    split(topic, 0)
    with V5Client(live_node.binary_url, topic) as client:
        start(client)
        client.grant(1)
        client.wait_for_segments(3)
        client.subscribe()
        assert list_owned(live_node, topic) == [0]


def test_v5_consumer_that_reconnects_during_a_division_keeps_its_keys(live_node: LiveNode) -> None:
    topic = make_stream(20)
    with V5Client(live_node.binary_url, topic, "b") as other:
        with V5Client(live_node.binary_url, topic) as client:
            first = start(client)
            other.join()
        with V5Client(live_node.binary_url, topic) as client:
            (assigned,) = client.join().assignment.segments
            assert not assigned.bucket_ranges
            client.subscribe()
            assert client.take(commands.Deliver).message_id == first.message_id
            assert not other.list_received(commands.ScalableTopicAssignmentUpdate)
            client.acknowledge(first, cumulative=True)
            assert other.wait_for_segments(1) == [0]


@pytest.mark.parametrize("has_received", [False, True])
def test_v5_consumer_that_opens_a_moving_segment_gets_only_what_it_had_received(
    live_node: LiveNode, admin: Admin, has_received: bool
) -> None:
    topic = make_topic(segments=2)
    admin.create_subscription(topic.name, SUBSCRIPTION)
    for segment_id in (0, 1):
        publish(topic, 1, segment_id=segment_id)
    with V5Client(live_node.binary_url, topic) as first, V5Client(live_node.binary_url, topic, "b") as second:
        first.join()
        if has_received:
            first.subscribe(1)
            first.take(commands.Deliver)
            first.close_consumer(1)
        second.join()
        first.subscribe(1)
        if has_received:
            first.acknowledge(first.take(commands.Deliver), cumulative=True)
        assert second.wait_for_segments(1) == [1]
        assert not first.list_received(commands.Deliver)


def test_v5_transaction_commits_a_parent_that_was_divided_for_a_merge(
    live_node: LiveNode, admin: Admin
) -> None:
    topic = make_topic(segments=2)
    admin.create_subscription(topic.name, SUBSCRIPTION)
    with V5Client(live_node.binary_url, topic) as first, V5Client(live_node.binary_url, topic, "b") as second:
        first.join()
        for segment_id in (0, 1):
            first.subscribe(segment_id)
        second.join()
        wait_until_shared(admin, topic)
        assert first.wait_for_segments(1) == [0]
        second.subscribe(1)
        for segment_id in (0, 1):
            publish(topic, 5, segment_id=segment_id)
        held = {client: client.take(commands.Deliver) for client in (first, second)}
        merge(topic.name, 0, 1)
        for client, entry in held.items():
            client.grant(5, entry.consumer_id)
        for client in held:
            assert client.wait_for_segments(2)[-1] == 2
        for client, entry in held.items():
            transaction = client.begin()
            assert not client.acknowledge(entry, cumulative=True, transaction=transaction).HasField("error")
            client.end(transaction)
    wait_for_backlog(admin, topic, 0)


def test_v5_consumer_that_holds_up_a_handover_and_then_hangs_loses_its_keys(node: LiveNode) -> None:
    topic = make_stream(1)
    with V5Client(node.binary_url, topic) as first, ExitStack() as stack:
        entry = start(first)
        second = stack.enter_context(StreamConsumer(node.url, topic.name, SUBSCRIPTION, node.admin_token))
        wait_until(lambda: list_owned(node, topic) == [0, 0], "the division")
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


def test_v5_consumer_whose_last_acknowledgement_was_lost_gets_one_entry_again(live_node: LiveNode) -> None:
    topic = make_stream(1)
    publish(topic, 1)
    split(topic, 0)
    with V5Client(live_node.binary_url, topic) as client:
        ids = [start(client).message_id, client.take(commands.Deliver).message_id]
        client.subscribe()
        assert [client.take(commands.Deliver).message_id for _ in ids] == ids  # Apache's client drops these.

        entry = client.take(commands.Deliver)
        assert entry.message_id.ledger_id == ids[-1].ledger_id  # A new generation would end a handover.
        assert entry.message_id.entry_id > ids[-1].entry_id
        client.acknowledge(entry, cumulative=True)
        assert client.wait_for_segments(2) == [1, 2]
        assert not client.list_received(commands.Deliver)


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


def list_owned(node: LiveNode, topic: TopicRecord) -> list[int]:
    with Admin(node.url, node.admin_token) as admin:
        ranges = admin.get_subscription(topic.name, SUBSCRIPTION)["keyRanges"]
    return sorted(each["segmentId"] for each in ranges if each["owner"])


def test_slow_v5_consumer_keeps_its_keys_while_it_follows_assignments(node: LiveNode) -> None:
    topic = make_stream(1)
    with V5Client(node.binary_url, topic) as client:
        start(client)
        assert follow_probes(client, (MAX_MISSED_CHECKS + 3) * OVERDUE_SECONDS) == 1
        assert len(list_members(node, topic)) == 1
        assert not client.list_received(commands.Deliver)


def test_v5_consumer_that_keeps_its_outdated_messages_after_an_abort_is_removed(node: LiveNode) -> None:
    topic = make_stream(2)
    with V5Client(node.binary_url, topic) as client:
        entry, transaction = start(client), client.begin()
        client.acknowledge(entry, kept=0b10, cumulative=True, transaction=transaction)
        client.end(transaction, abort=True)
        client.subscribe(client.take(commands.CloseConsumer).consumer_id)
        assert REMEDY in client.take(commands.Error).message
        assert not client.list_received(commands.Deliver)
        assert not list_members(node, topic)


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


def test_classic_consumers_that_wait_for_each_other_at_a_merge_get_errors_and_one_continues(
    node: LiveNode,
) -> None:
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
        held = {each: receive(each, 1) for each in (first, second)}
        merge(topic.name, 0, 1)
        time.sleep(PIN_SECONDS + 2 * OVERDUE_SECONDS)
        assert not count_errors()  # Nothing waits for them yet.
        publish(topic, 5, segment_id=2)

        def poll() -> bool:
            for consumer, messages in held.items():
                with suppress(pulsar.Timeout):
                    messages.append(consumer.receive(20))
            return sorted(map(len, held.values())) == [1, 7]

        wait_until(poll, "both parents and the child in one consumer")
        assert count_errors() > MAX_WARNINGS


def test_classic_consumer_that_holds_the_key_of_a_due_message_is_closed_in_the_end(node: LiveNode) -> None:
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
        wait_until(lambda: REMEDY in node.process.log.tail(100), "a warning")
        wait_until(lambda: "Closing the consumer" in node.process.log.tail(100), "the end of the wait")
