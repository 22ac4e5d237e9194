"""Retention tiers for load history: 1-minute, 10-minute and hourly rollups.

Each tier's retention starts on a full hour, so a coarser rollup never straddles the start of a finer tier.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

MINUTE_MS = 60_000
HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS


@dataclass(frozen=True, slots=True)
class RollupTier:
    """The resolution and retention of one tier."""

    minutes: int
    retention_ms: int

    @property
    def width_ms(self) -> int:
        return self.minutes * MINUTE_MS

    def start_ms(self, now_ms: int) -> int:
        """Return the start of the oldest retained hour."""
        oldest_ms = max(0, now_ms - self.retention_ms)
        return oldest_ms - oldest_ms % HOUR_MS

    def block_ms(self, time_ms: int) -> int:
        """Return the start of the rollup interval that contains `time_ms`."""
        return time_ms - time_ms % self.width_ms


MINUTES = RollupTier(1, 2 * HOUR_MS)
TEN_MINUTES = RollupTier(10, 2 * DAY_MS)
HOURS = RollupTier(60, 30 * DAY_MS)
TIERS = (MINUTES, TEN_MINUTES, HOURS)
COARSER = ((TEN_MINUTES, MINUTES), (HOURS, TEN_MINUTES))
"""Pairs of (aggregated tier, source tier)."""


@dataclass(frozen=True, slots=True)
class Layer:
    """A time span [from_ms, to_ms) and the finest tier that covers it. A `to_ms` of None is unbounded."""

    tier: RollupTier
    from_ms: int
    to_ms: int | None


def layers(now_ms: int) -> Iterator[Layer]:
    """Yield the time span that each tier serves, oldest first."""
    starts = [tier.start_ms(now_ms) for tier in TIERS]
    ends = [None, *starts[:-1]]
    for tier, start, end in reversed(list(zip(TIERS, starts, ends, strict=True))):
        yield Layer(tier, start, end)


def active_duration_ms(
    observed_ms: int, *, start_ms: int, width_ms: int, created_ms: int, sealed_ms: int
) -> int:
    """Return the part of a rollup's observed time that precedes the sealing of its segment.

    A sealed segment is still observed for the rest of that minute, and in later minutes while consumers
    drain it. Rollups that do not contain the seal time keep their full observed time.
    """
    if not start_ms <= sealed_ms < start_ms + width_ms:
        return observed_ms
    active_from_ms = max(start_ms, created_ms)
    until_ms = sealed_ms - sealed_ms % MINUTE_MS + MINUTE_MS
    if width_ms == MINUTE_MS:
        until_ms = min(until_ms, active_from_ms + observed_ms)
    return max(0, min(observed_ms - max(0, until_ms - sealed_ms), sealed_ms - active_from_ms))
