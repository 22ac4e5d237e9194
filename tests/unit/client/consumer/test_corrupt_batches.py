"""Errors raised for corrupt batches."""

from collections.abc import Callable
from time import monotonic

import msgspec
import pytest

from scalable.client import AsyncQueueConsumer
from scalable.domain.errors import BatchInvalid, StoredBatchLost
from scalable.wire.frames import ErrorFrame
from tests.support.client import queue_frames, stream_frames

OFFSET = 40


def corrupt(batch: bytes) -> bytes:
    """Flip the last byte so that the checksum fails."""
    return batch[:-1] + bytes([batch[-1] ^ 0xFF])


def to_a_stream() -> None:
    delivery = stream_frames.delivery(OFFSET, 3)
    receive_queue = stream_frames.owning(stream_frames.assigned(0))
    receive_queue.deliver(msgspec.structs.replace(delivery, batch=corrupt(delivery.batch)))


def to_a_queue() -> None:
    delivery = queue_frames.delivery((OFFSET, OFFSET + 3, 1), base=OFFSET)
    receive_queue = queue_frames.make_queue(0)
    receive_queue.deliver(msgspec.structs.replace(delivery, batch=corrupt(delivery.batch)), 0.0)


@pytest.mark.parametrize("deliver", [to_a_stream, to_a_queue])
def test_error_names_segment_and_offset(deliver: Callable[[], None]) -> None:
    with pytest.raises(BatchInvalid, match=rf"checksum.*segment 0 at offset {OFFSET}"):
        deliver()


async def test_queue_delivers_the_readable_message_before_it_reports_a_lost_batch() -> None:
    consumer = AsyncQueueConsumer("http://node", "t", "s", "token")
    queue, fetcher = consumer._receive_queue, consumer._make_fetcher(0)
    consumer._fetchers.append(fetcher)
    queue.lease_seconds = 600
    queue.set_segments([0])
    queue.on_welcome(0, drained=set())
    queue.deliver(queue_frames.delivery((0, 1, 1)), monotonic())
    lost = StoredBatchLost(segment_id=0, offset=1, count=1, problem="has no such entry")
    fetcher._on_error(ErrorFrame(**lost.to_json()))
    assert (await consumer.receive(0)).value == b"0"
    with pytest.raises(StoredBatchLost):
        await consumer.receive(0)
