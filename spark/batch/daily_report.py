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
from pyspark.sql import Column, DataFrame, Observation, SparkSession
from pyspark.sql import functions as sf

from scalable.domain.autoscale.policy import resolve
from scalable.domain.load import MINUTE_MS
from scalable.domain.reports.advice import ADVICE_FILE, PolicyExport
from scalable.domain.reports.daily import DECIMALS, TOPICS_FILE
from scalable.locations import USAGE
from spark.batch import advice, capacity
from spark.batch.load import LIMITS, TOPIC, topic_minutes, with_load
from spark.batch.runner import Result, add_into_option, day_argument, days_ago, job_parser, run_job
from spark.batch.sizing import SMALL_BYTES, fitted
from spark.history import (
    RecordedFiles,
    describe_last_day,
    is_one_compaction,
    read_recorded,
    recorded_bytes,
    recorded_files,
    skip_corrupt_files,
)

KEYS_PER_TOPIC = 10
LARGE_BYTES = 1_000_000_000
"""A report plans more than a compaction does. For 100 MB, the optimizing compiler added half its CPU time."""
SMALL_TOPICS = 300
"""The usage history of this many topics is a small input."""
MAX_POINTS = 144
"""A whole day has steps of ten minutes, and its first two hours have steps of one."""


def summarize_topics(
    minutes: DataFrame, *, from_ms: int = 0, step_ms: int = MINUTE_MS, summed: Sequence[str] = ()
) -> DataFrame:
    """Aggregate the rows of `topic_minutes` per topic, with the sums of the columns `summed`.

    The `points` are the topic's steps, as arrays in the order of `Point`. A step without samples has none.
    """
    sums = ("msg_rate_in", "bytes_rate_in", "bytes_rate_out", "overloaded", "skew", *summed)
    at_ms = sf.col("minute_ms") - (sf.col("minute_ms") - from_ms) % step_ms
    last_judged_ms = sf.when(sf.col("load").isNotNull(), sf.col("minute_ms"))
    steps = minutes.groupBy(*TOPIC, at_ms.alias("at_ms")).agg(
        *(sf.sum(name).alias(name) for name in sums),
        *(sf.max_by(name, last_judged_ms).alias(name) for name in LIMITS),
        sf.min(_identify_thresholds()).alias("lowest_thresholds"),
        sf.max(_identify_thresholds()).alias("highest_thresholds"),
        sf.count("*").alias("minutes"),
        sf.count("load").alias("judged_minutes"),
        sf.count("skew").alias("skew_minutes"),
        sf.max("msg_rate_in").alias("peak_rate"),
        sf.coalesce(sf.max("load"), sf.lit(0.0)).alias("peak_load"),
        sf.coalesce(sf.avg("capacity"), sf.lit(0.0)).alias("capacity"),
        sf.avg("segments").alias("segments"),
        sf.min("segments").alias("fewest_segments"),
        sf.max("segments").alias("most_segments"),
    )

    mean_rate = sf.col("msg_rate_in") / sf.col("minutes")
    values = (mean_rate, "peak_rate", "capacity", "segments", "peak_load")
    point = sf.array("at_ms", *(sf.round(value, DECIMALS) for value in values), "judged_minutes")
    last_judged_step = sf.when(sf.col("judged_minutes") > 0, sf.col("at_ms"))
    thresholds = (sf.coalesce(sf.max_by(name, last_judged_step), sf.lit(0.0)) for name in LIMITS)
    return steps.groupBy(*TOPIC).agg(
        sf.array(*thresholds).alias("thresholds"),
        (~sf.min("lowest_thresholds").eqNullSafe(sf.max("highest_thresholds"))).alias("thresholds_changed"),
        sf.sum("minutes").alias("minutes"),
        (sf.sum("minutes") - sf.sum("judged_minutes")).alias("unjudged_minutes"),
        (sf.sum("msg_rate_in") * 60).alias("messages"),
        (sf.sum("bytes_rate_in") * 60).alias("bytes_in"),
        (sf.sum("bytes_rate_out") * 60).alias("bytes_out"),
        sf.try_divide(sf.sum("skew"), sf.sum("skew_minutes")).alias("skew"),
        *(sf.max(name).alias(name) for name in ("peak_rate", "peak_load", "most_segments")),
        sf.min("fewest_segments").alias("fewest_segments"),
        sf.sum("overloaded").alias("overloaded_minutes"),
        sf.sort_array(sf.collect_list(point)).alias("points"),
        *(sf.sum(name).alias(name) for name in summed),
    )


def _identify_thresholds() -> Column:
    return sf.when(sf.col("load").isNotNull(), sf.xxhash64(*LIMITS))


def describe_topics(history: DataFrame, export: PolicyExport, *, from_ms: int, step_ms: int) -> DataFrame:
    """Return a `TopicDay` for each topic. Its busiest keys have bounds on their shares of its messages.

    A key occurred between `count` and `count + keys_error` times in the sample. Nodes sample a smaller
    fraction under high load, so each minute is scaled up to its message count. Minutes without sampled keys
    are ignored.
    """
    messages = sf.col("msg_rate_in") * sf.col("observed_ms") / 1000
    weight = sf.when((sf.col("keys_seen") > 0) & (messages > 0), messages / sf.col("keys_seen"))

    key_totals = {"unsure": sf.col("keys_error") * weight, "sampled_messages": sf.when(weight > 0, messages)}
    minutes = topic_minutes(
        with_load(history, export), *(sf.sum(value).alias(name) for name, value in key_totals.items())
    )
    topics = summarize_topics(minutes, from_ms=from_ms, step_ms=step_ms, summed=list(key_totals))

    def to_shares(busy_key: Column) -> Column:
        total = sf.col("sampled_messages")
        most = sf.least(total, busy_key["least"] + sf.col("unsure"))
        return sf.struct(
            busy_key["key"].alias("key"),
            (busy_key["least"] / total).alias("share_at_least"),
            (most / total).alias("share_at_most"),
        )

    joined = topics.join(_busiest_keys(history, weight), _identify_topic() == sf.col("topic_id"), "left")
    return joined.withColumn("keys", sf.transform("keys", to_shares)).drop("topic_id", *key_totals)


def _identify_topic() -> Column:
    """A number is cheaper to group by than a name. After a restore, two topics can share an incarnation."""
    return sf.xxhash64(*TOPIC)


def _busiest_keys(history: DataFrame, weight: Column) -> DataFrame:
    """Collect each topic's busiest `keys`, each with the `least` number of messages that it had."""
    weighted = history.select(_identify_topic().alias("topic_id"), weight.alias("weight"), "hot_keys")
    counts = weighted.where(sf.col("weight") > 0).select("topic_id", "weight", sf.inline("hot_keys"))
    keys = counts.where(sf.col("key").isNotNull()).groupBy("topic_id", "key")
    sums = keys.agg(sf.sum(sf.col("count") * sf.col("weight")).alias("least"))

    busiest = sf.min_by(sf.struct("key", "least"), sf.struct(-sf.col("least"), "key"), KEYS_PER_TOPIC)
    return sums.groupBy("topic_id").agg(busiest.alias("keys"))


def report(session: SparkSession, options: argparse.Namespace) -> Result:
    """Write the reports for one day, replacing any existing ones. A day without load gets no load report."""
    created_at_ms = time.time_ns() // 1_000_000
    recorded = recorded_files(options.history, first=options.day, last=options.day)
    result = skip_corrupt_files(options.history, recorded, partial(_report, session, options))

    output = f"{_output_folder(options)}/capacity"
    topic_count = sum(len(group.topics) for group in options.policies.groups)
    with fitted(session, is_small=0 < topic_count <= SMALL_TOPICS):
        has_capacity_report = capacity.write_report(
            session, options.usage, day=options.day, created_at_ms=created_at_ms, output=output
        )
    if has_capacity_report:
        result["capacity"] = output
    return {"day": str(options.day), "createdAtMs": created_at_ms, **result}


def _output_folder(options: argparse.Namespace) -> str:
    return options.into or f"{options.output}/day={options.day}"


def _measure_day(options: argparse.Namespace) -> int:
    return recorded_bytes(options.history, first=options.day, last=options.day)


def _report(session: SparkSession, options: argparse.Namespace, recorded: RecordedFiles) -> Result:
    is_small = _measure_day(options) <= SMALL_BYTES
    history = read_recorded(session, options.history, recorded, columns=["hot_keys"])

    with fitted(session, is_small=is_small):
        # The rows are read three times. That is cheaper than a cache, unless they have to be deduplicated.
        if not is_one_compaction(recorded.readable):
            history.cache()
        result = _write_topics(history, options, unreadable_files=len(recorded.unreadable))
        history.unpersist()

    if "report" in result and options.policies.groups:
        output = f"{_output_folder(options)}/{ADVICE_FILE}"
        result |= advice.write_advice(session, options, to_ms=result["toMs"], output=output)
    return {**result, "unreadable": list(recorded.unreadable)}


def _write_topics(history: DataFrame, options: argparse.Namespace, *, unreadable_files: int) -> Result:
    ((from_ms, to_ms),) = history.agg(sf.min("minute_ms"), sf.max("minute_ms") + MINUTE_MS).collect()
    if from_ms is None:
        notice = f"No load was recorded on {options.day}. {describe_last_day(options.history)}"
        return {"topics": 0, "minutes": 0, "messages": 0, "notice": notice}

    step_ms = math.ceil((to_ms - from_ms) / MINUTE_MS / MAX_POINTS) * MINUTE_MS
    table = describe_topics(history, options.policies, from_ms=from_ms, step_ms=step_ms)

    totals = Observation()
    table = table.withColumn("unreadable_files", sf.lit(unreadable_files)).observe(
        totals,
        sf.count("*").alias("topics"),
        sf.sum("minutes").alias("minutes"),
        sf.sum("messages").alias("messages"),
    )
    output = f"{_output_folder(options)}/{TOPICS_FILE}"
    table.write.json(output, mode="overwrite")

    counts = {name: round(value) for name, value in totals.get.items()}
    return {**counts, "report": output, "fromMs": from_ms, "toMs": to_ms, "stepMs": step_ms}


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
        help=f"CPU time for the replays that check advice (default: {advice.SECONDS_PER_TASK:g} per core)",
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
    return run_job(
        "daily_report",
        options,
        lambda session: report(session, options),
        is_large=lambda: _measure_day(options) > LARGE_BYTES,
    )


if __name__ == "__main__":
    sys.exit(main())
