"""Read a subscription's next messages without moving its cursors."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import NamedTuple

from msgspec.structs import replace

from scalable.domain.attached.topics import PulsarId
from scalable.domain.errors import BatchInvalid
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.backlog import next_messages
from scalable.domain.subscriptions.queue_jobs import JobCount
from scalable.domain.topics import Layout
from scalable.metadata import topics
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.services.decoding import Scan
from scalable.services.subscriptions.access import access_subscription
from scalable.services.subscriptions.backlog import (
    SegmentBacklog,
    read_backlog,
)
from scalable.services.subscriptions.counting import PAGE_BATCHES, Unacknowledged, read_batches
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey, StoredBatch
from scalable.wire.json_messages import MAX_PAGE_BYTES, page_bytes
from scalable.wire.records.batch import Record, decode_batch, decode_header
from scalable.wire.records.header import BatchAttributes

MAX_SCAN_BYTES = 32 * 1024 * 1024
PAGE_BYTES = 256 * 1024
HEAD_PAGE_BATCHES = 32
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
    pulsar_id: PulsarId | None = None

    @property
    def value(self) -> bytes | None:
        return self.record.value

    @property
    def truncated(self) -> bool:
        return self.size_bytes > VALUE_BYTES


@dataclass(frozen=True, slots=True)
class PeekResult:
    """The next messages. `complete` is False if a limit or a corrupt batch left some out.

    With `since_ms`, they are all messages from that time on, and some may have been acknowledged.
    """

    messages: tuple[PeekedMessage, ...]
    complete: bool
    since_ms: int | None = None


def peek(*, name: TopicName, subscription: str, count: int) -> PeekResult:
    """Return the next `count` unacknowledged messages, including those that consumers have received.

    A segment's messages come before those of its children. The result is shorter if it reaches a size limit.

    Raises TopicNotFound, InvalidName or SubscriptionNotFound.
    """
    record, layout = _find(name, subscription)
    backlog = read_backlog(record, layout)
    counts = next_messages(layout, backlog.reachable, count)

    scan = Scan(size_bytes=MAX_SCAN_BYTES)
    next_in_order = chain.from_iterable(
        _messages(record, backlog.segments[segment_id], share, scan) for segment_id, share in counts.items()
    )

    messages = _fill_page(next_in_order)
    return PeekResult(messages, complete=len(messages) >= sum(counts.values()))


def peek_heads(*, name: TopicName, subscription: str, count: int) -> PeekResult:
    """Return the next message of each segment that consumers can read now. The oldest `count` come first.

    Segments are read side by side, so a subscription has no single next message. A stream reads a segment
    only after its ancestors. Messages that wait for their delivery time do not count. Nor do a queue's jobs
    that a consumer has, or that wait for a retry.

    Raises the same errors as `peek`.
    """
    record, layout = _find(name, subscription)
    if record.type is SubscriptionType.QUEUE:
        return _peek_next_jobs(record, count)

    backlog = read_backlog(record, layout)
    now_ms = milliseconds(database_now())
    scan = Scan(size_bytes=MAX_SCAN_BYTES)

    heads: list[PeekedMessage] = []
    unfinished_ids: set[int] = set()
    is_complete = True
    for segment_id, message_count in sorted(backlog.reachable.items()):  # Parents have lower ids.
        if not unfinished_ids.isdisjoint(layout.segments[segment_id].parent_ids):
            unfinished_ids.add(segment_id)
            continue
        if not message_count:
            continue

        head, delayed_count = _find_head(record, backlog.segments[segment_id], now_ms, scan)
        if head:
            heads.append(head)
            unfinished_ids.add(segment_id)
        elif delayed_count < backlog.segments[segment_id].messages:
            is_complete = False
            unfinished_ids.add(segment_id)

    messages = _fill_page(_sort_by_age(record.incarnation, heads)[:count])
    return PeekResult(messages, complete=is_complete and len(messages) == min(count, len(heads)))


def _peek_next_jobs(record: SubscriptionRecord, count: int) -> PeekResult:
    storage, incarnation = get_storage(), record.incarnation
    jobs = storage.list_next_jobs(incarnation=incarnation, subscription=record.name)

    scan = Scan(size_bytes=MAX_SCAN_BYTES)
    heads: list[PeekedMessage] = []
    for job in jobs:
        for batch in read_batches(SegmentKey(incarnation, job.segment_id), job.offsets, scan):
            scan.charge(batch.payload)
            if batch.base_offset == job.base_offset:
                heads += decode_messages(job.segment_id, batch, job.offsets)

    messages = _fill_page(_sort_by_age(incarnation, heads)[:count])
    is_complete = len(heads) == len(jobs) and len(messages) == min(count, len(jobs))
    if not jobs:  # Ready jobs can be behind more delayed ones than were examined.
        counts, has_unexamined = storage.count_queue_jobs(incarnation=incarnation, subscription=record.name)
        is_complete = not has_unexamined or counts["ready"] == JobCount(0, is_exact=True)
    return PeekResult(messages, complete=is_complete)


def _sort_by_age(incarnation: int, messages: Sequence[PeekedMessage]) -> list[PeekedMessage]:
    """Sort by the time of storage, because the producers' clocks can be wrong."""
    by_position = {(message.segment_id, message.offset): message for message in messages}
    stored = get_storage().find_heads(incarnation=incarnation, positions=set(by_position))
    positions = sorted(stored, key=lambda position: (stored[position].stored_at_ms, position))
    return [by_position[position] for position in positions]


def _find_head(
    subscription: SubscriptionRecord, backlog: SegmentBacklog, now_ms: int, scan: Scan
) -> tuple[PeekedMessage | None, int]:
    """Return a segment's first message that is due, and the number of delayed messages before it.

    There is no message either if the scan ends first, or if the message is in a corrupt batch.
    """
    if scan.is_spent:
        return None, 0

    unread = Unacknowledged(subscription.incarnation, backlog.cursors, max_ranges=PAGE_BATCHES)
    delayed_count = 0
    for batch, offsets in unread.read_messages(scan, page_bytes=PAGE_BYTES, page_batches=HEAD_PAGE_BATCHES):
        due_offsets = _select_due(unread, batch, offsets, now_ms)
        if due_offsets:
            messages = decode_messages(backlog.segment.segment_id, batch, due_offsets[:1])
            return messages[0] if messages else None, delayed_count
        delayed_count += len(offsets)
    return None, delayed_count


def _select_due(
    unread: Unacknowledged,
    batch: StoredBatch,
    offsets: list[int],
    now_ms: int,
) -> list[int]:
    """Leave out the offsets whose messages wait for their delivery time."""
    try:
        is_delayed = decode_header(batch.payload).deliver_at_ms > now_ms
    except BatchInvalid:
        is_delayed = False

    if not is_delayed:
        return offsets

    # Most consumers of a stream ignore delays. The others read past the message, and leave it pending.
    cursors = [unread.cursors[index] for index in unread.find_cursors(batch)]
    return [offset for offset in offsets if offset >= cursors[offset - batch.base_offset].ordered_offset]


def _find(name: TopicName, subscription: str) -> tuple[SubscriptionRecord, Layout]:
    topic = topics.read(name)
    record = access_subscription(name, subscription, None, incarnation=topic.incarnation, allow_reserved=True)
    return record, topic.layout


def _fill_page(candidates: Iterable[PeekedMessage]) -> tuple[PeekedMessage, ...]:
    messages = []
    size_bytes = 0
    for message in candidates:
        messages.append(message)
        size_bytes += page_bytes(message.record)
        if size_bytes >= MAX_PAGE_BYTES:
            break
    return tuple(messages)


def _messages(
    subscription: SubscriptionRecord, backlog: SegmentBacklog, count: int, scan: Scan
) -> Iterator[PeekedMessage]:
    """Yield a segment's first `count` unacknowledged messages, or fewer if the scan's budget is spent."""
    # With one cursor, `count` batches normally suffice. With one for each key range, many batches may have
    # only messages that their own range has acknowledged.
    page_batches = count if len(backlog.cursors) == 1 else PAGE_BATCHES
    unread = Unacknowledged(subscription.incarnation, backlog.cursors, max_ranges=max(count, PAGE_BATCHES))

    for batch, offsets in unread.read_messages(scan, page_bytes=PAGE_BYTES, page_batches=page_batches):
        messages = decode_messages(backlog.segment.segment_id, batch, offsets[:count]) if offsets else []
        yield from messages
        count -= len(messages)
        if not count:
            return


def decode_messages(segment_id: int, batch: StoredBatch, offsets: Sequence[int]) -> list[PeekedMessage]:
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
