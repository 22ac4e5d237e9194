"""A seek immediately notifies queue consumers on every node."""

import pytest

from scalable.wire.frames import SegmentDone, SegmentReopened
from tests.support.ws.peers import rest, run_sync
from tests.support.ws.queue_members import make_queue, offsets, publish, queue_peer, some, split
from tools.sandbox import ProcessFactory

SUBSCRIPTION = "public/default/orders/subscriptions/q"


@pytest.mark.nightly
async def test_seek_notifies_other_nodes(processes: ProcessFactory) -> None:
    quiet = {"SCALABLE_WATCH_RESYNC_SECONDS": "600"}
    near, far = processes.node(**quiet), processes.node(**quiet)
    topic = await run_sync(make_queue)
    await publish(topic, some(3))
    async with queue_peer(near, "a") as consumer:
        await consumer.attach()
        await consumer.acknowledge(*await consumer.take(3))
        await consumer.assert_no_delivery(0.3)
        rest(far, "POST", f"{SUBSCRIPTION}/seek?timestamp=0")
        again = await consumer.take(3)
        assert offsets(again) == [0, 1, 2]


async def test_seek_drains_and_reopens_sealed_segment(
    processes: ProcessFactory,
) -> None:
    node = processes.node(SCALABLE_WATCH_RESYNC_SECONDS="600")
    topic = await run_sync(make_queue)
    await publish(topic, some(3))
    await run_sync(split, topic)
    async with queue_peer(node, "a") as consumer:
        await consumer.attach()
        await consumer.take(3)  # Left unacknowledged.
        await consumer.assert_no_delivery(0.3)
        rest(node, "POST", f"{SUBSCRIPTION}/skip-all")
        assert await consumer.wait_for(SegmentDone) == SegmentDone(segment_id=0)
        rest(node, "POST", f"{SUBSCRIPTION}/seek?timestamp=0")
        assert await consumer.wait_for(SegmentReopened) == SegmentReopened(segment_id=0)
        await consumer.attach()
        assert offsets(await consumer.take(3)) == [0, 1, 2]
