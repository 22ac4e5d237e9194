"""Aggregate, read and expire the tiers of load rollups."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence

from django.db import connection
from django.db.models import Q

from scalable.domain.load.rollups import TIERS, Layer, RollupTier
from scalable.metadata.clock import milliseconds, to_datetime
from scalable.metadata.load.reports import RollupRecord
from scalable.models import LoadRollup
from scalable.wire.loads import MAX_TIME_MS, ROLLUP_PARTS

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
WHERE topic_id = %(topic)s AND span_minutes = %(span)s AND minute >= %(since)s
ORDER BY minute DESC LIMIT %(limit)s
"""

# Locked rows are left for the next run. ARRAY(...) is evaluated once, whereas an IN subquery may be re-
# evaluated per row and exceed its LIMIT.
_TRIM = """
DELETE FROM scalable_loadrollup WHERE id = ANY(ARRAY(
    SELECT id FROM scalable_loadrollup WHERE span_minutes = %s AND minute < %s
    ORDER BY minute LIMIT %s FOR UPDATE SKIP LOCKED
))
"""


def take_pending(*, until_ms: int, max_entries: int, limit: int) -> tuple[int, list[int]] | None:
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
    with connection.cursor() as cursor:
        cursor.execute(
            _ROLL_UP,
            {
                "span": tier.minutes,
                "finer": finer.minutes,
                "topics": list(incarnations),
                "block": to_datetime(start_ms),
                "end": to_datetime(min(start_ms + tier.width_ms, MAX_TIME_MS)),
            },
        )


def trim(*, now_ms: int, limit: int) -> int:
    """Delete up to `limit` expired rollups from each tier, and return their number."""
    deleted = 0
    with connection.cursor() as cursor:
        for tier in TIERS:
            cursor.execute(_TRIM, [tier.minutes, to_datetime(tier.start_ms(now_ms)), limit])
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
    condition = Q(pk=None)
    for layer in layers:
        inside = Q(span_minutes=layer.tier.minutes, minute__gte=to_datetime(layer.from_ms))
        condition |= inside if layer.to_ms is None else inside & Q(minute__lt=to_datetime(layer.to_ms))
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
    topic_id: int, tier: RollupTier, *, from_ms: int, with_parts: list[int], limit: int
) -> Iterator[RollupRecord]:
    """Yield a tier's newest `limit` rollups.

    Segments in `with_parts` keep one rate for each 1/32 of their hash range. The others get only the sum.
    """
    with connection.cursor() as cursor:
        cursor.execute(
            _TOTALS,
            {
                "topic": topic_id,
                "span": tier.minutes,
                "since": to_datetime(from_ms),
                "with_parts": with_parts,
                "limit": limit,
            },
        )
        for segment_id, minute, mean, peak, *rest in cursor:
            yield RollupRecord(segment_id, milliseconds(minute), tuple(mean), tuple(peak), *rest)
