"""Queries for segment loads, their history and the state of the load pipeline."""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from itertools import starmap
from typing import Any, NamedTuple

import msgspec
from django.db import connection
from django.db.models import BigIntegerField, F, Q, Value
from django.db.models.functions import Greatest

from scalable.db import prepared
from scalable.domain.access import SYSTEM_TENANT
from scalable.domain.keyspace import HashRange
from scalable.domain.load import (
    TEN_MINUTES,
    TIERS,
    Layer,
    LoadCoverage,
    LoadRecord,
    RollupTier,
    SegmentRates,
    Trend,
)
from scalable.domain.names import TENANT_PREFIX, TOPIC_SCHEME, TopicName
from scalable.domain.segments import SegmentState
from scalable.metadata import leases
from scalable.metadata.clock import Milliseconds, milliseconds, optional_milliseconds, to_datetime
from scalable.models import (
    LoadProgress,
    LoadRollup,
    LoadWatermark,
    PrunedSegment,
    ReporterLease,
    Segment,
    SegmentLoad,
    Topic,
)
from scalable.wire.load import MAX_TIME_MS, ROLLUP_PARTS, ReportedLoad, ReportedRollup, ReportedStatus

# Sampled topics


@dataclass(frozen=True, slots=True)
class SampledTopic:
    """A topic with its policy overrides and the ranges of its segments."""

    name: TopicName
    incarnation: int
    topic_policy: dict[str, Any] | None
    namespace_policy: dict[str, Any] | None
    ranges: dict[int, HashRange]
    created_at_ms: dict[int, int]
    active_segments: int


@dataclass(frozen=True, slots=True)
class SampledSegment:
    """An active segment. Newer segments have a higher `row_id`, but may commit out of that order."""

    row_id: int
    segment_id: int
    topic: SampledTopic


_SegmentValues = tuple[int, int, int, int]
"""A segment's id, its first and last hash, and its creation time in milliseconds."""


def read_sampled_topics(incarnations: Collection[int]) -> list[SampledTopic]:
    topics = list(Topic.objects.select_related("namespace").filter(pk__in=incarnations))

    rows = Segment.objects.filter(topic_id__in=incarnations).values_list(
        "topic_id", "segment_id", "hash_start", "hash_end", Milliseconds("created_at")
    )
    segments: dict[int, list[_SegmentValues]] = {incarnation: [] for incarnation in incarnations}
    for incarnation, segment_id, first_hash, last_hash, created_at_ms in rows:
        segments[incarnation].append((segment_id, first_hash, last_hash, created_at_ms))

    return [_sampled_topic(topic, segments[topic.pk]) for topic in topics]


def active_segments(*, above: int, limit: int) -> Iterator[SampledSegment]:
    """Yield active segments whose row id is greater than `above`, in order, excluding system topics."""
    rows = Segment.objects.filter(pk__gt=above, state=SegmentState.ACTIVE)
    rows = rows.exclude(topic__namespace__tenant=SYSTEM_TENANT)
    rows = rows.exclude(topic__namespace__tenant__startswith=TENANT_PREFIX)  # The poller samples these.

    # Each node reads a page every few seconds, and three model instances per row would cost the most.
    page = rows.order_by("pk").values(
        "pk",
        "segment_id",
        "hash_start",
        "hash_end",
        "topic_id",
        created_at_ms=Milliseconds("created_at"),
        tenant=F("topic__namespace__tenant"),
        namespace=F("topic__namespace__name"),
        name=F("topic__name"),
        topic_policy=F("topic__auto_scale_policy"),
        namespace_policy=F("topic__namespace__auto_scale_policy"),
        active_segments=F("topic__active_segments"),
    )

    for row in page[:limit]:
        segment_id = row["segment_id"]
        topic = SampledTopic(
            name=TopicName(row["tenant"], row["namespace"], row["name"]),
            incarnation=row["topic_id"],
            topic_policy=row["topic_policy"],
            namespace_policy=row["namespace_policy"],
            ranges={segment_id: HashRange(row["hash_start"], row["hash_end"])},
            created_at_ms={segment_id: row["created_at_ms"]},
            active_segments=row["active_segments"],
        )
        yield SampledSegment(row["pk"], segment_id, topic)


def _sampled_topic(topic: Topic, segments: list[_SegmentValues]) -> SampledTopic:
    namespace = topic.namespace
    return SampledTopic(
        name=TopicName(namespace.tenant, namespace.name, topic.name),
        incarnation=topic.pk,
        topic_policy=topic.auto_scale_policy,
        namespace_policy=namespace.auto_scale_policy,
        ranges={key: HashRange(first, last) for key, first, last, _ in segments},
        created_at_ms={key: time_ms for key, _, _, time_ms in segments},
        active_segments=topic.active_segments,
    )


# Writing loads and rollups
#
# Entries reach PostgreSQL as one JSON document, which is much cheaper than adapting each value in Python.

_TOPIC_NAMES = """
SELECT t.id, %(scheme)s || n.tenant || '/' || n.name || '/' || t.name
  FROM scalable_topic t JOIN scalable_namespace n ON n.id = t.namespace_id
 WHERE t.id = ANY(%(topics)s::bigint[]) ORDER BY t.id
"""
_LOCK_TOPICS = (
    "SELECT id FROM scalable_topic WHERE id = ANY(%(topics)s::bigint[]) ORDER BY id FOR NO KEY UPDATE"
)

# `is_material` applies `scalable.domain.load.exceeds_change` to each rate. The lower bound avoids an
# underflow, which is an error in PostgreSQL.
_COMPARE = """
WITH compared AS (
    SELECT r.*, l.id AS load_id, l.as_of_ms,
           l.id IS NULL
           OR abs(r."msgRateIn" - l.msg_rate_in) > %(threshold)s * greatest(l.msg_rate_in, 1e-100)
           OR abs(r."bytesRateIn" - l.bytes_rate_in) > %(threshold)s * greatest(l.bytes_rate_in, 1e-100)
           OR abs(r."msgRateOut" - l.msg_rate_out) > %(threshold)s * greatest(l.msg_rate_out, 1e-100)
           OR abs(r."bytesRateOut" - l.bytes_rate_out) > %(threshold)s * greatest(l.bytes_rate_out, 1e-100)
           AS is_material,
           (r."trendRates", r."trendSlopes") IS DISTINCT FROM (l.trend_rates, l.trend_slopes)
           AS has_new_trend,
           coalesce(abs(r."nodeShare" - l.node_share) >= 0.01, r."nodeShare" IS NOT NULL) AS has_new_share,
           round(1000 * r."nodeShare") / 1000 AS measured_share
      FROM json_to_recordset(%(loads)s::json) AS r (
               incarnation bigint, "segmentId" bigint, "msgRateIn" float8, "bytesRateIn" float8,
               "msgRateOut" float8, "bytesRateOut" float8, "trendRates" float8[], "trendSlopes" float8[],
               "nodeShare" float8)
      LEFT JOIN scalable_segmentload l ON l.topic_id = r.incarnation AND l.segment_id = r."segmentId"
     WHERE (SELECT state FROM scalable_segment
             WHERE topic_id = r.incarnation AND segment_id = r."segmentId") = 'ACTIVE'
), changed AS (
    SELECT * FROM compared
     WHERE coalesce(as_of_ms, 0) <= %(as_of_ms)s
       AND (is_material
            OR (has_new_trend OR has_new_share)
               AND (SELECT uses_rollups FROM scalable_evaluation WHERE topic_id = incarnation))
)
"""
_FIND_CHANGES = f"{_COMPARE} SELECT count(*), ARRAY(SELECT DISTINCT incarnation FROM changed) FROM compared"
_WRITE_LOADS = f"""
{_COMPARE}, rates AS (
    INSERT INTO scalable_segmentload (topic_id, segment_id, msg_rate_in, bytes_rate_in, msg_rate_out,
                                      bytes_rate_out, trend_rates, trend_slopes, node_share, as_of_ms,
                                      modified_at)
    SELECT incarnation, "segmentId", "msgRateIn", "bytesRateIn", "msgRateOut", "bytesRateOut",
           "trendRates", "trendSlopes", measured_share, %(as_of_ms)s, %(now)s
      FROM changed WHERE is_material
    ON CONFLICT (topic_id, segment_id) DO UPDATE
       SET msg_rate_in = excluded.msg_rate_in, bytes_rate_in = excluded.bytes_rate_in,
           msg_rate_out = excluded.msg_rate_out, bytes_rate_out = excluded.bytes_rate_out,
           trend_rates = excluded.trend_rates, trend_slopes = excluded.trend_slopes,
           node_share = excluded.node_share, as_of_ms = excluded.as_of_ms, modified_at = excluded.modified_at
), trends AS (
    UPDATE scalable_segmentload
       SET trend_rates = "trendRates", trend_slopes = "trendSlopes",
           node_share = coalesce(measured_share, node_share), as_of_ms = %(as_of_ms)s
      FROM changed WHERE id = load_id AND NOT is_material
)
SELECT incarnation, count(*), bool_or(load_id IS NULL) FROM changed WHERE is_material GROUP BY incarnation
"""
_POLICY_GROUPS = """
SELECT t.auto_scale_policy::text, n.auto_scale_policy::text, array_agg(t.id),
       array_agg(t.id) FILTER (WHERE e.urgency = 0)
  FROM scalable_topic t JOIN scalable_namespace n ON n.id = t.namespace_id
  JOIN scalable_evaluation e ON e.topic_id = t.id
 WHERE t.id = ANY(%(topics)s::bigint[]) GROUP BY 1, 2
"""
_REFRESH_TOPICS = """
UPDATE scalable_topic t
   SET revision = revision + 1,
       msg_rate_in = (
           SELECT coalesce(sum(l.msg_rate_in), 0) FROM scalable_segmentload l
            WHERE l.topic_id = t.id
              AND (SELECT state FROM scalable_segment
                    WHERE topic_id = l.topic_id AND segment_id = l.segment_id) = 'ACTIVE')
 WHERE id = ANY(%(topics)s::bigint[])
RETURNING id, revision
"""

# Rows are written in key order, so that two attempts of one Spark task cannot deadlock.
_WRITE_ROLLUPS = """
WITH known AS (
    SELECT * FROM json_to_recordset(%(rollups)s::json) AS r (
               incarnation bigint, "segmentId" bigint, "minuteMs" bigint, mean float8[], max float8[],
               "observedMs" integer, "bytesRateIn" float8, "msgRateOut" float8, "bytesRateOut" float8)
     WHERE coalesce(
        (SELECT true FROM scalable_segment WHERE topic_id = incarnation AND segment_id = "segmentId"),
        (SELECT true FROM scalable_prunedsegment WHERE topic_id = incarnation AND segment_id = "segmentId"))
), written AS (
    INSERT INTO scalable_loadrollup AS stored (topic_id, segment_id, minute, mean, peak, observed_ms,
                                               bytes_rate_in, msg_rate_out, bytes_rate_out)
    SELECT incarnation, "segmentId", to_timestamp("minuteMs" / 1000), mean, max, "observedMs",
           "bytesRateIn", "msgRateOut", "bytesRateOut"
      FROM known WHERE "minuteMs" >= %(oldest_ms)s ORDER BY incarnation, "minuteMs", "segmentId"
    ON CONFLICT (topic_id, span_minutes, minute, segment_id) DO UPDATE
       SET mean = excluded.mean, peak = excluded.peak, observed_ms = excluded.observed_ms,
           bytes_rate_in = excluded.bytes_rate_in, msg_rate_out = excluded.msg_rate_out,
           bytes_rate_out = excluded.bytes_rate_out
     WHERE excluded.observed_ms >= stored.observed_ms
    RETURNING topic_id, date_part('epoch', minute)::bigint * 1000 / %(width_ms)s * %(width_ms)s AS block_ms
), pending AS (
    INSERT INTO scalable_pendingrollup (block_ms, topic_ids, entries)
    SELECT block_ms, array_agg(DISTINCT topic_id), count(*) FROM written GROUP BY block_ms
)
SELECT (SELECT count(*) FROM known), count(*), coalesce(array_agg(DISTINCT topic_id), '{}') FROM written
"""


class WrittenLoads(NamedTuple):
    """The number of material changes by topic, and the topics in which a segment got its first load."""

    counts: dict[int, int]
    first_reported: set[int]


class PolicyGroup(NamedTuple):
    """Topics with equal policy overrides. Those in `trickling` have an urgency of 0."""

    topic_policy: dict[str, Any] | None
    namespace_policy: dict[str, Any] | None
    incarnations: list[int]
    trickling: list[int]


class WrittenRollups(NamedTuple):
    """The number of entries whose segment exists, the number stored, and the topics of those stored."""

    known: int
    written: int
    incarnations: list[int]


def topic_names(incarnations: Collection[int], *, block_deletion: bool = False) -> dict[int, str]:
    """Map incarnations to full topic names, omitting deleted topics."""
    lock = "FOR KEY SHARE OF t" if block_deletion else ""
    return dict(_fetch(_TOPIC_NAMES + lock, scheme=TOPIC_SCHEME, topics=list(incarnations)))


def lock_topics(incarnations: Collection[int]) -> set[int]:
    """Lock topics in incarnation order and return the incarnations that still exist."""
    return {key for (key,) in _fetch(_LOCK_TOPICS, topics=list(incarnations))}


def find_changes(loads: Sequence[ReportedLoad], *, as_of_ms: int, threshold: float) -> tuple[int, list[int]]:
    """Return the number of loads of active segments, and the topics that `write_loads` would change."""
    [(active_count, incarnations)] = _fetch(
        _FIND_CHANGES, loads=_encode(loads), as_of_ms=as_of_ms, threshold=threshold
    )
    return active_count, incarnations


def write_loads(
    loads: Sequence[ReportedLoad], *, as_of_ms: int, threshold: float, now: datetime
) -> WrittenLoads:
    """Store material changes. The caller must hold the topic locks.

    A new trend or node share alone is stored only if the topic's policy uses load history.
    """
    rows = _fetch(_WRITE_LOADS, loads=_encode(loads), as_of_ms=as_of_ms, threshold=threshold, now=now)
    return WrittenLoads(
        counts={incarnation: count for incarnation, count, _ in rows},
        first_reported={incarnation for incarnation, _, has_first_load in rows if has_first_load},
    )


def read_policy_groups(incarnations: Collection[int]) -> list[PolicyGroup]:
    """Group topics by their policy overrides, omitting those that the autoscaler never evaluates."""
    groups = []
    for topic_json, namespace_json, members, trickling in _fetch(_POLICY_GROUPS, topics=list(incarnations)):
        topic_policy = msgspec.json.decode(topic_json or "null")
        namespace_policy = msgspec.json.decode(namespace_json or "null")
        groups.append(PolicyGroup(topic_policy, namespace_policy, members, trickling or []))
    return groups


def refresh_topics(incarnations: Collection[int]) -> dict[int, int]:
    """Recompute the total incoming rate of locked topics, and return their new revisions."""
    return dict(_fetch(_REFRESH_TOPICS, topics=list(incarnations)))


def write_rollups(rollups: Sequence[ReportedRollup], *, oldest_ms: int) -> WrittenRollups:
    """Store distinct one-minute rollups from `oldest_ms` on, and queue them for the coarser tiers."""
    (row,) = _fetch(
        _WRITE_ROLLUPS, rollups=_encode(rollups), oldest_ms=oldest_ms, width_ms=TEN_MINUTES.width_ms
    )
    return WrittenRollups(*row)


def _encode(entries: Sequence[msgspec.Struct]) -> str:
    return msgspec.json.encode(entries).decode()


def _fetch(statement: str, **parameters: Any) -> list[Any]:
    with connection.cursor() as cursor:
        cursor.execute(statement, parameters)
        return list(cursor.fetchall())


# Reading loads and rollups

SegmentRef = tuple[int, int]
"""A (topic incarnation, segment id) pair."""

_FETCH_SIZE = 2_000
_RECENT_ROLLUPS = """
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
 WHERE topic_id = %(incarnation)s AND (segment_id IN (
       SELECT segment_id FROM scalable_segment WHERE topic_id = %(incarnation)s AND state = 'ACTIVE')) IS TRUE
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


ACTIVE_LOADS = prepared.Query(
    _ACTIVE_LOADS, lambda rows: {row.segment_id: _load_record(row) for row in starmap(SegmentLoad, rows)}
)
NEWEST_WATERMARK_MS = prepared.Query(
    "SELECT max(watermark) FROM scalable_loadwatermark", lambda rows: optional_milliseconds(rows[0][0])
)


def active_loads(incarnation: int) -> dict[int, LoadRecord]:
    """Return the last reported load of a topic's active segments, by segment id."""
    return ACTIVE_LOADS(incarnation=incarnation)


def newest_watermark_ms() -> int | None:
    """Return the latest watermark of any reporter in Unix milliseconds, if there is one."""
    return NEWEST_WATERMARK_MS()


def read_active_periods(topic_id: int, segment_ids: Collection[int]) -> dict[int, tuple[int, int]]:
    """Return (created, sealed) times in Unix milliseconds for the segments that are sealed or pruned."""
    condition = Q(topic_id=topic_id, segment_id__in=segment_ids, sealed_at__isnull=False)

    periods = {}
    for model in (PrunedSegment, Segment):
        rows = model.objects.filter(condition).values_list("segment_id", "created_at", "sealed_at")
        for segment_id, created_at, sealed_at in rows:
            if sealed_at is not None:
                periods[segment_id] = (milliseconds(created_at), milliseconds(sealed_at))
    return periods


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
        cursor.execute(_RECENT_ROLLUPS, parameters)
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
    return LoadRecord(
        rates=rates, modified_at_ms=milliseconds(row.modified_at), trend=trend, node_share=row.node_share
    )


# Rollup tiers

# Means are weighted by observed time, so aggregation preserves the total number of messages. Rounding
# avoids an underflow, which is an error in PostgreSQL.
_MEAN = "round(sum({} * observed_ms) * 1e9) / 1e9 / sum(observed_ms)"
_PARTS = range(1, ROLLUP_PARTS + 1)
# One aggregate per part avoids expanding each rollup into 32 rows.
_ROLL_UP = f"""
INSERT INTO scalable_loadrollup (topic_id, span_minutes, minute, segment_id, mean, peak, observed_ms,
                                 bytes_rate_in, msg_rate_out, bytes_rate_out)
SELECT topic.id, %(span)s, %(block)s, rolled.*
FROM (SELECT id FROM scalable_topic WHERE id = ANY(%(topics)s::bigint[]) ORDER BY id FOR KEY SHARE) AS topic
CROSS JOIN LATERAL (
    SELECT segment_id,
           ARRAY[{", ".join(_MEAN.format(f"mean[{part}]") for part in _PARTS)}],
           ARRAY[{", ".join(f"max(peak[{part}])" for part in _PARTS)}],
           sum(observed_ms),
           {_MEAN.format("bytes_rate_in")}, {_MEAN.format("msg_rate_out")}, {_MEAN.format("bytes_rate_out")}
    FROM scalable_loadrollup
    WHERE topic_id = topic.id AND span_minutes = %(finer)s AND minute >= %(block)s AND minute < %(end)s
    GROUP BY segment_id
) AS rolled
ON CONFLICT (topic_id, span_minutes, minute, segment_id)
DO UPDATE SET mean = excluded.mean, peak = excluded.peak, observed_ms = excluded.observed_ms,
              bytes_rate_in = excluded.bytes_rate_in,
              msg_rate_out = excluded.msg_rate_out,
              bytes_rate_out = excluded.bytes_rate_out
"""

_TAKE_PENDING = """
WITH taken AS (
    DELETE FROM scalable_pendingrollup WHERE block_ms = (
        SELECT block_ms FROM scalable_pendingrollup GROUP BY block_ms
        HAVING block_ms <= %(until_ms)s OR sum(entries) <= %(max_entries)s ORDER BY block_ms LIMIT 1)
    RETURNING *
), block AS (
    SELECT block_ms, sum(entries) AS entries,
           ARRAY(SELECT DISTINCT unnest(topic_ids) FROM taken ORDER BY 1) AS topic_ids
    FROM taken GROUP BY block_ms
), remainder AS (
    INSERT INTO scalable_pendingrollup (block_ms, entries, topic_ids)
    SELECT block_ms, entries, topic_ids[%(limit)s + 1:] FROM block WHERE cardinality(topic_ids) > %(limit)s
)
SELECT block_ms, topic_ids[:%(limit)s] FROM block
"""

_TOTALS = """
SELECT segment_id, minute,
       CASE WHEN segment_id = ANY(%(with_parts)s::bigint[]) THEN mean
            ELSE ARRAY[(SELECT sum(part) FROM unnest(mean) AS part)] END,
       CASE WHEN segment_id = ANY(%(with_parts)s::bigint[]) THEN peak
            ELSE ARRAY[(SELECT sum(part) FROM unnest(peak) AS part)] END,
       span_minutes, observed_ms, bytes_rate_in, msg_rate_out, bytes_rate_out
FROM scalable_loadrollup
WHERE topic_id = %(topic)s AND span_minutes = %(span)s AND minute BETWEEN %(since)s AND %(until)s
ORDER BY minute DESC LIMIT %(limit)s
"""

# Locked rows are left for the next run. ARRAY(...) is evaluated once, whereas an IN subquery may be re-
# evaluated per row and exceed its LIMIT.
_TRIM_ROLLUPS = """
DELETE FROM scalable_loadrollup WHERE id = ANY(ARRAY(
    SELECT id FROM scalable_loadrollup WHERE span_minutes = %s AND minute < %s
    ORDER BY minute LIMIT %s FOR UPDATE SKIP LOCKED
))
"""


def take_pending_rollups(*, until_ms: int, max_entries: int, limit: int) -> tuple[int, list[int]] | None:
    """Dequeue up to `limit` topics of the oldest due block, and return its start time and the topics.

    A block is due if it starts by `until_ms` or has at most `max_entries` new rollups. Other callers wait
    until the transaction ends, so that an older aggregate cannot overwrite a newer one.
    """
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_advisory_xact_lock('scalable_loadrollup'::regclass::bigint)")
        cursor.execute(_TAKE_PENDING, {"until_ms": until_ms, "max_entries": max_entries, "limit": limit})
        row: tuple[int, list[int]] | None = cursor.fetchone()
    return row


def roll_up(incarnations: Collection[int], *, at_ms: int, tier: RollupTier, finer: RollupTier) -> None:
    """Recompute the topics' rollups of `tier` that contain `at_ms` from the `finer` tier."""
    start_ms = tier.block_ms(at_ms)
    end_ms = min(start_ms + tier.width_ms, MAX_TIME_MS)
    values: dict[str, Any] = {
        "span": tier.minutes,
        "finer": finer.minutes,
        "topics": list(incarnations),
        "block": to_datetime(start_ms),
        "end": to_datetime(end_ms),
    }

    with connection.cursor() as cursor:
        cursor.execute(_ROLL_UP, values)


def trim_rollups(*, now_ms: int, limit: int) -> int:
    """Delete up to `limit` expired rollups from each tier, and return their number."""
    deleted = 0
    with connection.cursor() as cursor:
        for tier in TIERS:
            cursor.execute(_TRIM_ROLLUPS, [tier.minutes, to_datetime(tier.start_ms(now_ms)), limit])
            deleted += cursor.rowcount
    return deleted


def read_layers(
    topic_id: int,
    layers: Iterable[Layer],
    *,
    from_ms: int,
    to_ms: int,
    limit: int,
    segment_id: int | None = None,
) -> Sequence[RollupRecord]:
    """Return the newest `limit` rollups that start in [from_ms, to_ms], sorted by time and segment.

    Each layer selects the tier to read for one part of the period.
    """
    condition = Q(pk=None)  # Without layers, nothing matches.
    for layer in layers:
        is_in_layer = Q(span_minutes=layer.tier.minutes, minute__gte=to_datetime(layer.from_ms))
        if layer.to_ms is not None:
            is_in_layer &= Q(minute__lt=to_datetime(layer.to_ms))
        condition |= is_in_layer

    span = LoadRollup.objects.filter(
        topic_id=topic_id, minute__gte=to_datetime(from_ms), minute__lte=to_datetime(to_ms)
    )
    if segment_id is not None:
        condition &= Q(segment_id=segment_id)
    rows = span.filter(condition).order_by("-minute", "-segment_id")[:limit]

    return [
        RollupRecord(
            row.segment_id,
            milliseconds(row.minute),
            tuple(row.mean),
            tuple(row.peak),
            row.span_minutes,
            row.observed_ms,
            row.bytes_rate_in,
            row.msg_rate_out,
            row.bytes_rate_out,
        )
        for row in reversed(rows)
    ]


def read_totals(
    topic_id: int, tier: RollupTier, *, from_ms: int, to_ms: int, with_parts: list[int], limit: int
) -> Iterator[RollupRecord]:
    """Yield a tier's newest `limit` rollups.

    Segments in `with_parts` keep one rate for each 1/32 of their hash range. The others get only the sum.
    """
    values: dict[str, Any] = {
        "topic": topic_id,
        "span": tier.minutes,
        "since": to_datetime(from_ms),
        "until": to_datetime(to_ms),
        "with_parts": with_parts,
        "limit": limit,
    }

    with connection.cursor() as cursor:
        cursor.execute(_TOTALS, values)
        for segment_id, minute, mean, peak, *rest in cursor:
            yield RollupRecord(segment_id, milliseconds(minute), tuple(mean), tuple(peak), *rest)


# Pipeline status

_ADVANCE_WATERMARK = """
INSERT INTO scalable_loadwatermark AS stored (reporter, watermark, updated_at) VALUES (%s, %s, %s)
ON CONFLICT (reporter) DO UPDATE
   SET watermark = greatest(stored.watermark, excluded.watermark), updated_at = excluded.updated_at
"""
_COVERAGE = """
SELECT max(watermark), max(resumed_at),
       (SELECT watermark_ms FROM scalable_loadprogress WHERE query = 'minutes')
  FROM scalable_loadwatermark
"""
_RECORD_BATCH = """
INSERT INTO scalable_loadprogress AS stored
       (query, query_id, batch_id, duration_ms, watermark_ms, reported_at_ms,
        malformed, late, future, missing)
VALUES (%(query)s, %(query_id)s, %(batch_id)s, %(duration_ms)s, %(watermark_ms)s, %(now_ms)s,
        %(malformed)s, %(late)s, %(future)s, %(missing)s)
ON CONFLICT (query) DO UPDATE
   SET query_id = excluded.query_id, batch_id = excluded.batch_id, duration_ms = excluded.duration_ms,
       watermark_ms = coalesce(excluded.watermark_ms, stored.watermark_ms),
       reported_at_ms = excluded.reported_at_ms,
       malformed = stored.malformed + excluded.malformed, late = stored.late + excluded.late,
       future = stored.future + excluded.future, missing = stored.missing + excluded.missing
 WHERE excluded.query_id <> stored.query_id OR excluded.batch_id > stored.batch_id
"""


@dataclass(frozen=True, slots=True)
class QueryStatus:
    """A query's last micro-batch and its total counts. `lag_ms` is the age of its watermark."""

    query: str
    reported_at_ms: int
    lag_ms: int | None
    batch_duration_ms: int
    malformed: int
    late: int
    future: int
    missing: int


def advance_watermark(reporter: str, *, watermark: datetime, at: datetime) -> None:
    with connection.cursor() as cursor:
        cursor.execute(_ADVANCE_WATERMARK, [reporter, watermark, at])


def mark_resumed(reporter: str, *, at: datetime, if_before: datetime) -> None:
    """Record that reports resume at a time, if the reporter's watermark is still before `if_before`."""
    LoadWatermark.objects.filter(reporter=reporter, watermark__lt=if_before).update(resumed_at=at)


def read_coverage() -> LoadCoverage:
    [(watermark, resumed_at, rollups_until_ms)] = _fetch(_COVERAGE)
    return LoadCoverage(optional_milliseconds(watermark), optional_milliseconds(resumed_at), rollups_until_ms)


def read_watermark_ms(reporter: str) -> int:
    """Return a reporter's watermark, or 0 if it has none."""
    row = LoadWatermark.objects.filter(reporter=reporter).first()
    return 0 if row is None else milliseconds(row.watermark)


def read_query_watermark_ms(query: str) -> int | None:
    return LoadProgress.objects.filter(query=query).values_list("watermark_ms", flat=True).first()


def has_other_checkpoint(batch: ReportedStatus) -> bool:
    """Return whether the query's last micro-batch came from another checkpoint than this one."""
    return LoadProgress.objects.filter(query=batch.query).exclude(query_id=batch.query_id).exists()


def record_batch(batch: ReportedStatus, *, now_ms: int) -> None:
    """Store a micro-batch and add its counts, unless it or a later one is already stored."""
    with connection.cursor() as cursor:
        cursor.execute(_RECORD_BATCH, {**msgspec.structs.asdict(batch), "now_ms": now_ms})


def record_idle(query: str, *, watermark_ms: int | None, now_ms: int) -> None:
    """Move the watermark of a query that needed no micro-batch."""
    newest = Greatest("watermark_ms", Value(watermark_ms, BigIntegerField()), output_field=BigIntegerField())
    LoadProgress.objects.filter(query=query).update(watermark_ms=newest, reported_at_ms=now_ms)


def read_queries(*, now_ms: int) -> list[QueryStatus]:
    return [
        QueryStatus(
            query=row.query,
            reported_at_ms=row.reported_at_ms,
            lag_ms=None if row.watermark_ms is None else max(0, now_ms - row.watermark_ms),
            batch_duration_ms=row.duration_ms,
            malformed=row.malformed,
            late=row.late,
            future=row.future,
            missing=row.missing,
        )
        for row in LoadProgress.objects.order_by("-query")
    ]


# The load reporter's lease

_LEASE_ID = 1


def claim_lease(holder: str, *, now: datetime, until: datetime) -> tuple[str, int]:
    """Renew the holder's lease, or take an expired one. Return the resulting holder and token."""
    row, created = ReporterLease.objects.select_for_update().get_or_create(
        pk=_LEASE_ID, defaults={"expires_at": now}
    )

    if row.holder == holder:
        leases.Lease(ReporterLease, _LEASE_ID, row.lease_token).update(expires_at=until)
    elif created or row.expires_at <= now:
        lease = leases.take(ReporterLease, _LEASE_ID, holder=holder, expires_at=until)
        return holder, lease.token
    return row.holder, row.lease_token


def release_lease(holder: str, *, now: datetime) -> None:
    ReporterLease.objects.filter(holder=holder).update(expires_at=now)


def check_lease(token: int) -> None:
    """Raise LeaseLost unless the token is current. No lock is taken, so reports never delay a renewal."""
    leases.Lease(ReporterLease, _LEASE_ID, token).read()
