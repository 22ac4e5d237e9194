"""Queries for applications. An application is all subscriptions of one name, and has no table."""

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from django.contrib.postgres.aggregates import BoolAnd, BoolOr
from django.db.models import (
    Count,
    Exists,
    F,
    Max,
    OuterRef,
    Q,
    QuerySet,
    Subquery,
    Sum,
    TextField,
    Value,
)
from django.db.models.functions import Concat

from scalable.domain.diagnosis.problems import SUBSCRIPTION_SUBJECT
from scalable.metadata import stats
from scalable.metadata.dead_letters import count_dead_letters, name_dead_letter_topic
from scalable.models import Problem, Subscription, Topic

_SORT_COLUMNS = {
    "name": "name",
    "topics": "topic_count",
    "backlog": "backlog",
    "lag": "lag_ms",
    "deadLetters": "dead_letters",
}


class ApplicationFilter(NamedTuple):
    """`search` is a case-insensitive substring of the name. `name` must match exactly."""

    search: str = ""
    sort: str = "name"
    descending: bool = False
    name: str = ""


@dataclass(frozen=True, slots=True)
class Application:
    """Sums over the subscriptions of one name. `backlog` and `lag_ms` are None until one is measured.

    They are also None if they are unknown for one of the subscriptions.
    """

    name: str
    topic_count: int
    namespace_count: int
    backlog: int | None
    lag_ms: int | None
    ack_rate: float | None
    dead_letters: int | None
    paused_count: int
    problem_count: int
    lagging_count: int
    consumer_count: int
    lag_exact: bool
    is_stale: bool
    counts_entries: bool
    is_backlog_known: bool


class Surroundings(NamedTuple):
    """The properties of a subscription's topic, and its default dead-letter topic if that is visible."""

    topic_properties: Mapping[str, str]
    dead_letter_topic: str | None
    dead_letters: int | None


def list_applications(
    topics: QuerySet[Topic], criteria: ApplicationFilter, *, limit: int, offset: int
) -> list[Application]:
    """Return a page of the topics' applications, with a constant number of queries."""
    column = F(_SORT_COLUMNS[criteria.sort])
    order = column.desc(nulls_last=True) if criteria.descending else column.asc(nulls_first=True)
    subscriptions = _matching(topics, criteria)

    sums: Any = subscriptions.values("name").annotate(
        topic_count=Count("pk"),
        namespace_count=Count("topic__namespace", distinct=True),
        backlog=Sum("stats__backlog"),
        lag_ms=Max("stats__lag_ms", filter=Q(stats__has_lag=True)),
        lag_exact=BoolAnd("stats__lag_exact", default=True),
        has_all_lags=BoolAnd("stats__has_lag", default=True),
        ack_rate=Sum("stats__ack_rate"),
        has_all_ack_rates=BoolAnd("stats__has_ack_rate", default=True),
        is_stale=BoolOr("topic__stats__is_stale", default=False),
        counts_entries=BoolOr("topic__stats__counts_entries", default=False),
        is_backlog_known=BoolAnd("stats__is_backlog_known", default=True),
        dead_letters=Sum(count_dead_letters(topics)),
        paused_count=Count("paused_at"),
        problem_count=Count("pk", filter=_has_problem()),
        pulsar_consumers=Sum("remote_consumers"),
    )
    page = list(sums.order_by(order, "name")[offset : offset + limit])

    listed_subscriptions = subscriptions.filter(name__in=[row["name"] for row in page])
    lagging_subscriptions = stats.filter_lagging(listed_subscriptions)
    lagging_counts = dict(lagging_subscriptions.values_list("name").annotate(Count("pk")))
    consumer_counts = _count_consumers(listed_subscriptions)

    for row in page:
        row["lagging_count"] = lagging_counts.get(row["name"], 0)
        row["consumer_count"] = consumer_counts[row["name"]] + row.pop("pulsar_consumers")
        if not row.pop("has_all_lags"):
            row["lag_ms"] = None
        if not row.pop("has_all_ack_rates"):
            row["ack_rate"] = None
        if row["is_stale"] or not row["is_backlog_known"]:
            row["backlog"] = None
    return [Application(**row) for row in page]


def count_applications(topics: QuerySet[Topic], criteria: ApplicationFilter) -> int:
    return _matching(topics, criteria).values("name").distinct().count()


def read_surroundings(topics: QuerySet[Topic], subscription_ids: Collection[int]) -> dict[int, Surroundings]:
    """Return the surroundings by subscription id. A dead-letter topic counts only if it is among `topics`."""
    default_topic = topics.filter(
        namespace=OuterRef("topic__namespace"), name=name_dead_letter_topic(OuterRef)
    )
    rows = Subscription.objects.filter(pk__in=subscription_ids).values_list(
        "pk", "topic__properties", Subquery(default_topic.values("name")), count_dead_letters(topics)
    )
    return {key: Surroundings(*values) for key, *values in rows}


def _matching(topics: QuerySet[Topic], criteria: ApplicationFilter) -> QuerySet[Subscription]:
    rows = Subscription.objects.filter(topic__in=topics, name__icontains=criteria.search)
    return stats.exclude_internal(rows.filter(name=criteria.name) if criteria.name else rows)


def _count_consumers(subscriptions: QuerySet[Subscription]) -> Counter[str]:
    """Count the consumers by subscription name, without loading the subscriptions that have none."""
    by_id = stats.count_consumers(
        subscriptions.values_list("pk", flat=True), subscriptions.values_list("topic_id", flat=True)
    )

    by_name: Counter[str] = Counter()
    for key, name in subscriptions.filter(pk__in=list(by_id)).values_list("pk", "name"):
        by_name[name] += by_id[key]
    return by_name


def _has_problem() -> Q:
    """Whether the outer subscription has one of the problems of `diagnosis.read_for_subscriptions`."""
    replication_subject = Concat(Value(SUBSCRIPTION_SUBJECT), OuterRef("name"), output_field=TextField())
    is_lag = Q(kind="lag", subject=OuterRef("name"))
    is_replication = Q(kind="replication", subject=replication_subject)

    problems = Problem.objects.filter(
        is_lag | is_replication | Q(kind="transaction"), incarnation=OuterRef("topic_id"), is_open=True
    )
    return Q(Exists(problems))
