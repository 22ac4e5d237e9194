"""The load of segments: rates, hot keys, projections and history."""

import math
import sys
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from scalable.domain.errors import MalformedLoadReport
from scalable.domain.keyspace import HashRange, key_hash
from scalable.domain.segments import Segment
from scalable.domain.subscriptions.balance import AssignmentPlan
from scalable.domain.subscriptions.key_ranges import KeyRange, find_overlapping
from scalable.domain.topics import Layout

# Rates, as PIP-483 defines them

DEFAULT_CHANGE_THRESHOLD = 0.25
IDLE_INTERVAL_SECONDS = 10
"""A node's reporting interval when no topic requires a shorter one."""
WATERMARK_WINDOWS = 3
REPORTER_LEASE_SECONDS = 15.0
MIN_STALE_SECONDS = 60
"""The shortest time after which load counts as stale.

The health check uses it too, so no topic waits for load data while the load reporter counts as healthy.
"""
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
        if all(0 <= rate < math.inf for rate in self.values):
            return

        for metric, rate in self.by_metric().items():
            if not 0 <= rate < math.inf:
                raise MalformedLoadReport(problem=f"{metric} is {rate}")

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
    The same applies to `node_share`, the fraction of a node's capacity that would move with the segment.
    """

    rates: SegmentRates
    modified_at_ms: int
    trend: Trend | None = None
    node_share: float | None = None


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


@dataclass(frozen=True, slots=True)
class LoadCoverage:
    """How far the load pipeline has reported. A time is None if there is none yet.

    Attributes:
        watermark_ms: The time up to which the rates are complete.
        resumed_at_ms: The end of the last outage. The rates say nothing about the load during the outage.
        rollups_until_ms: The time up to which the rollups are complete. They catch up after the rates.
    """

    watermark_ms: int | None
    resumed_at_ms: int | None
    rollups_until_ms: int | None

    @property
    def lacks_rollups(self) -> bool:
        """Whether a peak during the last outage may still be unknown."""
        return (self.rollups_until_ms or 0) < (self.resumed_at_ms or 0)

    def since_outage(self, record: LoadRecord) -> LoadRecord:
        """Count a load as steady only since the last outage, in which it may have risen and fallen again."""
        if self.resumed_at_ms is None or record.modified_at_ms >= self.resumed_at_ms:
            return record
        return replace(record, modified_at_ms=self.resumed_at_ms)


def stale_after_seconds(rate_window_seconds: float) -> float:
    """Return the age of the load pipeline's watermark at which load is treated as unknown."""
    return float(max(WATERMARK_WINDOWS * rate_window_seconds, MIN_STALE_SECONDS))


def exceeds_change(before: Any, after: Any, threshold: float) -> Any:
    """Return whether a rate moved by more than `threshold` of its value. Arrays are compared by element."""
    return abs(after - before) > threshold * before


# Hot keys
#
# The sketch is the Misra-Gries summary (1982), merged as in Agarwal et al., "Mergeable Summaries" (2012). It
# has a fixed size. A key's true frequency is between `count` and `count + error`. A key that is not in the
# sketch has a count of 0.

HOT_KEYS_CAPACITY = 64
MAX_KEY_LENGTH = 100
_KEY_PREFIX = 80


@dataclass(slots=True)
class HotKeys:
    """Approximate counts for at most `capacity` keys, out of `seen` observations."""

    capacity: int = HOT_KEYS_CAPACITY
    seen: int = 0
    error: int = 0
    counts: dict[str, int] = field(default_factory=dict)

    def add(self, keys: Iterable[str]) -> None:
        counts = Counter(keys)
        self.merge(counts, seen=counts.total(), error=0)

    def merge(self, counts: Mapping[str, int], *, seen: int, error: int) -> None:
        """Merge the contents of another sketch into this one."""
        for key, count in counts.items():
            self.counts[key] = self.counts.get(key, 0) + count
        self.seen += seen
        self.error += error
        self._shrink(self.capacity)

    def top(self, limit: int) -> HotKeys:
        """Return a copy that has at most `limit` keys."""
        sketch = HotKeys(self.capacity, self.seen, self.error, dict(self.counts))
        sketch._shrink(limit)
        return sketch

    def _shrink(self, limit: int) -> None:
        """Keep at most `limit` keys by subtracting the highest evicted count from all counts."""
        if len(self.counts) <= limit:
            return

        decrement = sorted(self.counts.values(), reverse=True)[limit]
        self.counts = {key: count - decrement for key, count in self.counts.items() if count > decrement}
        self.error += decrement


def abbreviate_key(key: str) -> str:
    """Shorten a long key to a prefix and its hash."""
    return key if len(key) <= MAX_KEY_LENGTH else f"{key[:_KEY_PREFIX]}…{key_hash(key):08x}"


# Effects of a layout change


class Reassignment(NamedTuple):
    """A key range that would change owner. `before` is None if it has no owner."""

    key: KeyRange
    before: str | None
    after: str


def estimate_share(child: HashRange, parent: HashRange, parts: Sequence[float]) -> float:
    """Estimate the fraction of the parent's traffic that falls into the child's range.

    `parts` is a histogram over equal parts of the parent's range. If it is empty or all zero, traffic is
    assumed to be uniform.
    """
    size = parent.size
    first = max(child.start - parent.start, 0)
    end = min(child.end + 1 - parent.start, size)
    if first >= end:
        return 0.0

    width_share = (end - first) / size
    if end - first == size:
        return width_share
    total = sum(parts)
    if total <= 0:
        return width_share

    load_inside = _load_below(parts, end * len(parts) / size) - _load_below(parts, first * len(parts) / size)
    return min(1.0, max(0.0, load_inside / total))


def _load_below(parts: Sequence[float], position: float) -> float:
    """Return the load of a histogram up to a fractional index."""
    index = min(int(position), len(parts) - 1)
    return sum(parts[:index]) + parts[index] * (position - index)


def scale_rates(rates: SegmentRates, share: float) -> SegmentRates:
    return SegmentRates(*(rate * share for rate in rates.by_metric().values()))


def sum_rates(all_rates: Collection[SegmentRates]) -> SegmentRates:
    if not all_rates:
        return SegmentRates()
    columns = zip(*(rates.values for rates in all_rates), strict=True)
    return SegmentRates(*(sum(column) for column in columns))


def predict_reassignments(plan: AssignmentPlan, parent_ids: Collection[int]) -> tuple[Reassignment, ...]:
    """Drain the parents in a plan with the new layout, and return the ownership changes.

    A child that stays with its parent's consumer does not count as a change.
    """
    old_owners = {key: owned.owner for key, owned in plan.owned.items() if owned.owner is not None}
    old_keys = sorted(old_owners)

    plan.drain([key for key in plan.owned if key.segment_id in parent_ids])
    plan.rebalance()

    moves = []
    for key in sorted(plan.list_readable()):
        previous_owners: list[str] = []
        for segment_id in (key.segment_id, *plan.layout.get(key.segment_id).parent_ids):
            overlapping = find_overlapping(old_keys, KeyRange(segment_id, key.hashes))
            previous_owners += [old_owners[old_key] for old_key in overlapping]

        new_owner = plan.owned[key].target
        if new_owner and new_owner not in previous_owners:
            moves.append(Reassignment(key, previous_owners[0] if previous_owners else None, new_owner))
    return tuple(moves)


# Recent load
#
# A rollup summarizes one minute of a segment's load.
#
# A segment's trend comes from its load record. Rollups give it its recent peaks and its *heat*: a histogram
# of the message rate over its hash range. A new segment inherits the peaks that its ancestors had in its
# range. In the minute of a split or merge, both parents and children have a rollup, and their messages are
# added up.

MINUTE_MS = 60_000
HEAT_MINUTES = 3
MISSING_AFTER_MINUTES = 6
"""The peaks of a segment with traffic are unknown if it has had no rollup for this long."""
IDLE_PEAK_SECONDS = 60
"""The peak window of a range that has become idle."""
MAX_OUTBOUND_FACTOR = 4.0
"""Caps the scaling of outbound rates, which do not follow inbound rates while consumers catch up."""

ByMinute = Mapping[int, float]


class MinuteLoad(NamedTuple):
    """A segment's message rate in equal parts of its range, averaged over the observed part of a minute."""

    segment_id: int
    minute_ms: int
    parts: Sequence[float]
    observed_ms: int = MINUTE_MS


@dataclass(frozen=True, slots=True)
class RecentLoad:
    """Heat, trends and peaks by active segment ID. A missing entry means that the value is unknown."""

    heat: Mapping[int, Sequence[float]] = field(default_factory=dict)
    trends: Mapping[int, Trend] = field(default_factory=dict)
    peaks: Mapping[int, Sequence[Peak]] = field(default_factory=dict)


def history_start_ms(now_ms: int, peak_seconds: float) -> int:
    """Return the earliest start of a rollup that `summarize_recent_load` needs."""
    return now_ms - max(round(peak_seconds * 1000), MISSING_AFTER_MINUTES * MINUTE_MS) - MINUTE_MS


def summarize_recent_load(
    layout: Layout,
    minutes: Iterable[MinuteLoad],
    loads: Mapping[int, LoadRecord],
    *,
    past: Mapping[int, HashRange],
    now_ms: int,
    peak_seconds: float,
    idle_share: float = 0.0,
) -> RecentLoad:
    """Summarize the recent load of the active segments.

    `past` contains the ranges of pruned segments. Rollups count only inbound messages, so the other rates
    are assumed to be proportional to them. A segment whose rate is below `idle_share` of its highest peak
    keeps only the peaks of the last IDLE_PEAK_SECONDS.
    """
    rollups = [
        rollup for rollup in minutes if rollup.segment_id in layout.segments or rollup.segment_id in past
    ]
    history = _by_active_segment(layout, past, rollups)

    peaks = {}
    since_ms = now_ms - MISSING_AFTER_MINUTES * MINUTE_MS
    for segment_id, by_minute in history.items():
        if not by_minute and segment_id not in loads:
            continue
        rates = loads[segment_id].rates if segment_id in loads else SegmentRates()
        if _is_history_missing(rates, by_minute, since_ms):
            continue

        segment_peaks = _peaks(rates, by_minute, now_ms, peak_seconds)
        # The last peak is the highest.
        if segment_peaks and rates.msg_rate_in < idle_share * segment_peaks[-1].rates.msg_rate_in:
            segment_peaks = _peaks(rates, by_minute, now_ms, min(peak_seconds, IDLE_PEAK_SECONDS))
        peaks[segment_id] = segment_peaks

    heat = _heat(layout, rollups, now_ms - HEAT_MINUTES * MINUTE_MS)
    trends = {
        segment_id: record.trend
        for segment_id, record in loads.items()
        if record.trend and segment_id in history
    }
    return RecentLoad(heat=heat, trends=trends, peaks=peaks)


def _by_active_segment(
    layout: Layout, past: Mapping[int, HashRange], minutes: Iterable[MinuteLoad]
) -> dict[int, ByMinute]:
    """Return the inbound message rate in each active segment's range, by minute.

    The messages of all segments that overlapped the range in a minute are added up and divided by the
    longest observed time among them. A sealed segment is observed until the end of its last minute.
    """
    messages: dict[int, dict[int, float]] = {
        segment.segment_id: defaultdict(float) for segment in layout.active
    }
    observed_ms: dict[int, dict[int, int]] = {
        segment.segment_id: defaultdict(int) for segment in layout.active
    }
    ends = [segment.hash_range.end for segment in layout.active]

    for source_id, at_ms, parts, duration_ms in minutes:
        if source_id in messages:
            shares = [(source_id, 1.0)]
        else:
            source = past.get(source_id) or layout.segments[source_id].hash_range
            successors = _overlapping_segments(layout, ends, source)
            shares = [
                (segment.segment_id, estimate_share(segment.hash_range, source, parts))
                for segment in successors
            ]

        total = sum(parts) * duration_ms
        for segment_id, share in shares:
            messages[segment_id][at_ms] += total * share
            observed_ms[segment_id][at_ms] = max(observed_ms[segment_id][at_ms], duration_ms)

    rates: dict[int, ByMinute] = {}
    for segment_id, by_minute in messages.items():
        rates[segment_id] = {
            at_ms: sent / observed_ms[segment_id][at_ms] for at_ms, sent in by_minute.items()
        }
    return rates


def _overlapping_segments(layout: Layout, ends: Sequence[int], hash_range: HashRange) -> Iterable[Segment]:
    """Yield the active segments that overlap a range. `ends` lists their end hashes in order."""
    for index in range(bisect_left(ends, hash_range.start), len(ends)):
        if layout.active[index].hash_range.start > hash_range.end:
            return
        yield layout.active[index]


def _heat(layout: Layout, minutes: Iterable[MinuteLoad], since_ms: int) -> dict[int, Sequence[float]]:
    """Return each active segment's latest histogram that has traffic and is not older than `since_ms`."""
    heat = {}
    for rollup in sorted(minutes, key=lambda rollup: rollup.minute_ms):
        segment = layout.segments.get(rollup.segment_id)
        if rollup.minute_ms < since_ms or segment is None or not segment.is_active:
            continue
        if sum(rollup.parts) > 0:
            heat[rollup.segment_id] = rollup.parts
    return heat


def _is_history_missing(rates: SegmentRates, by_minute: ByMinute, since_ms: int) -> bool:
    """Return whether a segment has traffic but no recent rollups. Idle segments normally have none."""
    return rates.msg_rate_in > 0 and not any(at_ms >= since_ms for at_ms in by_minute)


def _peaks(rates: SegmentRates, by_minute: ByMinute, now_ms: int, peak_seconds: float) -> tuple[Peak, ...]:
    """Return the minutes that were busier than both the current rate and every later minute.

    A peak expires `peak_seconds` after the end of its minute.
    """
    peaks: list[Peak] = []
    highest_rate = rates.msg_rate_in
    for at_ms, rate in sorted(by_minute.items(), reverse=True):
        until_ms = at_ms + MINUTE_MS + round(peak_seconds * 1000)
        if until_ms > now_ms and rate > highest_rate:
            highest_rate = rate
            peaks.append(Peak(_scale_to_rate(rates, rate), until_ms))
    return tuple(peaks)


def _scale_to_rate(rates: SegmentRates, msg_rate_in: float) -> SegmentRates:
    """Scale all rates to a higher inbound message rate, with a capped factor for outbound rates."""
    if rates.msg_rate_in <= 0:
        return SegmentRates(msg_rate_in, rates.bytes_rate_in, rates.msg_rate_out, rates.bytes_rate_out)
    factor = msg_rate_in / rates.msg_rate_in
    outbound_factor = min(factor, MAX_OUTBOUND_FACTOR)
    return SegmentRates(
        msg_rate_in,
        rates.bytes_rate_in * factor,
        rates.msg_rate_out * outbound_factor,
        rates.bytes_rate_out * outbound_factor,
    )


# Rollup tiers
#
# Each tier's retention starts on a full hour, so a coarser rollup never straddles the start of a finer tier.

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
    observed_until_ms = sealed_ms - sealed_ms % MINUTE_MS + MINUTE_MS
    if width_ms == MINUTE_MS:
        observed_until_ms = min(observed_until_ms, active_from_ms + observed_ms)

    observed_after_seal_ms = max(0, observed_until_ms - sealed_ms)
    active_ms = sealed_ms - active_from_ms
    return max(0, min(observed_ms - observed_after_seal_ms, active_ms))


# Load map
#
# The map is a grid of hash ranges and time steps. Narrow segments share rows.

BAND_HASHES = 1_024
"""Segments narrower than this share a row with their narrow neighbours."""
MAX_LOAD_RATIO = 1e6
"""Keeps ratios finite when a threshold is close to zero."""


class ThresholdPeriod(NamedTuple):
    """The split thresholds, in the order of METRICS, from a time until the next period."""

    from_ms: int
    thresholds: tuple[float, ...]


def compare_with_thresholds(
    rates: Sequence[float], periods: Sequence[ThresholdPeriod], *, at_ms: int
) -> float | None:
    """Return the highest ratio of a rate to its threshold at a time, or None if that is not known."""
    period = next((period for period in reversed(periods) if period.from_ms <= at_ms), None)
    if period is None:
        return None

    ratios = (rate / threshold for rate, threshold in zip(rates, period.thresholds, strict=True))
    return min(max(ratios), MAX_LOAD_RATIO)


class Stretch(NamedTuple):
    """A segment's mean rates, in the order of METRICS, in the part of a time step in which it was active."""

    rates: Sequence[float]
    duration_ms: int


def rates_of_a_minute(own: Stretch, adjacent: Stretch | None) -> Sequence[float]:
    """Return a step's rates, measured over at least a minute.

    One batch in a segment's first 50 ms is no overload, and a segment that is split in a minute's second
    second has not cooled down. The segment's adjacent step therefore supplies the rest of the minute.
    """
    if own.duration_ms >= MINUTE_MS:
        return own.rates

    other = adjacent or Stretch(own.rates, 0)
    borrowed_ms = min(MINUTE_MS - own.duration_ms, other.duration_ms)
    return [
        (rate * own.duration_ms + other_rate * borrowed_ms) / MINUTE_MS
        for rate, other_rate in zip(own.rates, other.rates, strict=True)
    ]


class Cell(NamedTuple):
    """A segment's highest ratio of a rate to its split threshold, and its incoming rate and histogram."""

    ratio: float | None
    msg_rate_in: float
    histogram: Sequence[float]


class SegmentHistory(NamedTuple):
    """A segment's cells by time step, for the period in which it was active."""

    hash_range: HashRange
    from_ms: int
    to_ms: int
    cells: Mapping[int, Cell]


@dataclass(frozen=True, slots=True)
class Row:
    """One ratio per time step, or None where no traffic was recorded or the thresholds are not known.

    `rates` has the incoming messages per second of the steps whose thresholds are not known.
    """

    hash_range: HashRange
    from_ms: int
    to_ms: int
    ratios: Sequence[float | None]
    rates: Mapping[int, float]


def build_load_map_rows(
    segments: Iterable[SegmentHistory], *, steps: int, within_segments: bool
) -> list[Row]:
    """Return the rows of the map. A shared row shows its hottest segment."""
    rows: list[Row] = []
    bands: dict[int, list[SegmentHistory]] = {}
    for segment in segments:
        if segment.hash_range.size < BAND_HASHES:
            bands.setdefault(segment.hash_range.start // BAND_HASHES, []).append(segment)
        elif within_segments and segment.hash_range.size >= 2 * BAND_HASHES:
            rows.extend(_divide(segment, steps))
        else:
            rows.append(_combine([segment], steps))

    return rows + [_combine(band, steps) for band in bands.values()]


def _combine(segments: Sequence[SegmentHistory], steps: int) -> Row:
    ratios: dict[int, float] = {}
    rates: dict[int, float] = {}
    for segment in segments:
        for step, cell in segment.cells.items():
            if cell.ratio is None:
                rates[step] = max(cell.msg_rate_in, rates.get(step, 0.0))
            else:
                ratios[step] = max(cell.ratio, ratios.get(step, cell.ratio))

    start = min(segment.hash_range.start for segment in segments)
    end = max(segment.hash_range.end for segment in segments)
    return Row(
        hash_range=HashRange(start, end),
        from_ms=min(segment.from_ms for segment in segments),
        to_ms=max(segment.to_ms for segment in segments),
        ratios=[ratios.get(step) for step in range(steps)],
        rates=rates,
    )


def _divide(segment: SegmentHistory, steps: int) -> Iterator[Row]:
    """Yield one row for each part of a wide segment's hash range.

    The busiest part shows the load ratio of the whole segment, and the others are scaled relative to it.
    """
    parts = segment.hash_range.parts(segment.hash_range.size // BAND_HASHES)
    ratios = {}
    rates = {}
    for step, cell in segment.cells.items():
        shares = [estimate_share(part, segment.hash_range, cell.histogram) for part in parts]
        busiest = max(shares)
        if cell.ratio is None:
            rates[step] = [cell.msg_rate_in * share / busiest for share in shares]
        else:
            ratios[step] = [cell.ratio * share / busiest for share in shares]

    for index, part in enumerate(parts):
        values = [ratios[step][index] if step in ratios else None for step in range(steps)]
        part_rates = {step: by_part[index] for step, by_part in rates.items()}
        yield Row(part, segment.from_ms, segment.to_ms, values, part_rates)
