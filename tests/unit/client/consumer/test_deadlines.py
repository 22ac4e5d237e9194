"""A queue consumer's extended deadlines and rejection reasons, on a simulated clock."""

import pytest

from scalable.client.consumer.queue.receive_queue import QueueReceiveQueue
from scalable.wire.frames import NegativeAck
from tests.support.client.queue_frames import LEASE_SECONDS, delivery, make_queue, outcomes, take


def run_until_released(queue: QueueReceiveQueue, start: float, *, lost: int = -1) -> dict[int, float]:
    """Renew as the fetcher does. Return when each running message can be redelivered, in leases."""
    segment, released = queue.segments[0], {}
    for tick in range(round(start * 32), 10 * 32):
        now = tick * LEASE_SECONDS / 32
        for frame in queue.take_extensions(segment, now) if tick % 8 == 0 or segment.has_new_deadline else ():
            queue.on_renewed(0, frame.request_id, complete=frame.ranges[0][0] != lost)
        queue.expire_attempts(now)
        for outcome in outcomes(queue):
            assert isinstance(outcome, NegativeAck)
            for offset in range(*outcome.ranges[0]):
                released[offset] = round((now + outcome.delay_ms / 1_000) / LEASE_SECONDS, 1)
    return released


@pytest.mark.parametrize("max_deliveries", [None, 3])
def test_extended_message_is_kept_until_its_deadline(max_deliveries: int | None) -> None:
    queue = make_queue(0, max_deliveries=max_deliveries)
    queue.deliver(delivery((0, 3, 1)), since=0.0)
    lost, short, long = take(queue)
    for message, leases in (lost, 5), (short, 2), (long, 5), (long, 1):
        assert queue.extend_deadline(message, LEASE_SECONDS / 2, leases * LEASE_SECONDS)
    assert queue.is_extended(5 * LEASE_SECONDS)
    assert run_until_released(queue, 0.5, lost=0) == {0: 5.5, 1: 2.5, 2: 5.5}
    assert not queue.segments[0].running


def test_message_that_waited_in_the_buffer_can_be_extended_until_its_timeout() -> None:
    queue = make_queue(0, max_deliveries=3)
    queue.deliver(delivery((0, 1, 1)), since=0.0)
    (message,) = take(queue, LEASE_SECONDS / 4)
    (frame,) = queue.take_extensions(queue.segments[0], LEASE_SECONDS / 2)
    queue.on_renewed(0, frame.request_id, complete=True)
    assert not queue.expire_attempts(LEASE_SECONDS * 0.99)
    assert queue.extend_deadline(message, LEASE_SECONDS * 0.99, 60)


@pytest.mark.parametrize("max_deliveries", [None, 3])
def test_acknowledged_or_redelivered_message_cannot_be_extended(max_deliveries: int | None) -> None:
    queue = make_queue(0, max_deliveries=max_deliveries)
    queue.deliver(delivery((0, 2, 1)), since=0.0)
    acknowledged, redelivered = take(queue)
    queue.acknowledge(acknowledged)
    queue.deliver(delivery((1, 2, 2)), since=LEASE_SECONDS)
    assert not queue.extend_deadline(acknowledged, LEASE_SECONDS, 60)
    assert not queue.extend_deadline(redelivered, LEASE_SECONDS, 60)


def test_only_the_last_rejection_with_a_reason_keeps_the_claim() -> None:
    queue = make_queue(0, max_deliveries=2)
    queue.deliver(delivery((0, 1, 1), (1, 2, 2)), since=0.0)
    for message in take(queue):
        queue.return_message(message, delay_ms=5, reason="broken")
    assert outcomes(queue) == [
        NegativeAck(segment_id=0, ranges=[(0, 1)], delay_ms=5, error="broken", may_run=False)
    ]
    (question,) = queue.take_doubts(queue.segments[0], 0.0)
    assert (queue.dead_messages(), queue.take_doubts(queue.segments[0], 0.0)) == ([], [])

    queue.on_renewed(0, question.request_id, complete=True)
    (dead,) = queue.dead_messages()
    assert (dead.offset, dead.reason) == (1, "broken")
    queue.acknowledge(dead.message)
    assert queue.segments[0].owed_permits == 2


def test_late_rejection_does_not_use_up_the_next_attempt() -> None:
    queue = make_queue(0, max_deliveries=2)
    queue.deliver(delivery((0, 1, 1)), since=0.0)
    (timed_out,) = take(queue)
    queue.deliver(delivery((0, 1, 2)), since=LEASE_SECONDS)
    queue.return_message(timed_out, delay_ms=0, reason="while it is buffered")
    assert len(take(queue, LEASE_SECONDS)) == 1
    queue.return_message(timed_out, delay_ms=0, reason="while it runs")
    assert (outcomes(queue), queue.dead_messages()) == ([], [])
