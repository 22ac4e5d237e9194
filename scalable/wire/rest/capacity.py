"""The capacity report."""

from typing import NotRequired, TypedDict

from scalable.domain.reports.capacity import Activity, ResourceKind, Verdict
from scalable.wire.rest.common import Page


class UsageAmounts(TypedDict):
    """The usage in a period, including its idle time. `storageBytes` is the size at the period's end."""

    messagesIn: int
    bytesIn: int
    messagesOut: int
    bytesOut: int
    storageBytes: int
    segmentHours: float


class UsageDay(UsageAmounts):
    """The usage on one day."""

    day: str


class UsageHistory(TypedDict):
    """The usage of some topics. `week` covers the seven days that end with the report's day.

    `weeklyChange` has the fields of `week`, with 0.25 for a quarter more than in the week before. It compares
    only the weekdays that are complete in both weeks, and is null if there are none or the earlier use was 0.
    `topicCount` leaves out deleted topics.

    On the `incompleteDays`, some traffic of an attached topic went uncounted. If one of them is in the week,
    `weekIncomplete` is set. If one is in either week, the change of the traffic is null.
    """

    topicCount: int
    incompleteDays: NotRequired[list[str]]
    weekIncomplete: NotRequired[bool]
    week: UsageAmounts
    weeklyChange: dict[str, float | None]
    days: list[UsageDay]


class CapacityDay(TypedDict):
    """A day with recorded usage. It is `complete` if it was over, and at least 90% of it was observed."""

    day: str
    complete: bool


class CapacityReport(UsageHistory):
    """The latest capacity report, with the total of the caller's topics. It covers up to 28 days.

    Nothing is known about a day that is not in `recordedDays`. `comparedDays` counts the weekdays that the
    weekly change rests on. A report is `stale` if a nightly job has since been missed.
    """

    day: str
    createdAtMs: int
    stale: bool
    recordedDays: list[CapacityDay]
    comparedDays: int
    tenantCount: int
    namespaceCount: int


class OwnerUsage(UsageHistory):
    """The usage of a tenant, a namespace or a topic. The names below the listed level are null.

    In a list of topics, a row without a `topic` adds up the deleted topics of its namespace.
    `idleDays` counts a topic's complete days since its last message in or out, and `unreadDays` those since
    its last message out. From seven days, its `activity` is `unused` or `unread`.
    """

    tenant: str
    namespace: str | None
    topic: str | None
    activity: Activity | None
    idleDays: int | None
    unreadDays: int | None


class UsagePage(Page):
    """A page of the usage in the report of `day`."""

    day: str
    usage: list[OwnerUsage]


class PeriodSums(TypedDict):
    """The usage and load of some topics on the recorded days of a period. Deleted topics count too.

    `storageBytes` is the size at the end of the last recorded day. `peakLoad` and `overloadedMinutes` are as
    in the daily reports, and null if none of the load is known. Unless `loadComplete`, a part of it is not.
    Unless `trafficComplete`, some traffic of an attached topic went uncounted.
    """

    topicCount: int
    messagesIn: int
    bytesIn: int
    messagesOut: int
    bytesOut: int
    storageBytes: int
    meanStorageBytes: int
    segmentHours: float
    peakLoad: float | None
    overloadedMinutes: float | None
    trafficComplete: bool
    loadComplete: bool


class PeriodGroup(PeriodSums):
    """A tenant, a namespace, a topic, or the topics with one value of a property. The other names are null.

    Each day counts under the value that the topic had at the day's end. `propertyValue` is null for the
    topics without the property. Unless `propertyKnown`, their properties were not recorded on those days.
    """

    tenant: str | None
    namespace: str | None
    topic: str | None
    deleted: bool | None
    propertyValue: str | None
    propertyKnown: bool | None


class PeriodGaps(TypedDict):
    """Nothing is known about the `missingDays`. The `partialDays` were not over, or not fully observed.

    The `daysLackingLoad` have their usage, but no complete daily report.
    """

    missingDays: list[str]
    partialDays: list[str]
    daysLackingLoad: list[str]


class PeriodReport(PeriodGaps, Page):
    """A page of a period's groups, and the `total` of all pages. That is null if every day is missing.

    The period ends today at the latest. `firstKeptDay` is the oldest day that any period can have.
    """

    firstDay: str
    lastDay: str
    firstKeptDay: str | None
    total: PeriodSums | None
    groups: list[PeriodGroup]


class ConsumerHours(TypedDict):
    """The consumers of an application, which is all subscriptions of one name, in the report's last week.

    A consumer of several topics counts once for each. `peakConsumers` adds up the subscriptions' peaks, and
    `fixedConsumerHours` is what running that many all the time would have used. `savedRatio` is 0.25 if the
    application used a quarter less. Both figures cover only the time in which the consumers were recorded,
    which is `observedHours` for the subscription with the longest record.
    """

    application: str
    subscriptionCount: int
    consumerHours: float
    peakConsumers: int
    fixedConsumerHours: float
    savedRatio: float
    observedHours: float


class ConsumerHoursPage(Page):
    """A page of the applications that had consumers in the report of `day`, most consumer-hours first."""

    day: str
    applications: list[ConsumerHours]


class ResourcePeak(CapacityDay):
    """A day's busiest five minutes, or its largest size."""

    value: float


class ResourceOutlook(TypedDict):
    """When a resource runs out. `owner` is a quota's tenant, namespace or topic, and null for the cluster.

    `used`, `limit` and `weeklyGrowth` are in cores for `node_cpu`, bytes per second for `wal`, commits per
    second for `commits`, and otherwise in bytes. An unknown figure is null.

    `daysLeft` counts from the report's day, and probably lies between `earliestDays` and `latestDays`. It is
    `provisional` if it rests on only a few days. A trend needs 14 `completeDays`.
    `growingNamespaces` added most to the use. The last three fields belong to `node_cpu`.
    """

    kind: ResourceKind
    owner: str | None
    verdict: Verdict
    summary: str
    fix: str | None
    used: float | None
    limit: float | None
    weeklyGrowth: float | None
    daysLeft: int | None
    runsOutOn: str | None
    earliestDays: int | None
    latestDays: int | None
    urgent: bool
    provisional: bool
    completeDays: int
    growingNamespaces: list[str]
    peaks: list[ResourcePeak]
    nodes: int | None
    busiestNode: str | None
    busiestNodeRatio: float | None


class OutlookPage(Page):
    """A page of the resources in the report of `day`, most urgent first."""

    day: str
    outlooks: list[ResourceOutlook]
