"""Summarize each topic's day: its load against its own capacity, its segments and its busiest keys.

The output has one `scalable.domain.reports.TopicDay` per line. A worker stores it for the console.
"""

from __future__ import annotations

import argparse
import math
import os
import sys
import time
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path

import msgspec
import pyarrow as pa
from pyspark.sql import Column, DataFrame, SparkSession, Window
from pyspark.sql import functions as sf

from scalable.domain.autoscale.policy import resolve
from scalable.domain.load import MINUTE_MS
from scalable.domain.reports import DECIMALS, TOPICS_FILE
from scalable.locations import USAGE
from spark.batch import capacity
from spark.batch.runner import Result, add_into_option, day_argument, days_ago, job_parser, run_job
from spark.history import (
    MAX_MEASUREMENT,
    RATE_COLUMNS,
    RecordedFiles,
    describe_last_day,
    read_recorded,
    recorded_files,
    skip_corrupt_files,
)

DEFAULT_THRESHOLDS = tuple(resolve().policy.split_thresholds.values())
KEYS_PER_TOPIC = 10
MAX_POINTS = 144
"""A whole day has steps of ten minutes, and its first two hours have steps of one."""
_LIMITS = tuple(f"{name}_threshold" for name in RATE_COLUMNS)
_TOPIC = ("topic", "incarnation")


def with_load(rows: DataFrame, thresholds: Mapping[int, Sequence[float]]) -> DataFrame:
    """Add the segment's `load`, given each incarnation's split thresholds in the order of RATE_COLUMNS."""
    table = pa.table(
        {
            "incarnation": pa.array(list(thresholds), pa.int64()),
            "thresholds": pa.array(list(thresholds.values()), pa.list_(pa.float64())),
        }
    )
    joined = rows.join(sf.broadcast(rows.sparkSession.createDataFrame(table)), "incarnation", "left")
    limits = {name: _threshold(index) for index, name in enumerate(_LIMITS)}
    return joined.withColumns(limits).drop("thresholds").withColumn("load", _highest_ratio())


def _threshold(index: int) -> Column:
    return sf.coalesce(sf.col("thresholds")[index], sf.lit(DEFAULT_THRESHOLDS[index]))


def _highest_ratio() -> Column:
    pairs = zip(RATE_COLUMNS, _LIMITS, strict=True)
    return sf.greatest(*(sf.col(rate) / _clamp(limit) for rate, limit in pairs))


def _clamp(threshold: str) -> Column:
    """Keep one tenant's extreme policy from overflowing the numbers, which would fail the whole report."""
    return sf.least(sf.greatest(threshold, sf.lit(1 / MAX_MEASUREMENT)), sf.lit(MAX_MEASUREMENT))


def topic_minutes(rows: DataFrame) -> DataFrame:
    """Aggregate the rows of `with_load` per topic and minute.

    `demand` is the number of fully loaded segments that the traffic amounts to. `capacity` is the incoming
    message rate that would fill all segments, at that minute's message size and fan-out.

    If more segments have samples than were active, the layout `is_changing`. A parent and its children then
    each carried the same keys for a part of the minute, so the skew is unknown.
    """
    share = sf.col("observed_ms") / MINUTE_MS
    rate, segments, demand = sf.col("msg_rate_in"), sf.col("segments"), _highest_ratio()
    minutes = rows.groupBy(*_TOPIC, "minute_ms").agg(
        *(sf.sum(sf.col(name) * share).alias(name) for name in RATE_COLUMNS),
        *(sf.max(name).alias(name) for name in ("load", *_LIMITS)),
        sf.max(sf.when(sf.col("load") > 1, share).otherwise(0)).alias("overloaded"),
        sf.max(rate * share).alias("largest"),
        sf.coalesce(sf.max("active_segments"), sf.count("*")).alias("segments"),
        sf.count("*").alias("sampled"),
    )
    is_changing = sf.col("sampled") > segments
    skew = sf.greatest(sf.col("largest") * segments / rate, sf.lit(1.0))  # Rounding can give less.
    segment_rate = sf.when((rate > 0) & (demand > 0), rate / demand).otherwise(_clamp(_LIMITS[0]))
    return minutes.withColumns(
        {
            "demand": demand,
            "capacity": segments * segment_rate,
            "is_changing": is_changing,
            "skew": sf.when((rate > 0) & ~is_changing, skew),
        }
    )


def summarize_topics(minutes: DataFrame) -> DataFrame:
    """Aggregate the rows of `topic_minutes` per topic."""
    segments = sf.col("segments")
    spare = sf.max(segments).over(Window.partitionBy(*_TOPIC)) - segments
    is_late = (sf.col("spare") > 0) | sf.col("is_changing")
    needed = sf.greatest(sf.lit(1.0), sf.ceil("demand").cast("double"))
    by_topic = minutes.withColumn("spare", spare).groupBy(*_TOPIC)
    return by_topic.agg(
        sf.array(*map(sf.max, _LIMITS)).alias("thresholds"),
        sf.count("*").alias("minutes"),
        (sf.sum("msg_rate_in") * 60).alias("messages"),
        sf.max("msg_rate_in").alias("peak_rate"),
        sf.max("load").alias("peak_load"),
        sf.max("demand").alias("peak_demand"),
        sf.avg("skew").alias("skew"),
        sf.min(segments).alias("fewest_segments"),
        sf.max(segments).alias("most_segments"),
        (sf.sum(segments) / 60).alias("segment_hours"),
        (sf.sum(needed) / 60).alias("needed_hours"),
        (sf.sum("spare") / 60).alias("saved_hours"),
        sf.sum("overloaded").alias("overloaded_minutes"),
        sf.sum(sf.when(is_late, sf.col("overloaded")).otherwise(0)).alias("late_minutes"),
    )


def topic_points(minutes: DataFrame, *, from_ms: int, step_ms: int) -> DataFrame:
    """Collect each topic's steps, as arrays in the order of `Point`. A step without samples has none."""
    at_ms = sf.col("minute_ms") - (sf.col("minute_ms") - from_ms) % step_ms
    values = (
        sf.avg("msg_rate_in"),
        sf.max("msg_rate_in"),
        sf.avg("capacity"),
        sf.avg("segments"),
        sf.max("load"),
    )
    point = sf.array(sf.col("at_ms").cast("double"), *(sf.round(value, DECIMALS) for value in values))
    steps = minutes.withColumn("at_ms", at_ms).groupBy(*_TOPIC, "at_ms").agg(point.alias("point"))
    return steps.groupBy(*_TOPIC).agg(sf.sort_array(sf.collect_list("point")).alias("points"))


def busiest_keys(rows: DataFrame) -> DataFrame:
    """Collect each topic's busiest keys, with bounds on their shares of its messages.

    A key occurred between `count` and `count + keys_error` times in the sample. Nodes sample a smaller
    fraction under high load, so each minute is scaled up to its message count. Minutes without sampled keys
    are ignored.
    """
    messages = sf.col("msg_rate_in") * sf.col("observed_ms") / 1000
    sampled = rows.where((sf.col("keys_seen") > 0) & (messages > 0))
    each = messages / sf.col("keys_seen")
    topics = sampled.groupBy(*_TOPIC).agg(
        sf.sum(sf.col("keys_error") * each).alias("unsure"), sf.sum(messages).alias("total")
    )
    keys = _explode_keys(sampled).groupBy(*_TOPIC, "key").agg(sf.sum(sf.col("count") * each).alias("least"))
    rank = sf.row_number().over(Window.partitionBy(*_TOPIC).orderBy(sf.desc("least"), "key"))
    top = keys.withColumn("rank", rank).where(sf.col("rank") <= KEYS_PER_TOPIC).join(topics, list(_TOPIC))
    least, total = sf.col("least"), sf.col("total")
    most = sf.least(total, least + sf.col("unsure"))
    key = sf.struct(
        "rank", "key", (least / total).alias("share_at_least"), (most / total).alias("share_at_most")
    )
    return top.groupBy(*_TOPIC).agg(sf.sort_array(sf.collect_list(key)).alias("keys"))


def hot_keys(rows: DataFrame) -> DataFrame:
    """Find the topics in which one key overloaded a segment by itself, and the key that did so most often."""
    keys = _explode_keys(rows.where((sf.col("load") > 1) & (sf.col("keys_seen") > 0)))
    hot = keys.where(sf.col("load") * sf.col("count") > sf.col("keys_seen"))
    return hot.groupBy(*_TOPIC).agg(
        sf.size(sf.collect_set("minute_ms")).alias("hot_key_minutes"), sf.mode("key").alias("hot_key")
    )


def _explode_keys(rows: DataFrame) -> DataFrame:
    return rows.select("*", sf.inline("hot_keys")).where(sf.col("key").isNotNull())


def report(session: SparkSession, options: argparse.Namespace) -> Result:
    """Write the reports for one day, replacing any existing ones. A day without load gets no load report."""
    created_at_ms = time.time_ns() // 1_000_000
    recorded = recorded_files(options.history, first=options.day, last=options.day)
    result = skip_corrupt_files(options.history, recorded, partial(_report, session, options))

    output = f"{options.into or f'{options.output}/day={options.day}'}/capacity"
    if capacity.write_report(
        session, options.usage, day=options.day, created_at_ms=created_at_ms, output=output
    ):
        result["capacity"] = output
    return {"day": str(options.day), "createdAtMs": created_at_ms, **result}


def _report(session: SparkSession, options: argparse.Namespace, recorded: RecordedFiles) -> Result:
    history = read_recorded(session, options.history, recorded, columns=["hot_keys"])
    rows = with_load(history, options.thresholds).cache()
    minutes = topic_minutes(rows).cache()
    ((topics, minute_count, messages, from_ms, to_ms),) = minutes.agg(
        sf.count_distinct(*_TOPIC),
        sf.count("*"),
        sf.sum("msg_rate_in") * 60,
        sf.min("minute_ms"),
        sf.max("minute_ms") + MINUTE_MS,
    ).collect()
    result = {
        "topics": topics,
        "minutes": minute_count,
        "messages": round(messages or 0),
        "unreadable": list(recorded.unreadable),
    }
    if not topics:
        notice = f"No load was recorded on {options.day}. {describe_last_day(options.history)}"
        return {**result, "notice": notice}
    step_ms = math.ceil((to_ms - from_ms) / MINUTE_MS / MAX_POINTS) * MINUTE_MS
    table = summarize_topics(minutes)
    for part in (topic_points(minutes, from_ms=from_ms, step_ms=step_ms), busiest_keys(rows), hot_keys(rows)):
        table = table.join(part, list(_TOPIC), "left")
    output = f"{options.into or f'{options.output}/day={options.day}'}/{TOPICS_FILE}"
    table = table.withColumn("unreadable_files", sf.lit(len(recorded.unreadable)))
    table.write.json(output, mode="overwrite")
    return {**result, "report": output, "fromMs": from_ms, "toMs": to_ms, "stepMs": step_ms}


def _read_thresholds(path: str) -> dict[int, tuple[float, float, float, float]]:
    try:
        return msgspec.json.decode(Path(path).read_bytes(), type=dict[int, tuple[float, float, float, float]])
    except (OSError, msgspec.DecodeError) as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def parse_options(arguments: Sequence[str], environment: Mapping[str, str]) -> argparse.Namespace:
    parser = job_parser("daily_report", __doc__, environment)
    add = parser.add_argument
    add(
        "--day", type=day_argument, default=days_ago(parser, 1), help="date to report on (default: yesterday)"
    )
    add("--output", default=f"{parser.get_default('storage')}/reports", help="base path or URI for reports")
    add(
        "--thresholds",
        type=_read_thresholds,
        default={},
        metavar="FILE",
        help="JSON object with each incarnation's split thresholds for messages in, bytes in, messages out "
        "and bytes out (default: those of the default profile)",
    )
    add(
        "--usage",
        default=f"{parser.get_default('storage')}/{USAGE}",
        help="the usage history, which the workers export (default: in SCALABLE_SPARK_STORAGE)",
    )
    add_into_option(parser)
    return parser.parse_args(arguments)


def main() -> int:
    options = parse_options(sys.argv[1:], os.environ)
    return run_job("daily_report", options, lambda session: report(session, options))


if __name__ == "__main__":
    sys.exit(main())
