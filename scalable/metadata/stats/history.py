"""Add to, read and expire the stats history."""

from collections.abc import Mapping, Sequence
from dataclasses import fields
from typing import Any

from django.db import connection
from django.db.models import BigIntegerField, QuerySet, Sum, Value

from scalable.domain.stats import RETENTION_BY_STEP_MS, Levels, Traffic, rewind
from scalable.models import SubscriptionDelta, SubscriptionStats, Topic, TopicDelta, TopicStats

Topics = QuerySet[Topic] | list[int]
"""A query for topics, or their incarnations."""

TRAFFIC_COLUMNS = tuple(field.name for field in fields(Traffic))
PROGRESS_COLUMNS = ("backlog", "lag_ms")
MAX_EXPIRED_ROWS = 50_000
_CURRENT = -1

_ADD = """
INSERT INTO scalable_{owner}delta AS delta (step_ms, start_ms, {owner}_id, {columns})
SELECT step_ms, %s::bigint / step_ms * step_ms, added.*
FROM unnest(%s::integer[]) AS step_ms, unnest({arrays}) AS added
ON CONFLICT ({owner}_id, step_ms, start_ms) DO UPDATE SET {sums}
"""
_EXPIRE = """
DELETE FROM {table} WHERE ctid = ANY(ARRAY(
    SELECT ctid FROM {table} WHERE step_ms = %s AND start_ms < %s LIMIT %s FOR UPDATE SKIP LOCKED))
"""


def add(owner: str, columns: Sequence[str], deltas: Mapping[int, Sequence[int]], *, at_ms: int) -> None:
    """Add `deltas` to the history rows that cover `at_ms`, one row for each time resolution.

    `owner` is "topic" or "subscription". `deltas` maps the owner's id to one value for each column. The
    caller must hold the locks on the topics' stats rows.
    """
    rows = [(key, *values) for key, values in deltas.items() if any(values)]
    if not rows:
        return
    statement = _ADD.format(
        owner=owner,
        columns=", ".join(columns),
        arrays=", ".join("%s::bigint[]" for _ in rows[0]),
        sums=", ".join(f"{column} = delta.{column} + excluded.{column}" for column in columns),
    )
    arrays = [list(column) for column in zip(*rows, strict=True)]
    with connection.cursor() as cursor:
        cursor.execute(statement, [at_ms, list(RETENTION_BY_STEP_MS), *arrays])


def expire(now_ms: int) -> None:
    """Delete steps that ended before the retention of their resolution."""
    with connection.cursor() as cursor:
        for model in (TopicDelta, SubscriptionDelta):
            statement = _EXPIRE.format(table=model._meta.db_table)
            for step_ms, retention_ms in RETENTION_BY_STEP_MS.items():
                cursor.execute(statement, [step_ms, now_ms - retention_ms - step_ms, MAX_EXPIRED_ROWS])


def sum_traffic(topics: Topics, steps: range, *, by: str) -> dict[int, Traffic]:
    """Return the traffic of topics during the steps, grouped by "topic_id" or "start_ms"."""
    rows = TopicDelta.objects.filter(
        topic__in=topics, step_ms=steps.step, start_ms__gte=steps.start, start_ms__lt=steps.stop
    )
    sums = rows.values_list(by).annotate(*map(Sum, TRAFFIC_COLUMNS))
    return {row[0]: Traffic(*row[1:]) for row in sums}


def read_levels(topics: Topics, steps: range) -> list[Levels]:
    """Return the topics' total backlog, storage and segment count at the end of each time step."""
    current, deltas = TopicStats.objects.filter(topic__in=topics), TopicDelta.objects.filter(topic__in=topics)
    return [Levels(*values) for values in _rewind(current, deltas, Levels._fields, steps)]


def read_progress(subscription_id: int, steps: range) -> list[Sequence[int]]:
    """Return a subscription's backlog and lag at the end of each step."""
    current = SubscriptionStats.objects.filter(pk=subscription_id)
    deltas = SubscriptionDelta.objects.filter(subscription_id=subscription_id)
    return _rewind(current, deltas, PROGRESS_COLUMNS, steps)


def _rewind(
    current: QuerySet[Any], deltas: QuerySet[Any], columns: Sequence[str], steps: range
) -> list[Sequence[int]]:
    current = current.annotate(start_ms=Value(_CURRENT, BigIntegerField()))
    deltas = deltas.filter(step_ms=steps.step, start_ms__gte=steps.start)
    first, second = (rows.values_list("start_ms").annotate(*map(Sum, columns)) for rows in (deltas, current))
    # Read both tables in one statement, so that the last measurement and the deltas are consistent.
    sums = {row[0]: [value or 0 for value in row[1:]] for row in first.union(second, all=True)}
    return rewind(sums.pop(_CURRENT, [0] * len(columns)), sums, steps)
