"""Keep the receive queue of a stream consumer short. See docs/design/pulsar-consumers.md."""

from math import inf
from typing import NamedTuple

FIRST_MESSAGES = 32
MIN_MESSAGES = 8
MAX_MESSAGES = 1_000_000
QUEUE_SECONDS = 1.0
MIN_SILENCE_SECONDS = 0.25
"""Clients collect their acknowledgements for 0.1 seconds."""
MAX_SILENCE_SECONDS = 2.0
MAX_INTERVAL_SECONDS = 30.0
MAX_HANDLER_SECONDS = 1_800.0


class Sending(NamedTuple):
    """When an entry was sent, and how many messages had been `sent` and were `queued`, including its own."""

    at_seconds: float
    sent: int
    queued: int

    def without(self, messages: int) -> "Sending":
        """Return the sending of the entry without its last messages."""
        return Sending(self.at_seconds, self.sent - messages, self.queued - messages) if messages else self


class Allowance:
    """Limits the messages that were sent after the last acknowledged one.

    The earlier ones have left the client's queue, so a stuck message does not count.
    """

    def __init__(self) -> None:
        self.limit = FIRST_MESSAGES
        self.sent = self.taken = 0
        self.silence_seconds = 0.0
        """How long the client may well go without an acknowledgement, judging by its recent ones."""
        self.busy_since = 0.0
        """The time of the last acknowledgement, or of the next delivery if it left nothing."""
        self._latency_seconds = 0.0
        """How long the client takes to acknowledge a message that did not wait in its queue."""
        self._changed_at = 0.0
        self._silent_since = inf

    def wait_seconds(self, now_seconds: float) -> float:
        """Return 0 if an entry may be sent, or else when to ask again unless an acknowledgement comes."""
        patience_seconds = min(MIN_SILENCE_SECONDS + 2 * self._latency_seconds, MAX_SILENCE_SECONDS)
        if self._is_spent and now_seconds >= self._changed_at + patience_seconds:
            # The application may be waiting for more before it acknowledges any.
            self._silent_since = min(self._silent_since, self._changed_at)
            self.limit, self._changed_at = 2 * self.limit, now_seconds
        return self._changed_at + patience_seconds - now_seconds if self._is_spent else 0.0

    @property
    def _is_spent(self) -> bool:
        return self.sent - self.taken >= self.limit

    def on_sent(self, messages: int, now_seconds: float) -> Sending:
        if self.sent == self.taken:
            self.busy_since = now_seconds
        self.sent, self._changed_at = self.sent + messages, now_seconds
        return Sending(now_seconds, self.sent, self.sent - self.taken)

    def on_acknowledged(self, sending: Sending, now_seconds: float) -> None:
        if sending.sent <= self.taken:
            return
        seconds = max(now_seconds - sending.at_seconds, 0.001)
        interval_seconds, self.busy_since = now_seconds - self.busy_since, now_seconds
        self.silence_seconds = max(
            self.silence_seconds - interval_seconds,
            min(interval_seconds, MAX_INTERVAL_SECONDS),  # It may acknowledge on a timer.
            2 * min(interval_seconds, seconds, MAX_HANDLER_SECONDS),
        )
        known_seconds = max(self._latency_seconds, now_seconds - self._silent_since)
        self._latency_seconds = seconds if sending.queued <= MIN_MESSAGES else min(seconds, known_seconds)
        self.taken, self._changed_at, self._silent_since = sending.sent, now_seconds, inf
        target_seconds = QUEUE_SECONDS + 2 * self._latency_seconds
        fitting = min(round(sending.queued * target_seconds / seconds), MAX_MESSAGES)
        self.limit = max(fitting, MIN_MESSAGES if seconds > target_seconds else self.limit)
