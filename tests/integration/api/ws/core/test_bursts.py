"""A burst of frames causes backpressure, not dropped frames or a disconnect."""

import asyncio

import pytest

from scalable.api.sessions.controller import MAX_WAITING_FRAMES
from scalable.api.sessions.stream.acks import MAX_WAITING_ACKS
from scalable.services.topics.lifecycle import TopicRecord
from scalable.wire.frames import (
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
from tools.sandbox import LiveNode

pytestmark = pytest.mark.slow

MORE = 50
MORE_ACKS = 1_000
"""More than can arrive within one batching delay."""


@pytest.fixture
def topic(live_node: LiveNode) -> TopicRecord:
    return make_topic("orders", segments=1)


async def send_all(peer: Peer, frames: list[Frame]) -> None:
    for frame in frames:
        await peer.send(frame)


@pytest.mark.nightly
async def test_commit_burst_is_confirmed_in_order(live_node: LiveNode, topic: TopicRecord) -> None:
    request_ids = range(1, MAX_WAITING_FRAMES + MORE)
    checkpoint = CheckpointBody(incarnation=topic.incarnation, positions={"0": 0})
    async with socket(live_node, CONTROL, consumer="a") as peer:
        await peer.expect(Welcome)
        await peer.send(Register(kind="CHECKPOINT"))
        await peer.expect(Assignment)
        burst: list[Frame] = [
            Commit(request_id=each, checkpoint=checkpoint, preview=True) for each in request_ids
        ]
        async with asyncio.TaskGroup() as group:
            group.create_task(send_all(peer, burst))
            confirmed = [(await peer.expect(Committed)).request_id for _ in request_ids]
    assert confirmed == list(request_ids)


async def test_every_ack_in_burst_gets_response(live_node: LiveNode, topic: TopicRecord) -> None:
    """Unknown segments stand in for a wide topic. Each is rejected separately."""
    segment_ids = range(1, MAX_WAITING_ACKS + MORE_ACKS)
    async with member(live_node, "a"), reader(live_node, "a") as peer:
        burst: list[Frame] = [Ack(segment_id=each, generation=1, position=1) for each in segment_ids]
        async with asyncio.TaskGroup() as group:
            group.create_task(send_all(peer, burst))
            rejected = [(await peer.expect(ErrorFrame)).segment_id for _ in segment_ids]
    assert sorted(each for each in rejected if each is not None) == list(segment_ids)
