"""Write reported loads and rollups with a constant number of statements.

Entries reach PostgreSQL as one JSON document, which is much cheaper than adapting each value in Python.
"""

from collections.abc import Collection, Sequence
from datetime import datetime
from typing import Any, NamedTuple

import msgspec
from django.db import connection

from scalable.domain.load.rollups import TEN_MINUTES
from scalable.domain.names import TOPIC_SCHEME
from scalable.wire.loads import ReportedLoad, ReportedRollup

_NAMES = """
SELECT t.id, %(scheme)s || n.tenant || '/' || n.name || '/' || t.name
  FROM scalable_topic t JOIN scalable_namespace n ON n.id = t.namespace_id
 WHERE t.id = ANY(%(topics)s::bigint[]) ORDER BY t.id
"""
_LOCK = "SELECT id FROM scalable_topic WHERE id = ANY(%(topics)s::bigint[]) ORDER BY id FOR NO KEY UPDATE"

# `is_material` is the function of the same name in the domain layer. The lower bound avoids an underflow,
# which is an error in PostgreSQL.
_COMPARE = """
WITH compared AS (
    SELECT r.*, l.id AS load_id, l.as_of_ms,
           l.id IS NULL
           OR abs(r."msgRateIn" - l.msg_rate_in) > %(threshold)s * greatest(l.msg_rate_in, 1e-100)
           OR abs(r."bytesRateIn" - l.bytes_rate_in) > %(threshold)s * greatest(l.bytes_rate_in, 1e-100)
           OR abs(r."msgRateOut" - l.msg_rate_out) > %(threshold)s * greatest(l.msg_rate_out, 1e-100)
           OR abs(r."bytesRateOut" - l.bytes_rate_out) > %(threshold)s * greatest(l.bytes_rate_out, 1e-100)
           AS is_material,
           (r."trendRates", r."trendSlopes") IS DISTINCT FROM (l.trend_rates, l.trend_slopes) AS has_new_trend
      FROM json_to_recordset(%(loads)s::json) AS r (
               incarnation bigint, "segmentId" bigint, "msgRateIn" float8, "bytesRateIn" float8,
               "msgRateOut" float8, "bytesRateOut" float8, "trendRates" float8[], "trendSlopes" float8[])
      LEFT JOIN scalable_segmentload l ON l.topic_id = r.incarnation AND l.segment_id = r."segmentId"
     WHERE (SELECT state FROM scalable_segment
             WHERE topic_id = r.incarnation AND segment_id = r."segmentId") = 'ACTIVE'
), changed AS (
    SELECT * FROM compared
     WHERE coalesce(as_of_ms, 0) <= %(as_of_ms)s
       AND (is_material
            OR has_new_trend AND (SELECT uses_rollups FROM scalable_evaluation WHERE topic_id = incarnation))
)
"""
_FIND_CHANGES = f"{_COMPARE} SELECT count(*), ARRAY(SELECT DISTINCT incarnation FROM changed) FROM compared"
_WRITE_LOADS = f"""
{_COMPARE}, rates AS (
    INSERT INTO scalable_segmentload (topic_id, segment_id, msg_rate_in, bytes_rate_in, msg_rate_out,
                                      bytes_rate_out, trend_rates, trend_slopes, as_of_ms, modified_at)
    SELECT incarnation, "segmentId", "msgRateIn", "bytesRateIn", "msgRateOut", "bytesRateOut",
           "trendRates", "trendSlopes", %(as_of_ms)s, %(now)s
      FROM changed WHERE is_material
    ON CONFLICT (topic_id, segment_id) DO UPDATE
       SET msg_rate_in = excluded.msg_rate_in, bytes_rate_in = excluded.bytes_rate_in,
           msg_rate_out = excluded.msg_rate_out, bytes_rate_out = excluded.bytes_rate_out,
           trend_rates = excluded.trend_rates, trend_slopes = excluded.trend_slopes,
           as_of_ms = excluded.as_of_ms, modified_at = excluded.modified_at
), trends AS (
    UPDATE scalable_segmentload
       SET trend_rates = "trendRates", trend_slopes = "trendSlopes", as_of_ms = %(as_of_ms)s
      FROM changed WHERE id = load_id AND NOT is_material
)
SELECT incarnation, count(*) FROM changed WHERE is_material GROUP BY incarnation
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


class WrittenRollups(NamedTuple):
    """The number of entries whose segment exists, the number stored, and the topics of those stored."""

    known: int
    written: int
    incarnations: list[int]


def topic_names(incarnations: Collection[int], *, block_deletion: bool = False) -> dict[int, str]:
    """Map incarnations to full topic names, omitting deleted topics."""
    lock = "FOR KEY SHARE OF t" if block_deletion else ""
    return dict(_fetch(_NAMES + lock, scheme=TOPIC_SCHEME, topics=list(incarnations)))


def lock_topics(incarnations: Collection[int]) -> set[int]:
    """Lock topics in incarnation order and return the incarnations that still exist."""
    return {key for (key,) in _fetch(_LOCK, topics=list(incarnations))}


def find_changes(loads: Sequence[ReportedLoad], *, as_of_ms: int, threshold: float) -> tuple[int, list[int]]:
    """Return the number of loads of active segments, and the topics that `write_loads` would change."""
    [(known, incarnations)] = _fetch(
        _FIND_CHANGES, loads=_encode(loads), as_of_ms=as_of_ms, threshold=threshold
    )
    return known, incarnations


def write_loads(
    loads: Sequence[ReportedLoad], *, as_of_ms: int, threshold: float, now: datetime
) -> dict[int, int]:
    """Store material changes and return their number by topic. The caller must hold the topic locks.

    A new trend alone is stored only if the topic's policy uses load history.
    """
    return dict(_fetch(_WRITE_LOADS, loads=_encode(loads), as_of_ms=as_of_ms, threshold=threshold, now=now))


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
