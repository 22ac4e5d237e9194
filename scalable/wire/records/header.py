"""The record batch header (see docs/reference/batch-format.md).

The server can route and deliver a batch by reading only its header. The header checksum covers the index,
and the index contains the checksum of each sub-block, so together they cover the whole batch.
"""

import struct
from collections.abc import Sequence
from contextlib import suppress
from enum import IntEnum
from itertools import starmap
from typing import Any

import msgspec
from crc32c import crc32c

from scalable.domain.errors import BatchInvalid
from scalable.domain.keyspace import MAX_HASH

MAGIC = b"SB"
VERSION = 1
VERSION_DELAYED = 2
"""Version 1 plus a delivery time. Used only for delayed batches."""
VERSION_ATTRIBUTES = 3
"""Version 2 plus attributes. Used only for batches that have some. The delivery time can be 0."""
MAX_PRODUCER_NAME_BYTES = 1_024
MAX_RECORDS = 65_535
MAX_UNBATCHED_RECORDS = 512
MAX_BUCKETS = 1_024
MAX_BATCH_BYTES = 8 * 1024 * 1024
MAX_UNCOMPRESSED_BYTES = 32 * 1024 * 1024
BATCH_OVERHEAD_BYTES = 1024 * 1024
"""Space for keys, properties and small messages in a batch that holds a message of the maximum size."""
NO_SEQUENCE = -1

_FIXED = struct.Struct(">2sBBBBHIHHqqqI")
_FIXED_DELAYED = struct.Struct(">2sBBBBHIHHqqqqI")
_ENTRY = struct.Struct(">HHIIII")
_ATTRIBUTES = struct.Struct(">qH")
_CRC = struct.Struct(">I")
_UNBATCHED_BYTES = slice(5, 6)
_COUNT_BYTES = slice(8, 12)
_MAX_SPAN = 2**32 - 1


class Codec(IntEnum):
    """The compression applied to each sub-block."""

    NONE = 0
    ZSTD = 1


class Mode(IntEnum):
    """Whether a batch's records have keys. Keyed and keyless records never share a batch."""

    KEYED = 0
    KEYLESS = 1


_CODECS = tuple(Codec)
_MODES = tuple(Mode)


class BucketEntry(msgspec.Struct, frozen=True, gc=False):
    """The index entry of a sub-block. `start` and `end` are bucket hashes (low 16 bits of the key hash)."""

    start: int
    end: int
    count: int
    stored_bytes: int
    uncompressed_bytes: int
    crc: int


class BatchAttributes(msgspec.Struct, frozen=True, gc=False):
    """What a producer states about all records of a batch. Schema versions are numbered per topic.

    If the batch `is_unbatched`, each record was sent on its own, and Pulsar's consumers receive it that way.
    """

    producer_name: str = ""
    schema_version: int | None = None
    is_unbatched: bool = False


NO_ATTRIBUTES = BatchAttributes()


class BatchHeader(msgspec.Struct, frozen=True, gc=False):
    """A decoded batch header.

    `hash_min` and `hash_max` are segment hashes (high 16 bits of the key hash). In a keyless batch, both
    are the routing hash, or they are 0 and 65535 if the producer used none. `crc` is the header checksum.
    QUEUE subscriptions delay the records until `deliver_at_ms`, where 0 means no delay.
    """

    version: int
    codec: Codec
    mode: Mode
    count: int
    hash_min: int
    hash_max: int
    first_sequence: int
    last_sequence: int
    published_at_ms: int
    uncompressed_bytes: int
    buckets: tuple[BucketEntry, ...]
    crc: int
    deliver_at_ms: int = 0
    attributes: BatchAttributes = NO_ATTRIBUTES

    @property
    def size(self) -> int:
        """The header length in bytes, which is also the offset of the first sub-block."""
        size = _fixed_struct(self.version).size + len(self.buckets) * _ENTRY.size + _CRC.size
        if self.version == VERSION_ATTRIBUTES:
            size += _ATTRIBUTES.size + len(self.attributes.producer_name.encode())
        return size

    @property
    def unrouted(self) -> bool:
        """Whether the batch has neither keys nor a routing hash, so that any segment accepts it."""
        return self.mode is Mode.KEYLESS and self.hash_min == 0 and self.hash_max == MAX_HASH

    def block_bounds(self, index: int) -> tuple[int, int]:
        """Return the [start, end) byte offsets of a sub-block within the batch."""
        start = self.size + sum(entry.stored_bytes for entry in self.buckets[:index])
        return start, start + self.buckets[index].stored_bytes


def encode_header(
    *,
    codec: Codec,
    mode: Mode,
    hashes: tuple[int, int],
    sequences: tuple[int, int],
    published_at_ms: int,
    buckets: Sequence[BucketEntry],
    deliver_at_ms: int = 0,
    attributes: BatchAttributes = NO_ATTRIBUTES,
) -> bytes:
    """Encode a header, including its index and checksum."""
    if attributes != NO_ATTRIBUTES:
        version = VERSION_ATTRIBUTES
        encoded_attributes = _encode_attributes(attributes)
    else:
        version = VERSION_DELAYED if deliver_at_ms else VERSION
        encoded_attributes = b""

    index = []
    count = 0
    uncompressed_bytes = 0
    for entry in buckets:
        index.append(_ENTRY.pack(*msgspec.structs.astuple(entry)))
        count += entry.count
        uncompressed_bytes += entry.uncompressed_bytes

    format_fields = MAGIC, version, codec, mode, attributes.is_unbatched
    times = (published_at_ms,) if version == VERSION else (published_at_ms, deliver_at_ms)
    fixed = _fixed_struct(version).pack(
        *format_fields, len(buckets), count, *hashes, *sequences, *times, uncompressed_bytes
    )

    head = fixed + b"".join(index) + encoded_attributes
    return head + _CRC.pack(crc32c(head))


def _encode_attributes(attributes: BatchAttributes) -> bytes:
    name = attributes.producer_name.encode()
    version = attributes.schema_version
    if len(name) > MAX_PRODUCER_NAME_BYTES:
        raise BatchInvalid(problem=f"its producer name has more than {MAX_PRODUCER_NAME_BYTES} bytes")
    return _ATTRIBUTES.pack(-1 if version is None else version, len(name)) + name


def _decode_attributes(data: bytes | memoryview, start: int) -> tuple[BatchAttributes, int]:
    """Return the attributes at `start`, and the offset of the checksum that follows them."""
    with suppress(struct.error, UnicodeDecodeError):
        version, name_bytes = _ATTRIBUTES.unpack_from(data, start)
        end = start + _ATTRIBUTES.size + name_bytes
        is_valid = version >= -1 and name_bytes <= MAX_PRODUCER_NAME_BYTES and end + _CRC.size <= len(data)
        if is_valid:
            name = str(data[end - name_bytes : end], "utf-8")
            schema_version = None if version == -1 else version
            return BatchAttributes(name, schema_version, peek_is_unbatched(data)), end
    raise BatchInvalid(problem="its attributes are truncated or out of range")


def decode_header(data: bytes | memoryview) -> BatchHeader:
    """Decode and validate a header without reading the body, or raise BatchInvalid."""
    fixed = _fixed_struct(data[2] if len(data) > 2 else VERSION)
    if len(data) < fixed.size:
        raise BatchInvalid(problem=f"a header must have at least {fixed.size} bytes")
    magic, version, codec, mode, unbatched, bucket_count, *numbers = fixed.unpack_from(data)
    _check_format(magic, version, codec, mode, unbatched)

    index_end = fixed.size + bucket_count * _ENTRY.size
    if not 1 <= bucket_count <= MAX_BUCKETS or len(data) < index_end + _CRC.size:
        raise BatchInvalid(
            problem=f"the sub-block count {bucket_count} is out of range or the index is truncated"
        )

    if version == VERSION_ATTRIBUTES:
        attributes, crc_start = _decode_attributes(data, index_end)
    else:
        attributes = NO_ATTRIBUTES
        crc_start = index_end

    (crc,) = _CRC.unpack_from(data, crc_start)
    if crc32c(data[:crc_start]) != crc:
        raise BatchInvalid(problem="the header's checksum does not match")

    entries = tuple(starmap(BucketEntry, _ENTRY.iter_unpack(data[fixed.size : index_end])))
    # Without the delivery time, `numbers` has the header's fields from `count` to `uncompressed_bytes`.
    deliver_at_ms = 0 if version == VERSION else numbers.pop(-2)
    fields: Any = version, _CODECS[codec], _MODES[mode], *numbers, entries, crc, deliver_at_ms, attributes
    header = BatchHeader(*fields)

    problem = _find_header_problem(header) or _find_index_problem(header, len(data))
    if problem:
        raise BatchInvalid(problem=problem)
    return header


def with_schema_version(batch: bytes, version: int | None) -> bytes:
    """Give a batch this schema version, unless it has one. A corrupt batch is left for its reader to find."""
    if version is None:
        return batch

    try:
        header = decode_header(batch)
    except BatchInvalid:
        return batch
    if header.attributes.schema_version is not None:
        return batch

    head = encode_header(
        codec=header.codec,
        mode=header.mode,
        hashes=(header.hash_min, header.hash_max),
        sequences=(header.first_sequence, header.last_sequence),
        published_at_ms=header.published_at_ms,
        buckets=header.buckets,
        deliver_at_ms=header.deliver_at_ms,
        attributes=msgspec.structs.replace(header.attributes, schema_version=version),
    )

    body = memoryview(batch)[header.size :]
    return head + body if len(head) + len(body) <= MAX_BATCH_BYTES else batch


def check_batch(data: bytes | memoryview) -> BatchHeader:
    """Decode the header and verify all checksums without decoding the records, or raise BatchInvalid."""
    header = decode_header(data)
    start = header.size
    for entry in header.buckets:
        check_block(entry, data[start : start + entry.stored_bytes])
        start += entry.stored_bytes
    return header


def check_block(entry: BucketEntry, stored: bytes | memoryview) -> None:
    """Raise BatchInvalid if a stored sub-block does not match its checksum."""
    if crc32c(stored) != entry.crc:
        raise BatchInvalid(problem=f"the checksum of the sub-block {entry.start}-{entry.end} does not match")


def peek_uncompressed_bytes(batch: bytes) -> int:
    """Return a batch's uncompressed size without validating it, or its length if the header is truncated."""
    try:
        fixed = _fixed_struct(batch[len(MAGIC)])
        return int(fixed.unpack_from(batch)[-1])  # The size is the last field in every version.
    except IndexError, struct.error:
        return len(batch)


def peek_count(batch: bytes) -> int:
    """Return a batch's number of records without validating it."""
    return int.from_bytes(batch[_COUNT_BYTES])


def peek_is_unbatched(batch: bytes | memoryview) -> bool:
    """Return `BatchAttributes.is_unbatched` without validating the batch."""
    return any(batch[_UNBATCHED_BYTES])


def _fixed_struct(version: int) -> struct.Struct:
    return _FIXED_DELAYED if VERSION < version <= VERSION_ATTRIBUTES else _FIXED


def _check_format(magic: bytes, version: int, codec: int, mode: int, unbatched: int) -> None:
    if magic != MAGIC:
        raise BatchInvalid(problem="it does not start with the magic bytes SB")
    if not VERSION <= version <= VERSION_ATTRIBUTES:
        raise BatchInvalid(
            problem=f"version {version} is unknown; supported versions are {VERSION} to {VERSION_ATTRIBUTES}"
        )
    if codec >= len(_CODECS):
        raise BatchInvalid(problem=f"codec {codec} is unknown")

    max_unbatched = 1 if version == VERSION_ATTRIBUTES else 0
    if mode >= len(_MODES) or unbatched > max_unbatched:
        raise BatchInvalid(problem=f"mode {mode} or unbatched flag {unbatched} is unknown")


def _find_header_problem(header: BatchHeader) -> str | None:
    max_records = MAX_UNBATCHED_RECORDS if header.attributes.is_unbatched else MAX_RECORDS
    if not 1 <= header.count <= max_records:
        return f"it has {header.count} records, but must have 1 to {max_records}"
    if header.hash_min > header.hash_max:
        return "its minimum hash is greater than its maximum hash"

    min_deliver_at_ms = 1 if header.version == VERSION_DELAYED else 0
    if header.deliver_at_ms < min_deliver_at_ms:
        return f"the delivery time {header.deliver_at_ms} must be positive"

    first = header.first_sequence
    last = header.last_sequence
    if first == NO_SEQUENCE or last == NO_SEQUENCE:
        return None if first == last else "the first and last sequence must both be set or both be unset"
    if not 0 <= first <= last or not header.count - 1 <= last - first <= _MAX_SPAN:
        return f"the sequence range {first}..{last} is invalid for {header.count} records"
    return None


def _find_index_problem(header: BatchHeader, total_bytes: int) -> str | None:
    count = 0
    uncompressed_bytes = 0
    stored_bytes = header.size
    previous_end = -1
    for entry in header.buckets:
        if entry.start > entry.end or not entry.count:
            return "a sub-block is empty or ends before it starts"
        if previous_end >= entry.start:
            return "its sub-blocks overlap or are out of order"
        count += entry.count
        uncompressed_bytes += entry.uncompressed_bytes
        stored_bytes += entry.stored_bytes
        previous_end = entry.end

    if count != header.count:
        return "the record counts of its sub-blocks do not match the header"
    if uncompressed_bytes != header.uncompressed_bytes:
        return "the uncompressed sizes of its sub-blocks do not match the header"
    if header.uncompressed_bytes > MAX_UNCOMPRESSED_BYTES or total_bytes > MAX_BATCH_BYTES:
        return f"it is larger than {MAX_BATCH_BYTES} bytes, or {MAX_UNCOMPRESSED_BYTES} uncompressed"
    if stored_bytes != total_bytes:
        return "its length does not match its index"
    return None
