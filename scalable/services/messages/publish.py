"""Route and store messages on behalf of a client that does not know the topic's layout."""

import secrets
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import chain, repeat
from typing import NamedTuple, Self

from django.conf import settings
from msgspec.structs import replace

from scalable.domain.access import Subject
from scalable.domain.attached.topics import PulsarId
from scalable.domain.errors import MessageTooLarge, SegmentNotFound, SegmentTerminated
from scalable.domain.keyspace import KEYSPACE_SIZE, encoded_key_hash, segment_hash
from scalable.domain.names import TopicName
from scalable.domain.segments import Segment
from scalable.metadata import topics
from scalable.metadata.topics import TopicRecord
from scalable.services import idempotency, quotas
from scalable.services.messages import appends
from scalable.services.subscriptions import failed_messages
from scalable.storage.types import AppendRequest, AppendResult, NewBatch, TransactionRef
from scalable.wire import rest
from scalable.wire.frames import Publish, count_parts
from scalable.wire.records.batch import Record, encode_batch
from scalable.wire.records.header import NO_ATTRIBUTES, BatchAttributes, check_batch

MAX_ATTEMPTS = 10
BATCH_BYTES = 256 * 1024
"""The target size of a batch. A larger message gets its own batch."""


class NewMessage(NamedTuple):
    record: Record
    deliver_at_ms: int = 0
    attributes: BatchAttributes = NO_ATTRIBUTES

    def with_version(self, schema_version: int | None) -> Self:
        return self._replace(attributes=replace(self.attributes, schema_version=schema_version))

    @property
    def size_bytes(self) -> int:
        """The size of the value and the properties, which is what the message size limit covers."""
        return _measure(self.record)


class Published(NamedTuple):
    """`message_ids` has a (segment id, offset) pair for each message, in request order."""

    incarnation: int
    message_ids: list[tuple[int, int]]
    batches: list[Publish]
    pulsar_id: PulsarId | None = None
    """The id of the one message that was sent to an attached topic."""

    def to_json(self) -> rest.Published:
        message_ids: list[rest.PublishedId] = [
            {"segmentId": segment_id, "offset": offset} for segment_id, offset in self.message_ids
        ]
        if self.pulsar_id:
            message_ids[0]["pulsarId"] = str(self.pulsar_id)
        return {"messageIds": message_ids}


Append = Callable[[TopicName, AppendRequest], list[AppendResult]]


def publish(
    *,
    name: TopicName,
    messages: Sequence[NewMessage],
    append: Append | None = None,
    transaction: TransactionRef | None = None,
    target: str | None = None,
    subject: Subject | None = None,
) -> Published:
    """Store all messages or none, preserving the order of each key.

    Without `append`, this thread's connection stores them. If the current request has an idempotency key,
    the same commit stores the result as its response.

    With a `target`, no other subscription gets the messages. `append` must then use `appends.append`.
    Without a `subject`, only a pause of everybody's writes applies.

    The batches have no producer name, so they create no deduplication state. Raises TopicNotFound,
    MessageTooLarge, or any error of `appends.append`.
    """
    check_sizes(messages)

    topic = topics.read_active(name)
    for _ in range(MAX_ATTEMPTS - 1):
        try:
            return _store(topic, messages, append, transaction, target, subject)
        except SegmentTerminated, SegmentNotFound:
            # A segment is sealed in the transaction that creates its children, so they are visible now.
            stale_epoch = topic.epoch
            topic = topics.read_active(name)
            if topic.epoch == stale_epoch:
                raise
    return _store(topic, messages, append, transaction, target, subject)


def check_sizes(messages: Sequence[NewMessage]) -> None:
    """Raises MessageTooLarge."""
    largest_bytes = max([_measure(message.record) for message in messages])
    if largest_bytes > settings.SCALABLE_MAX_MESSAGE_BYTES:
        raise MessageTooLarge(size_bytes=largest_bytes, limit_bytes=settings.SCALABLE_MAX_MESSAGE_BYTES)


def _measure(record: Record) -> int:
    size_bytes = len(record.value or b"")
    if record.properties:
        size_bytes += sum(len(text.encode()) for pair in record.properties.items() for text in pair)
    return size_bytes


def _store(
    topic: TopicRecord,
    messages: Sequence[NewMessage],
    append: Append | None,
    transaction: TransactionRef | None,
    target: str | None,
    subject: Subject | None,
) -> Published:
    routes = _route(topic, messages)
    frames = []
    for segment_id, indexes in routes.items():
        segment = topic.layout.get(segment_id)
        groups = _group([messages[index] for index in indexes])
        frames += [_encode(segment, group, transaction) for group in groups]

    batches = [
        NewBatch(
            frame.segment_id, frame.batch, check_batch(frame.batch), target=target, transaction=transaction
        )
        for frame in frames
    ]
    request = AppendRequest(topic.incarnation, batches)
    if subject is not None:
        request = replace(request, role=subject.role, mapped_roles=subject.mapped_roles)
    failed_messages.check_request(topic.name, request, subject)

    def describe(results: Sequence[AppendResult]) -> Published:
        return Published(topic.incarnation, _list_message_ids(routes, batches, results), frames)

    if append is not None:
        return describe(append(topic.name, request))

    # Admission comes first, because it cannot evict messages inside a transaction.
    quotas.admit(topic.incarnation, [batch.payload for batch in batches])
    uploaded = appends.upload(request)
    return idempotency.commit_with_response(
        lambda: describe(appends.append(topic.name, uploaded, admitted=True)), Published.to_json
    )


def _list_message_ids(
    routes: Mapping[int, Sequence[int]], batches: Sequence[NewBatch], results: Sequence[AppendResult]
) -> list[tuple[int, int]]:
    """Return the ids in the order of the request. The batches are in the order of `routes`."""
    stored_ids: list[tuple[int, int]] = []
    for batch, result in zip(batches, results, strict=True):
        offsets = range(result.base_offset, result.base_offset + batch.header.count)
        stored_ids += zip(repeat(batch.segment_id), offsets)
    if len(routes) == 1:
        return stored_ids

    message_ids = dict(zip(chain.from_iterable(routes.values()), stored_ids, strict=True))
    return [message_ids[index] for index in range(len(stored_ids))]


def _route(topic: TopicRecord, messages: Sequence[NewMessage]) -> dict[int, list[int]]:
    """Return the message indexes for each segment. All keyless messages go to one random segment."""
    if len(topic.layout.active) == 1:
        return {topic.layout.active[0].segment_id: list(range(len(messages)))}

    keyless_hash = secrets.randbelow(KEYSPACE_SIZE)
    routes = defaultdict(list)
    for index, message in enumerate(messages):
        key = message.record.key
        hash16 = keyless_hash if key is None else segment_hash(encoded_key_hash(key.encode()))
        routes[topic.layout.find_active(hash16).segment_id].append(index)
    return routes


def _group(messages: Sequence[NewMessage]) -> Iterator[list[NewMessage]]:
    """Yield runs of consecutive messages that can share a batch."""
    group: list[NewMessage] = []
    group_bytes = 0
    group_kind: object = None

    for message in messages:
        record, deliver_at_ms, attributes = message
        size_bytes = _measure(record) + len((record.key or "").encode())
        kind = record.key is None, deliver_at_ms, attributes
        if group and (group_bytes + size_bytes > BATCH_BYTES or kind != group_kind):
            yield group
            group = []
            group_bytes = 0

        group.append(message)
        group_bytes += size_bytes
        group_kind = kind
    yield group


def _encode(segment: Segment, group: Sequence[NewMessage], transaction: TransactionRef | None) -> Publish:
    records = [message.record for message in group]
    batch = encode_batch(
        records,
        published_at_ms=time.time_ns() // 1_000_000,
        deliver_at_ms=group[0].deliver_at_ms,
        attributes=group[0].attributes,
    )

    hashes = [
        segment_hash(encoded_key_hash(record.key.encode())) for record in records if record.key is not None
    ]
    parts = count_parts(segment.hash_range, hashes) if hashes else None
    transaction_id = transaction.transaction_id.bytes if transaction else None
    return Publish(
        request_id=0,
        segment_id=segment.segment_id,
        restart=False,
        batch=batch,
        parts=parts,
        transaction_id=transaction_id,
    )
