"""Read a subscription's next messages without moving its cursors."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import NamedTuple

from scalable.domain.errors import SubscriptionNotFound
from scalable.domain.names import TopicName, validate_part
from scalable.domain.subscriptions.backlog import next_messages
from scalable.metadata import subscriptions, topics
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.services.subscriptions.backlog import (
    AckState,
    BatchScanner,
    SegmentBacklog,
    pending_in,
    read_backlog,
)
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from scalable.wire.records.batch import Record, decode_header

MAX_SCAN_BYTES = 32 * 1024 * 1024
"""The maximum number of bytes read for one request."""
PAGE_BYTES = 256 * 1024
VALUE_BYTES = 4_096
"""Longer values are truncated to this size."""


class PeekedMessage(NamedTuple):
    """A message and its position. `deliver_at_ms` is 0 if delivery is not delayed."""

    segment_id: int
    offset: int
    record: Record
    published_at_ms: int
    deliver_at_ms: int

    @property
    def value(self) -> bytes | None:
        """The value, truncated to VALUE_BYTES."""
        return self.record.value and self.record.value[:VALUE_BYTES]

    @property
    def size_bytes(self) -> int:
        """The size of the value before truncation."""
        return len(self.record.value or b"")

    @property
    def truncated(self) -> bool:
        return self.size_bytes > VALUE_BYTES


@dataclass(frozen=True, slots=True)
class PeekResult:
    """The next messages. `complete` is False if the scan limit or a corrupt batch left some out."""

    messages: tuple[PeekedMessage, ...]
    complete: bool


def peek(*, name: TopicName, subscription: str, count: int) -> PeekResult:
    """Return the next `count` unacknowledged messages, ancestors first, including those in flight.

    Raises TopicNotFound, InvalidName or SubscriptionNotFound.
    """
    validate_part(subscription, "subscription")
    topic = topics.read(name)
    found = subscriptions.find(topic.incarnation, subscription)
    if found is None:
        raise SubscriptionNotFound(subscription=subscription)
    backlog = read_backlog(found, topic.layout)
    counts = next_messages(topic.layout, backlog.reachable, count)
    scanner = BatchScanner(
        MAX_SCAN_BYTES, page_bytes=PAGE_BYTES, page_batches=max(counts.values(), default=1)
    )
    messages = [
        message
        for segment_id, share in counts.items()
        for message in islice(_messages(found, backlog.segments[segment_id], scanner), share)
    ]
    return PeekResult(tuple(messages), complete=len(messages) >= sum(counts.values()))


def _messages(
    subscription: SubscriptionRecord, backlog: SegmentBacklog, scanner: BatchScanner
) -> Iterator[PeekedMessage]:
    key = SegmentKey(subscription.incarnation, backlog.segment.segment_id)
    ack_states = backlog.ack_states or (AckState(backlog.position),)
    for begin, end in _gaps(key, subscription, backlog):
        for batch in scanner.batches(key, begin, before=end):
            found = [
                (offset, record)
                for offset, record in pending_in(batch, backlog.segment, ack_states)
                if record is not None and begin <= offset < end
            ]
            if found:  # A batch without readable records may also have a corrupt header.
                header = decode_header(batch.payload)
                for offset, record in found:
                    yield PeekedMessage(
                        key.segment_id, offset, record, header.published_at_ms, header.deliver_at_ms
                    )


def _gaps(
    key: SegmentKey, subscription: SubscriptionRecord, backlog: SegmentBacklog
) -> Sequence[tuple[int, int]]:
    """Return the offset ranges between individually acknowledged messages."""
    state = None
    if backlog.cursors[0].acknowledged and len(backlog.cursors) == 1:
        state = get_storage().cursor(key, subscription=subscription.name)
    begin, gaps = backlog.position, []
    for first, end in () if state is None else sorted(state.acknowledged):
        if first > begin:
            gaps.append((begin, first))
        begin = max(begin, end)
    return [*gaps, (begin, backlog.stable_offset)]
