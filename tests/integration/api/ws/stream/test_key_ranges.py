"""Delivery and acknowledgement of key ranges."""

import pytest

from scalable.domain.subscriptions.key_ranges import KeyRange, message_hash
from scalable.services.subscriptions.lifecycle import ACKNOWLEDGED_PAGE_RANGES
from scalable.services.topics.lifecycle import TopicRecord
from scalable.wire.frames import (
    Ack,
    Acked,
    Attach,
    Delivery,
    Detached,
    ErrorFrame,
    Flow,
    Register,
    Released,
    Skipped,
)
from scalable.wire.records.batch import Record, decode_batch, encode_batch
from tests.support.services.subscriptions import divide
from tests.support.topology import make_topic
from tests.support.ws.peers import Peer, run_sync
from tests.support.ws.stream_members import Member, assert_no_delivery, attach, member, publish, reader
from tools.sandbox import LiveNode

pytestmark = pytest.mark.core

X = (message_hash("x", 0),) * 2


@pytest.fixture
def topic(live_node: LiveNode) -> TopicRecord:
    return make_topic("orders", segments=1)


def make_batch(keys: str, value: bytes = b"v") -> bytes:
    return encode_batch([Record(key, value) for key in keys], published_at_ms=0)


async def divide_around_x(topic: TopicRecord, owner: Member) -> None:
    await run_sync(lambda: divide(topic, starts=[X[0], X[0] + 1]))
    segments = (await owner.next_assignment()).segments
    assert [KeyRange(0, each.hashes) for each in segments] == KeyRange(0).isolate(X)


async def receive(peer: Peer) -> dict[int, str | None]:
    """Return the keys of the next delivery by offset."""
    delivery = await peer.wait_for(Delivery)
    records = decode_batch(delivery.batch)
    positions = delivery.positions or range(len(records))
    return {delivery.base_offset + at: each.key for at, each in zip(positions, records, strict=True)}


@pytest.mark.parametrize("size_bytes", [1, 400_000])
async def test_range_receives_and_pays_for_only_its_records(
    live_node: LiveNode, topic: TopicRecord, size_bytes: int
) -> None:
    await publish(
        topic, 0, *(make_batch(keys, bytes(size_bytes)) for keys in ("yxzx", "yzz", "x", "xy", "y"))
    )
    async with member(live_node, "a", register=Register()) as a, reader(live_node, "a") as peer:
        await divide_around_x(topic, a)
        await peer.send(Attach(segment_id=0, hashes=X, generation=a.owned[0], permits=3))
        assert [await receive(peer), await receive(peer)] == [{1: "x", 3: "x"}, {7: "x"}]
        await assert_no_delivery(peer, 0.2)
        await peer.send(Flow(segment_id=0, hashes=X, permits=5))
        assert await receive(peer) == {8: "x"}
        assert await peer.expect(Skipped) == Skipped(
            segment_id=0, hashes=X, position=11, generation=a.owned[0]
        )


async def test_division_does_not_interrupt_a_reader(live_node: LiveNode, topic: TopicRecord) -> None:
    async with member(live_node, "a", register=Register()) as a, reader(live_node, "a") as peer:
        await attach(peer, a, 0)
        await divide_around_x(topic, a)
        await publish(topic, 0, make_batch("xyxx"))
        assert len(await receive(peer)) == 4
        await peer.send(Ack(segment_id=0, generation=a.owned[0], position=1, ranges=[(3, 4)]))
        assert (await peer.expect(Acked)).position == 1
        await peer.send(Attach(segment_id=0, hashes=X, generation=a.owned[0], permits=9))
        assert await peer.expect(Detached) == Detached(segment_id=0, generation=a.owned[0])
        assert await receive(peer) == {2: "x"}


async def test_consumer_can_only_acknowledge_its_own_ranges(live_node: LiveNode, topic: TopicRecord) -> None:
    async with (
        member(live_node, "a", register=Register()) as a,
        member(live_node, "b", register=Register()) as b,
        reader(live_node, "b") as peer,
    ):
        kept, moving = (await a.next_assignment()).segments
        await a.peer.send(Released(segment_id=0, hashes=moving.hashes, generation=moving.generation))
        await b.until_owned(0)
        for hashes in (kept.hashes, KeyRange(0).hashes):
            for generation in (kept.generation, b.owned[0]):
                await peer.send(Ack(segment_id=0, hashes=hashes, generation=generation, position=0))
                rejected = await peer.expect(ErrorFrame)
                assert (rejected.code, rejected.hashes) == ("segment_not_owned", hashes)
        await peer.send(Ack(segment_id=0, hashes=moving.hashes, generation=b.owned[0], position=0))
        assert (await peer.expect(Acked)).hashes == moving.hashes


@pytest.mark.nightly
async def test_no_acknowledged_message_is_repeated_however_scattered(
    live_node: LiveNode, topic: TopicRecord
) -> None:
    count = 2 * ACKNOWLEDGED_PAGE_RANGES + 2_000
    await publish(topic, 0, *[make_batch("xy" * 50)] * (count // 100))
    async with member(live_node, "a") as a, reader(live_node, "a") as peer:
        for first in reversed(range(1, count, 2_000)):
            ranges = [(offset, offset + 1) for offset in range(first, first + 2_000, 2)]
            await peer.send(Ack(segment_id=0, generation=a.owned[0], position=0, ranges=ranges))
            await peer.expect(Acked)
        await attach(peer, a, 0)
        for base in range(0, count, 100):
            assert await receive(peer) == dict.fromkeys(range(base, base + 100, 2), "x")
            await peer.send(Flow(segment_id=0, permits=50))
