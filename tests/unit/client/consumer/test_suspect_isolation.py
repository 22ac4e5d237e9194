"""Delivery and attempt counting for queue messages after a worker crash."""

from scalable.client.consumer.queue.receive_queue import QueueReceiveQueue
from scalable.wire.frames import NegativeAck, Renew
from tests.support.client.queue_frames import delivery, make_queue, offsets, outcomes, take, take_batch


def record_attempt(queue: QueueReceiveQueue, now: float = 0.0, *, complete: bool = True) -> None:
    assert take(queue, now) == []
    frame = queue.take_attempt(queue.segments[0], now)
    assert isinstance(frame, Renew)
    assert frame.attempt
    queue.on_renewed(0, frame.request_id, complete=complete)


def test_last_attempt_of_a_suspect_runs_alone() -> None:
    queue = make_queue(0, max_deliveries=1)
    queue.segments[0].attached = True
    queue.deliver(delivery((0, 1, 1), (1, 2, 8, 7), (2, 3, 1)), since=0.0)
    (before,) = take(queue)
    assert queue.take_attempt(queue.segments[0], 0.0) is None
    queue.acknowledge(before)
    record_attempt(queue)
    (suspect,) = take(queue)
    assert (suspect.message_id.offset, suspect.deliveries) == (1, 1)
    queue.acknowledge(suspect)
    outcomes(queue)
    assert take(queue) == []
    queue.on_acked(0, 1, [(0, 2)])
    assert offsets(take(queue)) == [2]


def test_unfinished_suspect_does_not_block_until_its_timeout() -> None:
    queue = make_queue(0, max_deliveries=1)
    queue.deliver(delivery((0, 1, 2, 1), (1, 3, 1)), since=0.0)
    record_attempt(queue)
    assert offsets(take(queue)) == [0]
    assert offsets(take(queue, queue.ack_timeout_seconds / 4)) == [1, 2]


def test_suspect_with_a_lost_claim_blocks_nothing() -> None:
    queue = make_queue(0, max_deliveries=1)
    queue.deliver(delivery((0, 1, 2, 1), (1, 2, 1)), since=0.0)
    record_attempt(queue, complete=False)
    assert offsets(take(queue)) == [1]


def test_timeout_counts_only_against_the_received_message() -> None:
    queue = make_queue(0, max_deliveries=1)
    queue.deliver(delivery((0, 5, 1)), since=0.0)
    take_batch(queue, 1, 8.0)
    assert not queue.expire_attempts(34.0)
    assert queue.expire_attempts(36.0)
    assert outcomes(queue) == [NegativeAck(segment_id=0, ranges=[(0, 1)], delay_ms=2_000, may_run=True)]


def test_suspect_gets_its_own_batch() -> None:
    queue = make_queue(0, max_deliveries=5)
    queue.deliver(delivery((0, 2, 1), (2, 3, 2, 1), (3, 9, 1)), since=0.0)
    assert offsets(take_batch(queue, 4)) == [0, 1]
    assert queue.take_attempt(queue.segments[0], 0.0) is None  # A crash now is not the suspect's fault.
    record_attempt(queue)
    (suspect,) = take_batch(queue, 4)
    queue.acknowledge(suspect)
    assert offsets(take_batch(queue, 4)) == [3, 4, 5, 6]


def test_failed_message_gets_its_own_batch() -> None:
    queue = make_queue(0)
    queue.deliver(delivery((0, 2, 2), (2, 4, 1), (4, 6, 2, 1)), since=0.0)
    assert [offsets(take_batch(queue, 9)) for _ in range(3)] == [[0], [1], [2, 3, 4, 5]]


def test_last_attempts_that_time_out_or_are_abandoned_together_become_suspects() -> None:
    for times_out in (True, False):
        for batch_size in (1, 3):
            queue = make_queue(0, max_deliveries=1)
            queue.deliver(delivery((0, 3, 1)), since=0.0)
            while take_batch(queue, batch_size):
                pass
            if times_out:
                queue.expire_attempts(30.0)
            else:
                queue.fail_attempts(0)
            assert outcomes(queue) == [NegativeAck(segment_id=0, ranges=[(0, 3)], suspect=True)]


def test_sole_failure_of_a_batch_counts() -> None:
    queue = make_queue(0, max_deliveries=1)
    queue.deliver(delivery((0, 2, 1)), since=0.0)
    bad, good = take_batch(queue, 2)
    queue.return_message(bad, delay_ms=0)
    queue.isolation.release_rejected()
    assert outcomes(queue) == []
    queue.acknowledge(good)
    queue.isolation.release_rejected()
    assert outcomes(queue)[-1] == NegativeAck(segment_id=0, ranges=[(0, 1)])
