"""Test consumers for the QUEUE subscription `q` of the topic `orders`."""

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from typing import NamedTuple, TypeVar

from scalable.domain.operations import Outcome
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.services.messages import streams
from scalable.services.operations import requests as operation_requests
from scalable.services.subscriptions import lifecycle as subscriptions
from scalable.services.topics.lifecycle import TopicRecord
from scalable.wire.frames import (
    Frame,
    NegativeAck,
    QueueAck,
    QueueAcked,
    QueueAttach,
    QueueDeliveries,
    Welcome,
)
from scalable.wire.records.batch import decode_batch
from tests.support.topology import ACTOR, drive, make_topic
from tests.support.values import non_null
from tests.support.ws.peers import Peer, any_keys, batch, run_sync, socket
from tools.sandbox import LiveNode

F = TypeVar("F", bound=Frame)
QUEUE = "queue/public/default/orders/q"


class ReceivedMessage(NamedTuple):
    segment_id: int
    offset: int
    deliveries: int
    incarnation: int
    value: bytes


class QueuePeer:
    """A queue consumer that buffers the messages and control frames it receives."""

    def __init__(self, peer: Peer) -> None:
        self.peer = peer
        self.frames: list[Frame] = []
        self._taken: list[ReceivedMessage] = []

    async def attach(
        self, segment_id: int = 0, *, permits: int = 1_000, ack_timeout_ms: int | None = None
    ) -> None:
        attach = QueueAttach(segment_id=segment_id, permits=permits, ack_timeout_ms=ack_timeout_ms)
        await self.peer.send(attach)

    async def take(self, count: int) -> list[ReceivedMessage]:
        """Receive `count` messages, buffering control frames in `frames`."""
        while len(self._taken) < count:
            frame = await self.peer.receive()
            if isinstance(frame, QueueDeliveries):
                self._taken += unpack_delivery(frame)
            elif isinstance(frame, Frame):
                self.frames.append(frame)
        found, self._taken = self._taken[:count], self._taken[count:]
        return found

    async def assert_no_delivery(self, seconds: float = 0.5) -> None:
        """Assert that no message arrives within `seconds`. Control frames are allowed."""
        assert not self._taken
        try:
            async with asyncio.timeout(seconds):
                found = await self.take(1)
        except TimeoutError:
            return
        raise AssertionError(f"unexpected delivery: {found}")

    async def acknowledge(self, *taken: ReceivedMessage) -> None:
        """Acknowledge messages of one segment and wait until that is durable."""
        await self.peer.send(
            QueueAck(
                segment_id=taken[0].segment_id,
                incarnation=taken[0].incarnation,
                ranges=[(each.offset, each.offset + 1) for each in taken],
            )
        )
        left = {each.offset for each in taken}
        while left:
            frame = await self.wait_for(QueueAcked)
            left -= {
                offset for *_, ranges in frame.acks for first, end in ranges for offset in range(first, end)
            }

    async def negative_ack(self, *taken: ReceivedMessage, delay_ms: int = 0, counted: bool = True) -> None:
        """Negatively acknowledge messages of one segment."""
        ranges = [(each.offset, each.offset + 1) for each in taken]
        await self.peer.send(
            NegativeAck(
                segment_id=taken[0].segment_id, ranges=ranges, delay_ms=delay_ms, count_delivery=counted
            )
        )

    async def wait_for(self, kind: type[F]) -> F:
        """Return the next control frame of this type, buffering any messages."""
        while True:
            for frame in self.frames:
                if isinstance(frame, kind):
                    self.frames.remove(frame)
                    return frame
            received = await self.peer.receive()
            if isinstance(received, QueueDeliveries):
                self._taken += unpack_delivery(received)
            elif isinstance(received, Frame):
                self.frames.append(received)


def unpack_delivery(frame: QueueDeliveries) -> list[ReceivedMessage]:
    """Return a frame's messages. Fail if it carries any that the consumer did not claim."""
    messages = []
    for each in frame.deliveries:
        claimed = [(offset, count) for first, end, count, _ in each.ranges for offset in range(first, end)]
        messages += [
            ReceivedMessage(each.segment_id, offset, count, each.incarnation, non_null(record.value))
            for (offset, count), record in zip(claimed, decode_batch(each.batch), strict=True)
        ]
    return messages


def offsets(taken: Iterable[ReceivedMessage]) -> list[int]:
    return [each.offset for each in taken]


@asynccontextmanager
async def queue_peer(node: LiveNode, name: str) -> AsyncIterator[QueuePeer]:
    """Connect a consumer without attaching a segment."""
    async with socket(node, QUEUE, consumer=name) as peer:
        await peer.expect(Welcome)
        yield QueuePeer(peer)


def make_queue(*, segments: int = 1) -> TopicRecord:
    """Create the topic `orders` and its subscription `q`."""
    topic = make_topic("orders", segments=segments)
    subscriptions.create_subscription(name=topic.name, subscription="q", kind=SubscriptionType.QUEUE)
    return topic


async def publish(topic: TopicRecord, *batches: bytes, segment_id: int = 0) -> None:
    """Append directly from the test process."""
    await run_sync(
        streams.append,
        name=topic.name,
        incarnation=topic.incarnation,
        segment_id=segment_id,
        batches=batches,
        producer=None,
    )


def some(count: int, first: int = 0) -> bytes:
    return batch(any_keys(1) * count, first_sequence=first)


def split(topic: TopicRecord, segment_id: int = 0) -> None:
    operation = operation_requests.request_split(name=topic.name, segment_id=segment_id, actor=ACTOR)
    assert drive(operation).outcome is Outcome.SUCCEEDED
