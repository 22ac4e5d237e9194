"""Late frames from an earlier assignment generation.

The controller and consume sockets are independent, so a new assignment can overtake these frames.
"""

import logging
from collections.abc import Callable
from functools import partial

import msgspec
import pytest

from scalable.api.sessions.base import error_frame
from scalable.client.consumer.base import Membership, Prefetch
from scalable.client.consumer.stream.checkpoint import CheckpointSegment
from scalable.client.consumer.stream.fetcher import NodeRoute, StreamFetcher
from scalable.client.consumer.stream.owned_range import OwnedRange
from scalable.client.consumer.stream.receive_queue import StreamReceiveQueue
from scalable.client.nodes import ServiceAddress
from scalable.domain.errors import GenerationSuperseded, Internal, ScalableError, SegmentNotOwned
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.wire.frames import Acked, AssignedSegment, Detached, EndOfSegment, ErrorFrame, Skipped
from tests.support.client.stream_frames import (
    TOPIC,
    acknowledge,
    assigned,
    assignment,
    delivery,
    offsets,
    take,
)

OWNERS: dict[str, Callable[[AssignedSegment], OwnedRange]] = {
    "stream": OwnedRange,
    "checkpoint": lambda one: CheckpointSegment(one, lambda _: None),
}


def error(known: ScalableError) -> ErrorFrame:
    return msgspec.structs.replace(error_frame(known, segment_id=0), generation=1)


LATE = [
    Acked(segment_id=0, position=5, generation=1),
    Acked(segment_id=0, position=0, ranges=[(1, 4)], generation=1),
    Skipped(segment_id=0, position=5, generation=1),
    EndOfSegment(segment_id=0, end_offset=5, generation=1),
    Detached(segment_id=0, generation=1),
    Detached(segment_id=0),
    error(GenerationSuperseded(segment_id=0, generation=1, current_generation=2)),
    error(SegmentNotOwned(consumer="c", segment_id=0)),
    error(Internal(reference="r")),
]


@pytest.mark.parametrize("late", LATE, ids=lambda frame: f"{type(frame).__name__}")
@pytest.mark.parametrize("kind", OWNERS)
async def test_stale_frames_are_ignored(
    kind: str, late: Acked | Skipped | EndOfSegment | Detached | ErrorFrame, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "scalable.client")
    receive_queue = StreamReceiveQueue(TOPIC, OWNERS[kind])
    fetcher = StreamFetcher(
        NodeRoute("http://node", partial(ServiceAddress, "http://node", "token")),
        Membership("c", TOPIC, "group"),
        receive_queue=receive_queue,
        prefetch=Prefetch(10),
        on_change=lambda: None,
    )
    receive_queue.apply(assignment(assigned(0)))
    receive_queue.deliver(delivery(0, 5))
    assert offsets(take(receive_queue)) == [0, 1, 2, 3, 4]
    receive_queue.apply(assignment(assigned(0, generation=2), generation=2))  # a seek to the beginning
    segment = receive_queue.owned[KeyRange(0)]
    segment.begin_attachment()
    fetcher._attachments[segment.key] = segment

    if isinstance(late, ErrorFrame):
        fetcher._on_error(late)
    else:
        fetcher._on_range_update(late)

    assert (receive_queue.owned[KeyRange(0)] is segment, segment.is_attached, segment.suspended) == (
        True,
        True,
        False,
    )
    assert fetcher._accepts_deliveries(segment)
    assert not caplog.records, "stale frames are normal and must not be logged"
    receive_queue.deliver(delivery(0, 5, generation=2))
    again = take(receive_queue)
    assert offsets(again) == [0, 1, 2, 3, 4]
    if kind != "checkpoint":
        acknowledge(receive_queue, 5, generation=2)
        assert segment.unconfirmed
        (ack,) = segment.take_acks()
        assert (ack.position, ack.generation) == (5, 2)
