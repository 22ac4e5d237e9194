"""Aggregate, read and expire the tiers of load rollups."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence

from django.db import connection
from django.db.models import Q

from scalable.domain.load.rollups import TIERS, Layer, RollupTier
from scalable.metadata.clock import milliseconds, to_datetime
from scalable.metadata.load.reports import RollupRecord, SegmentRef
from scalable.models import LoadRollup

# Means are weighted by observed time, so aggregation preserves the total number of messages.
_ROLL_UP = """
INSERT INTO scalable_loadrollup (topic_id, segment_id, span_minutes, minute, mean, peak, observed_ms,
                                 bytes_rate_in, msg_rate_out, bytes_rate_out)
SELECT topic_id, segment_id, %(span)s, block, array_agg(mean ORDER BY part), array_agg(peak ORDER BY part),
       max(observed), max(bytes_rate_in), max(msg_rate_out), max(bytes_rate_out)
FROM (
    SELECT r.topic_id, r.segment_id, target.block, parts.part,
           sum(parts.mean * r.observed_ms) / sum(r.observed_ms) AS mean,
           sum(r.bytes_rate_in * r.observed_ms) / sum(r.observed_ms) AS bytes_rate_in,
           sum(r.msg_rate_out * r.observed_ms) / sum(r.observed_ms) AS msg_rate_out,
           sum(r.bytes_rate_out * r.observed_ms) / sum(r.observed_ms) AS bytes_rate_out,
           max(parts.peak) AS peak, sum(r.observed_ms) AS observed
    FROM unnest(%(topics)s::bigint[], %(segments)s::bigint[], %(blocks)s::timestamptz[])
         AS target(topic_id, segment_id, block)
    JOIN scalable_loadrollup r ON r.topic_id = target.topic_id AND r.segment_id = target.segment_id
         AND r.span_minutes = %(finer)s
         AND r.minute >= target.block AND r.minute < target.block + make_interval(mins => %(span)s)
    CROSS JOIN LATERAL unnest(r.mean, r.peak) WITH ORDINALITY AS parts(mean, peak, part)
    GROUP BY r.topic_id, r.segment_id, target.block, parts.part
) AS rolled
GROUP BY topic_id, segment_id, block
ON CONFLICT (topic_id, span_minutes, minute, segment_id)
DO UPDATE SET mean = excluded.mean, peak = excluded.peak, observed_ms = excluded.observed_ms,
              bytes_rate_in = excluded.bytes_rate_in,
              msg_rate_out = excluded.msg_rate_out,
              bytes_rate_out = excluded.bytes_rate_out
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


def roll_up(blocks: Collection[tuple[SegmentRef, int]], *, tier: RollupTier, finer: RollupTier) -> None:
    """Recompute rollups of `tier` from the `finer` tier.

    `blocks` holds (segment, start time in Unix milliseconds) pairs. The caller must hold the topic locks.
    """
    if not blocks:
        return
    ordered = sorted(blocks)
    with connection.cursor() as cursor:
        cursor.execute(
            _ROLL_UP,
            {
                "span": tier.minutes,
                "finer": finer.minutes,
                "topics": [ref[0] for ref, _ in ordered],
                "segments": [ref[1] for ref, _ in ordered],
                "blocks": [to_datetime(start_ms) for _, start_ms in ordered],
            },
        )


def trim(*, now_ms: int, limit: int) -> None:
    """Delete up to `limit` expired rollups from each tier."""
    with connection.cursor() as cursor:
        for tier in TIERS:
            cursor.execute(_TRIM, [tier.minutes, to_datetime(tier.start_ms(now_ms)), limit])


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
