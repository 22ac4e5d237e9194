"""Publish dead letters to their original topic again.

A subscription on the dead-letter topic records the position. Its cursors move in the transaction that stores
the messages, so a failed, repeated or concurrent request neither loses nor duplicates any.
"""

import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import NamedTuple

from django.db import transaction

from scalable.domain.access import SYSTEM_ROLE, Subject, workers_role
from scalable.domain.errors import BatchInvalid, InvalidParameter, SchemaNotFound, TooManyRequests
from scalable.domain.names import MAX_NAME_LENGTH, TopicName
from scalable.domain.subscriptions import dead_letters
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.metadata import topics
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.subscriptions import get_incarnation
from scalable.services import audit, quotas, schemas
from scalable.services.decoding import Scan
from scalable.services.messages import appends
from scalable.services.messages.publish import NewMessage, publish
from scalable.services.subscriptions import lifecycle as subscriptions
from scalable.services.subscriptions import roles
from scalable.services.topics.dead_letters import find_other_writer
from scalable.storage.registry import get_storage
from scalable.storage.types import AppendRequest, AppendResult, SegmentKey
from scalable.wire.records.batch import Record, decode_batch
from scalable.wire.records.header import BatchAttributes, decode_header

MAX_MESSAGES = 1_000
MAX_BYTES = 4 * 1024 * 1024
"""Limits per request, which keep the topic locks short."""
MAX_ATTEMPTS = 50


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
    subject: Subject | None = None,
) -> RedriveResult:
    """Redrive the next dead letters that were stored before `before_ms` (default: now).

    Dead letters of other subscriptions are skipped, and count towards `max_messages`.

    Raises TopicNotFound, SubscriptionNotFound, SubscriptionForbidden, SubscriptionTypeMismatch,
    InvalidParameter or any error of `publish`.
    """
    if dead_letter_topic == name:
        raise InvalidParameter(
            parameter="deadLetterTopic", value=str(name), problem="it must be another topic"
        )
    _check_writers(name, dead_letter_topic)
    if before_ms is None:
        before_ms = milliseconds(database_now()) + 1
    for _ in range(MAX_ATTEMPTS):
        with suppress(_CursorMoved):
            return _Attempt(name, subscription, dead_letter_topic, before_ms, max_messages, subject).run()
    raise TooManyRequests(limit=MAX_ATTEMPTS, retry_after_seconds=1.0)


def _check_writers(name: TopicName, topic: TopicName) -> None:
    """Refuse a dead-letter topic that another topic's workers created. They could write to `name` with it."""
    if source := find_other_writer(topic, name):
        role = workers_role(source.name)
        problem = f"the workers of {source} can write to it. Check its messages and revoke the role {role}"
        raise InvalidParameter(parameter="deadLetterTopic", value=str(topic), problem=problem)


class _CursorMoved(Exception):
    """Another request has moved a cursor since the page was read."""


class _Attempt:
    """Redrives one page. It reads and uploads before its transaction, because both may wait for Pulsar."""

    def __init__(
        self,
        name: TopicName,
        subscription: str,
        source: TopicName,
        before_ms: int,
        max_messages: int,
        subject: Subject | None,
    ) -> None:
        self._name, self._subscription, self._source = name, subscription, source
        self._origin = subscriptions.find_subscription(
            name=name, subscription=subscription, kind=SubscriptionType.QUEUE
        )
        roles.require(subject, name, self._origin)
        self._incarnation = get_incarnation(source)
        self._redrive_subscription = dead_letters.redrive_subscription(name, subscription)
        ends = get_storage().offsets_at(incarnation=self._incarnation, time_ms=before_ms)
        self._unread = {
            segment_id: offsets
            for segment_id, start in sorted(self._read_positions().items())
            if (offsets := range(start, ends.get(segment_id, 0)))
        }
        total = sum(
            get_storage().count_visible_many(incarnation=self._incarnation, spans=self._unread).values()
        )
        letters, self._page = _read_page(self._incarnation, self._unread, max_messages)
        own = [each for each in letters if _came_from(each.record, name, subscription, source)]
        used = {each.attributes.schema_version for each in own}
        versions = {version: _find_version(version, source, name) for version in used}
        self._messages = [_restore(each, versions[each.attributes.schema_version]) for each in own]
        redriven = len(self._messages)
        self._result = RedriveResult(redriven, len(letters) - redriven, total - len(letters), before_ms)

    def run(self) -> RedriveResult:
        if self._messages:
            publish(name=self._name, messages=self._messages, append=self._append)
        else:
            with self._advance():
                pass
        return self._result

    def _append(self, name: TopicName, request: AppendRequest) -> list[AppendResult]:
        quotas.admit(request.incarnation, [batch.payload for batch in request.batches])
        request = appends.upload(request)
        with self._advance():
            return appends.append(name, request, admitted=True)

    def _read_positions(self) -> dict[int, int]:
        """Return the next offset by segment id. The first redrive has no cursors yet."""
        if cursors := get_storage().backlogs(
            incarnation=self._incarnation, subscription=self._redrive_subscription
        ):
            return {cursor.segment_id: cursor.next_offset for cursor in cursors}
        stores = get_storage().segment_stats(incarnation=self._incarnation)
        return {segment_id: stats.start_offset for segment_id, stats in stores.items()}

    @contextmanager
    def _advance(self) -> Iterator[None]:
        """Run the block in a transaction that moves the cursors past the page."""
        with transaction.atomic():
            self._lock_positions()
            yield
            for segment_id, offsets in self._page.items():
                key = SegmentKey(self._incarnation, segment_id)
                get_storage().skip_to(key, subscription=self._redrive_subscription, position=offsets.stop)
            audit.record(
                "subscription.redrive",
                f"{self._name}/subscriptions/{self._subscription}",
                after={
                    "deadLetterTopic": str(self._source),
                    "redriven": self._result.redriven,
                    "skipped": self._result.skipped,
                },
            )

    def _lock_positions(self) -> None:
        """Lock both topics, which serializes redrives, and check that the page is still the next one."""
        for each in sorted([self._origin.incarnation, self._incarnation]):
            topics.lock_row(each)
        subscriptions.create_subscription(
            name=self._source,
            subscription=self._redrive_subscription,
            kind=SubscriptionType.QUEUE,
            holds_pruning=False,
            incarnation=self._incarnation,
            roles=[SYSTEM_ROLE],  # The consumers of the dead-letter topic must not move it.
        )
        positions = self._read_positions()
        for segment_id, offsets in self._page.items():
            if not self._unread[segment_id].start <= positions.get(segment_id, -1) <= offsets.start:
                raise _CursorMoved


def _read_page(
    incarnation: int, unread: Mapping[int, range], max_messages: int
) -> tuple[list[NewMessage], dict[int, range]]:
    """Return the dead letters for one request, and the offsets that they span in each segment."""
    letters, size_bytes = [], 0
    spans: dict[int, range] = {}
    for segment_id, offset, letter in _read_letters(incarnation, unread):
        letters.append(letter)
        spans[segment_id] = range(spans[segment_id].start if segment_id in spans else offset, offset + 1)
        size_bytes += letter.size_bytes + len(letter.record.key or "")
        if len(letters) >= max_messages or size_bytes >= MAX_BYTES:
            break
    return letters, spans


def _read_letters(incarnation: int, unread: Mapping[int, range]) -> Iterator[tuple[int, int, NewMessage]]:
    scan = Scan()
    for segment_id, offsets in unread.items():
        key = SegmentKey(incarnation, segment_id)
        page = get_storage().read(key, offset=offsets.start, max_bytes=MAX_BYTES, max_batches=MAX_MESSAGES)
        for batch in page.batches:
            if batch.base_offset >= offsets.stop:
                break
            if scan.is_spent:
                return
            scan.charge(batch.payload)
            try:
                attributes, records = decode_header(batch.payload).attributes, decode_batch(batch.payload)
            except BatchInvalid as error:
                raise error.stored_at(segment_id, batch.base_offset) from error
            for offset, record in enumerate(records, start=batch.base_offset):
                if offset in offsets:
                    yield segment_id, offset, NewMessage(record, attributes=attributes)


def _came_from(record: Record, name: TopicName, subscription: str, dead_letter_topic: TopicName) -> bool:
    topic = record.properties.get(dead_letters.ORIGINAL_TOPIC)
    if topic is None:  # A message of the maximum size has no space for these properties.
        return dead_letters.is_default_topic(dead_letter_topic, name, subscription)
    return topic == str(name) and record.properties.get(dead_letters.ORIGINAL_SUBSCRIPTION) == subscription


def _find_version(version: int | None, source: TopicName, target: TopicName) -> int | None:
    """Return the target's number for a schema of a Pulsar client's dead-letter topic."""
    if version is not None:
        with suppress(SchemaNotFound):
            schema = schemas.get_schema(topic=source, version=version).schema
            return schemas.get_version(topic=target, schema=schema)
    return None


def _restore(letter: NewMessage, schema_version: int | None) -> NewMessage:
    record, stated = letter.record, letter.record.properties.get(dead_letters.ORIGINAL_SCHEMA_VERSION, "")
    producer = record.properties.get(dead_letters.ORIGINAL_PRODUCER, letter.attributes.producer_name)
    if re.fullmatch("[0-9]{1,9}", stated):
        schema_version = int(stated)
    properties = {
        name: value for name, value in record.properties.items() if name not in dead_letters.ORIGIN_PROPERTIES
    }
    return NewMessage(
        Record(record.key, record.value, event_time_ms=record.event_time_ms, properties=properties),
        attributes=BatchAttributes(producer[:MAX_NAME_LENGTH], schema_version),
    )
