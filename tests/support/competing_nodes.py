"""Two nodes append to the same segments while a worker finishes jobs, trims and splits."""

import asyncio
import itertools
from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field

from scalable.domain.keyspace import key_hash, segment_hash
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.services import retention
from scalable.services.topics.lifecycle import TopicRecord
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from scalable.wire.frames import Publish, Receipt, SendError, Welcome
from scalable.wire.records.batch import Record, decode_batch, encode_batch
from tests.support import plain_http
from tests.support.processes import LiveNode
from tests.support.services.aged_topics import set_retention, split, subscribe
from tests.support.topology import make_topic, read_layout
from tests.support.ws.peers import Peer, run_sync, socket

KEY = "key"
BURST = 5
SPLIT_ROUNDS = (2, 4)
MIN_ROUNDS, MAX_ROUNDS = 6, 100
Position = tuple[int, int]
"""A segment id and an offset."""


@dataclass
class Sender:
    """One producer with a socket on each node. All producers use one key, and so one segment."""

    topic: TopicRecord
    name: str
    peers: Sequence[Peer]
    segment_id: int = 0
    positions: list[Position] = field(default_factory=list)
    jobs: dict[Position, bytes] = field(default_factory=dict)

    async def burst(self, node: int, *, delays_first: bool = False) -> None:
        """Send new messages to a node, and repeat the last one on the other."""
        for number in range(BURST):
            sequence, is_delayed = len(self.positions), delays_first and number == 0
            record = Record(KEY, f"{self.name}-{sequence}".encode(), sequence)
            data = encode_batch([record], published_at_ms=0, deliver_at_ms=10**13 * is_delayed)
            receipt = await self._send(node, data)
            assert not receipt.duplicate
            self.positions.append((receipt.segment_id, receipt.base_offset))
            if not is_delayed:
                self.jobs[self.positions[-1]] = record.value or b""
        assert (await self._send(1 - node, data)).duplicate

    async def _send(self, node: int, data: bytes) -> Receipt:
        while True:
            await self.peers[node].send(Publish(0, self.segment_id, True, data))
            answer = await self.peers[node].receive()
            if isinstance(answer, Receipt):
                return answer
            assert isinstance(answer, SendError)
            assert answer.code == "segment_terminated"
            self.segment_id = await run_sync(find_segment, self.topic)


def find_segment(topic: TopicRecord) -> int:
    point = segment_hash(key_hash(KEY))
    return next(each.segment_id for each in read_layout(topic).active if each.hash_range.contains(point))


def work(topic: TopicRecord, finished: dict[Position, bytes], *, splits: bool = False) -> None:
    """Finish the due jobs, and free their space."""
    if splits:
        split(topic, find_segment(topic))
    storage = get_storage()
    for key in storage.keys(incarnation=topic.incarnation):
        limits = {"max_messages": 1_000, "max_bytes": 10**6, "lease_seconds": 3_600}
        for claimed in storage.claim(key, subscription="jobs", consumer="c", session="s", **limits).batches:
            offset, (record,) = claimed.base_offset, decode_batch(claimed.payload)
            assert (key.segment_id, offset) not in finished
            finished[key.segment_id, offset] = record.value or b""
            storage.acknowledge_ranges(
                key, subscription="jobs", generation=None, ranges=[(offset, offset + 1)]
            )
    retention.trim_topic(incarnation=topic.incarnation)


def has_stored_and_refused(node: LiveNode) -> bool:
    lines = plain_http.get(f"{node.url}/metrics", headers=node.headers, timeout=60).text.splitlines()
    counts = [
        line.split()[-1] for line in lines if line.startswith("scalable_append_optimistic_groups_total")
    ]
    return len(counts) == 2 and all(map(float, counts))


async def compete(nodes: Sequence[LiveNode]) -> None:
    """Assert that each message is stored once, in order and at an offset of its own."""
    topic = await run_sync(make_topic, "contended", segments=1)
    await run_sync(set_retention, topic, 0)
    await run_sync(subscribe, topic, "jobs", kind=SubscriptionType.QUEUE)
    finished: dict[Position, bytes] = {}
    async with AsyncExitStack() as stack:
        senders = []
        for name in "ab":
            sockets = [socket(node, f"produce/{topic.name.path}", producer=name) for node in nodes]
            senders.append(Sender(topic, name, [await stack.enter_async_context(each) for each in sockets]))
            for peer in senders[-1].peers:
                await peer.expect(Welcome)
        for number in itertools.count():
            # Alone, a node comes to trust its memory. The other's batches are then trimmed before it returns.
            for node in (0, 1):
                await senders[node].burst(node, delays_first=number % 2 == node)
                await run_sync(work, topic, finished)
            await asyncio.gather(
                senders[0].burst(number % 2),
                senders[1].burst(1 - number % 2),
                run_sync(work, topic, finished, splits=number in SPLIT_ROUNDS),
            )
            if number + 1 >= MIN_ROUNDS and all(map(has_stored_and_refused, nodes)):
                break
            assert number < MAX_ROUNDS, "The nodes did not append optimistically."
    await run_sync(work, topic, finished)
    await run_sync(verify, topic, senders, finished)


def verify(topic: TopicRecord, senders: Sequence[Sender], finished: dict[Position, bytes]) -> None:
    assert finished == senders[0].jobs | senders[1].jobs
    assert all(sender.positions == sorted(sender.positions) for sender in senders)
    positions = sorted(senders[0].positions + senders[1].positions)
    segment_ids = {segment_id for segment_id, _ in positions}
    assert len(segment_ids) == len(SPLIT_ROUNDS) + 1
    for segment_id in segment_ids:
        key, storage = SegmentKey(topic.incarnation, segment_id), get_storage()
        offsets = [offset for each, offset in positions if each == segment_id]
        assert offsets == list(range(storage.stats(key).end_offset))
        remaining = [offset for offset in offsets if storage.find_batch(key, offset=offset)]
        assert remaining == [offset for offset in offsets if (segment_id, offset) not in finished]
