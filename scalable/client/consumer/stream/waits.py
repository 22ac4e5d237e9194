"""Measure how long a handover, a child segment or another consumer has waited for the application."""

CHECK_SECONDS = 0.25
"""How often a consumer looks at its timers while anything waits."""
MIN_OVERDUE_SECONDS = 60.0
"""The application is never found overdue sooner than this, however short its poll interval is."""


class StallTimer:
    """A timer that runs while something waits for the application. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._progress: object = None
        self._started_at: float | None = None
        """When the wait began. None while nothing waits."""
        self._progress_at: float | None = None
        """When the application last made progress during the wait, or was last found overdue."""

    def observe(self, progress: object, now: float) -> None:
        """Start, continue or stop the timer.

        `progress` is None if nothing waits. Otherwise it is any value that changes as the application gets
        on, such as the offset of its oldest unacknowledged message.
        """
        if progress is None:
            self._started_at = self._progress_at = None
        elif progress != self._progress:
            self._progress_at = now
            if self._started_at is None:
                self._started_at = now

        self._progress = progress

    def excuse(self, now: float) -> None:
        """Do not count the time until `now` towards `is_overdue`."""
        if self._progress_at is not None:
            self._progress_at = now

    def has_lasted(self, now: float, seconds: float) -> bool:
        """Return whether something has waited for this long, with or without progress."""
        return self._started_at is not None and now >= self._started_at + seconds

    def is_overdue(self, now: float, limit_seconds: float) -> bool:
        """Return whether the application has made no progress for `limit_seconds`, and at least a minute.

        A True result starts the period again, so that the caller reports once per period.
        """
        period_seconds = max(limit_seconds, MIN_OVERDUE_SECONDS)
        if self._progress_at is None or now < self._progress_at + period_seconds:
            return False

        self._progress_at = now
        return True
