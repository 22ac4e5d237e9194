"""Deleting something in use needs `force`, and clients do not bring it back."""

import asyncio

import pytest
from django.core.management import call_command

from scalable import client
from scalable.client import Admin, Producer, QueueConsumer, SubscriptionInUse, TopicInUse, TopicNotFound
from scalable.domain.names import NamespaceName, TopicName
from scalable.models import ClientConnection
from scalable.services.topics.watch import find_incarnation
from tests.support.processes import LiveNode, ProcessFactory
from tests.support.waiting import wait_until

WAIT_SECONDS = 60


@pytest.mark.nightly
def test_consumers_block_deletion(live_node: LiveNode, admin: Admin, topic: str) -> None:
    url, token = live_node.url, live_node.admin_token
    admin.create_subscription(topic, "unused")
    with (
        client.StreamConsumer(url, topic, "stream", token, name="reader") as reader,
        QueueConsumer(url, topic, "queue", token, name="worker") as worker,
    ):
        with pytest.raises(TopicInUse, match="consumer reader, consumer worker"):
            admin.delete_topic(topic)
        admin.delete_subscription(topic, "unused")
        for consumer, name, subscription in ((reader, "reader", "stream"), (worker, "worker", "queue")):
            with pytest.raises(SubscriptionInUse, match=rf"by consumer {name}\."):
                admin.delete_subscription(topic, subscription)
            admin.delete_subscription(topic, subscription, force=True)
            with pytest.raises(client.SubscriptionNotFound):
                consumer.receive(WAIT_SECONDS)
    assert admin.list_subscriptions(topic) == []


def test_producer_blocks_deletion_until_it_closes(live_node: LiveNode, admin: Admin, topic: str) -> None:
    with Producer(live_node.url, topic, live_node.admin_token, name="checkout") as producer:
        producer.send("key", b"unread")
        with pytest.raises(TopicInUse, match="producer checkout"):
            admin.delete_topic(topic)
    wait_until(lambda: not ClientConnection.objects.exists())
    admin.delete_topic(topic)


@pytest.mark.nightly
def test_only_a_new_client_creates_a_deleted_topic(live_node: LiveNode, admin: Admin, topic: str) -> None:
    url, token = live_node.url, live_node.admin_token
    admin.set_auto_creation("public/default", True)
    producer = Producer(url, topic, token)
    admin.delete_topic(topic, force=True)
    with pytest.raises(client.TopicDeleted), producer:
        producer.send("key", b"late")
    admin.delete_namespace("public/default")  # It must be empty.
    admin.create_namespace("public/default")
    admin.set_auto_creation("public/default", True)
    for _ in range(2):  # A rejected attempt must not remove the tombstone.
        with pytest.raises(TopicNotFound):
            find_incarnation(name=TopicName.resolve(topic))
    Producer(url, topic, token).close()
    admin.delete_topic(topic, force=True)
    QueueConsumer(url, topic, "jobs", token).close()


def test_dead_letters_wait_for_a_deleted_dead_letter_topic(
    live_node: LiveNode, admin: Admin, topic: str, caplog: pytest.LogCaptureFixture
) -> None:
    url, token, dead_letters = live_node.url, live_node.admin_token, f"{topic}-jobs-DLQ"
    admin.create_topic(dead_letters)
    admin.delete_topic(dead_letters)
    with Producer(url, topic, token) as producer:
        producer.send("key", b"poison")
    with QueueConsumer(url, topic, "jobs", token, max_deliveries=1) as consumer:
        consumer.negative_acknowledge(consumer.receive(WAIT_SECONDS))
        wait_until(lambda: f"{dead_letters} was deleted" in caplog.text)
        admin.create_topic(dead_letters)
        with client.StreamConsumer(url, dead_letters, "inspect", token) as inspector:
            assert inspector.receive(WAIT_SECONDS).value == b"poison"


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("kind", [client.AsyncMultiTopicStreamConsumer, client.AsyncMultiTopicQueueConsumer])
async def test_multi_topic_consumer_does_not_recreate_subscription_after_another_error(
    live_node: LiveNode,
    admin: Admin,
    topic: str,
    kind: type[client.AsyncMultiTopicStreamConsumer | client.AsyncMultiTopicQueueConsumer],
) -> None:
    admin.grant_on_namespace("public/default", "reader", ["lookup", "consume"])
    async with kind(live_node.url, "public/default", "all", admin.mint_token("reader")["token"]) as consumer:

        async def wait_for_error(expected: type[Exception]) -> None:
            await asyncio.to_thread(wait_until, lambda: expected in map(type, consumer.topic_errors.values()))

        admin.grant_on_namespace("public/default", "reader", ["lookup"])
        await wait_for_error(client.Forbidden)
        admin.delete_subscription(topic, "all", force=True)
        admin.grant_on_namespace("public/default", "reader", ["lookup", "consume"])
        await wait_for_error(client.SubscriptionNotFound)
    assert admin.list_subscriptions(topic) == []


@pytest.mark.nightly
def test_migrate_does_not_recreate_the_default_namespace(admin: Admin) -> None:
    admin.delete_namespace("public/default")
    call_command("migrate", verbosity=0)
    assert admin.list_namespaces("public") == []


@pytest.mark.nightly
def test_default_retention_is_one_day(processes: ProcessFactory) -> None:
    node = processes.node(SCALABLE_RETENTION_SECONDS="")  # Undo the sandbox's setting.
    with Admin(node.url, node.admin_token) as admin:
        assert admin.get_retention(NamespaceName.parse("public/default"))["effective"]["value"] == 86_400
        assert admin.get_retention(NamespaceName.parse("system/load"))["effective"]["value"] == 3_600
