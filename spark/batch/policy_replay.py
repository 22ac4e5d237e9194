"""Compare autoscaling policies by replaying the recorded load of each topic.

The simulation in `scalable.replay` uses the same rate, trend and decision code as the live autoscaler.
Topics are replayed in parallel.
"""

import argparse
import os
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as sf

from scalable.domain.autoscale.policy import DEFAULT_PROFILE
from scalable.domain.errors import ScalableError
from scalable.domain.jobs import check_policies
from scalable.domain.keyspace import HashRange
from scalable.domain.strict_json import load_shallow_json
from scalable.replay.studies import RULES, replay
from scalable.replay.traces import KeyDistribution, ReplayConfig, Series, from_histograms
from spark.batch.runner import (
    Result,
    add_into_option,
    check_namespace,
    day_argument,
    days_ago,
    job_parser,
    run_job,
    write_csv,
)
from spark.batch.sizing import SMALL_BYTES, TASKS_PER_CORE, count_cores, fitted
from spark.history import (
    RecordedFiles,
    describe_last_day,
    in_namespace,
    read_recorded,
    recorded_bytes,
    recorded_files,
    skip_corrupt_files,
)

MINUTE_MS = 60_000
MIN_MINUTES = 3
PARTS = 32
POLICY_HELP = "JSON policy to compare, labelled with its file name (repeatable)"
RESULT = pa.schema(
    [
        ("topic", pa.string()),
        ("policy", pa.string()),
        ("minutes", pa.int64()),
        ("keys", pa.string()),
        ("violation_percent", pa.float64()),
        ("over_capacity_percent", pa.float64()),
        ("segments_over_clairvoyant", pa.float64()),
        ("mean_segments", pa.float64()),
        ("actions", pa.int64()),
        ("splits", pa.int64()),
        ("merges", pa.int64()),
    ]
)
RESULT_SCHEMA = (
    "topic string, policy string, minutes bigint, keys string, violation_percent double,"
    " over_capacity_percent double, segments_over_clairvoyant double, mean_segments double, actions bigint,"
    " splits bigint, merges bigint"
)
_INPUT_COLUMNS = (
    "topic",
    "minute_ms",
    "observed_ms",
    "msg_rate_in",
    "mean",
    "hash_start",
    "hash_end",
    "active_segments",
)


@dataclass(frozen=True)
class Candidate:
    """A policy to compare: a baseline or profile (`rule`) with optional field overrides."""

    name: str
    rule: str
    fields: Mapping[str, Any] = field(default_factory=dict)


def build_candidates(profiles: Sequence[str], policies: Mapping[str, Mapping[str, Any]]) -> list[Candidate]:
    """List the policies to compare. A custom policy without a profile extends the default profile."""
    named = [Candidate(name, name) for name in profiles]
    custom = [
        Candidate(name, fields.get("profile", DEFAULT_PROFILE), fields) for name, fields in policies.items()
    ]
    return [*named, *custom]


def replay_topics(rows: DataFrame, candidates: Sequence[Candidate], setup: ReplayConfig) -> DataFrame:
    """Return one result per topic and candidate, skipping topics with under three minutes of history.

    The partition count is explicit. Adaptive execution would otherwise merge the small groups into one
    task and run the replays serially.
    """
    tasks = count_cores(rows.sparkSession) * TASKS_PER_CORE

    def replay_group(minutes: pa.Table, ranges: pa.Table) -> pa.Table:
        return replay_topic(minutes, ranges, candidates=candidates, setup=setup)

    minutes = load_by_minute(rows).repartition(tasks, "topic").groupBy("topic")
    ranges = load_by_range(rows).repartition(tasks, "topic").groupBy("topic")
    return minutes.cogroup(ranges).applyInArrow(replay_group, RESULT_SCHEMA)


def load_by_minute(rows: DataFrame) -> DataFrame:
    """Aggregate the message rate and segment count per topic and minute."""
    active = sf.when(sf.col("active_segments") > 0, sf.col("active_segments"))
    return rows.groupBy("topic", "minute_ms").agg(
        sf.sum(sf.col("msg_rate_in") * sf.col("observed_ms") / MINUTE_MS).alias("rate"),
        sf.coalesce(sf.max(active), sf.count("*")).alias("segments"),
    )


def load_by_range(rows: DataFrame) -> DataFrame:
    """Sum the load of each of the 32 parts per topic and hash range."""
    has_range = sf.col("hash_start").isNotNull() & sf.col("hash_end").isNotNull()
    weighted = [
        sf.sum(sf.get("mean", sf.lit(part)) * sf.col("observed_ms").cast("double")).alias(f"part_{part}")
        for part in range(PARTS)
    ]
    table = rows.where(has_range & (sf.size("mean") == PARTS)).groupBy("topic", "hash_start", "hash_end")
    parts = sf.array(*(f"part_{part}" for part in range(PARTS)))
    return table.agg(*weighted).select("topic", "hash_start", "hash_end", parts.alias("parts"))


def replay_topic(
    minutes: pa.Table, ranges: pa.Table, *, candidates: Sequence[Candidate], setup: ReplayConfig
) -> pa.Table:
    """Replay one topic with every candidate. The inputs come from `load_by_minute` and `load_by_range`."""
    minutes = minutes.sort_by("minute_ms")
    load = resample_load(minutes, setup.step_seconds)
    duration_minutes = round(len(load) * setup.step_seconds / 60)
    if duration_minutes < MIN_MINUTES:
        return RESULT.empty_table()

    topic = minutes["topic"][0].as_py()
    keys = key_distribution(ranges)
    setup = replace(
        setup,
        initial_segments=min(minutes["segments"][0].as_py(), setup.max_segments),
        start_seconds=minutes["minute_ms"][0].as_py() / 1000,
    )

    rows = []
    for candidate in candidates:
        metrics, _ = replay(
            topic,
            load,
            candidate.rule,
            config=setup,
            keys=keys,
            override=candidate.fields,
            label=candidate.name,
        )
        values = {**metrics.to_json(), "topic": topic, "policy": metrics.profile, "minutes": duration_minutes}
        rows.append({name: values[name] for name in RESULT.names})
    return pa.Table.from_pylist(rows, schema=RESULT)


def resample_load(minutes: pa.Table, step_seconds: float) -> Series:
    """Resample per-minute rates to simulation steps. Missing minutes count as idle."""
    minute_numbers = minutes["minute_ms"].to_numpy() // MINUTE_MS
    by_minute = np.zeros(int(minute_numbers.max() - minute_numbers.min()) + 1)
    np.add.at(by_minute, minute_numbers - minute_numbers.min(), minutes["rate"].to_numpy())
    middles = (np.arange(len(by_minute)) + 0.5) * 60
    load: Series = np.interp(np.arange(0.0, len(by_minute) * 60, step_seconds), middles, by_minute)
    return load


def key_distribution(ranges: pa.Table) -> KeyDistribution:
    """Estimate the load distribution over the hash space, falling back to uniform without data."""
    rows = ranges.sort_by([("hash_start", "ascending"), ("hash_end", "ascending")]).to_pylist()
    return from_histograms(
        (HashRange(row["hash_start"], row["hash_end"]), np.asarray(row["parts"])) for row in rows
    )


def compare(results: DataFrame) -> DataFrame:
    """Summarize the results per policy."""
    return results.groupBy("policy").agg(
        sf.count("*").alias("topics"),
        sf.avg("violation_percent").alias("violation_percent"),
        sf.avg("segments_over_clairvoyant").alias("segments_over_clairvoyant"),
        sf.sum("actions").alias("actions"),
    )


def run(session: SparkSession, options: argparse.Namespace) -> Result:
    """Replay the selected days and write the results, replacing earlier results for those days."""
    days = {"first": options.day, "last": options.last_day or options.day}
    recorded = recorded_files(options.history, **days)
    with fitted(session, is_small=recorded_bytes(options.history, **days) <= SMALL_BYTES):
        return skip_corrupt_files(options.history, recorded, partial(_run, session, options))


def _run(session: SparkSession, options: argparse.Namespace, recorded: RecordedFiles) -> Result:
    last_day = options.last_day or options.day
    history = read_recorded(session, options.history, recorded, columns=["mean"])
    rows = in_namespace(history, options.namespace)
    rows = rows.select(*_INPUT_COLUMNS).cache()  # Read twice.

    candidates = build_candidates(options.profile or RULES, options.policy)
    results = replay_topics(rows, candidates, _setup(options)).cache()

    # coalesce(1) would run every replay in a single task.
    ordered = results.repartition(1).sortWithinPartitions("topic", "policy")
    ordered = ordered.withColumn("unreadable_files", sf.lit(len(recorded.unreadable)))
    output = options.into or f"{options.output}/{options.namespace or 'all'}/{options.day}-{last_day}"
    ordered.write.mode("overwrite").parquet(f"{output}/results.parquet")
    write_csv(ordered, f"{output}/results.csv")

    policies = compare(results).orderBy("policy").toArrow().to_pylist()
    unreadable = list(recorded.unreadable)
    result = {"results": output, "files": ["results.csv"], "policies": policies, "unreadable": unreadable}
    if not policies:
        where = f"in {options.namespace} " if options.namespace else ""
        days = f"on {last_day}" if last_day == options.day else f"from {options.day} to {last_day}"
        result["notice"] = (
            f"Nothing was replayed, because no topic {where}has {MIN_MINUTES} minutes of recorded load "
            f"{days}. {describe_last_day(options.history)}"
        )
    return result


def _setup(options: argparse.Namespace) -> ReplayConfig:
    """Build the simulation settings. Raises ValueError if an option is out of range."""
    return ReplayConfig(
        capacity=options.capacity,
        initial_segments=1,  # replay_topic() sets the recorded count.
        max_segments=options.max_segments,
        warm_up_seconds=options.warm_up_seconds,
    )


def parse_options(arguments: Sequence[str], environment: Mapping[str, str]) -> argparse.Namespace:
    parser = job_parser("policy_replay", __doc__, environment)
    add = parser.add_argument
    defaults = ReplayConfig()

    add(
        "--day",
        type=day_argument,
        default=days_ago(parser, 1),
        help="first date to replay (default: yesterday)",
    )
    add("--last-day", type=day_argument, help="last date to replay (default: --day)")
    add("--namespace", default="", help="limit to one tenant/namespace")
    add(
        "--profile",
        action="append",
        choices=RULES,
        help="built-in policy to compare (repeatable; default: all)",
    )
    add("--policy", action="append", default=[], type=Path, metavar="FILE", help=POLICY_HELP)
    add("--output", default=f"{parser.get_default('storage')}/replays", help="base path or URI for results")
    add("--capacity", type=float, default=defaults.capacity, help="capacity of one segment in messages/s")
    add("--max-segments", type=int, default=defaults.max_segments, help="segment limit for all policies")
    add("--warm-up-seconds", type=float, default=0.0, help="initial period to exclude from the results")
    add_into_option(parser)

    options = parser.parse_args(arguments)
    check_namespace(parser, options.namespace)
    if options.last_day is not None and options.last_day < options.day:
        parser.error(f"--last-day ({options.last_day}) is before --day ({options.day})")

    try:
        _setup(options)
    except ValueError as error:
        parser.error(str(error))
    try:
        options.policy = read_policies(options.policy)
    except (ScalableError, OSError, ValueError) as error:
        parser.error(f"--policy: {error}")

    return options


def read_policies(paths: Sequence[Path]) -> dict[str, dict[str, Any]]:
    """Read and validate policy files, keyed by file name without the extension."""
    names = [path.stem for path in paths]
    if len(set(names)) < len(names):
        raise ValueError("Policy files need distinct names because the names label the results.")
    return check_policies(
        "policy", {path.stem: load_shallow_json(path.read_text(encoding="utf-8")) for path in paths}
    )


def main() -> int:
    options = parse_options(sys.argv[1:], os.environ)
    return run_job("policy_replay", options, lambda session: run(session, options))


if __name__ == "__main__":
    sys.exit(main())
