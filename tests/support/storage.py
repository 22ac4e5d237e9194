"""Helpers for tests that use segment storage directly."""

import re
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cache, partial
from itertools import count, islice
from typing import TypeVar

from django.db import connections
from django.test.utils import CaptureQueriesContext

from scalable.domain.keyspace import FULL_RANGE, HashRange, key_hash, segment_hash
from scalable.domain.producers import DeduplicationExpiry
from scalable.storage.postgres.appends import validate_batches
from scalable.storage.registry import SegmentStorage
from scalable.storage.types import AppendRequest, AppendResult, NewStore, SegmentKey
from scalable.wire.records.batch import Record, decode_batch, encode_batch

Result = TypeVar("Result")
LOW, HIGH = FULL_RANGE.midpoint_split()
FIRST_INCARNATION = 10**9  # Far above the incarnation of any real topic.
_incarnations = count(FIRST_INCARNATION)


def fresh_key(segment_id: int = 0) -> SegmentKey:
    """Return a key with an unused incarnation."""
    return SegmentKey(next(_incarnations), segment_id)


def create_store(
    storage: SegmentStorage, key: SegmentKey, *, hash_range: HashRange, subscriptions: Sequence[str]
) -> None:
    storage.create(incarnation=key.incarnation, stores=[NewStore(key.segment_id, hash_range, subscriptions)])


def append_batches(
    storage: SegmentStorage,
    key: SegmentKey,
    batches: Sequence[bytes],
    *,
    producer: str | None,
    expiry: DeduplicationExpiry = "idle",
) -> list[AppendResult]:
    """Validate and store one request, and raise its error."""
    request = AppendRequest(key.incarnation, validate_batches(key.segment_id, batches), producer, expiry)
    (outcome,) = storage.append_group([request], wait="fully")
    if isinstance(outcome, Exception):
        raise outcome
    return outcome


def remove_store(storage: SegmentStorage, key: SegmentKey) -> None:
    storage.delete(incarnation=key.incarnation, segment_ids=[key.segment_id])


def get_backlog(storage: SegmentStorage, key: SegmentKey, *, subscription: str) -> int:
    entries = storage.backlogs(incarnation=key.incarnation)
    return {(entry.segment_id, entry.subscription): entry.backlog for entry in entries}[
        key.segment_id, subscription
    ]


def new_store(storage: SegmentStorage, *subscriptions: str) -> SegmentKey:
    """Create a store that covers the full hash range, with a cursor for each subscription."""
    key = fresh_key()
    create_store(storage, key, hash_range=FULL_RANGE, subscriptions=subscriptions)
    return key


def get_cursor_incarnation(storage: SegmentStorage, key: SegmentKey, subscription: str = "s") -> int:
    cursor = storage.cursor(key, subscription=subscription)
    assert cursor is not None
    return cursor.incarnation


@cache
def keys_within(hash_range: HashRange, number: int) -> tuple[str, ...]:
    """Return `number` message keys that hash into a range."""
    candidates = (f"key-{index}" for index in count())
    matching = (key for key in candidates if hash_range.contains(segment_hash(key_hash(key))))
    return tuple(islice(matching, number))


def batch(first: int, end: int, *, within: HashRange = FULL_RANGE, deliver_at_ms: int = 0) -> bytes:
    """Encode records with the sequences [first, end) and keys from both halves of `within`."""
    keys = [key for half in within.midpoint_split() for key in keys_within(half, 2)]
    records = [Record(keys[sequence % 4], b"%d" % sequence, sequence) for sequence in range(first, end)]
    return encode_batch(records, published_at_ms=0, deliver_at_ms=deliver_at_ms)


def delayed(first: int, end: int) -> bytes:
    """Encode a batch whose delivery time is in the distant future."""
    return batch(first, end, deliver_at_ms=10**13)


def unnumbered(number: int) -> bytes:
    """Encode records without sequence numbers, which are not deduplicated."""
    return encode_batch([Record("k", b"%d" % index) for index in range(number)], published_at_ms=0)


def read_all(storage: SegmentStorage, key: SegmentKey) -> list[Record]:
    """Read all records of a store and assert that their offsets are contiguous."""
    records: list[Record] = []
    offset = storage.stats(key).start_offset
    while True:
        page = storage.read(key, offset=offset, max_bytes=10_000, max_batches=7)
        for entry in page.batches:
            assert entry.base_offset == offset
            found = decode_batch(entry.payload)
            assert len(found) == entry.count
            records += found
            offset += entry.count
        if not page.batches:
            assert offset == page.next_offset == page.end_offset
            return records


def sequences(storage: SegmentStorage, key: SegmentKey) -> list[int]:
    """Return the sequence numbers of the stored records in offset order."""
    return [record.sequence for record in read_all(storage, key)]


def per_producer(appender: Callable[[str], Result], number: int) -> list[Callable[[], Result]]:
    """Return `number` callables that each call `appender` with a different producer name."""
    return [partial(appender, f"producer-{index}") for index in range(number)]


def in_threads(functions: Sequence[Callable[[], Result]]) -> list[Result]:
    """Run functions concurrently on separate database connections and return their results."""

    def run(function: Callable[[], Result]) -> Result:
        try:
            return function()
        finally:
            connections.close_all()

    with ThreadPoolExecutor(len(functions)) as pool:
        return [future.result(60) for future in [pool.submit(run, function) for function in functions]]


def storage_statements(queries: CaptureQueriesContext) -> list[str]:
    """Return the captured statements that use the storage's tables or functions."""
    return [each["sql"] for each in queries if re.search(r"\b(FROM|JOIN|SELECT) segment_(?!id)", each["sql"])]
