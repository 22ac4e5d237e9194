"""The capacity report: what runs out first, and who uses what.

Weekends and spikes would distort a line fitted to the daily peaks. The report instead compares each day with
the same weekday a week earlier, and takes the median difference as the growth. A spike adds one positive
difference and, a week later, one negative difference, so the median stays the same.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import date, timedelta
from itertools import pairwise
from statistics import median_low, quantiles
from typing import Literal, NamedTuple

import msgspec

HISTORY_DAYS = 28
"""A report covers this many days, up to and including its own."""
WEEK_DAYS = 7
DAYS_FOR_TREND = 2 * WEEK_DAYS
HORIZON_DAYS = 90
WARNING_DAYS = 14
"""A resource that runs out in fewer days is a problem."""
COMPLETE_SHARE = 0.9
WEEK = timedelta(days=WEEK_DAYS)

PERIOD_FILE = "period.json"
FIGURES_FILE = "figures.json"
"""The job's output: a `Period`, and one `Figures` per line."""


class Day(msgspec.Struct, frozen=True):
    """A day with recorded usage. It `is_complete` if it is over, and at least 90% of it was observed."""

    day: date
    is_complete: bool


class Period(msgspec.Struct, frozen=True, kw_only=True):
    """The days that a report covers, oldest first. The last is the report's own."""

    created_at_ms: int
    days: tuple[Day, ...]

    @property
    def last_day(self) -> date:
        return self.days[-1].day

    @property
    def week(self) -> list[date]:
        return [recorded.day for recorded in self.days if recorded.day > self.last_day - WEEK]

    @property
    def complete_days(self) -> list[date]:
        return [recorded.day for recorded in self.days if recorded.is_complete]

    @property
    def compared_days(self) -> list[date]:
        """The days of the last week that are complete, and were complete a week earlier too."""
        complete = self.complete_days
        return [day for day in self.week if day in complete and day - WEEK in complete]


# Who uses what


class Usage(msgspec.Struct, frozen=True, kw_only=True):
    """The usage in a period, including its idle time. Each field can be added up over topics.

    `storage_bytes` is the size at the end of the period. The other fields can also be added up over days.
    """

    messages_in: int = 0
    bytes_in: int = 0
    messages_out: int = 0
    bytes_out: int = 0
    storage_bytes: int = 0
    segment_hours: float = 0


class DayUsage(Usage, frozen=True, kw_only=True):
    day: date


class ConsumerUsage(msgspec.Struct, frozen=True, kw_only=True):
    """A subscription's consumers during those `observed_hours` of a week in which their number is known."""

    name: str
    consumer_hours: float
    observed_hours: float
    peak_consumers: int


Activity = Literal["unused", "unread"]


class TopicUsage(msgspec.Struct, frozen=True, kw_only=True):
    """The usage of one topic. Without `name` and `incarnation`, that of all deleted topics of a namespace.

    The weekly change is that from `previous_week` to `compared_week`. Both have only the weekdays that are
    complete in both weeks, so that an unfinished or missing day does not look like a change.
    """

    tenant: str
    namespace: str
    name: str | None = None
    incarnation: int | None = None
    created_at_ms: int
    """When the topic was created, or the first of the deleted ones."""
    week: Usage
    """The seven days that end with the report's day."""
    compared_week: Usage
    previous_week: Usage
    days: tuple[DayUsage, ...]
    """Oldest first. Those of the report's days on which the topic did not exist are left out."""
    idle_days: int = 0
    """The complete days since the last message in or out. There may have been more before the first day."""
    unread_days: int = 0
    """The complete days since the last message out. A replicated topic counts as read when written."""
    incomplete_days: tuple[date, ...] = ()
    """The days on which some of an attached topic's traffic went uncounted."""
    subscriptions: tuple[ConsumerUsage, ...] = ()
    """Those that had consumers in the week."""

    @property
    def activity(self) -> Activity | None:
        """Whether the topic was `unused` for a week, or written but `unread`. None for any other topic."""
        if self.idle_days >= WEEK_DAYS:
            return "unused"
        return "unread" if self.unread_days >= WEEK_DAYS else None


def weekly_change(compared: float, previous: float) -> float | None:
    """Return the relative change, such as 0.25 for a quarter more. None if there was nothing before."""
    return compared / previous - 1 if previous else None


# What runs out first

ResourceKind = Literal["node_cpu", "disk", "wal", "commits", "tenant_storage", "total_storage", "storage"]
"""The first four belong to the cluster. The others are the quotas of a tenant, a namespace and a topic.

`node_cpu` is in cores, `wal` in bytes per second, `commits` in commits per second, and the others in bytes.
"""
CLUSTER_KINDS: tuple[ResourceKind, ...] = ("node_cpu", "disk", "wal", "commits")

Verdict = Literal[
    "reached", "runs_out", "beyond_horizon", "no_clear_growth", "not_enough_data", "no_limit", "not_measured"
]
"""Only `reached` and `runs_out` come with `days_left`. `beyond_horizon` means more than `HORIZON_DAYS`.

`no_limit` means that no budget is set, or that the resource cannot have one, like `commits`.
"""


class Peak(msgspec.Struct, frozen=True):
    """A day's busiest five minutes, or its largest size. An incomplete day may have had a higher peak."""

    day: date
    value: float
    is_complete: bool


class Resource(msgspec.Struct, frozen=True, kw_only=True):
    """Something that can run out, with its history. A quota has the names of its owner.

    The limit of `node_cpu` is what the nodes can sustain after losing one of them, if there are several.
    """

    kind: ResourceKind
    tenant: str | None = None
    namespace: str | None = None
    name: str | None = None
    incarnation: int | None = None
    created_at_ms: int | None = None
    """For the quota of a tenant or a namespace, when that owner was created."""
    limit: float | None = None
    peaks: tuple[Peak, ...] = ()
    """Oldest first. A day without a measurement is left out."""
    nodes: int | None = None
    """For `node_cpu`, the number of nodes that the limit refers to."""
    busiest_node: str | None = None
    """For `node_cpu`, the URL of the node that came closest to its own limit in the last week."""
    busiest_node_ratio: float | None = None
    """The share of its CPU limit that this node used in its busiest five minutes."""


class Figures(msgspec.Struct, frozen=True):
    """A line of the job's output, which has one of these fields."""

    topic: TopicUsage | None = None
    resource: Resource | None = None


class Outlook(msgspec.Struct, frozen=True, kw_only=True):
    """When a resource runs out. Days count from the report's day."""

    resource: Resource
    verdict: Verdict
    used: float | None = None
    """The present peak, from which the growth is extrapolated. None if it was `not_measured`."""
    weekly_growth: float | None = None
    """In the resource's unit. None without enough data."""
    days_left: int | None = None
    earliest_days: int | None = None
    """With `latest_days`, the likely range of `days_left`. A provisional estimate has none."""
    latest_days: int | None = None
    is_provisional: bool = False
    """Whether the estimate rests on the growth of the last few days. Only sizes get such an estimate."""
    complete_days: int = 0
    """How many of the `DAYS_FOR_TREND` days that a trend needs are there."""
    growing_namespaces: tuple[str, ...] = ()
    """Up to three `tenant/namespace` that added most to the use of a cluster's resource or a tenant's."""

    @property
    def is_urgent(self) -> bool:
        return self.days_left is not None and self.days_left < WARNING_DAYS


class CapacityReport(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a `daily_report` job, for a superuser."""

    day: date
    created_at_ms: int
    days: tuple[Day, ...]
    """Oldest first. Nothing is known about a day that is left out."""
    compared_days: int
    """The number of weekdays in each topic's `compared_week`. With 0, the weekly change is unknown."""
    outlooks: tuple[Outlook, ...]
    """The most urgent first. Each of the `CLUSTER_KINDS` is there exactly once."""
    topics: tuple[TopicUsage, ...]


# The rules

SIZE_KINDS: tuple[ResourceKind, ...] = ("disk", "tenant_storage", "total_storage", "storage")
SPIKE_FACTOR = 1.5
BUSY_WEEKDAY_SHARE = 0.5
MIN_BUSY_PAIRS = 3
PROVISIONAL_DAYS = 3
WORKING_DAYS = 5
SURGE_FACTOR = 2
MAX_GROWING_NAMESPACES = 3


class _Growth(NamedTuple):
    """The quartiles of the growth per day."""

    lower: float
    median: float
    upper: float


def assess(resource: Resource, *, day: date) -> Outlook:
    """Estimate when a resource runs out, as seen on `day`."""
    last_week = [peak for peak in resource.peaks if peak.day > day - WEEK]
    if not last_week:
        return Outlook(resource=resource, verdict="not_measured")

    is_size = resource.kind in SIZE_KINDS
    complete_peaks = {peak.day: peak.value for peak in resource.peaks if peak.is_complete}
    differences = _list_weekly_differences(complete_peaks)
    # Deleted messages no longer take space, but last week's busy hour is likely to return.
    present = last_week[-1] if is_size else _find_usual_peak(last_week, complete_peaks)

    growth = _estimate_growth(differences, complete_peaks) if len(differences) >= WEEK_DAYS else None
    is_provisional = False
    if is_size:
        growth, is_provisional = _follow_recent_size(growth, differences, complete_peaks, day)

    outlook = Outlook(
        resource=resource,
        verdict="not_enough_data",
        used=present.value,
        weekly_growth=None if growth is None else growth.median * WEEK_DAYS,
        is_provisional=is_provisional,
        complete_days=min(len(complete_peaks), WEEK_DAYS + len(differences), DAYS_FOR_TREND),
    )
    if resource.limit is None:
        return msgspec.structs.replace(outlook, verdict="no_limit")

    # With a single day, nothing tells a rate's usual peak from a spike.
    room = resource.limit - present.value
    if room <= 0 and (is_size or len(last_week) > 1):
        return msgspec.structs.replace(outlook, verdict="reached", days_left=0)

    if growth is None:
        return outlook
    return _extrapolate(outlook, growth, room=room, elapsed_days=(day - present.day).days)


def _extrapolate(outlook: Outlook, growth: _Growth, *, room: float, elapsed_days: int) -> Outlook:
    if growth.lower <= 0:
        return msgspec.structs.replace(outlook, verdict="no_clear_growth")

    latest_days, likely_days, earliest_days = (
        max(0, round(room / per_day) - elapsed_days) for per_day in growth
    )
    if likely_days > HORIZON_DAYS:
        return msgspec.structs.replace(outlook, verdict="beyond_horizon")

    dated = msgspec.structs.replace(outlook, verdict="runs_out", days_left=likely_days)
    if outlook.is_provisional:
        return dated
    return msgspec.structs.replace(dated, earliest_days=earliest_days, latest_days=latest_days)


def _list_weekly_differences(values: Mapping[date, float]) -> dict[date, float]:
    """Compare each day with the same weekday a week earlier, which cancels weekends."""
    return {day: value - values[day - WEEK] for day, value in values.items() if day - WEEK in values}


def _find_usual_peak(last_week: Sequence[Peak], complete: Mapping[date, float]) -> Peak:
    """Return the week's highest peak, unless it is far above both the others and its own weekday before."""
    highest, *others = sorted(last_week, key=lambda peak: (peak.value, peak.day), reverse=True)
    if not others:
        return highest

    second = others[0]
    precedent = max(second.value, complete.get(highest.day - WEEK, 0))
    is_spike = highest.value > SPIKE_FACTOR * precedent
    return second if is_spike else highest


def _estimate_growth(differences: Mapping[date, float], values: Mapping[date, float]) -> _Growth:
    by_weekday = defaultdict(list)
    for day, value in values.items():
        by_weekday[day.weekday()].append(value)
    usual_by_weekday = {weekday: median_low(weekday_values) for weekday, weekday_values in by_weekday.items()}

    # Two idle days in seven would put the lower quartile at zero, however fast the busy days grow.
    threshold = BUSY_WEEKDAY_SHARE * max(usual_by_weekday.values())
    busy_differences = [
        difference for day, difference in differences.items() if usual_by_weekday[day.weekday()] >= threshold
    ]
    counted = busy_differences if len(busy_differences) >= MIN_BUSY_PAIRS else differences.values()

    lower, median, upper = quantiles(counted, n=4, method="inclusive")
    return _Growth(lower / WEEK_DAYS, median / WEEK_DAYS, upper / WEEK_DAYS)


def _follow_recent_size(
    growth: _Growth | None, differences: Mapping[date, float], sizes: Mapping[date, float], day: date
) -> tuple[_Growth | None, bool]:
    """Correct a size's long-term growth by its last days. Also return whether the result is provisional."""
    if growth is not None and differences[max(differences)] <= 0:
        # Retention has caught up with the writes, or messages were deleted.
        growth = _Growth(0, 0, 0)

    last = day if day in sizes else day - timedelta(days=1)
    per_day = max(_find_steady_growth(sizes, last), _find_working_week_growth(sizes, last))
    expected_per_day = growth.median if growth is not None and growth.lower > 0 else 0
    if per_day > SURGE_FACTOR * expected_per_day:
        return _Growth(per_day, per_day, per_day), True
    return growth, False


def _find_steady_growth(sizes: Mapping[date, float], last: date) -> float:
    """Return the least growth on the last few days, if they led to the largest size in a week, or else 0."""
    days = [last - timedelta(days=days_ago) for days_ago in range(PROVISIONAL_DAYS, -1, -1)]
    if not sizes.keys() >= set(days):
        return 0

    # Under a short retention, the size follows the traffic, and so rises after every weekend.
    if any(size >= sizes[last] for earlier, size in sizes.items() if last - WEEK <= earlier < last):
        return 0
    return max(0, min(sizes[later] - sizes[earlier] for earlier, later in pairwise(days)))


def _find_working_week_growth(sizes: Mapping[date, float], last: date) -> float:
    """Return the growth per day of a size that grew on five of the last seven days, or else 0."""
    days = [last - timedelta(days=days_ago) for days_ago in range(WEEK_DAYS, -1, -1)]
    if not sizes.keys() >= set(days):
        return 0

    daily_growth = sorted((sizes[later] - sizes[earlier] for earlier, later in pairwise(days)), reverse=True)
    working_days_growth = WORKING_DAYS * daily_growth[WORKING_DAYS - 1]
    net_growth = sum(daily_growth)

    # Under a short retention, the weekend takes back what the working days have added.
    if working_days_growth <= 0 or net_growth < working_days_growth / 2:
        return 0
    return min(working_days_growth, net_growth) / WEEK_DAYS


# Assembling the report

_Measure = Callable[[Usage], float]


def _count_messages(usage: Usage) -> float:
    return usage.messages_in + usage.messages_out


_CAUSES: Mapping[ResourceKind, _Measure] = {
    "node_cpu": _count_messages,
    "commits": _count_messages,
    "wal": lambda usage: usage.bytes_in,
    "disk": lambda usage: usage.storage_bytes,
    "tenant_storage": lambda usage: usage.storage_bytes,
}
"""What a namespace's share of a resource mostly depends on."""


def build_report(
    period: Period, resources: Iterable[Resource], topics: Sequence[TopicUsage]
) -> CapacityReport:
    """Apply the rules to the job's output."""
    by_tenant = defaultdict(list)
    for topic in topics:
        by_tenant[topic.tenant].append(topic)

    outlooks = []
    for resource in resources:
        outlook = assess(resource, day=period.last_day)
        if resource.kind in _CAUSES and (outlook.weekly_growth or 0) > 0:
            users = topics if resource.tenant is None else by_tenant[resource.tenant]
            growing = _find_growing_namespaces(users, _CAUSES[resource.kind])
            outlook = msgspec.structs.replace(outlook, growing_namespaces=growing)
        outlooks.append(outlook)

    return CapacityReport(
        day=period.last_day,
        created_at_ms=period.created_at_ms,
        days=period.days,
        compared_days=len(period.compared_days),
        outlooks=tuple(sorted(outlooks, key=_urgency)),
        topics=tuple(topics),
    )


def _find_growing_namespaces(topics: Iterable[TopicUsage], measure: _Measure) -> tuple[str, ...]:
    added: defaultdict[str, float] = defaultdict(float)
    for topic in topics:
        change = measure(topic.compared_week) - measure(topic.previous_week)
        added[f"{topic.tenant}/{topic.namespace}"] += change

    growing = sorted((name for name in added if added[name] > 0), key=lambda name: (-added[name], name))
    return tuple(growing[:MAX_GROWING_NAMESPACES])


def _urgency(outlook: Outlook) -> tuple[bool, int, float, str]:
    """Sort by the days left, with the outlooks without a date last, and then the fullest first."""
    limit = outlook.resource.limit
    used_share = (outlook.used or 0) / limit if limit else 0
    has_no_date = outlook.days_left is None
    return has_no_date, outlook.days_left or 0, -used_share, outlook.resource.kind
