"""Publish, browse, search and trace messages as JSON, and manage the deduplication state of producers."""

from collections.abc import Sequence
from dataclasses import astuple
from typing import Annotated, Literal

from msgspec import UNSET, Meta, Raw, UnsetType
from rest_framework.request import Request

from scalable.api.core.json_limits import MAX_MESSAGES, MESSAGE
from scalable.api.core.parsing import Body, Query, read_body, split_messages
from scalable.api.rest.common import (
    BACKEND_CHANGE_ERRORS,
    BACKEND_ERRORS,
    TOPIC,
    Identifier,
    PageQuery,
    TimeMs,
    count_stored,
    serialize_pulsar_id,
    spend_on_records,
)
from scalable.api.rest.router import Router, require_json
from scalable.domain.access import Permission, Scope, Subject
from scalable.domain.attached.topics import PulsarId
from scalable.domain.capabilities import Capability
from scalable.domain.errors import (
    BatchInvalid,
    DatabaseRolledBack,
    DiskFull,
    InvalidParameter,
    MalformedBody,
    MessageTooLarge,
    PulsarNotConfigured,
    PulsarRefused,
    PulsarUnavailable,
    QuotaExceeded,
    SchemaLimitExceeded,
    SchemaNotFound,
    SchemaVersionRequired,
    SegmentNotFound,
    SegmentStoreMissing,
    SegmentTerminated,
    StoredBatchLost,
    SubscriptionNotFound,
    TooManyProperties,
    TopicDeleted,
    TopicLeased,
    TopicNotFound,
    TransactionAborted,
    TransactionCommitted,
    TransactionConflict,
    TransactionExpired,
    TransactionTooLarge,
    TransactionUnknown,
    ValueUnencodable,
    WritesPaused,
)
from scalable.domain.names import TopicName, validate_part
from scalable.domain.search_conditions import Condition, parse_condition
from scalable.domain.segments import Segment
from scalable.domain.subscriptions.dead_letters import FAILURE_REASON, shorten_reason
from scalable.domain.subscriptions.failure_reasons import MAX_GROUP_CHARACTERS
from scalable.domain.transactions import parse_transaction_id
from scalable.domain.unix_times import refuse_seconds
from scalable.node import fairness
from scalable.node.limits import Throttle
from scalable.node.runtime import node
from scalable.services import capabilities, lost_batches, transactions
from scalable.services import segments as segment_service
from scalable.services.access import authorization
from scalable.services.backends.base import PageRequest
from scalable.services.backends.factory import backend_for
from scalable.services.messages import appends
from scalable.services.messages import trace as trace_service
from scalable.services.messages.browse import BrowsedMessage, Filters, MessagePage
from scalable.services.messages.copies import read_copy
from scalable.services.messages.failure_reasons import ReasonCount, count_reasons
from scalable.services.messages.hot_keys import find_hot_keys
from scalable.services.messages.publish import Append, NewMessage
from scalable.services.messages.search import Search
from scalable.services.messages.values import Encoder
from scalable.storage.types import ProducerRecord, TransactionRef
from scalable.wire import rest
from scalable.wire.json_messages import (
    MAX_BROWSED_MESSAGES,
    JsonMessage,
    MessageChanges,
    labels_to_json,
    value_to_json,
)
from scalable.wire.records.header import MAX_UNCOMPRESSED_BYTES

api = Router("Messages")

MESSAGES_PER_REQUEST = Meta(min_length=1, max_length=MAX_MESSAGES)

PublishBody = JsonMessage | Annotated[list[JsonMessage], MESSAGES_PER_REQUEST]

MAX_CONDITIONS = 10
READ_ERRORS = (TopicNotFound, TopicDeleted, DatabaseRolledBack, PulsarUnavailable, StoredBatchLost)


class ScanQuery(Query):
    """The parameters of every request that scans a topic."""

    order: Literal["oldest", "newest"] = "oldest"
    cursor: str | None = None
    max_value_bytes: Annotated[int, Meta(ge=0, le=MAX_UNCOMPRESSED_BYTES)] = 4_096
    decode: bool = False


class BrowseQuery(ScanQuery):
    """To continue, repeat the filters and add `cursor`. `decode` applies gzip and the topic's schemas.

    `text` is searched in keys, values and properties. `field=path=value` and `property=name=value` can be
    repeated, and can also compare with `!=`, `<`, `<=`, `>` and `>=`. `reason` is one from `failureReasons`.
    A message must match every filter. For an attached topic, `pulsarId` takes the place of `offset`.
    """

    segment_id: Identifier | None = None
    offset: Identifier = 0
    pulsar_id: Annotated[str, Meta(pattern=r"^[0-9]{1,18}:[0-9]{1,18}:[0-9]{1,9}(?!\n)$")] | UnsetType = UNSET
    key: str | UnsetType = UNSET
    since_ms: TimeMs | None = None
    until_ms: TimeMs | None = None
    text: Annotated[str, Meta(max_length=1_024)] = ""
    field: list[str] = []
    property: list[str] = []
    reason: Annotated[str, Meta(max_length=MAX_GROUP_CHARACTERS)] = ""
    count: Annotated[int, Meta(ge=1, le=MAX_BROWSED_MESSAGES)] = 100


@api.get(
    f"{TOPIC}/messages",
    Permission.READ,
    errors=[
        TopicNotFound,
        SegmentNotFound,
        DatabaseRolledBack,
        StoredBatchLost,
        *BACKEND_ERRORS,
    ],
    needs=Capability.READ_MESSAGES,
)
def browse_messages(topic: TopicName, query: BrowseQuery, subject: Subject) -> rest.MessagePage:
    """Read or search messages by segment, time, key or content, without a subscription."""
    if query.offset and query.segment_id is None:
        raise InvalidParameter(parameter="offset", value=query.offset, problem="it requires segmentId")

    pulsar_id = None if query.pulsar_id is UNSET else PulsarId(*map(int, query.pulsar_id.split(":")))
    if pulsar_id and query.segment_id is None:
        raise InvalidParameter(parameter="pulsarId", value=str(pulsar_id), problem="it requires segmentId")

    key = None if query.key is UNSET else query.key
    fields = parse_conditions("field", query.field)
    properties = parse_conditions("property", query.property)
    search = Search(query.text, fields, properties, query.reason)

    throttle = Throttle.for_delivery(topic)
    throttle.admit()
    request = PageRequest(
        filters=Filters(query.segment_id, query.offset, key, query.since_ms, query.until_ms),
        pulsar_id=pulsar_id,
        search=search,
        subject=subject,
        decode=query.decode,
        count=query.count,
        backward=query.order == "newest",
        cursor=query.cursor,
    )
    page = backend_for(topic).browse(request)

    return {
        "messages": _serialize_messages(page, query, throttle),
        "cursor": page.cursor,
        "tailCursor": page.tail_cursor,
        "hasMore": page.has_more,
        "skipped": page.skipped,
        "scanned": page.scanned,
        "remaining": page.remaining,
        "remainingExact": page.remaining_exact,
        "undecoded": page.undecoded,
        "heldBack": page.held_back,
        "handled": {f"{segment_id}:{offset}": state for (segment_id, offset), state in page.handled.items()},
    }


def parse_conditions(parameter: str, texts: Sequence[str]) -> list[Condition]:
    if len(texts) > MAX_CONDITIONS:
        problem = f"it can be repeated at most {MAX_CONDITIONS} times"
        raise InvalidParameter(parameter=parameter, value=len(texts), problem=problem)

    conditions = []
    for text in texts:
        try:
            conditions.append(parse_condition(text))
        except ValueError as error:
            raise InvalidParameter(parameter=parameter, value=text[:100], problem=str(error)) from error
    return sorted(conditions)


def _serialize_messages(page: MessagePage, query: ScanQuery, throttle: Throttle) -> list[rest.BrowsedMessage]:
    """Serialize a page's messages, and count them towards the delivery rates."""
    messages = [_serialize_message(message, query.max_value_bytes) for message in page.messages]
    if query.decode:
        for fields, message in zip(messages, page.messages, strict=True):
            fields["decoded"], fields["decodingProblem"] = message.decoded

    # A decoded value is not truncated.
    value_bytes = MAX_UNCOMPRESSED_BYTES if query.decode else query.max_value_bytes
    spend_on_records(throttle, [message.record for message in page.messages], max_value_bytes=value_bytes)
    return messages


def _serialize_message(message: BrowsedMessage, max_value_bytes: int) -> rest.BrowsedMessage:
    record = message.record
    size_bytes = len(record.value or b"")

    fields: rest.BrowsedMessage = {
        "segmentId": message.segment_id,
        "offset": message.offset,
        **serialize_pulsar_id(message.pulsar_id),
        "key": record.key,
        **value_to_json(record.value, max_bytes=max_value_bytes),
        "sizeBytes": size_bytes,
        "truncated": size_bytes > max_value_bytes,
        "properties": dict(record.properties),
        "eventTimeMs": record.event_time_ms,
        "publishedAtMs": message.header.published_at_ms,
        "storedAtMs": message.stored_at_ms,
        "deliverAtMs": message.header.deliver_at_ms,
        **labels_to_json(message.header.attributes, encrypted=record.is_encrypted),  # type: ignore[typeddict-item]
    }
    if message.redriven_for is not None:
        fields["redrivenFor"] = message.redriven_for
    return fields


class FailureReasonsQuery(Query):
    """`cursor` is that of the previous response."""

    cursor: str | None = None


@api.get(f"{TOPIC}/failureReasons", Permission.READ, errors=READ_ERRORS, needs=Capability.REDRIVE)
def count_failure_reasons(topic: TopicName, query: FailureReasonsQuery) -> rest.FailureReasonPage:
    """Count the messages of a dead-letter topic by their reason, starting with the newest."""
    counts, page = count_reasons(name=topic, cursor=query.cursor)
    return {
        "reasons": [_serialize_reason(count) for count in counts],
        "cursor": page.cursor,
        "hasMore": page.has_more,
        "skipped": page.skipped,
        "scanned": page.scanned,
        "remaining": page.remaining,
    }


def _serialize_reason(count: ReasonCount) -> rest.FailureReason:
    newest = count.newest
    stated_reason = newest.record.properties.get(FAILURE_REASON)
    return {
        "reason": count.reason,
        "messages": count.messages,
        "redriven": count.redriven,
        "discarded": count.discarded,
        "newest": {
            "segmentId": newest.segment_id,
            "offset": newest.offset,
            "storedAtMs": newest.stored_at_ms,
            "reason": shorten_reason(stated_reason) if stated_reason else None,
        },
    }


class TraceQuery(ScanQuery, kw_only=True):
    """To continue, repeat `key` and add `cursor`. `subscription` leaves out all others.

    `deadLetterTopic` is searched for dead letters instead of each subscription's default topic.
    """

    key: str
    count: Annotated[int, Meta(ge=1, le=trace_service.MAX_MESSAGES)] = trace_service.MAX_MESSAGES
    subscription: str | UnsetType = UNSET
    dead_letter_topic: str | UnsetType = UNSET


@api.get(
    f"{TOPIC}/trace", Permission.READ, errors=[*READ_ERRORS, SubscriptionNotFound], needs=Capability.TRACE
)
def trace_key(topic: TopicName, query: TraceQuery, subject: Subject) -> rest.KeyTrace:
    """List a key's messages in order, with their state in every subscription."""

    def may_read(other_topic: TopicName) -> bool:
        scope = Scope(*astuple(other_topic))
        return authorization.has_permission(subject=subject, permission=Permission.READ, scope=scope)

    dead_letter_topic = None
    if query.dead_letter_topic is not UNSET:
        dead_letter_topic = TopicName.resolve(query.dead_letter_topic)
        scope = Scope(*astuple(dead_letter_topic))
        authorization.require(subject=subject, permission=Permission.READ, scope=scope)
        capabilities.require(Capability.TRACE, scope)

    throttle = Throttle.for_delivery(topic)
    throttle.admit()
    trace = trace_service.trace(
        name=topic,
        key=query.key,
        count=query.count,
        may_read=may_read,
        backward=query.order == "newest",
        cursor=query.cursor,
        subscription=None if query.subscription is UNSET else query.subscription,
        dead_letter_topic=dead_letter_topic,
        subject=subject,
        decode=query.decode,
    )

    return _serialize_trace(trace, query, throttle)


def _serialize_trace(trace: trace_service.Trace, query: TraceQuery, throttle: Throttle) -> rest.KeyTrace:
    page = trace.page
    rows = zip(
        _serialize_messages(page, query, throttle),
        page.messages,
        trace.deliveries,
        strict=True,
    )

    return {
        "path": list(map(_serialize_segment, trace.path)),
        "subscriptions": [
            {
                "name": subscription.name,
                "type": subscription.type.value,
                "deadLettersChecked": subscription.name not in trace.unchecked,
            }
            for subscription in trace.subscriptions
        ],
        "omittedSubscriptions": trace.omitted,
        "messages": [
            {
                **fields,
                "outcome": message.outcome,
                "subscriptions": {
                    name: _serialize_delivery(delivery) for name, delivery in deliveries.items()
                },
            }
            for fields, message, deliveries in rows
        ],
        "cursor": page.cursor,
        "hasMore": page.has_more,
        "skipped": page.skipped,
        "scanned": page.scanned,
        "remaining": page.remaining,
    }


def _serialize_segment(segment: Segment) -> rest.TracedSegment:
    return {
        "segmentId": segment.segment_id,
        "state": "ACTIVE" if segment.is_active else "SEALED",
        "hashRange": {"start": segment.hash_range.start, "end": segment.hash_range.end},
        "createdAtMs": segment.created_at_ms,
        "sealedAtMs": None if segment.is_active else segment.sealed_at_ms,
    }


def _serialize_delivery(delivery: trace_service.Delivery) -> rest.TracedDelivery:
    letter = delivery.dead_letter
    return {
        "state": delivery.state,
        "deliveries": delivery.deliveries,
        "consumer": delivery.consumer,
        "dueAtMs": delivery.due_at_ms,
        "transactionId": str(delivery.transaction_id) if delivery.transaction_id else None,
        "deadLetter": (
            {"topic": str(letter.topic), "segmentId": letter.segment_id, "offset": letter.offset}
            if letter
            else None
        ),
    }


class HotKeysQuery(Query):
    """`count` is the number of keys."""

    count: Annotated[int, Meta(ge=1, le=50)] = 5


@api.get(
    f"{TOPIC}/segments/<str:segment_id>/hotKeys",
    Permission.READ,
    errors=[TopicNotFound, SegmentNotFound, SegmentStoreMissing, PulsarUnavailable, StoredBatchLost],
    needs=Capability.HOT_KEYS,
)
def get_hot_keys(topic: TopicName, segment_id: int, query: HotKeysQuery) -> rest.HotKeys:
    """Name the busiest keys among a segment's newest messages."""
    hot_keys = find_hot_keys(name=topic, segment_id=segment_id, count=query.count)
    return {
        "segmentId": segment_id,
        "keys": [
            {
                "key": hot_key.key,
                "messages": hot_key.messages,
                "share": hot_key.share,
                "byteShare": hot_key.byte_share,
            }
            for hot_key in hot_keys.keys
        ],
        "sampledMessages": hot_keys.sampled,
        "fromMs": hot_keys.from_ms,
        "toMs": hot_keys.to_ms,
    }


PUBLISH_ERRORS = (
    TopicNotFound,
    TopicDeleted,
    BatchInvalid,
    TooManyProperties,
    SegmentTerminated,
    SegmentStoreMissing,
    QuotaExceeded,
    DiskFull,
    TopicLeased,
    WritesPaused,
    PulsarUnavailable,
    SchemaNotFound,
    SchemaVersionRequired,
    ValueUnencodable,
)


class PublishQuery(Query):
    """With `transactionId`, readers see the messages only after that transaction commits."""

    transaction_id: str | UnsetType = UNSET


@api.post(
    f"{TOPIC}/messages",
    Permission.PRODUCE,
    errors=[
        *PUBLISH_ERRORS,
        TransactionAborted,
        TransactionCommitted,
        TransactionConflict,
        TransactionExpired,
        TransactionTooLarge,
        TransactionUnknown,
        *BACKEND_CHANGE_ERRORS,
    ],
    audit="topic.publish",
    raw_body=PublishBody,
    needs=Capability.PRODUCE,
)
def publish_messages(
    topic: TopicName, query: PublishQuery, subject: Subject, request: Request
) -> rest.Published:
    """Publish one message, or an array of messages atomically."""
    require_json(request)
    transaction = None
    if query.transaction_id is not UNSET:
        transaction = transactions.build_reference(subject, parse_transaction_id(query.transaction_id))

    fairness.current().allocation.note_publish()
    # An idempotency key must commit with its messages, so such a request cannot join a group.
    can_join = node.appender.is_started and "Idempotency-Key" not in request.headers
    append = node.appender.append_from_thread if can_join else None

    with Encoder(topic, backend_for(topic).get_schema) as encoder:
        messages = _parse_messages(request._request.body, encoder)
    return _publish(topic, messages, subject, append, transaction)


def _publish(
    topic: TopicName,
    messages: Sequence[NewMessage],
    subject: Subject,
    append: Append | None = None,
    transaction: TransactionRef | None = None,
) -> rest.Published:
    size_bytes = sum(message.size_bytes + len(message.record.key or "") for message in messages)
    Throttle.for_publishing(topic).admit(len(messages), size_bytes)

    published = backend_for(topic).publish(messages, append=append, transaction=transaction, subject=subject)
    count_stored(topic, published.incarnation, published.batches, subject)
    return published.to_json()


def _parse_messages(body: bytes, encoder: Encoder) -> list[NewMessage]:
    is_array = body.lstrip().startswith(b"[")
    raw_messages = split_messages(body, Annotated[list[Raw], MESSAGES_PER_REQUEST]) if is_array else [body]

    messages = []
    for index, raw_message in enumerate(raw_messages):
        location = f" (array index {index})" if is_array else ""
        try:
            json_message = read_body(bytes(raw_message), JsonMessage, MESSAGE)
            messages.append(_encode(json_message, encoder))
        except ValueUnencodable as error:
            raise ValueUnencodable(problem=error.problem + location) from error
        except MalformedBody as error:
            raise MalformedBody(problem=error.problem + location) from error
        except ValueError as error:
            raise MalformedBody(problem=f"{error}{location}") from error
    return messages


def _encode(json_message: JsonMessage, encoder: Encoder) -> NewMessage:
    """Build the message to store. By default, a structured value is encoded if the schema is binary."""
    refuse_seconds("deliverAtMs", json_message.deliver_at_ms)
    message = NewMessage(json_message.to_record(), json_message.deliver_at_ms)
    version = json_message.schema_version
    if version is not None and encoder.find(version):
        message = message.with_version(version)

    should_encode = json_message.encode
    if should_encode is None:
        should_encode = json_message.is_structured and encoder.is_binary(version)
    return encoder.encode(message) if should_encode else message


class ResendBody(Body):
    """The position of a message. `edited` has the changes to publish it with."""

    segment_id: Identifier
    offset: Identifier
    edited: MessageChanges | None = None


@api.post(
    f"{TOPIC}/resend",
    Permission.PRODUCE,
    errors=[
        *PUBLISH_ERRORS,
        SegmentNotFound,
        InvalidParameter,
        MessageTooLarge,
        SchemaLimitExceeded,
        StoredBatchLost,
    ],
    audit="topic.publish",
    body_limit=MESSAGE,
    needs=Capability.RESEND,
)
def resend_message(topic: TopicName, body: ResendBody, subject: Subject) -> rest.Published:
    """Publish a copy of a stored message to the same topic (also needs read)."""
    authorization.require(subject=subject, permission=Permission.READ, scope=Scope(*astuple(topic)))

    changes = body.edited or MessageChanges()
    copy = read_copy(
        name=topic, segment_id=body.segment_id, offset=body.offset, changes=changes, subject=subject
    )
    return _publish(topic, [copy], subject)


class SkipCorruptBatchQuery(Query):
    """`offset` is that of any message in the batch."""

    offset: Identifier


@api.post(
    f"{TOPIC}/segments/<str:segment_id>/skipCorruptBatch",
    Permission.ADMIN,
    errors=[TopicNotFound, SegmentNotFound, InvalidParameter, PulsarUnavailable],
    audit="topic.skip_corrupt_batch",
)
def skip_corrupt_batch(topic: TopicName, segment_id: int, query: SkipCorruptBatchQuery) -> rest.SkippedBatch:
    """Drop a corrupt or lost batch for all readers (idempotent)."""
    skipped = segment_service.skip_corrupt_batch(name=topic, segment_id=segment_id, offset=query.offset)
    return {
        "segmentId": skipped.segment_id,
        "offset": skipped.offset,
        "count": skipped.count,
        "problem": skipped.problem,
    }


LOST_BATCH_ERRORS = [TopicNotFound, PulsarNotConfigured, PulsarRefused, PulsarUnavailable]


class LostBatchesQuery(Query):
    """`fromSegmentId` is the `nextSegmentId` of the previous response."""

    from_segment_id: Identifier = 0


@api.get(f"{TOPIC}/lostBatches", Permission.ADMIN, errors=LOST_BATCH_ERRORS)
def list_lost_batches(topic: TopicName, query: LostBatchesQuery) -> rest.LostBatches:
    """Ask Pulsar which of a topic's batches it has lost."""
    page = lost_batches.list_lost_batches(name=topic, from_segment_id=query.from_segment_id)
    return serialize_lost_batches(page)


@api.post(
    f"{TOPIC}/skipLostBatches", Permission.ADMIN, errors=LOST_BATCH_ERRORS, audit="topic.skip_lost_batches"
)
def skip_lost_batches(topic: TopicName, query: LostBatchesQuery) -> rest.LostBatches:
    """Drop the batches that Pulsar confirms as missing, for all readers (idempotent)."""
    page = lost_batches.skip_lost_batches(name=topic, from_segment_id=query.from_segment_id)
    return serialize_lost_batches(page)


def serialize_lost_batches(page: lost_batches.Page) -> rest.LostBatches:
    segments: list[rest.SegmentLoss] = [
        {
            "segmentId": segment_id,
            "batches": loss.batches,
            "messages": loss.messages,
            "firstOffset": loss.first_offset,
            "endOffset": loss.end_offset,
        }
        for segment_id, loss in page.losses.items()
    ]
    return {"segments": segments, "nextSegmentId": page.next_segment_id}


# Producers


class ProducersQuery(PageQuery):
    """`connected` keeps the names that the topic's stats list as connected."""

    connected: bool = False


@api.get(f"{TOPIC}/producers", Permission.LOOKUP, errors=[TopicNotFound])
def list_producers(topic: TopicName, query: ProducersQuery) -> rest.ProducerStatePage:
    """List the producers that have deduplication state."""
    producers = appends.list_producers(
        name=topic, only_connected=query.connected, limit=query.fetch_limit, offset=query.offset
    )
    return {
        "producers": query.page(producers, serialize_producer),
        "nextOffset": query.next_offset(producers),
    }


def serialize_producer(producer: ProducerRecord) -> rest.ProducerState:
    return {
        "producerName": producer.name,
        "role": producer.role or None,
        "lastSequence": producer.last_sequence,
        "expiry": producer.expiry,
        "lastUsedAtMs": producer.used_at_ms,
    }


class ProducerQuery(Query):
    """Without `role`, the request applies to the producers of all roles that have this name."""

    role: str | None = None


@api.delete(
    f"{TOPIC}/producers/<str:producer>", Permission.ADMIN, errors=[TopicNotFound], audit="producer.delete"
)
def delete_producer(topic: TopicName, producer: str, query: ProducerQuery) -> None:
    """Delete a producer's deduplication state (idempotent)."""
    appends.delete_producer(
        name=topic,
        producer=validate_part(producer, "producer"),
        role=None if query.role is None else validate_part(query.role, "role"),
    )
