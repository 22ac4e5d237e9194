"""Measure how long a handover, a child segment or another consumer has waited for the application."""

from math import inf

CHECK_SECONDS = 0.25
MIN_OVERDUE_SECONDS = 60.0


class Wait:
    def __init__(self) -> None:
        self._progress: object = None
        self.started_at = self._progress_at = inf

    def observe(self, progress: object, now: float) -> None:
        """`progress` is None if nothing waits. Otherwise, it changes as the application gets on."""
        if progress is None:
            self.started_at = self._progress_at = inf
        elif progress != self._progress:
            self.started_at, self._progress_at = min(self.started_at, now), now
        self._progress = progress

    def is_overdue(self, now: float, limit_seconds: float) -> bool:
        """Return True once for each period without progress."""
        if is_overdue := now >= self._progress_at + max(limit_seconds, MIN_OVERDUE_SECONDS):
            self._progress_at = now
        return is_overdue
