"""Encode a producer's batches as publish frames."""

import time
from collections.abc import Iterator, Mapping

from scalable.client.producer.batches import Batch
from scalable.domain.keyspace import HashRange
from scalable.wire.frames import PARTS, Publish, SegmentFrame, count_parts, encode_publish
from scalable.wire.frames.data import MAX_PUBLISH_BATCHES, PUBLISH_OVERHEAD_BYTES
from scalable.wire.records.batch import Codec, encode_batch
from scalable.wire.records.bucket_batch import sub_block_starts

TARGET_FRAME_BYTES = 1024 * 1024


def encode_frames(
    batches: Iterator[Batch], segments: Mapping[int, SegmentFrame], *, codec: Codec, max_frame_bytes: int
) -> list[bytes]:
    """Consume batches until a frame is full. If the last one does not fit, it gets a second frame."""
    now_ms, size_bytes = time.time_ns() // 1_000_000, 0
    encoded: list[Publish] = []
    for batch in batches:
        publish = _encode(batch, segments[batch.segment_id], codec, now_ms)
        size_bytes += len(publish.batch) + PUBLISH_OVERHEAD_BYTES
        if encoded and size_bytes > max_frame_bytes:
            return [encode_publish(*encoded), encode_publish(publish)]
        encoded.append(publish)
        if size_bytes >= TARGET_FRAME_BYTES or len(encoded) == MAX_PUBLISH_BATCHES:
            break
    return [encode_publish(*encoded)] if encoded else []


def _encode(batch: Batch, segment: SegmentFrame, codec: Codec, now_ms: int) -> Publish:
    entries, keyless_hash = batch.entries, batch.keyless_hash
    data = encode_batch(
        entries,
        published_at_ms=now_ms,
        codec=codec,
        bucket_starts=sub_block_starts(segment.entryBucketSplits, len(entries)),
        keyless_hash=keyless_hash,
        deliver_at_ms=batch.deliver_at_ms,
    )
    if keyless_hash is None:
        parts = count_parts(HashRange(segment.start, segment.end), [entry.hash16 for entry in entries])
    else:
        per_part, remainder = divmod(len(entries), PARTS)
        parts = (per_part + 1,) * remainder + (per_part,) * (PARTS - remainder)
    if (work := entries[0].transaction) is not None:
        return Publish(
            batch.request_id, batch.segment_id, batch.restart, data, parts, transaction_id=work.id_bytes
        )
    return Publish(batch.request_id, batch.segment_id, batch.restart, data, parts)
