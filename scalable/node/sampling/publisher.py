"""Publish load samples with sequence numbers, so that readers can detect gaps and duplicates."""

import asyncio
import logging
from collections import deque
from collections.abc import Mapping, Sequence

import msgspec

from scalable.node.executor import Call
from scalable.services.messaging import load_samples
from scalable.wire.records.batch import Codec, Record, encode_batch

logger = logging.getLogger(__name__)

MAX_SAMPLES = 800
"""Samples per message. This many fit in a batch even with the longest topic names and keys."""
MAX_BACKLOG = 1_000


class KeyCounts(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """The most frequent sampled keys. See `scalable.domain.load.hot_keys`."""

    seen: int
    error: int
    counts: Mapping[str, int]


class Sample(msgspec.Struct, frozen=True, kw_only=True, rename="camel", omit_defaults=True):
    """A segment's traffic during the `interval_ms` before the message's timestamp.

    `every_ms` is the topic's sampling interval. `parts` counts the incoming messages for each 1/32 of the
    segment's hash range. The range is inclusive, and absent if the segment has been pruned.
    """

    topic: str
    incarnation: int
    segment_id: int
    interval_ms: int
    every_ms: int
    window_ms: int
    msg_in: int
    bytes_in: int
    msg_out: int
    bytes_out: int
    parts: Sequence[int]
    hash_start: int | None = None
    hash_end: int | None = None
    created_at_ms: int | None = None
    active_segments: int | None = None
    hot_keys: KeyCounts | None = None


class SampleMessage(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """A node's samples for the interval ending at `at_ms`.

    If they span several messages, only the last is `complete`. A healthy node publishes again within
    `every_ms`.
    """

    node: str
    sequence: int
    at_ms: int
    every_ms: int
    complete: bool
    samples: Sequence[Sample]


class SamplePublisher:
    """Numbers a node's sample messages from 0 and buffers them until they are stored."""

    def __init__(self, *, node_id: str) -> None:
        self.node_id = node_id
        self._sequence = 0
        self._backlog: deque[tuple[int, bytes]] = deque()
        self._publishing = asyncio.Lock()
        self._failing = False

    def add(self, samples: Sequence[Sample], *, at_ms: int, every_ms: int) -> None:
        """Queue the samples of an interval. An empty interval also produces a message."""
        for start in range(0, max(1, len(samples)), MAX_SAMPLES):
            message = SampleMessage(
                node=self.node_id,
                sequence=self._sequence,
                at_ms=at_ms,
                every_ms=every_ms,
                complete=start + MAX_SAMPLES >= len(samples),
                samples=samples[start : start + MAX_SAMPLES],
            )
            self._backlog.append((self._sequence, _encode(message)))
            self._sequence += 1
        while len(self._backlog) > MAX_BACKLOG:
            # Readers detect the gap in the sequence.
            logger.error(
                "Dropping load sample message %d because the backlog is full", self._backlog.popleft()[0]
            )

    async def publish(self, call: Call) -> None:
        """Store the queued messages in order. After a failure, the rest wait for the next call."""
        async with self._publishing:
            while self._backlog:
                if not await self._store(call, self._backlog[0][1]):
                    return
                self._backlog.popleft()

    async def _store(self, call: Call, batch: bytes) -> bool:
        try:
            await call(load_samples.publish_samples, node_id=self.node_id, batch=batch)
        except Exception:
            if not self._failing:
                logger.warning("Could not store load samples. Retrying with the next interval", exc_info=True)
            self._failing = True
            return False
        self._failing = False
        return True


def _encode(message: SampleMessage) -> bytes:
    record = Record(message.node, msgspec.json.encode(message), message.sequence, message.at_ms)
    return encode_batch([record], published_at_ms=message.at_ms, codec=Codec.ZSTD)
