"""The usage that is recorded for the capacity report."""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from datetime import date, datetime, time, timezone
from typing import NamedTuple

import msgspec

from scalable.domain.quotas import Quota
from scalable.domain.stats import (
    HOUR_MS,
    RETENTION_BY_STEP_MS,
    Gap,
    join_gaps,
    overlap_ms,
    rewind,
    step_start,
)
from scalable.domain.usage import BUSY_CPU_RATIO, NodeUsage

USAGE_STEP_MS = 300_000
DAY_MS = 24 * HOUR_MS
MAX_UNCOUNTED_SHARE = 0.01
"""A topic's day is incomplete if its traffic went uncounted for a larger share of the time."""


def day_start_ms(day: date, zone: timezone) -> int:
    """Return the start of the hourly step in which a day begins. At an offset of 05:30, that is at 23:30."""
    midnight = datetime.combine(day, time(), zone)
    return step_start(round(midnight.timestamp() * 1000), HOUR_MS)


# The nodes and the database


class Mean(msgspec.Struct, array_like=True):
    total: float = 0
    samples: int = 0

    def add(self, value: float | None) -> None:
        if value is not None:
            self.total += value
            self.samples += 1

    @property
    def value(self) -> float | None:
        return self.total / self.samples if self.samples else None


class ClusterStep(NamedTuple):
    """The means of one step, in the units of `ResourceKind`. None means that there was no measurement."""

    start_ms: int
    node_cpu: float | None
    disk: float | None
    wal: float | None
    commits: float | None
    busiest_node: str | None
    busiest_node_ratio: float | None


class UsageSums(msgspec.Struct, kw_only=True):
    """The samples of one step. The disk is measured only at its start."""

    disk_bytes: int
    volume_bytes: int | None
    cpu_cores: Mean = msgspec.field(default_factory=Mean)
    commit_rate: Mean = msgspec.field(default_factory=Mean)
    wal_byte_rate: Mean = msgspec.field(default_factory=Mean)
    node_ratios: dict[str, float] = msgspec.field(default_factory=dict)
    """By URL, the sum of the shares of its limit that a node used."""
    node_limits: dict[str, float] = msgspec.field(default_factory=dict)
    """By URL, the cores that the nodes of the last sample may use."""

    def add(self, nodes: Mapping[str, NodeUsage]) -> None:
        """Add a sample of the live nodes, by URL."""
        if not nodes:
            return

        self.cpu_cores.add(sum(usage.cpu_ratio for usage in nodes.values()))
        self.node_limits = {url: usage.cpu_limit_cores or 1 for url, usage in nodes.items()}
        for url, usage in nodes.items():
            self.node_ratios[url] = self.node_ratios.get(url, 0) + usage.limit_ratio

        # Every node measures the same database, but a node may lack a rate.
        database = [usage.database for usage in nodes.values() if usage.database]
        for rates in database:
            self.commit_rate.add(rates.commit_rate)
            self.wal_byte_rate.add(rates.wal_byte_rate)

    def to_step(self, start_ms: int) -> ClusterStep:
        busiest = max(self.node_ratios, key=self.node_ratios.__getitem__, default=None)
        busiest_ratio = None if busiest is None else self.node_ratios[busiest] / self.cpu_cores.samples

        return ClusterStep(
            start_ms=start_ms,
            node_cpu=self.cpu_cores.value,
            disk=self.disk_bytes,
            wal=self.wal_byte_rate.value,
            commits=self.commit_rate.value,
            busiest_node=busiest,
            busiest_node_ratio=busiest_ratio,
        )


def sustainable_cores(node_limits: Sequence[float]) -> float | None:
    """Return the CPU that the nodes can use without being saturated, after losing the largest of several."""
    if not node_limits:
        return None
    remaining = sorted(node_limits)[:-1] if len(node_limits) > 1 else node_limits
    return BUSY_CPU_RATIO * sum(remaining)


# Topics


class ExistingTopic(NamedTuple):
    incarnation: int
    tenant: str
    namespace: str
    name: str
    is_replicated: bool = False
    quota: Quota = Quota()


class Step(NamedTuple):
    """A topic's traffic during a step of its stats history, and the change in its size."""

    step_ms: int
    start_ms: int
    messages_in: int
    bytes_in: int
    messages_out: int
    bytes_out: int
    storage_bytes: int
    active_segments: int


class TopicHistory(NamedTuple):
    """A topic's last measured size, and the steps that led to it.

    `steps` has the hours, and those shorter steps in which the number of segments changed.
    """

    incarnation: int
    tenant: str
    namespace: str
    name: str
    created_at_ms: int
    deleted_at_ms: int | None
    storage_bytes: int
    active_segments: int
    steps: Sequence[Step]
    properties: Mapping[str, str] | None = None


class SubscriptionUsage(NamedTuple):
    """A subscription's consumers during the `observed_hours` of one day in which their number is known."""

    name: str
    consumer_hours: float
    observed_hours: float
    peak_consumers: int


class TopicDayUsage(NamedTuple):
    """A topic's usage on one day."""

    incarnation: int
    tenant: str
    namespace: str
    name: str
    created_at_ms: int
    is_watched: bool
    """Whether a day without traffic says anything. Not so for a new topic, or one that was out of reach."""
    messages_in: int
    bytes_in: int
    messages_out: int
    bytes_out: int
    segment_hours: float
    hourly_storage_bytes: Sequence[int]
    """The size at the end of each of the 24 hours. Hours that have not ended have the present size."""
    is_incomplete: bool = False
    subscriptions: Sequence[SubscriptionUsage] = ()
    properties: Mapping[str, str] | None = None
    """Those at the end of the day, or None if they were not recorded."""


def summarize_day(
    topic: TopicHistory, *, start_ms: int, now_ms: int, gaps: Sequence[Gap] = ()
) -> TopicDayUsage | None:
    """Return None if the topic did not exist on the day. Its steps must reach from the day until now."""
    end_ms = min(start_ms + DAY_MS, now_ms, topic.deleted_at_ms or now_ms)
    if end_ms <= start_ms or topic.created_at_ms > end_ms:
        return None

    hours = range(start_ms, start_ms + DAY_MS, HOUR_MS)
    hourly_steps = [step for step in topic.steps if step.step_ms == HOUR_MS]
    day_steps = [step for step in hourly_steps if step.start_ms in hours]

    size_changes = {step.start_ms: [step.storage_bytes] for step in hourly_steps}
    sizes = rewind([topic.storage_bytes], size_changes, hours)
    hourly_storage_bytes = []
    for hour_ms, (size_bytes,) in zip(hours, sizes, strict=True):
        is_deleted = topic.deleted_at_ms and topic.deleted_at_ms < hour_ms + HOUR_MS
        hourly_storage_bytes.append(0 if is_deleted else max(0, size_bytes))

    # The present count applies to the whole period, except that each change does not apply before it.
    segment_ms = topic.active_segments * (end_ms - start_ms)
    for at_ms, change in _date_segment_changes(topic):
        segment_ms -= change * max(0, min(at_ms, end_ms) - start_ms)

    existed_ms = end_ms - max(start_ms, topic.created_at_ms)
    is_incomplete = overlap_ms(join_gaps(gaps), start_ms, end_ms) > MAX_UNCOUNTED_SHARE * existed_ms
    return TopicDayUsage(
        incarnation=topic.incarnation,
        tenant=topic.tenant,
        namespace=topic.namespace,
        name=topic.name,
        created_at_ms=topic.created_at_ms,
        is_watched=topic.created_at_ms < start_ms and not is_incomplete,
        messages_in=sum(step.messages_in for step in day_steps),
        bytes_in=sum(step.bytes_in for step in day_steps),
        messages_out=sum(step.messages_out for step in day_steps),
        bytes_out=sum(step.bytes_out for step in day_steps),
        segment_hours=max(0, segment_ms) / HOUR_MS,
        hourly_storage_bytes=hourly_storage_bytes,
        is_incomplete=is_incomplete,
        properties=topic.properties,
    )


def _date_segment_changes(topic: TopicHistory) -> Iterator[tuple[int, int]]:
    """Yield the time and size of each change in the number of segments, at the finest resolution left.

    Every change is part of one step of each length, and the short steps expire first. Suppose that an hour
    shows +3 segments, and its remaining short steps show +1. The other +2 then happened before the first of
    those steps, and are dated to the middle of that time.
    """
    finer_changes: dict[int, int] = {}
    for step_ms in sorted(RETENTION_BY_STEP_MS):
        parts: defaultdict[int, dict[int, int]] = defaultdict(dict)
        for part_start_ms, change in finer_changes.items():
            parts[step_start(part_start_ms, step_ms)][part_start_ms] = change

        # A step whose changes cancel each other may have no row.
        recorded = {step.start_ms: step.active_segments for step in topic.steps if step.step_ms == step_ms}
        changes = dict.fromkeys(parts, 0) | recorded

        for start_ms, change in changes.items():
            unexplained_change = change - sum(parts[start_ms].values())
            earliest_ms = max(start_ms, topic.created_at_ms)
            latest_ms = min(parts[start_ms], default=start_ms + step_ms)
            yield (earliest_ms + latest_ms) // 2, unexplained_change

        finer_changes = changes
