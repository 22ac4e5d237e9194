"""Publish load samples with sequence numbers, so that readers can detect gaps and duplicates."""

import asyncio
import logging
from collections import deque
from collections.abc import Sequence

from scalable.node.executor import Call
from scalable.services.messaging import load_samples
from scalable.wire.samples import MAX_SAMPLES, Sample, SampleMessage, encode_message

logger = logging.getLogger(__name__)

MAX_BACKLOG = 1_000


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
            self._backlog.append((self._sequence, encode_message(message)))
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
