"""Decide what to do when unfinished messages hold up a handover, the children of a segment or a worker."""

from __future__ import annotations

from collections.abc import Collection
from math import inf
from sys import maxsize

from scalable.client.consumer.stream.owned_range import Handover, OwnedRange
from scalable.domain.subscriptions.key_ranges import find_gap_hashes
from scalable.wire.frames.consume import MAX_ISOLATED_HASHES

CHECK_SECONDS = 0.25
FEW_HASHES = 8
ISOLATE_FEW_SECONDS = 1.0
ISOLATE_MANY_SECONDS = 10.0
"""Many unfinished keys usually mean a batch in progress. This is also the time between requests."""
FIRST_PAUSE_SECONDS = 2.0
MAX_PAUSE_SECONDS = 300.0
BUSY_PAUSE_FACTOR = 5
"""An application that has other messages is likely to acknowledge without help, so its pauses are longer."""
MIN_OVERDUE_SECONDS = 60.0
"""Leaves time for an isolation to bring the application other keys' messages."""


class Wait:
    """The timers of one range. Progress means that its oldest unfinished message is acknowledged."""

    def __init__(self, owned: OwnedRange) -> None:
        self._owned = owned
        self._position: int | None = None
        self._progress_at = self._switched_at = self._isolated_at = self._reported_at = -inf
        self._pause_seconds = FIRST_PAUSE_SECONDS

    def observe(self, now: float) -> bool:
        """Note any progress. Return whether something waits for the application."""
        owned = self._owned
        is_awaited = owned.handover or owned.paused or owned.is_exhausted or owned.has_many_gaps
        position = next(owned.unfinished_offsets(), None) if is_awaited and not owned.rewound else None
        if position != self._position:
            self._position, self._progress_at = position, now
        return position is not None

    def choose_handover(self, now: float, *, is_idle: bool) -> Handover | None:
        """Alternate between withholding messages and feeding them.

        An application that acknowledges every hundredth message needs more of them. One that always has some
        in progress needs a pause, of unknown length.
        """
        handover = self._owned.handover
        if handover is Handover.DRAINING and not self._owned.ledger.given_back:
            pause_seconds = self._pause_seconds * (1 if is_idle else BUSY_PAUSE_FACTOR)
            if now >= max(self._progress_at, self._switched_at) + pause_seconds:
                handover, self._switched_at = Handover.FEEDING, now
        elif handover is Handover.FEEDING and self._progress_at >= self._switched_at + self._pause_seconds:
            handover, self._switched_at = Handover.DRAINING, now
            self._pause_seconds = min(2 * self._pause_seconds, MAX_PAUSE_SECONDS)
        return handover

    def is_overdue(self, now: float, limit_seconds: float) -> bool:
        """Return True once for each period in which the range has ended, but has made no progress."""
        owned, since = self._owned, max(self._progress_at, self._reported_at)
        is_awaited = self._position is not None and owned.is_exhausted and owned.held_from == maxsize
        if is_overdue := is_awaited and now >= since + max(limit_seconds, MIN_OVERDUE_SECONDS):
            self._reported_at = now
        return is_overdue

    def find_stuck(self, now: float) -> Collection[int]:
        """Return the hashes to isolate now."""
        owned, waited_seconds = self._owned, now - self._progress_at
        if waited_seconds < ISOLATE_FEW_SECONDS or now < self._isolated_at + ISOLATE_MANY_SECONDS:
            return ()
        stuck = set(owned.paused.values())
        is_long = waited_seconds >= ISOLATE_MANY_SECONDS
        if owned.handover or owned.is_exhausted:
            stuck |= self._find_unfinished(MAX_ISOLATED_HASHES if is_long else FEW_HASHES)
        if is_long and owned.has_many_gaps:
            stuck |= find_gap_hashes(owned.ledger.overtaken.values())
        if stuck or is_long:
            self._isolated_at = now
        return stuck

    def _find_unfinished(self, limit: int) -> set[int]:
        """Return all unfinished hashes, or none if there are more than `limit` or one is unknown."""
        hashes: set[int] = set()
        for _, hash16 in self._owned.ledger.unfinished(self._owned.consumed):
            if hash16 is None or (len(hashes) == limit and hash16 not in hashes):
                return set()
            hashes.add(hash16)
        return hashes
