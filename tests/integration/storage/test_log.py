"""Appending and reading messages."""

from contextlib import suppress
from threading import Barrier, Event

import pytest

from scalable.domain.errors import BatchInvalid, SegmentTerminated
from scalable.storage.registry import SegmentStorage
from scalable.storage.types import AppendResult
from scalable.wire.records.batch import Record, encode_batch
from tests.support.storage import (
    HIGH,
    LOW,
    append_batches,
    batch,
    create_store,
    fresh_key,
    in_threads,
    keys_within,
    new_store,
    per_producer,
    read_all,
    sequences,
    unnumbered,
)

pytestmark = pytest.mark.core


def test_offsets_are_contiguous_and_ordered(storage: SegmentStorage) -> None:
    key = new_store(storage)
    results = append_batches(storage, key, [batch(0, 3), batch(3, 4)], producer="p")
    results += append_batches(storage, key, [unnumbered(2)], producer=None)
    results += append_batches(storage, key, [batch(4, 9)], producer="p")
    assert results == [AppendResult(offset, False) for offset in (0, 3, 4, 6)]
    assert sequences(storage, key) == [0, 1, 2, 3, -1, -1, 4, 5, 6, 7, 8]
    assert (storage.stats(key).start_offset, storage.stats(key).end_offset) == (0, 11)


def test_read_respects_offset_and_limits(storage: SegmentStorage) -> None:
    key = new_store(storage)
    payloads = [batch(start, start + 10) for start in range(0, 50, 10)]
    append_batches(storage, key, payloads, producer="p")
    size = len(payloads[0])

    def page(offset: int, max_bytes: int = 10**6, max_batches: int = 100) -> list[int]:
        result = storage.read(key, offset=offset, max_bytes=max_bytes, max_batches=max_batches)
        offsets = [entry.base_offset for entry in result.batches]
        assert result.end_offset == 50
        assert result.next_offset == (offsets[-1] + 10 if offsets else max(offset, 0))
        return offsets

    assert page(0) == [0, 10, 20, 30, 40]
    assert page(15) == [10, 20, 30, 40]
    assert page(19, max_batches=1) == [10]
    assert page(20, max_batches=2) == [20, 30]
    assert page(0, max_bytes=1) == [0]
    assert page(0, max_bytes=2 * size + size // 2) == [0, 10]
    assert page(49) == [40]
    assert page(50) == []
    assert page(60) == []
    assert not storage.read(key, offset=50, max_bytes=1, max_batches=1).at_end


def test_size_excludes_trimmed_batches(storage: SegmentStorage) -> None:
    key = new_store(storage)
    payloads = [batch(0, 10), batch(10, 12), batch(12, 50)]
    append_batches(storage, key, payloads[:2], producer="p")
    append_batches(storage, key, payloads[2:], producer="p")
    assert storage.stats(key).bytes_stored == sum(map(len, payloads))
    storage.trim(key, before_offset=11, max_batches=10)
    assert storage.stats(key).bytes_stored == len(payloads[1]) + len(payloads[2])


def test_corrupt_or_misrouted_batch_is_rejected(storage: SegmentStorage) -> None:
    key = fresh_key()
    create_store(storage, key, hash_range=LOW, subscriptions=[])
    good = batch(0, 3, within=LOW)
    flipped = bytearray(good)
    flipped[-1] ^= 1
    foreign = encode_batch([Record(keys_within(HIGH, 1)[0], b"")], published_at_ms=0)
    misrouted = encode_batch([Record(None, b"")], published_at_ms=0, keyless_hash=HIGH.start)
    both = encode_batch([Record(keys_within(part, 1)[0], b"") for part in (LOW, HIGH)], published_at_ms=0)
    for invalid in (b"", b"garbage", good[:-1], good + b"\0", bytes(flipped), foreign, misrouted, both):
        with pytest.raises(BatchInvalid):
            append_batches(storage, key, [good, invalid], producer="p")
    for number in (0, 1_001):
        with pytest.raises(BatchInvalid):
            append_batches(storage, key, [good] * number, producer="p")
    assert storage.stats(key).end_offset == 0


def test_concurrent_appends_leave_no_gap(storage: SegmentStorage) -> None:
    key = new_store(storage)
    start = Barrier(4)

    def appender(name: str) -> list[AppendResult]:
        start.wait(20)
        return [
            result
            for first in range(0, 40, 4)
            for result in append_batches(
                storage, key, [batch(first, first + 1), batch(first + 1, first + 4)], producer=name
            )
        ]

    results = in_threads(per_producer(appender, 4))
    offsets = [result.base_offset for one in results for result in one]
    assert len(set(offsets)) == len(offsets) == 80
    assert all(one == sorted(one, key=lambda result: result.base_offset) for one in results)
    assert sorted(sequences(storage, key)) == sorted(list(range(40)) * 4)


def test_tailing_reader_misses_no_batch(storage: SegmentStorage) -> None:
    key = new_store(storage)

    def appender(name: str) -> list[tuple[int, int]]:
        for first in range(0, 60, 2):
            append_batches(storage, key, [batch(first, first + 2)], producer=name)
        return []

    def reader() -> list[tuple[int, int]]:
        seen: list[tuple[int, int]] = []
        offset = 0
        while offset < 240:
            page = storage.read(key, offset=offset, max_bytes=10**6, max_batches=3)
            seen += [(entry.base_offset, entry.count) for entry in page.batches]
            offset = page.next_offset
        return seen

    seen = in_threads([reader, *per_producer(appender, 4)])[0]
    assert seen == [(offset, 2) for offset in range(0, 240, 2)]


@pytest.mark.parametrize("attempt", range(6))
def test_concurrent_terminate_keeps_exactly_the_acknowledged_appends(
    storage: SegmentStorage, attempt: int
) -> None:
    key = new_store(storage)
    start, enough = Barrier(4), Event()

    def appender(name: str) -> list[int]:
        acknowledged: list[int] = []
        start.wait(20)
        with suppress(SegmentTerminated):
            for sequence in range(10_000):
                (result,) = append_batches(storage, key, [batch(sequence, sequence + 1)], producer=name)
                acknowledged.append(result.base_offset)
                if sequence >= attempt:
                    enough.set()
        return acknowledged

    def sealer() -> list[int]:
        start.wait(20)
        enough.wait(20)
        return [storage.terminate(key)]

    (end,), *appended = in_threads([sealer, *per_producer(appender, 3)])
    assert sorted(offset for one in appended for offset in one) == list(range(end))
    assert len(read_all(storage, key)) == end == storage.stats(key).end_offset
