"""Decide when a producer sends its next frame. An idle producer sends at once."""

from math import inf

RESPONSE_WAIT_SECONDS = 0.02
"""How long a frame waits for a response to the previous one, whose segments may all be locked."""
BURST_MESSAGES = 64
BURST_CHECK_SECONDS = 0.001
"""A burst lasts while the application submits BURST_MESSAGES between two checks."""
BURST_WAIT_PER_SEGMENT_SECONDS = 0.002
MAX_BURST_WAIT_SECONDS = 0.125
EFFICIENT_BATCH_MESSAGES = 256


class Pacer:
    """Holds back messages while waiting makes their batches larger. Times are monotonic seconds.

    Each batch has a fixed cost, and a frame has a batch for each segment. During a burst, the interval
    between frames therefore grows with the number of segments.
    """

    def __init__(self) -> None:
        self._sent_at = self._response_due_at = self._next_check_at = -inf
        self._checked_messages = self._sent_messages = 0
        self._is_flushing = self._is_holding_burst = False

    def hold_until(self, now: float, *, submitted_messages: int, segments: int) -> float | None:
        """Return when to ask again, or None to send now. `submitted_messages` is a running total."""
        if now < self._response_due_at:
            return self._response_due_at
        if self._is_flushing or not self._is_holding_burst or now >= self._next_check_at:
            max_wait_seconds = min(segments * BURST_WAIT_PER_SEGMENT_SECONDS, MAX_BURST_WAIT_SECONDS)
            self._is_holding_burst = (
                not self._is_flushing
                and submitted_messages - self._checked_messages >= BURST_MESSAGES
                and submitted_messages - self._sent_messages < segments * EFFICIENT_BATCH_MESSAGES
                and now - self._sent_at < max_wait_seconds
            )
            self._checked_messages, self._is_flushing = submitted_messages, False
            self._next_check_at = now + BURST_CHECK_SECONDS
        return self._next_check_at if self._is_holding_burst else None

    def on_sent(self, now: float) -> None:
        self._sent_at, self._response_due_at = now, now + RESPONSE_WAIT_SECONDS
        self._sent_messages = self._checked_messages

    def on_response(self, now: float) -> None:
        self._response_due_at = -inf
        # The application could not run while the response was handled, so that time is not a pause.
        self._next_check_at = now + BURST_CHECK_SECONDS

    def on_flush(self) -> None:
        self._is_flushing = True
