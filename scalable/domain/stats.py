"""Topic stats and the arithmetic of their history."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import NamedTuple

from scalable.domain.subscriptions.blocked_keys import PendingCounts
from scalable.domain.subscriptions.key_ranges import KeyRange

STEP_MS = 10_000
"""Nodes report their traffic at multiples of this interval."""
REPORT_DELAY_MS = 2_000
RATE_WINDOW_MS = 30_000
LAGGING_MS = 30_000
"""A subscription is lagging if its oldest unacknowledged message is at least this old."""
MIN_GAP_MS = 60_000
"""A longer pause between two runs of the collector leaves a gap in the history."""
HOUR_MS = 3_600_000
RETENTION_BY_STEP_MS = {STEP_MS: HOUR_MS, 300_000: 24 * HOUR_MS, HOUR_MS: 7 * 24 * HOUR_MS}
MAX_WINDOW_MS = max(RETENTION_BY_STEP_MS.values())


class TimeRange(NamedTuple):
    """A period that ends at `to_ms`, or now if that is None."""

    duration_ms: int
    to_ms: int | None = None

    def resolve(self, now_ms: int) -> tuple[int, int]:
        """Return the start and the end, neither of which is in the future."""
        end_ms = now_ms if self.to_ms is None else self.to_ms
        start_ms = max(0, end_ms - self.duration_ms)
        return min(start_ms, now_ms), min(end_ms, now_ms)


class Rates(NamedTuple):
    """Messages and bytes per second."""

    msg_rate_in: float = 0
    byte_rate_in: float = 0
    msg_rate_out: float = 0
    byte_rate_out: float = 0


@dataclass(slots=True)
class Traffic:
    """Counts of stored and delivered messages."""

    messages_in: int = 0
    bytes_in: int = 0
    messages_out: int = 0
    bytes_out: int = 0

    def rates(self, duration_ms: int) -> Rates:
        counts = (self.messages_in, self.bytes_in, self.messages_out, self.bytes_out)
        return Rates(*(round(count * 1000 / duration_ms, 3) for count in counts))


class Levels(NamedTuple):
    """The size of one or more topics at one instant. `backlog` is the sum over their subscriptions."""

    backlog: int
    storage_bytes: int
    active_segments: int


class ConsumerCounts(NamedTuple):
    """How many consumers a subscription had at one instant, and how many were suggested. None is unknown."""

    consumers: int | None
    suggested: int | None


class SubscriptionLevels(NamedTuple):
    """A subscription's backlog and lag, and its count of acknowledged messages by segment id.

    Unless `backlog_exact` is set, the backlog is an estimate. None means that a figure is unknown.
    """

    backlog: int
    lag_ms: int | None
    acknowledged: Mapping[str, int] | None
    backlog_exact: bool = True
    waits: Sequence[tuple[KeyRange, int]] = ()
    """The key ranges whose next message has waited for a second or more, each with those milliseconds."""
    counts: PendingCounts = PendingCounts()
    due_messages: int = 0
    """The pending messages that wait only for their consumers' time."""
    is_paused: bool = False
    is_redrive: bool = False
    """A redrive's subscription only records which dead letters are handled. No consumer is behind on it."""
    ack_rate: float | None = None
    """Acknowledgements per second, from a source that reports this rate instead of `acknowledged`."""
    lag_exact: bool = True
    """False if the lag is only a lower bound."""
    is_backlog_known: bool = True
    """False if `backlog` leaves out segments, in which a subscription in Pulsar has no cursor."""
    passed_messages: int = 0
    """How many of the `acknowledged` messages were skipped or deleted instead."""
    may_have_due: bool = False
    """Whether so many delayed messages are unread that a due one could hide behind them."""

    def acknowledged_since(self, earlier: Mapping[str, int]) -> int:
        """Return the number of messages acknowledged since the `earlier` counts.

        Each segment is compared separately, because the total drops when a segment is pruned.
        """
        counts = self.acknowledged or {}
        return sum(max(0, count - earlier.get(key, 0)) for key, count in counts.items())


class Measurement(NamedTuple):
    """A topic's current stats. `subscriptions` is keyed by subscription id. `rates` is None if unknown."""

    rates: Rates | None
    levels: Levels
    subscriptions: Mapping[int, SubscriptionLevels]
    is_stale: bool = False
    """Whether the topic is out of reach. The levels are then the last that were known."""
    counts_entries: bool = False
    """Whether the backlogs count Pulsar's entries, each of which can be a batch of messages."""

    @property
    def is_backlog_known(self) -> bool:
        return all(levels.is_backlog_known for levels in self.subscriptions.values())

    @property
    def lag_ms(self) -> int | None:
        """The highest lag of the subscriptions that are not paused, without those of redrives.

        It is unknown if one of those lags is.
        """
        lags_ms = [
            levels.lag_ms
            for levels in self.subscriptions.values()
            if not (levels.is_paused or levels.is_redrive)
        ]
        if self.is_stale or None in lags_ms:
            return None
        return max(filter(None, lags_ms), default=0)


class Gap(NamedTuple):
    """A period in which a topic's traffic was not counted. Unless it `has_levels`, nothing was measured."""

    from_ms: int
    to_ms: int
    has_levels: bool = False


def join_gaps(gaps: Iterable[Gap]) -> list[range]:
    """Return the times that lie in any of the gaps, as ranges that do not overlap, oldest first."""
    periods: list[range] = []
    for gap in sorted(gaps):
        if periods and gap.from_ms <= periods[-1].stop:
            periods[-1] = range(periods[-1].start, max(periods[-1].stop, gap.to_ms))
        else:
            periods.append(range(gap.from_ms, gap.to_ms))
    return periods


def overlap_ms(periods: Sequence[range], from_ms: int, to_ms: int) -> int:
    """Return how much of a time span lies in the periods that `join_gaps` has returned."""
    first = bisect_right(periods, from_ms, key=attrgetter("stop"))
    end = bisect_left(periods, to_ms, key=attrgetter("start"))
    return sum(max(0, min(period.stop, to_ms) - max(period.start, from_ms)) for period in periods[first:end])


def step_start(time_ms: int, step_ms: int = STEP_MS) -> int:
    return time_ms - time_ms % step_ms


def reported_until_ms(now_ms: int) -> int:
    """Return the end of the last step whose traffic the nodes have had time to report."""
    return step_start(now_ms - REPORT_DELAY_MS)


def history_steps(now_ms: int, window: TimeRange) -> range:
    """Return the start of each retained step in a window, at the finest resolution that covers it."""
    from_ms, to_ms = window.resolve(now_ms)
    age_ms = min(now_ms - from_ms, MAX_WINDOW_MS)
    step_ms = min(step for step, retention_ms in RETENTION_BY_STEP_MS.items() if retention_ms >= age_ms)

    if window.to_ms is not None:  # A short window in the past can lie within one step. A line needs two.
        age_ms = min(age_ms + step_ms, RETENTION_BY_STEP_MS[step_ms])
    return range(step_start(now_ms - age_ms, step_ms), to_ms + 1, step_ms)


def rewind(current: Sequence[int], changes: Mapping[int, Sequence[int]], steps: range) -> list[Sequence[int]]:
    """Return the values at the end of each step, given the current values and the change in each step."""
    values = {}
    for start_ms in sorted({*steps, *changes}, reverse=True):
        values[start_ms] = current
        if start_ms in changes:
            current = [value - change for value, change in zip(current, changes[start_ms], strict=True)]

    return [values[start_ms] for start_ms in steps]
