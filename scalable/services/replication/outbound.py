"""Read the next messages that a link must send."""

import random
from collections.abc import Mapping
from dataclasses import dataclass, field

from scalable.domain.errors import BatchInvalid, ReplicationRejected, StoredBatchLost
from scalable.domain.origins import StreamProgress, keyless_hash
from scalable.domain.subscriptions.assignment import assignable
from scalable.domain.topics.segment import Segment
from scalable.metadata.topics.topics import TopicRecord
from scalable.storage.base import CursorBacklog, ReadRequest, ReadResult, StoredBatch
from scalable.storage.registry import get_storage
from scalable.wire.records.batch import decode_batch, encode_batch
from scalable.wire.records.header import decode_header, peek_uncompressed_bytes
from scalable.wire.replication import MAX_SHIPMENT_BATCHES, SourceBatch

MAX_SCALE = 8
"""A link that has a backlog multiplies the next three limits by up to this factor."""
READ_BYTES = 1024 * 1024
READ_BATCHES = MAX_SHIPMENT_BATCHES // MAX_SCALE
UNCOMPRESSED_BYTES = 4 * 1024 * 1024
"""Bounds the peer's work for one shipment. A larger batch travels alone."""
ENVELOPE_BYTES = 512
ENTRY_BYTES = 32
"""The most that a shipment needs to describe one batch or one stream."""


@dataclass(slots=True)
class Outbound:
    """The batches of the next shipment, and the peer's progress once it has stored them."""

    progress: StreamProgress
    max_uncompressed_bytes: int
    batches: list[SourceBatch] = field(default_factory=list)
    starts: dict[int, int] = field(default_factory=dict)
    """See `Shipment`."""
    messages: int = 0
    size_bytes: int = 0
    uncompressed_bytes: int = 0
    has_more: bool = False


def read_outbound(
    topic: TopicRecord,
    progress: StreamProgress,
    cursors: Mapping[int, CursorBacklog],
    *,
    stops: Mapping[int, int],
    max_request_bytes: int,
    scale: int,
) -> Outbound:
    """Read committed local messages that follow `progress`, from segments whose ancestors have finished.

    `stops` has the offsets of rejected messages by segment id. Raises ReplicationRejected for a corrupt
    or lost batch, and for a message that does not fit in a request.
    """
    layout = topic.layout
    drained = [key for key in layout.segments if progress.is_finished(key)]
    readable = [key for key in assignable(layout, drained) if key in cursors]
    random.shuffle(readable)  # A large backlog in one segment must not starve the others.
    # A cursor is ahead of the peer after aborted, dropped or skipped messages.
    offsets = {key: max(progress.offsets.get(key, 0), cursors[key].next_offset) for key in readable}
    ends = {key: stops.get(key, cursors[key].stable_offset) for key in readable}
    requests = [
        ReadRequest(key, offsets[key], ends[key] - offsets[key])
        for key in readable
        if offsets[key] < ends[key]
    ]
    entries = 2 * len(readable) + len(progress.offsets) + len(progress.finished)
    limit_bytes = max_request_bytes - ENVELOPE_BYTES - ENTRY_BYTES * entries
    outbound = Outbound(progress, scale * UNCOMPRESSED_BYTES)
    starts = {
        key: max(progress.offsets.get(key, 0), cursors[key].position, cursors[key].start_offset)
        for key in readable
    }
    pages = _read_pages(topic.incarnation, requests, scale) if requests else []
    for (key, offset, _), page in zip(requests, pages, strict=False):
        if page is not None:
            starts[key] = _find_start(topic.incarnation, key, starts[key], page)
            offsets[key] = _add_page(outbound, layout.get(key), page, range(offset, ends[key]), limit_bytes)

    ended = [
        key for key in readable if not layout.get(key).is_active and offsets[key] >= cursors[key].end_offset
    ]
    pruned = progress.offsets.keys() - layout.segments.keys()
    finished = [(0, min(layout.segments)), *((key, key + 1) for key in (*ended, *pruned))]
    outbound.progress = progress.advance({key: offset for key, offset in offsets.items() if offset}, finished)
    outbound.starts = {key: start for key, start in starts.items() if start < offsets[key]}
    outbound.has_more = bool(ended) or any(offsets[key] < ends[key] for key in readable)
    return outbound


def _read_pages(incarnation: int, requests: list[ReadRequest], scale: int) -> list[ReadResult | None]:
    try:
        return get_storage().read_many(
            incarnation=incarnation,
            requests=requests,
            max_bytes=scale * READ_BYTES,
            max_batches=scale * READ_BATCHES,
        )
    except StoredBatchLost as error:
        offset = max(error.offset, *(each.offset for each in requests if each.segment_id == error.segment_id))
        count = error.offset + error.count - offset
        raise ReplicationRejected(
            segment_id=error.segment_id, offset=offset, count=count, problem=error.reason
        ) from error


def _find_start(incarnation: int, segment_id: int, offset: int, page: ReadResult) -> int:
    """Return the offset from which the page lacks no message, given the first one that the peer needs."""
    span = range(max(offset, page.start_offset), page.next_offset)
    if sum(
        batch.base_offset + batch.count - max(batch.base_offset, span.start) for batch in page.batches
    ) >= len(span):
        return span.start
    return max(span.start, get_storage().find_hidden_end(incarnation=incarnation, span=(segment_id, span)))


def _add_page(outbound: Outbound, segment: Segment, page: ReadResult, wanted: range, limit_bytes: int) -> int:
    """Add the page's local messages while they fit, and return the offset to continue from."""
    for batch in page.batches:
        span = range(max(wanted.start, batch.base_offset), min(wanted.stop, batch.base_offset + batch.count))
        if batch.origin is not None or not span:  # Sending a replicated batch on would create a loop.
            continue
        payload, count = _fit(segment.segment_id, batch, span, limit_bytes - ENTRY_BYTES)
        size_bytes = outbound.size_bytes + len(payload) + ENTRY_BYTES
        uncompressed_bytes = outbound.uncompressed_bytes + peek_uncompressed_bytes(payload)
        if outbound.batches and (
            size_bytes > limit_bytes or uncompressed_bytes > outbound.max_uncompressed_bytes
        ):
            return span.start
        routing_hash = keyless_hash(segment.hash_range, batch.base_offset)
        outbound.batches.append(SourceBatch(segment.segment_id, span.start, routing_hash, payload))
        outbound.messages += count
        outbound.size_bytes, outbound.uncompressed_bytes = size_bytes, uncompressed_bytes
        if count < len(span):
            return span.start + count
    return min(page.next_offset, wanted.stop)


def _fit(segment_id: int, batch: StoredBatch, span: range, limit_bytes: int) -> tuple[bytes, int]:
    """Return a payload with leading offsets of `span` that is within the limit, and its message count."""
    count, skipped = len(span), span.start - batch.base_offset
    try:
        while len(payload := _slice(batch.payload, skipped, count)) > limit_bytes:
            if count == 1:
                problem = f"Its {len(payload)} bytes do not fit in the peer's SCALABLE_MAX_FRAME_BYTES."
                raise ReplicationRejected(segment_id=segment_id, offset=span.start, count=1, problem=problem)
            count //= 2
    except BatchInvalid as error:
        raise ReplicationRejected(
            segment_id=segment_id, offset=span.start, count=len(span), problem=error.reason
        ) from error
    return payload, count


def _slice(payload: bytes, first: int, count: int) -> bytes:
    header = decode_header(payload)
    if count == header.count:
        return payload
    return encode_batch(
        decode_batch(payload)[first : first + count],
        published_at_ms=header.published_at_ms,
        codec=header.codec,
        keyless_hash=None if header.unrouted else header.hash_min,
        deliver_at_ms=header.deliver_at_ms,
    )
