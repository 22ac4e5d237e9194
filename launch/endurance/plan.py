"""The load, the shortened periods and the timetable of an endurance run."""

import math
from dataclasses import dataclass
from typing import Self

from scalable.domain.jobs import UTC_OFFSET

DEFAULT_MINUTES = 60
MIN_MINUTES = 8
MIN_RATE, MAX_RATE = 4.0, 100.0
MAX_WAVE_SECONDS = 300.0
RETENTION_SECONDS = 60
TOKEN_SECONDS = 150
TOKEN_RENEWAL_SECONDS = 50
MIN_SECONDS_TO_MIDNIGHT = 240
"""Leaves time to start the processes and to record a few minutes of the first day."""
POLICY = {
    "enabled": True,
    "maxSegments": 4,
    "splitMsgRateInThreshold": 30,
    "mergeMsgRateInThreshold": 15,
    "splitCooldownSeconds": 10,
    "mergeCooldownSeconds": 10,
    "mergeWindowSeconds": 10,
    "autoScaleIntervalSeconds": 5,
    "loadReportIntervalSeconds": 10,
    "rateWindowSeconds": 20,
}


@dataclass(frozen=True, slots=True)
class Plan:
    """`midnight_at` is the Unix time at which the installations' day changes."""

    seconds: float
    midnight_at: int

    @classmethod
    def starting_at(cls, now: float, *, seconds: float) -> Self:
        return cls(seconds, math.ceil((now + max(MIN_SECONDS_TO_MIDNIGHT, seconds / 8)) / 60) * 60)

    @property
    def wave_seconds(self) -> float:
        """The period of the load. Each half of the run has a whole number of waves, and at least two."""
        return self.seconds / 2 / max(2, math.ceil(self.seconds / 2 / MAX_WAVE_SECONDS))

    @property
    def window_seconds(self) -> float:
        """The time over which sizes are averaged: whole waves, about a sixth of the run."""
        return self.wave_seconds * max(1, round(self.seconds / 6 / self.wave_seconds))

    def rate(self, elapsed_seconds: float) -> float:
        """Return the load in messages per second."""
        return MIN_RATE + (MAX_RATE - MIN_RATE) * math.sin(math.pi * elapsed_seconds / self.wave_seconds) ** 4

    @property
    def settings(self) -> dict[str, str]:
        minutes = (720 - self.midnight_at // 60) % 1440 - 720
        hours, rest = divmod(abs(minutes), 60)
        return {
            UTC_OFFSET: f"{'-' if minutes < 0 else '+'}{hours:02}:{rest:02}",
            "SCALABLE_RETENTION_SECONDS": str(RETENTION_SECONDS),
            "SCALABLE_AUTOSCALE_TICK_SECONDS": "5",
            "SCALABLE_RETENTION_SWEEP_SECONDS": "10",
            "SCALABLE_UNNAMED_PRODUCER_EXPIRY_SECONDS": "120",
            "SCALABLE_TAIL_CACHE_BYTES": str(2**20),
        }
