"""Retention keeps dead letters in a topic that nothing but their producer marks as a dead-letter topic."""

import pulsar
import pytest

from scalable.client import Producer, QueueConsumer
from scalable.db.prepared import execute
from scalable.domain.names import TopicName
from scalable.models import Topic
from scalable.services import retention
from scalable.services.topics.lifecycle import get_topic
from scalable.wire.records.batch import MAX_PROPERTIES
from tests.support.classic import connect
from tests.support.services.aged_topics import set_retention
from tests.support.waiting import wait_until

FAILED = "topic://public/default/failed"


def fail_with_sdk(node, topic, is_stored):
    options = {"max_deliveries": 1, "dead_letter_topic": FAILED}
    with QueueConsumer(node.url, topic, "tasks", node.admin_token, **options) as consumer:
        consumer.negative_acknowledge(consumer.receive(20))
        wait_until(is_stored)


def fail_with_pulsars_client(node, topic, is_stored):
    with connect(node) as client:
        consumer = client.subscribe(
            topic.removeprefix("topic://"),
            "tasks",
            pulsar.ConsumerType.Shared,
            initial_position=pulsar.InitialPosition.Earliest,
            negative_ack_redelivery_delay_ms=100,
            dead_letter_policy=pulsar.ConsumerDeadLetterPolicy(1, "failed"),
        )
        for _ in range(2):
            consumer.negative_acknowledge(consumer.receive(20_000))
        wait_until(is_stored)


NO_ROOM_FOR_ORIGIN = {str(number): "" for number in range(MAX_PROPERTIES)}


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize(
    ("fail", "properties"),
    [(fail_with_sdk, {}), (fail_with_sdk, NO_ROOM_FOR_ORIGIN), (fail_with_pulsars_client, {})],
)
def test_dead_letter_between_ordinary_messages_stays(live_node, admin, topic, fail, properties):
    def send(name, key, **options):
        with Producer(live_node.url, name, live_node.admin_token) as producer:
            producer.send(key, b"job", **options)

    def list_keys():
        return [message["key"] for message in admin.browse_messages(FAILED)["messages"]]

    admin.create_topic(FAILED)
    send(FAILED, "before")
    send(topic, "poison", properties=properties)
    fail(live_node, topic, lambda: "poison" in list_keys())
    send(FAILED, "after")

    record = get_topic(name=TopicName.parse(FAILED))
    set_retention(record, 60)
    Topic.objects.update(checked_offsets={0: 3})  # Only the record of the node can save it.
    execute("UPDATE segment_batch SET appended_at = appended_at - interval '30 days' RETURNING 1")
    retention.sweep_topic(incarnation=record.incarnation)
    assert "poison" in list_keys()
