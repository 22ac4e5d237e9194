"""Key_Shared consumers of Apache's classic client, with its default settings."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import pulsar
import pytest

from scalable.client import Admin
from scalable.services.topics.lifecycle import TopicRecord
from tests.support.classic import (
    KEYS,
    by_key,
    create_keys,
    name_of,
    numbers,
    process,
    receive,
    send,
    subscribe,
    wait_for_backlog,
    wait_until_shared,
)
from tests.support.processes import LiveNode
from tests.support.services.aged_topics import split
from tests.support.topology import make_topic
from tests.support.v5_consumers import publish
from tests.support.waiting import wait_until
from tests.support.ws.topic_watcher import merge

pytestmark = pytest.mark.slow


@pytest.fixture
def topic(live_node: LiveNode) -> TopicRecord:
    return make_topic(segments=1)


@pytest.mark.parametrize("batch_messages", [1, 100])
def test_joins_and_leaves_share_a_backlog_and_repeat_nothing(
    client: Any, topic: TopicRecord, batch_messages: int
) -> None:
    """The whole backlog would fit into the first consumer's receive queue."""
    done: list[int] = []
    stopping = threading.Event()

    def work(limit: int) -> int:
        consumer, count = subscribe(client, topic), 0
        while count < limit and not stopping.is_set():
            with suppress(pulsar.Timeout):
                message = consumer.receive(50)
                time.sleep(0.02)
                done.append(int(message.data()))
                consumer.acknowledge(message)
                count += 1
        consumer.close()
        return count

    send(client, topic, range(700), batch_messages=batch_messages)
    with ThreadPoolExecutor(4) as pool:
        try:
            first = pool.submit(work, 700)
            wait_until(lambda: len(done) >= 10, "the first messages")
            others = [pool.submit(work, limit) for limit in (20, 700, 700)]
            wait_until(lambda: len(set(done)) == 700, "all messages")
        finally:
            stopping.set()
    assert by_key(done) == by_key(range(700))
    assert 0 < sum(each.result() for each in others) == 700 - first.result()


def test_stuck_key_blocks_only_itself_across_a_join_and_a_split(
    client: Any, admin: Admin, topic: TopicRecord
) -> None:
    first = subscribe(client, topic, negative_ack_redelivery_delay_ms=100)
    send(client, topic, range(KEYS), batch_messages=KEYS)
    (stuck,) = receive(first, 1)
    process([first], KEYS - 1)
    consumers = [first, subscribe(client, topic)]
    split(topic, 0)
    send(client, topic, range(KEYS, 4 * KEYS), batch_messages=KEYS)
    others = [number for number in range(KEYS, 4 * KEYS) if number % KEYS]
    done: list[int] = []
    while not set(done) >= set(others):
        done += process(consumers, 1)

    first.negative_acknowledge(stuck)
    done += process(consumers, 3 * KEYS + 1 - len(done))
    done.remove(0)
    assert by_key(done) == by_key(range(KEYS, 4 * KEYS))
    wait_for_backlog(admin, topic, 0)


@pytest.mark.parametrize("exclusive", [False, True])
def test_skip_of_a_stuck_message_repeats_no_other_key(
    client: Any, admin: Admin, topic: TopicRecord, exclusive: bool
) -> None:
    admin.create_subscription(topic.name, "s", exclusive=exclusive)
    consumer = subscribe(client, topic)
    send(client, topic, range(KEYS), batch_messages=KEYS)
    _, *others = receive(consumer, KEYS)
    admin.skip(topic.name, "s", message={"segmentId": 0, "offset": 0})
    send(client, topic, range(KEYS, 2 * KEYS))
    assert sorted(process([consumer], KEYS)) == list(range(KEYS, 2 * KEYS))
    for message in others:
        consumer.acknowledge(message)
    wait_for_backlog(admin, topic, 0)


@pytest.mark.parametrize("offset", [0, 1])
def test_skip_repeats_no_other_message_of_its_key(
    client: Any, admin: Admin, topic: TopicRecord, offset: int
) -> None:
    consumer = subscribe(client, topic)
    send(client, topic, [0, KEYS, 2 * KEYS], batch_messages=3)
    received = receive(consumer, 3)
    del received[offset]
    for message in received:
        consumer.acknowledge(message)
    admin.skip(topic.name, "s", message={"segmentId": 0, "offset": offset})
    wait_for_backlog(admin, topic, 0)
    send(client, topic, [3 * KEYS])
    assert process([consumer], 1) == [3 * KEYS]


def test_consumer_that_acknowledges_by_count_passes_splits(
    client: Any, admin: Admin, topic: TopicRecord
) -> None:
    consumer = subscribe(client, topic)
    send(client, topic, range(30), batch_messages=30)
    split(topic, 0)
    split(topic, 1)
    send(client, topic, range(30, 90), batch_messages=30)
    received = receive(consumer, 90)
    assert by_key(numbers(received)) == by_key(range(90))

    consumer.close()  # The next owner must start at the parent again.
    assert by_key(process([subscribe(client, topic)], 90)) == by_key(range(90))
    wait_for_backlog(admin, topic, 0)


def test_consumer_that_acknowledges_by_count_hands_over_its_only_busy_segment(
    client: Any, admin: Admin
) -> None:
    topic, count = make_topic(segments=2), 100
    admin.create_subscription(topic.name, "s", exclusive=True)
    first = subscribe(client, topic, consumer_name="a")
    publish(topic, 30, segment_id=1)
    held = receive(first, 30)
    second = subscribe(client, topic, consumer_name="b")
    seen = {each.message_id().entry_id() for each in held}

    def poll() -> Any:
        publish(topic, count, segment_id=1)
        with suppress(pulsar.Timeout):
            while message := first.receive(20):
                assert message.message_id().entry_id() not in seen
                seen.add(message.message_id().entry_id())
                held.append(message)
                if len(held) == count:
                    while held:
                        first.acknowledge(held.pop(0))
        with suppress(pulsar.Timeout):
            return second.receive(20)

    assert wait_until(poll, "the handover").message_id().entry_id() not in seen
    assert not held


def test_consumers_that_acknowledge_by_count_pass_a_merge(client: Any, admin: Admin) -> None:
    """Each holds more keys than can be isolated, and acknowledges once it has received one more message."""
    topic, keys = make_topic(segments=2), 1_000
    held: dict[Any, list[Any]] = {subscribe(client, topic): [] for _ in range(2)}
    wait_until_shared(admin, topic)
    done: list[int] = []

    def publish(first: int) -> None:
        producer = client.create_producer(name_of(topic), batching_enabled=True, block_if_queue_full=True)
        for key in range(keys):
            producer.send_async(b"%d" % (first + key), lambda *_: None, partition_key=str(key))
        producer.flush()

    def poll() -> int:
        for consumer, messages in held.items():
            with suppress(pulsar.Timeout):
                while message := consumer.receive(20):
                    others = [each for other in held if other is not consumer for each in held[other]]
                    done.append(number := int(message.data()))
                    messages.append(message)
                    assert number < keys or number - keys not in numbers(others)
                    while number >= keys and messages:
                        consumer.acknowledge(messages.pop())
        return len(done)

    publish(0)
    merge(topic.name, 0, 1)
    wait_until(lambda: poll() == keys, "the parents")
    publish(keys)
    wait_until(lambda: poll() >= 2 * keys, "the child")
    assert sorted(done) == list(range(2 * keys))
    wait_for_backlog(admin, topic, 0)


def test_stuck_key_that_leaves_many_gaps_is_isolated(client: Any, admin: Admin, topic: TopicRecord) -> None:
    def list_backlogs() -> list[int]:
        return [each["msgBacklog"] for each in admin.get_subscription(topic.name, "s")["keyRanges"]]

    consumer = subscribe(client, topic)
    send(client, topic, [0, 1] * 300, batch_messages=100)
    for message in receive(consumer, 600)[1::2]:
        consumer.acknowledge(message)
    wait_until(lambda: list_backlogs() == [0, 300, 0])


def test_seek_moves_the_ranges_of_all_consumers(client: Any, admin: Admin, topic: TopicRecord) -> None:
    consumers = [subscribe(client, topic) for _ in range(2)]
    wait_until_shared(admin, topic)
    send(client, topic, range(50), batch_messages=10)
    process(consumers, 50)
    wait_for_backlog(admin, topic, 0)
    consumers[0].seek(pulsar.MessageId.earliest)
    assert by_key(process(consumers, 50)) == by_key(range(50))


def test_consumer_that_acknowledges_nothing_receives_everything(client: Any, topic: TopicRecord) -> None:
    send(client, topic, range(1_500), batch_messages=100, block_if_queue_full=True)
    assert numbers(receive(subscribe(client, topic), 1_500)) == list(range(1_500))


def test_failover_consumer_gets_what_divided_cursors_have_left(
    client: Any, admin: Admin, topic: TopicRecord
) -> None:
    busy, idle = (subscribe(client, topic) for _ in range(2))
    wait_until_shared(admin, topic)
    send(client, topic, range(50), batch_messages=10)
    left = sorted(set(range(50)) - set(process([busy], 1)))
    busy.close()
    with pytest.raises(pulsar.ConsumerBusy):
        client.subscribe(name_of(topic), "s", pulsar.ConsumerType.Failover)
    idle.close()

    sole = client.subscribe(name_of(topic), "s", pulsar.ConsumerType.Failover)
    assert process([sole], len(left)) == left
    wait_for_backlog(admin, topic, 0)


def test_second_consumer_of_an_exclusive_subscription_stands_by(
    client: Any, admin: Admin, topic: TopicRecord
) -> None:
    admin.create_subscription(topic.name, "s", exclusive=True)
    first, standby = (subscribe(client, topic) for _ in range(2))
    send(client, topic, range(20), batch_messages=10)
    for message in receive(first, 20)[::2]:
        first.acknowledge(message)
    first.close()
    assert process([standby], 10) == list(range(1, 20, 2))


@pytest.mark.parametrize("batch_messages", [1, 5])
def test_encrypted_messages_are_shared_unless_they_are_batched(
    client: Any, admin: Admin, topic: TopicRecord, tmp_path: Path, batch_messages: int
) -> None:
    admin.set_policy(topic.name, {"maxSegments": 1})
    keys = create_keys(tmp_path)
    first = subscribe(client, topic, crypto_key_reader=keys)
    options = {"batch_messages": batch_messages, "encryption_key": "k", "crypto_key_reader": keys}
    send(client, topic, range(20), **options)
    early = receive(first, 20)
    second = subscribe(client, topic, crypto_key_reader=keys)
    send(client, topic, range(20, 100), **options)
    for message in early:
        first.acknowledge(message)

    assert by_key(process([second, first], 80)) == by_key(range(20, 100))
    assert admin.get_subscription(topic.name, "s")["exclusive"] == (batch_messages > 1)
