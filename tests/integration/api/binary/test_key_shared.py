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
from scalable.storage.registry import get_storage
from tests.support.classic import (
    KEYS,
    by_key,
    connect,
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
from tests.support.delays import count_child_owners
from tests.support.processes import QUICK_FAILOVER, LiveNode, ProcessFactory
from tests.support.services.aged_topics import split
from tests.support.topology import make_topic
from tests.support.waiting import wait_until
from tests.support.ws.topic_watcher import merge

pytestmark = pytest.mark.slow


@pytest.fixture
def topic(live_node: LiveNode) -> TopicRecord:
    return make_topic(segments=1)


@pytest.mark.nightly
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


@pytest.mark.nightly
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


@pytest.mark.sweep(rest="nightly")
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


@pytest.mark.nightly
def test_consumer_that_acknowledges_by_count_passes_splits(
    client: Any, admin: Admin, topic: TopicRecord
) -> None:
    consumer = subscribe(client, topic, receiver_queue_size=50)
    send(client, topic, range(30), batch_messages=30)
    split(topic, 0)
    split(topic, 1)
    send(client, topic, range(30, 90), batch_messages=30)
    received = receive(consumer, 90)
    assert by_key(numbers(received)) == by_key(range(90))

    consumer.close()  # The next owner must start at the parent again.
    assert by_key(process([subscribe(client, topic)], 90)) == by_key(range(90))
    wait_for_backlog(admin, topic, 0)


def send_keys(admin: Admin, topic: TopicRecord, values: range, *, keys: int) -> None:
    messages = [{"key": str(each % keys) if keys else None, "value": str(each)} for each in values]
    admin.publish_messages(topic.name, messages)


def collect(held: dict[Any, list[Any]], count: int) -> None:
    """Receive until the consumers have `count` messages in all, and acknowledge none."""

    def poll() -> bool:
        for consumer, messages in held.items():
            with suppress(pulsar.Timeout):
                while True:
                    messages.append(consumer.receive(20))
        return sum(map(len, held.values())) >= count

    wait_until(poll, f"{count} messages")


def acknowledge_all(held: dict[Any, list[Any]]) -> None:
    for consumer, messages in held.items():
        for message in messages:
            consumer.acknowledge(message)


@pytest.mark.nightly
def test_joiner_gets_the_keys_that_a_slow_consumer_has_not_received(
    client: Any, admin: Admin, topic: TopicRecord
) -> None:
    slow = subscribe(client, topic, receiver_queue_size=20)
    send_keys(admin, topic, range(200), keys=200)
    held = {slow: receive(slow, 1)}
    joiner = subscribe(client, topic)
    done = numbers(held[slow]) + process([joiner], 50)
    acknowledge_all(held)
    assert sorted(done + process([slow, joiner], 200 - len(done))) == list(range(200))
    wait_for_backlog(admin, topic, 0)


@pytest.mark.nightly
def test_consumers_that_commit_rarely_read_on_through_a_merge(client: Any, admin: Admin) -> None:
    topic = make_topic(segments=2)
    held: dict[Any, list[Any]] = {subscribe(client, topic, receiver_queue_size=20): [] for _ in range(2)}
    wait_until_shared(admin, topic)
    send_keys(admin, topic, range(200), keys=200)
    collect(held, 200)
    merge(topic.name, 0, 1)
    send_keys(admin, topic, range(200, 400), keys=200)
    collect(held, 400)
    first, second = map(numbers, held.values())
    assert sorted(first + second) == list(range(400))
    assert {each % 200 for each in first}.isdisjoint(each % 200 for each in second)
    acknowledge_all(held)
    wait_for_backlog(admin, topic, 0)


@pytest.mark.nightly
def test_pause_across_a_split_adds_no_ranges(client: Any, admin: Admin, topic: TopicRecord) -> None:
    consumer = subscribe(client, topic)
    send(client, topic, range(KEYS))
    split(topic, 0)
    send(client, topic, range(KEYS, 100), batch_messages=100)
    wait_until(lambda: count_child_owners(topic), "the children")
    assert len(admin.get_subscription(topic.name, "s")["keyRanges"]) <= 3
    assert by_key(process([consumer], 100)) == by_key(range(100))
    wait_for_backlog(admin, topic, 0)


def hold_moved_keys(client: Any, admin: Admin, topic: TopicRecord) -> dict[Any, list[Any]]:
    """Let a consumer receive a message of each key, and another one take over some of the keys."""
    first = subscribe(client, topic, negative_ack_redelivery_delay_ms=100)
    send(client, topic, range(KEYS), batch_messages=KEYS)
    held = {first: receive(first, KEYS), subscribe(client, topic): []}
    wait_until_shared(admin, topic)
    return held


def test_dropped_messages_keep_their_keys_until_they_are_acknowledged(
    client: Any, admin: Admin, topic: TopicRecord
) -> None:
    first = subscribe(client, topic)
    send(client, topic, range(KEYS), batch_messages=KEYS)
    held = {first: receive(first, KEYS)}
    admin.clear_backlog(topic.name, "s")
    split(topic, 0)
    second = subscribe(client, topic)
    wait_until(lambda: count_child_owners(topic) == 2, "the handover")
    send(client, topic, range(KEYS, 2 * KEYS), batch_messages=KEYS)
    send_keys(admin, topic, range(100, 120), keys=20)
    done = process([second], 1)
    assert min(done) >= 100
    acknowledge_all(held)
    done += process([first, second], KEYS + 20 - len(done))
    assert sorted(done) == [*range(KEYS, 2 * KEYS), *range(100, 120)]


@pytest.mark.nightly
def test_rejected_message_of_a_moved_key_goes_to_the_new_owner(
    client: Any, admin: Admin, topic: TopicRecord
) -> None:
    first, second = held = hold_moved_keys(client, admin, topic)
    for message in held[first]:
        first.negative_acknowledge(message)
    done = process([second], 1)
    assert sorted(done + process([first, second], KEYS - len(done))) == list(range(KEYS))
    wait_for_backlog(admin, topic, 0)


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("keys", [0, KEYS])
def test_held_messages_return_when_their_consumer_leaves(
    client: Any, admin: Admin, topic: TopicRecord, keys: int
) -> None:
    first = subscribe(client, topic)
    send_keys(admin, topic, range(2 * KEYS), keys=keys)
    receive(first, 2 * KEYS)
    second = subscribe(client, topic)
    wait_until_shared(admin, topic)
    send_keys(admin, topic, range(2 * KEYS, 4 * KEYS), keys=keys)
    first.close()
    done = process([second], 4 * KEYS)
    assert by_key(done if keys else sorted(done)) == by_key(range(4 * KEYS))
    wait_for_backlog(admin, topic, 0)


@pytest.mark.nightly
def test_other_keys_run_while_a_pending_backlog_clears(client: Any, admin: Admin, topic: TopicRecord) -> None:
    first = subscribe(client, topic, receiver_queue_size=4)
    old, new = range(0, 400 * KEYS, KEYS), range(400 * KEYS, 403 * KEYS)
    send(client, topic, old, batch_messages=100)
    receive(first, len(old))
    split(topic, 0)
    wait_until(
        lambda: get_storage().total_set_aside(incarnation=topic.incarnation, subscription="s"), "the records"
    )
    first.close()
    send(client, topic, new)

    second, done = subscribe(client, topic, receiver_queue_size=4), list[int]()
    while len(done) < len(old) + len(new):
        (message,) = receive(second, 1)
        time.sleep(0.005)
        done.append(int(message.data()))
        second.acknowledge(message)
    assert by_key(done) == by_key([*old, *new])
    assert {each % KEYS for each in done[-100:]} == {0}


@pytest.mark.nightly
def test_skipped_message_of_a_finished_segment_is_not_sent_again(
    client: Any, admin: Admin, topic: TopicRecord
) -> None:
    consumer = subscribe(client, topic)
    send(client, topic, [0, 1])
    split(topic, 0)
    send(client, topic, [2])
    receive(consumer, 3)
    admin.skip(topic.name, "s", message={"segmentId": 0, "offset": 0})

    def redeliver() -> list[int]:
        consumer.redeliver_unacknowledged_messages()
        received: list[int] = []
        while 2 not in received:  # The client keeps its queue, so a leftover would shift the next round.
            received += numbers(receive(consumer, 1))
        return received

    wait_until(lambda: redeliver() == [1, 2], "only the other messages")


def test_seek_takes_back_held_messages(client: Any, admin: Admin, topic: TopicRecord) -> None:
    held = hold_moved_keys(client, admin, topic)
    admin.seek(topic.name, "s", 0)
    done: set[int] = set()
    while len(done) < KEYS:
        done.update(process(list(held), 1))


@pytest.mark.nightly
def test_replicas_with_one_name_take_over_their_registrations_after_a_failover(
    processes: ProcessFactory,
) -> None:
    settings = QUICK_FAILOVER | {"SCALABLE_SESSION_GRACE_SECONDS": "3600"}
    doomed, topic = processes.node(**settings), make_topic(segments=2)
    with connect(doomed) as client, Admin(doomed.url, doomed.admin_token) as admin:
        consumers = [subscribe(client, topic, consumer_name="replica") for _ in range(2)]
        wait_until_shared(admin, topic)
        doomed.process.kill_group()
    with connect(processes.node(**settings)) as client:
        consumers = [subscribe(client, topic, consumer_name="replica") for _ in consumers]
        send(client, topic, range(KEYS))
        assert sorted(process(consumers, KEYS)) == list(range(KEYS))


@pytest.mark.nightly
def test_seek_moves_the_ranges_of_all_consumers(client: Any, admin: Admin, topic: TopicRecord) -> None:
    consumers = [subscribe(client, topic) for _ in range(2)]
    wait_until_shared(admin, topic)
    send(client, topic, range(50), batch_messages=10)
    process(consumers, 50)
    wait_for_backlog(admin, topic, 0)
    consumers[0].seek(pulsar.MessageId.earliest)
    assert by_key(process(consumers, 50)) == by_key(range(50))


@pytest.mark.nightly
def test_consumer_that_acknowledges_nothing_receives_everything(client: Any, topic: TopicRecord) -> None:
    send(client, topic, range(1_500), batch_messages=100, block_if_queue_full=True)
    assert numbers(receive(subscribe(client, topic, receiver_queue_size=100), 1_500)) == list(range(1_500))


@pytest.mark.nightly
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


@pytest.mark.nightly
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


@pytest.mark.nightly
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
