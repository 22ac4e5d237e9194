"""The daily report's advice: find the topics that look overloaded or oversized, and replay their week.

One scan of the week's plain columns ranks the topics. The executors then read the most urgent ones in full,
and run `scalable.replay.advice` on them until their time is up. See docs/design/autoscaling.md.
"""

import argparse
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from functools import partial
from typing import NamedTuple

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import Column, DataFrame, SparkSession, Window
from pyspark.sql import functions as sf

from scalable.domain.access import SYSTEM_TENANT
from scalable.domain.attached.topics import restrict_policy
from scalable.domain.autoscale.policy import AutoScalePolicy, resolve, violations
from scalable.domain.load import MINUTE_MS
from scalable.domain.reports.advice import (
    MIN_RECORDED_OVERLOAD_MINUTES,
    REPLAYED_DAYS,
    Advice,
    PolicyExport,
    Reason,
    Verdict,
    identify_policy,
)
from scalable.replay.advice import RecordedLoad, advise
from scalable.replay.traces import Series, with_dominant_key
from spark.batch.load import TOPIC, topic_minutes, with_load
from spark.batch.policy_replay import key_distribution, load_by_range
from spark.batch.runner import TASKS_PER_CORE, Result
from spark.history import DAY_MS, RecordedFiles, read_recorded, recorded_files, skip_corrupt_files

REPLAY_SECONDS = 60.0
"""The CPU time for all replays."""
TASKS = 2
"""The tasks that share this time. More would leave each too little for a week of a large topic."""
MAX_TOPICS = 50
MAX_ROWS = 1_000_000
"""No further topic is read once the more urgent ones have this many rows in the history."""
MAX_DEMAND = 1e6
_TOPICS_SCHEMA = pa.schema(
    [
        ("topic", pa.string()),
        ("incarnation", pa.int64()),
        ("tenant", pa.string()),
        ("policy_id", pa.string()),
        ("present_segments", pa.int64()),
        ("created_at_ms", pa.int64()),
        ("reserved_demand", pa.float64()),
    ]
)


class _Suspect(NamedTuple):
    """A topic to replay. Its load is known since `from_ms`."""

    topic: str
    incarnation: int
    policy_id: str
    rank: int
    present_segments: int
    from_ms: int


class _Week(NamedTuple):
    """The replayed period, and what the replays need to know besides a topic's history."""

    from_ms: int
    to_ms: int
    is_complete: bool
    nodes: int
    change_threshold: float


class _OutOfTime(Exception):
    pass


def write_advice(session: SparkSession, options: argparse.Namespace, *, to_ms: int, output: str) -> Result:
    """Write a `Verdict` for each topic that needs attention, judging by the week before `to_ms`."""
    first_day = options.day - timedelta(days=REPLAYED_DAYS)
    recorded = recorded_files(options.history, first=first_day, last=options.day)
    lacks_samples = any(first_day < day <= options.day for day in options.policies.gap_days)

    def write(files: RecordedFiles) -> Result:
        week = _Week(
            from_ms=to_ms - REPLAYED_DAYS * DAY_MS,
            to_ms=to_ms,
            is_complete=not (lacks_samples or files.unreadable),
            nodes=options.policies.nodes,
            change_threshold=options.policies.change_threshold,
        )
        return _write_advice(session, options, files, week, output)

    return skip_corrupt_files(options.history, recorded, write)


def _write_advice(
    session: SparkSession, options: argparse.Namespace, files: RecordedFiles, week: _Week, output: str
) -> Result:
    export: PolicyExport = options.policies
    read = partial(read_recorded, session, options.history, files)

    # Duplicates can only change a topic's rank.
    summaries = _summarize(with_load(read(columns=(), keep_duplicates=True), export), week).cache()
    ((recorded_from_ms,),) = summaries.agg(sf.min("first_ms")).collect()
    result: Result = {"replayedFromMs": max(week.from_ms, recorded_from_ms)}

    policies, topics = _list_topics(export)
    ranked = _rank(session.createDataFrame(topics), summaries, week, recorded_from_ms).cache()
    suspects = [_Suspect(*row) for row in ranked.where("is_read").select(*_Suspect._fields).collect()]
    if not suspects:
        return result

    tasks = ranked.where("is_read").select(*TOPIC, (sf.col("rank") % TASKS).alias("task"))

    def read_suspects(column: str) -> DataFrame:
        rows = read(columns=[column], topics=[suspect.topic for suspect in suspects])
        return rows.where(_is_in(week)).join(sf.broadcast(tasks), list(TOPIC), "semi")

    with_keys = with_load(read_suspects("hot_keys"), export).withColumn("hot_key", _hot_key())
    by_minute = topic_minutes(with_keys, sf.max("hot_key").alias("key"))
    # The outer join gives a silent topic a row too.
    minutes = tasks.join(
        by_minute.select(*TOPIC, "minute_ms", "demand", "segments", "overloaded", "key"), list(TOPIC), "left"
    )
    ranges = load_by_range(read_suspects("mean")).join(sf.broadcast(tasks.drop("incarnation")), "topic")

    suspect_policies = {suspect.policy_id: policies[suspect.policy_id] for suspect in suspects}
    seconds = options.replay_seconds / TASKS

    def judge(minutes: pa.Table, ranges: pa.Table) -> pa.Table:
        verdicts = _judge_topics(minutes, ranges, suspects, suspect_policies, week, seconds=seconds)
        return pa.table(
            {"value": pa.array([msgspec.json.encode(verdict) for verdict in verdicts], pa.string())}
        )

    # With an explicit count, adaptive execution does not merge the tasks.
    minute_groups = minutes.repartition(TASKS * TASKS_PER_CORE, "task").groupBy("task")
    range_groups = ranges.repartition(TASKS * TASKS_PER_CORE, "task").groupBy("task")
    judged = minute_groups.cogroup(range_groups).applyInArrow(judge, "value string")

    skipped = sf.struct(*TOPIC, "policy_id", "rank", sf.lit("time_limit").alias("reason"))
    unread = ranked.where(~sf.col("is_read")).select(sf.to_json(skipped).alias("value"))
    judged.union(unread).write.mode("overwrite").text(output)
    return {**result, "advice": output}


# Choosing the topics


def _list_topics(export: PolicyExport) -> tuple[dict[str, AutoScalePolicy], pa.Table]:
    """Return the valid policies by id, and the topics that have them.

    Below its `reserved_demand`, a topic needs fewer segments than its policy keeps.
    """
    policies: dict[str, AutoScalePolicy] = {}
    rows = []
    for group in export.groups:
        policy = resolve(group.policy).policy
        if violations(policy):
            continue

        policy_id = identify_policy(policy)
        policies[policy_id] = policy

        for topic in group.topics:
            tenant = _tenant(topic.topic)
            if tenant == SYSTEM_TENANT:
                continue

            kept_segments = policy.min_segments if policy.enabled else topic.segments
            rows.append(
                {
                    "topic": topic.topic,
                    "incarnation": topic.incarnation,
                    "tenant": tenant,
                    "policy_id": policy_id,
                    "present_segments": topic.segments,
                    "created_at_ms": topic.created_at_ms,
                    "reserved_demand": (kept_segments - 1) * policy.split_target_share,
                }
            )

    return policies, pa.Table.from_pylist(rows, _TOPICS_SCHEMA)


def _tenant(topic: str) -> str:
    return topic.removeprefix("topic://").partition("/")[0]


def _is_in(week: _Week) -> Column:
    return sf.col("minute_ms").between(week.from_ms, week.to_ms - 1)


def _summarize(rows: DataFrame, week: _Week) -> DataFrame:
    """Aggregate the rows of `with_load` per topic. `overload` counts the minutes of each segment."""
    share = sf.col("observed_ms") / MINUTE_MS
    load = sf.col("load")
    return rows.groupBy("incarnation").agg(
        sf.min("minute_ms").alias("first_ms"),
        sf.count("*").alias("rows"),
        sf.sum(sf.when(_is_in(week) & (load > 1), share)).alias("overload"),
        sf.max(sf.when(_is_in(week), load * share * sf.col("active_segments"))).alias("demand_at_most"),
    )


def _rank(topics: DataFrame, summaries: DataFrame, week: _Week, recorded_from_ms: int) -> DataFrame:
    """Return the topics that look overloaded or oversized, with their `rank`, and whether each `is_read`."""
    measured = topics.join(summaries, "incarnation", "left").fillna(0, ["rows", "overload", "demand_at_most"])

    # The history has no rows for idle time. A topic that existed before its first row was idle.
    observed_ms = sf.greatest("created_at_ms", sf.lit(recorded_from_ms))
    measured = measured.withColumn(
        "from_ms", sf.greatest(sf.least("first_ms", observed_ms), sf.lit(week.from_ms))
    )

    is_overloaded = sf.col("overload") >= MIN_RECORDED_OVERLOAD_MINUTES
    is_whole_week = (sf.col("from_ms") == week.from_ms) & sf.lit(week.is_complete)
    is_oversized = is_whole_week & (sf.col("demand_at_most") < sf.col("reserved_demand"))
    suspects = measured.where(is_overloaded | is_oversized)

    # Tenants take turns, so that one cannot use up the time of all.
    urgency = (sf.desc("overload"), sf.desc("reserved_demand"), "incarnation")
    turns = suspects.withColumn("turn", sf.row_number().over(Window.partitionBy("tenant").orderBy(*urgency)))

    order = Window.orderBy("turn", *urgency)
    rank = sf.row_number().over(order)
    rows_before = sf.sum("rows").over(order) - sf.col("rows")
    return turns.withColumns({"rank": rank, "is_read": (rank <= MAX_TOPICS) & (rows_before < MAX_ROWS)})


def _hot_key() -> Column:
    """Return a key whose incoming load alone overloads the row's segment, or null.

    The samples count incoming messages. They say nothing about what consumers read, and give a key's share of
    the bytes only if the key has all messages.
    """
    seen = sf.col("keys_seen")
    too_many_bytes = sf.col("bytes_rate_in") > sf.col("bytes_rate_in_threshold")

    def overloads(hot_key: Column) -> Column:
        too_many_messages = sf.col("msg_rate_in") * hot_key["count"] > sf.col("msg_rate_in_threshold") * seen
        return too_many_messages | (too_many_bytes & (hot_key["count"] >= seen))

    return sf.when((sf.col("load") > 1) & (seen > 0), sf.get(sf.filter("hot_keys", overloads), 0)["key"])


# On the executors


def _judge_topics(
    minutes: pa.Table,
    ranges: pa.Table,
    suspects: Sequence[_Suspect],
    policies: Mapping[str, AutoScalePolicy],
    week: _Week,
    *,
    seconds: float,
) -> list[Verdict]:
    """Judge the topics in `minutes`, most urgent first, within `seconds` of CPU time."""
    check_time = _limit_time(seconds)

    verdicts = []
    for suspect in sorted(suspects, key=lambda suspect: suspect.rank):
        is_of_topic = pc.field("topic") == suspect.topic
        minutes_of_topic = minutes.filter(is_of_topic)
        if len(minutes_of_topic) == 0:  # Another task has the topic.
            continue

        recorded_minutes = minutes_of_topic.filter(pc.field("minute_ms").is_valid())
        load = _to_load(recorded_minutes, ranges.filter(is_of_topic), suspect, week)
        policy = restrict_policy(policies[suspect.policy_id], _tenant(suspect.topic))

        outcome: Advice | Reason | None
        try:
            outcome = advise(load, policy, on_step=check_time)
        except _OutOfTime:
            outcome = "time_limit"

        if outcome is not None:
            verdict = Verdict(
                topic=suspect.topic,
                incarnation=suspect.incarnation,
                policy_id=suspect.policy_id,
                rank=suspect.rank,
                advice=outcome if isinstance(outcome, Advice) else None,
                reason=None if isinstance(outcome, Advice) else outcome,
            )
            verdicts.append(verdict)
    return verdicts


def _limit_time(seconds: float) -> Callable[[], None]:
    deadline = time.thread_time() + seconds

    def check() -> None:
        if time.thread_time() >= deadline:
            raise _OutOfTime

    return check


def _to_load(minutes: pa.Table, ranges: pa.Table, suspect: _Suspect, week: _Week) -> RecordedLoad:
    first_minute = suspect.from_ms // MINUTE_MS
    end_minute = -(-week.to_ms // MINUTE_MS)
    indexes = minutes["minute_ms"].to_numpy() // MINUTE_MS - first_minute

    def to_series(column: str) -> Series:
        series = np.zeros(end_minute - first_minute)
        series[indexes] = minutes[column].to_numpy()
        return series

    key_minutes: dict[str, float] = defaultdict(float)
    for row in minutes.filter(pc.field("key").is_valid()).select(["key", "overloaded"]).to_pylist():
        key_minutes[row["key"]] += row["overloaded"]

    return RecordedLoad(
        from_ms=first_minute * MINUTE_MS,
        demand=np.minimum(to_series("demand"), MAX_DEMAND),
        segments=to_series("segments"),
        overload=to_series("overloaded"),
        keys=with_dominant_key(key_distribution(ranges)),
        present_segments=max(1, suspect.present_segments),
        is_whole_week=week.is_complete and suspect.from_ms == week.from_ms,
        hot_key=max(sorted(key_minutes), key=key_minutes.__getitem__, default=None),
        hot_key_minutes=sum(key_minutes.values()),
        nodes=week.nodes,
        change_threshold=week.change_threshold,
    )
