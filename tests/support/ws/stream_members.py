"""Test consumers for the stream subscription `s` of the topic `orders`."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from scalable.services.messages import streams
from scalable.services.topics.lifecycle import TopicRecord
from scalable.wire.frames import Assignment, Attach, Register, Welcome
from tests.support.ws.peers import Peer, run_sync, socket
from tools.sandbox import LiveNode

PRODUCE = "produce/public/default/orders"
CONSUME = "consume/public/default/orders/s"
CONTROL = "controller/public/default/orders/s"


class Member:
    """A registered consumer and its latest assignment."""

    def __init__(self, peer: Peer, assignment: Assignment) -> None:
        self.peer = peer
        self.assignment = assignment

    @property
    def owned(self) -> dict[int, int]:
        """The generations of the segments that it owns."""
        return {segment.segment_id: segment.generation for segment in self.assignment.segments}

    @property
    def releasing(self) -> list[int]:
        return [segment.segment_id for segment in self.assignment.segments if segment.releasing]

    async def next_assignment(self) -> Assignment:
        """Receive an assignment and assert that it is newer."""
        newer = await self.peer.expect(Assignment)
        before = self.assignment
        assert version(newer) > version(before)
        self.assignment = newer
        return newer

    async def until_owned(self, *segment_ids: int) -> None:
        """Wait until the consumer owns exactly these segments and is releasing none."""
        while set(self.owned) != set(segment_ids) or self.releasing:
            await self.next_assignment()


def version(assignment: Assignment) -> tuple[int, int, int]:
    """Return the key by which assignments are ordered."""
    return assignment.term, assignment.generation, assignment.epoch


@asynccontextmanager
async def member(
    node: LiveNode, name: str, *, session_id: str = "", register: Register | None = None
) -> AsyncIterator[Member]:
    """Open a controller session and register a consumer."""
    async with socket(node, CONTROL, consumer=name, session_id=session_id) as peer:
        await peer.expect(Welcome)
        await peer.send(register or Register(exclusive=True))
        yield Member(peer, await peer.expect(Assignment))


@asynccontextmanager
async def reader(node: LiveNode, name: str) -> AsyncIterator[Peer]:
    """Open a consume socket without attaching a segment."""
    async with socket(node, CONSUME, consumer=name) as peer:
        await peer.expect(Welcome)
        yield peer


async def attach(peer: Peer, owner: Member, segment_id: int, *, permits: int = 1_000) -> None:
    """Attach a segment with the generation from its owner's assignment."""
    await peer.send(Attach(segment_id=segment_id, generation=owner.owned[segment_id], permits=permits))


async def publish(topic: TopicRecord, segment_id: int, *batches: bytes) -> None:
    """Append directly from the test process."""
    await run_sync(
        streams.append,
        name=topic.name,
        incarnation=topic.incarnation,
        segment_id=segment_id,
        batches=batches,
        producer=None,
    )


async def assert_no_delivery(peer: Peer, seconds: float = 0.5) -> None:
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(seconds):
            await peer.receive()
