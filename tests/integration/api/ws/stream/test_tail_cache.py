"""Stream reads that mix cached batches with changes that the node did not make."""

from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from scalable.wire.frames import Delivery, Flow, Publish, Receipt, Welcome
from tests.support import plain_http
from tests.support.storage import append_batches
from tests.support.topology import make_topic
from tests.support.ws.peers import batch, run_sync, socket
from tests.support.ws.stream_members import PRODUCE, attach, member, reader
from tools.sandbox import LiveNode, ProcessFactory

CACHE_BYTES = 2_000


def metric(node: LiveNode, name: str) -> float:
    lines = plain_http.get(f"{node.url}/metrics", headers=node.headers, timeout=60).text.splitlines()
    return next(float(line.split()[1]) for line in lines if line.startswith(f"scalable_tail_cache_{name} "))


async def test_reader_misses_nothing_around_the_cache(processes: ProcessFactory) -> None:
    node = processes.node(SCALABLE_WATCH_RESYNC_SECONDS="600", SCALABLE_TAIL_CACHE_BYTES=str(CACHE_BYTES))
    topic = await run_sync(make_topic, "orders", segments=1)
    key = SegmentKey(topic.incarnation, 0)
    async with (
        member(node, "a") as a,
        reader(node, "a") as peer,
        socket(node, PRODUCE, producer="p") as producer,
    ):
        await producer.expect(Welcome)

        async def produce(*offsets: int) -> None:
            for offset in offsets:
                await producer.send(Publish(offset, 0, False, batch(["k"], first_sequence=offset)))
                await producer.expect(Receipt)

        async def expect(*offsets: int) -> None:
            await peer.send(Flow(segment_id=0, permits=len(offsets)))
            assert tuple([(await peer.expect(Delivery)).base_offset for _ in offsets]) == offsets

        await attach(peer, a, 0, permits=0)
        for offset in range(5):
            await produce(offset)
            await expect(offset)
        assert await run_sync(metric, node, "hits_total") > 0

        # Storage sends no notification, like a node that cannot reach Redis.
        await run_sync(append_batches, get_storage(), key, [batch(["k"])], producer=None)
        await produce(6)
        await expect(5, 6)

        await produce(*range(7, 20))
        assert 0 < await run_sync(metric, node, "bytes") <= CACHE_BYTES
        await expect(*range(7, 20))
