"""Encode and decode record batches (see docs/reference/batch-format.md).

Messages are sent, stored and delivered in batches. A batch has a header with an index, followed by one
sub-block per entry bucket. Sub-blocks are columnar, so a few calls can pack thousands of records. Each one
is compressed and checksummed separately and can be decoded on its own.
"""

import struct
import threading
from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence
from compression import zstd
from contextlib import suppress
from functools import lru_cache
from io import BytesIO, StringIO
from itertools import accumulate, repeat
from operator import is_, itemgetter, lt
from typing import Any, NoReturn, Protocol, Self, TypeVar

import msgspec
from crc32c import crc32c

from scalable.domain.errors import BatchInvalid, TooManyProperties
from scalable.domain.keyspace import MAX_HASH, encoded_key_hash, key_hash
from scalable.wire.records import reserved
from scalable.wire.records.header import (
    MAX_BATCH_BYTES,
    MAX_BUCKETS,
    MAX_RECORDS,
    MAX_UNCOMPRESSED_BYTES,
    NO_ATTRIBUTES,
    NO_SEQUENCE,
    VERSION,
    BatchAttributes,
    BatchHeader,
    BucketEntry,
    Codec,
    Mode,
    check_batch,
    check_block,
    decode_header,
    encode_header,
)

__all__ = [
    "MAX_BATCH_BYTES",
    "MAX_BUCKETS",
    "MAX_RECORDS",
    "MAX_UNCOMPRESSED_BYTES",
    "NO_SEQUENCE",
    "VERSION",
    "BatchHeader",
    "BucketEntry",
    "Codec",
    "Mode",
    "Record",
    "check_batch",
    "decode_batch",
    "decode_block",
    "decode_blocks",
    "decode_columns",
    "decode_header",
    "decode_keys",
    "encode_batch",
    "encode_pairs",
    "in_publish_order",
]

MAX_TEXT_BYTES = 65_535
"""The maximum UTF-8 size of a key, property name or property value. The length field has two bytes."""

MAX_PROPERTIES = 1_000
TOO_MANY_PROPERTIES = f"a message has more than {MAX_PROPERTIES} properties"

MAX_SHOWN_CHARACTERS = 100
"""Property names are truncated to this length in error messages."""
_COMPRESSION_LEVEL = 1
Item = TypeVar("Item")
HAS_PROPERTIES = 0x01
NULL_LENGTH = 0xFFFFFFFF
"""The value length that marks a null value."""
_FIXED_BYTES = 2 + 8 + 4
"""The per-record size of the mandatory columns: position, event time and value length."""
_MISSING = object()


class Properties(dict[str, str]):
    """The properties of a decoded record. They are read-only, so that records without any can share one."""

    __slots__ = ()

    def _refuse(self, *_: Any, **__: Any) -> NoReturn:
        raise TypeError("The properties of a message are read-only. Change a copy: dict(message.properties).")

    __setitem__ = __delitem__ = __ior__ = clear = pop = popitem = setdefault = update = _refuse

    def __reduce__(self) -> tuple[Any, ...]:
        return Properties, (dict(self),)


_NO_PROPERTIES = Properties()


class Record(msgspec.Struct, frozen=True):
    """A single message. A `sequence` of -1 disables deduplication, and an `event_time_ms` of 0 is unset."""

    key: str | None
    value: bytes | None
    sequence: int = NO_SEQUENCE
    event_time_ms: int = 0
    properties: Mapping[str, str] = {}

    @property
    def key_hash(self) -> int | None:
        """The unsigned key hash. Its high 16 bits select the segment and its low 16 the entry bucket."""
        return None if self.key is None else key_hash(self.key)

    @property
    def is_encrypted(self) -> bool:
        """Whether the value is the ciphertext of a Pulsar producer."""
        return reserved.ENCRYPTION in self.properties


class Columns(msgspec.Struct, frozen=True):
    """Decoded records, with one sequence per field. Sequence deltas are relative to the batch's first."""

    positions: Sequence[int]
    keys: Sequence[str | None]
    values: Sequence[bytes | None]
    sequence_deltas: Sequence[int]
    event_times_ms: Sequence[int]
    properties: Sequence[Mapping[str, str]]


class RecordFields(Protocol):
    """The fields of a `Record`. A producer encodes its own objects instead of copying them."""

    @property
    def key(self) -> str | None: ...
    @property
    def value(self) -> bytes | None: ...
    @property
    def sequence(self) -> int: ...
    @property
    def event_time_ms(self) -> int: ...
    @property
    def properties(self) -> Mapping[str, str]: ...


def encode_batch(
    records: Sequence[RecordFields],
    *,
    published_at_ms: int,
    codec: Codec = Codec.NONE,
    bucket_starts: Sequence[int] = (),
    keyless_hash: int | None = None,
    deliver_at_ms: int = 0,
    attributes: BatchAttributes = NO_ATTRIBUTES,
) -> bytes:
    """Encode records as a batch, preserving their order.

    Args:
        records: The records, either all keyed or all keyless.
        published_at_ms: The publish time, in Unix milliseconds.
        codec: The compression for each sub-block.
        bucket_starts: The ascending start hashes of all entry buckets except the first. Empty buckets take
            no space.
        keyless_hash: The segment hash used to route a keyless batch, so that it follows splits and merges
            like a keyed one. With None, any segment accepts the batch.
        deliver_at_ms: The earliest delivery time for QUEUE subscriptions, in Unix milliseconds on the
            server's clock. 0 means no delay.
        attributes: The producer name and schema version of all records.

    Raises:
        BatchInvalid: The records cannot be represented in the batch format.
    """
    if len(records) == 1 and codec is Codec.NONE and not (bucket_starts or deliver_at_ms):
        with suppress(struct.error, UnicodeEncodeError):  # The general path explains the error.
            if single := _encode_single(records[0], published_at_ms, attributes):
                return single

    mode = _check_records(records)
    if deliver_at_ms < 0:
        raise BatchInvalid(problem=f"the delivery time {deliver_at_ms} is before 1970")

    first_sequence = records[0].sequence
    sequences = first_sequence, records[-1].sequence
    try:
        keys = [] if mode is Mode.KEYLESS else [(record.key or "").encode() for record in records]
        hashes = None if mode is Mode.KEYLESS else list(map(encoded_key_hash, keys))

        blocks = []
        for start, end, positions in _group(hashes, len(records), bucket_starts):
            plain = _pack_records(pick(records, positions), pick(keys, positions), positions, first_sequence)
            blocks.append((start, end, len(positions), plain))

        bounds = _hash_bounds(hashes, keyless_hash)
        return _join_blocks(
            blocks, codec, mode, bounds, sequences, published_at_ms, deliver_at_ms, attributes
        )
    except (struct.error, UnicodeEncodeError) as error:
        problem = find_oversized_text((record.key, record.properties) for record in records)
        raise BatchInvalid(problem=problem or f"a field cannot be encoded: {error}") from error


def encode_pairs(
    keys: Sequence[bytes],
    values: Sequence[bytes],
    hashes: Sequence[int],
    *,
    first_sequence: int,
    published_at_ms: int,
    codec: Codec = Codec.NONE,
) -> bytes:
    """Like `encode_batch`, for valid records that have only a key, a value and consecutive sequence ids.

    It takes columns, so that it needs no object per record. `hashes` has the `key_hash` of each key.
    """
    positions = range(len(keys))
    plain = _pack_block(positions, keys, values, value_lengths=map(len, values), deltas=positions)

    blocks = [(0, MAX_HASH, len(positions), plain)]
    sequences = first_sequence, first_sequence + len(keys) - 1
    return _join_blocks(blocks, codec, Mode.KEYED, _hash_bounds(hashes, None), sequences, published_at_ms)


SINGLE_COLUMNS = struct.Struct(">BHqIIH")
"""The flags and columns of a sub-block whose only record has a key and a sequence id, but no properties."""


def _encode_single(record: RecordFields, published_at_ms: int, attributes: BatchAttributes) -> bytes | None:
    """Encode the usual batch of a producer that waits for each send. Return None for another record."""
    value = record.value
    sequence = record.sequence
    if record.key is None or value is None or sequence < 0 or record.properties:
        return None

    key = record.key.encode()
    # The zeros are the flags, the position and the sequence delta.
    block = SINGLE_COLUMNS.pack(0, 0, record.event_time_ms, len(value), 0, len(key)) + key + value

    hash16 = encoded_key_hash(key) >> 16
    header = encode_header(
        codec=Codec.NONE,
        mode=Mode.KEYED,
        hashes=(hash16, hash16),
        sequences=(sequence, sequence),
        published_at_ms=published_at_ms,
        buckets=[BucketEntry(0, MAX_HASH, 1, len(block), len(block), crc32c(block))],
        attributes=attributes,
    )
    return _check_size(header + block, len(block))


def _join_blocks(
    blocks: Sequence[tuple[int, int, int, bytes]],
    codec: Codec,
    mode: Mode,
    hashes: tuple[int, int],
    sequences: tuple[int, int],
    published_at_ms: int,
    deliver_at_ms: int = 0,
    attributes: BatchAttributes = NO_ATTRIBUTES,
) -> bytes:
    """Build a batch from the (start hash, end hash, count, uncompressed bytes) of each sub-block."""
    stored_blocks = []
    entries = []
    uncompressed_bytes = 0
    for start, end, count, plain in blocks:
        stored = compress(plain, codec)
        stored_blocks.append(stored)
        uncompressed_bytes += len(plain)
        entries.append(BucketEntry(start, end, count, len(stored), len(plain), crc32c(stored)))

    header = encode_header(
        codec=codec,
        mode=mode,
        hashes=hashes,
        sequences=sequences,
        published_at_ms=published_at_ms,
        buckets=entries,
        deliver_at_ms=deliver_at_ms,
        attributes=attributes,
    )
    return _check_size(b"".join([header, *stored_blocks]), uncompressed_bytes)


def decode_batch(data: bytes | memoryview) -> list[Record]:
    """Decode all records in publish order, or raise BatchInvalid."""
    header = decode_header(data)
    return _to_records(decode_columns(header, data), header)


def decode_columns(header: BatchHeader, data: bytes | memoryview) -> Columns:
    """Decode the fields of all records in publish order, or raise BatchInvalid."""
    blocks = decode_blocks(header, data)
    if len(blocks) == 1:
        return blocks[0]

    # For each field, this has one part per sub-block. The first field is the positions.
    _, *fields = zip(*map(msgspec.structs.astuple, blocks), strict=True)
    merged_fields = [in_publish_order(blocks, parts) for parts in fields]
    return Columns(range(header.count), *merged_fields)


def decode_blocks(header: BatchHeader, data: bytes | memoryview, *, properties: bool = True) -> list[Columns]:
    """Decode the fields of each sub-block, or raise BatchInvalid. Leaving out properties saves time."""
    blocks = []
    start = header.size
    batch = bytes(data)
    for entry in header.buckets:
        blocks.append(_decode_columns(header, entry, batch, start, start + entry.stored_bytes, properties))
        start += entry.stored_bytes
    return blocks


def in_publish_order(blocks: Sequence[Columns], parts: Iterable[Iterable[Item]]) -> list[Item]:
    """Merge one item per record of each sub-block. Raises BatchInvalid if two have the same position."""
    if len(blocks) == 1:
        return list(*parts)

    merged: list[Any] = [_MISSING] * sum([len(block.positions) for block in blocks])
    for block, items in zip(blocks, parts, strict=True):
        for position, item in zip(block.positions, items, strict=True):
            merged[position] = item

    if any(map(is_, merged, repeat(_MISSING))):
        raise BatchInvalid(problem="two records have the same position")
    return merged


def find_oversized_text(texts: Iterable[tuple[str | None, Mapping[str, str]]]) -> str | None:
    """Describe the first oversized key or property among (key, properties) pairs, or return None."""
    for key, properties in texts:
        if key is not None and (problem := describe_if_oversized("a key", key)):
            return problem
        if len(properties) > MAX_PROPERTIES:
            return TOO_MANY_PROPERTIES

        for name, value in properties.items():
            label = f"the property {name[:MAX_SHOWN_CHARACTERS]!r}"
            problem = describe_if_oversized("a property name", name) or describe_if_oversized(label, value)
            if problem:
                return problem
    return None


def describe_if_oversized(label: str, text: str) -> str | None:
    size = len(text.encode(errors="replace"))
    if size <= MAX_TEXT_BYTES:
        return None
    return f"{label} has {size} bytes, but the limit is {MAX_TEXT_BYTES}; put large data in the message value"


def _check_records(records: Sequence[RecordFields]) -> Mode:
    if not 1 <= len(records) <= MAX_RECORDS:
        raise BatchInvalid(problem=f"it has {len(records)} records, but must have 1 to {MAX_RECORDS}")

    is_keyless = records[0].key is None
    first_sequence = records[0].sequence
    if first_sequence < NO_SEQUENCE:
        raise BatchInvalid(problem=f"the sequence {first_sequence} is below {NO_SEQUENCE}")

    previous_sequence = first_sequence
    for record in records[1:]:
        if (record.key is None) is not is_keyless:
            raise BatchInvalid(problem="keyed and keyless records cannot share a batch")
        if first_sequence == NO_SEQUENCE:
            if record.sequence != NO_SEQUENCE:
                raise BatchInvalid(problem="either all records or none must have a sequence number")
        elif record.sequence <= previous_sequence:
            raise BatchInvalid(problem="sequence numbers must be strictly increasing")
        previous_sequence = record.sequence

    return Mode.KEYLESS if is_keyless else Mode.KEYED


def _check_starts(bucket_starts: Sequence[int]) -> list[int]:
    starts = [0, *bucket_starts]
    if len(starts) > MAX_BUCKETS or starts[-1] > MAX_HASH or not all(map(lt, starts, starts[1:])):
        raise BatchInvalid(
            problem=f"entry buckets must ascend within 1..{MAX_HASH}, at most {MAX_BUCKETS} of them"
        )
    return starts


def _check_size(batch: bytes, uncompressed_bytes: int) -> bytes:
    if len(batch) > MAX_BATCH_BYTES or uncompressed_bytes > MAX_UNCOMPRESSED_BYTES:
        raise BatchInvalid(
            problem=f"{len(batch)} bytes ({uncompressed_bytes} uncompressed) exceed the batch size limit"
        )
    return batch


def _group(
    hashes: Sequence[int] | None, count: int, bucket_starts: Sequence[int]
) -> list[tuple[int, int, Sequence[int]]]:
    """Return (start hash, end hash, record positions) for each non-empty entry bucket."""
    starts = _check_starts(bucket_starts) if bucket_starts else None
    if hashes is None or starts is None:
        return [(0, MAX_HASH, range(count))]

    ends = [*(start - 1 for start in starts[1:]), MAX_HASH]
    members = group_positions([key_hash32 & 0xFFFF for key_hash32 in hashes], starts)
    return [(start, end, group) for start, end, group in zip(starts, ends, members, strict=True) if group]


def group_positions(numbers: Sequence[int], starts: Sequence[int]) -> list[list[int]]:
    """Return the positions of the numbers in each range. `starts` ascend from 0."""
    members: list[list[int]] = [[] for _ in starts]
    boundaries = starts[1:]
    for position, number in enumerate(numbers):
        members[bisect_right(boundaries, number)].append(position)
    return members


def pick(column: Sequence[Item], positions: Sequence[int]) -> Sequence[Item]:
    """Return the items at one or more ascending positions."""
    if len(positions) >= len(column):
        return column
    if len(positions) == 1:  # `itemgetter` would return the bare item.
        return [column[positions[0]]]

    items: Sequence[Item] = itemgetter(*positions)(column)
    return items


def _hash_bounds(hashes: Sequence[int] | None, keyless_hash: int | None) -> tuple[int, int]:
    if hashes is not None:
        return min(hashes) >> 16, max(hashes) >> 16
    return (0, MAX_HASH) if keyless_hash is None else (keyless_hash, keyless_hash)


# Sub-block layout: flags, one column per field, then the bytes of the keys, values and properties.


@lru_cache(maxsize=1_024)
def column_formats(count: int) -> tuple[struct.Struct, struct.Struct, struct.Struct]:
    """Return the formats of columns with `count` numbers of the types u16, u32 and i64."""
    return struct.Struct(f">{count}H"), struct.Struct(f">{count}I"), struct.Struct(f">{count}q")


def _pack_records(
    records: Sequence[RecordFields], keys: Sequence[bytes], positions: Sequence[int], first_sequence: int
) -> bytes:
    values = []
    value_lengths = []
    event_times = []
    deltas = []
    has_properties = False

    for record in records:
        value = record.value
        values.append(value or b"")
        value_lengths.append(NULL_LENGTH if value is None else len(value))
        event_times.append(record.event_time_ms)
        deltas.append(record.sequence - first_sequence)
        if record.properties:
            has_properties = True

    properties = [_pack_properties(record.properties) for record in records] if has_properties else []
    stored_deltas = () if first_sequence == NO_SEQUENCE else deltas
    return _pack_block(positions, keys, values, value_lengths, stored_deltas, event_times, properties)


def _pack_block(
    positions: Sequence[int],
    keys: Sequence[bytes],
    values: Sequence[bytes],
    value_lengths: Iterable[int],
    deltas: Sequence[int],
    event_times: Sequence[int] = (),
    properties: Sequence[bytes] = (),
) -> bytes:
    u16, u32, i64 = column_formats(len(positions))
    columns = (
        bytes([HAS_PROPERTIES if properties else 0]),
        u16.pack(*positions),
        i64.pack(*event_times) if event_times else bytes(i64.size),
        u32.pack(*value_lengths),
        u32.pack(*deltas) if deltas else b"",
        u16.pack(*map(len, keys)) if keys else b"",
        u32.pack(*map(len, properties)) if properties else b"",
    )
    return b"".join([*columns, *keys, *values, *properties])


def _pack_properties(properties: Mapping[str, str]) -> bytes:
    if len(properties) > MAX_PROPERTIES:
        raise TooManyProperties(problem=TOO_MANY_PROPERTIES)
    parts = []
    for name, value in properties.items():
        for text in (name.encode(), value.encode()):
            parts += [struct.pack(">H", len(text)), text]
    return b"".join(parts)


class _ThreadZstd(threading.local):
    """Creating a compressor takes about as long as compressing a small block, so each thread keeps one."""

    def __init__(self) -> None:
        self.compressor = zstd.ZstdCompressor(_COMPRESSION_LEVEL)


_thread_zstd = _ThreadZstd()


def compress(plain: bytes, codec: Codec) -> bytes:
    if codec is Codec.NONE:
        return plain
    return _thread_zstd.compressor.compress(plain, zstd.ZstdCompressor.FLUSH_FRAME)


def decompress(stored: bytes, entry: BucketEntry, codec: Codec) -> bytes:
    try:
        plain = stored if codec is Codec.NONE else _decompress_frame(stored, entry.uncompressed_bytes)
    except zstd.ZstdError as error:
        raise BatchInvalid(problem=f"a sub-block cannot be decompressed: {error}") from error

    if len(plain) != entry.uncompressed_bytes:
        raise BatchInvalid(problem="the size of a sub-block does not match the index")
    return plain


def _decompress_frame(stored: bytes, size_bytes: int) -> bytes:
    """Unlike `zstd.decompress`, accept only one frame, and allocate no more than the index declares."""
    if zstd.get_frame_info(stored).decompressed_size != size_bytes:
        raise BatchInvalid(problem="the declared size of a compressed sub-block does not match the index")

    decompressor = zstd.ZstdDecompressor()
    plain = decompressor.decompress(stored, max_length=size_bytes + 1)
    if not decompressor.eof or decompressor.unused_data:
        raise BatchInvalid(problem="a compressed sub-block is not exactly one frame")
    return plain


def decode_block(header: BatchHeader, index: int, stored: bytes) -> tuple[tuple[int, ...], list[Record]]:
    """Decode a stored sub-block into its batch positions and records, or raise BatchInvalid."""
    columns = _decode_columns(header, header.buckets[index], stored, 0, len(stored))
    return tuple(columns.positions), _to_records(columns, header)


def _to_records(columns: Columns, header: BatchHeader) -> list[Record]:
    sequences = [header.first_sequence + delta for delta in columns.sequence_deltas]
    return list(
        map(Record, columns.keys, columns.values, sequences, columns.event_times_ms, columns.properties)
    )


def _decode_columns(
    header: BatchHeader, entry: BucketEntry, data: bytes, start: int, end: int, properties: bool = True
) -> Columns:
    """Decode the sub-block in `data[start:end]`. An uncompressed one is read in place."""
    check_block(entry, memoryview(data)[start:end])
    if header.codec is not Codec.NONE or end - start != entry.uncompressed_bytes:
        data = decompress(data[start:end], entry, header.codec)
        start, end = 0, entry.uncompressed_bytes

    try:
        columns = ColumnReader(data, offset=start + 1, end=end)
        return _unpack_block(data[start], columns, header, entry.count, properties)
    except (struct.error, UnicodeDecodeError, IndexError) as error:
        raise BatchInvalid(problem=f"a sub-block cannot be decoded: {error}") from error


def decode_keys(header: BatchHeader, index: int, data: bytes | memoryview) -> list[str]:
    """Decode only the keys of a sub-block, or raise BatchInvalid.

    The batch must be keyed, and the caller must have verified its checksums.
    """
    start, end = header.block_bounds(index)
    entry = header.buckets[index]
    plain = decompress(bytes(data[start:end]), entry, header.codec)

    # The key lengths follow the flags, the mandatory columns and any sequence deltas.
    bytes_per_record = _FIXED_BYTES + (0 if header.first_sequence == NO_SEQUENCE else 4)
    try:
        u16, u32, _ = column_formats(entry.count)
        columns = ColumnReader(plain, offset=1 + bytes_per_record * entry.count)
        key_lengths = columns.numbers(u16)

        has_properties = plain[0]
        if has_properties:
            columns.skip(u32)
        return columns.texts(key_lengths)
    except (struct.error, UnicodeDecodeError, IndexError) as error:
        raise BatchInvalid(problem=f"a sub-block cannot be decoded: {error}") from error


def _unpack_block(
    flags: int, columns: ColumnReader, header: BatchHeader, count: int, with_properties: bool
) -> Columns:
    if flags & ~HAS_PROPERTIES:
        raise BatchInvalid(problem=f"a sub-block has unknown flags {flags:#04x}")

    u16, u32, i64 = column_formats(count)
    positions = columns.numbers(u16)
    event_times = columns.numbers(i64)
    value_lengths = columns.numbers(u32)
    deltas = (0,) * count if header.first_sequence == NO_SEQUENCE else columns.numbers(u32)
    key_lengths = columns.numbers(u16) if header.mode is Mode.KEYED else None
    property_lengths = columns.numbers(u32) if flags else ()

    keys: Sequence[str | None] = (None,) * count if key_lengths is None else columns.texts(key_lengths)
    values = columns.nullable_slices(value_lengths)
    if property_lengths and with_properties:
        properties = list(map(unpack_properties, columns.slices(property_lengths)))
    else:
        properties = [_NO_PROPERTIES] * count
        columns.skip_bytes(sum(property_lengths))

    columns.check_end()
    _check_order(positions, header)
    return Columns(positions, keys, values, deltas, event_times, properties)


def _check_order(positions: tuple[int, ...], header: BatchHeader) -> None:
    if positions[-1] >= header.count or not all(map(lt, positions, positions[1:])):
        raise BatchInvalid(problem="the record positions in a sub-block are out of order or out of range")


def unpack_properties(packed: bytes) -> Properties:
    texts = []
    offset = 0
    while offset < len(packed):
        (length,) = struct.unpack_from(">H", packed, offset)
        text = packed[offset + 2 : offset + 2 + length]
        if len(text) != length:
            raise BatchInvalid(problem="a property is truncated")
        texts.append(text.decode())
        offset += 2 + length

    if len(texts) % 2:
        raise BatchInvalid(problem="a property has no value")
    return Properties(zip(texts[::2], texts[1::2], strict=True))


class ColumnReader:
    """A sequential, bounds-checked reader for the columns of a sub-block."""

    def __init__(self, plain: bytes, *, offset: int = 1, end: int | None = None) -> None:
        self._plain = plain
        self._offset = offset
        self._end = len(plain) if end is None else end

    def skip(self, column: struct.Struct) -> Self:
        return self.skip_bytes(column.size)

    def skip_bytes(self, size: int) -> Self:
        self._offset += size
        return self

    def numbers(self, column: struct.Struct) -> tuple[int, ...]:
        numbers = column.unpack_from(self._plain, self._offset)
        self._offset += column.size
        return numbers

    def slices(self, lengths: Sequence[int]) -> list[bytes]:
        stream = BytesIO(self._plain)  # Its `read` cuts the slices without running Python code for each.
        stream.seek(self._offset)
        self._offset += sum(lengths)
        if self._offset > self._end:
            raise BatchInvalid(problem="a sub-block is shorter than its declared lengths")
        return list(map(stream.read, lengths))

    def bounds(self, lengths: Sequence[int]) -> list[int]:
        """Skip fields of these lengths. Return the offset of each, followed by the end of the last."""
        bounds = list(accumulate(lengths, initial=self._offset))
        self._offset = bounds[-1]
        return bounds

    def nullable_slices(self, lengths: Sequence[int]) -> Sequence[bytes | None]:
        if sum(lengths) < NULL_LENGTH:  # Faster than searching.
            return self.slices(lengths)
        present = iter(self.slices([length for length in lengths if length != NULL_LENGTH]))
        return [None if length == NULL_LENGTH else next(present) for length in lengths]

    def texts(self, lengths: Sequence[int]) -> list[str]:
        (joined,) = self.slices([sum(lengths)])
        if joined.isascii():  # Each byte is a character, so one call can decode them all.
            return list(map(StringIO(joined.decode(), newline="").read, lengths))
        return list(map(bytes.decode, map(BytesIO(joined).read, lengths)))

    def check_end(self) -> None:
        if self._offset != self._end:
            raise BatchInvalid(problem="a sub-block is longer than its declared lengths")
