"""Measure the recorded rates against each topic's own split thresholds."""

from collections.abc import Mapping, Sequence

import pyarrow as pa
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as sf

from scalable.domain.autoscale.policy import resolve
from scalable.domain.load import MINUTE_MS, ThresholdPeriod
from scalable.domain.reports.advice import PolicyExport
from spark.history import MAX_MEASUREMENT, RATE_COLUMNS

DEFAULT_THRESHOLDS = tuple(resolve().policy.split_thresholds.values())
LIMITS = tuple(f"{name}_threshold" for name in RATE_COLUMNS)
TOPIC = ("topic", "incarnation")
_END_OF_TIME_MS = 2**62
_PERIOD_SCHEMA = pa.schema(
    [
        *((name, pa.int64()) for name in ("period_incarnation", "period_from_ms", "period_to_ms")),
        *((name, pa.float64()) for name in LIMITS),
    ]
)


def with_load(rows: DataFrame, export: PolicyExport) -> DataFrame:
    """Add the split thresholds at the end of each minute as LIMITS, and the segment's `load` in that minute.

    All are null where the thresholds are unknown.
    """
    if export.past_thresholds is None:
        return with_present_load(rows, export)
    return _add_load(_join_thresholds(rows, export.past_thresholds))


def with_present_load(rows: DataFrame, export: PolicyExport) -> DataFrame:
    """Like `with_load`, under the present policies. A topic without one gets the default thresholds."""
    periods: dict[int, list[ThresholdPeriod]] = {}
    for group in export.groups:
        always = [ThresholdPeriod(0, tuple(resolve(group.policy).policy.split_thresholds.values()))]
        periods.update((topic.incarnation, always) for topic in group.topics)

    defaults = dict(zip(LIMITS, DEFAULT_THRESHOLDS, strict=True))
    return _add_load(_join_thresholds(rows, periods).fillna({**defaults}))


def _join_thresholds(rows: DataFrame, by_incarnation: Mapping[int, Sequence[ThresholdPeriod]]) -> DataFrame:
    records = []
    for incarnation, periods in by_incarnation.items():
        ends_ms = [*(period.from_ms for period in periods[1:]), _END_OF_TIME_MS]
        for period, end_ms in zip(periods, ends_ms, strict=False):
            values = (incarnation, period.from_ms, end_ms, *map(_clamp, period.thresholds))
            records.append(dict(zip(_PERIOD_SCHEMA.names, values, strict=True)))
    table = rows.sparkSession.createDataFrame(pa.Table.from_pylist(records, _PERIOD_SCHEMA))

    last_ms = sf.col("minute_ms") + (MINUTE_MS - 1)
    is_in_period = (last_ms >= sf.col("period_from_ms")) & (last_ms < sf.col("period_to_ms"))
    is_of_topic = sf.col("incarnation") == sf.col("period_incarnation")
    return rows.join(sf.broadcast(table), is_of_topic & is_in_period, "left")


def _clamp(threshold: float) -> float:
    """Keep one tenant's extreme policy from overflowing the numbers, which would fail the whole report."""
    return min(max(threshold, 1 / MAX_MEASUREMENT), MAX_MEASUREMENT)


def _add_load(rows: DataFrame) -> DataFrame:
    # The rates are those of the observed time, which for a new segment can be milliseconds.
    return rows.withColumn("load", _highest_ratio() * observed_share())


def observed_share() -> Column:
    return sf.col("observed_ms") / MINUTE_MS


def _highest_ratio() -> Column:
    pairs = zip(RATE_COLUMNS, LIMITS, strict=True)
    return sf.greatest(*(sf.col(rate) / sf.col(limit) for rate, limit in pairs))


def topic_minutes(rows: DataFrame, *extra: Column) -> DataFrame:
    """Aggregate the rows of `with_load` per topic and minute, with any `extra` aggregates.

    `demand` is the number of fully loaded segments that the traffic amounts to. `capacity` is the incoming
    message rate that would fill all segments, at that minute's message size and fan-out.

    If more segments have samples than were active, the layout was changing. A parent and its children then
    each carried the same keys for a part of the minute, so the skew is unknown.
    """
    share = observed_share()
    rate = sf.col("msg_rate_in")
    segments = sf.col("segments")
    demand = _highest_ratio()
    minutes = rows.groupBy(*TOPIC, "minute_ms").agg(
        *(sf.sum(sf.col(name) * share).alias(name) for name in RATE_COLUMNS),
        *(sf.max(name).alias(name) for name in ("load", *LIMITS)),
        sf.max(rate * share).alias("largest"),
        sf.coalesce(sf.max("active_segments"), sf.count("*")).alias("segments"),
        sf.count("*").alias("sampled"),
        *extra,
    )

    is_changing = sf.col("sampled") > segments
    skew = sf.greatest(sf.col("largest") * segments / rate, sf.lit(1.0))  # Rounding can give less.
    segment_rate = sf.when((rate > 0) & (demand > 0), rate / demand).otherwise(sf.col(LIMITS[0]))
    return minutes.withColumns(
        {
            "overloaded": sf.when(sf.col("load") > 1, 1.0).otherwise(0.0),
            "demand": demand,
            "capacity": segments * segment_rate,
            "skew": sf.when((rate > 0) & ~is_changing, skew),
        }
    )
