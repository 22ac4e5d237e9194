"""Assignment, delivery and acknowledgement of entry buckets."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from scalable.domain.keyspace import bucket_hash, key_hash
from scalable.domain.segments import equal_splits
from scalable.domain.subscriptions.assignment import bucket_ranges
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.services.operations import requests as operation_requests
from scalable.services.topics.lifecycle import TopicRecord
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from scalable.wire.frames import (
    Ack,
    Acked,
    Assignment,
    Attach,
    Delivery,
    EndOfSegment,
    ErrorFrame,
    Flow,
    Register,
    Released,
    Skipped,
    Welcome,
)
from scalable.wire.records.batch import Record, encode_batch
from scalable.wire.records.slices import decode_slice
from tests.support.topology import ACTOR, drive, make_topic
from tests.support.ws.peers import Peer, rest, run_sync, socket
from tests.support.ws.stream_members import CONTROL, assert_no_delivery, publish, reader
from tools.sandbox import LiveNode

FOUR = equal_splits(4)
RANGES = bucket_ranges(FOUR)
KEYS = {
    bucket: next(key for key in map(str, range(1_000)) if RANGES[bucket].contains(bucket_hash(key_hash(key))))
    for bucket in range(4)
}


@pytest.fixture
def topic(live_node: LiveNode) -> TopicRecord:
    """The topic `orders` with one segment of four entry buckets."""
    return make_topic("orders", segments=1)


class KeySharedMember:
    """A consumer of the key-shared subscription `s`, with its latest assignment."""

    def __init__(self, peer: Peer, assignment: Assignment) -> None:
        self.peer, self.assignment = peer, assignment

    @property
    def owned(self) -> dict[KeyRange, int]:
        """The generation of each owned bucket that is not being released."""
        releasing = set(map(tuple, self.assignment.releasing))
        found = {KeyRange(one.segment_id, one.bucket): one.generation for one in self.assignment.segments}
        return {key: generation for key, generation in found.items() if key not in releasing}

    async def until_owning(self, count: int) -> None:
        """Wait until the consumer owns `count` buckets and is releasing none."""
        while len(self.owned) != count or self.assignment.releasing:
            self.assignment = await self.peer.expect(Assignment)


@asynccontextmanager
async def key_shared_member(node: LiveNode, name: str) -> AsyncIterator[KeySharedMember]:
    async with socket(node, CONTROL, consumer=name) as peer:
        await peer.expect(Welcome)
        await peer.send(Register(key_shared=True))
        yield KeySharedMember(peer, await peer.expect(Assignment))


def make_batch(*buckets: int, starts: tuple[int, ...] = FOUR) -> bytes:
    """A batch with a record for each of these buckets."""
    return encode_batch(
        [Record(KEYS[bucket], b"v") for bucket in buckets], published_at_ms=0, bucket_starts=starts
    )


async def attach(peer: Peer, owner: KeySharedMember, bucket: int, *, permits: int = 1_000) -> None:
    generation = owner.owned[KeyRange(0, bucket)]
    await peer.send(Attach(segment_id=0, generation=generation, permits=permits, bucket=bucket))


def delivered_keys(delivery: Delivery) -> list[tuple[int, str | None]]:
    """The offsets and keys that a delivery has for its bucket."""
    bucket_range = RANGES[delivery.bucket]
    decoded = decode_slice(delivery.batch, bucket_range, base_offset=delivery.base_offset)
    return [(delivery.base_offset + position, record.key) for position, record in decoded.records]


async def test_four_buckets_are_spread_over_consumers(live_node: LiveNode, topic: TopicRecord) -> None:
    shared = {"0": [(one.start, one.end) for one in RANGES]}
    async with key_shared_member(live_node, "c0") as first:
        assert sorted(first.owned) == [KeyRange(0, bucket) for bucket in range(4)]
        assert first.assignment.shared_buckets == {}
        assert [(one.bucket_start, one.bucket_end) for one in first.assignment.segments] == shared["0"]
        async with key_shared_member(live_node, "c1") as second:
            await release_all(first)
            await second.until_owning(2)
            await first.until_owning(2)
            assert first.owned.keys().isdisjoint(second.owned)
            assert first.assignment.shared_buckets == second.assignment.shared_buckets == shared
            for endpoint in ("", "/assignments"):
                reported = await asyncio.to_thread(entry_buckets, live_node, endpoint)
                assert reported == {"c0": owned_ranges(first), "c1": owned_ranges(second)}
            async with (
                key_shared_member(live_node, "c2") as third,
                key_shared_member(live_node, "c3") as fourth,
                key_shared_member(live_node, "c4") as fifth,
            ):
                for owner in (first, second):
                    await release_all(owner)
                for one in (first, second, third, fourth):
                    await one.until_owning(1)
                assert (fifth.owned, fifth.assignment.standby) == ({}, True)


def entry_buckets(node: LiveNode, endpoint: str) -> dict[str, object]:
    """Return each consumer's entry buckets according to the REST API."""
    response = rest(node, "GET", f"public/default/orders/subscriptions/s{endpoint}").json()
    assert all(one["segmentIds"] == [0] for one in response["consumers"])
    return {one["consumerName"]: one["entryBuckets"] for one in response["consumers"]}


def owned_ranges(owner: KeySharedMember) -> dict[str, list[str]]:
    return {"0": [RANGES[key.bucket].hex for key in sorted(owner.owned)]}


async def release_all(owner: KeySharedMember) -> None:
    """Wait for a release request and release the listed buckets."""
    while not owner.assignment.releasing:
        owner.assignment = await owner.peer.expect(Assignment)
    generations = {(one.segment_id, one.bucket): one.generation for one in owner.assignment.segments}
    for segment_id, bucket in owner.assignment.releasing:
        generation = generations[segment_id, bucket]
        await owner.peer.send(Released(segment_id=segment_id, generation=generation, bucket=bucket))


async def test_bucket_receives_only_its_sub_blocks(live_node: LiveNode, topic: TopicRecord) -> None:
    await publish(topic, 0, make_batch(0, 1, 2, 1), make_batch(2, 3), make_batch(1, 0, starts=()))
    async with key_shared_member(live_node, "a") as a, reader(live_node, "a") as peer:
        await attach(peer, a, 1)
        generation = a.owned[KeyRange(0, 1)]
        assert await peer.expect(Acked) == Acked(segment_id=0, position=0, bucket=1, generation=generation)
        cut, unfiltered = await peer.expect(Delivery), await peer.expect(Delivery)
        assert delivered_keys(cut) == [(1, KEYS[1]), (3, KEYS[1])]
        assert len(cut.batch) < len(make_batch(0, 1, 2, 1))
        assert (delivered_keys(unfiltered), unfiltered.batch) == ([(6, KEYS[1])], make_batch(1, 0, starts=()))
        await publish(topic, 0, make_batch(0))
        skipped = await peer.expect(Skipped)
        assert skipped == Skipped(segment_id=0, bucket=1, position=9, generation=generation)


async def test_only_delivered_records_use_permits(live_node: LiveNode, topic: TopicRecord) -> None:
    await publish(topic, 0, make_batch(0, 1), make_batch(0), make_batch(1), make_batch(2), make_batch(1))
    async with key_shared_member(live_node, "a") as a, reader(live_node, "a") as peer:
        await attach(peer, a, 1, permits=2)
        await peer.expect(Acked)
        assert [(await peer.expect(Delivery)).base_offset for _ in range(2)] == [0, 3]
        await assert_no_delivery(peer)
        await peer.send(Flow(segment_id=0, permits=1, bucket=1))
        assert (await peer.expect(Delivery)).base_offset == 5


async def test_consumer_can_only_acknowledge_own_buckets(live_node: LiveNode, topic: TopicRecord) -> None:
    await publish(topic, 0, make_batch(0, 1, 2, 3))
    async with (
        key_shared_member(live_node, "a") as a,
        key_shared_member(live_node, "b") as b,
        reader(live_node, "b") as peer,
    ):
        await release_all(a)
        await a.until_owning(2)
        await b.until_owning(2)
        own, foreign = min(b.owned), min(a.owned)
        for position, ranges in [(4, []), (0, [(0, 2)])]:
            for generation in (a.owned[foreign], b.owned[own]):
                ack = Ack(
                    segment_id=0,
                    bucket=foreign.bucket,
                    generation=generation,
                    position=position,
                    ranges=ranges,
                )
                await peer.send(ack)
                rejected = await peer.expect(ErrorFrame)
                assert rejected.code in {"segment_not_owned", "generation_superseded"}
                assert (rejected.segment_id, rejected.bucket) == (0, foreign.bucket)
        await peer.send(
            Ack(
                segment_id=0,
                bucket=own.bucket,
                generation=b.owned[own],
                position=1,
                ranges=[(2, 3)],
            )
        )
        acked = await peer.expect(Acked)
        generation = b.owned[own]
        assert acked == Acked(
            segment_id=0, position=1, bucket=own.bucket, ranges=[(2, 3)], generation=generation
        )
        cursors = await run_sync(get_storage().cursors, SegmentKey(topic.incarnation, 0))
        assert {one.subscription: one.position for one in cursors} == {
            f"s/{RANGES[bucket].hex}": int(bucket == own.bucket) for bucket in range(4)
        }


async def test_attach_reports_individual_acks(live_node: LiveNode, topic: TopicRecord) -> None:
    await publish(topic, 0, make_batch(1, 1, 1))
    async with key_shared_member(live_node, "a") as a:
        generation = a.owned[KeyRange(0, 1)]
        async with reader(live_node, "a") as peer:
            await peer.send(
                Ack(segment_id=0, bucket=1, generation=generation, position=0, ranges=[(1, 2), (2, 3)])
            )
            await peer.expect(Acked)
        async with reader(live_node, "a") as peer:
            await attach(peer, a, 1)
            assert (await peer.expect(Acked)).ranges == [(1, 3)]


async def test_segment_drains_when_all_buckets_drain(live_node: LiveNode, topic: TopicRecord) -> None:
    await publish(topic, 0, make_batch(1))
    async with key_shared_member(live_node, "a") as a, reader(live_node, "a") as peer:
        operation = await run_sync(
            operation_requests.request_rebucket, name=topic.name, segment_id=0, bucket_count=2, actor=ACTOR
        )
        await run_sync(drive, operation)
        for bucket in range(4):
            assert {segment_id for segment_id, _ in a.owned} == {0}
            await attach(peer, a, bucket)
            end = await peer.wait_for(EndOfSegment)
            assert (end.bucket, end.end_offset) == (bucket, 1)
            generation = a.owned[KeyRange(0, bucket)]
            await peer.send(Ack(segment_id=0, bucket=bucket, generation=generation, position=1))
            await peer.wait_for(Acked)
        while {segment_id for segment_id, _ in a.owned} != {1}:
            a.assignment = await a.peer.expect(Assignment)
        assert sorted(a.owned) == [KeyRange(1, 0), KeyRange(1, 1)]


async def test_individual_acks_require_key_sharing(live_node: LiveNode, topic: TopicRecord) -> None:
    async with socket(live_node, CONTROL, consumer="a") as control:
        await control.expect(Welcome)
        await control.send(Register())
        generation = (await control.expect(Assignment)).segments[0].generation
        async with reader(live_node, "a") as peer:
            await peer.send(Ack(segment_id=0, generation=generation, position=0, ranges=[(0, 1)]))
            assert (await peer.expect(ErrorFrame)).code == "frame_invalid"
