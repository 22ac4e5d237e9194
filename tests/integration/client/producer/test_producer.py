"""The producer against a real node and worker."""

import asyncio
import logging
from collections import Counter
from datetime import datetime
from itertools import cycle
from typing import Any

import pytest
from django.db import connections
from pytest_django import Settings

from launch.processes.process import ManagedProcess
from scalable.client import Admin, AsyncProducer, BatchLimits, MessageId
from scalable.client.nodes import ConnectionLost
from scalable.domain.errors import (
    BatchInvalid,
    MessageTooLarge,
    StreamBroken,
    TopicDeleted,
    TopicNotFound,
    Unauthenticated,
)
from scalable.domain.operations import OperationKind
from scalable.services.operations import requests as operation_requests
from scalable.services.topics.lifecycle import TopicRecord
from scalable.wire.records.batch import MAX_PROPERTIES
from tests.support.client.proxy import TcpProxy
from tests.support.client.topic_reader import active_ids, stored_records, values_by_key
from tests.support.processes import LiveNode
from tests.support.topology import ACTOR, drive, make_topic, request
from tests.support.values import non_null
from tools.sandbox import ProcessFactory

pytestmark = pytest.mark.core

MIB = 1024 * 1024


async def test_message_is_durable_when_send_returns(live_node: LiveNode, admin: Admin, topic: str) -> None:
    async with AsyncProducer(live_node.url, topic, live_node.admin_token) as producer:
        first = await producer.send("a", b"one", properties={"unit": "kg"}, event_time_ms=5)
        second = await producer.send(None, b"two")
        records = await asyncio.to_thread(stored_records, admin, topic)
    assert (first, second) == (MessageId(0, 0, 0), MessageId(0, 1, 0))
    assert [(record.key, record.value) for record in records] == [("a", b"one"), (None, b"two")]
    assert (records[0].properties, records[0].event_time_ms) == ({"unit": "kg"}, 5)


async def test_failures_raise_specific_errors(live_node: LiveNode, admin: Admin, topic: str) -> None:
    with pytest.raises(TopicNotFound):
        await AsyncProducer(live_node.url, "topic://public/default/none", live_node.admin_token).start()
    with pytest.raises(Unauthenticated):
        await AsyncProducer(live_node.url, topic, "no-token").start()
    async with AsyncProducer(live_node.url, topic, live_node.admin_token) as producer:
        with pytest.raises(MessageTooLarge):
            await producer.send("a", b"x" * (5 * MIB + 1))
        await producer.send("a", b"x" * (5 * MIB))


async def test_failed_start_can_be_repeated(
    live_node: LiveNode, admin: Admin, caplog: pytest.LogCaptureFixture
) -> None:
    producer = AsyncProducer(live_node.url, "later", live_node.admin_token)
    with pytest.raises(TopicNotFound):
        await producer.start()
    assert not [record for record in caplog.records if record.levelno >= logging.ERROR]
    await asyncio.to_thread(admin.create_topic, "later")
    async with producer:
        assert (await producer.send("k", b"v")).offset == 0


INVALID_MESSAGES: dict[str, tuple[Any, Any, dict[str, Any]]] = {
    "surrogate in value": ("k", "\ud800", {}),
    "integer value": ("k", 5, {}),
    "bytes key": (b"k", b"v", {}),
    "surrogate in key": ("\ud800", b"v", {}),
    "overlong key": ("k" * 65_536, b"v", {}),
    "surrogate in property": ("k", b"v", {"properties": {"a": "\ud800"}}),
    "integer property": ("k", b"v", {"properties": {"a": 1}}),
    "overlong property value": ("k", b"v", {"properties": {"a": "x" * 65_536}}),
    "overlong property name": ("k", b"v", {"properties": {"x" * 65_536: "a"}}),
    "None property": ("k", b"v", {"properties": {"a": None}}),
    "list as properties": ("k", b"v", {"properties": ["a"]}),
    "empty string as properties": ("k", b"v", {"properties": ""}),
    "fractional event time": ("k", b"v", {"event_time_ms": 1.5}),
    "None event time": ("k", b"v", {"event_time_ms": None}),
    "float event time": ("k", b"v", {"event_time_ms": 0.0}),
    "event time overflow": ("k", b"v", {"event_time_ms": 2**63}),
    "event time underflow": ("k", b"v", {"event_time_ms": -(2**63) - 1}),
    "overlong property value with long name": (
        "k",
        b"v",
        {"properties": {"n" * 65_535: "x" * 65_536}},
    ),
    "fractional sequence": ("k", b"v", {"sequence": 1.5}),
    "naive deliver_at": ("k", b"v", {"deliver_at": datetime(2030, 1, 1)}),
}


async def test_invalid_message_does_not_affect_others(live_node: LiveNode, admin: Admin, topic: str) -> None:
    async with AsyncProducer(live_node.url, topic, live_node.admin_token) as producer:
        for case, (key, value, options) in INVALID_MESSAGES.items():
            neighbour = await producer.submit("k", case.encode())
            with pytest.raises(BatchInvalid) as raised:
                await producer.send(key, value, **options)
            assert "format requires" not in str(raised.value), "struct errors must not leak"
            assert len(str(raised.value)) < 1_000, "errors must stay short"
            await neighbour
        octets: Any = memoryview(b"octets of any kind")
        await producer.send("k", octets)
        for extreme in (-(2**63), 2**63 - 1):
            await producer.send("k", b"a time", event_time_ms=extreme)
    stored = await asyncio.to_thread(stored_records, admin, topic)
    values = [non_null(each.value).decode() for each in stored]
    assert values == [*INVALID_MESSAGES, "octets of any kind", "a time", "a time"]
    assert [each.event_time_ms for each in stored[-2:]] == [-(2**63), 2**63 - 1]


async def test_keys_and_properties_of_extreme_sizes_are_stored(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    longest = "x" * 65_535
    many = {str(number): "" for number in range(MAX_PROPERTIES)}
    messages: list[tuple[str, dict[str, str]]] = [
        (longest, {longest: longest}),
        ("", {"": ""}),
        ("\u00e9" * 32_767, many),
    ]
    async with AsyncProducer(live_node.url, topic, live_node.admin_token) as producer:
        for key, properties in messages:
            await producer.send(key, b"v", properties=properties)
    records = await asyncio.to_thread(stored_records, admin, topic)
    assert [(record.key, record.properties) for record in records] == messages


async def test_properties_are_copied_on_submit(live_node: LiveNode, admin: Admin, topic: str) -> None:
    properties: dict[str, Any] = {"index": "0"}
    async with AsyncProducer(live_node.url, topic, live_node.admin_token) as producer:
        sent = []
        for number in range(3):
            properties["index"] = str(number)
            sent.append(await producer.submit("k", b"v", properties=properties))
        properties["index"] = None
        await asyncio.gather(*sent)
    records = await asyncio.to_thread(stored_records, admin, topic)
    assert [record.properties for record in records] == [{"index": str(number)} for number in range(3)]


async def test_topic_deletion_stops_producer(live_node: LiveNode, admin: Admin, topic: str) -> None:
    producer = AsyncProducer(live_node.url, topic, live_node.admin_token)
    await producer.start()
    await producer.send("a", b"while it is there")
    await asyncio.to_thread(admin.delete_topic, topic, force=True)
    with pytest.raises(TopicDeleted):
        await _send_for(producer, seconds=25)
    with pytest.raises(TopicDeleted):
        await producer.close()


async def _send_for(producer: AsyncProducer, *, seconds: float) -> None:
    async with asyncio.timeout(seconds):
        while True:
            await producer.send("a", b"into the void")


async def test_key_order_survives_ten_layout_changes(
    live_node: LiveNode, admin: Admin, topic: str, worker: ManagedProcess, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "scalable.client")
    async with TcpProxy(live_node.url) as proxy, asyncio.TaskGroup() as group:
        async with AsyncProducer(proxy.url, topic, live_node.admin_token) as producer:
            done = asyncio.Event()
            sending = group.create_task(_send_until(producer, done))
            for turn in range(10):
                await asyncio.to_thread(_change_layout, admin, topic, turn)
            done.set()
            sent = await sending
            connections = proxy.connections
        stored = values_by_key(await asyncio.to_thread(stored_records, admin, topic))
    assert stored == {key: values for key, values in sent.items() if values}
    assert len(sent["the one key"]) > 50
    assert connections == 1, "the producer did not reconnect"
    own = [record for record in caplog.records if record.name == "scalable.client"]
    assert len(own) <= 10, "logging must not grow with the message count"


def _change_layout(admin: Admin, topic: str, turn: int) -> None:
    active = active_ids(admin, topic)
    if turn % 3 == 2:
        admin.merge(topic, active[:2])
    else:
        admin.split(topic, active[-1] if turn % 2 else active[0])


@pytest.mark.nightly
async def test_send_error_updates_layout_without_watch(processes: ProcessFactory, settings: Settings) -> None:
    settings.SCALABLE_PUBSUB_ENABLED = False
    node = processes.node(SCALABLE_WATCH_RESYNC_SECONDS="600")
    topic = await asyncio.to_thread(make_topic, segments=1)
    async with AsyncProducer(node.url, topic.name, node.admin_token) as producer:
        await producer.send("a", b"before")
        for kind, children in ((OperationKind.SPLIT, {1, 2}), (OperationKind.MERGE, {3})):
            await asyncio.to_thread(_change_layout_silently, topic, kind)
            async with asyncio.timeout(60):
                assert (await producer.send("a", b"after")).segment_id in children
        assert producer.topology is not None
        assert (producer.topology.epoch, [each.segmentId for each in producer.topology.active]) == (2, [3])


def _change_layout_silently(topic: TopicRecord, kind: OperationKind) -> None:
    try:
        if kind is OperationKind.SPLIT:
            drive(request(kind, topic))
        else:
            drive(operation_requests.request_merge(name=topic.name, segment_ids=[1, 2], actor=ACTOR))
    finally:
        connections.close_all()


async def _send_until(producer: AsyncProducer, done: asyncio.Event) -> dict[str | None, list[bytes]]:
    """Send one hot key and rotating other keys until `done` is set. Every send must succeed."""
    sent: dict[str | None, list[bytes]] = {"the one key": []}
    others = cycle([f"other-{number}" for number in range(50)])
    async with asyncio.TaskGroup() as group:
        for number in range(100_000):
            value = str(number).encode()
            for key in ("the one key", next(others)):
                sent.setdefault(key, []).append(value)
                delivered = await producer.submit(key, value)
                group.create_task(_await(delivered))
            await asyncio.sleep(0.005)
            if done.is_set():
                break
    return sent


async def _await(delivered: asyncio.Future[MessageId]) -> None:
    await delivered


async def test_disconnects_cause_no_loss_duplicates_or_reordering(
    live_node: LiveNode, admin: Admin, topic: str, worker: ManagedProcess
) -> None:
    sent: dict[str | None, list[bytes]] = {}
    async with (
        TcpProxy(live_node.url) as proxy,
        AsyncProducer(
            proxy.url, topic, live_node.admin_token, limits=BatchLimits(max_records=20)
        ) as producer,
    ):
        for number in range(6_000):
            key = f"key-{number % 40}" if number % 10 else None
            sent.setdefault(key, []).append(str(number).encode())
            await producer.submit(key, str(number).encode())
            if number % 500 == 250:
                proxy.pause_responses()  # the node stores the batches, but the receipts are lost
            if number % 500 == 350:
                await asyncio.sleep(0.05)
                proxy.cut()
                proxy.resume_responses()
            if number % 1_500 == 700:
                await asyncio.to_thread(_change_layout, admin, topic, number // 1_500)
    stored = values_by_key(await asyncio.to_thread(stored_records, admin, topic))
    assert sorted(stored.pop(None)) == sorted(sent.pop(None))
    assert stored == sent


@pytest.mark.nightly
async def test_memory_is_bounded_when_node_stalls(live_node: LiveNode, admin: Admin, topic: str) -> None:
    async with TcpProxy(live_node.url) as proxy:
        producer = AsyncProducer(
            proxy.url, topic, live_node.admin_token, max_pending_bytes=MIB, max_pending_messages=500
        )
        async with producer:
            proxy.pause_responses()
            flood = [asyncio.create_task(producer.send("k", str(n).encode() * 100)) for n in range(5_000)]
            for _ in range(20):
                await asyncio.sleep(0.01)
                assert producer.pending_messages <= 500
                assert producer.pending_bytes <= MIB
            assert not any(task.done() for task in flood), "backpressure blocks the senders"
            proxy.resume_responses()
            message_ids = await asyncio.gather(*flood)
    assert [message_id.offset for message_id in message_ids] == list(range(5_000)), (
        "waiting senders are served in order"
    )


async def test_keyless_messages_reach_every_active_segment(
    live_node: LiveNode, admin: Admin, topic: str, worker: ManagedProcess
) -> None:
    await asyncio.to_thread(admin.split, topic, 0, boundaries=[0x4000, 0x8000, 0xC000])
    limits = BatchLimits(max_records=50)
    async with AsyncProducer(live_node.url, topic, live_node.admin_token, limits=limits) as producer:
        futures = [await producer.submit(None, b"x") for _ in range(2_000)]
        message_ids = await asyncio.gather(*futures)
    per_segment = Counter(message_id.segment_id for message_id in message_ids)
    assert set(per_segment) == set(active_ids(admin, topic))
    assert max(per_segment.values()) - min(per_segment.values()) <= limits.max_records


async def test_restarted_producer_resumes_above_last_sequence(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    for value in (b"first run", b"second run"):
        async with AsyncProducer(live_node.url, topic, live_node.admin_token, name="meter-7") as producer:
            await producer.send("k", value)
    first, second = await asyncio.to_thread(stored_records, admin, topic)
    assert (first.value, second.value) == (b"first run", b"second run")
    assert second.sequence > first.sequence + 64 * 65_535, (
        "ids must not collide with earlier in-flight batches"
    )


async def test_name_conflict_is_detected_before_message_loss(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    first, second = (
        AsyncProducer(live_node.url, topic, live_node.admin_token, name="twin") for _ in range(2)
    )
    await first.start()
    await second.start()
    await first.send("k", b"stored")
    with pytest.raises(StreamBroken):
        await second.send("k", b"would be taken for the first one's")
    with pytest.raises(StreamBroken):
        await second.close()
    await first.close()


async def test_replaced_producer_fails_on_reconnect(live_node: LiveNode, topic: str) -> None:
    async with TcpProxy(live_node.url) as proxy:
        replaced = AsyncProducer(proxy.url, topic, live_node.admin_token, name="twin")
        await replaced.start()
        await replaced.send("k", b"stored")
        proxy.drop_requests()
        future = await replaced.submit("k", b"on its way")
        await proxy.lost.wait()
        async with AsyncProducer(live_node.url, topic, live_node.admin_token, name="twin") as successor:
            await successor.send("k", b"stored, too")
        proxy.cut()
        with pytest.raises(StreamBroken):
            await future
        with pytest.raises(StreamBroken):
            await replaced.close()


async def test_close_is_idempotent_and_concurrent(live_node: LiveNode, topic: str) -> None:
    async with TcpProxy(live_node.url) as proxy:
        async with AsyncProducer(proxy.url, topic, live_node.admin_token) as producer:
            proxy.pause_responses()
            future = await producer.submit("k", b"1")
            closing = [asyncio.create_task(producer.close()) for _ in range(2)]
            await asyncio.sleep(0)
            proxy.resume_responses()
            await asyncio.gather(*closing)
            assert (await future).offset == 0
        await producer.close()
    never_started = AsyncProducer(live_node.url, topic, live_node.admin_token)
    await never_started.close()
    await never_started.close()


@pytest.mark.nightly
async def test_cancelled_close_fails_pending_messages_after_its_grace_time(
    live_node: LiveNode, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("scalable.client.producer.producer.FLUSH_SECONDS", 0.05)
    async with TcpProxy(live_node.url) as proxy:
        producer = AsyncProducer(proxy.url, topic, live_node.admin_token)
        await producer.start()
        proxy.pause_responses()
        future = await producer.submit("k", b"1")
        closing = [asyncio.create_task(producer.close()) for _ in range(2)]
        await asyncio.sleep(0)
        closing[0].cancel()
        found = await asyncio.gather(*closing, future, return_exceptions=True)
        assert [type(each) for each in found] == [asyncio.CancelledError, ConnectionLost, ConnectionLost]
