"""Compare a topic's load history with its current split thresholds."""

from dataclasses import dataclass

from scalable.domain.load.load_map import BAND_HASHES, Cell, Row, SegmentHistory, build_rows
from scalable.domain.load.rollups import TIERS
from scalable.domain.names import TopicName
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.load import rollups
from scalable.metadata.load.reports import newest_watermark_ms
from scalable.services.load.reports import find_policies, until_sealed
from scalable.services.policies.autoscale import resolve
from scalable.services.stats.key_lookup import lineage

MAX_PRUNED_SEGMENTS = 1_000
MAX_ROLLUPS = 200_000
MAX_RATIO = 1e6
"""Keeps ratios finite when a threshold is close to zero."""


@dataclass(frozen=True, slots=True)
class LoadMap:
    """Rows of ratios in steps of `step_ms` from `from_ms`. Load after `watermark_ms` is unknown."""

    from_ms: int
    to_ms: int
    step_ms: int
    watermark_ms: int | None
    rows: list[Row]


def get_load_map(*, name: TopicName, window_seconds: int, within_segments: bool) -> LoadMap:
    """Return the map of the last `window_seconds`, from the finest tier that covers them.

    Raises TopicNotFound.
    """
    topic, now_ms = find_policies(name), milliseconds(database_now())
    thresholds = resolve(topic=topic.topic, namespace=topic.namespace).policy.split_thresholds.values()
    tier = next(tier for tier in TIERS if tier.retention_ms >= window_seconds * 1000)
    from_ms = tier.block_ms(now_ms - window_seconds * 1000)
    segments = {
        each.segment_id: each for each in lineage(name=name, pruned_limit=MAX_PRUNED_SEGMENTS).segments
    }
    sealed_at_ms = {key: each.sealed_at_ms for key, each in segments.items() if each.sealed_at_ms >= 0}
    divided = [
        key for key, each in segments.items() if within_segments and each.hash_range.size > BAND_HASHES
    ]
    cells: dict[int, dict[int, Cell]] = {}
    for stored in rollups.read_totals(
        topic.incarnation, tier, from_ms=from_ms, with_parts=divided, limit=MAX_ROLLUPS
    ):
        key = stored.segment_id
        if key not in segments or stored.minute_ms > sealed_at_ms.get(key, now_ms):
            continue
        rollup = (
            until_sealed(stored, segments[key].created_at_ms, sealed_at_ms[key])
            if key in sealed_at_ms
            else stored
        )
        ratio = max(rate / threshold for rate, threshold in zip(rollup.rates, thresholds, strict=True))
        step = (rollup.minute_ms - from_ms) // tier.width_ms
        cells.setdefault(key, {})[step] = Cell(min(ratio, MAX_RATIO), rollup.mean)
    histories = (
        SegmentHistory(segment.hash_range, segment.created_at_ms, sealed_at_ms.get(key, now_ms), cells[key])
        for key, segment in segments.items()
        if key in cells
    )
    rows = build_rows(
        histories, steps=(now_ms - from_ms) // tier.width_ms + 1, within_segments=within_segments
    )
    return LoadMap(from_ms, now_ms, tier.width_ms, newest_watermark_ms(), rows)
