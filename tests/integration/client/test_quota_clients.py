"""Connected clients under quotas and subscription expiry."""

from datetime import UTC, datetime

import pytest

from scalable.client import Admin, BatchLimits, Producer, QueueConsumer, QuotaExceeded, StreamConsumer
from scalable.models import ClientConnection, ConsumerRegistration, Subscription
from scalable.services.quotas import sweep_quotas
from tests.support.processes import LiveNode
from tests.support.waiting import wait_until

pytestmark = pytest.mark.django_db(transaction=True)
MESSAGES = 30


def submit_from(producer: Producer, first: int) -> None:
    for number in range(first, MESSAGES):
        producer.submit("key", str(number), sequence=number)
    producer.flush()


def test_rejected_producer_continues_in_order(live_node: LiveNode, admin: Admin, topic: str) -> None:
    url, token = live_node.url, live_node.admin_token
    admin.set_quota(topic, storage_bytes=1)
    with Producer(url, topic, token, limits=BatchLimits(max_records=1), max_pending_messages=8) as producer:
        producer.send("key", "0", sequence=0)
        with pytest.raises(QuotaExceeded):
            submit_from(producer, 1)
        assert producer.pending_messages == 0
        with pytest.raises(QuotaExceeded):
            producer.send("key", "1", sequence=1)
        admin.remove_quota(topic)
        submit_from(producer, 1)
    with StreamConsumer(url, topic, "reader", token) as consumer:
        values = [consumer.receive(timeout_seconds=60).value for _ in range(MESSAGES)]
    assert values == [b"%d" % number for number in range(MESSAGES)]


@pytest.mark.nightly
def test_batch_that_several_segments_reject_raises_once(live_node: LiveNode, admin: Admin) -> None:
    admin.create_topic("wide", initial_segments=8)
    admin.set_quota("wide", storage_bytes=1)
    with Producer(live_node.url, "wide", live_node.admin_token) as producer:
        producer.send("key", "fills the quota")
        for _ in range(10):  # The rejections must arrive at different times.
            with pytest.raises(QuotaExceeded):
                producer.send_batch([(str(key), "rejected") for key in range(100)] + [(None, "rejected")])
            producer.flush()


@pytest.mark.nightly
def test_consumers_prevent_expiry(live_node: LiveNode, admin: Admin, topic: str) -> None:
    url, token = live_node.url, live_node.admin_token
    long_ago = datetime(2020, 1, 1, tzinfo=UTC)
    admin.set_quota(topic, subscription_expiry_seconds=600)
    with StreamConsumer(url, topic, "stream", token), QueueConsumer(url, topic, "queue", token):
        Subscription.objects.update(idle_since=long_ago)
        sweep_quotas(seconds=60)
        assert Subscription.objects.count() == 2

    # A short visit between two sweeps also counts.
    Subscription.objects.update(idle_since=long_ago)
    StreamConsumer(url, topic, "stream", token).close()
    QueueConsumer(url, topic, "queue", token).close()
    sweep_quotas(seconds=60)
    assert Subscription.objects.count() == 2

    # The first sweep after the consumers have left starts the period.
    wait_until(lambda: not (ClientConnection.objects.exists() or ConsumerRegistration.objects.exists()))
    sweep_quotas(seconds=60)
    assert not Subscription.objects.filter(idle_since=None).exists()
