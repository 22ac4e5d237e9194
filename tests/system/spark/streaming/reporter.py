"""Test harness for the streaming load report."""

import json
import os
import signal
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import httpx
import numpy as np
import pyarrow.dataset as ds
from pyspark.sql import SparkSession
from pyspark.sql.streaming.query import StreamingQuery

from launch.processes.process import ManagedProcess, ProcessSpec
from scalable.domain.access import SYSTEM_TENANT
from scalable.domain.load.rates import METRICS, SegmentRates
from scalable.domain.names import TopicName
from scalable.services.topics import lifecycle as topics
from scalable.services.topics.lifecycle import TopicRecord
from scalable.storage.base import SegmentKey
from scalable.storage.registry import get_storage
from scalable.wire.records.batch import Record, encode_batch
from spark.streaming.load_report import ReportOptions, start_query
from tests.support.processes import LiveNode, ProcessFactory
from tests.system.spark.streaming.oracle import MINUTE_MS, Message, Oracle, encoded
from tests.system.spark.waiting import WAIT_SECONDS, wait_for


def append_values(topic: TopicRecord, segment_id: int, values: Sequence[bytes]) -> None:
    """Append the values to a segment as one batch."""
    batch = encode_batch([Record(None, value) for value in values], published_at_ms=1_000)
    get_storage().append(SegmentKey(topic.incarnation, segment_id), [batch], producer=None)


class Reporter:
    """Runs the load report on a private samples topic, isolated from the node's real samples."""

    def __init__(
        self, node: LiveNode, processes: ProcessFactory, java: Mapping[str, str], directory: Path
    ) -> None:
        self.node = node
        self.directory = directory / "load-report"
        self._processes = processes
        self._java = java
        # The system role can only read topics of the system tenant.
        name = TopicName(SYSTEM_TENANT, "load", "samples-of-a-test")
        self._samples: TopicRecord = topics.create_topic(name=name, actor="test")
        self._token_file = directory / "system-token"
        self._token_file.write_text(node.system_token)

    def publish(self, messages: Sequence[Message], *, batch: int = 7) -> None:
        """Publish sample messages, `batch` per record batch."""
        for start in range(0, len(messages), batch):
            append_values(self._samples, 0, encoded(messages[start : start + batch]))

    def publish_raw(self, values: Sequence[bytes]) -> None:
        """Publish arbitrary bytes to the samples topic."""
        append_values(self._samples, 0, values)

    def start(self, *, master: str = "local[2]", **options: object) -> ManagedProcess:
        """Start the job in a subprocess. Keyword arguments become command-line options."""
        arguments = [f"--{name.replace('_', '-')}={value}" for name, value in options.items()]
        return self._processes.run(
            ProcessSpec(
                name="spark",
                argv=(
                    *(sys.executable, "-m", "spark.streaming.load_report", "--url", self.node.url),
                    *("--token-file", str(self._token_file), "--directory", str(self.directory)),
                    *("--topic", str(self._samples.name), "--trigger-ms", "100", *arguments),
                ),
                environment={**self._java, "SPARK_MASTER": master},
                excluded_env=("DATABASE_URL", "REDIS_URL", "SCALABLE_SECRET_KEY", "SCALABLE_TOKEN_SECRET"),
                stop_timeout_seconds=30,
            )
        )

    def start_in(self, session: SparkSession) -> StreamingQuery:
        """Start the streaming query in an existing session."""
        return start_query(session, self.options())

    def options(self) -> ReportOptions:
        self.directory.mkdir(exist_ok=True)
        return ReportOptions(
            url=self.node.url,
            token_file=self._token_file,
            directory=self.directory,
            checkpoint=str(self.directory / "checkpoint"),
            master="",
            topic=str(self._samples.name),
            trigger_ms=100,
            history=str(self.directory / "history"),
            configuration={},
        )

    def status(self) -> dict[str, Any]:
        """Read the job's status file."""
        path = self.directory / "status.json"
        return json.loads(path.read_text()) if path.exists() else {"batchId": -1, "watermarkMs": None}

    def wait_for_watermark(self, watermark_ms: int) -> None:
        wait_for(lambda: self.status()["watermarkMs"] == watermark_ms, f"the watermark {watermark_ms}")

    def rates(self, topic: TopicRecord) -> dict[int, SegmentRates]:
        """Fetch the reported rates from the node."""
        segments = self._get(topic, "loads")["segments"]
        return {
            int(segment_id): SegmentRates(*(load[metric] for metric in METRICS))
            for segment_id, load in segments.items()
        }

    def check_rollups(self, topic: TopicRecord, messages: Sequence[Message], watermark_ms: int) -> None:
        """Compare every rollup with the oracle to detect lost or double-counted messages."""
        start_ms = min(message["atMs"] for message in messages) // MINUTE_MS * MINUTE_MS - MINUTE_MS
        found = {
            (tile["segmentId"], tile["minuteMs"]): tile
            for tile in self._get(topic, f"loadHistory?fromMs={start_ms}&toMs={watermark_ms}")["rollups"]
        }
        ended = 0
        for segment_id in range(len(topic.layout.segments)):
            oracle = Oracle(messages, (topic.incarnation, segment_id))
            for minute_ms in range(start_ms, watermark_ms - MINUTE_MS + 1, MINUTE_MS):
                expected = oracle.tile(minute_ms, watermark_ms)
                tile = found.get((segment_id, minute_ms))
                assert (tile is None) == (expected is None)
                if tile is not None and expected is not None:
                    ended += 1
                    np.testing.assert_allclose(tile["mean"], expected[0])
                    np.testing.assert_allclose(tile["max"], expected[1])
        assert ended

    def history(self) -> list[dict[str, Any]]:
        rows: list[dict[str, Any]] = ds.dataset(self.directory / "history").to_table().to_pylist()
        return rows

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


def kill(process: ManagedProcess) -> None:
    """Kill the driver to simulate a crash. The JVM then exits on its own."""
    os.kill(process.pid, signal.SIGKILL)
    assert process.wait(WAIT_SECONDS) is not None
