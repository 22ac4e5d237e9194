"""A classic consumer changes the type of an idle subscription, which keeps its backlog."""

import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import pulsar
import pytest
from django.db import transaction

from scalable.client import Admin
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.metadata import subscriptions
from scalable.services.subscriptions.counting import read_batch
from scalable.services.subscriptions.lifecycle import create_subscription, set_replicated
from scalable.services.subscriptions.seek import seek
from scalable.services.topics.lifecycle import TopicRecord
from scalable.storage.registry import get_storage
from scalable.storage.types import NewReservation, ReservationRequest, SegmentKey
from scalable.wire.records.slices import record_bucket_hashes
from tests.support.classic import EARLIEST, by_key, connect, name_of, numbers, receive, send
from tests.support.internals import divide_locked
from tests.support.processes import LiveNode
from tests.support.services.aged_topics import split
from tests.support.services.transactional_writes import commit, send_open
from tests.support.services.transactions import OWNER
from tests.support.topology import make_topic
from tests.support.waiting import wait_until

Type = pulsar.ConsumerType


@pytest.fixture
def topic(live_node: LiveNode) -> TopicRecord:
    return make_topic(segments=1)


def subscribe(client: Any, topic: TopicRecord, kind: Any) -> Any:
    return client.subscribe(
        name_of(topic), "a/b", kind, initial_position=EARLIEST, batch_index_ack_enabled=True
    )


def wait_for_backlog(admin: Admin, topic: TopicRecord, messages: int) -> None:
    wait_until(lambda: admin.get_subscription(topic.name, "a/b")["msgBacklog"] == messages)


@pytest.mark.slow
def test_each_type_receives_exactly_what_the_last_one_left(
    client: Any, admin: Admin, topic: TopicRecord
) -> None:
    send(client, topic, range(30), batch_messages=10)
    left = set(range(30))
    for step, kind in enumerate([Type.KeyShared, Type.Shared, Type.KeyShared, Type.Shared, Type.Failover]):
        if step == 3:
            split(topic, 0)
            send(client, topic, range(30, 50), batch_messages=10)
            left.update(range(30, 50))
        consumer = subscribe(client, topic, kind)
        messages = receive(consumer, len(left))
        assert set(numbers(messages)) == left, step
        done = messages if kind == Type.Failover else messages[1::3]
        for message in done:
            consumer.acknowledge(message)
        left.difference_update(numbers(done))
        wait_for_backlog(admin, topic, len(left))
        consumer.close()


@pytest.mark.slow
def test_parent_that_a_queue_reopened_is_read_first(client: Any, admin: Admin, topic: TopicRecord) -> None:
    send(client, topic, range(15))
    split(topic, 0)
    send(client, topic, range(15, 30))
    for _ in range(2):
        consumer, received = subscribe(client, topic, Type.KeyShared), list[Any]()
        while len(received) < 30:
            received += receive(consumer, 1)
            consumer.acknowledge(received[-1])
        assert by_key(numbers(received)) == by_key(range(30))
        wait_for_backlog(admin, topic, 0)
        consumer.close()
        subscribe(client, topic, Type.Shared).close()
        seek(name=topic.name, subscription="a/b", start="earliest")


@pytest.mark.nightly
@pytest.mark.slow
def test_consumers_that_start_together_all_join(client: Any, topic: TopicRecord) -> None:
    with ThreadPoolExecutor(6) as pool:
        for kind in (Type.Shared, Type.KeyShared, Type.Shared):
            for consumer in list(pool.map(partial(subscribe, client, topic), [kind] * 6)):
                consumer.close()


@pytest.mark.nightly
def test_delay_outlasts_the_changes(client: Any, topic: TopicRecord) -> None:
    producer, due_ms = client.create_producer(name_of(topic)), int(time.time() * 1_000) + 2_000
    producer.send(b"0", partition_key="k", deliver_at=due_ms)
    producer.send(b"1", partition_key="k")
    for kind, count in [(Type.Shared, 1), (Type.KeyShared, 1), (Type.Shared, 2), (Type.KeyShared, 2)]:
        consumer = subscribe(client, topic, kind)
        received = set(numbers(receive(consumer, count)))
        assert len(received) == count
        assert received == {1} or time.time() * 1_000 >= due_ms
        consumer.close()


@pytest.mark.nightly
def test_key_ranges_become_one_queue(client: Any, admin: Admin, topic: TopicRecord) -> None:
    send(client, topic, range(26), batch_messages=26)
    record = create_subscription(name=topic.name, subscription="a/b", kind=SubscriptionType.STREAM)
    low, high = KeyRange(0, (0, 0x7FFF)), KeyRange(0, (0x8000, 0xFFFF))
    with transaction.atomic():
        divide_locked(subscriptions.lock(record.subscription_id), {KeyRange(0): [low, high]})
    store = SegmentKey(topic.incarnation, 0)
    get_storage().skip_to(store, subscription="a/b", hashes=low.hashes, position=26)
    batch = read_batch(store, 0)
    assert batch is not None
    hashes = record_bucket_hashes(batch.payload, base_offset=0)
    left = [number for number, each in enumerate(hashes) if high.has_hash(each)]

    assert sorted(numbers(receive(subscribe(client, topic, Type.Shared), len(left)))) == left
    assert admin.get_subscription(topic.name, "a/b")["msgBacklog"] == len(left) < 26


def test_type_stays_for_its_consumers_and_roles(
    live_node: LiveNode, client: Any, admin: Admin, topic: TopicRecord
) -> None:
    for first, second in [(Type.Exclusive, Type.Shared), (Type.Shared, Type.KeyShared)]:
        consumer = subscribe(client, topic, first)
        with pytest.raises(pulsar.ConsumerBusy):
            subscribe(client, topic, second)
        consumer.close()
    admin.grant_on_namespace("public/default", "other", ["consume"])
    with connect(live_node, role="other") as other, pytest.raises(pulsar.AuthorizationError):
        subscribe(other, topic, Type.Exclusive)
    set_replicated(name=topic.name, subscription="a/b", replicated=True)
    with pytest.raises(pulsar.NotAllowedError):
        subscribe(client, topic, Type.Exclusive)
    assert [each["type"] for each in admin.list_subscriptions(topic.name)] == ["QUEUE"]


def test_queue_keeps_its_type_while_a_stream_would_skip_jobs(client: Any, topic: TopicRecord) -> None:
    subscribe(client, topic, Type.Shared).close()
    for number in range(2):
        send(client, topic, [number])
    get_storage().delete_batches(incarnation=topic.incarnation, batches={0: [(1, 2)]}, queues=["a/b"])
    with pytest.raises(pulsar.NotAllowedError):
        subscribe(client, topic, Type.Exclusive)
    assert numbers(receive(subscribe(client, topic, Type.Shared), 1)) == [0]


def test_queue_keeps_its_type_until_its_transactions_end(
    client: Any, admin: Admin, topic: TopicRecord
) -> None:
    admin.grant_on_namespace("public/default", OWNER.role, ["admin", "produce", "consume"])
    send(client, topic, range(2))
    consumer = subscribe(client, topic, Type.Shared)
    receive(consumer, 2)
    (record,) = subscriptions.list_for_topic(topic.incarnation)
    (cursor,) = get_storage().cursors(SegmentKey(topic.incarnation, 0))
    transaction_id = send_open(make_topic("output", segments=1), range(1))
    request = ReservationRequest(0, "a/b", cursor.incarnation, [(0, 1)], 0, 0)
    assert get_storage().add_reservations(
        [NewReservation(transaction_id, [request])],
        owner=None,
        incarnation=topic.incarnation,
        subscription_id=record.subscription_id,
        is_queue=True,
    ) == [None]
    consumer.close()
    with pytest.raises(pulsar.NotAllowedError):
        subscribe(client, topic, Type.Exclusive)
    commit(transaction_id)
    assert numbers(receive(subscribe(client, topic, Type.Exclusive), 1)) == [1]
