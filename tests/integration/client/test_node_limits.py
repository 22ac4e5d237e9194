"""Clients respect the limits in the node's `welcome` frame."""

import asyncio
from typing import Any, Literal

import pytest

from scalable.client import (
    Admin,
    AsyncCheckpointConsumer,
    AsyncProducer,
    AsyncQueueConsumer,
    AsyncStreamConsumer,
    BatchLimits,
)
from scalable.domain.errors import MessageTooLarge
from tests.support.processes import LiveNode, ProcessFactory

pytestmark = pytest.mark.slow

TOPIC = "topic://public/default/narrow"
TIMEOUT_SECONDS = 60
MESSAGES = 40
FRAME_BYTES = 65_536
SETTINGS = {
    "SCALABLE_CONSUME_MAX_PERMITS": "5",
    "SCALABLE_MAX_FRAME_BYTES": str(FRAME_BYTES),
    "SCALABLE_MAX_MESSAGE_BYTES": str(FRAME_BYTES * 7 // 8),
}


@pytest.fixture
def limited_node(processes: ProcessFactory) -> LiveNode:
    node = processes.node(**SETTINGS)
    with Admin(node.url, node.admin_token) as admin:
        admin.create_topic(TOPIC, initial_segments=2)
    return node


@pytest.mark.nightly
@pytest.mark.parametrize(
    "kind",
    [AsyncStreamConsumer, AsyncQueueConsumer, AsyncCheckpointConsumer],
    ids=lambda kind: kind.__name__,
)
async def test_prefetch_is_capped_at_node_permits(limited_node: LiveNode, kind: Any) -> None:
    async with AsyncProducer(limited_node.url, TOPIC, limited_node.admin_token) as producer:
        for number in range(MESSAGES):
            await producer.send(str(number), b"")
    keys = []
    name = "group" if kind is AsyncCheckpointConsumer else "subscription"
    async with kind(limited_node.url, TOPIC, token=limited_node.admin_token, **{name: "g"}) as consumer:
        for _ in range(MESSAGES):
            message = await consumer.receive(TIMEOUT_SECONDS)
            keys.append(message.key)
            if kind is not AsyncCheckpointConsumer:
                consumer.acknowledge(message)
    assert sorted(keys) == sorted(map(str, range(MESSAGES)))


@pytest.mark.nightly
@pytest.mark.parametrize("key_bytes", [10, 60_000])
@pytest.mark.parametrize("compression", ["none", "zstd"])
async def test_oversized_message_fails_without_stopping_producer(
    limited_node: LiveNode, key_bytes: int, compression: Literal["none", "zstd"]
) -> None:
    async with AsyncProducer(
        limited_node.url, TOPIC, limited_node.admin_token, compression=compression
    ) as producer:
        limit = min(FRAME_BYTES * 7 // 8, FRAME_BYTES * 15 // 16 - key_bytes)
        with pytest.raises(MessageTooLarge):
            await producer.send("k" * key_bytes, bytes(limit + 1))
        async with asyncio.timeout(TIMEOUT_SECONDS):
            await producer.send("k" * key_bytes, bytes(limit))
            await producer.send("next", b"")


@pytest.mark.nightly
@pytest.mark.parametrize("text", ["x", "ж", "語", "\N{GRINNING FACE}", ""], ids=ascii)
async def test_batches_with_multibyte_text_fit_frames(limited_node: LiveNode, text: str) -> None:
    """Sizes are counted in encoded bytes, including the length prefixes of empty strings."""
    async with AsyncProducer(
        limited_node.url, TOPIC, limited_node.admin_token, limits=BatchLimits(max_bytes=1 << 30)
    ) as producer:
        sent = [
            await producer.submit(text * 800, b"", properties={f"{name}{text}": text for name in range(90)})
            for _ in range(200)
        ]
        await asyncio.wait_for(asyncio.gather(*sent), TIMEOUT_SECONDS)
