"""Decide when a producer sends its next frame. An idle producer sends at once."""

from math import inf

RESPONSE_WAIT_SECONDS = 0.02
"""How long a frame waits for a response to the previous one, whose segments may all be locked."""
BURST_MESSAGES = 64
BURST_CHECK_SECONDS = 0.001
"""A burst lasts while the application submits BURST_MESSAGES between two checks."""
BURST_WAIT_PER_SEGMENT_SECONDS = 0.001
MAX_BURST_WAIT_SECONDS = 0.1


class Pacer:
    """Holds back messages while waiting makes their batches larger. Times are monotonic seconds.

    Each batch has a fixed cost, and a frame has a batch for each segment. During a burst, the interval
    between frames therefore grows with the number of segments.
    """

    def __init__(self) -> None:
        self._sent_at = self._response_due_at = self._next_check_at = -inf
        self._checked_messages = 0
        self._is_flushing = False

    def hold_until(self, now: float, *, submitted_messages: int, segments: int) -> float | None:
        """Return when to ask again, or None to send now. `submitted_messages` is a running total."""
        if now < self._response_due_at:
            return self._response_due_at
        if now < self._next_check_at and not self._is_flushing:
            return self._next_check_at
        is_burst = submitted_messages - self._checked_messages >= BURST_MESSAGES and not self._is_flushing
        self._checked_messages, self._is_flushing = submitted_messages, False
        if is_burst and now - self._sent_at < min(
            segments * BURST_WAIT_PER_SEGMENT_SECONDS, MAX_BURST_WAIT_SECONDS
        ):
            self._next_check_at = now + BURST_CHECK_SECONDS
            return self._next_check_at
        return None

    def on_sent(self, now: float) -> None:
        self._sent_at, self._response_due_at = now, now + RESPONSE_WAIT_SECONDS

    def on_response(self) -> None:
        self._response_due_at = -inf

    def on_flush(self) -> None:
        self._is_flushing = True
