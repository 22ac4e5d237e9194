"""Boundary tests for the timestamps and durations that clients send."""

import asyncio
from datetime import UTC, datetime
from typing import Any, get_args

import msgspec
import pytest

from scalable.client.consumer.base import registration
from scalable.domain.errors import FrameInvalid, InvalidParameter
from scalable.wire import frames
from scalable.wire.frames import (
    Assignment,
    ErrorFrame,
    Frame,
    Publish,
    Receipt,
    Welcome,
    decode,
    decoder,
)
from scalable.wire.frames.queue import MAX_ACK_TIMEOUT_MS, MAX_DELAY_MS, MIN_ACK_TIMEOUT_MS
from scalable.wire.load import MAX_TIME_MS
from scalable.wire.records.batch import Record, encode_batch
from tests.support.topology import make_topic
from tests.support.ws.peers import raw_socket, rest, run_sync, socket
from tests.support.ws.queue_members import make_queue, queue_peer
from tests.support.ws.stream_members import CONTROL, PRODUCE
from tools.sandbox import LiveNode

QUEUE_PATH = "public/default/orders/subscriptions/q"
LIMITS = {
    "register start_time_ms": (0, MAX_TIME_MS),
    "attach ack_timeout_ms": (MIN_ACK_TIMEOUT_MS, MAX_ACK_TIMEOUT_MS),
    "progress timeout_ms": (0, MAX_TIME_MS),
    "progress clock_ms": (0, MAX_TIME_MS),
    "negative_ack delay_ms": (0, MAX_DELAY_MS),
}
OTHERS: dict[str, dict[str, Any]] = {
    "register": {},
    "progress": {"timeout_ms": 0},
    "attach": {"segment_id": 0, "permits": 1},
    "negative_ack": {"segment_id": 0, "ranges": [(0, 1)]},
}
BEYOND = (-(2**63), -1, MAX_TIME_MS + 1, 2**53, 2**62, 2**63 - 1, 2**63)
UNIONS = [getattr(frames, name) for name in frames.__all__ if name.endswith("ClientFrame")]


def times() -> dict[str, Any]:
    """Map each time field of a client frame to the frame union that contains it."""
    return {
        f"{kind.__struct_config__.tag} {field.name}": union
        for union in UNIONS
        for kind in get_args(union)
        for field in msgspec.structs.fields(kind)
        if field.name.endswith(("_ms", "_seconds"))
    }


def read(name: str, value: int) -> Frame:
    """Decode a frame with this field value."""
    kind, field = name.split()
    text = msgspec.json.encode({"type": kind, **OTHERS[kind], field: value})
    return decode(decoder(times()[name]), text)


def test_every_time_field_is_covered() -> None:
    assert times().keys() == {*LIMITS, "begin_transaction timeout_seconds"}


@pytest.mark.nightly
async def test_invalid_transaction_timeout_fails_only_its_request(live_node: LiveNode) -> None:
    async with socket(live_node, "transactions") as peer:
        await peer.expect(Welcome)
        for value in (0, *BEYOND):
            await peer.send(frames.BeginTransaction(request_id=1, timeout_seconds=value))
            assert (await peer.expect(ErrorFrame)).code == "invalid_parameter"


@pytest.mark.parametrize("name", LIMITS)
def test_out_of_range_time_is_invalid(name: str) -> None:
    low, high = LIMITS[name]
    for value in (low, high):
        read(name, value)
    for value in (low - 1, high + 1, *BEYOND):
        with pytest.raises(FrameInvalid):
            read(name, value)


@pytest.mark.nightly
async def test_server_validates_subscription_start_time(live_node: LiveNode) -> None:
    await run_sync(make_topic, "orders", segments=1)
    for kind in ("STREAM", "CHECKPOINT"):
        for number, value in enumerate((0, 1, MAX_TIME_MS, *BEYOND)):
            async with raw_socket(live_node, f"{CONTROL}-{kind}-{number}") as peer:
                await peer.send(frames.Hello(protocol=3, consumer="a"))
                await peer.expect(Welcome)
                text = msgspec.json.encode({"type": "register", "kind": kind, "start_time_ms": value})
                await peer.send_raw(text.decode())
                if 0 <= value <= MAX_TIME_MS:
                    assert (await peer.expect(Assignment)).segments
                else:
                    assert (await peer.expect(ErrorFrame)).code == "frame_invalid"
                    assert await peer.close_code() == 4400


def test_client_validates_start_time_before_connecting() -> None:
    for value in (0, MAX_TIME_MS, datetime(1970, 1, 1, tzinfo=UTC), datetime(9999, 12, 31, tzinfo=UTC)):
        assert registration(value).start_time_ms in range(MAX_TIME_MS + 1)
    for value in (*BEYOND, datetime(1969, 12, 31, tzinfo=UTC), datetime.max.replace(tzinfo=UTC)):
        with pytest.raises(InvalidParameter):
            registration(value)


@pytest.mark.nightly
async def test_batches_with_extreme_timestamps_round_trip(live_node: LiveNode) -> None:
    """Delayed batches must not block the batches that are due."""
    await run_sync(make_queue)
    extremes = (-(2**63), -1, 0, MAX_TIME_MS + 1, 2**53, 2**63 - 1)
    async with socket(live_node, PRODUCE, producer="p") as producer:
        await producer.expect(Welcome)
        for number, (published_at_ms, deliver_at_ms) in enumerate(
            (published, due)
            for published in extremes
            for due in (0, *[each for each in extremes if each > 0])
        ):
            record = Record("k", b"v", number, event_time_ms=published_at_ms)
            data = encode_batch([record], published_at_ms=published_at_ms, deliver_at_ms=deliver_at_ms)
            await producer.send(Publish(number, 0, False, data))
            await producer.expect(Receipt)
    async with queue_peer(live_node, "a") as consumer:
        await consumer.attach()
        assert len(await consumer.take(len(extremes))) == len(extremes)
        await consumer.assert_no_delivery()
        assert not consumer.frames
    peeked = await asyncio.to_thread(rest, live_node, "GET", f"{QUEUE_PATH}/peek?count=100")
    assert len(peeked.json()["messages"]) == 24
