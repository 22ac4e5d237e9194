"""Keep the batches that this node has just committed or read, and know which key ranges they concern.

A committed batch never changes, so a cached one is always correct. The cache never claims to be complete:
any change that it did not see itself makes the followers read the database. See docs/design/stream-reads.md.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections import OrderedDict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Protocol

from django.conf import settings

from scalable.domain.errors import BatchInvalid
from scalable.domain.subscriptions.key_ranges import Hashes
from scalable.node.notifier import notifier, segment_key
from scalable.node.selection import hash_records, is_oversized
from scalable.storage.types import LogBounds, StoredBatch
from scalable.utils.budget import Budget

ENTRY_OVERHEAD_BYTES = 400
"""The memory of a cached batch in addition to its payload. It dominates for small batches."""
STRETCH_RECORDS = 1_024
STRETCH_RECORD_BYTES = 10
SMALL_BATCH_RECORDS = 64
"""A larger batch joins no stretch, because it is cheap per message even if every reader examines it."""
APPEND_CPU_SECONDS = 0.005
"""For hashing the batches of one commit. The readers hash the rest."""


class Stretch:
    """The hashes of consecutive batches, with which the reader of a key range passes those of the others."""

    __slots__ = ("_base_offsets", "_hashes", "end_offset")

    def __init__(self) -> None:
        self._hashes, self._base_offsets = array("H"), array("q")  # Both are in the order of the hashes.
        self.end_offset = 0

    @property
    def is_full(self) -> bool:
        return len(self._hashes) >= STRETCH_RECORDS

    def extend(self, batch: StoredBatch, hashes: Sequence[int]) -> None:
        for hash16 in hashes:
            index = bisect_right(self._hashes, hash16)
            self._hashes.insert(index, hash16)
            self._base_offsets.insert(index, batch.base_offset)
        self.end_offset = batch.base_offset + batch.count

    def find(self, hashes: Hashes, first_offset: int) -> list[int]:
        """Return the ascending base offsets of a key range's batches, from an offset on."""
        own = self._base_offsets[bisect_left(self._hashes, hashes[0]) : bisect_right(self._hashes, hashes[1])]
        return sorted({offset for offset in own if offset >= first_offset})


class Follower(Protocol):
    """A reader of one segment."""

    is_whole: bool
    """Whether it reads all keys."""

    def on_appended(self, first_offset: int, end_offset: int, hashes: Sequence[int] | None) -> None:
        """Handle batches that this node has committed. `hashes` has all of theirs in order, if known."""

    def on_changed(self) -> None:
        """Handle any other change, such as a seal, a trim or an append on another node."""

    def on_polled(self, bounds: LogBounds) -> None:
        """Check whether a change was missed."""


@dataclass(slots=True)
class _Tail:
    followers: set[Follower] = field(default_factory=set)
    batches: dict[int, StoredBatch] = field(default_factory=dict)
    """The batches by base offset. Appends on other nodes leave gaps."""
    stretches: dict[int, Stretch] = field(default_factory=dict)
    """The stretch of each hashed batch, by base offset. A stretch is freed with its last batch."""
    open_stretches: dict[int, Stretch] = field(default_factory=dict)
    """The stretches that have room, by end offset."""


class TailCache:
    """The newest batches of the segments that have followers. Use it only on the event loop."""

    def __init__(self) -> None:
        self._tails: dict[str, _Tail] = {}
        self._oldest_first: OrderedDict[tuple[str, int], int] = OrderedDict()
        """The size of each batch."""
        self.size_bytes = self.hits = self.misses = 0

    def follow(self, incarnation: int, segment_id: int, follower: Follower) -> None:
        """Report a segment's changes to a follower. Call this before reading the database."""
        key = segment_key(incarnation, segment_id)
        self._tails.setdefault(key, _Tail()).followers.add(follower)
        notifier.subscribe(key, self)

    def unfollow(self, incarnation: int, segment_id: int, follower: Follower) -> None:
        """Remove a follower. The segment's batches are evicted with its last follower."""
        key = segment_key(incarnation, segment_id)
        tail = self._tails[key]
        tail.followers.remove(follower)

        if not tail.followers:
            for base_offset in list(tail.batches):
                self._evict(key, base_offset)
            del self._tails[key]
            notifier.unsubscribe(key, self)

    def add(self, appended: Mapping[tuple[int, int], Sequence[StoredBatch]]) -> None:
        """Cache the batches of a commit, given by incarnation and segment id, and tell the followers."""
        budget = None
        for segment, batches in appended.items():
            if (tail := self._tails.get(key := segment_key(*segment))) is None:
                continue
            for batch in batches:
                self._keep(key, batch)
            hashes = None
            if not all(follower.is_whole for follower in tail.followers):
                budget = budget or Budget(cpu_seconds=APPEND_CPU_SECONDS)
                hashes = _hash_appended(tail, batches, budget)
            end_offset = max([batch.base_offset + batch.count for batch in batches])
            for follower in tail.followers:
                follower.on_appended(batches[0].base_offset, end_offset, hashes)
        self.shrink(settings.SCALABLE_TAIL_CACHE_BYTES)

    def share(self, incarnation: int, segment_id: int, batch: StoredBatch, *, after: int) -> None:
        """Cache and hash a committed batch, if its segment has followers.

        The log must have no visible messages between the offset `after` and the batch. A corrupt batch is
        left out, because an operator may skip it. The caller must have decoded one that is oversized.
        """
        tail = self._tails.get(key := segment_key(incarnation, segment_id))
        if tail is None or batch.base_offset in tail.stretches:
            return

        try:
            hashes = None if is_oversized(batch) else hash_records(batch)
        except BatchInvalid:
            return

        self._keep(key, batch)
        if hashes and batch.count <= SMALL_BATCH_RECORDS:
            _extend_stretch(tail, batch, hashes, after=after)
        self.shrink(settings.SCALABLE_TAIL_CACHE_BYTES)

    def get_stretch(self, incarnation: int, segment_id: int, base_offset: int) -> Stretch | None:
        """Return the stretch of the batch that starts at an offset, if it is cached and has one."""
        tail = self._tails.get(segment_key(incarnation, segment_id))
        return None if tail is None else tail.stretches.get(base_offset)

    def get(self, incarnation: int, segment_id: int, base_offset: int) -> StoredBatch | None:
        """Return the batch that starts at an offset, if it is cached."""
        tail = self._tails.get(segment_key(incarnation, segment_id))
        return None if tail is None else tail.batches.get(base_offset)

    def notify(self, key: str) -> None:
        for follower in self._tails[key].followers:
            follower.on_changed()

    def on_polled(self, key: str, bounds: LogBounds) -> None:
        if tail := self._tails.get(key):
            for follower in tail.followers:
                follower.on_polled(bounds)

    def evict_without_timestamps(self, incarnation: int) -> None:
        """Evict the batches that were cached without a commit timestamp, so that readers load it."""
        prefix = segment_key(incarnation, 0).removesuffix("0")
        for key in [key for key in self._tails if key.startswith(prefix)]:
            for batch in [batch for batch in self._tails[key].batches.values() if not batch.timestamp_us]:
                self._evict(key, batch.base_offset)

    def shrink(self, limit_bytes: int) -> None:
        """Evict the oldest batches until the cache fits the limit."""
        while self.size_bytes > limit_bytes:
            self._evict(*next(iter(self._oldest_first)))

    def _keep(self, key: str, batch: StoredBatch) -> None:
        if batch.base_offset not in (batches := self._tails[key].batches):
            batches[batch.base_offset] = batch
            self._oldest_first[key, batch.base_offset] = size_bytes = (
                len(batch.payload)
                + ENTRY_OVERHEAD_BYTES
                + min(batch.count, SMALL_BATCH_RECORDS) * STRETCH_RECORD_BYTES
            )
            self.size_bytes += size_bytes

    def _evict(self, key: str, base_offset: int) -> None:
        self.size_bytes -= self._oldest_first.pop((key, base_offset))

        tail = self._tails[key]
        batch = tail.batches.pop(base_offset)
        if tail.stretches.pop(base_offset, None) is not None:
            tail.open_stretches.pop(base_offset + batch.count, None)


def _hash_appended(tail: _Tail, batches: Sequence[StoredBatch], budget: Budget) -> list[int] | None:
    """Return the sorted hashes of consecutive small batches, or None if every reader must look for itself."""
    found, offset = list[int](), batches[0].base_offset
    for batch in batches:
        is_large = batch.count > SMALL_BATCH_RECORDS or is_oversized(batch)
        if is_large or batch.base_offset != offset or budget.is_spent:
            return None
        budget.charge(batch.payload)
        try:
            hashes = hash_records(batch)
        except BatchInvalid:  # The consumers report it.
            return None
        if hashes is None:
            return None
        _extend_stretch(tail, batch, hashes, after=offset)
        found += hashes
        offset += batch.count
    return sorted(found)


def _extend_stretch(tail: _Tail, batch: StoredBatch, hashes: Sequence[int], *, after: int) -> None:
    stretch = tail.stretches[batch.base_offset] = tail.open_stretches.pop(after, Stretch())
    stretch.extend(batch, hashes)
    if not stretch.is_full:
        tail.open_stretches[stretch.end_offset] = stretch


tail_cache = TailCache()
