"""Remember the batches that a queue has delivered in parts, so that the next part needs no payload."""

from collections.abc import Container
from weakref import ref

from scalable.wire.records.slices import DecodedBatch

MAX_BATCHES = 128
"""Every claim names them to the database."""


class RecentBatches:
    """The node's cache of decoded batches owns them and bounds their memory, so the references are weak.

    Only a dispatcher's running claim uses it. It ends with the dispatcher, and thus with the database's
    timeline, after which an offset can belong to another batch.
    """

    def __init__(self) -> None:
        self._oldest_first: dict[tuple[int, int], ref[DecodedBatch]] = {}

    def add(self, segment_id: int, base_offset: int, batch: DecodedBatch) -> None:
        self.discard(segment_id, base_offset)
        self._oldest_first[segment_id, base_offset] = ref(batch)
        if len(self._oldest_first) > MAX_BATCHES:
            self.discard(*next(iter(self._oldest_first)))

    def discard(self, segment_id: int, base_offset: int) -> None:
        self._oldest_first.pop((segment_id, base_offset), None)

    def find(self, segment_ids: Container[int]) -> dict[tuple[int, int], DecodedBatch]:
        """Return the batches that are still cached, by segment id and base offset."""
        return {
            key: batch
            for key, reference in self._oldest_first.items()
            if key[0] in segment_ids and (batch := reference()) is not None
        }
