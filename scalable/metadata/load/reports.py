"""Queries for segment loads, reporter watermarks and one-minute load rollups."""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from django.db import connection
from django.db.models import Exists, Max, OuterRef, Q, Sum

from scalable.domain.load.rates import LoadRecord, SegmentRates
from scalable.domain.names import TopicName
from scalable.domain.topics.segment import SegmentState
from scalable.metadata.clock import milliseconds, to_datetime
from scalable.models import LoadRollup, LoadWatermark, PrunedSegment, Segment, SegmentLoad, Topic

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
_RATE_FIELDS = ["msg_rate_in", "bytes_rate_in", "msg_rate_out", "bytes_rate_out"]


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


def topic_names(incarnations: Collection[int]) -> dict[int, str]:
    """Map incarnations to full topic names, omitting deleted topics."""
    rows = Topic.objects.filter(pk__in=incarnations).select_related("namespace").only("name", "namespace")
    return {row.pk: str(TopicName(row.namespace.tenant, row.namespace.name, row.name)) for row in rows}


def active_segments(incarnations: Collection[int]) -> set[SegmentRef]:
    rows = Segment.objects.filter(topic_id__in=incarnations, state=SegmentState.ACTIVE)
    return set(rows.values_list("topic_id", "segment_id"))


def existing_segments(refs: Collection[SegmentRef]) -> set[SegmentRef]:
    """Return the subset of `refs` that are active, sealed or in the history of pruned segments."""
    filters = {
        "topic_id__in": {topic_id for topic_id, _ in refs},
        "segment_id__in": {segment_id for _, segment_id in refs},
    }
    rows = Segment.objects.filter(**filters).values_list("topic_id", "segment_id")
    pruned = PrunedSegment.objects.filter(**filters).values_list("topic_id", "segment_id")
    return {*rows, *pruned} & set(refs)


def load_records(incarnations: Collection[int]) -> dict[SegmentRef, LoadRecord]:
    """Return the last reported load of each segment of these topics."""
    rows = SegmentLoad.objects.filter(topic_id__in=incarnations)
    return {(row.topic_id, row.segment_id): _load_record(row) for row in rows}


def messages_in(incarnations: Collection[int]) -> dict[int, float]:
    """Return each topic's incoming messages per second, summed over its active segments."""
    active = Segment.objects.filter(
        topic_id=OuterRef("topic_id"), segment_id=OuterRef("segment_id"), state=SegmentState.ACTIVE
    )
    loads = SegmentLoad.objects.filter(Exists(active), topic_id__in=incarnations)
    return dict(loads.values_list("topic_id").annotate(total=Sum("msg_rate_in")))


def write_loads(rates: Mapping[SegmentRef, SegmentRates], *, modified_at: datetime) -> None:
    """Insert or update segment loads. The caller must hold the topic locks."""
    SegmentLoad.objects.bulk_create(
        [_load_row(ref, rates[ref], modified_at) for ref in sorted(rates)],
        update_conflicts=True,
        unique_fields=["topic", "segment_id"],
        update_fields=[*_RATE_FIELDS, "modified_at"],
    )


def lock_topics(incarnations: Collection[int]) -> set[int]:
    """Lock topics in incarnation order and return the incarnations that still exist."""
    rows = Topic.objects.select_for_update(no_key=True).filter(pk__in=incarnations).order_by("pk")
    return set(rows.values_list("pk", flat=True))


def lock_watermark(reporter: str, *, at: datetime) -> datetime | None:
    """Lock and return a reporter's watermark. For a new reporter, create the row and return None."""
    row, created = LoadWatermark.objects.select_for_update(no_key=True).get_or_create(
        reporter=reporter, defaults={"watermark": to_datetime(0), "updated_at": at}
    )
    return None if created else row.watermark


def move_watermark(reporter: str, *, watermark: datetime, at: datetime) -> None:
    """Update a watermark that was locked with `lock_watermark`."""
    LoadWatermark.objects.filter(reporter=reporter).update(watermark=watermark, updated_at=at)


def newest_watermark_ms() -> int | None:
    """Return the latest watermark of any reporter in Unix milliseconds, if there is one."""
    newest = LoadWatermark.objects.aggregate(newest=Max("watermark"))["newest"]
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


def observed_minutes(minutes: Collection[tuple[SegmentRef, int]]) -> dict[tuple[SegmentRef, int], int]:
    """Return `observed_ms` of the stored one-minute rollups, keyed by (segment, start time)."""
    rows = LoadRollup.objects.filter(
        topic_id__in={ref[0] for ref, _ in minutes},
        minute__in={to_datetime(minute_ms) for _, minute_ms in minutes},
        span_minutes=1,
    )
    values = rows.values_list("topic_id", "segment_id", "minute", "observed_ms")
    return {
        ((topic_id, segment_id), milliseconds(minute)): observed_ms
        for topic_id, segment_id, minute, observed_ms in values
    }


def write_rollups(rollups: Iterable[tuple[int, RollupRecord]]) -> None:
    """Insert or replace rollups, passed as (topic incarnation, rollup) pairs."""
    LoadRollup.objects.bulk_create(
        [_rollup_row(topic_id, rollup) for topic_id, rollup in rollups],
        update_conflicts=True,
        unique_fields=["topic", "span_minutes", "minute", "segment_id"],
        update_fields=["mean", "peak", "observed_ms", "bytes_rate_in", "msg_rate_out", "bytes_rate_out"],
    )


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
    return LoadRecord(rates=rates, modified_at_ms=milliseconds(row.modified_at))


def _load_row(ref: SegmentRef, rates: SegmentRates, modified_at: datetime) -> SegmentLoad:
    return SegmentLoad(
        topic_id=ref[0],
        segment_id=ref[1],
        msg_rate_in=rates.msg_rate_in,
        bytes_rate_in=rates.bytes_rate_in,
        msg_rate_out=rates.msg_rate_out,
        bytes_rate_out=rates.bytes_rate_out,
        modified_at=modified_at,
    )


def _rollup_row(topic_id: int, rollup: RollupRecord) -> LoadRollup:
    return LoadRollup(
        topic_id=topic_id,
        segment_id=rollup.segment_id,
        minute=to_datetime(rollup.minute_ms),
        mean=list(rollup.mean),
        peak=list(rollup.peak),
        span_minutes=rollup.span_minutes,
        observed_ms=rollup.observed_ms,
        bytes_rate_in=rollup.bytes_rate_in,
        msg_rate_out=rollup.msg_rate_out,
        bytes_rate_out=rollup.bytes_rate_out,
    )
