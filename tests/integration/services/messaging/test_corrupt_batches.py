"""A stored batch with valid checksums and a corrupt body is counted, and blocks nothing."""

import struct

import pytest
from crc32c import crc32c

from scalable.domain.errors import BatchInvalid
from scalable.domain.subscriptions.cursors import bucket_ranges, cursor_name
from scalable.domain.topics.operations import OperationKind
from scalable.services.subscriptions import peek, seek
from scalable.services.topics.lifecycle import TopicRecord
from scalable.storage.base import AppendRequest, NewBatch, SegmentKey, SegmentStorage
from scalable.wire.records.batch import Record, check_batch, decode_batch, decode_header, encode_batch
from tests.integration.services.subscriptions.test_lifecycle import backlog, create
from tests.support.topology import append, drive, make_topic, read_layout, request
from tests.support.values import non_null

pytestmark = pytest.mark.django_db
CRC = struct.Struct(">I")
MESSAGES = 3


def corrupt_batch() -> bytes:
    """Build an undecodable batch with valid checksums."""
    good = encode_batch([Record(None, b"lost", number, 0) for number in range(MESSAGES)], published_at_ms=0)
    size = decode_header(good).size
    body = b"\xff" * (len(good) - size)
    head = good[: size - 2 * CRC.size] + CRC.pack(crc32c(body))
    batch = head + CRC.pack(crc32c(head)) + body
    check_batch(batch)
    with pytest.raises(BatchInvalid):
        decode_batch(batch)
    return batch


def append_corrupt_batch(storage: SegmentStorage, segment_id: int, topic: TopicRecord) -> SegmentKey:
    """Append a corrupt batch between two valid messages."""
    key = SegmentKey(topic.incarnation, segment_id)
    append(topic, segment_id, "before")
    batch = NewBatch(segment_id, corrupt_batch(), check_batch(corrupt_batch()))
    storage.append_group([AppendRequest(topic.incarnation, [batch])], wait="fully")
    append(topic, segment_id, "behind")
    return key


def peeked(topic: TopicRecord) -> list[str]:
    found = peek.peek(name=topic.name, subscription="s", count=100)
    assert not found.complete
    return [non_null(message.value).decode() for message in found.messages]


def test_peek_omits_corrupt_batch_and_skip_counts_it(storage: SegmentStorage) -> None:
    topic = make_topic(segments=1)
    create(topic)
    append_corrupt_batch(storage, 0, topic)
    assert backlog(topic) == {0: MESSAGES + 2}
    assert peeked(topic) == ["before", "behind"]
    seek.skip(name=topic.name, subscription="s", count=2)
    assert backlog(topic) == {0: MESSAGES}
    assert peeked(topic) == ["behind"]


def test_corrupt_batch_counts_until_every_bucket_acks_it(storage: SegmentStorage) -> None:
    topic = make_topic(segments=1)
    drive(request(OperationKind.REBUCKET, topic))
    (segment,) = read_layout(topic).active
    create(topic, key_shared=True)
    key = append_corrupt_batch(storage, segment.segment_id, topic)
    names = [cursor_name("s", span) for span in bucket_ranges(segment.entry_bucket_splits)]
    for name in names[1:]:
        storage.acknowledge(key, subscription=name, generation=0, position=MESSAGES + 2)
    assert MESSAGES <= backlog(topic)[segment.segment_id] <= MESSAGES + 2
    seek.skip(name=topic.name, subscription="s", count=100)
    assert backlog(topic)[segment.segment_id] == 0
