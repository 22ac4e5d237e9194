"""Sample the keys of stored batches to find hot keys, within a CPU budget.

Batches are selected by time alone, so the sample is not biased by their contents.
"""

import time
from collections.abc import Callable, Iterator

from scalable.domain.errors import BatchInvalid
from scalable.domain.load.hot_keys import abbreviate_key
from scalable.wire.records.batch import decode_keys
from scalable.wire.records.header import BatchHeader, Mode

RECORDS_PER_SECOND = 10_000
"""Decoding a key takes 0.2 to 0.3 microseconds, so this uses under 1% of a core."""
MAX_RECORDS = 4_000
"""The most records sampled from one batch, and the capacity of the token bucket."""
MAX_BYTES = 1024 * 1024
BATCH_COST_RECORDS = 20
"""The fixed cost of sampling a batch, in records."""


class HotKeySampler:
    """Decodes batch keys at a rate limited by a token bucket."""

    def __init__(self, *, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._refilled_at = clock()
        self._budget = float(MAX_RECORDS)
        self._rotation = 0

    def keys(self, batch: bytes, header: BatchHeader) -> list[str]:
        """Return the sampled keys of a batch, or an empty list if it is skipped."""
        if header.mode is not Mode.KEYED or header.uncompressed_bytes > MAX_BYTES or not self._has_budget():
            return []
        keys: list[str] = []
        try:
            for index in self._blocks(header):
                keys += map(abbreviate_key, decode_keys(header, index, batch))
        except BatchInvalid:  # Consumers report the error. The attempt still uses up budget.
            keys.clear()
            self._budget -= min(header.count, MAX_RECORDS)
        self._budget -= len(keys) + BATCH_COST_RECORDS
        return keys

    def _has_budget(self) -> bool:
        now = self._clock()
        self._budget = min(MAX_RECORDS, self._budget + (now - self._refilled_at) * RECORDS_PER_SECOND)
        self._refilled_at = now
        return self._budget > 0

    def _blocks(self, header: BatchHeader) -> Iterator[int]:
        """Yield the sub-blocks to decode: all of a small batch, or one in rotation of a large batch."""
        if header.count <= MAX_RECORDS:
            yield from range(len(header.buckets))
            return
        self._rotation += 1
        index = self._rotation % len(header.buckets)
        if header.buckets[index].count <= MAX_RECORDS:
            yield index
