"""Request and response types for stats summaries and their history."""

from typing import Annotated, Any, Literal

from msgspec import Meta

from scalable.api.core.parsing import Body, Query
from scalable.api.rest.schemas.common import Page, PageQuery
from scalable.api.rest.schemas.discovery import NamespaceText
from scalable.api.rest.schemas.subscriptions import SubscriptionKind
from scalable.domain.stats import MAX_WINDOW_MS, Levels, Rates
from scalable.metadata.stats import SubscriptionSummary, Totals
from scalable.services.stats.collector import History, StatsSummary

WindowSeconds = Annotated[int, Meta(ge=1, le=MAX_WINDOW_MS // 1000)]
RATE_FIELDS = ("msgRateIn", "byteRateIn", "msgRateOut", "byteRateOut")


class ClusterStatsQuery(Query):
    """`namespace` is `tenant/namespace`. The default is all namespaces outside the system tenant."""

    namespace: NamespaceText = ""


class ClusterHistoryQuery(ClusterStatsQuery):
    """The window ends now. `namespace` is `tenant/namespace`."""

    window_seconds: WindowSeconds = 3_600


class StatsHistoryQuery(Query):
    """The window ends now. Without `subscription`, the six with the largest backlogs are included."""

    window_seconds: WindowSeconds = 3_600
    subscription: str | None = None


class SearchSubscriptionsQuery(PageQuery):
    """`search` matches part of the name, ignoring case. `sort=rate` uses the acknowledgement rate."""

    namespace: NamespaceText = ""
    search: NamespaceText = ""
    lagging: bool = False
    sort: Literal["name", "rate", "backlog", "lag"] = "name"
    descending: bool = False


class SubscriptionSummaryBody(Body):
    """A subscription. `lagMs` is the age of its oldest unacknowledged message.

    It is `lagging` from 30 seconds. The stats are null until the first measurement.
    `suggestedConsumers` would handle the incoming rate and clear the backlog in five minutes.
    """

    name: str
    topic: str
    type: SubscriptionKind
    key_shared: bool
    consumer_count: int
    msg_backlog: int | None
    lag_ms: int | None
    lag_seconds: float | None
    suggested_consumers: int
    msg_ack_rate: float | None
    lagging: bool


class SubscriptionSummaryPageBody(Page):
    """A page of subscriptions, and the number of matches."""

    subscriptions: list[SubscriptionSummaryBody]
    total: int


class MeasurementBody(Body):
    """Rates per second, the backlog of all subscriptions, and the size in bytes and segments."""

    msg_rate_in: float | None
    byte_rate_in: float | None
    msg_rate_out: float | None
    byte_rate_out: float | None
    msg_backlog: int
    storage_size: int
    active_segments: int


class StatsSummaryBody(MeasurementBody):
    """A topic's current stats, with up to 1,000 subscriptions. The rates cover 30 seconds."""

    producer_count: int
    subscriptions: list[SubscriptionSummaryBody]


class ClusterStatsBody(MeasurementBody):
    """Sums over the caller's topics. `measuredAtMs` is the time of the newest measurement."""

    topic_count: int
    subscription_count: int
    lagging_count: int
    measured_at_ms: int | None


class StatsPointBody(MeasurementBody):
    """The step that ends at `timeMs`. Its rates are null until the nodes have reported them."""

    time_ms: int


class SubscriptionHistoryBody(Body):
    """A subscription's backlog and lag at each point of the topic's history."""

    msg_backlog: list[int]
    lag_ms: list[int]


class StatsHistoryBody(Body):
    """Points, oldest first. Only the history of a single topic has `subscriptions`."""

    step_ms: int
    points: list[StatsPointBody]
    subscriptions: dict[str, SubscriptionHistoryBody]


def serialize_subscription_summary(summary: SubscriptionSummary) -> dict[str, Any]:
    return {
        "name": summary.name,
        "topic": summary.topic,
        "type": summary.type,
        "keyShared": summary.key_shared,
        "consumerCount": summary.consumers,
        "msgBacklog": summary.backlog,
        "lagMs": summary.lag_ms,
        "lagSeconds": summary.lag_seconds,
        "suggestedConsumers": summary.suggested_consumers,
        "msgAckRate": summary.ack_rate,
        "lagging": summary.is_lagging,
    }


def serialize_stats_summary(summary: StatsSummary) -> dict[str, Any]:
    return _serialize_measurement(summary.measurement.rates, summary.measurement.levels) | {
        "producerCount": summary.producers,
        "subscriptions": [serialize_subscription_summary(each) for each in summary.subscriptions],
    }


def serialize_totals(totals: Totals) -> dict[str, Any]:
    return _serialize_measurement(totals.rates, totals.levels) | {
        "topicCount": totals.topics,
        "subscriptionCount": totals.subscriptions,
        "laggingCount": totals.lagging_subscriptions,
        "measuredAtMs": totals.measured_at_ms,
    }


def serialize_history(history: History) -> dict[str, Any]:
    return {
        "stepMs": history.step_ms,
        "points": [
            {"timeMs": point.time_ms, **_serialize_measurement(point.rates, point.levels)}
            for point in history.points
        ],
        "subscriptions": {
            name: {"msgBacklog": [backlog for backlog, _ in pairs], "lagMs": [lag_ms for _, lag_ms in pairs]}
            for name, pairs in history.subscriptions.items()
        },
    }


def _serialize_measurement(rates: Rates | None, levels: Levels) -> dict[str, Any]:
    return {
        **(dict(zip(RATE_FIELDS, rates, strict=True)) if rates else dict.fromkeys(RATE_FIELDS)),
        "msgBacklog": levels.backlog,
        "storageSize": levels.storage_bytes,
        "activeSegments": levels.active_segments,
    }
