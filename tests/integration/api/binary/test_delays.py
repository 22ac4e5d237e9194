"""Delivery times for Key_Shared consumers of Apache's classic client."""

import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pulsar
import pytest

from scalable.client import Admin, StreamConsumer
from scalable.metadata import subscriptions
from scalable.services import retention
from scalable.services.messages.publish import NewMessage, publish
from scalable.services.stats import collector
from scalable.services.stats.subscriptions import read_progress, subscription_stats
from scalable.services.subscriptions import key_ranges
from scalable.services.subscriptions.peek import peek_heads
from scalable.services.topics.lifecycle import TopicRecord
from scalable.wire.records.batch import Record
from tests.support.classic import (
    KEYS,
    by_key,
    connect,
    name_of,
    numbers,
    process,
    receive,
    send,
    subscribe,
    wait_for_backlog,
    wait_until_shared,
)
from tests.support.delays import HOUR_MS, count_child_owners, pass_an_hour, send_mixed, wait_until_pending
from tests.support.processes import QUICK_FAILOVER, LiveNode, ProcessFactory
from tests.support.services.aged_topics import split
from tests.support.topology import make_topic
from tests.support.waiting import wait_until
from tests.support.ws.topic_watcher import merge

pytestmark = pytest.mark.slow


@pytest.fixture
def topic(live_node: LiveNode) -> TopicRecord:
    return make_topic(segments=1)


def test_messages_arrive_at_their_delivery_times(client: Any, admin: Admin, topic: TopicRecord) -> None:
    consumer = subscribe(client, topic, negative_ack_redelivery_delay_ms=100)
    producer = client.create_producer(name_of(topic))
    due_ms = time.time_ns() // 1_000_000 + 1_000
    producer.send(b"2", partition_key="a", deliver_at=due_ms + HOUR_MS)
    producer.send(b"0", partition_key="a")
    producer.send(b"1", partition_key="a", deliver_at=due_ms)

    prompt, delayed = receive(consumer, 2)
    assert time.time() * 1_000 >= due_ms
    assert numbers([prompt, delayed]) == [0, 1]
    consumer.acknowledge(prompt)
    consumer.negative_acknowledge(delayed)
    assert process([consumer], 1) == [1]
    wait_for_backlog(admin, topic, 1)

    wait_until_pending(topic, 1)
    (subscription,) = admin.list_subscriptions(topic.name)
    heads = peek_heads(name=topic.name, subscription=subscription["name"], count=1)
    assert (heads.messages, heads.complete) == ((), True)


@pytest.mark.nightly
def test_delayed_messages_survive_joins_splits_and_merges_and_hold_up_nothing(
    client: Any, admin: Admin, topic: TopicRecord
) -> None:
    consumers, waiting = [subscribe(client, topic)], []
    changes: list[Callable[[], object]] = [
        lambda: consumers.append(subscribe(client, topic)),
        lambda: split(topic, 0),
        lambda: consumers.append(subscribe(client, topic)),
        lambda: merge(topic.name, 1, 2),
        lambda: None,
    ]
    for index, change in enumerate(changes):
        prompt, delayed = send_mixed(topic, range(500 * index, 500 * (index + 1)))
        change()
        assert by_key(process(consumers, len(prompt))) == by_key(prompt)
        waiting += delayed
    wait_until_pending(topic, len(waiting))
    for consumer in consumers:
        consumer.close()
    admin.set_retention(topic.name, 0)
    retention.sweep_topic(incarnation=topic.incarnation)

    pass_an_hour(topic)
    consumers = [subscribe(client, topic) for _ in range(2)]
    assert sorted(process(consumers, len(waiting))) == waiting
    wait_for_backlog(admin, topic, 0)


@pytest.mark.nightly
def test_messages_that_become_due_during_joins_and_a_split_arrive_once(
    client: Any, admin: Admin, topic: TopicRecord
) -> None:
    consumers, now_ms = [subscribe(client, topic)], time.time_ns() // 1_000_000
    messages = [
        NewMessage(Record(f"key-{each}", b"%d" % each), now_ms + each * 37 % 2_000) for each in range(600)
    ]
    publish(name=topic.name, messages=messages)
    held = receive(consumers[0], 20)
    consumers += [subscribe(client, topic) for _ in range(2)]
    split(topic, 0)
    for message in held:
        consumers[0].acknowledge(message)

    assert sorted(numbers(held) + process(consumers, 580)) == list(range(600))
    wait_for_backlog(admin, topic, 0)
    admin.set_retention(topic.name, 0)
    retention.sweep_topic(incarnation=topic.incarnation)
    assert sorted(subscriptions.read_layout(topic.incarnation).segments) == [1, 2]


def test_due_message_waits_while_another_consumer_has_its_key(
    client: Any, admin: Admin, topic: TopicRecord
) -> None:
    consumers = [subscribe(client, topic)]
    _, delayed = send_mixed(topic, range(KEYS))
    process(consumers, KEYS - len(delayed))
    split(topic, 0)
    send(client, topic, range(KEYS, 2 * KEYS))
    process(consumers, KEYS)
    consumers.append(subscribe(client, topic))
    wait_until(lambda: count_child_owners(topic) == 2, "the handover")
    held: list[list[Any]] = [[], []]

    def collect() -> int:
        for consumer, messages in zip(consumers, held, strict=True):
            with suppress(pulsar.Timeout):
                while True:
                    messages.append(consumer.receive(100))
        return sum(map(len, held))

    send(client, topic, range(2 * KEYS, 3 * KEYS))
    wait_until(lambda: collect() == KEYS, "a newer message of each key")
    pass_an_hour(topic)
    wait_until(lambda: collect() > KEYS, "due messages")
    assert by_key(numbers(held[0])).keys().isdisjoint(by_key(numbers(held[1])))

    for consumer, messages in zip(consumers, held, strict=True):
        for message in messages:
            consumer.acknowledge(message)
    early = [each for each in numbers(held[0] + held[1]) if each < KEYS]
    assert sorted(early + process(consumers, len(delayed) - len(early))) == delayed


@pytest.mark.nightly
def test_sdk_consumer_that_takes_over_gets_delayed_messages_before_their_descendants(
    client: Any, live_node: LiveNode, topic: TopicRecord
) -> None:
    consumer = subscribe(client, topic)
    prompt, delayed = send_mixed(topic, range(10))
    split(topic, 0)
    assert process([consumer], len(prompt)) == prompt
    for acknowledges in (False, True):  # In between, a Key_Shared consumer defers them again.
        send(client, topic, [KEYS])
        assert process([consumer], 1) == [KEYS]
        wait_until_pending(topic, len(delayed))
        consumer.close()
        with StreamConsumer(live_node.url, topic.name, "s", live_node.admin_token) as sdk:
            messages = [sdk.receive(60) for _ in delayed]
            assert [each.value for each in messages] == [b"%d" % each for each in delayed]
            assert count_child_owners(topic) == 0
            if acknowledges:
                sdk.acknowledge(messages[-1])
                wait_until(lambda: count_child_owners(topic) == 1, "the children")
        consumer = subscribe(client, topic)


@pytest.mark.nightly
def test_delayed_messages_are_not_lag(client: Any, admin: Admin, topic: TopicRecord) -> None:
    consumer = subscribe(client, topic)
    send_mixed(topic, range(10))
    split(topic, 0)
    send(client, topic, [10])
    assert sorted(process([consumer], 3)) == [0, 5, 10]
    wait_until_pending(topic, 8)

    stats = subscription_stats(name=topic.name, subscription="s")
    assert (stats.backlog.messages, stats.backlog.blockers) == (8, {})
    assert [each.lag_ms for each in read_progress(stats.subscription, stats.backlog)] == [None] * 3
    measured = collector.measure([topic.incarnation], now_ms=time.time_ns() // 1_000_000 + HOUR_MS // 2)
    (levels,) = measured[topic.incarnation].subscriptions.values()
    assert (levels.lag_ms, list(levels.waits)) == (0, [])


@pytest.mark.nightly
@pytest.mark.parametrize("kind", [pulsar.ConsumerType.Exclusive, pulsar.ConsumerType.KeyShared], ids=str)
def test_rejoin_keeps_delayed_messages(client: Any, admin: Admin, topic: TopicRecord, kind: Any) -> None:
    consumers = [subscribe(client, topic) for _ in range(2)]
    wait_until_shared(admin, topic)
    prompt, delayed = send_mixed(topic, range(50))
    split(topic, 0)
    assert sorted(process(consumers, len(prompt))) == prompt
    wait_until_pending(topic, len(delayed))
    found = key_ranges.set_exclusive(name=topic.name, subscription="s", exclusive=True)
    wait_until(lambda: not key_ranges.list_divided(found.subscription_id), "whole segments")
    for consumer in consumers:
        consumer.close()

    if kind == pulsar.ConsumerType.KeyShared:  # As in Pulsar, an Exclusive consumer does not wait.
        pass_an_hour(topic)
    assert sorted(process([client.subscribe(name_of(topic), "s", kind)], len(delayed))) == delayed
    wait_for_backlog(admin, topic, 0)


@pytest.mark.nightly
def test_seek_delays_messages_again(client: Any, admin: Admin, topic: TopicRecord) -> None:
    consumer = subscribe(client, topic)
    prompt, delayed = send_mixed(topic, range(10))
    split(topic, 0)
    send(client, topic, [KEYS])
    assert process([consumer], 3) == [*prompt, KEYS]
    wait_until_pending(topic, len(delayed))

    admin.seek(topic.name, "s", 0)
    assert process([consumer], 3) == [*prompt, KEYS]
    wait_until_pending(topic, len(delayed))


@pytest.mark.nightly
def test_delayed_messages_survive_a_killed_node(processes: ProcessFactory) -> None:
    doomed, topic = processes.node(**QUICK_FAILOVER), make_topic(segments=1)
    with connect(doomed) as client:
        consumer = subscribe(client, topic, consumer_name="c")
        prompt, delayed = send_mixed(topic, range(50))
        split(topic, 0)
        assert process([consumer], len(prompt)) == prompt
        wait_until_pending(topic, len(delayed))
        doomed.process.kill_group()

    pass_an_hour(topic)
    with connect(processes.node(**QUICK_FAILOVER)) as client:
        assert process([subscribe(client, topic, consumer_name="c")], len(delayed)) == delayed


@pytest.mark.nightly
def test_clearing_the_backlog_drops_only_the_earlier_delayed_messages(
    client: Any, admin: Admin, topic: TopicRecord
) -> None:
    consumer = subscribe(client, topic)
    prompt, cleared = send_mixed(topic, range(20))
    process([consumer], len(prompt))
    wait_until_pending(topic, len(cleared))
    admin.clear_backlog(topic.name, "s")

    prompt, delayed = send_mixed(topic, range(20, 40))
    assert sorted(process([consumer], len(prompt))) == prompt
    wait_until_pending(topic, len(delayed))
    pass_an_hour(topic)
    assert sorted(process([consumer], len(delayed))) == delayed
    wait_for_backlog(admin, topic, 0)
