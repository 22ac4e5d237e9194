"""Pulsar's ordered consumers and all queue consumers do not pay for a topic's sealed segments."""

import asyncio
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from typing import Any

import pulsar
import pytest

from scalable.client import Admin, AsyncQueueConsumer
from scalable.db import prepared
from scalable.domain.keyspace import key_hash, segment_hash
from scalable.domain.names import SegmentName, TopicName
from scalable.pulsar.protocol import commands
from scalable.services.subscriptions import seek
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from scalable.wire.frames import MAX_ATTACHED
from tests.support import classic
from tests.support.growth import (
    IN_ANY_PROCESS,
    YOUNG_SEGMENTS,
    assert_flat,
    count_work,
    make_old_topic,
    make_young_and_old,
)
from tests.support.processes import LiveNode
from tests.support.v5_consumers import V5Client
from tests.support.values import non_null
from tests.support.waiting import TIMEOUT_SECONDS, eventually, wait_until
from tools.old_topic import OldTopic

pytestmark = pytest.mark.slow


@pytest.fixture
def client(live_node: LiveNode) -> Iterator[Any]:
    with classic.connect(live_node) as client:
        yield client


def history(old: OldTopic) -> list[tuple[object, object]]:
    return [(each.key, each.value) for each in old.records]


def contents(messages: list[Any]) -> list[tuple[object, object]]:
    return [(each.partition_key(), each.data()) for each in messages]


def publish(node: LiveNode, old: OldTopic) -> SegmentKey:
    with Admin(node.url, node.admin_token) as admin:
        admin.publish_messages(old.name, [{"key": "k", "value": "new"}])
    hash16 = segment_hash(key_hash("k"))
    (segment,) = (
        each for each in old.topic.layout.active if each.hash_range.start <= hash16 <= each.hash_range.end
    )
    return SegmentKey(old.topic.incarnation, segment.segment_id)


@pytest.mark.nightly
def test_commit_order_consumers_examine_only_nearby_logs(live_node: LiveNode, client: Any) -> None:
    both = make_young_and_old()
    readers = {
        each.name: client.create_reader(classic.name_of(each.topic), pulsar.MessageId.latest) for each in both
    }
    consumers: dict[TopicName, Any] = {}

    def ask(each: OldTopic) -> None:
        assert not readers[each.name].has_message_available()

    def replay(each: OldTopic) -> None:
        consumers[each.name] = client.subscribe(
            classic.name_of(each.topic), "s", initial_position=classic.EARLIEST, receiver_queue_size=20
        )
        assert contents(classic.receive(consumers[each.name], len(each.records))) == history(each)

    def take_new_message(each: OldTopic) -> None:
        key, consumer = publish(live_node, each), consumers[each.name]
        (message,) = classic.receive(consumer, 1)
        assert message.data() == classic.receive(readers[each.name], 1)[0].data() == b"new"
        consumer.acknowledge_cumulative(message)
        end = get_storage().stats(key).end_offset
        wait_until(
            lambda: non_null(get_storage().cursor(key, subscription="s")).position == end,
            "the acknowledgement",
        )

    def seek_to_end(each: OldTopic) -> None:
        readers[each.name].seek(2**42)

    # The factors leave room for the node's background work. The old topic has 20 times the segments.
    assert_flat(both, ask, counts=IN_ANY_PROCESS, factor=4)
    small, large = (count_work(partial(replay, each))["rows"] / len(each.records) for each in both)
    assert large < 3 * small
    assert_flat(both, take_new_message, counts=["rows", "buffers"], factor=4, rounds=5)
    assert_flat(both, seek_to_end, counts=["statements"], factor=4, rounds=2)


def test_exclusive_consumer_notices_a_seek_in_a_finished_segment(
    live_node: LiveNode, client: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The storage records such a seek by itself, whichever service makes it.
    monkeypatch.setattr("scalable.metadata.subscriptions.record_seek", lambda _: None)
    old = make_old_topic(segments=YOUNG_SEGMENTS)
    consumer = client.subscribe(classic.name_of(old.topic), "s")
    publish(live_node, old)
    classic.receive(consumer, 1)
    seek.move_segment(name=old.name, subscription="s", segment_id=0, start="earliest")
    assert contents(classic.receive(consumer, 2)) == history(old)[:2]


def test_producer_gets_no_wrapped_id(client: Any) -> None:
    old = make_old_topic(segments=0)
    incarnation = old.topic.incarnation
    prepared.execute("UPDATE segment_log SET start_offset = 2 ^ 40 WHERE incarnation = %s", [incarnation])
    producer = client.create_producer(classic.name_of(old.topic))
    receipts = [producer.send(b"beyond") for _ in range(2)]
    assert {(each.ledger_id(), each.entry_id()) for each in receipts} == {(-1, -1)}
    assert get_storage().count_messages(incarnations=[incarnation]) == {incarnation: 2}


@pytest.mark.nightly
def test_shared_consumer_reads_more_segments_than_a_socket_may_attach(client: Any) -> None:
    old = make_old_topic(segments=MAX_ATTACHED + 50, messages_per_segment=1)
    consumer = client.subscribe(
        classic.name_of(old.topic), "s", pulsar.ConsumerType.Shared, initial_position=classic.EARLIEST
    )
    messages = classic.receive(consumer, len(old.records))
    assert Counter(contents(messages)) == Counter(history(old))


def test_seek_reopens_segments_that_a_shared_consumer_never_attached(client: Any) -> None:
    old = make_old_topic(segments=YOUNG_SEGMENTS)
    consumer = client.subscribe(classic.name_of(old.topic), "s", pulsar.ConsumerType.Shared)
    seek.seek(name=old.name, subscription="s", start="earliest")
    assert Counter(contents(classic.receive(consumer, len(old.records)))) == Counter(history(old))


@pytest.mark.nightly
def test_v5_queue_consumer_subscribes_to_all_segments_at_once(live_node: LiveNode) -> None:
    old = make_old_topic(segments=500)
    segments = old.topic.layout.segments

    with V5Client(live_node.binary_url, old.topic) as client:
        for key, segment in segments.items():
            name = str(SegmentName(old.name, segment.hash_range, key))
            client.send(
                commands.Subscribe(
                    request_id=key,
                    consumer_id=key,
                    topic=name,
                    subscription="s",
                    sub_type=commands.SubType.SHARED,
                )
            )
        for _ in segments:
            client.take(commands.Success)
        client.grant(10, segment_id=7)
        seek.seek(name=old.name, subscription="s", start="earliest")
        assert client.take(commands.Deliver).consumer_id == 7


@pytest.mark.nightly
def test_queue_consumer_visits_neither_drained_nor_waiting_segments(live_node: LiveNode) -> None:
    _, old = both = make_young_and_old()
    consumers: dict[TopicName, AsyncQueueConsumer[Any]] = {}

    async def process(each: OldTopic, count: int) -> Counter[object]:
        consumer, found = consumers[each.name], Counter[object]()
        for _ in range(count):
            consumer.acknowledge(message := await consumer.receive(timeout_seconds=TIMEOUT_SECONDS))
            found[message.key, message.value] += 1
        await consumer.flush()
        return found

    def take_new_message(each: OldTopic) -> None:
        runner.run(asyncio.to_thread(publish, live_node, each))
        assert runner.run(process(each, 1)) == {("k", b"new"): 1}

    # The consumers run on this thread, so that their calls are counted.
    with asyncio.Runner() as runner, ExitStack() as stack:
        stack.callback(lambda: [runner.run(each.close()) for each in consumers.values()])
        for each in both:
            consumer = consumers[each.name] = AsyncQueueConsumer(
                live_node.url, each.name, "s", live_node.admin_token, initial_position="latest"
            )
            runner.run(consumer.start())
            assert set(consumer.segments) == {active.segment_id for active in each.topic.layout.active}

        seek.seek(name=old.name, subscription="s", start="earliest")
        assert runner.run(process(old, len(old.records))) == Counter(history(old))

        prepared.execute(
            "UPDATE segment_batch b SET deliver_at_ms = 2 ^ 42 FROM segment_log l "
            "WHERE l.log_id = b.log_id AND l.incarnation = %s RETURNING 1",
            [old.topic.incarnation],
        )
        seek.seek(name=old.name, subscription="s", start="earliest")
        runner.run(eventually(lambda: len(consumers[old.name].segments) == len(old.topic.layout.segments)))
        assert_flat(both, take_new_message, counts=["calls"], factor=2, rounds=5)
