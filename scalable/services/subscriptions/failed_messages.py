"""Tell whether a topic of any name has got *failed messages*, whose properties name another topic as origin.

A node records that when it stores one. Two kinds of messages were stored without that check: those from
before every process had version 0.9, and those that a migration copied before their topic existed. These
are *unchecked* until they are read, which happens once, and only if the answer is needed.
"""

import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import astuple

from scalable.domain.access import Permission, Scope, Subject
from scalable.domain.errors import BatchInvalid, SegmentStoreMissing, StoredBatchLost
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.dead_letters import ORIGINAL_TOPIC, PULSAR_TOPIC, original_topic
from scalable.metadata import dead_letters, topics
from scalable.metadata.clock import milliseconds
from scalable.services.access.authorization import has_permission
from scalable.services.decoding import Scan
from scalable.services.subscriptions.counting import read_batches
from scalable.storage.registry import get_storage
from scalable.storage.types import AppendRequest, SegmentKey
from scalable.wire.records.batch import decode_columns
from scalable.wire.records.header import decode_header
from scalable.wire.records.slices import contains_any

ORIGIN_NAMES = (ORIGINAL_TOPIC.encode(), PULSAR_TOPIC.encode())


def find_origins(topic: TopicName | None, payloads: Iterable[bytes]) -> set[TopicName]:
    """Return the other topics on which messages say that they failed. Two are enough to stop."""
    origins: set[TopicName] = set()
    for payload in payloads:
        with suppress(BatchInvalid):
            header = decode_header(payload)
            if contains_any(header, payload, ORIGIN_NAMES):
                for origin in map(original_topic, decode_columns(header, payload).properties):
                    if origin is not None and origin != topic:
                        origins.add(origin)
                    if len(origins) > 1:
                        return origins
    return origins


def record(incarnation: int, origins: Iterable[TopicName], writer: Subject | None) -> None:
    """Only a consumer of an origin is believed, or any producer could learn the owner of any topic."""
    sources = [
        origin
        for origin in origins
        if writer
        and has_permission(subject=writer, permission=Permission.CONSUME, scope=Scope(*astuple(origin)))
    ]
    dead_letters.record_failed_messages(incarnation, sources)


def check_request(topic: TopicName, request: AppendRequest, writer: Subject | None = None) -> None:
    """Call this before the transaction that stores the request, so that retention is never ahead of it."""
    if origins := find_origins(topic, (batch.payload for batch in request.batches)):
        record(request.incarnation, origins, writer)


def recognize_topic(incarnation: int, offsets: Mapping[int, range], *, seconds: float) -> dict[int, int]:
    """Mark a topic as a dead-letter topic if it has got failed messages.

    To find out, read the unchecked messages among `offsets`, which are by segment id, for about `seconds`.
    Return the first offset that remains unchecked, by segment id. Raises PulsarUnavailable.
    """
    if not dead_letters.has_failed_messages(incarnation):
        unchecked = _check_stored(incarnation, offsets, deadline=time.monotonic() + seconds)
        if unchecked is not None:
            return unchecked

    dead_letters.mark_topic(incarnation)
    return {}


def _check_stored(
    incarnation: int, offsets: Mapping[int, range], *, deadline: float
) -> dict[int, int] | None:
    """Return the offsets that remain unchecked, or None after finding a failed message."""
    created_at, checked_offsets = dead_letters.read_progress(incarnation)
    unchecked_until = max(created_at, dead_letters.get_or_set_checked_since())
    unchecked_ends = get_storage().offsets_at(
        incarnation=incarnation, segment_ids=list(offsets), time_ms=milliseconds(unchecked_until) + 1
    )

    topic = topics.find_name(incarnation)
    advanced: dict[int, int] = {}
    unchecked: dict[int, int] = {}
    for segment_id, wanted in offsets.items():
        key = SegmentKey(incarnation, segment_id)
        offset = max(wanted.start, checked_offsets.get(segment_id, 0))
        end = min(wanted.stop, unchecked_ends.get(segment_id, 0))

        while offset < end and (not advanced or time.monotonic() < deadline):
            payloads, offset = _read_page(key, range(offset, end))
            if find_origins(topic, payloads):
                return None
            advanced[segment_id] = offset

        if offset < end:
            unchecked[segment_id] = offset

    if advanced:
        dead_letters.write_progress(incarnation, checked_offsets | advanced)
    return unchecked


def _read_page(key: SegmentKey, offsets: range) -> tuple[list[bytes], int]:
    """Return the first batches of the offsets, and the offset at which to go on."""
    scan = Scan()
    payloads: list[bytes] = []
    next_offset = offsets.start
    try:
        for batch in read_batches(key, offsets, scan):
            scan.charge(batch.payload)
            payloads.append(batch.payload)
            next_offset = batch.base_offset + batch.count
    except SegmentStoreMissing:
        return payloads, offsets.stop
    except StoredBatchLost as lost:
        return payloads, lost.offset + lost.count
    return payloads, next_offset if scan.is_spent else offsets.stop
