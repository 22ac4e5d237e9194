"""Select the records of a batch that a queue consumer or the reader of a key range needs.

A batch is stored as its producer sent it, but these consumers may get only some of its records. Each gets a
new batch with just those. Many consumers want parts of the same batch, so the decoded batches are cached.

A record's *position* is its index in the stored batch. Its offset is the batch's base offset plus that.

Each record has a 16-bit *bucket hash*, which follows from its key. A *key range* is an interval of those
hashes (`Hashes`), which one consumer reads. A record that is itself an encrypted batch is *hidden*: the node
cannot see the keys of the messages inside it, so only a reader of the whole segment can get it.
"""

import threading
from collections import OrderedDict
from collections.abc import Callable, Sequence
from typing import NamedTuple, TypeVar, cast

from scalable.domain.errors import BatchInvalid
from scalable.domain.ranges import Ranges, clip_ranges
from scalable.domain.subscriptions.key_ranges import ALL_HASHES, Hashes
from scalable.node.decoding import LOOP_BYTES
from scalable.services.decoding import is_encrypted_batch
from scalable.storage.types import ClaimedBatch, StoredBatch
from scalable.wire.records import reserved
from scalable.wire.records.batch import decode_batch
from scalable.wire.records.header import peek_uncompressed_bytes
from scalable.wire.records.slices import DecodedBatch, HashIndex, hash_single_record

B = TypeVar("B", StoredBatch, ClaimedBatch)
D = TypeVar("D", bound=DecodedBatch)

CACHE_BYTES = 64 * 1024 * 1024
RECORD_OVERHEAD_BYTES = 300
INDEX_OVERHEAD_BYTES = 1_200


class KeysHidden(Exception):
    """A record is an encrypted batch, so it can have messages of any key range."""


class Selection(NamedTuple):
    """The selected records among the first `scanned` of a batch. The reader continues after those.

    If some were selected, `payload` is a new batch with the records at `positions`. If all or none were,
    `positions` is empty, and `payload` is the stored batch or empty.
    """

    payload: bytes
    positions: tuple[int, ...]
    scanned: int


def estimate_decoded_bytes(batch: StoredBatch | ClaimedBatch) -> int:
    return peek_uncompressed_bytes(batch.payload) + batch.count * RECORD_OVERHEAD_BYTES


def is_oversized(batch: StoredBatch) -> bool:
    """Whether a batch is too large to decode on the event loop."""
    return estimate_decoded_bytes(batch) > LOOP_BYTES


def hash_records(batch: StoredBatch) -> Sequence[int] | None:
    """Return the bucket hashes of a batch's records, or None if a record is hidden. Raises BatchInvalid."""
    # A single record is delivered whole or not at all, so it is not worth an entry in the cache. Only if it
    # may be encrypted does it take the full decode below to tell whether it is hidden.
    if batch.count == 1:
        hash16, properties = hash_single_record(batch.payload, offset=batch.base_offset)
        if reserved.ENCRYPTION.encode() not in properties:
            return (hash16,)

    index = _decoded.get(batch, _Index)
    return None if index.hidden else index.hashes


def select(
    batch: StoredBatch,
    hashes: Hashes,
    *,
    first_offset: int,
    acknowledged: Ranges,
    max_records: int | None = None,
) -> Selection:
    """Select the records with these `hashes` that are at or after `first_offset` and not `acknowledged`.

    The selection covers the whole batch, unless the new batch would be too large, or would have more than
    `max_records`. Thread-safe.

    Raises:
        BatchInvalid: The batch is corrupt, or a single selected record is too large.
        KeysHidden: A hidden record is still to be delivered, and `hashes` is only a part of the segment.
    """
    index = _decoded.get(batch, _Index)
    positions = index.find(hashes)
    hidden_positions = index.hidden

    base_offset = batch.base_offset
    acknowledged_ranges = clip_ranges(acknowledged, base_offset, base_offset + batch.count)
    if acknowledged_ranges or first_offset > base_offset:
        # This starts with the records before `first_offset`, of which there may be none.
        unwanted_positions = set(range(first_offset - base_offset))
        for first, end in acknowledged_ranges:
            unwanted_positions.update(range(first - base_offset, end - base_offset))

        positions = [position for position in positions if position not in unwanted_positions]
        hidden_positions = hidden_positions - unwanted_positions

    if hidden_positions and hashes != ALL_HASHES:
        raise KeysHidden
    if not positions:
        return Selection(b"", (), batch.count)

    scanned_count = batch.count
    if max_records is not None and len(positions) > max_records:
        scanned_count = positions[max_records]
        positions = positions[:max_records]
    if len(positions) == batch.count:
        return Selection(batch.payload, (), batch.count)

    # A part can compress worse than the whole, and exceed the size limit. Halve it until it fits.
    while True:
        try:
            return Selection(index.select(positions), tuple(positions), scanned_count)
        except BatchInvalid:
            if len(positions) == 1:
                raise
            half = len(positions) // 2
            scanned_count = positions[half]  # The reader continues at the first record that is left out.
            positions = positions[:half]


def decode_claimed(batch: ClaimedBatch) -> DecodedBatch:
    """Decode a batch, unless it is cached. Thread-safe. Raises BatchInvalid."""
    return _decoded.get(batch, _decode_without_hashes)


def _decode_without_hashes(batch: ClaimedBatch) -> DecodedBatch:
    return DecodedBatch(batch.payload)


class _Index(HashIndex):
    """A decoded batch with its hashes. The records at the `hidden` positions are encrypted batches."""

    def __init__(self, batch: StoredBatch) -> None:
        super().__init__(batch.payload, base_offset=batch.base_offset)
        records = decode_batch(batch.payload) if self.may_have_property(reserved.ENCRYPTION) else ()
        self.hidden = {position for position, record in enumerate(records) if is_encrypted_batch(record)}


class _DecodedCache:
    """The most recently decoded batches. Their content is the key, so an entry is never outdated."""

    def __init__(self) -> None:
        self._entries: OrderedDict[tuple[object, int, bytes], tuple[DecodedBatch, int]] = OrderedDict()
        """Each decoded batch and its size in bytes, by decoder, base offset and payload. Oldest first."""
        self._size_bytes = 0
        self._lock = threading.Lock()

    def get(self, batch: B, decode: Callable[[B], D]) -> D:
        """Return `decode(batch)`, from the cache if possible. Thread-safe."""
        key = decode, batch.base_offset, batch.payload
        if entry := self._entries.get(key):
            cached_batch, _ = entry
            return cast("D", cached_batch)

        # Decode outside the lock. If two threads do that at once, the cache keeps the first result.
        size_bytes = len(batch.payload) + estimate_decoded_bytes(batch) + INDEX_OVERHEAD_BYTES
        decoded_batch = decode(batch)

        with self._lock:
            if key not in self._entries:
                self._entries[key] = decoded_batch, size_bytes
                self._size_bytes += size_bytes

            while self._size_bytes > CACHE_BYTES:
                _, (_, evicted_bytes) = self._entries.popitem(last=False)
                self._size_bytes -= evicted_bytes
        return decoded_batch


_decoded = _DecodedCache()
