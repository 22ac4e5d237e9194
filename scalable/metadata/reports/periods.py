"""Store each topic's daily results, and add them up for a period."""

import json
from collections.abc import Iterable, Mapping, Sequence
from datetime import date
from itertools import batched
from statistics import fmean
from typing import Any, NamedTuple, get_args

from django.core.exceptions import EmptyResultSet
from django.db import connection
from django.db.models import Exists, OuterRef, Q, QuerySet, Value
from django.db.models.functions import Concat

from scalable.db import prepared
from scalable.domain.access import SYSTEM_TENANT
from scalable.domain.reports.capacity_views import Grouping
from scalable.domain.reports.daily import TopicDay, is_load_known
from scalable.domain.reports.periods import DayRange, PeriodMeasure
from scalable.domain.reports.usage_history import TopicDayUsage
from scalable.metadata.access import visible_topics, whole_namespaces
from scalable.metadata.reports.capacity import Selection
from scalable.metadata.reports.owners import Owners, match_names, whole_tenants
from scalable.models import RecordedDay, RecordedTopic, RecordedUsage

ROWS_PER_STATEMENT = 1_000
_IDENTITY = ("incarnation", "tenant", "namespace", "name", "created_at_ms")


class DayRecord(NamedTuple):
    day: date
    is_over: bool
    is_complete: bool
    load_report_ms: int | None = None
    is_load_complete: bool = False


def list_days() -> list[DayRecord]:
    """Return the stored days, oldest first."""
    return [DayRecord(*row) for row in RecordedDay.objects.order_by("day").values_list(*DayRecord._fields)]


# Store the days
#
# Each of these functions needs a transaction.

_INSERT_USAGE = """
INSERT INTO scalable_recordedusage (
    day, topic_id, messages_in, bytes_in, messages_out, bytes_out,
    storage_bytes, mean_storage_bytes, segment_hours, is_traffic_complete)
SELECT %s, * FROM unnest(
    %s::bigint[], %s::bigint[], %s::bigint[], %s::bigint[], %s::bigint[],
    %s::bigint[], %s::bigint[], %s::float8[], %s::boolean[])
"""
# A report leaves out the topics without traffic. A stored one has also lost the deleted topics.
# A repeated report lacks the thresholds of a topic that was deleted meanwhile, so the earlier load stays.
_WRITE_LOAD = """
WITH judged AS (
    SELECT topic.id, load.topic IS NULL AS is_idle, load.peak_load, load.overloaded_minutes, load.is_complete
    FROM scalable_recordedtopic topic
    LEFT JOIN unnest(%(incarnations)s::bigint[], %(topics)s::text[], %(peaks)s::float8[],
                     %(minutes)s::float8[], %(complete)s::boolean[])
        AS load (incarnation, topic, peak_load, overloaded_minutes, is_complete)
        ON load.incarnation = topic.incarnation
       AND load.topic = 'topic://' || topic.tenant || '/' || topic.namespace || '/' || topic.name
    WHERE topic.topic_key IN (SELECT id FROM scalable_topic)
       OR (%(has_deleted_topics)s AND (load.topic IS NULL OR load.peak_load IS NOT NULL))
)
UPDATE scalable_recordedusage SET
    peak_load = CASE WHEN is_idle THEN 0 ELSE judged.peak_load END,
    overloaded_minutes = CASE WHEN is_idle THEN 0 ELSE judged.overloaded_minutes END,
    is_load_complete = is_traffic_complete AND coalesce(is_complete, %(is_report_complete)s)
FROM judged WHERE day = %(day)s AND topic_id = judged.id
"""


def _lock() -> None:
    """Exclude a worker that has lost its job, but is still writing."""
    prepared.execute("SELECT pg_advisory_xact_lock('scalable_recordedday'::regclass::bigint)")


def replace_day(record: DayRecord, topics: Sequence[TopicDayUsage]) -> None:
    """Store a day's usage, without its load."""
    _lock()
    RecordedUsage.objects.filter(day=record.day).delete()
    RecordedDay(**record._asdict()).save()

    rows = []
    for topic_id, topic in zip(_record_topics(topics), topics, strict=True):
        traffic = (topic.messages_in, topic.bytes_in, topic.messages_out, topic.bytes_out)
        sizes = (topic.hourly_storage_bytes[-1], round(fmean(topic.hourly_storage_bytes)))
        rows.append((topic_id, *traffic, *sizes, float(topic.segment_hours), not topic.is_incomplete))

    for batch in batched(rows, ROWS_PER_STATEMENT, strict=False):
        prepared.run(_INSERT_USAGE, [record.day, *prepared.to_columns(batch)], prepare=False)


def _record_topics(topics: Sequence[TopicDayUsage]) -> list[int]:
    """Return the id of each topic's `RecordedTopic`, and create those that are new."""
    incarnations = [topic.incarnation for topic in topics]
    stored = RecordedTopic.objects.filter(incarnation__in=incarnations).only(*_IDENTITY, "properties")
    rows = {_identify(row): row for row in stored}

    identities = [_identify(topic) for topic in topics]
    new = {
        identity: topic for identity, topic in zip(identities, topics, strict=True) if identity not in rows
    }
    if new:
        owners = Owners()
        created = {identity: _build_topic(topic, owners) for identity, topic in new.items()}
        RecordedTopic.objects.bulk_create(created.values(), batch_size=ROWS_PER_STATEMENT)
        rows |= created

    return [rows[identity].pk for identity in identities]


def _identify(topic: RecordedTopic | TopicDayUsage) -> tuple[object, ...]:
    return *(getattr(topic, name) for name in _IDENTITY), json.dumps(topic.properties, sort_keys=True)


def _build_topic(topic: TopicDayUsage, owners: Owners) -> RecordedTopic:
    identity = {name: getattr(topic, name) for name in _IDENTITY}
    keys = owners.find_keys(**identity)
    return RecordedTopic(**identity, **keys._asdict(), properties=topic.properties)


def write_load(
    day: date, topics: Iterable[TopicDay], *, report_ms: int, is_complete: bool, has_deleted_topics: bool
) -> None:
    """Copy the load of a daily report to a day's usage. Without that usage, do nothing."""
    _lock()
    if not RecordedDay.objects.filter(day=day).update(load_report_ms=report_ms, is_load_complete=is_complete):
        return

    columns: dict[str, list[object]] = {
        name: [] for name in ("incarnations", "topics", "peaks", "minutes", "complete")
    }
    for topic in topics:
        is_known = is_load_known(topic.peak_load, topic.unjudged_minutes)
        columns["incarnations"].append(topic.incarnation)
        columns["topics"].append(topic.topic)
        columns["peaks"].append(float(topic.peak_load) if is_known else None)
        columns["minutes"].append(float(topic.overloaded_minutes) if is_known else None)
        columns["complete"].append(is_complete and not topic.unjudged_minutes)

    values = {
        **columns,
        "day": day,
        "is_report_complete": is_complete,
        "has_deleted_topics": has_deleted_topics,
    }
    prepared.run(_WRITE_LOAD, values, prepare=False)


def delete_old(*, keep: int) -> None:
    """Keep the latest days, and the topics that have usage on them."""
    _lock()
    old_days = list(RecordedDay.objects.order_by("-day").values_list("day", flat=True)[keep:])
    RecordedUsage.objects.filter(day__in=old_days).delete()
    RecordedDay.objects.filter(day__in=old_days).delete()
    RecordedTopic.objects.filter(~Exists(RecordedUsage.objects.filter(topic=OuterRef("pk")))).delete()


# Add them up


class PeriodRequest(NamedTuple):
    """How to group and sort. `property` replaces `group_by`. `search` matches part of a topic's full name."""

    search: str
    group_by: Grouping
    property: str
    sort: PeriodMeasure
    descending: bool


class GroupName(NamedTuple):
    """What the topics of a group share. The fields that the grouping does not use are None."""

    tenant: str | None
    namespace: str | None
    topic: str | None
    is_deleted: bool | None
    property_value: str | None
    is_property_known: bool | None


class Sums(NamedTuple):
    """The first fields are the `PeriodMeasure`s. The load is None if none of it is known."""

    messages_in: int
    bytes_in: int
    messages_out: int
    bytes_out: int
    storage_bytes: int
    mean_storage_bytes: int
    segment_hours: float
    peak_load: float | None
    overloaded_minutes: float | None
    topic_count: int
    is_traffic_complete: bool
    is_load_complete: bool


_NAME_COLUMNS = GroupName._fields
_GROUP_COLUMNS: Mapping[Grouping, Sequence[str]] = {
    "tenant": ("tenant",),
    "namespace": ("tenant", "namespace"),
    "topic": ("tenant", "namespace", "topic", "is_deleted"),
}
_PROPERTY_COLUMNS = ("property_value", "is_property_known")
_SUMS = """
coalesce(sum(messages_in), 0)::bigint AS messages_in, coalesce(sum(bytes_in), 0)::bigint AS bytes_in,
coalesce(sum(messages_out), 0)::bigint AS messages_out, coalesce(sum(bytes_out), 0)::bigint AS bytes_out,
coalesce(sum(storage_bytes), 0)::bigint AS storage_bytes,
coalesce(sum(mean_storage_bytes), 0)::bigint AS mean_storage_bytes,
coalesce(sum(segment_hours), 0) AS segment_hours,
max(peak_load) AS peak_load, sum(overloaded_minutes) AS overloaded_minutes,
count(DISTINCT (incarnation, created_at_ms)) AS topic_count,
coalesce(bool_and(is_traffic_complete), true), coalesce(bool_and(is_load_complete), true)
"""
# The days are added up by topic first, so that names and properties are read once per topic.
_ADD_UP = """
WITH by_topic AS (
    SELECT topic_id, sum(messages_in) AS messages_in, sum(bytes_in) AS bytes_in,
           sum(messages_out) AS messages_out, sum(bytes_out) AS bytes_out,
           sum(storage_bytes) FILTER (WHERE day = %s) AS storage_bytes,
           sum(mean_storage_bytes) / %s AS mean_storage_bytes, sum(segment_hours) AS segment_hours,
           max(peak_load) AS peak_load, sum(overloaded_minutes) AS overloaded_minutes,
           bool_and(is_traffic_complete) AS is_traffic_complete,
           bool_and(is_load_complete) AS is_load_complete
    FROM scalable_recordedusage WHERE day BETWEEN %s AND %s AND topic_id IN ({selected}) GROUP BY topic_id
), named AS MATERIALIZED (
    SELECT by_topic.*, incarnation, created_at_ms, tenant, namespace, recorded.name AS topic,
           existing.id IS NULL AS is_deleted, recorded.properties ->> %s::text AS property_value,
           recorded.properties IS NOT NULL AS is_property_known
    FROM by_topic JOIN scalable_recordedtopic recorded ON recorded.id = topic_id
    LEFT JOIN scalable_topic existing ON existing.id = topic_key
)
(SELECT 0 AS position, {no_names}, {sums} FROM named)
UNION ALL
(SELECT row_number() OVER (ORDER BY {order}), *
 FROM (SELECT {names}, {sums} FROM named GROUP BY {keys}) AS groups
 ORDER BY 1 LIMIT %s OFFSET %s)
ORDER BY position
"""


def add_up(
    days: Sequence[date], selection: Selection, request: PeriodRequest, *, limit: int | None, offset: int
) -> tuple[Sums, list[tuple[GroupName, Sums]]]:
    """Return the total and a page of its groups. `days` are all stored days of a period, and at least one."""
    keys = _PROPERTY_COLUMNS if request.property else _GROUP_COLUMNS[request.group_by]
    sorted_column = Sums._fields[get_args(PeriodMeasure).index(request.sort)]
    direction = "DESC" if request.descending else "ASC"
    try:
        selected, selected_values = (
            _select_topics(selection, request.search).values("pk").query.sql_with_params()
        )
    except EmptyResultSet:
        selected, selected_values = "NULL", ()

    statement = _ADD_UP.format(
        selected=selected,
        sums=_SUMS,
        no_names=", ".join(map(_null, _NAME_COLUMNS)),
        names=", ".join(name if name in keys else _null(name) for name in _NAME_COLUMNS),
        keys=", ".join(keys),
        order=", ".join([f"{sorted_column} {direction} NULLS LAST", *keys]),
    )
    period = DayRange(days[0], days[-1])
    with connection.cursor() as cursor:
        values = [period.last, len(days), *period, *selected_values, request.property, limit, offset]
        cursor.execute(statement, values)
        (_, total), *groups = map(_to_group, cursor.fetchall())
    return total, groups


def _null(column: str) -> str:
    return "NULL::boolean" if column.startswith("is_") else "NULL::text"


def _to_group(row: Sequence[Any]) -> tuple[GroupName, Sums]:
    _, *values = row
    return GroupName(*values[: len(_NAME_COLUMNS)]), Sums(*values[len(_NAME_COLUMNS) :])


def _select_topics(selection: Selection, search: str) -> QuerySet[RecordedTopic]:
    scopes, within = selection.scopes, selection.within
    rows = RecordedTopic.objects.exclude(tenant=SYSTEM_TENANT).filter(
        match_names(tenant=within.tenant, namespace=within.namespace, name=within.topic)
    )

    if scopes is not None:
        # Whoever may look up a whole namespace or tenant also sees what has been deleted from it.
        rows = rows.filter(
            Q(topic_key__in=visible_topics(scopes).values("pk"))
            | Q(namespace_key__in=whole_namespaces(scopes).values("pk"))
            | Q(tenant_key__in=whole_tenants(scopes).values("pk"))
        )
    if search:
        path = Concat("tenant", Value("/"), "namespace", Value("/"), "name")
        rows = rows.alias(path=path).filter(path__icontains=search)
    return rows
