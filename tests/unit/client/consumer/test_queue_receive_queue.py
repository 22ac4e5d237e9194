"""Buffering, claims, acknowledgements and permits of the queue consumer."""

from uuid import uuid4

import pytest
from hypothesis import given
from hypothesis import strategies as st

from scalable.client.consumer.base import Membership
from scalable.client.consumer.demand import Demand
from scalable.client.consumer.queue.receive_queue import SEGMENTS_PER_SOCKET
from scalable.client.consumer.queue.reservations import QueueReservations
from scalable.client.consumer.reservation_sender import ReservationSender
from scalable.client.nodes import ServiceAddress
from scalable.client.transactions.work import TransactionWork
from scalable.domain.names import TopicName
from scalable.wire.frames import MAX_ATTACHED, NegativeAck, QueueAck, Renew
from tests.support.client.queue_frames import (
    LEASE_SECONDS,
    delivery,
    make_queue,
    offsets,
    outcomes,
    take,
    take_one,
)
from tests.support.internals import count_queue_buffer


def test_only_claimed_ranges_are_delivered() -> None:
    receive_queue = make_queue(0)
    receive_queue.deliver(delivery((12, 14, 1), (17, 18, 3), base=10), since=0.0)
    messages = take(receive_queue)
    assert [(m.message_id.offset, m.message_id.index, m.deliveries) for m in messages] == [
        (12, 2, 1),
        (13, 3, 1),
        (17, 7, 3),
    ]
    assert [message.value for message in messages] == [b"12", b"13", b"17"]
    assert receive_queue.segments[0].owed_permits == 3


def test_segments_are_read_round_robin() -> None:
    receive_queue = make_queue(0, 1)
    for segment_id in (0, 1):
        receive_queue.deliver(delivery((0, 3, 1), segment_id=segment_id), since=0.0)
    assert [message.message_id.segment_id for message in take(receive_queue)] in ([0, 1] * 3, [1, 0] * 3)


def test_acks_are_sent_once_as_ranges() -> None:
    receive_queue = make_queue(0)
    receive_queue.deliver(delivery((0, 6, 1)), since=0.0)
    for message in take(receive_queue):
        if message.message_id.offset != 3:
            receive_queue.acknowledge(message)
    assert outcomes(receive_queue) == [QueueAck(segment_id=0, incarnation=1, ranges=[(0, 3), (4, 6)])]
    assert outcomes(receive_queue) == []
    assert receive_queue.has_unconfirmed_acks
    receive_queue.on_acked(0, 1, [(0, 3)])
    assert receive_queue.has_unconfirmed_acks
    receive_queue.on_acked(0, 1, [(4, 6)])
    assert not receive_queue.has_unconfirmed_acks


def test_ack_ranges_are_split_across_frames() -> None:
    receive_queue = make_queue(0)
    receive_queue.segments[0].acknowledged = {(1, offset) for offset in range(0, 4_002, 2)}
    frames = outcomes(receive_queue)
    assert [len(frame.ranges) for frame in frames if isinstance(frame, QueueAck)] == [1_000, 1_000, 1]


def test_disconnect_resends_acks_and_drops_buffer() -> None:
    receive_queue = make_queue(0)
    receive_queue.deliver(delivery((0, 4, 1)), since=0.0)
    first = take_one(receive_queue, 0.0)
    assert first is not None
    receive_queue.acknowledge(first)
    outcomes(receive_queue)
    receive_queue.on_connection_lost(0)
    assert take(receive_queue) == []
    assert outcomes(receive_queue) == [QueueAck(segment_id=0, incarnation=1, ranges=[(0, 1)])]
    # The server redelivers everything, but the acknowledged message is filtered out.
    receive_queue.deliver(delivery((0, 4, 2)), since=1.0)
    assert offsets(take(receive_queue, 1.0)) == [1, 2, 3]


def test_stale_message_requires_confirmed_renewal() -> None:
    receive_queue = make_queue(0)
    receive_queue.deliver(delivery((0, 3, 1)), since=0.0)
    (renewal,) = receive_queue.take_renewals(receive_queue.segments[0], LEASE_SECONDS / 4)
    assert renewal == Renew(segment_id=0, ranges=[(0, 3)], request_id=1)
    assert receive_queue.take_renewals(receive_queue.segments[0], LEASE_SECONDS / 3) == []
    assert take_one(receive_queue, LEASE_SECONDS * 0.5 + 1) is None  # the renewal is not confirmed yet
    receive_queue.deliver(delivery((0, 1, 2)), since=LEASE_SECONDS / 4)
    receive_queue.on_renewed(0, 1, complete=True)
    assert offsets(take(receive_queue, LEASE_SECONDS * 0.75)) == [0]
    assert receive_queue.segments[0].owed_permits == 4


def test_renewal_counts_from_request_time() -> None:
    receive_queue = make_queue(0)
    receive_queue.deliver(delivery((0, 2, 1)), since=0.0)
    receive_queue.take_renewals(receive_queue.segments[0], 10.0)
    receive_queue.on_renewed(0, 1, complete=True)
    assert take_one(receive_queue, 10.0 + LEASE_SECONDS / 2) is not None
    assert take_one(receive_queue, 10.1 + LEASE_SECONDS / 2) is None


def test_incomplete_renewal_releases_messages_uncounted() -> None:
    receive_queue = make_queue(0)
    receive_queue.deliver(delivery((0, 3, 1)), since=0.0)
    receive_queue.take_renewals(receive_queue.segments[0], 1.0)
    assert offsets([message for message in [take_one(receive_queue, 1.0)] if message]) == [0]
    receive_queue.on_renewed(0, 1, complete=False)
    receive_queue.on_renewed(0, 1, complete=False)
    assert take_one(receive_queue, 1.0) is None
    assert outcomes(receive_queue) == [NegativeAck(segment_id=0, ranges=[(1, 3)], count_delivery=False)]
    assert receive_queue.segments[0].owed_permits == 3
    assert receive_queue.take_renewals(receive_queue.segments[0], 2.0) == []


def test_redelivery_replaces_buffered_message() -> None:
    receive_queue = make_queue(0)
    receive_queue.deliver(delivery((0, 3, 1)), since=0.0)
    receive_queue.deliver(delivery((1, 2, 2)), since=1.0)
    assert [(m.message_id.offset, m.deliveries) for m in take(receive_queue, 1.0)] == [(0, 1), (2, 1), (1, 2)]
    assert receive_queue.segments[0].owed_permits == 4


def test_late_ack_or_nack_removes_redelivered_copy() -> None:
    receive_queue = make_queue(0, max_deliveries=1)
    receive_queue.deliver(delivery((0, 3, 1)), since=0.0)
    processed, rejected, dead = take(receive_queue)
    receive_queue.deliver(delivery((0, 2, 1), (2, 3, 2)), since=LEASE_SECONDS)
    receive_queue.acknowledge(processed)
    receive_queue.return_message(rejected, delay_ms=5)
    receive_queue.return_message(dead, delay_ms=5)
    assert take(receive_queue, LEASE_SECONDS) == []
    assert outcomes(receive_queue) == [
        QueueAck(segment_id=0, incarnation=1, ranges=[(0, 1)]),
        NegativeAck(segment_id=0, ranges=[(1, 2)], delay_ms=5, may_run=False),
    ]
    assert [each.offset for each in receive_queue.dead_messages()] == [2]
    assert receive_queue.segments[0].owed_permits == 5


def test_worker_says_that_a_handler_outlives_it() -> None:
    receive_queue = make_queue(0)
    receive_queue.demand = Demand(1)
    receive_queue.deliver(delivery((0, 1, 1)), since=0.0)
    (message,) = take(receive_queue)

    receive_queue.demand.unfinished_delay_ms = 60_000
    receive_queue.return_message(message, delay_ms=60_000, reason="stuck\0")
    assert outcomes(receive_queue) == [
        NegativeAck(segment_id=0, ranges=[(0, 1)], delay_ms=60_000, error="stuck ", may_run=True)
    ]


def test_nacks_are_grouped_by_delay() -> None:
    receive_queue = make_queue(0)
    receive_queue.deliver(delivery((0, 4, 1)), since=0.0)
    for message in take(receive_queue):
        receive_queue.return_message(message, delay_ms=1_000 if message.message_id.offset < 3 else 5)
    assert outcomes(receive_queue) == [
        NegativeAck(segment_id=0, ranges=[(0, 3)], delay_ms=1_000, may_run=False),
        NegativeAck(segment_id=0, ranges=[(3, 4)], delay_ms=5, may_run=False),
    ]
    assert outcomes(receive_queue) == []


def test_close_releases_prefetched_messages_uncounted() -> None:
    receive_queue = make_queue(0, max_deliveries=1)
    receive_queue.deliver(delivery((0, 2, 1), (4, 5, 2)), since=0.0)
    take_one(receive_queue, 0.0)
    receive_queue.return_buffered(0)
    assert outcomes(receive_queue) == [
        NegativeAck(segment_id=0, ranges=[(1, 2), (4, 5)], count_delivery=False)
    ]
    assert count_queue_buffer(receive_queue) == 0


def test_dead_messages_stay_claimed_until_acknowledged() -> None:
    receive_queue = make_queue(0, max_deliveries=3)
    receive_queue.deliver(delivery((0, 1, 3), (1, 3, 4)), since=0.0)
    assert offsets(take(receive_queue)) == [0]
    assert [each.offset for each in receive_queue.dead_messages()] == [1, 2]
    assert receive_queue.take_renewals(receive_queue.segments[0], 1.0) == [
        Renew(segment_id=0, ranges=[(1, 3)], request_id=1)
    ]
    receive_queue.acknowledge(receive_queue.dead_messages()[0].message)
    assert [each.offset for each in receive_queue.dead_messages()] == [2]
    assert outcomes(receive_queue) == [QueueAck(segment_id=0, incarnation=1, ranges=[(1, 2)])]
    assert receive_queue.segments[0].owed_permits == 2


def test_seek_invalidates_earlier_acks() -> None:
    receive_queue = make_queue(0)
    receive_queue.deliver(delivery((0, 3, 1)), since=0.0)
    first, second = take_one(receive_queue, 0.0), take_one(receive_queue, 0.0)
    assert first is not None
    assert second is not None
    receive_queue.acknowledge(first)
    outcomes(receive_queue)
    receive_queue.deliver(delivery((0, 2, 1), incarnation=2), since=0.0)
    receive_queue.acknowledge(second)
    receive_queue.on_cursor_reset(0, rejected=1, current=2)
    assert not receive_queue.has_unconfirmed_acks
    again = take(receive_queue)
    assert [(m.message_id.offset, m.incarnation) for m in again] == [(0, 2), (1, 2)]
    receive_queue.acknowledge(again[0])
    assert outcomes(receive_queue) == [QueueAck(segment_id=0, incarnation=2, ranges=[(0, 1)])]


@pytest.mark.parametrize("incarnation", [1, 2, 3])
@pytest.mark.parametrize(
    ("name", "subscription_id"), [("u", 5), ("t", 6)], ids=["another topic", "another subscription"]
)
def test_foreign_messages_are_ignored(name: str, subscription_id: int, incarnation: int) -> None:
    topic = TopicName("public", "default", name)
    receive_queue, other = make_queue(0), make_queue(0, topic=topic, subscription_id=subscription_id)
    receive_queue.deliver(delivery((0, 2, 1), incarnation=2), since=0.0)
    assert take_one(receive_queue, 0.0) is not None
    other.deliver(delivery((0, 2, 1), incarnation=incarnation), since=0.0)
    for foreign in take(other):
        receive_queue.acknowledge(foreign)
        receive_queue.return_message(foreign, delay_ms=0)
    assert outcomes(receive_queue) == []
    assert offsets(take(receive_queue)) == [1]


def test_previous_consumers_message_can_be_acked_but_not_nacked() -> None:
    former, receive_queue = make_queue(0), make_queue(0)
    former.deliver(delivery((0, 2, 1)), since=0.0)
    first, second = take(former)
    receive_queue.acknowledge(first)
    receive_queue.return_message(second, delay_ms=0)
    assert outcomes(receive_queue) == [QueueAck(segment_id=0, incarnation=1, ranges=[(0, 1)])]


def test_rejected_ack_with_higher_incarnation_is_dropped() -> None:
    receive_queue, other = make_queue(0), make_queue(0)
    receive_queue.deliver(delivery((0, 2, 1), incarnation=1), since=0.0)
    other.deliver(delivery((0, 1, 1), incarnation=9), since=0.0)
    for message in (take(receive_queue)[0], *take(other)):
        receive_queue.acknowledge(message)
    outcomes(receive_queue)
    receive_queue.on_cursor_reset(0, rejected=9, current=1)
    assert receive_queue.segments[0].sent == {(1, 0)}


def test_pruned_segment_state_is_discarded() -> None:
    receive_queue = make_queue(0, 1)
    receive_queue.deliver(delivery((0, 3, 1)), since=0.0)
    message = take_one(receive_queue, 0.0)
    assert message is not None
    receive_queue.acknowledge(message)
    receive_queue.set_segments({1, 2})
    receive_queue.acknowledge(message)
    receive_queue.return_message(message, delay_ms=0)
    receive_queue.deliver(delivery((3, 4, 1)), since=0.0)
    assert (take(receive_queue), receive_queue.has_unconfirmed_acks, set(receive_queue.segments)) == (
        [],
        False,
        {1, 2},
    )


@pytest.mark.slow
@given(st.data())
def test_every_permit_is_returned(data: st.DataObject) -> None:
    receive_queue = make_queue(0, max_deliveries=2)
    used, now = 0, 0.0
    for _ in range(data.draw(st.integers(1, 12))):
        first = data.draw(st.integers(0, 9))
        count, deliveries = data.draw(st.integers(1, 10 - first)), data.draw(st.integers(1, 3))
        receive_queue.deliver(delivery((first, first + count, deliveries)), now)
        used += count
        now += data.draw(st.sampled_from([0.0, 1.0, LEASE_SECONDS * 2]))
        message = take_one(receive_queue, now)
        if message is not None and data.draw(st.booleans()):
            receive_queue.acknowledge(message)
    take(receive_queue, now)
    for claimed in receive_queue.dead_messages():
        receive_queue.acknowledge(claimed.message)
    assert receive_queue.segments[0].owed_permits == used
    assert count_queue_buffer(receive_queue) == 0


@pytest.mark.parametrize("now", [0.0, LEASE_SECONDS * 3])
def test_unknown_segment_is_ignored(now: float) -> None:
    receive_queue = make_queue(0)
    receive_queue.deliver(delivery((0, 1, 1), segment_id=9), now)
    receive_queue.on_acked(9, 1, [(0, 1)])
    receive_queue.on_cursor_reset(9, rejected=1, current=4)
    assert count_queue_buffer(receive_queue) == 0


def test_segments_are_spread_over_sockets() -> None:
    receive_queue = make_queue(0)
    assert receive_queue.sockets == 1
    receive_queue.set_segments(range(SEGMENTS_PER_SOCKET))
    assert receive_queue.sockets == 1
    receive_queue.set_segments(range(2 * SEGMENTS_PER_SOCKET + 1))
    assert receive_queue.sockets == 3
    shares = [{segment.segment_id for segment in receive_queue.busy_segments(socket)} for socket in range(3)]
    assert max(map(len, shares)) <= MAX_ATTACHED // 2
    assert sorted(segment_id for share in shares for segment_id in share) == sorted(receive_queue.segments)


def test_pruning_frees_socket_capacity_without_moving_segments() -> None:
    receive_queue = make_queue(*range(SEGMENTS_PER_SOCKET + 1))
    before = {segment_id: segment.socket for segment_id, segment in receive_queue.segments.items()}
    receive_queue.set_segments([*range(1, SEGMENTS_PER_SOCKET + 1), SEGMENTS_PER_SOCKET + 7])
    assert receive_queue.sockets == 2
    after = {segment_id: segment.socket for segment_id, segment in receive_queue.segments.items()}
    assert after.pop(SEGMENTS_PER_SOCKET + 7) == 0
    assert after.items() <= before.items()


def test_lost_socket_affects_only_its_segments() -> None:
    receive_queue = make_queue(*range(SEGMENTS_PER_SOCKET + 1))
    far = SEGMENTS_PER_SOCKET
    for segment_id in (0, far):
        receive_queue.deliver(delivery((0, 1, 1), segment_id=segment_id), since=0.0)
    receive_queue.on_connection_lost(1)
    assert [message.message_id.segment_id for message in take(receive_queue)] == [0]
    receive_queue.deliver(delivery((1, 2, 1), segment_id=far), since=0.0)
    receive_queue.return_buffered(0)
    assert [message.message_id.segment_id for message in take(receive_queue)] == [far]
    receive_queue.on_connection_lost(0)
    assert take(receive_queue) == []


def test_segments_spread_over_sockets_after_a_reconnect_with_a_lower_limit() -> None:
    receive_queue, segments = make_queue(), MAX_ATTACHED + 100
    receive_queue.on_welcome(0, drained={0, 1}, max_attached=2 * segments)
    receive_queue.set_segments(range(segments))
    assert (receive_queue.sockets, len(receive_queue.segments)) == (1, segments - 2)
    receive_queue.on_connection_lost(0)
    receive_queue.on_welcome(0, drained=set())
    shares = [len(receive_queue.busy_segments(socket)) for socket in range(receive_queue.sockets)]
    assert shares == [SEGMENTS_PER_SOCKET, SEGMENTS_PER_SOCKET, 100]


@pytest.mark.parametrize("redelivery", ["on its way", "buffered", "running"])
def test_aborted_attempt_of_a_worker_does_not_release_the_next_delivery(redelivery: str) -> None:
    receive_queue, work = make_queue(0), TransactionWork(str(uuid4()))
    receive_queue.demand = Demand(2)
    receive_queue.deliver(delivery((0, 1, 1)), since=0.0)
    (first,) = take(receive_queue)
    address, membership = ServiceAddress("http://127.0.0.1", "token"), Membership("c", first.topic, "s")
    sender = ReservationSender(address, membership, on_change=print, on_failure=print)
    reservations = QueueReservations(receive_queue, sender, limits_attempts=False)
    reservations.acknowledge([first], work)
    if redelivery != "on its way":
        receive_queue.deliver(delivery((0, 1, 2)), since=0.0)
        if redelivery == "running":
            take(receive_queue)
        # The response to the reservation was lost, and its repetition comes after the abort.
        reservations.return_rejected(sender.next_request(work))
    receive_queue.return_message(first, delay_ms=0)
    receive_queue.return_unhandled(first, delay_ms=0)
    assert outcomes(receive_queue) == []
