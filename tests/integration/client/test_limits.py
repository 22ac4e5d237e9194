"""Clients of a running node at the limits on rates and connections."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from scalable.api.binary.errors import ServerError
from scalable.client import (
    Admin,
    BatchLimits,
    LimitExceeded,
    Producer,
    StreamConsumer,
    Throttled,
)
from scalable.domain.names import TopicName
from scalable.metadata import topics
from scalable.pulsar.protocol import commands
from tests.support.metrics import count_hits
from tests.support.processes import LiveNode
from tests.support.v5_consumers import V5Client
from tests.support.waiting import wait_until

pytestmark = pytest.mark.django_db(transaction=True)
NAMESPACE = "public/default"
MESSAGES = 400
"""At one per second, these take longer than any wait in a test."""
VALUES = [b"%d" % number for number in range(MESSAGES)]


def limit_to_one(admin: Admin, scope: str, name: str, node: LiveNode, topic: str) -> None:
    """Set a rate limit, and wait for two reports of the node. It reads the limits before each."""

    def is_connected() -> bool:
        return admin.get_limits(scope)["limits"]["connections"]["used"] > 0

    wait_until(lambda: not is_connected())
    admin.set_limits(scope, {name: 1})
    with Producer(node.url, topic, node.admin_token):
        wait_until(is_connected)
    wait_until(lambda: not is_connected())


def submit_all(producer: Producer) -> None:
    for value in VALUES:
        producer.submit("key", value)


@pytest.mark.nightly
def test_publish_limit_slows_producers_and_requests_and_loses_nothing(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    url, token, name = live_node.url, live_node.admin_token, "publishMessagesPerSecond"
    limit_to_one(admin, "public", name, live_node, topic)
    before = count_hits(live_node, name)
    admin.publish_messages(topic, [{"key": "other", "value": "burst"}] * MESSAGES)
    with pytest.raises(Throttled, match=name):
        admin.publish_messages(topic, [{"key": "other", "value": "refused"}])
    limits = BatchLimits(max_records=10)
    with (
        Producer(url, topic, token, limits=limits) as producer,
        Admin(url, token, timeout_seconds=3_600) as patient,
        ThreadPoolExecutor(1) as pool,
    ):
        submit_all(producer)
        wait_until(lambda: count_hits(live_node, name) == before + 2)
        request = pool.submit(patient.publish_messages, topic, [{"key": "other", "value": "retried"}])
        wait_until(lambda: count_hits(live_node, name) > before + 2)
        assert (producer.pending_messages, request.done()) == (MESSAGES, False)
        admin.remove_limits("public")
        request.result()
    with StreamConsumer(url, topic, "reader", token) as consumer:
        messages = [consumer.receive(timeout_seconds=60) for _ in range(2 * MESSAGES + 1)]
    assert [each.value for each in messages if each.key == "key"] == VALUES
    assert [each.value for each in messages if each.key == "other"] == [b"burst"] * MESSAGES + [b"retried"]


@pytest.mark.nightly
@pytest.mark.slow
def test_consumer_that_takes_the_last_connection_can_read(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    admin.publish_messages(topic, [{"key": "key", "value": "stored"}])
    limit_to_one(admin, NAMESPACE, "connections", live_node, topic)
    with StreamConsumer(live_node.url, topic, "reader", live_node.admin_token) as consumer:
        assert consumer.receive(timeout_seconds=60).value == b"stored"


@pytest.mark.nightly
@pytest.mark.slow
def test_v5_consumer_that_takes_the_last_connection_can_read(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    admin.publish_messages(topic, [{"key": "key", "value": "stored"}])
    limit_to_one(admin, NAMESPACE, "connections", live_node, topic)
    record = topics.read(TopicName.resolve(topic))
    with V5Client(live_node.binary_url, record) as first, V5Client(live_node.binary_url, record, "b") as late:
        for segment in first.join().assignment.segments:
            first.subscribe(segment.segment_id)
        first.take(commands.Deliver)
        assert late.join().error == ServerError.TOO_MANY_REQUESTS
        # A client repeats a refused lookup, but never the watch that follows it.
        lookup = commands.Lookup(topic=str(record.name), request_id=99)
        assert late.request(lookup, commands.LookupResponse).error == ServerError.TOO_MANY_REQUESTS
        late.send(commands.ScalableTopicLookup(session_id=1, topic=str(record.name)))
        assert late.read_to_end() == []


def test_consumer_cannot_create_a_subscription_beyond_the_limit(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    admin.create_subscription(topic, "first")
    admin.set_limits(NAMESPACE, {"subscriptions": 1})
    with pytest.raises(LimitExceeded, match="subscriptions"):
        StreamConsumer(live_node.url, topic, "second", live_node.admin_token)
    StreamConsumer(live_node.url, topic, "first", live_node.admin_token).close()
