"""A delivery that waits too long in the send queue is discarded and redelivered."""

import asyncio
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack
from typing import Any

import pytest

from scalable.api.sessions.queue import dispatcher, reader
from scalable.api.ws.core import send_queue
from scalable.node.runtime import node
from scalable.services.replication import progress
from scalable.services.subscriptions.lifecycle import set_replicated
from scalable.storage.types import ClaimResult
from scalable.utils.budget import Budget
from scalable.wire.frames import QueueAttach, Renew, decode_queue_delivery
from tests.support.ws.communicator import Message
from tests.support.ws.peers import any_keys, batch, run_sync
from tests.support.ws.queue_members import (
    QUEUE,
    QueuePeer,
    ReceivedMessage,
    make_queue,
    offsets,
    publish,
    queue_peer,
    unpack_delivery,
)
from tests.support.ws.stalled_peer import StalledPeer
from tools.sandbox import LiveNode

LEASE_MS = 1_000
LONG_MS = 3_600_000
MESSAGES = 5


@pytest.fixture
async def member(transactional_db: None, redis_url: str) -> AsyncIterator[StalledPeer]:
    """A consumer connected to an in-process node."""
    peer = StalledPeer(QUEUE)
    yield peer
    peer.flowing.set()
    await peer.leave()
    await node.stop()


def record_claims(monkeypatch: pytest.MonkeyPatch) -> asyncio.Queue[ClaimResult]:
    """Record the result of every claim in this process, including empty ones."""
    claim = reader.claim
    claims: asyncio.Queue[ClaimResult] = asyncio.Queue()

    async def recording_claim(*turns: Any, **options: Any) -> Mapping[int, ClaimResult]:
        result = await claim(*turns, **options)
        claims.put_nowait(result[0])
        return result

    monkeypatch.setattr(dispatcher, "claim", recording_claim)
    return claims


def taken(sent: list[Message]) -> list[ReceivedMessage]:
    """Return the messages delivered to a client."""
    frames = (message.get("bytes") for message in sent)
    return [each for data in frames if data for each in unpack_delivery(decode_queue_delivery(data))]


async def test_expired_delivery_is_not_sent(
    live_node: LiveNode, member: StalledPeer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The send queue is blocked until another consumer has acknowledged all the messages."""
    claims, topic = record_claims(monkeypatch), await run_sync(make_queue)
    await publish(topic, batch(any_keys(3)))
    await stall(member)
    await member.say(QueueAttach(segment_id=0, permits=3, ack_timeout_ms=LEASE_MS))
    assert (await asyncio.wait_for(claims.get(), 20)).batches
    async with queue_peer(live_node, "b") as other:
        await other.attach(permits=3, ack_timeout_ms=LONG_MS)
        first = await other.take(3)
        await other.acknowledge(*first)
        await publish(topic, batch(any_keys(3), first_sequence=3))
        member.flowing.set()
        await member.until(lambda sent: len(taken(sent)) >= 3)  # Uses the refunded permits.
    assert [(each.offset, each.deliveries) for each in first] == [(0, 2), (1, 2), (2, 2)]
    assert offsets(taken(member.sent)) == [3, 4, 5]


@pytest.mark.parametrize("times", [1, 3])
async def test_late_delivery_is_retried_without_counting(
    member: StalledPeer, monkeypatch: pytest.MonkeyPatch, times: int
) -> None:
    lags_seconds = [LONG_MS / 1_000] * times
    monkeypatch.setattr(
        send_queue, "monotonic", lambda: time.monotonic() + (lags_seconds.pop() if lags_seconds else 0.0)
    )
    await publish(await run_sync(make_queue), batch(any_keys(3)))
    member.flowing.set()
    await member.open(consumer="a")
    await member.say(QueueAttach(segment_id=0, permits=3, ack_timeout_ms=LONG_MS))
    await member.until(lambda sent: bool(taken(sent)))
    assert [(each.offset, each.deliveries) for each in taken(member.sent)] == [(0, 1), (1, 1), (2, 1)]
    assert not lags_seconds


async def test_claims_beyond_the_filters_budget_are_delivered_later_without_counting(
    member: StalledPeer, monkeypatch: pytest.MonkeyPatch
) -> None:
    (spent := Budget(batches=1)).charge(batch(any_keys(1)))
    monkeypatch.setattr(progress, "Budget", lambda: spent)
    topic = await run_sync(make_queue)
    await run_sync(set_replicated, name=topic.name, subscription=QUEUE.rpartition("/")[2], replicated=True)
    await publish(topic, *(batch(any_keys(1), first_sequence=number) for number in range(3)))
    member.flowing.set()
    await member.open(consumer="a")
    await member.say(QueueAttach(segment_id=0, permits=3, ack_timeout_ms=LONG_MS))
    await member.until(lambda sent: len(taken(sent)) == 3)
    frames = [[(each.offset, each.deliveries) for each in taken([frame])] for frame in member.sent]
    assert sorted(filter(None, frames)) == [[(0, 1)], [(1, 1)], [(2, 1)]]


async def stall(member: StalledPeer) -> None:
    """Open the socket and block its send queue with a renewal response."""
    member.flowing.set()
    await member.open(consumer="a")
    await member.until(lambda sent: len(sent) > 1)
    member.flowing.clear()
    await member.say(Renew(segment_id=0, request_id=1, ranges=[(0, 1)]))


async def kept(live_node: LiveNode, member: StalledPeer) -> list[tuple[int, int]]:
    """Assert that only `member` receives the messages. Return their offsets and delivery counts."""
    member.flowing.set()
    await member.until(lambda sent: len(taken(sent)) >= 3)
    async with queue_peer(live_node, "b") as other:
        await other.attach(ack_timeout_ms=LONG_MS)
        await other.assert_no_delivery()
    return [(each.offset, each.deliveries) for each in taken(member.sent)]


@pytest.mark.nightly
async def test_idle_consumer_reclaims_late_delivery(
    live_node: LiveNode, member: StalledPeer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The delivery spends more than half of its lease in the send queue."""
    waited_seconds, claims, topic = 0.0, record_claims(monkeypatch), await run_sync(make_queue)
    for module in (send_queue, reader):
        monkeypatch.setattr(module, "monotonic", lambda: time.monotonic() + waited_seconds)
    await publish(topic, batch(any_keys(3)))
    await stall(member)
    await member.say(QueueAttach(segment_id=0, permits=100, ack_timeout_ms=LONG_MS))
    assert (await asyncio.wait_for(claims.get(), 20)).batches
    assert not (await asyncio.wait_for(claims.get(), 20)).batches
    waited_seconds = 0.6 * LONG_MS / 1_000
    assert await kept(live_node, member) == [(0, 1), (1, 1), (2, 1)]


@pytest.mark.slow
async def test_expired_delivery_does_not_return_newer_claim(
    live_node: LiveNode, member: StalledPeer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The consumer claims the messages again while their first delivery is still queued."""
    claims, topic = record_claims(monkeypatch), await run_sync(make_queue)
    await publish(topic, batch(any_keys(3)))
    await stall(member)
    await member.say(QueueAttach(segment_id=0, permits=100, ack_timeout_ms=4 * LEASE_MS))
    for _ in range(2):
        while not (await asyncio.wait_for(claims.get(), 20)).batches:
            pass
    assert await kept(live_node, member) == [(0, 2), (1, 2), (2, 2)]


async def test_waiting_for_messages_does_not_use_up_lease(
    member: StalledPeer, monkeypatch: pytest.MonkeyPatch
) -> None:
    waited_seconds, claims, topic = 0.0, record_claims(monkeypatch), await run_sync(make_queue)
    for module in (send_queue, reader):
        monkeypatch.setattr(module, "monotonic", lambda: time.monotonic() + waited_seconds)
    member.flowing.set()
    await member.open(consumer="a")
    await member.say(QueueAttach(segment_id=0, permits=3, ack_timeout_ms=LONG_MS))
    assert not (await asyncio.wait_for(claims.get(), 20)).batches
    waited_seconds = LONG_MS / 1_000
    await publish(topic, batch(any_keys(3)))
    await member.until(lambda sent: bool(taken(sent)))
    found = [claims.get_nowait() for _ in range(claims.qsize())]
    assert len([each for each in found if each.batches]) == 1


@pytest.mark.nightly
async def test_many_consumers_with_short_leases_receive_everything(live_node: LiveNode) -> None:
    topic, got = await run_sync(make_queue), set[int]()
    complete = asyncio.Event()

    async def receive(peer: QueuePeer) -> None:
        while True:
            (one,) = await peer.take(1)
            got.add(one.offset)
            await peer.acknowledge(one)
            if len(got) == MESSAGES:
                complete.set()

    async with AsyncExitStack() as stack, asyncio.timeout(60):
        peers = [await stack.enter_async_context(queue_peer(live_node, f"c{each}")) for each in range(20)]
        for peer in peers:
            await peer.attach(permits=MESSAGES, ack_timeout_ms=100)
        receiving = [asyncio.create_task(receive(peer)) for peer in peers]
        await publish(topic, batch(any_keys(MESSAGES)))
        await complete.wait()
        for task in receiving:
            task.cancel()
        await asyncio.gather(*receiving, return_exceptions=True)
