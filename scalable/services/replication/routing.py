"""Cut a peer's batches to fit the local layout.

Sub-blocks follow the low 16 bits of the key hash and segments the high 16, so the records must be decoded.
"""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterator, Sequence

from django.conf import settings

from scalable.domain.errors import BatchInvalid, BatchTooLarge, MessageTooLarge, ReplicationRejected
from scalable.domain.keyspace import key_hash, segment_hash
from scalable.domain.topics.layout import Layout
from scalable.services.messaging.publish import NewMessage
from scalable.wire.frames import Publish, count_parts
from scalable.wire.records.batch import Record, decode_columns, encode_batch
from scalable.wire.records.bucket_batch import sub_block_starts
from scalable.wire.records.header import BatchHeader, Mode
from scalable.wire.records.validation import validate_batch
from scalable.wire.replication import SourceBatch


class BatchRouter:
    def __init__(self, layout: Layout) -> None:
        self._segments = layout.active
        self._boundaries = [segment.hash_range.start for segment in layout.active[1:]]

    def route(self, batch: SourceBatch, header: BatchHeader) -> list[Publish]:
        """Return a batch per local segment, with the source offsets as sequence ids.

        Raises ReplicationRejected if the batch is corrupt or has an oversized message.
        """
        try:
            return list(self._encode(batch, header, _decode(batch, header)))
        except (BatchInvalid, BatchTooLarge) as error:
            raise ReplicationRejected(
                segment_id=batch.segment_id,
                offset=batch.base_offset,
                count=header.count,
                problem=error.reason,
            ) from error

    def _encode(
        self, batch: SourceBatch, header: BatchHeader, records: Sequence[Record]
    ) -> Iterator[Publish]:
        keyless_hash = batch.keyless_hash if header.unrouted else header.hash_min
        hashes = [keyless_hash if each.key is None else segment_hash(key_hash(each.key)) for each in records]
        groups = defaultdict(list)
        for position, hash16 in enumerate(hashes):
            groups[bisect_right(self._boundaries, hash16)].append(position)
        for index, positions in groups.items():
            segment = self._segments[index]
            payload = encode_batch(
                [records[position] for position in positions],
                published_at_ms=header.published_at_ms,
                codec=header.codec,
                bucket_starts=sub_block_starts(segment.entry_bucket_splits, len(positions)),
                keyless_hash=keyless_hash,
                deliver_at_ms=header.deliver_at_ms,
            )
            parts = None
            if header.mode is Mode.KEYED:
                parts = count_parts(segment.hash_range, map(hashes.__getitem__, positions))
            yield Publish(
                request_id=0, segment_id=segment.segment_id, restart=False, batch=payload, parts=parts
            )


def _decode(batch: SourceBatch, header: BatchHeader) -> list[Record]:
    validate_batch(batch.payload)  # Unlike decoding, this is bounded.
    columns = decode_columns(header, batch.payload)
    offsets = range(batch.base_offset, batch.base_offset + header.count)
    records = list(
        map(Record, columns.keys, columns.values, offsets, columns.event_times_ms, columns.properties)
    )
    limit_bytes = settings.SCALABLE_MAX_MESSAGE_BYTES
    if header.uncompressed_bytes > limit_bytes:
        for record in records:
            if (size_bytes := NewMessage(record).size_bytes) > limit_bytes:
                problem = MessageTooLarge(size_bytes=size_bytes, limit_bytes=limit_bytes).reason
                raise ReplicationRejected(
                    segment_id=batch.segment_id, offset=record.sequence, count=1, problem=problem
                )
    return records
