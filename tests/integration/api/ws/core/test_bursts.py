"""What comes faster than it is handled waits its turn: nothing is dropped, and nobody turned out."""

import asyncio

import pytest

from launch.sandbox import LiveNode
from scalable.api.ws.controller import MAX_WAITING_FRAMES
from scalable.api.ws.stream.acks import MAX_WAITING_ACKS
from scalable.services.topics.lifecycle import TopicRecord
from scalable.wire.frames.control import (
    Ack,
    Assignment,
    CheckpointBody,
    Commit,
    Committed,
    ErrorFrame,
    Frame,
    Register,
    Welcome,
)
from tests.support.topology import make_topic
from tests.support.ws.peers import Peer, socket
from tests.support.ws.stream_members import CONTROL, member, reader

MORE = 50
MORE_ACKS = 1_000
"""More than come while the first of them are gathered."""


@pytest.fixture
def topic(live_node: LiveNode) -> TopicRecord:
    """The topic `orders` with one segment."""
    return make_topic("orders", segments=1)


async def send_all(peer: Peer, frames: list[Frame]) -> None:
    for frame in frames:
        await peer.send(frame)


async def test_every_commit_of_a_burst_is_answered_in_its_order(
    live_node: LiveNode, topic: TopicRecord
) -> None:
    asked = range(1, MAX_WAITING_FRAMES + MORE)
    checkpoint = CheckpointBody(incarnation=topic.incarnation, positions={"0": 0})
    async with socket(live_node, CONTROL, consumer="a") as peer:
        await peer.expect(Welcome)
        await peer.send(Register(kind="CHECKPOINT"))
        await peer.expect(Assignment)
        burst: list[Frame] = [Commit(request_id=each, checkpoint=checkpoint, preview=True) for each in asked]
        async with asyncio.TaskGroup() as group:
            group.create_task(send_all(peer, burst))
            answered = [(await peer.expect(Committed)).request_id for _ in asked]
    assert answered == list(asked)


async def test_every_acknowledgement_of_a_burst_is_answered(live_node: LiveNode, topic: TopicRecord) -> None:
    """Segments that are not there stand for those of a wide topic: each is refused for itself."""
    segment_ids = range(1, MAX_WAITING_ACKS + MORE_ACKS)
    async with member(live_node, "a"), reader(live_node, "a") as peer:
        burst: list[Frame] = [Ack(segment_id=each, generation=1, position=1) for each in segment_ids]
        async with asyncio.TaskGroup() as group:
            group.create_task(send_all(peer, burst))
            refused = [(await peer.expect(ErrorFrame)).segment_id for _ in segment_ids]
    assert sorted(each for each in refused if each is not None) == list(segment_ids)
