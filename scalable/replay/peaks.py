"""Find the times of the hour or the day at which a topic is overloaded again and again."""

from typing import NamedTuple

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from scalable.domain.load import MINUTE_MS
from scalable.replay.traces import Series

MIN_OCCURRENCES = 3
MAX_PEAKS = 3


class Cycle(NamedTuple):
    """A period in which peaks recur.

    Attributes:
        spread_minutes: The overloads of one peak lie within this time.
        margin_minutes: How long a window is open before the earliest overload and after the latest.
    """

    name: str
    minutes: int
    spread_minutes: int
    margin_minutes: int


HOUR = Cycle("hour", 60, spread_minutes=10, margin_minutes=2)
DAY = Cycle("day", 1_440, spread_minutes=60, margin_minutes=10)


class Peak(NamedTuple):
    """A recurring overload, which begins at `first_minute` of its cycle in UTC.

    Attributes:
        demand: The highest demand in the peak's window.
        overloaded_minutes: The overload of all occurrences.
    """

    cycle: Cycle
    first_minute: int
    minutes: int
    demand: float
    overloaded_minutes: float

    @property
    def time(self) -> str:
        """The peak's beginning, such as `02:30`, or `:30` in an hourly cycle."""
        hour, minute = divmod(self.first_minute, 60)
        return f":{minute:02}" if self.cycle == HOUR else f"{hour:02}:{minute:02}"

    def to_schedule(self, segments: int) -> dict[str, str | int]:
        """Return the scaling window for the peak, as an entry of the policy field `schedules`."""
        margin_minutes = self.cycle.margin_minutes
        hour, minute = divmod((self.first_minute - margin_minutes) % self.cycle.minutes, 60)
        return {
            "name": f"Peak at {self.time} UTC",
            "cron": f"{minute} {'*' if self.cycle == HOUR else hour} * * *",
            "durationSeconds": (self.minutes + 2 * margin_minutes) * 60,
            "minSegments": segments,
        }


def find_peaks(overload: Series, demand: Series, *, from_ms: int, cycle: Cycle) -> list[Peak]:
    """Return the peaks that occur in at least half of the cycles, in the order of their times.

    `overload` and `demand` have a value for each minute since `from_ms`.
    """
    remaining = _fold(overload, from_ms, cycle)
    highest_demand = _fold(demand, from_ms, cycle).max(axis=0)
    min_occurrences = max(MIN_OCCURRENCES, len(overload) / cycle.minutes / 2)

    peaks: list[Peak] = []
    while len(peaks) < MAX_PEAKS:
        # A peak can run past the end of its cycle, so each row continues with the start of the next row.
        following = np.roll(remaining, -1, axis=0)
        wrapped = np.hstack([remaining, following[:, : cycle.spread_minutes - 1]])
        overload_by_start = sliding_window_view(wrapped, cycle.spread_minutes, axis=1).sum(axis=2)
        recurs = np.count_nonzero(overload_by_start, axis=0) >= min_occurrences
        if not recurs.any():
            break

        totals = np.where(recurs, overload_by_start.sum(axis=0), 0)
        start = int(totals.argmax())
        span = np.arange(start, start + cycle.spread_minutes)
        overloaded = span[wrapped[:, span].any(axis=0)]
        first = int(overloaded[0])
        end = int(overloaded[-1]) + 1

        # The load can still be rising in the last overloaded minute.
        window = np.arange(first, end + cycle.margin_minutes) % cycle.minutes
        peak_demand = float(highest_demand[window].max())
        peaks.append(Peak(cycle, first % cycle.minutes, end - first, peak_demand, float(totals[start])))
        remaining[:, span % cycle.minutes] = 0

    return sorted(peaks)


def _fold(by_minute: Series, from_ms: int, cycle: Cycle) -> Series:
    """Return a row for each cycle, with a column for each of its minutes."""
    before = from_ms // MINUTE_MS % cycle.minutes
    after = -(before + len(by_minute)) % cycle.minutes
    return np.pad(by_minute, (before, after)).reshape(-1, cycle.minutes)
