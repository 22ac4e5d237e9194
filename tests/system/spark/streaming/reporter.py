"""Test harness for the streaming load report."""

import json
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import httpx
import psutil
import pyarrow.dataset as ds
from pyspark.sql import SparkSession

from launch.processes.process import ManagedProcess, ProcessSpec
from scalable.domain.access import SYSTEM_TENANT
from scalable.domain.load import METRICS, SegmentRates
from scalable.domain.names import TopicName
from scalable.locations import STORAGE_SETTING
from scalable.models import LoadProgress
from scalable.services.topics import lifecycle as topics
from scalable.services.topics.lifecycle import TopicRecord
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from scalable.wire.records.batch import Record, encode_batch
from spark.streaming.lease import ReporterLease
from spark.streaming.load_report import Pipeline
from spark.streaming.options import ReportOptions, parse_options
from spark.streaming.server import Server
from tests.support.processes import LiveNode, ProcessFactory
from tests.support.storage import append_batches
from tests.system.spark.streaming.oracle import Message, encoded
from tests.system.spark.waiting import wait_until

SAMPLES_SEGMENTS = 2


def append_values(topic: TopicRecord, segment_id: int, values: Sequence[bytes]) -> None:
    """Append the values to a segment as one batch."""
    batch = encode_batch([Record(None, value) for value in values], published_at_ms=1_000)
    append_batches(get_storage(), SegmentKey(topic.incarnation, segment_id), [batch], producer=None)


def take_lease(node: LiveNode) -> ReporterLease:
    lease = ReporterLease(Server(node.url, node.system_token, "spark"))
    lease.acquire(threading.Event())
    return lease


class Reporter:
    """Runs the load report on a private samples topic, isolated from the node's real samples."""

    def __init__(
        self, node: LiveNode, processes: ProcessFactory, java: Mapping[str, str], directory: Path
    ) -> None:
        self.node = node
        self.directory = directory / "load-report"
        self._processes = processes
        self._environment = {**java, "SPARK_MASTER": "local[2]", STORAGE_SETTING: str(directory)}
        self._published = 0
        # The system role can only read topics of the system tenant.
        name = TopicName(SYSTEM_TENANT, "load", "samples-of-a-test")
        self.samples: TopicRecord = topics.create_topic(
            name=name, initial_segments=SAMPLES_SEGMENTS, actor="test"
        )
        self._token_file = directory / "system-token"
        self._token_file.write_text(node.system_token)

    def publish(self, messages: Sequence[Message]) -> None:
        """Publish sample messages in order. Each node uses one segment."""
        for message in messages:
            self.publish_raw(encoded([message]), sum(message["node"].encode()) % SAMPLES_SEGMENTS)

    def publish_raw(self, values: Sequence[bytes], segment_id: int = 0) -> None:
        """Publish arbitrary bytes to the samples topic."""
        append_values(self.samples, segment_id, values)
        self._published += len(values)

    def start(self, *arguments: str, **environment: str) -> ManagedProcess:
        """Start the job in a subprocess, with additional options and environment variables."""
        return self._processes.run(
            ProcessSpec(
                name="spark",
                argv=(sys.executable, "-m", "spark.streaming.load_report", *self._arguments(), *arguments),
                environment={**self._environment, **environment},
                excluded_env=("DATABASE_URL", "REDIS_URL", "SCALABLE_SECRET_KEY", "SCALABLE_TOKEN_SECRET"),
                stop_timeout_seconds=30,
            )
        )

    def _arguments(self) -> list[str]:
        return [
            *("--url", self.node.url, "--token-file", str(self._token_file)),
            *("--directory", str(self.directory), "--topic", str(self.samples.name)),
            *("--trigger-ms", "200", "--rollup-trigger-ms", "200", "--change-threshold", "0"),
        ]

    @contextmanager
    def configured(
        self, session: SparkSession, *arguments: str
    ) -> Iterator[tuple[ReportOptions, ReporterLease]]:
        """Apply the job's settings to a shared session. Afterwards, stop its queries and restore it."""
        self.directory.mkdir(exist_ok=True)
        options = parse_options([*self._arguments(), *arguments], self._environment)
        lease = take_lease(self.node)
        before = {name: session.conf.get(name, None) for name in options.query_settings}
        for name, value in options.query_settings.items():
            session.conf.set(name, value)
        try:
            yield options, lease
        finally:
            for query in session.streams.active:
                query.stop()
            lease.release()
            for name, previous in before.items():
                session.conf.unset(name)
                if previous is not None:
                    session.conf.set(name, previous)

    def state_versions(self, suffix: str) -> list[list[int]]:
        """Return, for each state store, the versions that have a `.changelog` or a `.zip` snapshot."""
        stores = self.directory.glob("checkpoint/generation-*/*/state/[0-9]/[0-9]")
        return [sorted(int(path.stem) for path in store.glob(f"[0-9]*{suffix}")) for store in stores]

    def faults(self) -> dict[str, Any]:
        """Return the totals that the server has recorded."""
        rows = LoadProgress.objects.filter(query="rates").values("malformed", "late", "future", "missing")
        return dict(rows.first() or {})

    def read_messages(self, log: str) -> list[int]:
        """Return each query's message count up to the last batch in its `offsets` or `commits` log."""
        counts = []
        with suppress(FileNotFoundError):  # A starting job deletes the previous generation.
            manifests = sorted(self.directory.glob("checkpoint/generation-*/manifest.json"))
            for query in manifests[-1].parent.glob("*/") if manifests else ():
                if batches := [int(path.name) for path in query.glob(f"{log}/*") if path.name.isdecimal()]:
                    offset = json.loads((query / "offsets" / str(max(batches))).read_text().splitlines()[-1])
                    counts.append(sum(offset["positions"].values()))
        return counts

    def read_query_id(self) -> str:
        """Return the id that changes when the job discards its checkpoint."""
        return LoadProgress.objects.get(query="rates").query_id

    def wait_until_committed(self, job: ManagedProcess | Pipeline) -> None:
        """Wait until the job's queries have committed all published messages."""
        queries = len(job.queries) if isinstance(job, Pipeline) else 2

        def is_committed() -> bool:
            if isinstance(job, ManagedProcess):
                assert job.returncode is None, job.log.tail()
            else:
                assert job.supervise() is None
            return self.read_messages("commits") == [self._published] * queries

        wait_until(is_committed, f"the queries to commit {self._published} messages")

    def status(self) -> dict[str, Any]:
        """Read the job's status file."""
        path = self.directory / "status.json"
        return json.loads(path.read_text()) if path.exists() else {"batchId": -1, "watermarkMs": None}

    def wait_for_watermark(self, watermark_ms: int) -> None:
        wait_until(lambda: self.status()["watermarkMs"] == watermark_ms, f"the watermark {watermark_ms}")

    def rates(self, topic: TopicRecord) -> dict[int, SegmentRates]:
        """Fetch the reported rates from the node."""
        segments = self._get(topic, "loads")["segments"]
        return {
            int(segment_id): SegmentRates(*(load[metric] for metric in METRICS))
            for segment_id, load in segments.items()
        }

    def rollups(self, topic: TopicRecord) -> dict[tuple[int, int], dict[str, Any]]:
        """Fetch the rollups from the node, by segment and minute."""
        return {
            (row["segmentId"], row["minuteMs"]): row for row in self._get(topic, "loadHistory")["rollups"]
        }

    def history(self, topic: TopicRecord) -> dict[tuple[int, int], dict[str, Any]]:
        """Return the most complete history row of each segment and minute."""
        rows = (
            ds.dataset(self.directory / "history")
            .to_table(filter=ds.field("incarnation") == topic.incarnation)
            .to_pylist()
        )
        rows.sort(key=lambda row: (row["observed_ms"], row["msg_rate_in"]))
        return {(row["segment_id"], row["minute_ms"]): row for row in rows}

    def watermark_ms(self, topic: TopicRecord) -> int | None:
        """Fetch the pipeline's watermark from the node."""
        known: int | None = self._get(topic, "loads")["watermarkMs"]
        return known

    def _get(self, topic: TopicRecord, resource: str) -> Any:
        path = f"{topic.name.tenant}/{topic.name.namespace}/{topic.name.name}/{resource}"
        response = httpx.get(
            f"{self.node.url}/admin/v2/scalable/{path}", headers=self.node.headers, timeout=25
        )
        return response.raise_for_status().json()


def kill_jvm(driver: ManagedProcess) -> None:
    """Kill only the driver's JVM, as the kernel does when memory runs out."""
    (jvm,) = (child for child in psutil.Process(driver.pid).children() if child.name() == "java")
    jvm.kill()
