"""Copy some records of a batch into a new batch, so that a queue consumer receives only what it claimed."""

import struct
from bisect import bisect_left
from collections.abc import Sequence
from itertools import pairwise

from crc32c import crc32c

from scalable.domain.errors import BatchInvalid
from scalable.domain.keyspace import MAX_HASH
from scalable.wire.records.batch import (
    HAS_PROPERTIES,
    NULL_LENGTH,
    ColumnReader,
    column_formats,
    compress,
    decompress,
)
from scalable.wire.records.header import (
    MAX_BATCH_BYTES,
    MAX_UNCOMPRESSED_BYTES,
    NO_SEQUENCE,
    BatchHeader,
    BucketEntry,
    Mode,
    check_batch,
    encode_header,
)

Ranges = Sequence[tuple[int, int]]
_Row = tuple[int, int, int, bytes, bytes, bytes]
"""A record's position, event time and value length, and its encoded key, value and properties."""


def select_records(batch: bytes, ranges: Ranges) -> bytes:
    """Return a batch of the records whose positions are in the ascending, disjoint `ranges` [first, end).

    The result keeps the codec. It has one sub-block and no sequence ids, which makes it compress better.
    Raises BatchInvalid if the batch is corrupt or the result would exceed the size limits.
    """
    header = check_batch(batch)
    rows: list[_Row] = []
    start = header.size
    for entry in header.buckets:
        plain = decompress(batch[start : start + entry.stored_bytes], entry, header.codec)
        start += entry.stored_bytes
        try:
            rows += _read_rows(plain, header, entry.count, ranges)
        except (struct.error, IndexError) as error:
            raise BatchInvalid(problem=f"a sub-block cannot be decoded: {error}") from error
    rows.sort()
    if [row[0] for row in rows] != [position for bounds in ranges for position in range(*bounds)]:
        raise BatchInvalid(problem="its record positions are missing or repeated")
    plain = _pack_rows(rows, header.mode)
    stored = compress(plain, header.codec)
    head = encode_header(
        codec=header.codec,
        mode=header.mode,
        hashes=(header.hash_min, header.hash_max),
        sequences=(NO_SEQUENCE, NO_SEQUENCE),
        published_at_ms=header.published_at_ms,
        buckets=[BucketEntry(0, MAX_HASH, len(rows), len(stored), len(plain), crc32c(stored))],
    )
    if len(head) + len(stored) > MAX_BATCH_BYTES or len(plain) > MAX_UNCOMPRESSED_BYTES:
        raise BatchInvalid(problem="the selected records exceed the batch size limit")
    return head + stored


def _read_rows(plain: bytes, header: BatchHeader, count: int, ranges: Ranges) -> list[_Row]:
    if plain[0] & ~HAS_PROPERTIES:
        raise BatchInvalid(problem=f"a sub-block has unknown flags {plain[0]:#04x}")
    u16, u32, i64 = column_formats(count)
    columns, absent = ColumnReader(plain), (0,) * count
    positions, event_times, lengths = (
        columns.numbers(u16),
        columns.numbers(i64),
        columns.numbers(u32),
    )
    if header.first_sequence != NO_SEQUENCE:
        columns.skip(u32)
    key_sizes = columns.numbers(u16) if header.mode is Mode.KEYED else absent
    property_sizes = columns.numbers(u32) if plain[0] else absent
    value_sizes = (
        [0 if each == NULL_LENGTH else each for each in lengths] if NULL_LENGTH in lengths else lengths
    )
    key_bounds, value_bounds, property_bounds = map(columns.bounds, (key_sizes, value_sizes, property_sizes))
    columns.check_end()
    rows: list[_Row] = []
    for first, end in ranges:
        low, high = bisect_left(positions, first), bisect_left(positions, end)
        keys, values, properties = (
            [plain[start:stop] for start, stop in pairwise(bounds[low : high + 1])]
            for bounds in (key_bounds, value_bounds, property_bounds)
        )
        rows += zip(
            positions[low:high],
            event_times[low:high],
            lengths[low:high],
            keys,
            values,
            properties,
            strict=True,
        )
    return rows


def _pack_rows(rows: Sequence[_Row], mode: Mode) -> bytes:
    _, event_times, lengths, keys, values, properties = zip(*rows, strict=True)
    count, flags = len(rows), HAS_PROPERTIES if any(properties) else 0
    parts = [struct.pack(f">B{count}H{count}q{count}I", flags, *range(count), *event_times, *lengths)]
    if mode is Mode.KEYED:
        parts.append(struct.pack(f">{count}H", *map(len, keys)))
    if flags:
        parts.append(struct.pack(f">{count}I", *map(len, properties)))
    return b"".join([*parts, *keys, *values, *properties])
