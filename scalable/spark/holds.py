"""Retain a streaming query's unread messages, and show the server that the query is running."""

import logging
import threading
import time
from collections import deque
from contextlib import suppress

from scalable.client.reading.planner import Checkpoints
from scalable.client.reading.topics import ReadOptions, get_admin
from scalable.domain.errors import ReadOnly
from scalable.domain.subscriptions.jobs import MAX_INTERVAL_MS

MOVE_SECONDS = 5.0
RENEW_SECONDS = 10.0
REMEMBERED_TRIGGERS = 3

logger = logging.getLogger(__name__)


class QueryHold:
    """A query's subscription. A thread renews it, because Spark calls a source only once per trigger.

    Spark does not tell a source its trigger interval either, so this class measures it.
    """

    def __init__(
        self, options: ReadOptions, subscription: str, checkpoints: Checkpoints, *, min_interval_ms: int
    ) -> None:
        self._options = options
        self._subscription = subscription
        self._checkpoints = checkpoints
        self._min_interval_ms = min_interval_ms

        self._is_finished = False
        self._sending = threading.Lock()  # A slow renewal must not undo the report that the run has finished.
        self._triggered_at = time.monotonic()
        self._moved_at: float | None = None
        self._intervals_seconds: deque[float] = deque(maxlen=REMEMBERED_TRIGGERS)

        self._closed = threading.Event()
        threading.Thread(target=self._renew, name="scalable-hold", daemon=True).start()

    def on_trigger(self, checkpoints: Checkpoints, *, is_urgent: bool, is_finished: bool) -> None:
        """Release the messages before the checkpoints, at most every few seconds unless it is urgent.

        `is_finished` means that an `availableNow` run has committed all of its messages.
        """
        now = time.monotonic()
        self._intervals_seconds.append(now - self._triggered_at)
        self._triggered_at = now
        self._checkpoints = checkpoints
        self._is_finished = is_finished

        if is_urgent or is_finished or self._is_last_move_older(MOVE_SECONDS, now):
            self._moved_at = now
            self._send(move=True)

    def close(self) -> None:
        self._closed.set()

    def _is_last_move_older(self, seconds: float, now: float) -> bool:
        return self._moved_at is None or now >= self._moved_at + seconds

    def _renew(self) -> None:
        while not self._closed.wait(RENEW_SECONDS):
            if self._is_last_move_older(RENEW_SECONDS, time.monotonic()):
                try:
                    self._send(move=False)
                except Exception as error:  # If it lasts, the next trigger fails the query with it.
                    logger.warning("Cannot renew subscription %s: %s", self._subscription, error)

    def _send(self, *, move: bool) -> None:
        intervals_seconds = list(self._intervals_seconds)
        # Spark aligns triggers to the clock, so only the third ends a whole interval. After that, the
        # current one does not count, or a query that hangs would never lag.
        if len(intervals_seconds) < REMEMBERED_TRIGGERS:
            intervals_seconds.append(time.monotonic() - self._triggered_at)
        longest_ms = round(1000 * max(intervals_seconds))
        interval_ms = min(MAX_INTERVAL_MS, max(self._min_interval_ms, longest_ms))

        for name, checkpoint in self._checkpoints.items():
            with self._sending, suppress(ReadOnly):  # A read-only server deletes no messages.
                get_admin(self._options).hold_checkpoint(
                    name,
                    self._subscription,
                    checkpoint,
                    read_from=None if move else {},
                    engine="spark",
                    interval_ms=interval_ms,
                    finished=self._is_finished,
                )
