"""FairTransport preserves data and order, and yields between slices."""

import asyncio
from collections.abc import Callable
from itertools import accumulate

import pytest
from hypothesis import given
from hypothesis import strategies as st
from websockets.frames import Frame, Opcode

from scalable.api.server.transport import SLICE_BYTES, FairTransport
from scalable.api.server.websocket import skip_frames
from tests.support.waiting import eventually
from tests.support.ws.server import Network

pytestmark = pytest.mark.core


def make_transport(
    take: Callable[[bytes], None], *, close_timeout_seconds: float | None = None
) -> tuple[FairTransport, Network]:
    network = Network()
    return FairTransport(
        network, asyncio.get_running_loop(), take, close_timeout_seconds=close_timeout_seconds
    ), network


ACTIONS = st.one_of(
    st.integers(0, 5 * SLICE_BYTES),  # The number of bytes received.
    st.sampled_from(["pause", "resume", "turn"]),
)


@given(st.lists(ACTIONS, max_size=30), st.integers(1, 7))
def test_data_is_delivered_once_in_order(actions: list[int | str], pause_each: int) -> None:
    asyncio.run(play(actions, pause_each))


async def play(actions: list[int | str], pause_each: int) -> None:
    sent, taken, slices = bytearray(), bytearray(), 0

    def take(data: bytes) -> None:
        nonlocal slices
        assert not transport.is_paused
        assert len(data) <= SLICE_BYTES
        taken.extend(data)
        slices += 1
        if slices % pause_each == 0:
            transport.pause_reading()

    transport, network = make_transport(take)
    for action in actions:
        if isinstance(action, int):
            data = len(sent).to_bytes(8, "big") * (action // 8)
            sent += data
            transport.receive(data)
        elif action == "turn":
            await asyncio.sleep(0)
        else:
            {"pause": transport.pause_reading, "resume": transport.resume_reading}[action]()
    while taken != sent or transport.is_paused:
        transport.resume_reading()
        await asyncio.sleep(0)
    assert taken == sent
    assert network.is_read


async def test_other_tasks_run_between_slices() -> None:
    order: list[str] = []

    def take(data: bytes) -> None:
        order.append("slice")
        until = asyncio.get_running_loop().time() + 0.003  # Longer than TIME_SLICE_SECONDS.
        while asyncio.get_running_loop().time() < until:
            pass

    transport, network = make_transport(take)
    transport.receive(bytes(3 * SLICE_BYTES))
    for _ in range(2):
        assert not network.is_read
        order.append("other")
        await asyncio.sleep(0)
    assert order == ["slice", "other", "slice", "other", "slice"]
    assert network.is_read


async def test_paused_connection_reads_once_more() -> None:
    taken: list[bytes] = []
    transport, network = make_transport(taken.append)
    transport.pause_reading()
    transport.receive(b"early")
    assert (taken, network.is_read) == ([], False)


async def test_rest_of_a_frame_is_not_sliced() -> None:
    sizes: list[int] = []

    def take(data: bytes) -> None:
        sizes.append(len(data))
        transport.opaque_bytes = 0

    transport, _ = make_transport(take)
    transport.opaque_bytes = 100_000
    transport.receive(bytes(100_000 + 2 * SLICE_BYTES))
    await eventually(lambda: len(sizes) == 2)
    assert sizes == [100_000 + SLICE_BYTES, SLICE_BYTES]


@pytest.mark.parametrize("piece_bytes", [1, 3, 11, 70_000])
def test_only_bytes_of_the_current_frame_are_opaque(piece_bytes: int) -> None:
    frames = [Frame(Opcode.BINARY, b"\xff" * size).serialize(mask=True) for size in (0, 125, 126, 65_536, 0)]
    data, ends = b"".join(frames), [*accumulate(map(len, frames))]
    header, missing_bytes = b"", 0
    for start in range(0, len(data), piece_bytes):
        header, missing_bytes = skip_frames(header + data[start : start + piece_bytes], missing_bytes)
        assert header or min(start + piece_bytes, len(data)) + missing_bytes in ends


@pytest.mark.parametrize(
    "problem", [OSError(9, "Bad file descriptor"), ValueError("negative file descriptor")]
)
async def test_reset_tolerates_closed_socket(problem: Exception) -> None:
    """The exception depends on the event loop implementation."""

    class ClosedSocket:
        def setsockopt(self, *_: object) -> None:
            raise problem

    transport, network = make_transport(lambda data: None)
    network.sock = ClosedSocket()
    transport.reset()
    assert network.is_aborted


async def test_no_data_is_delivered_after_close() -> None:
    taken: list[bytes] = []
    transport, network = make_transport(taken.append)
    transport.pause_reading()
    transport.receive(b"early")
    network.close()
    transport.resume_reading()
    await asyncio.sleep(0)
    assert taken == []


async def test_close_timeout_aborts_connection() -> None:
    transport, network = make_transport(lambda _: None, close_timeout_seconds=0)
    transport.close()
    assert not network.is_aborted
    await asyncio.sleep(0.01)
    assert network.is_aborted
