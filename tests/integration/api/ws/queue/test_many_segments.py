"""A queue consumer with many attached segments."""

import asyncio
import threading

import pytest
from django.db import connection, transaction

from scalable.api.sessions.lifetime import MAX_CONCURRENT_CALLS
from scalable.db import prepared
from scalable.node.executor import WAITING_PER_THREAD
from scalable.wire.frames import (
    Detached,
    ErrorFrame,
    NegativeAck,
    QueueAck,
    QueueAcked,
    QueueAttach,
    QueueBatch,
    QueueDeliveries,
    QueueDetach,
    Renew,
    Renewed,
)
from tests.support.topology import append_everywhere
from tests.support.waiting import wait_until
from tests.support.ws.peers import any_keys, batch, run_sync, wait_until_subscribed
from tests.support.ws.queue_members import (
    QueuePeer,
    ReceivedMessage,
    make_queue,
    publish,
    queue_peer,
    unpack_delivery,
)
from tools.sandbox import LiveNode, ProcessFactory

SEGMENTS = 40
MANY_SEGMENTS = WAITING_PER_THREAD + 100
"""More than the executor of `small_node` can queue."""
NEVER_MS = 3_600_000


@pytest.fixture
def small_node(processes: ProcessFactory) -> LiveNode:
    return processes.node(SCALABLE_EXECUTOR_THREADS="1")


@pytest.mark.nightly
async def test_all_attached_segments_are_delivered(
    live_node: LiveNode,
) -> None:
    topic = await run_sync(make_queue, segments=SEGMENTS)
    first = await run_sync(append_everywhere, topic, "first")
    async with queue_peer(live_node, "a") as a:
        for segment_id in range(SEGMENTS):
            await a.attach(segment_id)
        assert {each.value.decode() for each in await a.take(SEGMENTS)} == first
        second = await run_sync(append_everywhere, topic, "second")
        assert {each.value.decode() for each in await a.take(SEGMENTS)} == second


@pytest.mark.nightly
async def test_disconnect_returns_claims_of_all_segments(small_node: LiveNode) -> None:
    await run_sync(append_everywhere, await run_sync(make_queue, segments=MANY_SEGMENTS), "one")
    async with queue_peer(small_node, "a") as a:
        lost = await take_from_all(a)
    async with queue_peer(small_node, "b") as b:
        again = await take_from_all(b)
    assert {each.value for each in again} == {each.value for each in lost}
    assert {each.deliveries for each in again} == {2}


@pytest.mark.nightly
@pytest.mark.parametrize("permits", [0, 1_000], ids=["never-asked", "found-nothing"])
async def test_idle_segments_do_not_delay_disconnect(processes: ProcessFactory, permits: int) -> None:
    """The idle segments' cursors are locked, so any attempt to return their claims would block."""
    idle = range(1, MAX_CONCURRENT_CALLS + 2)
    topic = await run_sync(make_queue, segments=1 + len(idle))
    # A late notification of the creation would make the node claim from the locked cursors.
    node = processes.node(SCALABLE_WATCH_RESYNC_SECONDS="600")
    wait_until_subscribed(node)
    locked, done = threading.Event(), threading.Event()
    async with queue_peer(node, "b") as b, queue_peer(node, "a") as a:
        for segment_id in idle:
            await a.attach(segment_id, permits=permits, ack_timeout_ms=NEVER_MS)
        await publish(topic, batch(any_keys(1)))
        await a.attach(ack_timeout_ms=NEVER_MS)
        await a.take(1)
        await b.attach(ack_timeout_ms=NEVER_MS)
        holding = asyncio.create_task(run_sync(lock_cursors, list(idle), locked, done))
        try:
            assert await asyncio.to_thread(locked.wait, 30)
            await a.peer.send(QueueDetach(segment_id=1))
            assert await a.wait_for(Detached) == Detached(segment_id=1)
            a.peer.connection.transport.abort()
            assert [each.deliveries for each in await b.take(1)] == [2]
        finally:
            done.set()
            await holding


async def test_frames_span_segments_and_errors_stay_separate(live_node: LiveNode) -> None:
    await run_sync(append_everywhere, await run_sync(make_queue, segments=SEGMENTS), "one")
    async with queue_peer(live_node, "a") as a:
        await a.peer.send(QueueBatch(frames=[QueueAttach(segment_id=n, permits=1) for n in range(SEGMENTS)]))
        taken = sorted(unpack_delivery(await a.peer.expect(QueueDeliveries)))
        assert len(taken) == SEGMENTS
        acks = [(each.segment_id, each.incarnation, [(0, 1)]) for each in taken]
        invalid = [(3, taken[3].incarnation + 1, [(0, 1)]), (99, 0, [(0, 1)])]
        frames = [
            QueueAck(segment_id=n, incarnation=cursor, ranges=ranges) for n, cursor, ranges in invalid + acks
        ]
        await a.peer.send(QueueBatch(frames=[*frames]))
        assert sorted((await a.wait_for(QueueAcked)).acks) == acks
        errors = [await a.wait_for(ErrorFrame) for _ in invalid]
        assert {each.segment_id: each.code for each in errors} == {3: "cursor_reset", 99: "segment_not_found"}


@pytest.mark.nightly
async def test_claims_of_all_segments_are_renewed_and_returned_in_one_commit(live_node: LiveNode) -> None:
    await run_sync(append_everywhere, await run_sync(make_queue, segments=SEGMENTS), "one")
    async with queue_peer(live_node, "a") as a:
        for segment_id in range(SEGMENTS):
            await a.attach(segment_id, permits=1, ack_timeout_ms=NEVER_MS)
        await a.take(SEGMENTS)

        returns = [NegativeAck(segment_id=n, ranges=[(0, 1)], delay_ms=NEVER_MS) for n in range(10)]
        renewals = [Renew(segment_id=n, ranges=[(0, 1)], request_id=n + 1) for n in range(SEGMENTS)]
        await a.peer.send(QueueBatch(frames=[*returns, *renewals]))
        replies = [await a.wait_for(Renewed) for _ in renewals]

        assert {reply.segment_id for reply in replies if reply.complete} == set(range(10, SEGMENTS))
        commits = await run_sync(prepared.execute, "SELECT DISTINCT xmin::text FROM segment_pending")
        assert len(commits) == 1


@pytest.mark.nightly
async def test_renewal_holds_no_cursor_while_it_waits_for_a_busy_one(live_node: LiveNode) -> None:
    def count_attempts() -> int:
        return len(prepared.execute("SELECT cursor_id FROM segment_pending WHERE reported"))

    await run_sync(append_everywhere, await run_sync(make_queue, segments=3), "one")
    locked, done = threading.Event(), threading.Event()
    async with queue_peer(live_node, "a") as a:
        for segment_id in range(3):
            await a.attach(segment_id, permits=1, ack_timeout_ms=NEVER_MS)
        await a.take(3)

        renewals = [Renew(segment_id=n, ranges=[(0, 1)], request_id=n + 1, attempt=True) for n in range(3)]
        holding = asyncio.create_task(run_sync(lock_cursors, [1], locked, done))
        try:
            assert await asyncio.to_thread(locked.wait, 30)
            await a.peer.send(QueueBatch(frames=[*renewals]))
            await run_sync(wait_until, lambda: count_attempts() == 2, "the free cursors to be written")
        finally:
            done.set()
            await holding

        assert [(await a.wait_for(Renewed)).complete for _ in renewals] == [True] * 3


@pytest.mark.nightly
async def test_busy_cursor_is_claimed_after_the_others(live_node: LiveNode) -> None:
    await run_sync(append_everywhere, await run_sync(make_queue, segments=3), "one")
    locked, done = threading.Event(), threading.Event()
    async with queue_peer(live_node, "a") as a:
        holding = asyncio.create_task(run_sync(lock_cursors, [1], locked, done))
        try:
            assert await asyncio.to_thread(locked.wait, 30)
            await a.peer.send(QueueBatch(frames=[QueueAttach(segment_id=n, permits=1) for n in range(3)]))
            assert [each.segment_id for each in await a.take(2)] == [0, 2]
        finally:
            done.set()
            await holding
        assert [each.segment_id for each in await a.take(1)] == [1]


async def take_from_all(peer: QueuePeer) -> list[ReceivedMessage]:
    """Claim one message from every segment with a long lease."""
    for segment_id in range(MANY_SEGMENTS):
        await peer.attach(segment_id, ack_timeout_ms=NEVER_MS)
    return await peer.take(MANY_SEGMENTS)


def lock_cursors(segment_ids: list[int], locked: threading.Event, done: threading.Event) -> None:
    """Lock the cursors of these segments until `done` is set."""
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute(
            "SELECT 1 FROM segment_cursor c JOIN segment_log l USING (log_id)"
            " WHERE l.segment_id = ANY(%s) FOR UPDATE OF c",
            [segment_ids],
        )
        locked.set()
        done.wait(60)
