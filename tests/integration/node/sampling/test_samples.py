"""Load samples of a real node, read back from the system topic."""

import json
import time
from typing import Any

import pytest

from scalable.client import AsyncProducer
from scalable.domain.keyspace import HashRange, key_hash, segment_hash
from scalable.domain.names import TopicName
from scalable.services import policies
from scalable.services.messages.load_samples import SAMPLES_TOPIC
from scalable.services.reports.keys import digest_key
from scalable.services.topics import lifecycle as topics
from scalable.wire.frames import Publish, Receipt, Welcome, count_parts
from scalable.wire.records.batch import decode_batch
from tests.support.services.pages import read_page
from tests.support.services.transactions import begin
from tests.support.values import non_null
from tests.support.waiting import eventually
from tests.support.ws.peers import batch, keys_in, run_sync, socket
from tools.sandbox import LiveNode

pytestmark = pytest.mark.core

NAME = TopicName("public", "default", "orders")
PATH = "produce/public/default/orders"
LOW, HIGH = HashRange(0, 0x7FFF), HashRange(0x8000, 0xFFFF)


def now_ms() -> int:
    return time.time_ns() // 1_000_000


@pytest.fixture
def topic(live_node: LiveNode) -> topics.TopicRecord:
    """A topic of two segments that is sampled every 200 ms."""
    made = topics.create_topic(name=NAME, initial_segments=2, actor="test")
    policies.set_auto_scale_policy(
        scope=NAME, override={"loadReportIntervalSeconds": 0.2, "rateWindowSeconds": 2}
    )
    return made


async def sample_messages() -> list[dict[str, Any]]:
    """All messages of the samples topic."""
    layout = (await run_sync(topics.get_topic, name=SAMPLES_TOPIC)).layout
    assert len(layout.active) == 8
    pages = [await run_sync(read_page, SAMPLES_TOPIC, segment_id) for segment_id in layout.segments]
    return [
        json.loads(non_null(record.value))
        for page in pages
        for stored in page.batches
        for record in decode_batch(stored.payload)
    ]


async def wait_for_samples(incarnation: int, *, until: int) -> list[dict[str, Any]]:
    """Wait for at least `until` samples of a topic and return them."""

    async def poll() -> list[dict[str, Any]]:
        samples = [
            {"atMs": message["atMs"], **sample}
            for message in await sample_messages()
            for sample in message["samples"]
        ]
        found = [sample for sample in samples if sample["incarnation"] == incarnation]
        return found if len(found) >= until else []

    return await eventually(poll)


@pytest.mark.slow
async def test_node_publishes_numbered_busy_and_idle_samples(
    live_node: LiveNode, topic: topics.TopicRecord
) -> None:
    await wait_for_samples(topic.incarnation, until=2)  # Each new segment gets a zero sample.
    keys = keys_in(LOW, 40)
    hashes = [segment_hash(key_hash(key)) for key in keys]
    async with socket(live_node, PATH, producer="p") as peer:
        await peer.expect(Welcome)
        sent_ms = now_ms()
        for request_id in (1, 2):  # The node counts after the receipt, but before that of the duplicate.
            await peer.send(Publish(request_id, 0, False, batch(keys), count_parts(LOW, hashes)))
            await peer.expect(Receipt)
        stored_ms = now_ms()
    first, second, busy, idle = await wait_for_samples(topic.incarnation, until=4)
    assert {first["segmentId"], second["segmentId"]} == {0, 1}
    assert first["msgIn"] == second["msgIn"] == 0
    assert (busy["segmentId"], busy["msgIn"], busy["everyMs"], busy["windowMs"]) == (0, 40, 200, 2000)
    since_ms = busy["atMs"] - busy["intervalMs"]
    assert sent_ms <= since_ms <= stored_ms, "it covers the time since the first count"
    assert busy["parts"] == list(count_parts(LOW, hashes))
    assert (busy["hashStart"], busy["hashEnd"], busy["activeSegments"]) == (LOW.start, LOW.end, 2)
    assert busy["createdAtMs"] == topic.layout.segments[0].created_at_ms
    hot_keys = busy["hotKeys"]
    assert hot_keys["seen"] == 40
    assert len(hot_keys["counts"]) <= 8
    assert hot_keys["counts"].keys() <= {digest_key(topic.incarnation, key) for key in keys}
    assert "hotKeys" not in idle
    assert busy["nodeUs"] > idle["nodeUs"] == 0
    assert (idle["segmentId"], idle["msgIn"], sum(idle["parts"])) == (0, 0, 0)
    by_node: dict[str, list[dict[str, Any]]] = {}
    for message in await sample_messages():  # May include nodes from earlier tests.
        by_node.setdefault(message["node"], []).append(message)
    for found in by_node.values():
        assert [message["sequence"] for message in found] == list(range(len(found)))
        assert all(message["complete"] for message in found)


async def test_transactional_messages_count_as_load_but_not_as_hot_keys(
    live_node: LiveNode, topic: topics.TopicRecord
) -> None:
    transaction_id, (key,) = await run_sync(begin), keys_in(LOW, 1)
    async with socket(live_node, PATH) as peer:
        await peer.expect(Welcome)
        await peer.send(Publish(0, 0, False, batch([key] * 100), transaction_id=transaction_id.bytes))
        await peer.expect(Receipt)

    async def busy_samples() -> list[dict[str, Any]]:
        return [each for message in await sample_messages() for each in message["samples"] if each["msgIn"]]

    (sample,) = await eventually(busy_samples)
    assert sample["hotKeys"] == {"seen": 100, "error": 100, "counts": {}}


async def test_share_of_a_key_includes_the_messages_without_one(
    live_node: LiveNode, topic: topics.TopicRecord
) -> None:
    async def read_keys() -> list[dict[str, Any]]:
        samples = await wait_for_samples(topic.incarnation, until=1)
        busy = [sample for sample in samples if sample["msgIn"]]
        return [sample["hotKeys"] for sample in busy] if sum(item["msgIn"] for item in busy) == 100 else []

    async with AsyncProducer(live_node.url, NAME, live_node.admin_token) as producer:
        await producer.send_batch([("heartbeat", "x"), *[(None, "x")] * 99])

    sampled = await eventually(read_keys)
    assert sum(keys["seen"] for keys in sampled) == 100
    assert [keys["counts"] for keys in sampled if keys["counts"]] == [
        {digest_key(topic.incarnation, "heartbeat"): 1}
    ]


@pytest.mark.nightly
async def test_single_keyless_messages_do_not_look_like_a_hot_key(
    live_node: LiveNode, topic: topics.TopicRecord
) -> None:
    async def read_parts() -> list[int]:
        samples = await wait_for_samples(topic.incarnation, until=1)
        parts = [sum(counts) for counts in zip(*(sample["parts"] for sample in samples), strict=True)]
        return parts if sum(parts) == 40 else []

    async with AsyncProducer(live_node.url, NAME, live_node.admin_token) as producer:
        for _ in range(40):
            await producer.send(None, "job")
    assert max(await eventually(read_parts)) < 20
