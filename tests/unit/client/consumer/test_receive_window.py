"""The limit on the bytes that a node may deliver to one socket."""

from scalable.client.consumer.base import Prefetch, ReceiveWindow
from scalable.wire.records.header import peek_uncompressed_bytes
from tests.support.ws.peers import batch

BUFFER_BYTES = 1024 * 1024


def test_window_doubles_until_it_has_the_size_of_the_buffer() -> None:
    window = ReceiveWindow(Prefetch(10_000, BUFFER_BYTES), 0, start_small=True)
    delivered = batch(["key"] * 10)
    received_bytes = 0
    rooms_bytes = []

    for _ in range(10):
        rooms_bytes.append(window.limit_bytes - received_bytes)
        while received_bytes < window.limit_bytes:
            window.on_delivery(delivered)
            received_bytes += peek_uncompressed_bytes(delivered)
        assert window.update(buffered_bytes=0)

    assert [round(room / (16 * 1024)) for room in rooms_bytes[:5]] == [1, 1, 2, 4, 8]
    assert rooms_bytes[-2:] == [BUFFER_BYTES, BUFFER_BYTES]
