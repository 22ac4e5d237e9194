"""Segment reassignment in the checkpoint consumer, with frames arriving in every order."""

from collections.abc import Callable

import msgspec
import pytest

from scalable.api.sessions.base import error_frame
from scalable.client import AsyncCheckpointConsumer
from scalable.client.consumer.base import Prefetch
from scalable.client.consumer.stream.fetcher import NodeRoute, StreamFetcher
from scalable.client.consumer.stream.receive_queue import StreamReceiveQueue
from scalable.domain.errors import GenerationSuperseded
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.domain.subscriptions.resumption import Skipped
from scalable.wire.frames import (
    Assignment,
    Commit,
    Committed,
    ErrorFrame,
    HeldCheckpoint,
    Released,
    SegmentEnded,
)
from tests.support.client.stream_frames import TOPIC, assigned, assignment, delivery


class OfflineConsumer(AsyncCheckpointConsumer):
    """A consumer without sockets, to which tests pass frames directly."""

    def __init__(self) -> None:
        super().__init__("http://node", TOPIC, "token", group="group")
        self._lease_end = float("inf")
        self.fetcher = StreamFetcher(
            NodeRoute(self._address.url, lambda: self._address),
            self._membership,
            receive_queue=self.receive_queue,
            prefetch=Prefetch(10),
            on_change=self._notify,
        )

    @property
    def receive_queue(self) -> StreamReceiveQueue:
        return self._receive_queue

    def _ensure_fetcher(self, url: str) -> None:
        return

    def feed(self, frame: Assignment | ErrorFrame) -> None:
        if isinstance(frame, Assignment):
            self._on_assignment(frame)
        else:
            self.fetcher._on_error(frame)

    def drain(self) -> list[int]:
        offsets = []
        while (message := self._next_message()) is not None:
            offsets.append(message.message_id.offset)
        return offsets

    def receive_one(self) -> tuple[int, int] | None:
        message = self._next_message()
        return None if message is None else (message.message_id.segment_id, message.message_id.offset)


def superseded(generation: int) -> ErrorFrame:
    error = GenerationSuperseded(segment_id=0, generation=generation, current_generation=generation + 1)
    return error_frame(error, segment_id=0)


def without_segment(generation: int) -> Assignment:
    return assignment(generation=generation)


def with_segment(generation: int) -> Assignment:
    return assignment(assigned(0, generation=generation, position=2), generation=generation)


@pytest.mark.parametrize(
    "frames",
    [
        lambda g: [with_segment(g + 1)],
        lambda g: [without_segment(g + 1), with_segment(g + 1)],
        lambda g: [superseded(g), with_segment(g + 1)],
        lambda g: [superseded(g), without_segment(g + 1), with_segment(g + 1)],
        lambda g: [without_segment(g + 1), superseded(g), with_segment(g + 1)],
        lambda g: [with_segment(g + 1), superseded(g)],
    ],
)
async def test_reassignment_causes_no_duplicates(
    frames: Callable[[int], list[Assignment | ErrorFrame]],
) -> None:
    member = OfflineConsumer()
    member.feed(with_segment(1))
    member.receive_queue.deliver(delivery(0, 9, skip_to=2))
    assert member.drain() == [2, 3, 4, 5, 6, 7, 8]
    for frame in frames(1):
        member.feed(frame)
        assert member.checkpoint().positions == {0: 9}
    # The server redelivers from the last commit, which the application has already passed.
    member.receive_queue.deliver(delivery(0, 12, skip_to=2, generation=2))
    assert member.drain() == [9, 10, 11]


async def test_restore_redelivers_messages() -> None:
    member = OfflineConsumer()
    member.feed(with_segment(1))
    member.receive_queue.deliver(delivery(0, 9, skip_to=2))
    assert member.drain() == [2, 3, 4, 5, 6, 7, 8]
    member.feed(superseded(1))
    member.feed(msgspec.structs.replace(with_segment(2), restored=5))
    member.receive_queue.deliver(delivery(0, 9, skip_to=2, generation=2))
    assert member.drain() == [2, 3, 4, 5, 6, 7, 8]


class RecordingConnection:
    """A controller connection that records sent frames."""

    def __init__(self) -> None:
        self.frames: list[object] = []

    async def send(self, frame: object) -> None:
        self.frames.append(frame)


async def test_pruned_unfinished_segment_is_reported_once() -> None:
    member, connection = OfflineConsumer(), RecordingConnection()
    member.feed(with_segment(1))
    member.receive_queue.deliver(delivery(0, 9, skip_to=2))
    assert member.receive_one() == (0, 2)
    member.feed(without_segment(2))
    await member._release_segments(connection)  # type: ignore[arg-type]
    (request,) = connection.frames
    assert isinstance(request, Commit)
    assert request.preview
    assert request.checkpoint.positions == {"0": 3}
    committed = msgspec.convert(msgspec.to_builtins(request.checkpoint), HeldCheckpoint)
    for number in (request.request_id, request.request_id + 1):
        member._unanswered[number] = request
        member._on_frame(
            Committed(request_id=number, checkpoint=committed, generation=2, skipped=[(0, [1, 2])])
        )
    assert member.skipped == [Skipped(0, (1, 2))]


async def test_finished_segment_is_not_checked_for_pruning() -> None:
    member, connection = OfflineConsumer(), RecordingConnection()
    member.feed(with_segment(1))
    member.receive_queue.deliver(delivery(0, 3, skip_to=2))
    member.receive_queue.owned[KeyRange(0)].end_at(3)
    assert member.drain() == [2]
    await member._release_segments(connection)  # type: ignore[arg-type]
    member.feed(without_segment(2))
    await member._release_segments(connection)  # type: ignore[arg-type]
    assert connection.frames == [SegmentEnded(segment_id=0, generation=1, position=3)]


async def test_release_waits_until_last_message_is_processed() -> None:
    """Otherwise two consumers could process the same key concurrently."""
    member, connection = OfflineConsumer(), RecordingConnection()
    member.feed(assignment(assigned(0, position=2), assigned(1)))
    member.receive_queue.deliver(delivery(0, 9, skip_to=2))
    assert member.receive_one() == (0, 2)
    both = [assigned(0, position=2), assigned(1)]
    member.feed(assignment(*both, generation=2, releasing=(0,)))
    await member._release_segments(connection)  # type: ignore[arg-type]
    assert connection.frames == []
    member.receive_queue.deliver(delivery(0, 1, segment_id=1))
    assert member.receive_one() == (1, 0)
    await member._release_segments(connection)  # type: ignore[arg-type]
    assert connection.frames == [Released(segment_id=0, generation=1, position=3)]
    assert member.checkpoint().positions == {0: 3, 1: 1}


async def test_batch_counts_as_processed_only_at_the_next_call() -> None:
    member, connection = OfflineConsumer(), RecordingConnection()
    member.feed(assignment(assigned(0), assigned(1)))
    for segment_id in (0, 1):
        member.receive_queue.deliver(delivery(0, 3, segment_id=segment_id))
    member.receive_queue.owned[KeyRange(0)].end_at(3)
    assert len(await member.receive_batch(100)) == 6
    processed = member._processed_checkpoint()
    assert processed is not None
    assert (processed.positions, member.checkpoint().positions) == ({0: 0, 1: 0}, {0: 3, 1: 3})
    await member._release_segments(connection)  # type: ignore[arg-type]
    assert connection.frames == []
    assert member.receive_one() is None
    await member._release_segments(connection)  # type: ignore[arg-type]
    assert connection.frames == [SegmentEnded(segment_id=0, generation=1, position=3)]
