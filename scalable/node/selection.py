"""Select the records of a batch that a queue consumer or the reader of a key range needs."""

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
    """The wanted records of a batch's first `scanned`. Without `positions`, `payload` is empty or whole."""

    payload: bytes
    positions: tuple[int, ...]
    scanned: int


def estimate_decoded_bytes(batch: StoredBatch | ClaimedBatch) -> int:
    return peek_uncompressed_bytes(batch.payload) + batch.count * RECORD_OVERHEAD_BYTES


def is_oversized(batch: StoredBatch) -> bool:
    """Whether a batch is too large to decode on the event loop."""
    return estimate_decoded_bytes(batch) > LOOP_BYTES


def hash_records(batch: StoredBatch) -> Sequence[int] | None:
    """Return a batch's bucket hashes, or None if it hides some. Raises BatchInvalid."""
    if batch.count == 1:  # It is never cut, so it needs no index.
        hash16, properties = hash_single_record(batch.payload, offset=batch.base_offset)
        if reserved.ENCRYPTION.encode() not in properties:
            return (hash16,)

    index = _decoded.get(batch, _Index)
    return None if index.hidden else index.hashes


def select(batch: StoredBatch, hashes: Hashes, *, first_offset: int, acknowledged: Ranges) -> Selection:
    """Select a key range's unacknowledged records from an offset on. Thread-safe.

    Raises BatchInvalid, or KeysHidden for a part of a segment.
    """
    index, base, scanned = _decoded.get(batch, _Index), batch.base_offset, batch.count
    positions, hidden = index.find(hashes), index.hidden
    passed = clip_ranges(acknowledged, base, base + batch.count)
    if passed or first_offset > base:
        unwanted = {offset - base for run in ((base, first_offset), *passed) for offset in range(*run)}
        positions = [each for each in positions if each not in unwanted]
        hidden = hidden - unwanted
    if hidden and hashes != ALL_HASHES:
        raise KeysHidden
    if len(positions) in (0, batch.count):
        return Selection(batch.payload if positions else b"", (), scanned)
    while True:
        try:
            return Selection(index.select(positions), tuple(positions), scanned)
        except BatchInvalid:  # A part can compress worse than the whole, and exceed the size limit.
            if len(positions) == 1:
                raise
            half = len(positions) // 2
            positions, scanned = positions[:half], positions[half]


def decode_claimed(batch: ClaimedBatch) -> DecodedBatch:
    """Decode a batch, unless it is cached. Thread-safe. Raises BatchInvalid."""
    return _decoded.get(batch, _decode_without_hashes)


def _decode_without_hashes(batch: ClaimedBatch) -> DecodedBatch:
    return DecodedBatch(batch.payload)


class _Index(HashIndex):
    def __init__(self, batch: StoredBatch) -> None:
        super().__init__(batch.payload, base_offset=batch.base_offset)
        records = decode_batch(batch.payload) if self.may_have_property(reserved.ENCRYPTION) else ()
        self.hidden = {position for position, record in enumerate(records) if is_encrypted_batch(record)}


class _DecodedCache:
    """The most recently decoded batches. Their content is the key, so an entry is never outdated."""

    def __init__(self) -> None:
        self._entries: OrderedDict[tuple[object, int, bytes], tuple[DecodedBatch, int]] = OrderedDict()
        self._size_bytes = 0
        self._lock = threading.Lock()

    def get(self, batch: B, decode: Callable[[B], D]) -> D:
        key = decode, batch.base_offset, batch.payload
        if cached := self._entries.get(key):
            return cast("D", cached[0])
        size_bytes = len(batch.payload) + estimate_decoded_bytes(batch) + INDEX_OVERHEAD_BYTES
        entry = decode(batch), size_bytes
        with self._lock:
            if self._entries.setdefault(key, entry) is entry:
                self._size_bytes += size_bytes
            while self._size_bytes > CACHE_BYTES:
                self._size_bytes -= self._entries.popitem(last=False)[1][1]
        return entry[0]


_decoded = _DecodedCache()
