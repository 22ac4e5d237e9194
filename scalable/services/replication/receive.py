"""Store the messages that a peer replicates to this installation."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from django.conf import settings
from django.db import transaction

from scalable.domain.errors import (
    InvalidParameter,
    MessageTooLarge,
    ReplicationConflict,
    SegmentNotFound,
    SegmentTerminated,
    TopicExists,
    TopicNotFound,
)
from scalable.domain.names import TopicName
from scalable.domain.origins import Origin, StreamProgress
from scalable.metadata.peers.installation import get_installation
from scalable.metadata.replication import sources
from scalable.metadata.replication.sources import SourceRecord
from scalable.metadata.topics import topics
from scalable.metadata.topics.topics import TopicRecord
from scalable.services.audit import log as audit_log
from scalable.services.messaging import appends
from scalable.services.quotas import admission
from scalable.services.replication.routing import BatchRouter
from scalable.services.topics.lifecycle import create_topic
from scalable.storage.base import AppendRequest, NewBatch
from scalable.wire.frames import Publish
from scalable.wire.records.header import MAX_UNCOMPRESSED_BYTES, BatchHeader, decode_header
from scalable.wire.replication import ReplicaState, Shipment, SourceState

MAX_SOURCES = 100
MAX_INITIAL_SEGMENTS = 64


class Received(NamedTuple):
    incarnation: int
    version: str
    batches: list[Publish]


def open_replica(
    *,
    name: TopicName,
    lineage_id: str,
    peer_lineage_id: str,
    segments: int,
    properties: Mapping[str, str],
    recreate: bool,
    actor: str,
) -> ReplicaState:
    """Return what a topic has received from the installation `lineage_id`. Create the topic if it is missing.

    Raises InvalidParameter unless `peer_lineage_id` names this installation, and any error of `create_topic`.
    """
    own_lineage_id = get_installation().lineage_id
    if peer_lineage_id != own_lineage_id or lineage_id == own_lineage_id:
        problem = "the peer's URL leads to a different installation than the one that was registered"
        raise InvalidParameter(parameter="peerLineageId", value=peer_lineage_id, problem=problem)
    try:
        topic = topics.read(name)
    except TopicNotFound:
        with suppress(TopicExists):
            count = min(segments, MAX_INITIAL_SEGMENTS)
            create_topic(
                name=name, initial_segments=count, properties=properties, recreate=recreate, actor=actor
            )
        topic = topics.read(name)
    record = sources.read_all(topic.incarnation).get(lineage_id) or _add_source(topic, lineage_id)
    return ReplicaState(record.version, topic.created_at_ms, settings.SCALABLE_MAX_FRAME_BYTES, record.state)


def receive(*, name: TopicName, shipment: Shipment) -> Received:
    """Store all of a shipment or none of it.

    Raises ReplicationConflict, ReplicationRejected, BatchInvalid, MessageTooLarge, TopicNotFound,
    QuotaExceeded or DiskFull.
    """
    topic = topics.read(name)
    record = sources.read_all(topic.incarnation).get(shipment.lineage_id)
    if record is None or record.version != shipment.version:
        raise _outdated()
    headers = [decode_header(batch.payload) for batch in shipment.batches]
    if (size_bytes := sum(header.uncompressed_bytes for header in headers)) > MAX_UNCOMPRESSED_BYTES:
        raise MessageTooLarge(size_bytes=size_bytes, limit_bytes=MAX_UNCOMPRESSED_BYTES)
    _check_offsets(record.state, shipment, headers)
    try:
        return _store(topic, shipment, headers)
    except (SegmentTerminated, SegmentNotFound) as error:
        raise ReplicationConflict(problem="a segment was sealed during the request") from error


def _add_source(topic: TopicRecord, lineage_id: str) -> SourceRecord:
    with transaction.atomic():
        topics.lock_row(topic.incarnation)
        known = sources.read_all(topic.incarnation)
        if lineage_id in known:
            return known[lineage_id]
        if len(known) >= MAX_SOURCES:
            problem = f"the topic already receives messages from {MAX_SOURCES} installations"
            raise InvalidParameter(parameter="lineageId", value=lineage_id, problem=problem)
        audit_log.record("replication.receive", topic.name, after={"lineageId": lineage_id})
        return sources.insert(topic.incarnation, lineage_id)


def _check_offsets(stored: SourceState | None, shipment: Shipment, headers: Sequence[BatchHeader]) -> None:
    """Require every batch to lie between the stored progress and the new one."""
    source, before = shipment.source, StreamProgress()
    if stored and (stored.installation_id, stored.incarnation) == (
        source.installation_id,
        source.incarnation,
    ):
        before = stored.progress
    elif source.installation_id == get_installation().installation_id:
        # Replicated subscriptions would mistake these messages for local ones with the same offsets.
        raise ReplicationConflict(problem="their origin is the receiving installation")
    offsets = dict(before.offsets)
    for batch, header in zip(shipment.batches, headers, strict=True):
        key = batch.segment_id
        if before.is_finished(key) or batch.base_offset < offsets.get(key, 0):
            raise ReplicationConflict(
                problem=f"segment {key} has finished or passed offset {batch.base_offset}"
            )
        offsets[key] = batch.base_offset + header.count
    if not source.progress.covers(before.advance(offsets)):
        raise ReplicationConflict(problem="the new progress leaves out stored messages")


def _store(topic: TopicRecord, shipment: Shipment, headers: Sequence[BatchHeader]) -> Received:
    source, router = shipment.source, BatchRouter(topic.layout)
    routed, batches = [], []
    for batch, header in zip(shipment.batches, headers, strict=True):
        origin = str(Origin(source.installation_id, source.incarnation, batch.segment_id))
        for part in router.route(batch, header):
            routed.append(part)
            batches.append(NewBatch(part.segment_id, part.batch, decode_header(part.batch), origin=origin))
    request = AppendRequest(topic.incarnation, batches)
    if batches:
        admission.admit(topic.incarnation, [batch.payload for batch in batches], from_peer=True)
        request = appends.upload(request)
    with transaction.atomic():
        version = sources.replace(
            topic.incarnation, shipment.lineage_id, version=shipment.version, state=source
        )
        if version is None:
            raise _outdated()
        if batches:
            appends.append(topic.name, request, admitted=True)
    return Received(topic.incarnation, version, routed)


def _outdated() -> ReplicationConflict:
    return ReplicationConflict(problem="the version is not the current one")
