"""Check the records of an untrusted batch, so that no reader can fail on it.

This runs for every published batch. It works on whole columns, creates no records and does not copy values.
"""

import struct
from collections import Counter
from collections.abc import Sequence
from itertools import chain
from operator import lt

from scalable.domain.errors import BatchInvalid, BatchTooLarge, MessageTooLarge, TooManyProperties
from scalable.domain.keyspace import MAX_HASH, encoded_key_hash, segment_hash
from scalable.wire.records.batch import (
    HAS_PROPERTIES,
    MAX_PROPERTIES,
    NULL_LENGTH,
    SINGLE_COLUMNS,
    TOO_MANY_PROPERTIES,
    ColumnReader,
    column_formats,
    decompress,
)
from scalable.wire.records.header import (
    MAX_UNCOMPRESSED_BYTES,
    NO_SEQUENCE,
    BatchHeader,
    BucketEntry,
    Mode,
    check_batch,
)

PROPERTY_OVERHEAD_BYTES = 96
"""What a property adds to the size of a batch. It costs a reader much more than its bytes suggest."""


def validate_batch(
    data: bytes,
    *,
    max_message_bytes: int = MAX_UNCOMPRESSED_BYTES,
    max_batch_bytes: int = MAX_UNCOMPRESSED_BYTES,
) -> BatchHeader:
    """Verify a batch's checksums and records, and return its header.

    `max_batch_bytes` applies to the uncompressed size, and bounds the work. Raises BatchInvalid,
    BatchTooLarge or MessageTooLarge.
    """
    header = check_batch(data)
    if header.count == 1 and len(data) <= min(max_message_bytes, max_batch_bytes) and _is_plain(data, header):
        return header

    validator = _Validator(header, max_message_bytes, max_batch_bytes)
    start = header.size
    for entry in header.buckets:
        plain = decompress(data[start : start + entry.stored_bytes], entry, header.codec)
        start += entry.stored_bytes
        try:
            validator.check_block(plain, entry)
        except (struct.error, UnicodeDecodeError, IndexError) as error:
            raise BatchInvalid(problem=f"a sub-block cannot be decoded: {error}") from error

    validator.check_order()
    return header


def _is_plain(data: bytes, header: BatchHeader) -> bool:
    """Quickly accept the usual batch of one record. The validator decides about any other."""
    (entry,) = header.buckets
    key_start = len(data) - entry.stored_bytes + SINGLE_COLUMNS.size
    is_keyed_and_uncompressed = not header.codec and not header.mode  # `Codec.NONE` and `Mode.KEYED` are 0.
    has_plain_size = key_start <= len(data) and entry.stored_bytes == entry.uncompressed_bytes
    if not is_keyed_and_uncompressed or not has_plain_size:
        return False

    flags, position, _, value_bytes, delta, key_bytes = SINGLE_COLUMNS.unpack_from(data, -entry.stored_bytes)
    key = data[key_start : key_start + key_bytes]
    hash32 = encoded_key_hash(key)
    return (
        not (flags or position or delta)
        and NO_SEQUENCE != header.first_sequence == header.last_sequence
        and key_start + key_bytes + value_bytes == len(data)
        and key.isascii()
        and header.hash_min <= hash32 >> 16 <= header.hash_max
        and entry.start <= hash32 & MAX_HASH <= entry.end
    )


class _Validator:
    def __init__(self, header: BatchHeader, max_message_bytes: int, max_batch_bytes: int) -> None:
        self._header = header
        self._max_message_bytes = max_message_bytes
        self._max_batch_bytes = max_batch_bytes
        self._positions: list[Sequence[int]] = []
        self._deltas: list[Sequence[int]] = []
        self._size_bytes = 0
        self._add_size(header.uncompressed_bytes)

    def check_block(self, plain: bytes, entry: BucketEntry) -> None:
        header = self._header
        flags = plain[0]
        if flags & ~HAS_PROPERTIES:
            raise BatchInvalid(problem=f"a sub-block has unknown flags {flags:#04x}")

        u16, u32, i64 = column_formats(entry.count)
        columns = ColumnReader(plain)
        self._positions.append(columns.numbers(u16))
        sizes: Sequence[int] = columns.skip(i64).numbers(u32)
        if header.first_sequence != NO_SEQUENCE:
            self._deltas.append(columns.numbers(u32))
        key_lengths = columns.numbers(u16) if header.mode is Mode.KEYED else ()
        property_lengths = columns.numbers(u32) if flags else ()

        if key_lengths:
            self._check_keys(columns.slices(key_lengths), entry)

        value_bytes = sum(sizes)
        if value_bytes >= NULL_LENGTH:  # Null values have no bytes.
            sizes = [0 if size == NULL_LENGTH else size for size in sizes]
            value_bytes = sum(sizes)

        properties = columns.skip_bytes(value_bytes).slices(property_lengths)
        columns.check_end()
        text_bytes = self._check_properties(properties) if flags else {}

        if len(plain) > self._max_message_bytes:  # Otherwise, none of its messages can be too large.
            if flags:
                sizes = [size + text_bytes[packed] for size, packed in zip(sizes, properties, strict=True)]
            if max(sizes) > self._max_message_bytes:
                raise MessageTooLarge(size_bytes=max(sizes), limit_bytes=self._max_message_bytes)

    def check_order(self) -> None:
        """Require each position once, and sequence numbers that increase with the position."""
        header = self._header
        positions = list(chain.from_iterable(self._positions))
        expected_positions = list(range(header.count))

        has_several_blocks = len(self._positions) > 1
        if has_several_blocks:
            is_valid = sorted(positions) == expected_positions and all(map(_ascends, self._positions))
        else:
            is_valid = positions == expected_positions
        if not is_valid:
            raise BatchInvalid(problem="its record positions are missing, repeated or out of order")

        deltas = list(chain.from_iterable(self._deltas))
        if not deltas:
            return
        if has_several_blocks:
            deltas_by_position = dict(zip(positions, deltas, strict=True))
            deltas = list(map(deltas_by_position.__getitem__, expected_positions))

        span = header.last_sequence - header.first_sequence
        if deltas[0] != 0 or deltas[-1] != span or not _ascends(deltas):
            raise BatchInvalid(problem="its sequence numbers do not increase from the first to the last")

    def _check_keys(self, keys: Sequence[bytes], entry: BucketEntry) -> None:
        b"\0".join(keys).decode()  # The separator exposes a character that spans two keys.

        header = self._header
        hashes = list(map(encoded_key_hash, keys))
        if segment_hash(min(hashes)) < header.hash_min or segment_hash(max(hashes)) > header.hash_max:
            raise BatchInvalid(problem="a key's hash is outside the range in the header")

        if entry.start > 0 or entry.end < MAX_HASH:
            buckets = [hash32 & MAX_HASH for hash32 in hashes]
            if min(buckets) < entry.start or max(buckets) > entry.end:
                raise BatchInvalid(
                    problem=f"a key does not belong in the sub-block {entry.start}-{entry.end}"
                )

    def _check_properties(self, properties: Sequence[bytes]) -> dict[bytes, int]:
        """Return the size of the names and values in each distinct encoding."""
        text_bytes = {}
        for packed, records in Counter(properties).items():
            count = _count_properties(packed)
            self._add_size(records * count * PROPERTY_OVERHEAD_BYTES)
            # A name and a value each have a length field of two bytes.
            text_bytes[packed] = len(packed) - 4 * count
        return text_bytes

    def _add_size(self, size_bytes: int) -> None:
        self._size_bytes += size_bytes
        if self._size_bytes > self._max_batch_bytes:
            raise BatchTooLarge(size_bytes=self._size_bytes, limit_bytes=self._max_batch_bytes)


def _ascends(numbers: Sequence[int]) -> bool:
    return all(map(lt, numbers, numbers[1:]))


def _count_properties(packed: bytes) -> int:
    count = 0
    end = 0
    is_ascii = packed.isascii()
    while end < len(packed):
        count += 1
        if count > MAX_PROPERTIES:
            raise TooManyProperties(problem=TOO_MANY_PROPERTIES)

        # A property is a name and a value, each after its length (u16).
        start = end
        name_end = start + 2 + (packed[start] << 8 | packed[start + 1])
        end = name_end + 2 + (packed[name_end] << 8 | packed[name_end + 1])
        if not is_ascii:  # These raise UnicodeDecodeError.
            packed[start + 2 : name_end].decode()
            packed[name_end + 2 : end].decode()

    if end > len(packed):
        raise BatchInvalid(problem="a property is truncated")
    return count
