"""Store the messages that a peer replicates to this installation."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from sys import maxsize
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
from scalable.metadata.replication.sources import OriginStarts
from scalable.metadata.topics import tombstones, topics
from scalable.metadata.topics.topics import TopicRecord
from scalable.services.messaging import appends
from scalable.services.progress.sources import authorize
from scalable.services.quotas import admission
from scalable.services.replication.routing import BatchRouter
from scalable.services.topics.lifecycle import create_topic
from scalable.storage.base import AppendRequest, NewBatch
from scalable.wire.frames import Publish
from scalable.wire.records.header import MAX_UNCOMPRESSED_BYTES, BatchHeader, decode_header
from scalable.wire.replication import ReplicaState, Shipment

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
    link_age_seconds: float,
    role: str,
) -> ReplicaState:
    """Return what a topic has received from the installation `lineage_id`. Create the topic if it is missing.

    Raises InvalidParameter unless `peer_lineage_id` names this installation, and any error of `create_topic`
    or `authorize`.
    """
    own_lineage_id = get_installation().lineage_id
    if peer_lineage_id != own_lineage_id or lineage_id == own_lineage_id:
        problem = "the peer's URL leads to a different installation than the one that was registered"
        raise InvalidParameter(parameter="peerLineageId", value=peer_lineage_id, problem=problem)
    try:
        topic = topics.read(name)
    except TopicNotFound:
        with suppress(TopicExists):
            recreate = recreate and not tombstones.is_recent(name, seconds=link_age_seconds)
            count = min(segments, MAX_INITIAL_SEGMENTS)
            create_topic(
                name=name, initial_segments=count, properties=properties, recreate=recreate, actor=role
            )
        topic = topics.read(name)
    record = authorize(name, topic.incarnation, lineage_id, role=role)
    return ReplicaState(record.version, topic.created_at_ms, settings.SCALABLE_MAX_FRAME_BYTES, record.state)


def receive(*, name: TopicName, shipment: Shipment, role: str) -> Received:
    """Store all of a shipment or none of it.

    Raises ReplicationRejected, BatchInvalid, MessageTooLarge, QuotaExceeded, DiskFull or an error of
    `authorize`.
    """
    topic, source = topics.read(name), shipment.source
    record = authorize(
        name, topic.incarnation, shipment.lineage_id, role=role, installation_id=source.installation_id
    )
    if record.version != shipment.version:
        raise _outdated()
    if not source.signature:
        raise InvalidParameter(parameter="signature", value="", problem="the source must sign its progress")
    headers = [decode_header(batch.payload) for batch in shipment.batches]
    if (size_bytes := sum(header.uncompressed_bytes for header in headers)) > MAX_UNCOMPRESSED_BYTES:
        raise MessageTooLarge(size_bytes=size_bytes, limit_bytes=MAX_UNCOMPRESSED_BYTES)
    stored, before, known_starts = record.state, StreamProgress(), {}
    if stored and (stored.installation_id, stored.incarnation) == (
        source.installation_id,
        source.incarnation,
    ):
        before, known_starts = stored.progress, record.origin_starts
    _check_offsets(before, shipment, headers)
    try:
        return _store(topic, shipment, headers, _continue_starts(topic, known_starts, before, shipment))
    except (SegmentTerminated, SegmentNotFound) as error:
        raise ReplicationConflict(problem="a segment was sealed during the request") from error


def _check_offsets(before: StreamProgress, shipment: Shipment, headers: Sequence[BatchHeader]) -> None:
    """Require every batch to lie between the stored progress and the new one."""
    offsets = dict(before.offsets)
    for batch, header in zip(shipment.batches, headers, strict=True):
        key = batch.segment_id
        if before.is_finished(key) or batch.base_offset < offsets.get(key, 0):
            raise ReplicationConflict(
                problem=f"segment {key} has finished or passed offset {batch.base_offset}"
            )
        offsets[key] = batch.base_offset + header.count
    if not shipment.source.progress.covers(before.advance(offsets)):
        raise ReplicationConflict(problem="the new progress leaves out stored messages")


def _continue_starts(
    topic: TopicRecord, known: OriginStarts, before: StreamProgress, shipment: Shipment
) -> OriginStarts:
    """Return the origin starts that are still valid, which are those of the streams without a new gap."""
    after, active = shipment.source.progress, {segment.segment_id for segment in topic.layout.active}
    return {
        key: {segment_id: start for segment_id, start in starts.items() if segment_id in active}
        for key, starts in known.items()
        if before.offsets.get(key) == shipment.starts.get(key, after.offsets.get(key))
    }


def _store(
    topic: TopicRecord, shipment: Shipment, headers: Sequence[BatchHeader], origin_starts: OriginStarts
) -> Received:
    source, router = shipment.source, BatchRouter(topic.layout)
    routed, batches = [], []
    for batch, header in zip(shipment.batches, headers, strict=True):
        origin = str(Origin(source.installation_id, source.incarnation, batch.segment_id))
        first = shipment.starts.get(batch.segment_id, maxsize)
        if batch.base_offset >= first:
            starts = origin_starts.setdefault(batch.segment_id, {})
        else:  # A gap may follow, so the batch stands only for itself.
            starts, first = {}, batch.base_offset
        for part in router.route(batch, header):
            routed.append(part)
            part_header, start = decode_header(part.batch), starts.get(part.segment_id, first)
            batches.append(NewBatch(part.segment_id, part.batch, part_header, origin, start))
            starts[part.segment_id] = part_header.last_sequence + 1
    origin_starts = {key: each for key, each in origin_starts.items() if key in source.progress.offsets}
    request = AppendRequest(topic.incarnation, batches)
    if batches:
        admission.admit(topic.incarnation, [batch.payload for batch in batches], from_peer=True)
        request = appends.upload(request)
    with transaction.atomic():
        version = sources.replace(
            topic.incarnation,
            shipment.lineage_id,
            version=shipment.version,
            state=source,
            origin_starts=origin_starts,
        )
        if version is None:
            raise _outdated()
        if batches:
            appends.append(topic.name, request, admitted=True)
    return Received(topic.incarnation, version, routed)


def _outdated() -> ReplicationConflict:
    return ReplicationConflict(problem="the version is not the current one")
