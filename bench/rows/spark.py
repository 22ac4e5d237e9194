"""Rows 16 and 17: the daily report compared with DuckDB, and the parallel speedup of policy replay."""

import heapq
import importlib
import os
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from time import perf_counter
from typing import Any

import numpy as np
import psutil
import pyarrow as pa
import pyarrow.parquet as pq
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as sf
from pyspark.sql.functions import spark_partition_id

from bench.harness import Bench, Comparison, bench_row
from launch.java import java_environment
from scalable.replay.config import ReplayConfig
from spark.batch.daily_report import SEGMENT_RATE, summarize_topics, topic_minutes
from spark.batch.policy_replay import build_candidates, replay_topics
from spark.batch.runner import TASKS_PER_CORE
from spark.session import make_session

SIZES = (10_000_000, 100_000_000)
ROWS_PER_FILE = 5_000_000
MINUTES, SEGMENTS = 1_440, 8
TOPICS_REPLAYED = 64
RULES = ("pip-483", "recommended")
MINUTE_MS = 60_000
RATE = 4_000.0
TRIES = 4
"""Runs per stage of the report. The fastest counts, so the first runs act as warm-up."""
_DUCKDB_QUERY = """
WITH minutes AS (
  SELECT topic, incarnation, minute_ms, sum(msg_rate_in * observed_ms / 60000) AS rate,
         sum(msg_rate_out * observed_ms / 60000) AS rate_out, max(msg_rate_in) AS hottest,
         coalesce(max(active_segments), count(*)) AS segments
    FROM read_parquet('{files}') GROUP BY ALL),
scored AS (
  SELECT *, greatest(1, ceil(rate / {segment_rate})) AS needed,
         CASE WHEN rate > 0 THEN hottest * segments / rate END AS skew FROM minutes)
SELECT topic, incarnation, count(*) AS minutes, sum(rate) * 60 AS messages_in, avg(rate) AS mean_rate,
       max(rate) AS peak_rate, regr_slope(rate, minute_ms / 3600000) AS trend_per_hour, avg(skew) AS skew,
       count(*) FILTER (hottest > {segment_rate}) AS minutes_over_capacity,
       sum(segments) / 60 AS segment_hours, sum(needed) / 60 AS needed_hours,
       sum(segments) / 60 - sum(needed) / 60 AS waste_hours
  FROM scored GROUP BY topic, incarnation ORDER BY waste_hours DESC, topic, incarnation
"""


@contextmanager
def spark(**settings: str) -> Iterator[SparkSession]:
    """Start Spark on two cores with JVM options suited to large jobs."""
    os.environ.update(java_environment() or {})
    large = {"spark.driver.memory": "2g", "spark.driver.extraJavaOptions": "-XX:+UseParallelGC"}
    configuration = {**large, **settings}
    with tempfile.TemporaryDirectory() as directory:
        session = make_session(
            name="bench", master="local[2]", directory=Path(directory), configuration=configuration
        )
        try:
            yield session
        finally:
            session.stop()


def history(first_topic: int, topics: int) -> pa.Table:
    """Generate one day of load history: a sine wave with noise for each topic."""
    random = np.random.default_rng(first_topic)
    topic, minute, segment = (
        axis.ravel() for axis in np.indices((topics, MINUTES, SEGMENTS), dtype=np.int64)
    )
    wave = 1 + np.sin(2 * np.pi * minute / MINUTES + first_topic + topic)
    names = pa.array([f"topic://public/default/t{first_topic + number}" for number in range(topics)])
    return pa.table(
        {
            "topic": names.take(pa.array(topic)),
            "incarnation": first_topic + topic,
            "segment_id": segment,
            "minute_ms": minute * MINUTE_MS,
            "observed_ms": np.full(len(topic), MINUTE_MS, dtype=np.int32),
            "msg_rate_in": np.round(RATE * wave * random.uniform(0.5, 1.5, len(topic))),
            "msg_rate_out": np.round(RATE * wave),
            "active_segments": np.full(len(topic), SEGMENTS, dtype=np.int32),
        }
    )


def write_history(directory: Path, rows: int) -> None:
    """Write about `rows` rows of history as Parquet files."""
    per_topic = MINUTES * SEGMENTS
    topics, step = rows // per_topic, ROWS_PER_FILE // per_topic
    for first in range(0, topics, step):
        table = history(first, min(step, topics - first))
        pq.write_table(table, directory / f"{first:06d}.parquet", compression="zstd")


@bench_row(number=16, title="daily load report on Spark vs. DuckDB", unit="s", goal="<= 2.5")
def load_report(bench: Bench) -> Iterator[Comparison]:
    """Compute the per-topic summary from the same Parquet files, with two cores for each engine."""
    duckdb = importlib.import_module("duckdb")
    for rows in SIZES:
        with tempfile.TemporaryDirectory() as name, spark(**{"spark.sql.shuffle.partitions": "4"}) as session:
            write_history(Path(name), rows)
            yield compare_reports(bench, duckdb.connect(config={"threads": 2}), session, Path(name), rows)


def compare_reports(
    bench: Bench, connection: Any, session: SparkSession, directory: Path, rows: int
) -> Comparison:
    """Time both engines and assert that their results match."""
    query = _DUCKDB_QUERY.format(files=f"{directory}/*.parquet", segment_rate=SEGMENT_RATE)
    read = session.read.parquet(str(directory))
    results: dict[str, pa.Table] = {}

    def baseline() -> float:
        started = perf_counter()
        results["baseline"] = connection.sql(query).to_arrow_table()
        return perf_counter() - started

    def product() -> float:
        started = perf_counter()
        results["product"] = summarize_topics(topic_minutes(read, SEGMENT_RATE), SEGMENT_RATE).toArrow()
        return perf_counter() - started

    goal = "<= 2" if rows > SIZES[0] else None
    label = f"{rows:,} rows"
    note = format_stage_times(time_stages(read))
    comparison = bench.compare(label, baseline=baseline, product=product, goal=goal, note=note)
    check_same(results["baseline"], results["product"])
    return comparison


def time_stages(read: DataFrame) -> dict[str, float]:
    """Time the stages of the report separately, in seconds."""
    parts: dict[str, Callable[[], DataFrame]] = {
        "numeric columns": lambda: summed(read),
        "topic names": lambda: read.agg(sf.sum(sf.length("topic"))),
        "per-minute sums including both": lambda: summed(topic_minutes(read, SEGMENT_RATE)),
    }
    return {name: min(time_query(part) for _ in range(TRIES)) for name, part in parts.items()}


def summed(frame: DataFrame) -> DataFrame:
    """Sum every numeric column so that Spark cannot skip any."""
    return frame.agg(*(sf.sum(name) for name, kind in frame.dtypes if kind != "string"))


def time_query(make: Callable[[], DataFrame]) -> float:
    """Build and time a query. Rerunning an existing query would reuse its shuffle files."""
    started = perf_counter()
    make().toArrow()
    return perf_counter() - started


def format_stage_times(parts: Mapping[str, float]) -> str:
    summary = ", ".join(f"{seconds:.2f} s for {name}" for name, seconds in parts.items())
    return (
        f"Both engines read the same files with two threads. In isolation, Spark takes {summary}."
        " Only Spark writes shuffle files between stages."
    )


def check_same(expected: pa.Table, found: pa.Table) -> None:
    """Assert that the tables match within floating-point tolerance."""
    orders = [[("topic", "ascending")]] * 2
    left, right = (table.sort_by(order) for table, order in zip((expected, found), orders, strict=True))
    for name in expected.column_names:
        if pa.types.is_string(expected[name].type):
            assert left[name].to_pylist() == right[name].to_pylist()
        else:
            wanted, got = (np.asarray(table[name].to_pylist(), dtype=float) for table in (left, right))
            np.testing.assert_allclose(got, wanted, rtol=1e-6, err_msg=name)


@bench_row(
    number=17,
    title="policy replay throughput on two cores vs. one",
    unit="topic-days/s",
    goal=">= 1.7",
    higher_is_better=True,
)
def policy_replay(bench: Bench) -> Iterator[Comparison]:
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
            f"one day of {TOPICS_REPLAYED} topics, {len(RULES)} policies",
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
