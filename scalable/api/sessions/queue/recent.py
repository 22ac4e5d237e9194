"""Remember the batches that a queue has delivered in parts, so that the next part needs no payload.

Slow workers may claim a batch of 1,000 jobs a few at a time. Each claim names the batches that the node has
decoded already, and the database then returns only the claimed offsets of those.
"""

from collections.abc import Container
from weakref import ref

from scalable.wire.records.slices import DecodedBatch

MAX_BATCHES = 128
"""Every claim names them to the database."""


class RecentBatches:
    """The batches that one dispatcher has recently delivered in part, by segment id and base offset.

    The references are weak, because the node's cache of decoded batches owns them and bounds their memory.
    Only the dispatcher's running claim uses this object.

    After a failover or restore of the database, an offset can belong to another batch. This object cannot
    outlive that, because the node then ends all sessions, and with them the dispatcher.
    """

    def __init__(self) -> None:
        self._oldest_first: dict[tuple[int, int], ref[DecodedBatch]] = {}

    def add(self, segment_id: int, base_offset: int, batch: DecodedBatch) -> None:
        self.discard(segment_id, base_offset)
        self._oldest_first[segment_id, base_offset] = ref(batch)

        if len(self._oldest_first) > MAX_BATCHES:
            oldest_key = next(iter(self._oldest_first))
            del self._oldest_first[oldest_key]

    def discard(self, segment_id: int, base_offset: int) -> None:
        self._oldest_first.pop((segment_id, base_offset), None)

    def find(self, segment_ids: Container[int]) -> dict[tuple[int, int], DecodedBatch]:
        """Return these segments' batches that are still cached, by segment id and base offset."""
        batches = {}
        for (segment_id, base_offset), reference in self._oldest_first.items():
            batch = reference() if segment_id in segment_ids else None
            if batch is not None:
                batches[segment_id, base_offset] = batch
        return batches
