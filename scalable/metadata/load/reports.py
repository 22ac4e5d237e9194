"""Read segment loads, reporter watermarks and one-minute load rollups."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from itertools import starmap
from typing import Any

from django.db import connection
from django.db.models import Q

from scalable.domain.load.rates import LoadRecord, SegmentRates, Trend
from scalable.domain.names import TopicName
from scalable.metadata.clock import milliseconds
from scalable.models import LoadRollup, PrunedSegment, Segment, SegmentLoad, Topic
from scalable.utils import prepared

SegmentRef = tuple[int, int]
"""A (topic incarnation, segment id) pair."""

_FETCH_SIZE = 2_000
_RECENT = """
SELECT r.topic_id, r.segment_id, r.minute, r.observed_ms,
       CASE WHEN active.segment_id IS NULL OR r.minute >= %(parts_since)s THEN r.mean
            ELSE ARRAY[(SELECT sum(part) FROM unnest(r.mean) AS part)] END
FROM unnest(%(topics)s::bigint[], %(since)s::timestamptz[]) AS target (topic_id, since)
JOIN scalable_loadrollup AS r
  ON r.topic_id = target.topic_id AND r.span_minutes = 1 AND r.minute >= target.since
LEFT JOIN unnest(%(active_topics)s::bigint[], %(active_segments)s::bigint[]) AS active (topic_id, segment_id)
  ON active.topic_id = r.topic_id AND active.segment_id = r.segment_id
"""

# IS TRUE makes PostgreSQL hash the subquery. A join that was planned for small tables can be quadratic.
_ACTIVE_LOADS = f"""
SELECT {", ".join(field.attname for field in SegmentLoad._meta.fields)} FROM scalable_segmentload
 WHERE topic_id = %(topic)s AND (segment_id IN (
       SELECT segment_id FROM scalable_segment WHERE topic_id = %(topic)s AND state = 'ACTIVE')) IS TRUE
"""


@dataclass(frozen=True, slots=True)
class TopicPolicies:
    """The stored autoscale policy overrides of a topic and its namespace."""

    incarnation: int
    topic: dict[str, Any] | None
    namespace: dict[str, Any] | None


@dataclass(frozen=True, slots=True)
class RollupRecord:
    """Mean and peak incoming messages per second for each 1/32 of a segment's hash range.

    The period starts at `minute_ms` and lasts `span_minutes`. The mean covers only the `observed_ms` of it
    for which there are samples.
    """

    segment_id: int
    minute_ms: int
    mean: tuple[float, ...]
    peak: tuple[float, ...]
    span_minutes: int = 1
    observed_ms: int = 60_000
    bytes_rate_in: float = 0.0
    msg_rate_out: float = 0.0
    bytes_rate_out: float = 0.0

    @property
    def rates(self) -> tuple[float, float, float, float]:
        """The whole segment's mean rates, in the order of METRICS."""
        return sum(self.mean), self.bytes_rate_in, self.msg_rate_out, self.bytes_rate_out


def find_topic(name: TopicName) -> TopicPolicies | None:
    row = (
        Topic.objects.filter(namespace__tenant=name.tenant, namespace__name=name.namespace, name=name.name)
        .select_related("namespace")
        .first()
    )
    if row is None:
        return None
    return TopicPolicies(row.pk, row.auto_scale_policy, row.namespace.auto_scale_policy)


def load_records(incarnations: Collection[int]) -> dict[SegmentRef, LoadRecord]:
    """Return the last reported load of each segment of these topics."""
    rows = SegmentLoad.objects.filter(topic_id__in=incarnations)
    return {(row.topic_id, row.segment_id): _load_record(row) for row in rows}


def active_loads(incarnation: int) -> dict[int, LoadRecord]:
    """Return the last reported load of a topic's active segments, by segment id."""
    rows = starmap(SegmentLoad, prepared.execute(_ACTIVE_LOADS, {"topic": incarnation}))
    return {row.segment_id: _load_record(row) for row in rows}


def newest_watermark_ms() -> int | None:
    """Return the latest watermark of any reporter in Unix milliseconds, if there is one."""
    ((newest,),) = prepared.execute("SELECT max(watermark) FROM scalable_loadwatermark")
    return None if newest is None else milliseconds(newest)


def read_active_periods(topic_id: int, segment_ids: Collection[int]) -> dict[int, tuple[int, int]]:
    """Return (created, sealed) times in Unix milliseconds for the segments that are sealed or pruned."""
    condition = Q(topic_id=topic_id, segment_id__in=segment_ids, sealed_at__isnull=False)
    return {
        segment_id: (milliseconds(created_at), milliseconds(sealed_at))
        for model in (PrunedSegment, Segment)
        for segment_id, created_at, sealed_at in model.objects.filter(condition).values_list(
            "segment_id", "created_at", "sealed_at"
        )
        if sealed_at is not None
    }


def read_rollups(topic_id: int, *, first: datetime, last: datetime, limit: int) -> Sequence[RollupRecord]:
    """Return the newest `limit` one-minute rollups in [first, last], sorted by time and segment."""
    span = LoadRollup.objects.filter(topic_id=topic_id, span_minutes=1).filter(
        Q(minute__gte=first), Q(minute__lte=last)
    )
    rows = span.order_by("-minute", "-segment_id")[:limit]
    return [
        RollupRecord(row.segment_id, milliseconds(row.minute), tuple(row.mean), tuple(row.peak))
        for row in reversed(rows)
    ]


def recent_rollups(
    since: Mapping[int, datetime], *, active: Collection[SegmentRef], parts_since: datetime
) -> Iterator[tuple[int, RollupRecord]]:
    """Yield (incarnation, rollup) for each topic's one-minute rollups from its start time in `since`.

    Peaks are omitted to reduce the data transferred. For `active` segments, rollups older than
    `parts_since` have a single total in place of the 32 means.
    """
    parameters: dict[str, Any] = {
        "topics": list(since),
        "since": list(since.values()),
        "active_topics": [topic_id for topic_id, _ in active],
        "active_segments": [segment_id for _, segment_id in active],
        "parts_since": parts_since,
    }
    with connection.cursor() as cursor:
        cursor.execute(_RECENT, parameters)
        while rows := cursor.fetchmany(_FETCH_SIZE):
            for topic_id, segment_id, minute, observed_ms, mean in rows:
                rollup = RollupRecord(
                    segment_id, milliseconds(minute), tuple(mean), (), observed_ms=observed_ms
                )
                yield topic_id, rollup


def _load_record(row: SegmentLoad) -> LoadRecord:
    rates = SegmentRates(row.msg_rate_in, row.bytes_rate_in, row.msg_rate_out, row.bytes_rate_out)
    trend = None
    if row.trend_rates and row.trend_slopes:
        msg_in, bytes_in, msg_out, bytes_out = row.trend_slopes
        trend = Trend(SegmentRates(*row.trend_rates), (msg_in, bytes_in, msg_out, bytes_out))
    return LoadRecord(rates=rates, modified_at_ms=milliseconds(row.modified_at), trend=trend)
