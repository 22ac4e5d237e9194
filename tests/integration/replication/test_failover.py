"""Consumers of the SDK fail over and back between two nodes whose layouts differ."""

from itertools import islice
from typing import Any

import pytest

from scalable.client import (
    Admin,
    CheckpointConsumer,
    QueueConsumer,
    StreamConsumer,
    TransactionClient,
)
from tests.support.replication import TOPIC, Link, Message, Site, by_key
from tests.support.services.aged_topics import acknowledge
from tests.support.services.subscriptions import divide
from tools.sandbox import LiveNode, token

CONSUMERS: dict[str, Any] = {"queue": QueueConsumer, "shared": StreamConsumer, "stream": StreamConsumer}


def consume(node: LiveNode, subscription: str, count: int) -> list[Message]:
    """The stream consumer acknowledges in transactions."""
    received: list[Message] = []
    with (
        CONSUMERS[subscription](node.url, TOPIC, subscription, node.admin_token, replicated=True) as consumer,
        TransactionClient(node.url, node.admin_token) as client,
    ):
        while len(received) < count:
            messages = consumer.receive_batch(count - len(received), timeout_seconds=60)
            if subscription == "stream":
                with client.transaction() as transaction:
                    consumer.acknowledge_batch(messages, transaction=transaction)
            else:
                consumer.acknowledge_batch(messages)
            received += [Message(each.key, each.value) for each in messages]
        consumer.flush()
    return received


def read(node: LiveNode, exported: str | None, count: int) -> tuple[list[Message], str]:
    with Admin(node.url, node.admin_token) as admin:
        options: Any = {"initial_position": admin.import_checkpoint(TOPIC, exported)} if exported else {}
        with CheckpointConsumer(node.url, TOPIC, token=node.admin_token, group="g", **options) as consumer:
            received = [Message(each.key, each.value) for each in islice(consumer, count)]
            return received, admin.export_checkpoint(TOPIC, consumer.checkpoint())


@pytest.mark.nightly
def test_each_kind_of_consumer_continues_on_the_other_side(east: Site, west: Site, link: Link) -> None:
    west.create_topic(2)
    links, exported = [link, west.replicate_to(east)], None
    nodes = {site: site.processes.node() for site in (east, west)}
    for site in (east, west, east):
        sent = east.produce(20)
        site.split(site.topic.layout.active[0].segment_id)
        sent += west.produce(20)
        for each in links:
            each.take_over()  # A new session exchanges the progress at once.
            each.drain()
        for subscription in CONSUMERS:
            assert set(consume(nodes[site], subscription, len(sent))) == set(sent), subscription
        received, exported = read(nodes[site], exported, len(sent))
        assert set(received) == set(sent)


@pytest.mark.slow
def test_only_a_stuck_key_is_delivered_again_after_a_failover(east: Site, west: Site, link: Link) -> None:
    west.create_topic(2)
    sent, node = east.produce(320), east.processes.node()
    with Admin(node.url, node.admin_token) as admin:
        admin.create_subscription(TOPIC, "shared", replicated=True)
    with StreamConsumer(node.url, TOPIC, "shared", node.admin_token) as consumer:
        for message in islice(consumer, len(sent)):
            if message.key != "east-3":
                consumer.acknowledge_individually(message)
        consumer.flush()
    expected = [each for each in sent if each.key == "east-3"] + east.produce(16)
    link.drain()
    with west:
        divide(west.topic, "shared")
    assert by_key(consume(west.processes.node(), "shared", len(expected))) == by_key(expected)


@pytest.mark.nightly
def test_rest_of_a_batch_goes_only_to_its_own_key_range(east: Site, west: Site, link: Link) -> None:
    """Without the acknowledged message of bob, a batch has one of alice, who is in the other range."""
    with east, Admin(east.url, token("admin")) as admin:
        admin.create_subscription(TOPIC, "shared", replicated=True)
        for value in "012":
            admin.publish_messages(TOPIC, [{"key": key, "value": value} for key in ("alice", "bob")])
        divide(east.topic, "shared")
        acknowledge(east.topic, 6, cursor="shared", hashes=(0, 0x7FFF))
        admin.publish_messages(TOPIC, [{"key": "bob", "value": "3"}])
    link.drain()
    with west:
        divide(west.topic, "shared")
    expected = [*(Message("alice", b"%d" % each) for each in range(3)), Message("bob", b"3")]
    assert by_key(consume(west.processes.node(), "shared", 4)) == expected
