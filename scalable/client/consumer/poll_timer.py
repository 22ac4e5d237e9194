"""Track whether the application is still processing messages, like Kafka's `max.poll.interval.ms`."""

from __future__ import annotations

import asyncio
from time import monotonic

DEFAULT_MAX_POLL_INTERVAL_SECONDS = 300.0
MIN_INTERVAL_SECONDS = 0.1
MAX_INTERVAL_SECONDS = 7 * 24 * 3_600.0


class PollTimer:
    """Expires when the application makes no progress for `interval_seconds`.

    The timer is paused inside a `with` block, where the application waits for the consumer.
    """

    def __init__(self, interval_seconds: float) -> None:
        if not MIN_INTERVAL_SECONDS <= interval_seconds <= MAX_INTERVAL_SECONDS:
            raise ValueError("max_poll_interval_seconds must be between 0.1 seconds and 7 days.")
        self.interval_seconds = interval_seconds
        self._reset_at = monotonic()
        self._was_reset = asyncio.Event()
        self._waiters = 0

    def __enter__(self) -> None:
        self._waiters += 1
        self._was_reset.set()

    def __exit__(self, *_: object) -> None:
        self._waiters -= 1
        self.reset()

    def reset(self) -> None:
        self._reset_at = monotonic()
        self._was_reset.set()

    @property
    def idle_seconds(self) -> float:
        """The time since the application last made progress."""
        return self.interval_seconds - self.remaining_seconds

    async def wait_for_progress(self) -> None:
        self._was_reset.clear()
        await self._was_reset.wait()

    @property
    def remaining_seconds(self) -> float:
        """The time until the deadline. It is negative afterwards."""
        return self.interval_seconds - (0.0 if self._waiters else monotonic() - self._reset_at)

    @property
    def expired(self) -> bool:
        return self.remaining_seconds <= 0

    async def wait_while_expired(self) -> None:
        while self.expired:
            self._was_reset.clear()
            await self._was_reset.wait()
