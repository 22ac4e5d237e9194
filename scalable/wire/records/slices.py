"""Deliver only a part of a batch."""

import struct
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from typing import Final

from crc32c import crc32c

from scalable.domain.errors import BatchInvalid
from scalable.domain.keyspace import MAX_HASH, bucket_hash, encoded_key_hash
from scalable.domain.subscriptions.key_ranges import Hashes, message_hash
from scalable.wire.records.batch import (
    HAS_PROPERTIES,
    NULL_LENGTH,
    ColumnReader,
    column_formats,
    compress,
    decode_blocks,
    decompress,
    in_publish_order,
)
from scalable.wire.records.header import (
    MAX_BATCH_BYTES,
    MAX_UNCOMPRESSED_BYTES,
    NO_SEQUENCE,
    BatchHeader,
    BucketEntry,
    Mode,
    check_batch,
    decode_header,
    encode_header,
)


def record_keys(batch: bytes) -> list[str | None]:
    """Return the key of each record in publish order, or raise BatchInvalid."""
    blocks = decode_blocks(decode_header(batch), batch, properties=False)
    return in_publish_order(blocks, [block.keys for block in blocks])


def record_bucket_hashes(batch: bytes, *, base_offset: int) -> list[int]:
    """Return the bucket hash of each record in publish order, or raise BatchInvalid."""
    return [message_hash(key, offset) for offset, key in enumerate(record_keys(batch), base_offset)]


def contains_any(header: BatchHeader, batch: bytes, needles: Sequence[bytes]) -> bool:
    """Search the uncompressed bytes, which is much quicker than decoding them. Raises BatchInvalid."""
    for index, entry in enumerate(header.buckets):
        start, end = header.block_bounds(index)
        plain = decompress(batch[start:end], entry, header.codec)
        if any(needle in plain for needle in needles):
            return True
    return False


def hash_single_record(batch: bytes, *, offset: int) -> tuple[int, bytes]:
    """Return the bucket hash and the encoded properties of a batch's only record, or raise BatchInvalid."""
    header = check_batch(batch)
    plain = decompress(batch[header.size :], header.buckets[0], header.codec)
    is_keyed = header.mode is Mode.KEYED

    u16, u32, i64 = column_formats(1)
    columns = ColumnReader(plain, offset=1 + u16.size + i64.size)  # After the flags, position and event time
    try:
        (value_length,) = columns.numbers(u32)
        if header.first_sequence != NO_SEQUENCE:
            columns.skip(u32)
        (key_size,) = columns.numbers(u16) if is_keyed else (0,)
        (property_size,) = columns.numbers(u32) if plain[0] else (0,)
    except struct.error as error:
        raise BatchInvalid(problem=f"a sub-block cannot be decoded: {error}") from error

    value_size = 0 if value_length == NULL_LENGTH else value_length
    key_start, value_start, properties_start, _ = columns.bounds((key_size, value_size, property_size))
    columns.check_end()

    if is_keyed:
        hash16 = bucket_hash(encoded_key_hash(plain[key_start:value_start]))
    else:
        hash16 = message_hash(None, offset)
    return hash16, plain[properties_start:]


# Selections
#
# A consumer receives a new batch with only the records that it claimed, or those of its key range.

_ROW_NUMBERS_BYTES = 24
_Row = tuple[int, int, int, bytes, bytes, bytes, int]
"""A record's position, event time and value length, its encoded key, value and properties, and sequence."""
_POSITION: Final = 0
_KEY: Final = 3
_PROPERTIES: Final = 5
_SEQUENCE: Final = 6
"""Indexes into a `_Row`, which is a plain tuple so that `zip` can build one for each record."""


class DecodedBatch:
    """A stored batch, decoded once for all the consumers that get a part of it. Raises BatchInvalid."""

    def __init__(self, batch: bytes) -> None:
        self.payload = batch
        self.header = check_batch(batch)
        self._rows: list[_Row] = []
        self.max_record_bytes = 0
        """No record is larger before compression."""

        start = self.header.size
        for entry in self.header.buckets:
            plain = decompress(batch[start : start + entry.stored_bytes], entry, self.header.codec)
            start += entry.stored_bytes
            try:
                rows, record_bytes = _read_rows(plain, self.header, entry.count)
            except (struct.error, IndexError) as error:
                raise BatchInvalid(problem=f"a sub-block cannot be decoded: {error}") from error
            self._rows += rows
            self.max_record_bytes = max(self.max_record_bytes, record_bytes)

        self._rows.sort()
        if [row[_POSITION] for row in self._rows] != list(range(self.header.count)):
            raise BatchInvalid(problem="its record positions are missing or repeated")

    def select(self, positions: Sequence[int]) -> bytes:
        """Return a batch of the records at ascending positions. Raises BatchInvalid if it would be too large.

        It keeps the rest of the header. To compress better, it has one sub-block, and sequence ids only if a
        Pulsar client sent it.
        """
        return _encode_rows(self.header, [self._rows[position] for position in positions])


class HashIndex(DecodedBatch):
    """Finds the records of each key range."""

    def __init__(self, batch: bytes, *, base_offset: int) -> None:
        super().__init__(batch)
        header = self.header
        if header.mode is Mode.KEYED:
            hashes = [bucket_hash(encoded_key_hash(row[_KEY])) for row in self._rows]
        else:
            hashes = [message_hash(None, base_offset + position) for position in range(header.count)]

        self._positions = sorted(range(header.count), key=hashes.__getitem__)
        """The position of the record for each of `hashes`."""
        self.hashes = sorted(hashes)

    def may_have_property(self, name: str) -> bool:
        return name.encode() in b"".join([row[_PROPERTIES] for row in self._rows])

    def find(self, hashes: Hashes) -> list[int]:
        """Return the ascending positions of a key range's records."""
        first_hash, last_hash = hashes
        start = bisect_left(self.hashes, first_hash)
        end = bisect_right(self.hashes, last_hash)
        return sorted(self._positions[start:end])


def _encode_rows(header: BatchHeader, rows: Sequence[_Row]) -> bytes:
    plain = _pack_rows(rows, header.mode)
    stored = compress(plain, header.codec)
    head = encode_header(
        codec=header.codec,
        mode=header.mode,
        hashes=(header.hash_min, header.hash_max),
        sequences=(rows[0][_SEQUENCE], rows[-1][_SEQUENCE]),
        published_at_ms=header.published_at_ms,
        deliver_at_ms=header.deliver_at_ms,
        buckets=[BucketEntry(0, MAX_HASH, len(rows), len(stored), len(plain), crc32c(stored))],
        attributes=header.attributes,
    )

    if len(head) + len(stored) > MAX_BATCH_BYTES or len(plain) > MAX_UNCOMPRESSED_BYTES:
        raise BatchInvalid(problem="the selected records exceed the batch size limit")
    return head + stored


def _read_rows(plain: bytes, header: BatchHeader, count: int) -> tuple[list[_Row], int]:
    """Return a sub-block's rows, and an upper bound for the bytes of one."""
    if plain[0] & ~HAS_PROPERTIES:
        raise BatchInvalid(problem=f"a sub-block has unknown flags {plain[0]:#04x}")

    u16, u32, i64 = column_formats(count)
    columns = ColumnReader(plain)
    positions = columns.numbers(u16)
    event_times = columns.numbers(i64)
    lengths = columns.numbers(u32)

    sequences = [NO_SEQUENCE] * count
    if header.first_sequence != NO_SEQUENCE:
        # Only a batch from a Pulsar client keeps its sequence ids. See `DecodedBatch.select`.
        if header.attributes.is_unbatched or header.attributes.producer_name:
            sequences = [header.first_sequence + delta for delta in columns.numbers(u32)]
        else:
            columns.skip(u32)

    zeros = (0,) * count
    key_sizes = columns.numbers(u16) if header.mode is Mode.KEYED else zeros
    property_sizes = columns.numbers(u32) if plain[0] else zeros
    value_sizes: Sequence[int] = lengths
    if NULL_LENGTH in lengths:
        value_sizes = [0 if length == NULL_LENGTH else length for length in lengths]

    size_columns = key_sizes, value_sizes, property_sizes
    keys, values, properties = map(columns.slices, size_columns)
    columns.check_end()

    rows = list(zip(positions, event_times, lengths, keys, values, properties, sequences, strict=True))
    max_row_bytes = _ROW_NUMBERS_BYTES + sum(max(sizes, default=0) for sizes in size_columns)
    return rows, max_row_bytes


def _pack_rows(rows: Sequence[_Row], mode: Mode) -> bytes:
    _, event_times, lengths, keys, values, properties, sequences = zip(*rows, strict=True)
    count = len(rows)
    flags = HAS_PROPERTIES if any(properties) else 0

    parts = [struct.pack(f">B{count}H{count}q{count}I", flags, *range(count), *event_times, *lengths)]
    if sequences[0] != NO_SEQUENCE:
        parts.append(struct.pack(f">{count}I", *(sequence - sequences[0] for sequence in sequences)))
    if mode is Mode.KEYED:
        parts.append(struct.pack(f">{count}H", *map(len, keys)))
    if flags:
        parts.append(struct.pack(f">{count}I", *map(len, properties)))
    return b"".join([*parts, *keys, *values, *properties])
