"""Read a subscription's next messages without moving its cursors."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import NamedTuple

from msgspec.structs import replace

from scalable.domain.errors import BatchInvalid, SubscriptionNotFound
from scalable.domain.names import TopicName, validate_part
from scalable.domain.subscriptions.backlog import next_messages
from scalable.metadata import subscriptions, topics
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.services.decoding import Scan
from scalable.services.subscriptions.backlog import (
    SegmentBacklog,
    read_backlog,
)
from scalable.services.subscriptions.counting import PAGE_BATCHES, Unacknowledged
from scalable.storage.types import StoredBatch
from scalable.wire.json_messages import MAX_PAGE_BYTES, page_bytes
from scalable.wire.records.batch import Record, decode_batch, decode_header
from scalable.wire.records.header import BatchAttributes

MAX_SCAN_BYTES = 32 * 1024 * 1024
PAGE_BYTES = 256 * 1024
VALUE_BYTES = 4_096
"""Longer values are truncated to this size."""


class PeekedMessage(NamedTuple):
    """A message and its position. `deliver_at_ms` is 0 if delivery is not delayed.

    The record's value is truncated to VALUE_BYTES, and `size_bytes` is its size before that.
    """

    segment_id: int
    offset: int
    record: Record
    size_bytes: int
    published_at_ms: int
    deliver_at_ms: int
    attributes: BatchAttributes

    @property
    def value(self) -> bytes | None:
        return self.record.value

    @property
    def truncated(self) -> bool:
        return self.size_bytes > VALUE_BYTES


@dataclass(frozen=True, slots=True)
class PeekResult:
    """The next messages. `complete` is False if a limit or a corrupt batch left some out."""

    messages: tuple[PeekedMessage, ...]
    complete: bool


def peek(*, name: TopicName, subscription: str, count: int) -> PeekResult:
    """Return the next `count` unacknowledged messages, including those that consumers have received.

    A segment's messages come before those of its children. The result is shorter if it reaches a size limit.

    Raises TopicNotFound, InvalidName or SubscriptionNotFound.
    """
    validate_part(subscription, "subscription")
    topic = topics.read(name)
    record = subscriptions.find(topic.incarnation, subscription)
    if record is None:
        raise SubscriptionNotFound(subscription=subscription)

    backlog = read_backlog(record, topic.layout)
    counts = next_messages(topic.layout, backlog.reachable, count)

    scan = Scan(size_bytes=MAX_SCAN_BYTES)
    next_in_order = chain.from_iterable(
        _messages(record, backlog.segments[segment_id], share, scan) for segment_id, share in counts.items()
    )

    messages = []
    size_bytes = 0
    for message in next_in_order:
        messages.append(message)
        size_bytes += page_bytes(message.record)
        if size_bytes >= MAX_PAGE_BYTES:
            break
    return PeekResult(tuple(messages), complete=len(messages) >= sum(counts.values()))


def _messages(
    subscription: SubscriptionRecord, backlog: SegmentBacklog, count: int, scan: Scan
) -> Iterator[PeekedMessage]:
    """Yield a segment's first `count` unacknowledged messages, or fewer if the scan's budget is spent."""
    # With one cursor, `count` batches normally suffice. With one for each key range, many batches may have
    # only messages that their own range has acknowledged.
    page_batches = count if len(backlog.cursors) == 1 else PAGE_BATCHES
    unread = Unacknowledged(subscription.incarnation, backlog.cursors, max_ranges=max(count, PAGE_BATCHES))

    for batch, offsets in unread.read_messages(scan, page_bytes=PAGE_BYTES, page_batches=page_batches):
        messages = _decode(backlog.segment.segment_id, batch, offsets[:count]) if offsets else []
        yield from messages
        count -= len(messages)
        if not count:
            return


def _decode(segment_id: int, batch: StoredBatch, offsets: Sequence[int]) -> list[PeekedMessage]:
    """Return the messages at these offsets, or none if the batch is corrupt."""
    try:
        header = decode_header(batch.payload)
        records = decode_batch(batch.payload)
    except BatchInvalid:
        return []

    messages = []
    for offset in offsets:
        record = records[offset - batch.base_offset]
        shown_value = None if record.value is None else record.value[:VALUE_BYTES]
        shown = replace(record, value=shown_value)
        size_bytes = len(record.value or b"")
        messages.append(
            PeekedMessage(
                segment_id,
                offset,
                shown,
                size_bytes,
                header.published_at_ms,
                header.deliver_at_ms,
                header.attributes,
            )
        )
    return messages
