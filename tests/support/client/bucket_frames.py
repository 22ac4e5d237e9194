"""Feed a key-shared consumer's receive queue with frames."""

from __future__ import annotations

from scalable.client.consumer.stream.receive_queue import OwnedBucket, StreamReceiveQueue
from scalable.domain.keyspace import bucket_hash, key_hash
from scalable.domain.segments import equal_splits
from scalable.domain.subscriptions.assignment import bucket_ranges
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.wire.frames import AssignedSegment, Delivery
from scalable.wire.records.batch import Record, encode_batch
from scalable.wire.records.slices import slice_batch
from tests.support.client.stream_frames import TOPIC, assigned, assignment

SPLITS = equal_splits(2)
LOW, HIGH = bucket_ranges(SPLITS)
KEYS = [f"key-{number}" for number in range(40)]
MINE = next(key for key in KEYS if LOW.contains(bucket_hash(key_hash(key))))
THEIRS = next(key for key in KEYS if HIGH.contains(bucket_hash(key_hash(key))))


def bucket(*, generation: int = 1, position: int = 0) -> AssignedSegment:
    whole = assigned(0, generation=generation, position=position)
    return AssignedSegment(
        **{name: getattr(whole, name) for name in whole.__struct_fields__ if not name.startswith("bucket")},
        bucket_start=LOW.start,
        bucket_end=LOW.end,
    )


def delivery(owners: str, *, base_offset: int = 0, written: tuple[int, ...] = SPLITS) -> Delivery:
    """Build a batch from a pattern: `m` is a message of this bucket and `t` one of another."""
    records = [Record(MINE if owner == "m" else THEIRS, b"") for owner in owners]
    batch = encode_batch(records, published_at_ms=7, bucket_starts=written)
    cut = slice_batch(batch, LOW, base_offset=base_offset)
    assert cut is not None
    return Delivery(0, 1, base_offset, base_offset, cut.payload)


def owning(*, position: int = 0) -> tuple[StreamReceiveQueue, OwnedBucket]:
    receive_queue = StreamReceiveQueue(TOPIC, OwnedBucket)
    receive_queue.apply(assignment(bucket(position=position)))
    segment = receive_queue.owned[KeyRange(0)]
    assert isinstance(segment, OwnedBucket)
    return receive_queue, segment
