"""List topic summaries with a constant number of queries per page."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from django.db.models import Exists, F, OuterRef, QuerySet

from scalable.metadata.autoscale import decisions
from scalable.metadata.autoscale.decisions import DecisionRecord
from scalable.metadata.clock import milliseconds
from scalable.metadata.topics.topics import namespace_id
from scalable.models import Operation, Topic, TopicStats

MAX_EXACT_COUNT = 10_000
"""Filtered lists stop counting matches at this number."""
_COLUMNS = {"name": "name", "created": "created_at", "segments": "active_segments", "rate": "msg_rate_in"}
_STATS_COLUMNS = {
    "published": "msg_rate_in",
    "delivered": "msg_rate_out",
    "backlog": "backlog",
    "lag": "lag_ms",
    "storage": "storage_bytes",
}
SORTS = frozenset(_COLUMNS | _STATS_COLUMNS)


class ListedStats(NamedTuple):
    """The stats collector's last measurement of a topic."""

    measured_at_ms: int
    msg_rate_in: float
    msg_rate_out: float
    backlog: int
    lag_ms: int
    storage_bytes: int


@dataclass(frozen=True, slots=True)
class TopicSummaryRecord:
    """One entry in a topic list. `msg_rate_in` comes from the latest load report."""

    name: str
    namespace: str
    epoch: int
    active_segments: int
    sealed_segments: int
    created_at_ms: int
    last_decision: DecisionRecord | None
    changing_layout: bool
    msg_rate_in: float
    properties: Mapping[str, str]
    stats: ListedStats | None


@dataclass(frozen=True, slots=True)
class TopicFilter:
    """Filters and sort order of a topic list. `search` is a case-insensitive substring of the name."""

    search: str = ""
    properties: Mapping[str, str] = field(default_factory=dict)
    changing_layout: bool | None = None
    sort: str = "name"
    descending: bool = False

    @property
    def is_filtered(self) -> bool:
        return bool(self.search or self.properties or self.changing_layout is not None)


@dataclass(frozen=True, slots=True)
class Page:
    """A page of topics. If `exact` is false, `total` is a lower bound."""

    topics: list[TopicSummaryRecord]
    total: int
    exact: bool


def page(*, tenant: str, namespace: str, criteria: TopicFilter, limit: int, offset: int) -> Page:
    """Return a page of topics, breaking ties by name, or raise NamespaceNotFound."""
    rows = Topic.objects.filter(namespace_id=namespace_id(tenant, namespace))
    return summarize(rows, criteria=criteria, limit=limit, offset=offset)


def summarize(rows: QuerySet[Topic], *, criteria: TopicFilter, limit: int, offset: int) -> Page:
    """Return a page of the rows that match the criteria."""
    rows = _matching(rows, criteria)
    ordered = (
        _sorted(rows, criteria).select_related("namespace", "stats").annotate(changing_layout=_unfinished())
    )
    page_rows = list(ordered[offset : offset + limit])
    last_decisions = decisions.latest_by_topic([row.pk for row in page_rows])
    summaries = [_to_record(row, last_decisions.get(row.pk)) for row in page_rows]
    if not criteria.is_filtered:
        return Page(summaries, rows.count(), exact=True)
    total = rows.order_by()[: MAX_EXACT_COUNT + 1].count()
    return Page(summaries, min(total, MAX_EXACT_COUNT), exact=total <= MAX_EXACT_COUNT)


def _matching(rows: QuerySet[Topic], criteria: TopicFilter) -> QuerySet[Topic]:
    if criteria.search:
        rows = rows.filter(name__icontains=criteria.search)
    if criteria.properties:
        rows = rows.filter(properties__contains=dict(criteria.properties))
    if criteria.changing_layout is not None:
        rows = rows.filter(_unfinished() if criteria.changing_layout else ~_unfinished())
    return rows


def _unfinished() -> Exists:
    return Exists(Operation.objects.filter(topic_id=OuterRef("pk"), outcome=None))


def _sorted(rows: QuerySet[Topic], criteria: TopicFilter) -> QuerySet[Topic]:
    if criteria.sort in _STATS_COLUMNS:
        value = F(f"stats__{_STATS_COLUMNS[criteria.sort]}")
        order = value.desc(nulls_last=True) if criteria.descending else value.asc(nulls_first=True)
        return rows.order_by(order, "name", "namespace_id")
    columns = dict.fromkeys((_COLUMNS[criteria.sort], "name", "namespace_id"))
    sign = "-" if criteria.descending else ""
    return rows.order_by(*(f"{sign}{column}" for column in columns))


def _to_record(row: Topic, decision: DecisionRecord | None) -> TopicSummaryRecord:
    return TopicSummaryRecord(
        name=row.name,
        namespace=str(row.namespace),
        epoch=row.epoch,
        active_segments=row.active_segments,
        sealed_segments=row.sealed_segments,
        created_at_ms=milliseconds(row.created_at),
        last_decision=decision,
        changing_layout=row.changing_layout,  # type: ignore[attr-defined]
        msg_rate_in=row.msg_rate_in,
        properties=row.properties,
        stats=_to_stats(getattr(row, "stats", None)),
    )


def _to_stats(row: TopicStats | None) -> ListedStats | None:
    if row is None or row.measured_at_ms is None:
        return None
    return ListedStats(*(getattr(row, name) for name in ListedStats._fields))
