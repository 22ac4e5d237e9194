"""Pulsar consumers that hold up their subscription."""

from typing import Any

import pytest

from scalable.api.binary.consumers.segment import FIRST_SHARED_ENTRY_ID
from scalable.api.binary.controller import MAX_MISSED_CHECKS
from scalable.client import Admin
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.metadata.topics import TopicRecord
from scalable.pulsar.protocol import commands
from scalable.services.subscriptions.lifecycle import create_subscription
from tests.support.classic import (
    wait_for_backlog,
)
from tests.support.processes import LiveNode, ProcessFactory
from tests.support.services.aged_topics import split
from tests.support.topology import make_topic
from tests.support.v5_consumers import SUBSCRIPTION, V5Client, publish
from tests.support.waiting import wait_until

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


@pytest.mark.nightly
def test_v5_consumer_that_holds_up_a_split_is_told_and_keeps_its_keys(node: LiveNode) -> None:
    topic = make_stream(3)
    split(topic, 0)
    with V5Client(node.binary_url, topic) as client:
        entry = start(client)
        for _ in range(MAX_MISSED_CHECKS + 1):
            assert f"from segment 0. {REMEDY}" in client.take(commands.Error).message
        assert list_owned(node, topic) == [0]
        assert not client.list_received(commands.Deliver)
        client.acknowledge(entry, cumulative=True)
        assert client.wait_for_segments(2) == [1, 2]


@pytest.mark.nightly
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


@pytest.mark.sweep(rest="nightly")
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


@pytest.mark.nightly
def test_v5_consumer_that_holds_up_a_handover_and_then_hangs_loses_its_keys(node: LiveNode) -> None:
    topic = make_stream(1)
    with V5Client(node.binary_url, topic) as first, V5Client(node.binary_url, topic, "b") as second:
        entry = start(first)
        second.join()
        wait_until(lambda: list_owned(node, topic) == [0, 0], "the division")
        updates = first.list_received(commands.ScalableTopicAssignmentUpdate)
        assert not any(each.bucket_ranges for update in updates for each in update.assignment.segments)
        assert REMEDY in first.take(commands.Error).message

        first.acknowledge(entry, cumulative=True)
        second.wait_for_segments(1)
        second.subscribe(sub_type=commands.SubType.KEY_SHARED)
        while not first.take(commands.ScalableTopicAssignmentUpdate).assignment.segments[0].bucket_ranges:
            pass  # It should now subscribe as Key_Shared.
        while "was removed" not in first.take(commands.Error).message:
            pass
        assert [bool(each["units"]) for each in list_members(node, topic)] == [True]

        assert "was removed" in first.take(commands.Error).message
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


@pytest.mark.nightly
def test_lost_acknowledgement_does_not_hold_up_a_handover(live_node: LiveNode, admin: Admin) -> None:
    topic = make_stream(1)
    with V5Client(live_node.binary_url, topic) as first, V5Client(live_node.binary_url, topic, "b") as second:
        start(first)
        publish(topic, 1)
        first.take(commands.Deliver)
        first.subscribe(permits=1)
        dropped = first.take(commands.Deliver)
        second.join()
        wait_until(lambda: list_owned(live_node, topic) == [0, 0], "the division")
        first.grant(10)
        while (entry := first.take(commands.Deliver)).message_id.entry_id < FIRST_SHARED_ENTRY_ID:
            dropped = entry
        first.acknowledge(entry, cumulative=True)
        assert second.wait_for_segments(1) == [0]
        wait_for_backlog(admin, topic, 1 - dropped.message_id.entry_id)


def list_members(node: LiveNode, topic: TopicRecord) -> list[Any]:
    with Admin(node.url, node.admin_token) as admin:
        return list(admin.get_assignments(topic.name, SUBSCRIPTION)["consumers"])


def list_owned(node: LiveNode, topic: TopicRecord) -> list[int]:
    with Admin(node.url, node.admin_token) as admin:
        ranges = admin.get_subscription(topic.name, SUBSCRIPTION)["keyRanges"]
    return sorted(each["segmentId"] for each in ranges if each["owner"])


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
