"""Segment load rates, and the rules for when a report is stored or stale (PIP-483)."""

from __future__ import annotations

import math
import sys
from dataclasses import dataclass
from typing import Any

from scalable.domain.errors import MalformedLoadReport

DEFAULT_CHANGE_THRESHOLD = 0.25
IDLE_INTERVAL_SECONDS = 10
"""A node's reporting interval when no topic requires a shorter one."""
WATERMARK_WINDOWS = 3
MIN_STALE_SECONDS = 1.5 * IDLE_INTERVAL_SECONDS
"""The shortest time after which load counts as stale: one idle interval plus the pipeline's latency."""
MAX_FLOAT = sys.float_info.max
METRICS = ("msgRateIn", "bytesRateIn", "msgRateOut", "bytesRateOut")


@dataclass(frozen=True, slots=True)
class SegmentRates:
    """Messages and bytes per second. Raises MalformedLoadReport if a rate is negative or not finite."""

    msg_rate_in: float = 0.0
    bytes_rate_in: float = 0.0
    msg_rate_out: float = 0.0
    bytes_rate_out: float = 0.0

    def __post_init__(self) -> None:
        if not all(0 <= rate < math.inf for rate in self.values):
            invalid = (
                (metric, rate) for metric, rate in self.by_metric().items() if not 0 <= rate < math.inf
            )
            raise MalformedLoadReport(problem="{} is {}".format(*next(invalid)))

    @property
    def values(self) -> tuple[float, float, float, float]:
        """The rates in the order of METRICS."""
        return self.msg_rate_in, self.bytes_rate_in, self.msg_rate_out, self.bytes_rate_out

    def by_metric(self) -> dict[str, float]:
        """Return the rates by PIP-483 metric name, in tie-breaking order."""
        return dict(zip(METRICS, self.values, strict=True))

    @property
    def combined(self) -> float:
        """The sum of all four rates regardless of unit, which PIP-483 uses to rank cold pairs."""
        return self.msg_rate_in + self.bytes_rate_in + self.msg_rate_out + self.bytes_rate_out


@dataclass(frozen=True, slots=True)
class LoadRecord:
    """A segment's last stored rates, which have not changed materially since `modified_at_ms`.

    The trend is more recent, because it has its own, finer filter. It is None if the reporter sent none.
    """

    rates: SegmentRates
    modified_at_ms: int
    trend: Trend | None = None


@dataclass(frozen=True, slots=True)
class Trend:
    """A segment's current rates and their change per second."""

    rates: SegmentRates
    slopes: tuple[float, float, float, float] = (0.0, 0.0, 0.0, 0.0)

    def ahead(self, seconds: float) -> SegmentRates:
        """Extrapolate the rates linearly, keeping them finite and non-negative."""
        pairs = zip(self.rates.values, self.slopes, strict=True)
        return SegmentRates(*(min(max(0.0, rate + slope * seconds), MAX_FLOAT) for rate, slope in pairs))


@dataclass(frozen=True, slots=True)
class Peak:
    """The rates of a minute that was busier than all later ones. The peak expires at `until_ms`."""

    rates: SegmentRates
    until_ms: int


def stale_after_seconds(rate_window_seconds: float) -> float:
    """Return the age of the load pipeline's watermark at which load is treated as unknown."""
    return max(WATERMARK_WINDOWS * rate_window_seconds, MIN_STALE_SECONDS)


def is_material(
    previous: SegmentRates | None, current: SegmentRates, threshold: float = DEFAULT_CHANGE_THRESHOLD
) -> bool:
    """Return whether any rate differs from its last stored value by more than `threshold` (PIP-483).

    The first report and any rise from zero are material. A change of exactly the threshold is not.
    """
    if previous is None:
        return True
    pairs = zip(previous.by_metric().values(), current.by_metric().values(), strict=True)
    return any(exceeds_change(before, after, threshold) for before, after in pairs)


def exceeds_change(before: Any, after: Any, threshold: float) -> Any:
    """Return whether a rate moved by more than `threshold` of its value. Arrays are compared by element."""
    return abs(after - before) > threshold * before
