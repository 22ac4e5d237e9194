"""The capacity report: what runs out first, and who uses what. See docs/design/capacity-report.md."""

from __future__ import annotations

from datetime import date
from typing import Literal

import msgspec

HISTORY_DAYS = 28
"""A report covers this many days, up to and including its own."""
WEEK_DAYS = 7
DAYS_FOR_TREND = 2 * WEEK_DAYS
HORIZON_DAYS = 90
WARNING_DAYS = 14
"""A resource that runs out in fewer days is a problem."""


class Day(msgspec.Struct, frozen=True):
    """A day with recorded usage. It `is_complete` if it is over, and at least 90% of it was observed."""

    day: date
    is_complete: bool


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
    week: Usage
    """The seven days that end with the report's day."""
    compared_week: Usage
    previous_week: Usage
    days: tuple[DayUsage, ...]
    """Oldest first. Those of the report's days on which the topic did not exist are left out."""
    idle_days: int = 0
    """The complete days since the last message in or out. There may have been more before the first day."""
    unread_days: int = 0
    """The complete days since the last message out."""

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
    limit: float | None = None
    peaks: tuple[Peak, ...] = ()
    """Oldest first. A day without a measurement is left out."""
    nodes: int | None = None
    """For `node_cpu`, the number of nodes that the limit refers to."""
    busiest_node: str | None = None
    """For `node_cpu`, the URL of the node that came closest to its own limit in the last week."""
    busiest_node_ratio: float | None = None
    """The share of its CPU limit that this node used in its busiest five minutes."""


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
    """Whether the estimate rests on the growth of the last three days. Only sizes get such an estimate."""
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
