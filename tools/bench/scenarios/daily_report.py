"""The daily load report on Spark, compared with DuckDB on the same Parquet files."""

import importlib
import tempfile
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from time import perf_counter
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as sf

from spark.batch.daily_report import DEFAULT_THRESHOLDS, summarize_topics, topic_minutes, with_load
from tools.bench.harness import Bench
from tools.bench.results import Comparison
from tools.bench.spark_history import MINUTES, SEGMENTS, history, spark

SIZES = [10_000_000, 100_000_000]
ROWS_PER_FILE = 5_000_000
TRIES = 4
"""Runs per stage of the report. The fastest counts, so the first runs act as warm-up."""
_DUCKDB_QUERY = """
WITH loads AS (
  SELECT *, observed_ms / 60000 AS share,
         greatest(msg_rate_in / {limit_in}, msg_rate_out / {limit_out}) AS ratio
    FROM read_parquet('{files}')),
minutes AS (
  SELECT topic, incarnation, minute_ms, sum(msg_rate_in * share) AS rate,
         sum(msg_rate_out * share) AS rate_out, max(ratio) AS hottest,
         max(if(ratio > 1, share, 0)) AS overloaded, max(msg_rate_in * share) AS largest,
         coalesce(max(active_segments), count(*)) AS segments, count(*) AS sampled
    FROM loads GROUP BY ALL),
scored AS (
  SELECT *, greatest(rate / {limit_in}, rate_out / {limit_out}) AS demand,
         max(segments) OVER (PARTITION BY topic, incarnation) - segments AS spare,
         CASE WHEN rate > 0 THEN largest * segments / rate END AS skew FROM minutes)
SELECT topic, incarnation, count(*) AS minutes, sum(rate) * 60 AS messages, max(rate) AS peak_rate,
       max(hottest) AS peak_load, max(demand) AS peak_demand, avg(skew) AS skew,
       min(segments) AS fewest_segments, max(segments) AS most_segments, sum(segments) / 60 AS segment_hours,
       sum(greatest(1, ceil(demand))) / 60 AS needed_hours, sum(spare) / 60 AS saved_hours,
       sum(overloaded) AS overloaded_minutes,
       sum(if(spare > 0 OR sampled > segments, overloaded, 0)) AS late_minutes
  FROM scored GROUP BY topic, incarnation
"""


def write_history(directory: Path, rows: int) -> None:
    """Write about `rows` rows of history as Parquet files."""
    per_topic = MINUTES * SEGMENTS
    topics, step = rows // per_topic, ROWS_PER_FILE // per_topic
    for first in range(0, topics, step):
        table = history(first, min(step, topics - first))
        pq.write_table(table, directory / f"{first:06d}.parquet", compression="zstd")


def run(bench: Bench) -> Iterator[Comparison]:
    """Compute the per-topic summary from the same Parquet files, with two cores for each engine."""
    duckdb = importlib.import_module("duckdb")
    for rows in bench.size(SIZES, quick=[100_000]):
        with tempfile.TemporaryDirectory() as name, spark(**{"spark.sql.shuffle.partitions": "4"}) as session:
            write_history(Path(name), rows)
            yield compare_reports(bench, duckdb.connect(config={"threads": 2}), session, Path(name), rows)


def compare_reports(
    bench: Bench, connection: Any, session: SparkSession, directory: Path, rows: int
) -> Comparison:
    """Time both engines and assert that their results match."""
    limit_in, _, limit_out, _ = DEFAULT_THRESHOLDS
    query = _DUCKDB_QUERY.format(files=f"{directory}/*.parquet", limit_in=limit_in, limit_out=limit_out)
    read = session.read.parquet(str(directory))
    read = read.withColumns(dict.fromkeys(("bytes_rate_in", "bytes_rate_out"), sf.lit(0.0)))
    results: dict[str, pa.Table] = {}

    def baseline() -> float:
        started = perf_counter()
        results["baseline"] = connection.sql(query).to_arrow_table()
        return perf_counter() - started

    def product() -> float:
        started = perf_counter()
        results["product"] = summarize_topics(topic_minutes(with_load(read, {}))).toArrow()
        return perf_counter() - started

    label = f"{rows:,} rows"
    note = format_stage_times(time_stages(read))
    comparison = bench.compare(
        label, baseline=baseline, product=product, unit="s", sides=("DuckDB", "Spark"), goal="<= 2", note=note
    )
    check_same(results["baseline"], results["product"])
    return comparison


def time_stages(read: DataFrame) -> dict[str, float]:
    """Time the stages of the report separately, in seconds."""
    parts: dict[str, Callable[[], DataFrame]] = {
        "numeric columns": lambda: summed(read),
        "topic names": lambda: read.agg(sf.sum(sf.length("topic"))),
        "per-minute sums including both": lambda: summed(topic_minutes(with_load(read, {}))),
    }
    return {name: min(time_query(part) for _ in range(TRIES)) for name, part in parts.items()}


def summed(frame: DataFrame) -> DataFrame:
    """Sum every numeric column so that Spark cannot skip any."""
    return frame.agg(*(sf.sum(name) for name, kind in frame.dtypes if kind not in {"string", "boolean"}))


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
