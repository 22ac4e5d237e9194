"""Explicit sequence ids, delayed delivery and option validation."""

import asyncio
import logging
from dataclasses import fields
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from launch.processes.process import ManagedProcess
from scalable.client import Admin, AsyncProducer, BatchLimits
from scalable.domain.errors import BatchInvalid, MessageTooLarge
from tests.support.client.proxy import TcpProxy
from tests.support.client.topic_reader import stored_records
from tests.support.processes import LiveNode
from tests.support.values import non_null

MIB = 1024 * 1024


async def test_resent_sequence_id_is_deduplicated(
    live_node: LiveNode, admin: Admin, topic: str, worker: ManagedProcess
) -> None:
    async with AsyncProducer(live_node.url, topic, live_node.admin_token, name="meter") as producer:
        assert producer.last_sequence == -1
        for number in range(0, 60, 3):
            key = f"key-{number}" if number % 2 else None
            assert not (await producer.send(key, b"%d" % number, sequence=number)).duplicate
    await asyncio.to_thread(admin.split, topic, 0)
    async with AsyncProducer(live_node.url, topic, live_node.admin_token, name="meter") as producer:
        assert producer.last_sequence == 57
        for number in range(30, 90, 3):
            key = f"key-{number}" if number % 2 else None
            message_id = await producer.send(key, b"%d" % number, sequence=number)
            assert message_id.duplicate == (number < 60)
    records = await asyncio.to_thread(stored_records, admin, topic)
    assert sorted(record.sequence for record in records) == list(range(0, 90, 3))
    assert all(record.value == b"%d" % record.sequence for record in records)


async def test_sequence_ids_must_increase_and_cannot_be_mixed(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    async with AsyncProducer(live_node.url, topic, live_node.admin_token) as producer:
        await producer.send("k", b"", sequence=5)
        for wrong in (5, 4, -1, 2**63, None):
            with pytest.raises(BatchInvalid):
                await producer.send("k", b"", sequence=wrong)
        await producer.send("k", b"", sequence=2**63 - 1)
    async with AsyncProducer(live_node.url, topic, live_node.admin_token) as producer:
        await producer.send("k", b"")
        with pytest.raises(BatchInvalid):
            await producer.send("k", b"", sequence=1)


async def test_cancelled_send_frees_its_sequence_id(live_node: LiveNode, topic: str) -> None:
    async with (
        TcpProxy(live_node.url) as proxy,
        AsyncProducer(proxy.url, topic, live_node.admin_token, max_pending_messages=1) as producer,
    ):
        proxy.pause_responses()
        await producer.submit("k", b"first", sequence=1)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(producer.send("k", b"second", sequence=2), 0.1)
        proxy.resume_responses()
        assert not (await producer.send("k", b"second", sequence=2)).duplicate
        with pytest.raises(BatchInvalid):
            await producer.send("k", b"third", sequence=2)


async def test_invalid_message_is_rejected_before_sending(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    async with AsyncProducer(live_node.url, topic, live_node.admin_token) as producer:
        naive = datetime(2100, 1, 1)
        both = {"deliver_at": datetime.now(UTC), "deliver_after": timedelta(1)}
        for options in (
            {"properties": {"n" * 70_000: ""}},
            {"event_time_ms": 2**63},
            {"deliver_at": naive},
            {"deliver_at": datetime(1960, 1, 1, tzinfo=UTC)},
            {"deliver_after": timedelta.max},
            both,
        ):
            with pytest.raises(BatchInvalid):
                await producer.send("k", b"", **options)
        with pytest.raises(BatchInvalid):
            await producer.send("k" * 70_000, b"")
        with pytest.raises(MessageTooLarge):
            await producer.send("k", bytes(5 * MIB - 10), properties={"note": "with them it is too large"})
        assert (await producer.send("k", b"good")).offset == 0


async def test_each_message_keeps_its_delivery_time(live_node: LiveNode, admin: Admin, topic: str) -> None:
    await asyncio.to_thread(admin.create_subscription, topic, "jobs", kind="QUEUE")
    due = datetime(2100, 1, 1, tzinfo=UTC)
    async with AsyncProducer(live_node.url, topic, live_node.admin_token, compression="zstd") as producer:
        sent = [await producer.submit("k", b"later", deliver_at=due), await producer.submit("k", b"now")]
        sent.append(await producer.submit(None, b"soon", deliver_after=timedelta(hours=1)))
        await asyncio.gather(*sent)
    messages = await asyncio.to_thread(admin.peek, topic, "jobs")
    delivery_times = [message["deliverAtMs"] for message in messages]
    assert delivery_times[0] == due.timestamp() * 1000
    assert sorted(delivery_times)[0] == 0
    assert len(set(delivery_times)) == 3


@pytest.mark.nightly
@pytest.mark.slow
async def test_split_under_load_needs_no_lookups_and_logs_little(
    live_node: LiveNode,
    admin: Admin,
    topic: str,
    worker: ManagedProcess,
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO, "scalable.client")
    async with (
        TcpProxy(live_node.url) as proxy,
        AsyncProducer(proxy.url, topic, live_node.admin_token, limits=BatchLimits(max_records=5)) as producer,
    ):
        proxy.pause_responses()
        sends = [asyncio.create_task(producer.send(f"key-{n}", b"%d" % n)) for n in range(500)]
        await asyncio.to_thread(admin.split, topic, 0)
        proxy.resume_responses()
        await asyncio.gather(*sends)
        assert proxy.connections == 1, "the layout arrives on the producer's connection"
    own = [record for record in caplog.records if record.name == "scalable.client"]
    assert len(own) <= 5
    records = await asyncio.to_thread(stored_records, admin, topic)
    assert sorted(int(non_null(record.value)) for record in records) == list(range(500))


@pytest.mark.parametrize(
    "options",
    [
        {"compression": "gzip"},
        {"max_pending_bytes": 0},
        {"max_pending_messages": -1},
        {"max_records": 0},
        {"max_bytes": -1},
        {"linger_seconds": -0.001},
        {"linger_seconds": float("nan")},
        {"linger_seconds": float("inf")},
    ],
)
def test_constructor_rejects_invalid_options(options: dict[str, Any]) -> None:
    batch_options = {field.name for field in fields(BatchLimits)}
    with pytest.raises(ValueError, match="must be"):
        BatchLimits(**options) if options.keys() <= batch_options else _make(**options)


def _make(**options: Any) -> AsyncProducer:
    return AsyncProducer("http://localhost", "topic://public/default/t", "token", **options)
