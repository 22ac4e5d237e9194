"""Buffering, assignments and handover of the stream consumer."""

from scalable.client.consumer.message import Message
from scalable.client.consumer.stream.checkpoint import CheckpointSegment
from scalable.client.consumer.stream.owned_range import OwnedRange
from scalable.client.consumer.stream.receive_queue import StreamReceiveQueue
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.domain.subscriptions.resumption import Skipped
from scalable.wire.frames import Acked
from tests.support.client.stream_frames import (
    TOPIC,
    acknowledge,
    assigned,
    assignment,
    delivery,
    offsets,
    owning,
    take,
)


def test_messages_are_ordered_and_carry_ids() -> None:
    receive_queue = owning(assigned(0, position=2))
    receive_queue.deliver(delivery(0, 4, skip_to=2))
    receive_queue.deliver(delivery(4, 2))
    messages = take(receive_queue)
    assert offsets(messages) == [2, 3, 4, 5]
    assert [message.value for message in messages] == [b"2", b"3", b"4", b"5"]
    assert messages[0].message_id.index == 2
    assert messages[0].published_at_ms == 7


def test_redelivery_after_reconnect_is_deduplicated() -> None:
    receive_queue = owning(assigned(0))
    receive_queue.deliver(delivery(0, 3))
    first = receive_queue.next_message()
    receive_queue.owned[KeyRange(0)].on_connection_lost()
    receive_queue.deliver(delivery(0, 3))
    receive_queue.deliver(delivery(3, 2))
    assert first is not None
    assert offsets(take(receive_queue)) == [1, 2, 3, 4]


def test_assignments_are_ordered_by_term_first() -> None:
    receive_queue = owning(assigned(0))
    assert receive_queue.apply(assignment(assigned(1), generation=1, term=2))
    assert not receive_queue.apply(assignment(assigned(0), generation=9, term=1))
    assert list(receive_queue.owned) == [KeyRange(1)]


def test_revoked_segment_drops_buffered_and_late_messages() -> None:
    receive_queue = owning(assigned(0), assigned(1))
    receive_queue.deliver(delivery(0, 3))
    (old,) = receive_queue.next_messages(1)
    receive_queue.apply(assignment(assigned(1), generation=2))
    receive_queue.deliver(delivery(3, 1))
    assert take(receive_queue) == []
    assert not receive_queue.acknowledge(old)


def test_new_generation_starts_at_assigned_position() -> None:
    receive_queue = owning(assigned(0))
    receive_queue.deliver(delivery(0, 3))
    (old, *_) = take(receive_queue)
    receive_queue.apply(assignment(assigned(0, generation=2, position=1), generation=2))
    receive_queue.deliver(delivery(0, 3, generation=1))
    assert take(receive_queue) == []
    receive_queue.deliver(delivery(0, 3, skip_to=1, generation=2))
    assert offsets(take(receive_queue)) == [1, 2]
    assert not receive_queue.acknowledge(old)


def test_release_waits_for_durable_acks() -> None:
    receive_queue = owning(assigned(0))
    receive_queue.deliver(delivery(0, 4))
    segment, first, second = (
        receive_queue.owned[KeyRange(0)],
        receive_queue.next_message(),
        receive_queue.next_message(),
    )
    segment.begin_attachment()
    receive_queue.apply(assignment(assigned(0), generation=2, releasing=(0,)))
    assert receive_queue.next_message() is None, "buffered messages go to the next owner"
    segment.end_attachment()
    assert first is not None
    assert second is not None
    assert not segment.may_be_released
    acknowledge(receive_queue, 2)
    assert not segment.may_be_released
    receive_queue.owned[KeyRange(0)].on_acked(Acked(segment_id=0, position=1))
    assert not segment.may_be_released
    receive_queue.owned[KeyRange(0)].on_acked(Acked(segment_id=0, position=2))
    assert segment.may_be_released


def test_cancelled_handover_skips_nothing() -> None:
    receive_queue = owning(assigned(0))
    receive_queue.deliver(delivery(0, 4))
    assert offsets([message for message in [receive_queue.next_message()] if message]) == [0]
    segment = receive_queue.owned[KeyRange(0)]
    segment.begin_attachment()
    receive_queue.apply(assignment(assigned(0), generation=2, releasing=(0,)))
    receive_queue.apply(assignment(assigned(0), generation=3))
    receive_queue.deliver(delivery(4, 2))
    assert take(receive_queue) == [], "a delivery after a gap is ignored"
    segment.end_attachment()
    receive_queue.deliver(delivery(0, 6))
    assert offsets(take(receive_queue)) == [1, 2, 3, 4, 5]


def test_ack_is_capped_at_consumed_position() -> None:
    receive_queue = owning(assigned(0))
    receive_queue.deliver(delivery(0, 4))
    receive_queue.next_message()
    acknowledge(receive_queue, 1_000)
    assert receive_queue.owned[KeyRange(0)].acknowledged == 1


def test_every_permit_is_returned() -> None:
    receive_queue = owning(assigned(0))
    receive_queue.deliver(delivery(0, 3))
    receive_queue.deliver(delivery(0, 3))
    take(receive_queue)
    assert receive_queue.owned[KeyRange(0)].owed_permits == 6


def test_segments_are_read_round_robin() -> None:
    receive_queue = owning(assigned(0), assigned(1))
    receive_queue.deliver(delivery(0, 3, segment_id=0))
    receive_queue.deliver(delivery(0, 3, segment_id=1))
    ids = [message.message_id.segment_id for message in take(receive_queue)]
    assert sorted(ids[:2]) == sorted(ids[2:4]) == [0, 1]


def test_checkpoint_segment_reports_trimmed_gap() -> None:
    skipped: list[Skipped] = []
    receive_queue = StreamReceiveQueue(TOPIC, lambda one: CheckpointSegment(one, skipped.append))
    receive_queue.apply(assignment(assigned(0)))
    receive_queue.deliver(delivery(0, 2))
    receive_queue.deliver(delivery(2, 2))
    assert skipped == []
    receive_queue.deliver(delivery(7, 2))
    assert (offsets(take(receive_queue)), skipped) == ([0, 1, 2, 3, 7, 8], [Skipped(0, (0,))])


def test_next_message_does_not_scan_idle_segments() -> None:
    polled: list[int] = []

    class Watched(OwnedRange):
        def pop_message(self) -> Message:
            polled.append(self.segment_id)
            return super().pop_message()

    receive_queue = StreamReceiveQueue(TOPIC, Watched)
    receive_queue.apply(assignment(*map(assigned, range(100))))
    receive_queue.deliver(delivery(0, 2, segment_id=70))
    assert (offsets(take(receive_queue)), polled) == ([0, 1], [70, 70])


def test_segment_is_released_once_unless_handover_is_cancelled() -> None:
    receive_queue = owning(assigned(0), assigned(1), assigned(2))
    receive_queue.owned[KeyRange(2)].begin_attachment()
    receive_queue.apply(assignment(assigned(0), assigned(1), assigned(2), generation=2, releasing=(0, 1, 2)))
    receive_queue.apply(assignment(assigned(0), assigned(1), assigned(2), generation=3, releasing=(1, 2)))
    assert [receive_queue.release(each).segment_id for each in receive_queue.take_releasable()] == [1]
    receive_queue.owned[KeyRange(2)].end_attachment()
    receive_queue.review(receive_queue.owned[KeyRange(2)])
    assert [receive_queue.release(each).segment_id for each in receive_queue.take_releasable()] == [2]
    assert (receive_queue.take_releasable(), list(receive_queue.owned)) == ([], [KeyRange(0)])


def test_pause_does_not_count_towards_an_overdue_acknowledgement() -> None:
    receive_queue = owning(assigned(0))
    receive_queue.deliver(delivery(0, 1))
    take(receive_queue)
    receive_queue.apply(assignment(assigned(0), generation=2, releasing=(0,)))
    receive_queue.check_waits(0)

    receive_queue.is_subscription_paused = True
    assert not receive_queue.list_overdue(1_000, limit_seconds=300)

    receive_queue.is_subscription_paused = False
    assert not receive_queue.list_overdue(1_299, limit_seconds=300)
    assert receive_queue.list_overdue(1_300, limit_seconds=300)
