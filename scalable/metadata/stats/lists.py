"""Build subscription lists and topic totals from the stats collector's last measurements."""

from collections.abc import Collection
from dataclasses import dataclass

from django.db.models import Count, F, Max, QuerySet, Sum

from scalable.domain.access import SYSTEM_TENANT
from scalable.domain.attached.names import is_attached
from scalable.domain.stats import LAGGING_MS, Levels, Rates
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.sizing import Consumption
from scalable.metadata import presence
from scalable.metadata.stats.history import Topics
from scalable.models import ConsumerRegistration, Subscription, SubscriptionStats, Topic

_COLUMNS = {"name": "name", "rate": "stats__ack_rate", "backlog": "stats__backlog", "lag": "stats__lag_ms"}


@dataclass(frozen=True, slots=True)
class SubscriptionFilter:
    """Filters and sort order. `search` is a case-insensitive substring of the subscription's name."""

    search: str = ""
    lagging: bool = False
    sort: str = "name"
    descending: bool = False


@dataclass(frozen=True, slots=True)
class SubscriptionSummary:
    """One entry in a subscription list. The stats are None until the first measurement."""

    subscription_id: int
    name: str
    topic: str
    type: str
    key_shared: bool
    consumers: int
    backlog: int | None
    lag_ms: int | None
    ack_rate: float | None
    consumer_capacity: float
    msg_rate_in: float
    active_segments: int

    @property
    def lag_seconds(self) -> float | None:
        return None if self.lag_ms is None else self.lag_ms / 1000

    @property
    def suggested_consumers(self) -> int:
        consumption = Consumption(
            consumers=self.consumers,
            backlog=self.backlog or 0,
            lag_ms=self.lag_ms or 0,
            ack_rate=self.ack_rate or 0,
        )
        shares_segments = self.key_shared or self.type == SubscriptionType.QUEUE
        return consumption.suggest_consumers(
            msg_rate_in=self.msg_rate_in,
            capacity=self.consumer_capacity,
            limit=None if shares_segments else self.active_segments,
        )

    @property
    def is_lagging(self) -> bool:
        return (self.lag_ms or 0) >= LAGGING_MS


@dataclass(frozen=True, slots=True)
class Totals:
    """Sums over a set of topics. `measured_at_ms` is the time of the newest measurement."""

    topics: int
    subscriptions: int
    lagging_subscriptions: int
    rates: Rates
    levels: Levels
    measured_at_ms: int | None


def list_subscriptions(
    topics: Topics, criteria: SubscriptionFilter, *, limit: int, offset: int = 0
) -> list[SubscriptionSummary]:
    """Return a page of the topics' subscriptions, with a constant number of queries."""
    column = F(_COLUMNS[criteria.sort])
    order = column.desc(nulls_last=True) if criteria.descending else column.asc(nulls_first=True)
    rows = _matching(topics, criteria).select_related("topic__namespace", "topic__stats", "stats")
    rows = rows.order_by(order, "name", "pk")
    page = list(rows.defer("stats__acknowledged")[offset : offset + limit])
    consumers = count_consumers([row.pk for row in page], {row.topic_id for row in page})
    return [_to_summary(row, consumers.get(row.pk, row.remote_consumers)) for row in page]


def most_lagging(*, limit: int) -> list[SubscriptionSummary]:
    """Return the subscriptions with the highest lag, excluding those of system topics."""
    topics = Topic.objects.exclude(namespace__tenant=SYSTEM_TENANT)
    return list_subscriptions(topics, SubscriptionFilter(sort="lag", descending=True), limit=limit)


def lagging_with_consumers(incarnations: list[int]) -> dict[int, dict[str, float]]:
    """Return the lag in seconds of the lagging subscriptions that have consumers, by topic and name."""
    lagging = _matching(incarnations, SubscriptionFilter(lagging=True))
    rows = list(lagging.values_list("pk", "topic_id", "name", "stats__lag_ms"))
    consumers = count_consumers([row[0] for row in rows], {row[1] for row in rows})
    found: dict[int, dict[str, float]] = {}
    for key, incarnation, name, lag_ms in rows:
        if key in consumers:
            found.setdefault(incarnation, {})[name] = lag_ms / 1000
    return found


def count_subscriptions(topics: Topics, criteria: SubscriptionFilter) -> int:
    return _matching(topics, criteria).count()


def sum_topics(topics: QuerySet[Topic]) -> Totals:
    sums = topics.aggregate(
        count=Count("pk"),
        newest=Max("stats__measured_at_ms"),
        **{f"total_{name}": Sum(f"stats__{name}") for name in (*Rates._fields, *Levels._fields)},
    )
    return Totals(
        topics=sums["count"],
        subscriptions=count_subscriptions(topics, SubscriptionFilter()),
        lagging_subscriptions=count_subscriptions(topics, SubscriptionFilter(lagging=True)),
        rates=Rates(*(round(sums[f"total_{name}"] or 0, 3) for name in Rates._fields)),
        levels=Levels(*(sums[f"total_{name}"] or 0 for name in Levels._fields)),
        measured_at_ms=sums["newest"],
    )


def _matching(topics: Topics, criteria: SubscriptionFilter) -> QuerySet[Subscription]:
    rows = Subscription.objects.filter(topic__in=topics)
    if criteria.search:
        rows = rows.filter(name__icontains=criteria.search)
    return rows.filter(stats__lag_ms__gte=LAGGING_MS) if criteria.lagging else rows


def count_consumers(
    subscription_ids: Collection[int], incarnations: Collection[int]
) -> dict[int | None, int]:
    """Count the consumers of subscriptions of these topics, including those in their grace period."""
    registered = ConsumerRegistration.objects.filter(subscription__in=subscription_ids)
    connected = presence.live_connections().filter(incarnation__in=incarnations)
    counts: dict[int | None, int] = {}
    for rows in (registered, connected):
        counts.update(rows.values_list("subscription_id").annotate(count=Count("name", distinct=True)))
    return counts


def _to_summary(row: Subscription, consumers: int) -> SubscriptionSummary:
    stats: SubscriptionStats | None = getattr(row, "stats", None)
    local = None if is_attached(row.topic.namespace.tenant) else stats  # Pulsar reports only the backlog.
    return SubscriptionSummary(
        subscription_id=row.pk,
        name=row.name,
        topic=str(row.topic),
        type=row.type,
        key_shared=row.key_shared,
        consumers=consumers,
        backlog=stats.backlog if stats else None,
        lag_ms=local.lag_ms if local else None,
        ack_rate=local.ack_rate if local else None,
        consumer_capacity=stats.consumer_capacity if stats else 0,
        msg_rate_in=row.topic.stats.msg_rate_in if hasattr(row.topic, "stats") else 0,
        active_segments=row.topic.active_segments,
    )
