"""Find the message that crashes a worker, without blaming the messages that were prefetched with it.

After a crash, the server cannot tell which of the worker's messages the application was processing, so all of
them become *suspects*. A suspect reaches the application only after the server has recorded the attempt. Its
last attempt also runs alone, so that a concurrent handler cannot take it down. Performs no I/O.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from itertools import islice
from typing import TypeVar
from weakref import WeakSet

from scalable.client.consumer.queue.segment import Claimed, QueueSegment

T = TypeVar("T")

MAX_WAIT_SECONDS = 30.0
WAIT_FRACTION = 1 / 4
"""The longest wait for a running handler, as a fraction of the acknowledgement timeout."""


@dataclass(frozen=True, slots=True)
class Attempt:
    """An attempt to process a suspect. Its state is derived from the segment, so a lost claim ends it."""

    segment: QueueSegment
    claimed: Claimed

    @property
    def is_waiting(self) -> bool:
        return self.segment.buffer.get(self.claimed.offset) is self.claimed

    @property
    def is_running(self) -> bool:
        return self.segment.running.get(self.claimed.offset) is self.claimed

    @property
    def has_pending_ack(self) -> bool:
        return self.segment.attached and self.segment.is_acknowledged(self.claimed.message)


class SuspectIsolation:
    """Decides when the application may receive a message. All topics of a consumer share one instance."""

    def __init__(self) -> None:
        self.segments: WeakSet[QueueSegment] = WeakSet()
        self._attempts: list[Attempt] = []
        self._filling_batch = False

    @property
    def is_active(self) -> bool:
        """Whether buffered messages may be held back."""
        return bool(self._attempts)

    def fill_batch(self, next_message: Callable[[], T | None], limit: int) -> list[T]:
        """Take up to `limit` more messages for a batch. A suspect never shares its batch, or the blame."""
        self._filling_batch = True
        try:
            return list(islice(iter(next_message, None), limit))
        finally:
            self._filling_batch = False

    def admit(self, segment: QueueSegment, claimed: Claimed, now: float, ack_timeout_seconds: float) -> bool:
        """Return whether the application may receive the message now.

        For a suspect, this sets `segment.starting`, which makes the fetcher report the attempt.
        """
        if not (claimed.suspect or self._attempts):
            return True
        attempts = self._attempts = [
            each for each in self._attempts if each.is_waiting or each.is_running or each.has_pending_ack
        ]
        waiting = next((each for each in attempts if each.is_waiting), None)
        if waiting is not None and waiting.claimed is not claimed:
            return False
        if waiting is None and claimed.suspect:
            attempts.append(Attempt(segment, claimed))
        if self._filling_batch and attempts:
            return False
        if any(each.claimed.last for each in attempts) and self._wait_for_handlers(now, ack_timeout_seconds):
            return False
        if claimed.suspect and not claimed.recorded:
            segment.starting = claimed
            return False
        # If this message crashed the worker now, a successful attempt would count as a failure.
        return not any(each.has_pending_ack for each in attempts)

    def _wait_for_handlers(self, now: float, ack_timeout_seconds: float) -> bool:
        # The wait must end: a handler can hang, and an application can acknowledge in batches.
        started = [each.started_at for segment in self.segments for each in segment.running.values()]
        limit_seconds = min(MAX_WAIT_SECONDS, ack_timeout_seconds * WAIT_FRACTION)
        return bool(started) and now - min(started) < limit_seconds
