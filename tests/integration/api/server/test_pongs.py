"""Pongs must not accumulate for a client that does not read."""

import pytest

from scalable.api.server.websocket import CONTROLS_PER_SECOND_MAX
from scalable.node import fairness
from tests.support.waiting import eventually
from tests.support.ws.raw_peer import CLOSE, PING, raw_frame
from tests.support.ws.server import opened

PINGS = 100


@pytest.mark.parametrize("together", [1, 7, PINGS])
async def test_only_last_pong_is_sent_after_stall(together: int) -> None:
    socket, network = await opened()
    socket.pause_writing()
    pings = [raw_frame(PING, bytes((number,))) for number in range(PINGS)]
    for start in range(0, PINGS, together):
        socket.data_received(b"".join(pings[start : start + together]))
    assert network.written == []
    socket.resume_writing()
    assert network.written == [bytes((0x8A, 1, PINGS - 1))]
    socket.data_received(raw_frame(PING, b"a"))
    assert network.written[1:] == [b"\x8a\x01a"]
    socket.connection_lost(None)


async def test_close_is_confirmed_while_pongs_are_withheld() -> None:
    socket, network = await opened()
    socket.pause_writing()
    socket.data_received(raw_frame(PING, b"a") + raw_frame(CLOSE, b"\x03\xe8"))
    assert b"".join(network.written) == b"\x88\x02\x03\xe8"
    socket.connection_lost(None)


async def test_pings_are_limited_per_second(monkeypatch: pytest.MonkeyPatch) -> None:
    socket, network = await opened()
    now = int(socket.loop.time())
    with monkeypatch.context() as patch:
        patch.setattr(socket.loop, "time", lambda: now)
        for _ in range(2):
            now += 1
            socket.data_received(raw_frame(PING) * CONTROLS_PER_SECOND_MAX)
        assert b"".join(network.written) == b"\x8a\x00" * 2 * CONTROLS_PER_SECOND_MAX
        socket.data_received(raw_frame(PING))
    assert b"".join(network.written).endswith(b"too many pings and pongs")
    socket.connection_lost(None)


async def test_node_that_does_not_read_sends_pongs_unasked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("scalable.api.server.websocket.HEARTBEAT_SECONDS", 0.01)
    socket, network = await opened()
    socket.transport.pause_reading()
    socket.data_received(raw_frame(PING, b"unread"))
    await eventually(lambda: len(network.written) >= 3)
    assert set(network.written) == {b"\x8a\x00"}
    socket.connection_lost(None)


async def test_lone_pings_are_limited_too(monkeypatch: pytest.MonkeyPatch) -> None:
    socket, network = await opened()
    now = socket.loop.time()
    with monkeypatch.context() as patch:
        patch.setattr(socket.loop, "time", lambda: now)
        for _ in range(CONTROLS_PER_SECOND_MAX + 1):
            socket.data_received(raw_frame(PING))
    assert b"".join(network.written).endswith(b"too many pings and pongs")
    assert b"".join(network.written).startswith(b"\x8a\x00" * CONTROLS_PER_SECOND_MAX)
    socket.connection_lost(None)


async def test_payload_that_looks_like_a_ping_is_not_answered() -> None:
    socket, network = await opened()
    payload = raw_frame(PING)
    socket.data_received(bytes((0x82, 0x80 | len(payload), 0, 0, 0, 0)))
    socket.data_received(payload)
    assert network.written == []
    socket.connection_lost(None)


@pytest.mark.nightly
async def test_only_frequent_pings_wait_for_a_time_slice(monkeypatch: pytest.MonkeyPatch) -> None:
    socket, network = await opened()
    caller, now = fairness.current(), socket.loop.time()
    caller.allocation.call_in_time_slice(caller, lambda: None)
    with monkeypatch.context() as patch:
        patch.setattr(socket.loop, "time", lambda: now)
        for _ in range(2):
            socket.data_received(raw_frame(PING))
            assert network.written == [b"\x8a\x00"]
    await eventually(lambda: len(network.written) >= 2)
    socket.connection_lost(None)
