"""Publish dead letters to their original topic again.

A subscription on the dead-letter topic records the progress. Its cursors move in the transaction that stores
the messages, so a failed, repeated or concurrent request neither loses nor duplicates any.
"""

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from django.db import transaction

from scalable.domain.errors import InvalidParameter
from scalable.domain.names import TopicName
from scalable.domain.subscriptions import dead_letters
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.subscriptions.subscriptions import SubscriptionRecord, get_incarnation
from scalable.metadata.topics import topics
from scalable.services.audit import log as audit_log
from scalable.services.messaging.publish import NewMessage, publish
from scalable.services.subscriptions import lifecycle as subscriptions
from scalable.storage.base import SegmentKey
from scalable.storage.registry import get_storage
from scalable.wire.records.batch import Record, decode_batch

MAX_MESSAGES = 1_000
MAX_BYTES = 4 * 1024 * 1024
"""Limits per request, which keep the topic locks short."""


class RedriveResult(NamedTuple):
    redriven: int
    skipped: int
    remaining: int
    before_ms: int


def redrive(
    *,
    name: TopicName,
    subscription: str,
    dead_letter_topic: TopicName,
    max_messages: int = MAX_MESSAGES,
    before_ms: int | None = None,
) -> RedriveResult:
    """Redrive the next dead letters that were stored before `before_ms` (default: now).

    Dead letters of other subscriptions are skipped, and count towards `max_messages`.

    Raises TopicNotFound, SubscriptionNotFound, SubscriptionTypeMismatch, InvalidParameter or any error of
    `publish`.
    """
    if dead_letter_topic == name:
        raise InvalidParameter(
            parameter="deadLetterTopic", value=str(name), problem="it must be another topic"
        )
    if before_ms is None:
        before_ms = milliseconds(database_now()) + 1
    with transaction.atomic():
        progress = _lock_progress(name, subscription, dead_letter_topic)
        unread = _find_unread(progress, before_ms)
        total = sum(get_storage().count_visible_many(incarnation=progress.incarnation, spans=unread).values())
        records, positions = _read_page(progress.incarnation, unread, max_messages)
        messages = [
            _restore(record)
            for record in records
            if _came_from(record, name, subscription, dead_letter_topic)
        ]
        if messages:
            publish(name=name, messages=messages)
        for segment_id, position in positions.items():
            key = SegmentKey(progress.incarnation, segment_id)
            get_storage().skip_to(key, subscription=progress.name, position=position)
        skipped = len(records) - len(messages)
        audit_log.record(
            "subscription.redrive",
            f"{name}/subscriptions/{subscription}",
            after={"deadLetterTopic": str(dead_letter_topic), "redriven": len(messages), "skipped": skipped},
        )
    return RedriveResult(len(messages), skipped, total - len(records), before_ms)


def _lock_progress(name: TopicName, subscription: str, dead_letter_topic: TopicName) -> SubscriptionRecord:
    """Lock both topics, which serializes redrives, and return the subscription that records the progress."""
    origin = subscriptions.find_subscription(
        name=name, subscription=subscription, kind=SubscriptionType.QUEUE
    )
    incarnation = get_incarnation(dead_letter_topic)
    for each in sorted([origin.incarnation, incarnation]):
        topics.lock_row(each)
    return subscriptions.create_subscription(
        name=dead_letter_topic,
        subscription=dead_letters.redrive_subscription(name, subscription),
        kind=SubscriptionType.QUEUE,
        holds_pruning=False,
        incarnation=incarnation,
    )


def _find_unread(progress: SubscriptionRecord, before_ms: int) -> dict[int, range]:
    """Return the offsets that are left to redrive, by segment id."""
    ends = get_storage().offsets_at(incarnation=progress.incarnation, time_ms=before_ms)
    return {
        cursor.segment_id: offsets
        for cursor in get_storage().backlogs(incarnation=progress.incarnation, subscription=progress.name)
        if (offsets := range(cursor.next_offset, ends.get(cursor.segment_id, 0)))
    }


def _read_page(
    incarnation: int, unread: Mapping[int, range], max_messages: int
) -> tuple[list[Record], dict[int, int]]:
    """Return the records for one request, and the position after them in each segment."""
    records, positions, size_bytes = [], {}, 0
    for segment_id, offset, record in _scan(incarnation, unread):
        records.append(record)
        positions[segment_id] = offset + 1
        size_bytes += NewMessage(record).size_bytes + len(record.key or "")
        if len(records) >= max_messages or size_bytes >= MAX_BYTES:
            break
    return records, positions


def _scan(incarnation: int, unread: Mapping[int, range]) -> Iterator[tuple[int, int, Record]]:
    for segment_id, offsets in unread.items():
        key = SegmentKey(incarnation, segment_id)
        page = get_storage().read(key, offset=offsets.start, max_bytes=MAX_BYTES, max_batches=MAX_MESSAGES)
        for batch in page.batches:
            if batch.base_offset >= offsets.stop:
                break
            for offset, record in enumerate(decode_batch(batch.payload), start=batch.base_offset):
                if offset in offsets:
                    yield segment_id, offset, record


def _came_from(record: Record, name: TopicName, subscription: str, dead_letter_topic: TopicName) -> bool:
    topic = record.properties.get(dead_letters.ORIGINAL_TOPIC)
    if topic is None:  # A message of the maximum size has no space for these properties.
        return dead_letters.is_default_topic(dead_letter_topic, name, subscription)
    return topic == str(name) and record.properties.get(dead_letters.ORIGINAL_SUBSCRIPTION) == subscription


def _restore(record: Record) -> NewMessage:
    properties = {
        name: value for name, value in record.properties.items() if name not in dead_letters.ORIGIN_PROPERTIES
    }
    return NewMessage(
        Record(record.key, record.value, event_time_ms=record.event_time_ms, properties=properties)
    )
