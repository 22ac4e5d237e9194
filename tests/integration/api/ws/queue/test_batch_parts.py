"""A job does not cost as much as the batch that it was sent in."""

import pytest

from scalable.api.sessions.queue.reader import PAGE_BYTES
from scalable.api.sessions.queue.recent import MAX_BATCHES, RecentBatches
from scalable.db.prepared import execute
from scalable.wire.frames import QueueDeliveries, QueueFlow, Renew, Renewed
from scalable.wire.records.slices import DecodedBatch
from tests.support.ws.peers import any_keys, batch, run_sync
from tests.support.ws.queue_members import QueuePeer, make_queue, publish, queue_peer, some, unpack_delivery
from tools.sandbox import LiveNode

LONG_MS = 3_600_000


async def wait_until_returned(consumer: QueuePeer) -> None:
    """A negative acknowledgement has no response, but it is stored before a later renewal."""
    await consumer.peer.send(Renew(segment_id=0, request_id=1, ranges=[(0, 1)]))
    await consumer.wait_for(Renewed)


@pytest.mark.nightly
async def test_later_jobs_and_retries_do_not_read_their_batch_again(live_node: LiveNode) -> None:
    topic = await run_sync(make_queue)
    await publish(topic, some(5))
    async with queue_peer(live_node, "a") as a, queue_peer(live_node, "b") as b:
        await a.attach(permits=2, ack_timeout_ms=LONG_MS)
        _, failed = await a.take(2)
        await run_sync(  # Reading the payload now raises an error.
            execute,
            "UPDATE segment_batch b SET payload = NULL, payload_table = 0, payload_id = -1, "
            "payload_bytes = 1 FROM segment_log l WHERE l.log_id = b.log_id AND incarnation = %s",
            [topic.incarnation],
        )
        await a.negative_ack(failed)
        await wait_until_returned(a)
        await b.attach(permits=2, ack_timeout_ms=LONG_MS)
        assert [(each.value[-2:], each.deliveries) for each in await b.take(2)] == [(b":1", 2), (b":2", 1)]


@pytest.mark.nightly
async def test_retries_from_cached_batches_fill_at_most_a_page(live_node: LiveNode) -> None:
    topic, value = await run_sync(make_queue), bytes(PAGE_BYTES // 4)
    await publish(topic, batch(any_keys(12), value=value))
    async with queue_peer(live_node, "a") as a:
        await a.attach(permits=11, ack_timeout_ms=LONG_MS)
        taken = await a.take(11)
        await a.negative_ack(*taken[1::2])
        await wait_until_returned(a)
        await a.peer.send(QueueFlow(segment_id=0, permits=5))
        frame = await a.peer.receive()
        assert isinstance(frame, QueueDeliveries)
        assert [each.offset for each in unpack_delivery(frame)] == [1, 3, 5]


def test_recent_batches_are_bounded_and_keep_no_batch_alive() -> None:
    recent, decoded = RecentBatches(), DecodedBatch(some(2))
    for offset in range(MAX_BATCHES + 1):
        recent.add(0, offset, decoded)
    assert (len(recent.find({0})), recent.find({1})) == (MAX_BATCHES, {})
    del decoded
    assert not recent.find({0})
