"""Helpers that create topics, append messages and run operations."""

from collections.abc import Iterable

from scalable.domain.autoscale.policy import AutoScalePolicy
from scalable.domain.keyspace import KEYSPACE_SIZE
from scalable.domain.names import TopicName
from scalable.domain.operations import OperationKind
from scalable.domain.quotas import UNLIMITED
from scalable.domain.topics import Layout
from scalable.metadata.operations import read
from scalable.models import Namespace
from scalable.services.operations import executor
from scalable.services.operations import requests as operation_requests
from scalable.services.operations.requests import OperationRecord
from scalable.services.topics import lifecycle as topics
from scalable.services.topics.lifecycle import TopicRecord
from scalable.storage.registry import SegmentStorage, get_storage
from scalable.storage.types import SegmentKey
from scalable.wire.records.batch import Record, decode_batch, encode_batch
from tests.support.storage import append_batches
from tests.support.values import non_null

ACTOR = "test"


def topic_name(name: str) -> TopicName:
    """Return the name of a topic in public/default."""
    return TopicName("public", "default", name)


def allow_segments(name: TopicName, segments: int) -> None:
    """Raise the limits of a topic's namespace, if the defaults do not allow a topic with so many segments."""
    if segments > AutoScalePolicy().max_segments:
        Namespace.objects.filter(tenant=name.tenant, name=name.namespace).update(
            auto_scale_policy={"maxSegments": KEYSPACE_SIZE}, limits={"segments": UNLIMITED}
        )


def make_topic(name: str = "reshaped", *, segments: int = 2, **properties: str) -> TopicRecord:
    allow_segments(topic_name(name), segments)
    return topics.create_topic(
        name=topic_name(name), initial_segments=segments, properties=properties, actor=ACTOR
    )


def request(kind: OperationKind, topic: TopicRecord, *, reason: str = "manual") -> OperationRecord:
    """Request a split or rebucket of segment 0, or a merge of segments 0 and 1."""
    if kind is OperationKind.SPLIT:
        return operation_requests.request_split(name=topic.name, segment_id=0, actor=ACTOR, reason=reason)
    if kind is OperationKind.REBUCKET:
        return operation_requests.request_rebucket(
            name=topic.name, segment_id=0, bucket_count=8, actor=ACTOR, reason=reason
        )
    return operation_requests.request_merge(name=topic.name, segment_ids=[0, 1], actor=ACTOR, reason=reason)


def drive(operation: OperationRecord, *, runner: str = "runner") -> OperationRecord:
    """Run an operation in this thread and return its new state."""
    executor.drive_operation(operation_id=operation.operation_id, runner=runner)
    return read(operation.operation_id)


def read_layout(topic: TopicRecord) -> Layout:
    """Read and validate the topic's layout."""
    layout = topics.get_topic(name=topic.name).layout
    layout.check()
    return layout


def store_ids(topic: TopicRecord) -> set[int]:
    """Return the ids of the topic's segments that have a store."""
    return {key.segment_id for key in get_storage().keys(incarnation=topic.incarnation)}


def append(topic: TopicRecord, segment_id: int, value: str) -> None:
    """Append one keyless message to a segment."""
    batch = encode_batch([Record(None, value.encode(), 0, 0)], published_at_ms=0)
    append_batches(get_storage(), SegmentKey(topic.incarnation, segment_id), [batch], producer=None)


def append_everywhere(topic: TopicRecord, text: str) -> set[str]:
    """Append one message to each active segment and return the values."""
    values = {}
    for segment in read_layout(topic).active:
        values[segment.segment_id] = f"{text} in {segment.segment_id}"
        append(topic, segment.segment_id, values[segment.segment_id])
    return set(values.values())


def read_all(topic: TopicRecord) -> list[str]:
    """Read the messages of all active and sealed segments."""
    return [
        value
        for segment_id in sorted(read_layout(topic).segments)
        for value in _read_segment(get_storage(), SegmentKey(topic.incarnation, segment_id))
    ]


def _read_segment(storage: SegmentStorage, key: SegmentKey) -> Iterable[str]:
    offset = 0
    while True:
        page = storage.read(key, offset=offset, max_bytes=1_000_000, max_batches=100)
        for batch in page.batches:
            yield from (non_null(record.value).decode() for record in decode_batch(batch.payload))
        if page.next_offset == offset:
            return
        offset = page.next_offset
