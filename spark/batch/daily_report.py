"""Summarize each topic's day: its load against its own capacity, its segments and its busiest keys.

The output has one `scalable.domain.reports.daily.TopicDay` per line, and the advice of `spark.batch.advice`.
A worker stores both for the console.
"""

import argparse
import math
import os
import sys
import time
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path

import msgspec
from pyspark.sql import DataFrame, SparkSession, Window
from pyspark.sql import functions as sf

from scalable.domain.autoscale.policy import resolve
from scalable.domain.load import MINUTE_MS
from scalable.domain.reports.advice import ADVICE_FILE, PolicyExport
from scalable.domain.reports.daily import DECIMALS, TOPICS_FILE
from scalable.locations import USAGE
from spark.batch import advice, capacity
from spark.batch.load import LIMITS, TOPIC, topic_minutes, with_load
from spark.batch.runner import Result, add_into_option, day_argument, days_ago, job_parser, run_job
from spark.history import (
    RecordedFiles,
    describe_last_day,
    read_recorded,
    recorded_files,
    skip_corrupt_files,
)

KEYS_PER_TOPIC = 10
MAX_POINTS = 144
"""A whole day has steps of ten minutes, and its first two hours have steps of one."""


def summarize_topics(minutes: DataFrame) -> DataFrame:
    """Aggregate the rows of `topic_minutes` per topic."""
    return minutes.groupBy(*TOPIC).agg(
        sf.array(*map(sf.max, LIMITS)).alias("thresholds"),
        sf.count("*").alias("minutes"),
        (sf.sum("msg_rate_in") * 60).alias("messages"),
        sf.max("msg_rate_in").alias("peak_rate"),
        sf.max("load").alias("peak_load"),
        sf.avg("skew").alias("skew"),
        sf.min("segments").alias("fewest_segments"),
        sf.max("segments").alias("most_segments"),
        sf.sum("overloaded").alias("overloaded_minutes"),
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
    steps = minutes.withColumn("at_ms", at_ms).groupBy(*TOPIC, "at_ms").agg(point.alias("point"))
    return steps.groupBy(*TOPIC).agg(sf.sort_array(sf.collect_list("point")).alias("points"))


def busiest_keys(rows: DataFrame) -> DataFrame:
    """Collect each topic's busiest keys, with bounds on their shares of its messages.

    A key occurred between `count` and `count + keys_error` times in the sample. Nodes sample a smaller
    fraction under high load, so each minute is scaled up to its message count. Minutes without sampled keys
    are ignored.
    """
    messages = sf.col("msg_rate_in") * sf.col("observed_ms") / 1000
    sampled = rows.where((sf.col("keys_seen") > 0) & (messages > 0))
    messages_per_seen_key = messages / sf.col("keys_seen")

    topics = sampled.groupBy(*TOPIC).agg(
        sf.sum(sf.col("keys_error") * messages_per_seen_key).alias("unsure"), sf.sum(messages).alias("total")
    )
    lower_bound = sf.sum(sf.col("count") * messages_per_seen_key)
    keys = _explode_keys(sampled).groupBy(*TOPIC, "key").agg(lower_bound.alias("least"))

    rank = sf.row_number().over(Window.partitionBy(*TOPIC).orderBy(sf.desc("least"), "key"))
    top = keys.withColumn("rank", rank).where(sf.col("rank") <= KEYS_PER_TOPIC).join(topics, list(TOPIC))

    least = sf.col("least")
    total = sf.col("total")
    most = sf.least(total, least + sf.col("unsure"))
    key = sf.struct(
        "rank", "key", (least / total).alias("share_at_least"), (most / total).alias("share_at_most")
    )
    return top.groupBy(*TOPIC).agg(sf.sort_array(sf.collect_list(key)).alias("keys"))


def _explode_keys(rows: DataFrame) -> DataFrame:
    return rows.select("*", sf.inline("hot_keys")).where(sf.col("key").isNotNull())


def report(session: SparkSession, options: argparse.Namespace) -> Result:
    """Write the reports for one day, replacing any existing ones. A day without load gets no load report."""
    created_at_ms = time.time_ns() // 1_000_000
    recorded = recorded_files(options.history, first=options.day, last=options.day)
    result = skip_corrupt_files(options.history, recorded, partial(_report, session, options))

    output = f"{_output_folder(options)}/capacity"
    has_capacity_report = capacity.write_report(
        session, options.usage, day=options.day, created_at_ms=created_at_ms, output=output
    )
    if has_capacity_report:
        result["capacity"] = output
    return {"day": str(options.day), "createdAtMs": created_at_ms, **result}


def _output_folder(options: argparse.Namespace) -> str:
    return options.into or f"{options.output}/day={options.day}"


def _report(session: SparkSession, options: argparse.Namespace, recorded: RecordedFiles) -> Result:
    history = read_recorded(session, options.history, recorded, columns=["hot_keys"])
    rows = with_load(history, options.policies, in_force=True).cache()
    minutes = topic_minutes(rows).cache()

    ((topics, minute_count, messages, from_ms, to_ms),) = minutes.agg(
        sf.count_distinct(*TOPIC),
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
    for part in (topic_points(minutes, from_ms=from_ms, step_ms=step_ms), busiest_keys(rows)):
        table = table.join(part, list(TOPIC), "left")

    folder = _output_folder(options)
    output = f"{folder}/{TOPICS_FILE}"
    table = table.withColumn("unreadable_files", sf.lit(len(recorded.unreadable)))
    table.write.json(output, mode="overwrite")

    if options.policies.groups:
        result |= advice.write_advice(session, options, to_ms=to_ms, output=f"{folder}/{ADVICE_FILE}")
    return {**result, "report": output, "fromMs": from_ms, "toMs": to_ms, "stepMs": step_ms}


def _read_policies(path: str) -> PolicyExport:
    try:
        export = msgspec.json.decode(Path(path).read_bytes(), type=PolicyExport)
        for group in export.groups:
            resolve(group.policy)
    except (OSError, TypeError, ValueError, msgspec.DecodeError) as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    return export


def parse_options(arguments: Sequence[str], environment: Mapping[str, str]) -> argparse.Namespace:
    parser = job_parser("daily_report", __doc__, environment)
    add = parser.add_argument

    add(
        "--day", type=day_argument, default=days_ago(parser, 1), help="date to report on (default: yesterday)"
    )
    add("--output", default=f"{parser.get_default('storage')}/reports", help="base path or URI for reports")
    add(
        "--policies",
        type=_read_policies,
        default=PolicyExport(),
        metavar="FILE",
        help="JSON file with the topics' policies (default: no advice, and the default profile's thresholds)",
    )
    add(
        "--replay-seconds",
        type=float,
        default=advice.REPLAY_SECONDS,
        help="CPU time for the replays that check advice (default: %(default)s)",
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
