"""Boundary tests for every request and frame that carries an offset.

Offsets past the end are rejected. Trimmed offsets are skipped, or rejected if they identify specific
messages.
"""

import asyncio
from collections.abc import Awaitable, Callable

import httpx
import pytest

from scalable.domain.operations import OperationKind
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.services import retention
from scalable.services.topics import lifecycle as topics
from scalable.services.topics.lifecycle import TopicRecord
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from scalable.wire.frames import (
    Ack,
    Acked,
    Assignment,
    Attach,
    CheckpointBody,
    Commit,
    Committed,
    Delivery,
    Detached,
    EndOfSegment,
    ErrorFrame,
    Frame,
    Leave,
    NegativeAck,
    QueueAck,
    Register,
    Released,
    Renew,
    Renewed,
    Restore,
    SegmentEnded,
    Welcome,
)
from tests.support.services.aged_topics import acknowledge, subscribe
from tests.support.storage import get_cursor_incarnation
from tests.support.topology import append, drive, make_topic, request, topic_name
from tests.support.ws.peers import Peer, rest, run_sync, socket
from tests.support.ws.stream_members import CONSUME, CONTROL
from tools.sandbox import LiveNode

START, END = 4, 10
BELOW, PAST_END, FAR = START - 2, END + 1, 2**63 - 1
GROUP, GROUP_MESSAGES = f"{CONTROL[:-1]}g", f"{CONSUME[:-1]}g"
QUEUE = f"{CONSUME[:-1]}q".replace("consume", "queue")
CHECKPOINT = Register(kind="CHECKPOINT")
Action = Callable[[LiveNode, int], Awaitable[str]]


@pytest.fixture
def topic(live_node: LiveNode) -> TopicRecord:
    """Segment 0 is sealed and holds [START, END). Only subscription `g` is positioned before START."""
    created = make_topic("orders", segments=1)
    subscribe(created)
    subscribe(created, "g", kind=SubscriptionType.CHECKPOINT, holds_pruning=False)
    subscribe(created, "q", kind=SubscriptionType.QUEUE)
    for number in range(END):
        append(created, 0, str(number))
    for cursor in ("s", "q"):
        acknowledge(created, START, cursor=cursor)
    retention.trim_topic(incarnation=created.incarnation)
    drive(request(OperationKind.SPLIT, created))
    assert get_storage().stats(SegmentKey(created.incarnation, 0)).start_offset == START
    return created


def incarnation() -> int:
    return topics.get_topic(name=topic_name("orders")).incarnation


def queue_incarnation() -> int:
    """The incarnation of the queue's cursor on segment 0."""
    return get_cursor_incarnation(get_storage(), SegmentKey(incarnation(), 0), "q")


async def checkpoint_at(position: int) -> CheckpointBody:
    return CheckpointBody(incarnation=await run_sync(incarnation), positions={"0": position})


async def register(peer: Peer, frame: Register) -> Assignment:
    """Register a consumer and return its assignment."""
    await peer.expect(Welcome)
    await peer.send(frame)
    return await peer.wait_for(Assignment)


async def register_for_generation(peer: Peer, frame: Register) -> int:
    """Register a consumer and return its generation for segment 0."""
    (owned,) = (await register(peer, frame)).segments
    assert owned.segment_id == 0
    return owned.generation


async def exchange(peer: Peer, *frames: Frame) -> Frame | Delivery:
    """Send frames and return the first reply."""
    for frame in frames:
        await peer.send(frame)
    reply = await peer.receive()
    assert isinstance(reply, Frame | Delivery)
    return reply


def describe(reply: Frame | Delivery) -> str:
    """Summarize a reply for comparison with `TABLE`."""
    match reply:
        case ErrorFrame():
            return reply.code
        case Committed():
            return f"held at {reply.checkpoint.positions['0']}, skipped {reply.skipped}"
        case Acked():
            return f"acknowledged to {reply.position}"
        case Delivery():
            return f"delivered from {reply.first_offset}"
        case EndOfSegment():
            return f"results at {reply.end_offset}"
        case Renewed():
            return f"renewed, complete: {reply.complete}"
        case Assignment():
            return f"owns {[(each.segment_id, each.position) for each in reply.segments]}"
    return type(reply).__name__


async def attach(node: LiveNode, position: int) -> str:
    """Attach a checkpoint consumer at the position."""
    async with (
        socket(node, GROUP, consumer="a") as session,
        socket(node, GROUP_MESSAGES, consumer="a") as peer,
    ):
        generation = await register_for_generation(session, CHECKPOINT)
        await peer.expect(Welcome)
        reply = await exchange(
            peer, Attach(segment_id=0, generation=generation, permits=100, position=position)
        )
        if isinstance(reply, ErrorFrame):
            assert (reply.segment_id, reply.generation) == (0, generation)
            assert await peer.expect(Detached) == Detached(segment_id=0, generation=generation)
        return describe(reply)


async def ack(node: LiveNode, position: int) -> str:
    """Acknowledge cumulatively up to the position."""
    async with socket(node, CONTROL, consumer="a") as session, socket(node, CONSUME, consumer="a") as peer:
        generation = await register_for_generation(session, Register())
        await peer.expect(Welcome)
        return describe(await exchange(peer, Ack(segment_id=0, generation=generation, position=position)))


async def released(node: LiveNode, position: int) -> str:
    """Release a segment at the position, and report where the next owner starts."""
    async with socket(node, GROUP, consumer="a") as peer:
        generation = await register_for_generation(peer, CHECKPOINT)
        preview = Commit(request_id=1, checkpoint=await checkpoint_at(START), preview=True)
        reply = await exchange(
            peer, Released(segment_id=0, generation=generation, position=position), preview, Leave()
        )
        if isinstance(reply, ErrorFrame):
            assert (reply.segment_id, reply.request_id) == (0, None)
        await peer.close_code()
    async with socket(node, GROUP, consumer="b") as peer:
        next_owner = describe(await register(peer, CHECKPOINT))
        await peer.send(Leave())
        await peer.close_code()
    return f"{reply.code}, {next_owner}" if isinstance(reply, ErrorFrame) else next_owner


async def segment_ended(node: LiveNode, position: int) -> str:
    """Report that the segment results at the position."""
    async with socket(node, GROUP, consumer="a") as peer:
        generation = await register_for_generation(peer, CHECKPOINT)
        return describe(
            await exchange(peer, SegmentEnded(segment_id=0, generation=generation, position=position))
        )


async def commit(node: LiveNode, position: int) -> str:
    """Commit a checkpoint at the position."""
    async with socket(node, GROUP, consumer="a") as peer:
        await register(peer, CHECKPOINT)
        return describe(await exchange(peer, Commit(request_id=1, checkpoint=await checkpoint_at(position))))


async def restore(node: LiveNode, position: int) -> str:
    """Restore a checkpoint at the position."""
    async with socket(node, GROUP, consumer="a") as peer:
        await register(peer, CHECKPOINT)
        await peer.send(Restore(request_id=1, checkpoint=await checkpoint_at(position)))
        while isinstance(reply := await peer.receive(), Assignment):  # An assignment may precede the reply.
            pass
        assert isinstance(reply, Frame)
        return describe(reply)


async def register_group(node: LiveNode, position: int) -> str:
    """Register the first member of a group with a checkpoint at the position."""
    async with socket(node, GROUP, consumer="a") as peer:
        await peer.expect(Welcome)
        frame = Register(kind="CHECKPOINT", checkpoint=await checkpoint_at(position))
        return describe(await exchange(peer, frame))


async def register_stream(node: LiveNode, position: int) -> str:
    """Create a stream subscription at the position by registering."""
    async with socket(node, f"{CONTROL}-{position}", consumer="a") as peer:
        await peer.expect(Welcome)
        return describe(await exchange(peer, Register(checkpoint=await checkpoint_at(position))))


async def queue_ack(node: LiveNode, position: int) -> str:
    """Acknowledge the queue message just before the position."""
    async with socket(node, QUEUE, consumer="a") as peer:
        await peer.expect(Welcome)
        cursor_incarnation = await run_sync(queue_incarnation)
        frame = QueueAck(segment_id=0, incarnation=cursor_incarnation, ranges=[(position - 1, position)])
        return describe(await exchange(peer, frame))


async def renew(node: LiveNode, position: int) -> str:
    """Negatively acknowledge and renew an unclaimed message. Neither is an error."""
    ranges = [(position - 1, position)]
    async with socket(node, QUEUE, consumer="a") as peer:
        await peer.expect(Welcome)
        nack = NegativeAck(segment_id=0, ranges=ranges)
        return describe(await exchange(peer, nack, Renew(segment_id=0, ranges=ranges, request_id=1)))


async def seek(node: LiveNode, position: int) -> str:
    path = "public/default/orders/subscriptions/s/seek"
    return await call_rest(node, "POST", path, position)


async def create(node: LiveNode, position: int) -> str:
    path = f"public/default/orders/subscriptions/new-{position}"
    return await call_rest(node, "PUT", path, position)


async def call_rest(node: LiveNode, method: str, path: str, position: int) -> str:
    """Send the position over REST and return the error code, or "done"."""
    try:
        await asyncio.to_thread(rest, node, method, path, json={"positions": {"0": position}})
    except httpx.HTTPStatusError as rejected:
        return str(rejected.response.json()["code"])
    return "done"


SKIPPED = f"held at {START}, skipped [(0, [0])]"
HELD_AT_START, HELD_AT_END = f"held at {START}, skipped []", f"held at {END}, skipped []"
TABLE: dict[Action, tuple[str, str, str, str]] = {
    attach: (
        "position_invalid",
        f"delivered from {START}",
        f"delivered from {START}",
        f"results at {END}",
    ),
    ack: (
        "position_invalid",
        f"acknowledged to {START}",
        f"acknowledged to {START}",
        f"acknowledged to {END}",
    ),
    released: (
        "position_invalid, owns [(0, 0)]",
        f"owns [(0, {BELOW})]",
        f"owns [(0, {START})]",
        f"owns [(0, {END})]",
    ),
    segment_ended: ("position_invalid", "position_invalid", "position_invalid", "owns [(1, 0), (2, 0)]"),
    commit: ("invalid_parameter", SKIPPED, HELD_AT_START, HELD_AT_END),
    restore: ("invalid_parameter", SKIPPED, HELD_AT_START, HELD_AT_END),
    register_group: ("invalid_parameter", SKIPPED, HELD_AT_START, HELD_AT_END),
    register_stream: (
        "position_invalid",
        "position_invalid",
        f"owns [(0, {START})]",
        "owns [(1, 0), (2, 0)]",
    ),
    queue_ack: ("position_invalid", "QueueAcked", "QueueAcked", "QueueAcked"),
    renew: ("renewed, complete: False",) * 4,
    seek: ("position_invalid", "position_invalid", "done", "done"),
    create: ("position_invalid", "position_invalid", "done", "done"),
}
"""Expected results for a position past the end, before the start, at the start and at the end."""


@pytest.mark.nightly
@pytest.mark.sweep
@pytest.mark.usefixtures("topic")
@pytest.mark.parametrize("endpoint", TABLE, ids=lambda endpoint: endpoint.__name__)
async def test_position_boundaries(live_node: LiveNode, endpoint: Action) -> None:
    past_end, *others = TABLE[endpoint]
    expected = [past_end, past_end, *others]
    reply = [await endpoint(live_node, position) for position in (PAST_END, FAR, BELOW, START, END)]
    assert reply == expected
