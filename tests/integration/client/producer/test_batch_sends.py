"""Batch sends, and submitting from several threads."""

import asyncio
from concurrent.futures import Future, ThreadPoolExecutor, wait
from typing import Any

import pytest

from scalable.client import JSON, Admin, AsyncProducer, BatchLimits, MessageId, OutgoingMessage, Producer
from scalable.domain.errors import BatchInvalid
from scalable.domain.keyspace import key_hash, segment_hash
from tests.support.client.topic_reader import stored_records, values_by_key
from tests.support.processes import LiveNode
from tests.support.topology import make_topic


def test_ids_follow_the_input_across_segments(live_node: LiveNode) -> None:
    topic, keys = make_topic(segments=4), [f"key-{number}" for number in range(100)]
    with Producer(live_node.url, topic.name, live_node.admin_token, max_pending_messages=10) as producer:
        assert producer.send_batch([]) == []
        first = producer.submit_batch((key, b"") for key in keys[:50])
        second = producer.send_batch((key, b"") for key in keys[50:])
    segments = [topic.layout.find_active(segment_hash(key_hash(key))).segment_id for key in keys]
    expected = [(segment, segments[:index].count(segment)) for index, segment in enumerate(segments)]
    assert [(each.segment_id, each.offset) for each in first.result() + second] == expected


async def test_pairs_are_checked_and_keep_their_order_among_other_messages(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    pairs, limits = [("k", b"%d" % number) for number in range(1_100)], BatchLimits(max_bytes=100_000)
    invalid: list[Any] = [("k",), (b"k", b"v"), ("\ud800", b"v"), ("k" * 65_536, b"v"), ("k", 5)]
    async with AsyncProducer(live_node.url, topic, live_node.admin_token, limits=limits) as producer:
        for message in invalid:
            with pytest.raises(BatchInvalid):
                await producer.send_batch([*pairs[:10], message])
        first = await producer.submit_batch(pairs[:20])
        single = await producer.submit(*pairs[20])
        ids = await producer.send_batch(pairs[21:])
        assert (producer.pending_messages, producer.pending_bytes) == (0, 0)
    assert [each.offset for each in (*first.result(), single.result(), *ids)] == list(range(len(pairs)))
    assert [(each.key, each.value) for each in await asyncio.to_thread(stored_records, admin, topic)] == pairs


async def test_invalid_message_rejects_the_whole_call(live_node: LiveNode, admin: Admin, topic: str) -> None:
    valid = OutgoingMessage("k", [1], properties={"unit": "kg"}, event_time_ms=5, sequence=7)
    invalid: list[Any] = ["kv", ("k",), (5, "v"), ("k", "no sequence"), valid]
    async with AsyncProducer(live_node.url, topic, live_node.admin_token, serializer=JSON) as producer:
        for message in invalid:
            with pytest.raises(BatchInvalid):
                await producer.send_batch([valid, message])
        assert await producer.send_batch([valid]) == [MessageId(0, 0, 0)]
    (record,) = await asyncio.to_thread(stored_records, admin, topic)
    assert (record.value, record.properties, record.event_time_ms, record.sequence) == (
        b"[1]",
        {"unit": "kg"},
        5,
        7,
    )


@pytest.mark.nightly
def test_threads_keep_their_order_under_backpressure(live_node: LiveNode, admin: Admin, topic: str) -> None:
    values = [b"%d" % number for number in range(200)]
    with Producer(live_node.url, topic, live_node.admin_token, max_pending_messages=50) as producer:
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(lambda key: wait([producer.submit(key, value) for value in values]), "abcd"))
        assert (producer.pending_messages, producer.pending_bytes) == (0, 0)
    assert values_by_key(stored_records(admin, topic)) == dict.fromkeys("abcd", values)


def test_submit_returns_a_standard_future(live_node: LiveNode, topic: str) -> None:
    called: list[Future[MessageId]] = []
    with Producer(
        live_node.url, topic, live_node.admin_token, limits=BatchLimits(linger_seconds=3600)
    ) as producer:
        cancelled, future = producer.submit("k", "1"), producer.submit("k", "2")
        assert cancelled.cancel()
        future.add_done_callback(called.append)
        with pytest.raises(TimeoutError):
            future.result(0)
    assert (future.result().offset, future.exception(), called) == (1, None, [future])
