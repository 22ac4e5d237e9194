"""Measure the recorded rates against each topic's own split thresholds."""

import pyarrow as pa
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as sf

from scalable.domain.autoscale.policy import resolve
from scalable.domain.load import MINUTE_MS
from scalable.domain.reports.advice import PolicyExport
from spark.history import MAX_MEASUREMENT, RATE_COLUMNS

DEFAULT_THRESHOLDS = tuple(resolve().policy.split_thresholds.values())
LIMITS = tuple(f"{name}_threshold" for name in RATE_COLUMNS)
TOPIC = ("topic", "incarnation")


def with_load(rows: DataFrame, export: PolicyExport, *, in_force: bool = False) -> DataFrame:
    """Add the topic's split thresholds as LIMITS, and the segment's `load`.

    With `in_force`, a topic that an attached cluster scales gets Pulsar's thresholds instead of its policy's.
    """
    thresholds: dict[int, list[float]] = {}
    for group in export.groups:
        values = list(resolve(group.policy).policy.split_thresholds.values())
        thresholds.update((topic.incarnation, values) for topic in group.topics)
    if in_force:
        thresholds |= export.pulsar_thresholds

    table = pa.table(
        {
            "incarnation": pa.array(list(thresholds), pa.int64()),
            "thresholds": pa.array(list(thresholds.values()), pa.list_(pa.float64())),
        }
    )
    joined = rows.join(sf.broadcast(rows.sparkSession.createDataFrame(table)), "incarnation", "left")
    limits = {name: _threshold(index) for index, name in enumerate(LIMITS)}
    return joined.withColumns(limits).drop("thresholds").withColumn("load", _highest_ratio())


def _threshold(index: int) -> Column:
    return sf.coalesce(sf.col("thresholds")[index], sf.lit(DEFAULT_THRESHOLDS[index]))


def _highest_ratio() -> Column:
    pairs = zip(RATE_COLUMNS, LIMITS, strict=True)
    return sf.greatest(*(sf.col(rate) / _clamp(limit) for rate, limit in pairs))


def _clamp(threshold: str) -> Column:
    """Keep one tenant's extreme policy from overflowing the numbers, which would fail the whole report."""
    return sf.least(sf.greatest(threshold, sf.lit(1 / MAX_MEASUREMENT)), sf.lit(MAX_MEASUREMENT))


def topic_minutes(rows: DataFrame, *extra: Column) -> DataFrame:
    """Aggregate the rows of `with_load` per topic and minute, with any `extra` aggregates.

    `demand` is the number of fully loaded segments that the traffic amounts to. `capacity` is the incoming
    message rate that would fill all segments, at that minute's message size and fan-out.

    If more segments have samples than were active, the layout was changing. A parent and its children then
    each carried the same keys for a part of the minute, so the skew is unknown.
    """
    share = sf.col("observed_ms") / MINUTE_MS
    rate = sf.col("msg_rate_in")
    segments = sf.col("segments")
    demand = _highest_ratio()
    minutes = rows.groupBy(*TOPIC, "minute_ms").agg(
        *(sf.sum(sf.col(name) * share).alias(name) for name in RATE_COLUMNS),
        *(sf.max(name).alias(name) for name in ("load", *LIMITS)),
        sf.max(sf.when(sf.col("load") > 1, share).otherwise(0)).alias("overloaded"),
        sf.max(rate * share).alias("largest"),
        sf.coalesce(sf.max("active_segments"), sf.count("*")).alias("segments"),
        sf.count("*").alias("sampled"),
        *extra,
    )

    is_changing = sf.col("sampled") > segments
    skew = sf.greatest(sf.col("largest") * segments / rate, sf.lit(1.0))  # Rounding can give less.
    segment_rate = sf.when((rate > 0) & (demand > 0), rate / demand).otherwise(_clamp(LIMITS[0]))
    return minutes.withColumns(
        {
            "demand": demand,
            "capacity": segments * segment_rate,
            "skew": sf.when((rate > 0) & ~is_changing, skew),
        }
    )
