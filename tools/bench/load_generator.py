"""Feed the load reporter with synthetic samples, and measure it from outside."""

import json
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import msgspec
import numpy as np
import psutil
from django.db import connection, transaction

from launch.java import java_environment
from launch.processes.process import ManagedProcess, ProcessSpec
from scalable.domain.names import TopicName
from scalable.locations import CHECKPOINT
from scalable.services.topics import lifecycle as topics
from scalable.storage.types import SegmentKey
from scalable.wire.load import MAX_SAMPLES
from scalable.wire.records.batch import Codec, Record, encode_batch
from tools.bench.cpu_time import CpuMeter
from tools.bench.storage import append_batch
from tools.sandbox import ProcessFactory

INTERVAL_MS = 10_000
WINDOW_MS = 60_000
ROLLUP_GRACE_SECONDS = 50
"""With the last interval's ten seconds, this allows two rollup triggers."""
NODES = 2
SEGMENTS_PER_TOPIC = 20
VARIANTS = 3
"""The number of different intervals. They are encoded in advance, so that publishing takes little CPU."""
TIMEOUT_SECONDS = 300
POLL_SECONDS = 0.2

_WIDTH = 65_536 // SEGMENTS_PER_TOPIC
_TOPICS = f"""
INSERT INTO scalable_topic (name, namespace_id, epoch, revision, next_segment_id, properties, created_at,
                            active_segments)
SELECT 'load-' || n, id, 0, 1, {SEGMENTS_PER_TOPIC}, '{{}}', now(), {SEGMENTS_PER_TOPIC}
  FROM scalable_namespace, generate_series(1, %s) AS n
 WHERE tenant = 'public' AND name = 'default'
RETURNING id, name
"""
_SEGMENTS = f"""
INSERT INTO scalable_segment
       (topic_id, segment_id, hash_start, hash_end, state, parent_ids, child_ids, entry_bucket_splits,
        created_epoch, sealed_epoch, created_at)
SELECT topic, n, n * {_WIDTH},
       CASE n + 1 WHEN {SEGMENTS_PER_TOPIC} THEN 65535 ELSE (n + 1) * {_WIDTH} - 1 END,
       'ACTIVE', '{{}}', '{{}}', '{{}}', 0, 0, now()
  FROM unnest(%s::bigint[]) AS topic, generate_series(0, {SEGMENTS_PER_TOPIC} - 1) AS n
"""


class LoadGenerator:
    """Runs a node and the load reporter, with its default options, on a private samples topic."""

    def __init__(
        self,
        processes: ProcessFactory,
        directory: Path,
        *,
        max_segments: int,
        report: Callable[[str], None],
        start_ms: int | None = None,
    ) -> None:
        self._report = report
        self._checkpoint = directory / CHECKPOINT
        self._status_file = directory / "reporter" / "status.json"

        name = TopicName("system", "load", "benchmark")
        self._topic = topics.create_topic(name=name, initial_segments=NODES, actor="bench")
        node = processes.node()
        self._node = node

        (directory / "token").write_text(node.system_token)
        argv = (
            *(sys.executable, "-m", "spark.streaming.load_report", "--url", node.url, "--topic", str(name)),
            *("--token-file", str(directory / "token"), "--directory", str(self._status_file.parent)),
        )
        environment = {**java_environment(), "SCALABLE_SPARK_STORAGE": str(directory)}
        self._job = processes.run(ProcessSpec(name="spark", argv=argv, environment=environment))

        load_topics = _insert_topics(max_segments // SEGMENTS_PER_TOPIC)
        self._variants = [list(_samples(load_topics, seed)) for seed in range(VARIANTS)]
        self._sequences = [0] * NODES

        self._driver_bytes = 0
        # Sample time starts in the past, so that the warm-up can run faster than real time.
        self._at_ms = start_ms or (int(time.time()) // 60 - 10) * 60_000

    def warm_up(self, segments: int, *, intervals: int) -> float:
        """Publish intervals as fast as the job reports them. Return the driver's peak memory in MB."""
        self._driver_bytes = 0
        for _ in range(intervals):
            self._publish(segments)
        self._wait(lambda: self._rollups_ms() >= self._at_ms)
        return self._driver_bytes / 1e6

    def sustained_segments(self, segments: int, *, intervals: int) -> float:
        """Publish an interval every ten seconds, but not before the job has reported the previous one.

        The last rollups may take another minute. Any further delay counts against the job. Return
        `segments`, scaled down by the factor by which the job was slower than real time.
        """
        started = time.monotonic()
        for number in range(intervals):
            time.sleep(max(0.0, started + number * INTERVAL_MS / 1000 - time.monotonic()))
            self._publish(segments)
        loads_seconds = time.monotonic() - started

        self._wait(lambda: self._rollups_ms() >= self._at_ms)
        rollups_seconds = time.monotonic() - started - ROLLUP_GRACE_SECONDS

        speed = min(1.0, intervals * INTERVAL_MS / 1000 / max(loads_seconds, rollups_seconds))
        return segments * speed

    def measure_restart(self, segments: int, *, missed_intervals: int) -> float:
        """Stop the job, publish intervals, and start it. Return the CPU seconds until it reports them."""
        self._wait(self._has_committed_rates)  # Otherwise the job would repeat its last micro-batch.
        self._job.stop()
        for _ in range(missed_intervals):
            self._append(segments, codec=Codec.ZSTD)

        meter = CpuMeter(self._node.process.pid)
        self._job.start()
        meter.include(self._job.pid)
        meter.wait(lambda: _watermark_ms(self._status_file) >= self._at_ms, timeout_seconds=TIMEOUT_SECONDS)
        return meter.seconds

    def _has_committed_rates(self) -> bool:
        batch_id = json.loads(self._status_file.read_text())["batchId"]
        return any(self._checkpoint.glob(f"*/rates/commits/{batch_id}"))

    def verify(self, segments: int, *, with_rollups: bool = True) -> None:
        """Raise RuntimeError unless PostgreSQL has a load, and a rollup if asked, for this many segments."""
        tables = ["scalable_segmentload", "scalable_loadrollup"] if with_rollups else ["scalable_segmentload"]
        for table in tables:
            covered_segments = _scalar(f"SELECT count(DISTINCT (topic_id, segment_id)) FROM {table}")
            if covered_segments != segments:
                raise RuntimeError(f"{table} covers {covered_segments} of {segments} segments.")

    def _publish(self, segments: int) -> None:
        """Publish one interval and wait until its loads are stored."""
        started = time.monotonic()
        self._append(segments, codec=Codec.NONE)
        self._wait(lambda: _watermark_ms(self._status_file) >= self._at_ms)

        loads_seconds = time.monotonic() - started
        rollups_ms = self._rollups_ms()
        progress = f"{(self._at_ms - rollups_ms) // 1000} s behind" if rollups_ms else "starting"
        self._report(f"  {segments:,} segments: loads after {loads_seconds:.1f} s, rollups {progress}")

    def _append(self, segments: int, *, codec: Codec) -> None:
        """Store the next interval. Nodes compress, which would take CPU time from a running job."""
        self._at_ms += INTERVAL_MS
        samples = self._variants[self._at_ms // INTERVAL_MS % VARIANTS]
        with transaction.atomic():
            for node in range(NODES):
                for batch in self._batches(node, samples[node:segments:NODES], codec):
                    append_batch(SegmentKey(self._topic.incarnation, node), batch)

    def _batches(self, node: int, samples: Sequence[msgspec.Raw], codec: Codec) -> Iterator[bytes]:
        at_ms = self._at_ms + 5  # Real nodes sample slightly late, so their samples cross minute boundaries.
        for start in range(0, len(samples), MAX_SAMPLES):
            self._sequences[node] += 1
            message = {
                "node": f"node-{node}",
                "sequence": self._sequences[node],
                "atMs": at_ms,
                "everyMs": INTERVAL_MS,
                "complete": start + MAX_SAMPLES >= len(samples),
                "samples": samples[start : start + MAX_SAMPLES],
            }
            yield encode_batch(
                [Record(None, msgspec.json.encode(message))], published_at_ms=at_ms, codec=codec
            )

    def _rollups_ms(self) -> int:
        return _scalar("SELECT max(watermark_ms) FROM scalable_loadprogress WHERE query = 'minutes'")

    def _wait(self, condition: Callable[[], bool]) -> None:
        def sample_and_check() -> bool:
            self._driver_bytes = max(self._driver_bytes, psutil.Process(self._job.pid).memory_info().rss)
            return condition()

        _wait(self._job, sample_and_check)


def _wait(process: ManagedProcess, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while process.returncode is None and time.monotonic() < deadline:
        if condition():
            return
        time.sleep(POLL_SECONDS)
    raise RuntimeError(f"The process exited or made no progress:\n{process.log.tail()}")


def _watermark_ms(status_file: Path) -> int:
    if not status_file.exists():
        return 0
    return int(json.loads(status_file.read_text())["watermarkMs"] or 0)


def _scalar(query: str) -> int:
    with connection.cursor() as cursor:
        cursor.execute(query)
        return int(cursor.fetchone()[0] or 0)


def _insert_topics(count: int) -> list[tuple[int, str]]:
    """Insert topics without logs, and return their incarnations and names. Triggers are off for speed."""
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("SET LOCAL session_replication_role = replica")
        cursor.execute(_TOPICS, [count])
        created: list[tuple[int, str]] = cursor.fetchall()
        cursor.execute(_SEGMENTS, [[incarnation for incarnation, _ in created]])
        cursor.execute("ANALYZE scalable_topic, scalable_segment")
    return created


def _samples(created: Sequence[tuple[int, str]], seed: int) -> Iterator[msgspec.Raw]:
    """Yield one sample per segment: Poisson traffic of 320 messages per second, with eight hot keys."""
    random = np.random.default_rng(seed)
    for incarnation, name in created:
        messages_by_part = random.poisson(100, (SEGMENTS_PER_TOPIC, 32)).tolist()
        for segment_id, parts in enumerate(messages_by_part):
            messages = sum(parts)
            hot_key_counts = {f"key-{segment_id}-{rank + seed}": parts[rank] // 10 for rank in range(8)}

            sample = {
                "topic": f"topic://public/default/{name}",
                "incarnation": incarnation,
                "segmentId": segment_id,
                "activeSegments": SEGMENTS_PER_TOPIC,
                "createdAtMs": 1,
                "hashStart": segment_id * _WIDTH,
                "hashEnd": (segment_id + 1) * _WIDTH - 1,
                "intervalMs": INTERVAL_MS,
                "everyMs": INTERVAL_MS,
                "windowMs": WINDOW_MS,
                "msgIn": messages,
                "bytesIn": messages * 100,
                "msgOut": messages,
                "bytesOut": messages * 100,
                "parts": parts,
                "hotKeys": {"seen": 200, "error": 2, "counts": hot_key_counts},
            }
            yield msgspec.Raw(msgspec.json.encode(sample))
