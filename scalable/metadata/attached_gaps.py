"""Queries for the periods in which the topics of attached clusters were not measured.

A poll stores the gap that it ends. The time since a topic's last poll has no row, because nothing may be
running that could write one.
"""

from collections import defaultdict
from collections.abc import Collection, Mapping
from typing import Any

from django.db.models import QuerySet
from django.db.models.functions import Coalesce

from scalable.db import prepared
from scalable.domain.stats import MAX_WINDOW_MS, Gap, step_start
from scalable.metadata.clock import Milliseconds
from scalable.models import AttachedTopic, Topic, TopicGap

MAX_EXPIRED_GAPS = 10_000

_ADD = """
WITH given AS (
    SELECT * FROM unnest(%s::bigint[], %s::bigint[], %s::bigint[], %s::boolean[])
        AS given (incarnation, from_ms, to_ms, has_levels)
), extended AS (
    UPDATE scalable_topicgap AS gap SET to_ms = given.to_ms FROM given
    WHERE (gap.incarnation, gap.to_ms, gap.has_levels) = (given.incarnation, given.from_ms, given.has_levels)
    RETURNING gap.incarnation
)
INSERT INTO scalable_topicgap (incarnation, from_ms, to_ms, has_levels)
SELECT * FROM given WHERE incarnation NOT IN (SELECT incarnation FROM extended)
ON CONFLICT DO NOTHING
"""
_EXPIRE = """
DELETE FROM scalable_topicgap WHERE ctid = ANY(ARRAY(
    SELECT ctid FROM scalable_topicgap WHERE to_ms < %s LIMIT %s FOR UPDATE SKIP LOCKED))
"""


def add(gaps: Mapping[int, Gap]) -> None:
    """Store gaps by incarnation, extending those that they continue. The caller must hold the topic locks."""
    rows = [(incarnation, *gap) for incarnation, gap in gaps.items()]
    if rows:
        prepared.run(_ADD, [list(column) for column in zip(*rows, strict=True)], prepare=False)


def expire(now_ms: int) -> None:
    prepared.run(_EXPIRE, [now_ms - MAX_WINDOW_MS, MAX_EXPIRED_GAPS], prepare=False)


def list_ended(topics: QuerySet[Topic] | list[int], *, from_ms: int, to_ms: int) -> list[Gap]:
    """Return the stored gaps of any of the topics that overlap a period."""
    incarnations: Any = topics  # The stubs do not know that a query for topics yields their keys.
    rows = TopicGap.objects.filter(incarnation__in=incarnations, to_ms__gt=from_ms, from_ms__lt=to_ms)
    return [Gap(*row) for row in rows.values_list(*Gap._fields).distinct()]


def read_oldest_poll_ms(topics: QuerySet[Topic] | list[int]) -> int | None:
    """Return the time up to which all of the topics were polled, or None if none of them is attached."""
    times_ms = _annotate_poll(AttachedTopic.objects.filter(topic__in=topics)).values_list(
        "poll_ms", flat=True
    )
    oldest_ms: int | None = times_ms.order_by("poll_ms").first()
    return oldest_ms


def list_by_topic(incarnations: Collection[int], *, from_ms: int, now_ms: int) -> dict[int, list[Gap]]:
    """Return each topic's gaps since a time, including the one since its last poll."""
    by_topic = defaultdict(list)
    for row in TopicGap.objects.filter(incarnation__in=incarnations, to_ms__gt=from_ms):
        by_topic[row.incarnation].append(Gap(row.from_ms, row.to_ms, row.has_levels))

    polls = _annotate_poll(AttachedTopic.objects.filter(topic__in=incarnations))
    for incarnation, poll_ms in polls.values_list("pk", "poll_ms"):
        by_topic[incarnation].append(Gap(step_start(poll_ms), now_ms))
    return by_topic


def _annotate_poll(rows: QuerySet[AttachedTopic]) -> Any:
    """Add the time of the last poll. Before the first one, that of the mirror's creation stands in."""
    return rows.annotate(poll_ms=Coalesce(Milliseconds("polled_at"), Milliseconds("topic__created_at")))
