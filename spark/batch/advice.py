"""The daily report's advice: find the topics that look overloaded or oversized, and replay their week.

It judges by the present policies. One scan of the week's plain columns ranks the topics. The executors then
read the most urgent ones in full, and run `scalable.replay.advice` on them until their time is up.
See docs/design/autoscaling.md.
"""

import argparse
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from functools import partial

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as sf

from scalable.domain.load import MINUTE_MS
from scalable.domain.reports.advice import REPLAYED_DAYS, Advice, PolicyExport, Reason, Verdict
from scalable.replay.advice import RecordedLoad, advise
from scalable.replay.traces import Series, with_dominant_key
from spark.batch.load import TOPIC, observed_share, topic_minutes, with_present_load
from spark.batch.policy_replay import key_distribution, load_by_range
from spark.batch.runner import Result
from spark.batch.sizing import SMALL_BYTES, count_cores, fitted
from spark.batch.suspects import Summary, Suspect, Week, count_readable, rank_suspects
from spark.history import (
    DAY_MS,
    RecordedFiles,
    read_recorded,
    recorded_bytes,
    recorded_files,
    skip_corrupt_files,
)

SECONDS_PER_TASK = 30.0
"""The CPU time for the replays of one task. Less would be too little for a week of a large topic."""
MIN_TASKS = 2
"""There is a task for each core, but a machine with one core gets the advice that one with two does."""
MAX_DEMAND = 1e6

_Reader = Callable[..., DataFrame]


class _OutOfTime(Exception):
    pass


def write_advice(session: SparkSession, options: argparse.Namespace, *, to_ms: int, output: str) -> Result:
    """Write a `Verdict` for each topic that needs attention, judging by the week before `to_ms`."""
    first_day = options.day - timedelta(days=REPLAYED_DAYS)
    recorded = recorded_files(options.history, first=first_day, last=options.day)
    is_small = recorded_bytes(options.history, first=first_day, last=options.day) <= SMALL_BYTES
    export: PolicyExport = options.policies
    lacks_samples = any(first_day < day <= options.day for day in export.gap_days)

    def write(files: RecordedFiles) -> Result:
        week = Week(
            from_ms=to_ms - REPLAYED_DAYS * DAY_MS,
            to_ms=to_ms,
            is_complete=not (lacks_samples or files.unreadable),
            nodes=export.nodes,
            change_threshold=export.change_threshold,
        )
        read = partial(read_recorded, session, options.history, files)

        # Duplicates can only change a topic's rank.
        summaries = _summarize(with_present_load(read(columns=(), keep_duplicates=True), export), week)
        recorded_from_ms = min(summary.first_ms for summary in summaries.values())
        result: Result = {"replayedFromMs": max(week.from_ms, recorded_from_ms)}

        suspects = rank_suspects(export, summaries, week, recorded_from_ms=recorded_from_ms)
        if not suspects:
            return result
        _judge(session, read, suspects, week, options).write.mode("overwrite").text(output)
        return {**result, "advice": output}

    with fitted(session, is_small=is_small):
        return skip_corrupt_files(options.history, recorded, write)


def _summarize(rows: DataFrame, week: Week) -> dict[int, Summary]:
    """Aggregate the rows of `with_present_load`. The result is smaller than the driver's list of topics."""
    load = sf.when(_is_in(week), sf.col("load"))
    summaries = rows.groupBy("incarnation").agg(
        sf.min("minute_ms"),
        sf.count("*"),
        sf.count_if(load > 1),
        sf.coalesce(sf.max(load * sf.col("active_segments")), sf.lit(0.0)),
    )
    return {incarnation: Summary(*values) for incarnation, *values in summaries.collect()}


def _judge(
    session: SparkSession, read: _Reader, suspects: list[Suspect], week: Week, options: argparse.Namespace
) -> DataFrame:
    """Return the verdicts on the ranked suspects, as lines of JSON."""
    task_count = max(MIN_TASKS, count_cores(session))
    seconds = SECONDS_PER_TASK if options.replay_seconds is None else options.replay_seconds / task_count
    by_rank = list(enumerate(suspects, start=1))
    read_count = count_readable(suspects, tasks=task_count)
    chosen = dict(by_rank[:read_count])
    task_count = min(task_count, read_count)

    assignment = {
        "topic": [suspect.topic.topic for suspect in chosen.values()],
        "incarnation": [suspect.topic.incarnation for suspect in chosen.values()],
        "task": pa.array([rank % task_count for rank in chosen], pa.int32()),
    }
    tasks = session.createDataFrame(pa.table(assignment))

    def read_chosen(column: str) -> DataFrame:
        rows = read(columns=[column], incarnations=assignment["incarnation"])
        return rows.where(_is_in(week)).join(sf.broadcast(tasks), list(TOPIC), "semi")

    with_keys = with_present_load(read_chosen("hot_keys"), options.policies).withColumn("hot_key", _hot_key())
    by_minute = topic_minutes(with_keys, sf.max("hot_key").alias("key"))
    # The outer join gives a silent topic a row too.
    minutes = tasks.join(
        by_minute.select(*TOPIC, "minute_ms", "demand", "segments", "overloaded", "key"), list(TOPIC), "left"
    )
    ranges = load_by_range(read_chosen("mean")).join(sf.broadcast(tasks.drop("incarnation")), "topic")

    def judge(minutes: pa.Table, ranges: pa.Table) -> pa.Table:
        return _to_lines(_judge_topics(minutes, ranges, chosen, week, seconds=seconds))

    # A hash could put two groups into one partition, and leave a core idle.
    minute_groups = minutes.repartitionById(task_count, "task").groupBy("task")
    range_groups = ranges.repartitionById(task_count, "task").groupBy("task")
    judged = minute_groups.cogroup(range_groups).applyInArrow(judge, "value string")

    unread = [_to_verdict(suspect, rank, "time_limit") for rank, suspect in by_rank[read_count:]]
    return judged.union(session.createDataFrame(_to_lines(unread))) if unread else judged


def _is_in(week: Week) -> Column:
    return sf.col("minute_ms").between(week.from_ms, week.to_ms - 1)


def _to_verdict(suspect: Suspect, rank: int, outcome: Advice | Reason) -> Verdict:
    return Verdict(
        topic=suspect.topic.topic,
        incarnation=suspect.topic.incarnation,
        policy_id=suspect.policy_id,
        rank=rank,
        advice=outcome if isinstance(outcome, Advice) else None,
        reason=None if isinstance(outcome, Advice) else outcome,
    )


def _to_lines(verdicts: Sequence[Verdict]) -> pa.Table:
    return pa.table({"value": pa.array([msgspec.json.encode(verdict) for verdict in verdicts], pa.string())})


def _hot_key() -> Column:
    """Return a key whose incoming load alone overloads the row's segment, or null.

    The samples count incoming messages. They say nothing about what consumers read, and give a key's share of
    the bytes only if the key has all messages.
    """
    seen = sf.col("keys_seen")
    share = observed_share()
    messages = sf.col("msg_rate_in") * share
    too_many_bytes = sf.col("bytes_rate_in") * share > sf.col("bytes_rate_in_threshold")

    def overloads(hot_key: Column) -> Column:
        too_many_messages = messages * hot_key["count"] > sf.col("msg_rate_in_threshold") * seen
        return too_many_messages | (too_many_bytes & (hot_key["count"] >= seen))

    return sf.when((sf.col("load") > 1) & (seen > 0), sf.get(sf.filter("hot_keys", overloads), 0)["key"])


# On the executors


def _judge_topics(
    minutes: pa.Table, ranges: pa.Table, by_rank: Mapping[int, Suspect], week: Week, *, seconds: float
) -> list[Verdict]:
    """Judge the topics in `minutes`, most urgent first, within `seconds` of CPU time."""
    check_time = _limit_time(seconds)

    verdicts = []
    for rank, suspect in by_rank.items():
        is_of_topic = pc.field("topic") == suspect.topic.topic
        minutes_of_topic = minutes.filter(is_of_topic)
        if len(minutes_of_topic) == 0:  # Another task has the topic.
            continue

        recorded_minutes = minutes_of_topic.filter(pc.field("minute_ms").is_valid())
        load = _to_load(recorded_minutes, ranges.filter(is_of_topic), suspect, week)

        outcome: Advice | Reason | None
        try:
            outcome = advise(load, suspect.allowed_policy, on_step=check_time)
        except _OutOfTime:
            outcome = "time_limit"

        if outcome is not None:
            verdicts.append(_to_verdict(suspect, rank, outcome))
    return verdicts


def _limit_time(seconds: float) -> Callable[[], None]:
    deadline = time.thread_time() + seconds

    def check() -> None:
        if time.thread_time() >= deadline:
            raise _OutOfTime

    return check


def _to_load(minutes: pa.Table, ranges: pa.Table, suspect: Suspect, week: Week) -> RecordedLoad:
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
        present_segments=max(1, suspect.topic.segments),
        is_whole_week=week.is_complete and suspect.from_ms == week.from_ms,
        hot_key=max(sorted(key_minutes), key=key_minutes.__getitem__, default=None),
        hot_key_minutes=sum(key_minutes.values()),
        nodes=week.nodes,
        change_threshold=week.change_threshold,
    )
