"""Throughput of the Spark policy replay on two cores, compared with one."""

import heapq
import os
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from time import perf_counter

import numpy as np
import psutil
import pyarrow as pa
import pyarrow.parquet as pq
from pyspark.sql import DataFrame
from pyspark.sql.functions import spark_partition_id

from scalable.replay.traces import ReplayConfig
from spark.batch.policy_replay import build_candidates, replay_topics
from spark.batch.runner import TASKS_PER_CORE
from tools.bench.harness import Bench
from tools.bench.results import Comparison
from tools.bench.spark_history import RATE, SEGMENTS, history, spark

TOPICS_REPLAYED = 64
RULES = ("pip-483", "recommended")


def run(bench: Bench) -> Iterator[Comparison]:
    table = history(0, TOPICS_REPLAYED)
    parts = pa.array([[RATE / 32] * 32] * len(table), type=pa.list_(pa.float32()))
    edges = np.asarray(table["segment_id"]) * (65_536 // SEGMENTS)
    columns = {"mean": parts, "hash_start": edges, "hash_end": edges + 65_536 // SEGMENTS - 1}
    for name, values in columns.items():
        table = table.append_column(name, pa.array(values))
    with tempfile.TemporaryDirectory() as directory, spark() as session:
        pq.write_table(table, f"{directory}/history.parquet")
        rows = session.read.parquet(directory).cache()
        rows.count()
        yield bench.compare(
            f"One day of {TOPICS_REPLAYED} topics, {len(RULES)} policies",
            unit="topic-days/s",
            required=">= 1.7",
            sides=("1 core", "2 cores"),
            baseline=lambda: on_one_core(lambda: topic_days_per_second(rows)),
            product=lambda: topic_days_per_second(rows),
            note=bound_note(rows),
        )


def bound_note(rows: DataFrame) -> str:
    """Describe the best possible speedup for the job's task count and for two larger counts."""
    tasks = rows.sparkSession.sparkContext.defaultParallelism * TASKS_PER_CORE
    return format_speedup_limits(
        {each: best_ratio(count_topics_per_task(rows, each)) for each in (tasks, 2 * tasks, 4 * tasks)}
    )


def format_speedup_limits(bounds: Mapping[int, float]) -> str:
    """Format speedup limits by task count. The first entry is the count that the job uses."""
    summary = ", ".join(f"{bound:.2f}x with {each}" for each, bound in bounds.items())
    return (
        f"Topics are hashed to tasks. For topics of equal cost, this limits the speedup to {summary} tasks."
        f" The job uses {next(iter(bounds))}."
    )


def count_topics_per_task(rows: DataFrame, tasks: int) -> list[int]:
    """Return the number of topics in each task, partitioned as in the replay job."""
    spread = rows.select("topic").distinct().repartition(tasks, "topic")
    counted = spread.groupBy(spark_partition_id().alias("task")).count().orderBy("task")
    return [row["count"] for row in counted.collect()]


def best_ratio(sizes: Sequence[int]) -> float:
    """Return the speedup of two cores that each take the next task as soon as they are free."""
    cores = [0, 0]
    for size in sizes:
        heapq.heapreplace(cores, cores[0] + size)
    return sum(sizes) / max(cores)


def on_one_core(work: Callable[[], float]) -> float:
    """Run `work` with Spark and its Python workers pinned to one core."""
    cores = os.sched_getaffinity(0)
    pin_children({min(cores)})
    try:
        return work()
    finally:
        pin_children(cores)


def pin_children(cores: set[int]) -> None:
    """Set the CPU affinity of all descendant threads. New threads inherit it."""
    for process in psutil.Process().children(recursive=True):
        for thread in process.threads():
            with suppress(ProcessLookupError):
                os.sched_setaffinity(thread.id, cores)


def topic_days_per_second(rows: DataFrame) -> float:
    started = perf_counter()
    found = replay_topics(rows, build_candidates(RULES, {}), ReplayConfig()).count()
    assert found == TOPICS_REPLAYED * len(RULES)
    return TOPICS_REPLAYED / (perf_counter() - started)
