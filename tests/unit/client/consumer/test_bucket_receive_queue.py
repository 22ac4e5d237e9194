"""Buffering and acknowledgement of an entry bucket's messages."""

from __future__ import annotations

from scalable.client.consumer.message import Message
from scalable.client.consumer.stream.receive_queue import OwnedBucket
from scalable.wire.frames import Ack, Acked
from tests.support.client.bucket_frames import SPLITS, bucket, delivery, owning
from tests.support.client.stream_frames import assignment, offsets, take


def sent(segment: OwnedBucket) -> tuple[int, list[tuple[int, int]]]:
    """Return the position and ranges of the only pending acknowledgement."""
    ack = segment.next_ack()
    assert isinstance(ack, Ack)
    assert segment.next_ack() is None
    return ack.position, ack.ranges


def received(owners: str) -> tuple[OwnedBucket, list[Message]]:
    receive_queue, segment = owning()
    receive_queue.deliver(delivery(owners))
    return segment, take(receive_queue)


def test_offsets_refer_to_full_batch() -> None:
    for written in ((), SPLITS):
        receive_queue, segment = owning()
        receive_queue.deliver(delivery("tmttm", written=written))
        assert offsets(take(receive_queue)) == [1, 4]
        assert segment.received == 5


def test_cumulative_ack_covers_other_buckets_offsets() -> None:
    segment, messages = received("tmttmt")
    segment.acknowledge(messages[0].message_id.offset + 1)
    assert sent(segment) == (2, [])
    segment.acknowledge(messages[1].message_id.offset + 1)
    assert sent(segment) == (6, [])


def test_individual_ack_covers_preceding_gap() -> None:
    segment, _ = received("mtmttm")
    segment.acknowledge_single(2)
    assert sent(segment) == (0, [(1, 3)])
    segment.acknowledge_single(5)
    assert segment.unconfirmed
    segment.acknowledge_single(0)
    assert sent(segment) == (6, [])
    segment.on_acked(Acked(segment_id=0, position=6))
    assert not segment.unconfirmed


def test_skip_advances_position_once_all_is_acknowledged() -> None:
    segment, _ = received("mt")
    segment.skip_to(50)
    assert segment.next_ack() is None
    segment.acknowledge(1)
    assert sent(segment) == (50, [])
    segment.skip_to(60)
    assert sent(segment) == (60, [])


def test_previous_owners_individual_acks_are_respected() -> None:
    receive_queue, segment = owning()
    segment.on_acked(Acked(segment_id=0, position=0, ranges=[(1, 3)]))
    receive_queue.deliver(delivery("mtmm"))
    assert offsets(take(receive_queue)) == [0, 3]


def test_discarded_records_return_permits() -> None:
    receive_queue, segment = owning()
    receive_queue.deliver(delivery("mtm", written=()))  # one sub-block: it costs three permits
    assert segment.owed_permits == 1
    assert len(take(receive_queue)) == 2
    assert segment.owed_permits == 3


def test_unconfirmed_acks_are_resent_after_disconnect() -> None:
    segment, _ = received("mmm")
    segment.acknowledge_single(1)
    assert sent_ranges(segment) == [(1, 2)]
    segment.on_connection_lost()
    assert sent_ranges(segment) == [(1, 2)]
    segment.on_acked(Acked(segment_id=0, position=0, ranges=[(1, 2)]))
    segment.on_connection_lost()
    assert segment.next_ack() is None


def sent_ranges(segment: OwnedBucket) -> list[tuple[int, int]]:
    ack = segment.next_ack()
    return [] if ack is None else list(ack.ranges)


def test_cancelled_handover_resumes_at_consumed_position() -> None:
    receive_queue, segment = owning()
    receive_queue.deliver(delivery("mtmtm"))
    first = receive_queue.next_message()
    assert first is not None
    receive_queue.apply(assignment(bucket(), generation=2, releasing=(0,)))
    assert not segment.may_be_released
    receive_queue.apply(assignment(bucket(), generation=3))
    receive_queue.deliver(delivery("mtmtm"))
    assert offsets(take(receive_queue)) == [2, 4]
    segment.acknowledge(3)
    assert sent(segment) == (3, [])


def test_release_waits_for_durable_acks() -> None:
    receive_queue, segment = owning()
    receive_queue.deliver(delivery("mtmtm"))
    first, second = receive_queue.next_message(), receive_queue.next_message()
    assert first is not None
    assert second is not None
    receive_queue.apply(assignment(generation=2, releasing=(0,)))
    segment.acknowledge_single(second.message_id.offset)
    segment.on_acked(Acked(segment_id=0, position=0, ranges=[(1, 3)]))
    assert not segment.may_be_released
    segment.acknowledge_single(first.message_id.offset)
    position, _ = sent(segment)
    assert position == 3
    segment.on_acked(Acked(segment_id=0, position=position))
    assert segment.may_be_released
