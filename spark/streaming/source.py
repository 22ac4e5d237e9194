"""The queries' source. It starts no micro-batch for heartbeats that could only move the watermark.

A micro-batch costs about a second of CPU, however little it reads. While the cluster is idle, the source
therefore reads the heartbeats itself and posts the watermark. Spark still gets every message, in order,
with the next micro-batch. See docs/design/load-pipeline.md.
"""

# ruff: noqa: N802 - PySpark names the methods

import time
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
from pyspark.sql.datasource import CaseInsensitiveDict
from pyspark.sql.streaming.datasource import ReadLimit
from pyspark.sql.types import StructType

from scalable.client.reading.slices import read_slice, slices_between
from scalable.domain.errors import BatchInvalid
from scalable.domain.subscriptions.checkpoint import Checkpoint
from scalable.spark.options import SourceOptions, parse_offset, source_options
from scalable.spark.rows import to_rows
from scalable.spark.source import ScalableTopicSource, TopicStreamReader
from scalable.wire.load import SampleMessage
from spark.streaming.completeness import Completeness, Header
from spark.streaming.server import Server

FORMAT = "scalable-load-samples"
MAX_DEFERRED_SECONDS = 600.0
"""A micro-batch runs at least this often, so that retention can delete the heartbeats."""
IDLE_POLL_SECONDS = 2.0
READ_BYTES = 4_096


class _Status(msgspec.Struct, rename="camel"):
    at_ms: int
    settled: Completeness | None = None


class SampleSource(ScalableTopicSource):
    """Takes the topic source's options, `query`, `reporter`, `leaseToken` and, for rates, `statusFile`."""

    @classmethod
    def name(cls) -> str:
        return FORMAT

    def streamReader(self, schema: StructType) -> "SampleReader":
        options = CaseInsensitiveDict(self.options)
        query, reporter = options.pop("query"), options.pop("reporter")
        lease_token, status_file = int(options.pop("leaseToken")), options.pop("statusFile", None)
        return SampleReader(
            source_options(options),
            query=query,
            reporter=reporter,
            lease_token=lease_token,
            status_file=Path(status_file) if status_file else None,
        )


class SampleReader(TopicStreamReader):
    """Defers heartbeats. With a `status_file`, it does so only while that shows the rates to be settled."""

    def __init__(
        self,
        options: SourceOptions,
        *,
        query: str,
        reporter: str,
        lease_token: int | None,
        status_file: Path | None,
    ) -> None:
        # The topic's quota drops samples. The queries count them as missing and go on.
        super().__init__(replace(options, fail_on_data_loss=False))
        self._server = Server(options.url, options.token, reporter, lease_token)
        self._query = query
        self._status_file = status_file
        self._planned_at_ms = 0
        self._completeness: Completeness | None = None
        """The watermark's state after the deferred heartbeats, or None if there are none."""
        self._read_up_to: Mapping[int, int] = {}
        self._poll_at = 0.0

    def latestOffset(self, start: dict[str, Any], limit: ReadLimit) -> dict[str, Any]:
        if self._completeness is not None and time.monotonic() < self._poll_at:
            return start
        self._poll_at = time.monotonic() + IDLE_POLL_SECONDS
        end = super().latestOffset(start, limit)
        if end == start:
            return end
        if self._defer(parse_offset(start), parse_offset(end)):
            return start
        self._planned_at_ms, self._completeness, self._read_up_to = time.time_ns() // 1_000_000, None, {}
        return end

    def _defer(self, start: Checkpoint, end: Checkpoint) -> bool:
        """Post the watermark and return True, if the messages between the checkpoints can wait."""
        is_recent = 0 <= time.time() - self._planned_at_ms / 1000 < MAX_DEFERRED_SECONDS
        # Spark must catch up in one micro-batch, because the server ignores loads behind its watermark.
        count = sum(end.positions.values()) - sum(start.positions.values())
        limit = self._options.max_messages
        is_small = count > 0 and (limit is None or count < limit // 2)
        # After a database restore, the offsets that were read may hold other messages.
        is_same_log = start.timeline == end.timeline and start.positions.keys() <= end.positions.keys()
        if not (is_recent and is_small and is_same_log):
            return False
        if end.positions == self._read_up_to:
            return True
        completeness = self._completeness or self._read_settled()
        if completeness is None or not self._apply_heartbeats(completeness, start, end):
            return False
        self._completeness, self._read_up_to = completeness, end.positions
        self._server.post_watermark(self._query, completeness.watermark_ms)
        return True

    def _read_settled(self) -> Completeness | None:
        """Return the state that the last micro-batch left, unless the next heartbeat could change a load."""
        if self._status_file is None:
            return Completeness()
        try:
            status = msgspec.json.decode(self._status_file.read_bytes(), type=_Status)
        except (OSError, msgspec.DecodeError):
            return None
        return status.settled if status.at_ms >= self._planned_at_ms else None

    def _apply_heartbeats(self, completeness: Completeness, start: Checkpoint, end: Checkpoint) -> bool:
        """Return False at the first sample or fault. Spark then reads it, and handles any error."""
        now_ms, faults = time.time_ns() // 1_000_000, Counter[str]()
        try:
            for value in self._read_values(self._read_up_to or start.positions, end):
                message = msgspec.json.decode(value, type=SampleMessage)
                header = Header(
                    message.node, message.sequence, message.at_ms, message.every_ms, message.complete
                )
                completeness.accept(header, faults, now_ms=now_ms)
                if message.samples or not message.complete or faults.total():
                    return False
        except (msgspec.DecodeError, UnicodeDecodeError, BatchInvalid):
            return False
        completeness.advance(now_ms=now_ms)
        return True

    def _read_values(self, positions: Mapping[int, int], end: Checkpoint) -> Iterator[bytes]:
        options = replace(self._options, max_bytes=READ_BYTES)
        for part in slices_between(options.first_topic, replace(end, positions=positions), end):
            for batch in to_rows(part, read_slice(options, part)):
                yield from batch["value"].to_pylist()
