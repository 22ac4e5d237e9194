"""The CPU time of the nightly Spark jobs for a day of 1,000 busy segments, beside version 0.4.1.

The day has 1.44 million rows with all columns, in one file per minute, as the load reporter writes it.
The six days before it have as many, and are compacted. The 125 topics have eight segments and no autoscaling.
One in five is overloaded at its daily peak, so the report replays its week.
The capacity report has five weeks of usage of 1,000 topics.
The jobs are queued as at night, and a worker runs them with the defaults.

The time is that of the worker, Spark and PostgreSQL, and includes the start of Spark and storing the results.
Each version has its own servers. Each value comes from one run.
"""

import os
from collections.abc import Iterator
from datetime import UTC, date, datetime, time, timedelta
from pathlib import Path
from uuid import uuid4

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
from django.conf import settings

from launch.java import java_environment
from scalable.client import Admin
from scalable.domain.keyspace import KEYSPACE_SIZE
from scalable.services import jobs
from scalable.wire.load import ROLLUP_PARTS
from spark.history import DAY_MS, SCHEMA
from tasks import spark_jobs
from tools.bench.cpu_time import CpuMeter
from tools.bench.harness import Bench
from tools.bench.last_release import start_versions
from tools.bench.results import Comparison
from tools.sandbox import LiveNode

MINUTE_MS = 60_000
MINUTES = 1_440
SEGMENTS = 8
OVERLOADED_EVERY = 5
CALM_RATE, OVERLOADED_RATE = 3_000.0, 7_000.0
"""A segment's mean rate. Its peak is twice as high."""
HOT_KEYS = 8
EARLIER_DAYS = 6
TIMEOUT_SECONDS = 3_600
COMMIT = "ebc741ff"
SIDES = (f"0.4.1 ({COMMIT})", "Now")


def run(bench: Bench) -> Iterator[Comparison]:
    # Version 0.4.1 also imports this module, and lacks these.
    from scalable.services.reports import capacity
    from tools.usage_history import write_month

    os.environ.update(java_environment())
    bench.rounds = 1
    yesterday = datetime.now(UTC).date() - timedelta(days=1)
    write_month(settings.SCALABLE_SPARK_STORAGE, last_day=yesterday, extra_topics=1_000)

    with start_versions(bench, COMMIT) as versions:
        (before,), (now,) = versions.interleave("nightly jobs", measure_night, warm_up_rounds=0)
    capacity.get_report()  # This fails if the job has skipped that part.

    for label, kinds, required, goal in (
        ("CPU time of both nightly jobs", ("compact", "daily_report"), "<= 1.5", "<= 0.5"),
        ("CPU time of the report", ("daily_report",), "<= 1.5", "<= 0.5"),
        ("CPU time of the compaction", ("compact",), "", ""),
    ):
        yield Comparison(
            label=label,
            unit="s",
            baseline=[sum(before[kind] for kind in kinds)],
            product=[sum(now[kind] for kind in kinds)],
            required=required,
            goal=goal,
            sides=SIDES,
        )


def measure_night(bench: Bench, node: LiveNode) -> dict[str, float]:
    """Record yesterday's load, run the nightly jobs, and return the CPU seconds of each kind of job."""
    topic_count, minutes = bench.size((125, MINUTES), quick=(5, 120))
    yesterday = datetime.now(UTC).date() - timedelta(days=1)
    (worker,) = (process for process in bench.processes.processes if "worker" in process.spec.argv)

    with Admin(node.url, node.admin_token) as admin:
        topics = dict(create_topic(admin, number) for number in range(topic_count))
        write_history(Path(jobs.history_location()), yesterday, topics, minutes=minutes)

        meter = CpuMeter(worker.pid)
        spark_jobs.start_daily()
        seconds: dict[str, float] = {}
        for job in reversed(admin.list_jobs()):
            wait_for_job(admin, job["jobId"], meter)
            seconds[job["kind"]] = meter.seconds - sum(seconds.values())
            bench.report(f"  {job['kind']}: {seconds[job['kind']]:.0f} s of CPU")

        if (reported := admin.get_daily_report(yesterday)["topicCount"]) != topic_count:
            raise RuntimeError(f"The report covers {reported} of {topic_count} topics.")
    return seconds


def create_topic(admin: Admin, number: int) -> tuple[str, int]:
    """Return the new topic's full name and its incarnation."""
    name = f"topic://public/default/t{number}"
    admin.create_topic(name, initial_segments=SEGMENTS)
    admin.set_policy(name, {"enabled": False})
    return name, admin.get_positions(name)["incarnation"]


def wait_for_job(admin: Admin, job_id: str, meter: CpuMeter) -> None:
    meter.wait(lambda: admin.get_job(job_id)["endedAtMs"] is not None, timeout_seconds=TIMEOUT_SECONDS)
    job = admin.get_job(job_id)
    if job["state"] != "SUCCEEDED":
        raise RuntimeError(f"The {job['kind']} job failed: {job['error']}")


def write_history(history: Path, day: date, topics: dict[str, int], *, minutes: int) -> None:
    """Write a file for each minute of `day`, and the same load in one file for each earlier day."""
    directory = history / f"day={day}"
    directory.mkdir(parents=True)
    tables = list(generate_minutes(day, topics, minutes=minutes))
    for minute, table in enumerate(tables):
        pq.write_table(table, directory / f"{minute}.parquet", compression="zstd")

    order = [(column, "ascending") for column in ("topic", "minute_ms", "segment_id")]
    compacted = pa.concat_tables(tables).sort_by(order)
    time_index = compacted.schema.get_field_index("minute_ms")

    for age_days in range(1, EARLIER_DAYS + 1):
        directory = history / f"day={day - timedelta(days=age_days)}"
        directory.mkdir()
        minutes_ms = pc.subtract(compacted["minute_ms"], age_days * DAY_MS)
        earlier = compacted.set_column(time_index, compacted.schema.field(time_index), minutes_ms)
        pq.write_table(
            earlier, directory / f"compacted-part-00000-{uuid4()}-c000.parquet", compression="zstd"
        )


def generate_minutes(day: date, topics: dict[str, int], *, minutes: int) -> Iterator[pa.Table]:
    """Yield the rows of each minute. Each topic follows a wave with a period of `minutes`, and has noise."""
    start_ms = int(datetime.combine(day, time(), UTC).timestamp()) * 1000
    random = np.random.default_rng(0)

    topic, segment = (axis.ravel() for axis in np.indices((len(topics), SEGMENTS)))
    size, width = len(topic), KEYSPACE_SIZE // SEGMENTS
    mean_rates = np.where(topic % OVERLOADED_EVERY == 0, OVERLOADED_RATE, CALM_RATE)
    keys = pa.array([f"key-{number}" for number in range(size * HOT_KEYS)])
    constant = {
        "topic": pa.array(list(topics)).take(topic),
        "incarnation": np.array(list(topics.values()))[topic],
        "segment_id": segment,
        "observed_ms": np.full(size, MINUTE_MS),
        "hash_start": segment * width,
        "hash_end": (segment + 1) * width - 1,
        "active_segments": np.full(size, SEGMENTS),
        "keys_seen": np.full(size, 1_200),
        "keys_error": np.full(size, 12),
    }

    for minute in range(minutes):
        wave = 1 + np.sin(2 * np.pi * minute / minutes + topic)
        parts = random.poisson((mean_rates * wave * 60 / ROLLUP_PARTS)[:, None], (size, ROLLUP_PARTS)) / 60
        peaks = parts * random.uniform(1, 1.2, parts.shape)
        rates = parts.sum(axis=1)
        counts = pa.StructArray.from_arrays([keys, random.integers(5, 30, len(keys))], ["key", "count"])
        columns = {
            **constant,
            "minute_ms": np.full(size, start_ms + minute * MINUTE_MS),
            **dict.fromkeys(("msg_rate_in", "msg_rate_out"), rates),
            **dict.fromkeys(("bytes_rate_in", "bytes_rate_out"), rates * 100),
            "mean": pa.FixedSizeListArray.from_arrays(parts.ravel(), ROLLUP_PARTS),
            "max": pa.FixedSizeListArray.from_arrays(peaks.ravel(), ROLLUP_PARTS),
            "hot_keys": pa.ListArray.from_arrays(np.arange(size + 1) * HOT_KEYS, counts),
        }
        schema = pa.schema([SCHEMA.field(name) for name in columns])
        yield pa.table(columns).cast(schema)
