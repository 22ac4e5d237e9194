"""Simulated applications behind a receive queue, with an endless backlog."""

from collections import deque

import pytest

from scalable.api.binary.consumers.prefetch_limit import FIRST_MESSAGES, PrefetchLimit, Sending

QUEUE_MESSAGES = 1_000
TICKS_PER_SECOND = 10
"""A client sends its acknowledgements once per tick."""


class Application:
    def __init__(self) -> None:
        self.queue: deque[Sending] = deque()
        self._running: deque[tuple[float, Sending]] = deque()
        self._prefetch_limit = PrefetchLimit()
        self._tick = self._received = 0

    def run(self, seconds: int, *, rate: int, delay_seconds: float = 0, batch_messages: int = 1) -> float:
        """Return the fraction of the time in which there was work."""
        before = self._received
        for _ in range(seconds * TICKS_PER_SECOND):
            self._tick += 1
            now = self._tick / TICKS_PER_SECOND
            while self._running and self._running[0][0] <= now:
                self._prefetch_limit.on_acknowledged(self._running.popleft()[1], now)
            while len(self.queue) < QUEUE_MESSAGES and not self._prefetch_limit.wait_seconds(now):
                self.queue.append(self._prefetch_limit.on_sent(1, now))
            for _ in range(min(len(self.queue), rate // TICKS_PER_SECOND)):
                sending = self.queue.popleft()
                self._received += 1
                if self._received % (QUEUE_MESSAGES // 2) == 0:
                    self._prefetch_limit.on_permits_returned()
                if self._received % batch_messages == 0:
                    self._running.append((now + delay_seconds, sending))
        return (self._received - before) / (rate * seconds)


@pytest.mark.parametrize("rate", [10, 50, 300])
def test_slow_application_is_busy_with_a_short_queue(rate: int) -> None:
    application = Application()
    assert application.run(20, rate=rate) == 1
    assert len(application.queue) <= 3 * rate


@pytest.mark.parametrize(
    ("delay_seconds", "batch_messages"), [(0, 1), (0.5, 1), (3, 1), (3_600, 1), (0, 100), (0, 5_000)]
)
def test_fast_application_is_busy_however_it_acknowledges(delay_seconds: float, batch_messages: int) -> None:
    application = Application()
    application.run(21, rate=1_000, delay_seconds=delay_seconds, batch_messages=batch_messages)
    assert application.run(20, rate=1_000, delay_seconds=delay_seconds, batch_messages=batch_messages) > 0.9


@pytest.mark.parametrize("delay_seconds", [1, 2, 5])
def test_application_is_soon_busy_again_when_its_acknowledgements_become_late(delay_seconds: int) -> None:
    application = Application()
    application.run(5, rate=200)
    application.run(10, rate=200, delay_seconds=delay_seconds)
    assert application.run(60, rate=200, delay_seconds=delay_seconds) > 0.9


def test_slow_first_call_does_not_fill_the_queue() -> None:
    application = Application()
    application.run(4, rate=1)  # That is less than a message per tick.
    assert len(application.queue) == FIRST_MESSAGES
