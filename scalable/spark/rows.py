"""Convert stored batches to Arrow batches, a column at a time."""

import struct
from array import array
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate

import pyarrow as pa
import pyarrow.compute as pc

from scalable.client.reading.slices import SegmentSlice
from scalable.domain.errors import BatchInvalid
from scalable.wire.records import reserved
from scalable.wire.records.batch import NULL_LENGTH, Mode, decode_batch, decode_header, unpack_properties
from scalable.wire.records.header import peek_count, peek_uncompressed_bytes
from scalable.wire.records.packed import PackedColumns

STEP_BYTES = 4 * 1024 * 1024
STEP_ROWS = 50_000

SCHEMA = (
    "segment_id bigint, offset bigint, key string, value binary, sequence bigint, event_time timestamp,"
    " published_at timestamp, properties map<string, string>, timestamp timestamp,"
    " schema_version bigint, encrypted boolean"
)
_MAX_TIME_MS = 2**63 // 1000
_TIME = pa.timestamp("us", tz="UTC")
ARROW_SCHEMA = pa.schema(
    [
        ("segment_id", pa.int64()),
        ("offset", pa.int64()),
        ("key", pa.string()),
        ("value", pa.binary()),
        ("sequence", pa.int64()),
        ("event_time", _TIME),
        ("published_at", _TIME),
        ("properties", pa.map_(pa.string(), pa.string())),
        ("timestamp", _TIME),
        ("schema_version", pa.int64()),
        ("encrypted", pa.bool_()),
    ]
)


def to_rows(part: SegmentSlice, batches: Iterable[tuple[int, bytes]]) -> Iterator[pa.RecordBatch]:
    """Convert the result of `read_slice`. Raises BatchInvalid."""
    for step in _steps(batches):
        try:
            rows = _convert(part.segment_id, step)
        except BatchInvalid, ValueError, struct.error:
            for base_offset, data in step:  # Find the batch, so that the error says how to skip it.
                try:
                    decode_batch(data)
                except BatchInvalid as error:
                    raise error.stored_at(part.segment_id, base_offset) from error
            raise

        # The first and the last batch can extend past the slice.
        first = pc.less(rows["offset"], part.first).true_count
        end = pc.less(rows["offset"], part.end).true_count
        if first < end:
            yield rows[first:end]


def _steps(batches: Iterable[tuple[int, bytes]]) -> Iterator[list[tuple[int, bytes]]]:
    """Decode in steps, because a page of compressed batches can hold more than an executor's memory."""
    step = []
    size_bytes = count = 0
    for base_offset, data in batches:
        step.append((base_offset, data))
        size_bytes += peek_uncompressed_bytes(data)
        count += peek_count(data)
        if size_bytes >= STEP_BYTES or count >= STEP_ROWS:
            yield step
            step = []
            size_bytes = count = 0
    if step:
        yield step


def _convert(segment_id: int, batches: Sequence[tuple[int, bytes]]) -> pa.RecordBatch:
    headers = [decode_header(data) for _, data in batches]
    packed = PackedColumns()
    for header, (_, data) in zip(headers, batches, strict=True):
        packed.add(header, data)
    batch_ends = pa.array(accumulate(header.count for header in headers), pa.int32())

    def per_row(per_batch: Iterable[int | None]) -> pa.Array:
        """Repeat each batch's value for each of its rows."""
        runs = pa.RunEndEncodedArray.from_arrays(batch_ends, pa.array(per_batch, pa.int64()))
        return pc.run_end_decode(runs)

    positions = _numbers(packed.positions)
    value_lengths = _numbers(packed.value_lengths)
    event_times_ms = _numbers(packed.event_times_ms)
    if pc.greater_equal(positions, per_row(header.count for header in headers)).true_count:
        raise BatchInvalid(problem="a record position is out of range")

    has_key = pc.equal(per_row(header.mode for header in headers), Mode.KEYED.value)
    event_times = _timestamps(pc.if_else(pc.equal(event_times_ms, 0), None, event_times_ms))
    publish_times = _timestamps(per_row(header.published_at_ms for header in headers))
    properties, is_encrypted = _properties(packed)

    columns = {
        "segment_id": pa.repeat(segment_id, len(positions)),
        "offset": pc.add(per_row(base_offset for base_offset, _ in batches), positions),
        "key": _binaries(packed.keys, _numbers(packed.key_lengths), has_key).cast(pa.string()),
        "value": _binaries(packed.values, value_lengths, pc.not_equal(value_lengths, NULL_LENGTH)),
        "sequence": pc.add(
            per_row(header.first_sequence for header in headers), _numbers(packed.sequence_deltas)
        ),
        "event_time": event_times,
        "published_at": publish_times,
        "properties": properties,
        "timestamp": pc.coalesce(event_times, publish_times),
        "schema_version": per_row(header.attributes.schema_version for header in headers),
        "encrypted": is_encrypted,
    }

    rows = pa.record_batch(columns, schema=ARROW_SCHEMA)
    if any(len(header.buckets) > 1 for header in headers):  # Such a batch stores its records by bucket.
        rows = rows.sort_by("offset")
    if pc.less_equal(rows["offset"][1:], rows["offset"][:-1]).true_count:
        raise BatchInvalid(problem="the record positions are out of order")
    return rows


def _numbers(column: array[int]) -> pa.Array:
    """Convert a packed column of integers to int64."""
    kind = {"H": pa.uint16(), "I": pa.uint32(), "q": pa.int64()}[column.typecode]
    return pa.Array.from_buffers(kind, len(column), [None, pa.py_buffer(column)]).cast(pa.int64())


def _binaries(data: bytearray, lengths: pa.Array, is_valid: pa.Array) -> pa.Array:
    """Cut concatenated values into an array of binaries, which is null where `is_valid` is false."""
    offsets = pc.cumulative_sum(pa.concat_arrays([pa.array([0]), pc.if_else(is_valid, lengths, 0)]))

    _, validity_buffer = is_valid.buffers()
    _, offsets_buffer = offsets.cast(pa.int32()).buffers()
    buffers = [validity_buffer, offsets_buffer, pa.py_buffer(data)]
    return pa.Array.from_buffers(pa.binary(), len(lengths), buffers)


def _timestamps(times_ms: pa.Array) -> pa.Array:
    """Convert milliseconds. A time beyond Spark's range becomes null, because it must not stop the query."""
    fits = pc.and_(pc.greater_equal(times_ms, -_MAX_TIME_MS), pc.less_equal(times_ms, _MAX_TIME_MS))
    return pc.multiply(pc.if_else(fits, times_ms, None), 1000).cast(_TIME)


def _properties(packed: PackedColumns) -> tuple[pa.Array, pa.Array]:
    """Return the maps and the `encrypted` column. Each distinct set of properties is parsed once."""
    lengths = _numbers(packed.property_lengths)
    encoded = _binaries(packed.properties, lengths, lengths.is_valid()).dictionary_encode()
    distinct = list(map(unpack_properties, encoded.dictionary.to_pylist()))

    maps = pa.array(distinct, ARROW_SCHEMA.field("properties").type)
    is_encrypted = pa.array([reserved.ENCRYPTION in properties for properties in distinct])
    return maps.take(encoded.indices), is_encrypted.take(encoded.indices)
