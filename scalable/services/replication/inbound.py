"""The receiving side of a replication link. See docs/design/replication.md."""

import logging
import shlex
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from math import inf
from sys import maxsize
from typing import NamedTuple

from django.conf import settings
from django.db import transaction
from msgspec.structs import replace

from scalable.domain.access import validate_role
from scalable.domain.errors import (
    BatchInvalid,
    BatchTooLarge,
    InvalidParameter,
    MessageTooLarge,
    ReplicationConflict,
    ReplicationRejected,
    ReplicationSourceTaken,
    SchemaInvalid,
    SchemaLimitExceeded,
    SegmentNotFound,
    SegmentTerminated,
    ShipmentTooLarge,
    TopicExists,
    TopicNotFound,
)
from scalable.domain.keyspace import key_hash, segment_hash
from scalable.domain.names import SettingScope, TopicName
from scalable.domain.partitions import choose_initial_policy
from scalable.domain.replication import LinkPosition, Origin
from scalable.domain.schemas import UNKNOWN_VERSION
from scalable.domain.topics import Layout
from scalable.metadata import schemas, subscriptions, topics
from scalable.metadata.replication import progress, sources
from scalable.metadata.replication.peers import get_installation
from scalable.metadata.replication.sources import OriginStarts, SourceRecord
from scalable.metadata.topics import TopicRecord
from scalable.services import audit, limits, quotas
from scalable.services.decoding import Scan, is_encrypted_batch
from scalable.services.messages import appends
from scalable.services.messages.publish import NewMessage
from scalable.services.replication.descriptions import adopt_settings
from scalable.services.schemas.registry import register_replicated_schema
from scalable.services.subscriptions import failed_messages
from scalable.services.topics.lifecycle import create_topic
from scalable.services.versions import find_oldest_version
from scalable.storage.types import AppendRequest, NewBatch
from scalable.wire.frames import Publish, count_parts
from scalable.wire.records.batch import Record, decode_columns, encode_batch
from scalable.wire.records.header import MAX_UNCOMPRESSED_BYTES, BatchHeader, Mode, decode_header
from scalable.wire.records.validation import validate_batch
from scalable.wire.replication import ReplicaState, Shipment, SourceBatch

logger = logging.getLogger(__name__)

# Sources
#
# Only the bound role may write to a topic in the name of another installation.

MAX_SOURCES = 100
MAX_INSTALLATION_IDS = 64


def authorize_source(
    name: TopicName, incarnation: int, lineage_id: str, *, role: str, installation_id: str | None = None
) -> SourceRecord:
    """Return a topic's source. Its first use binds it to the role, and an installation id to the source.

    Raises ReplicationSourceTaken, ReplicationConflict, InvalidParameter or TopicNotFound.
    """
    record = sources.read_all(incarnation).get(lineage_id)
    if record and record.role == role and installation_id in (None, *record.installation_ids):
        return record

    with transaction.atomic():
        topics.lock_row(incarnation)
        other_sources = sources.read_all(incarnation)
        record = other_sources.pop(lineage_id, None)
        installation = get_installation()

        if record and record.role not in ("", role):
            command = shlex.join(["scalable-topics", "replication", "rebind", name.path, lineage_id, role])
            remedy = f"Check the peer's audit log. To accept this role there, run `{command}`."
            raise ReplicationSourceTaken(source=lineage_id, topic=str(name), remedy=remedy)
        is_id_taken = any(installation_id in source.installation_ids for source in other_sources.values())
        if installation_id and is_id_taken:
            remedy = "Find the role in the peer's audit log, revoke it, and recreate the topic there."
            raise ReplicationSourceTaken(source=installation_id, topic=str(name), remedy=remedy)
        if installation_id == installation.installation_id or lineage_id == installation.lineage_id:
            # Replicated subscriptions would mistake these messages for local ones with the same offsets.
            raise ReplicationConflict(problem="their origin is the receiving installation")

        if len(other_sources) >= MAX_SOURCES:
            problem = f"the topic already receives messages from {MAX_SOURCES} installations"
            raise InvalidParameter(parameter="lineageId", value=lineage_id, problem=problem)

        installation_ids = record.installation_ids if record else []
        if installation_id and installation_id not in installation_ids:
            installation_ids = [*installation_ids, installation_id][-MAX_INSTALLATION_IDS:]
        sources.bind(incarnation, lineage_id, role=role, installation_ids=installation_ids)

        after = {"lineageId": lineage_id, "installationId": installation_id, "role": role}
        audit.record("replication.receive", name, after=after)
        return sources.read_all(incarnation)[lineage_id]


def rebind_source(*, scope: SettingScope, lineage_id: str, role: str) -> None:
    """Give a source to another role, in each topic of the scope. Raises InvalidName or InvalidParameter."""
    validate_role(role)
    incarnations = sources.list_topics(scope, lineage_id)
    if not incarnations:
        problem = f"{scope} receives no messages from this installation"
        raise InvalidParameter(parameter="lineageId", value=lineage_id, problem=problem)

    for incarnation in incarnations:
        with suppress(TopicNotFound):
            _rebind(incarnation, lineage_id, role)


@transaction.atomic
def _rebind(incarnation: int, lineage_id: str, role: str) -> None:
    topic = topics.lock_incarnation(incarnation)
    record = sources.read_all(incarnation)[lineage_id]
    if record.role == role:
        return

    # The previous role may have forged acknowledgements. The new one reports again whatever is true.
    replicated_ids = [
        subscription.subscription_id
        for subscription in subscriptions.list_for_topic(incarnation)
        if subscription.replicated
    ]
    for subscription in subscriptions.lock_many(replicated_ids):
        progress.forget(subscription.subscription_id, record.installation_ids)

    sources.bind(incarnation, lineage_id, role=role, installation_ids=record.installation_ids)
    after = {"lineageId": lineage_id, "role": role}
    audit.record("replication.rebind", topic.name, before={"role": record.role}, after=after)


# Routing on the local layout
#
# Sub-blocks follow the low 16 bits of the key hash and segments the high 16, so the records must be decoded.

KEYS_HIDDEN = (
    "It is an encrypted batch, whose keys cannot be routed to several segments. "
    "Set maxSegments to 1 for the peer's topic, and merge its segments."
)


class BatchRouter:
    """Cuts a peer's batches by key hash, so that they fit the active segments of the local layout."""

    def __init__(self, layout: Layout) -> None:
        self._segments = layout.active
        self._boundaries = [segment.hash_range.start for segment in layout.active[1:]]

    def route(self, batch: SourceBatch, header: BatchHeader) -> list[Publish]:
        """Return a batch per local segment, with the source offsets as sequence ids.

        Raises ReplicationRejected if the batch is corrupt, has an oversized message or hides its keys.
        """
        try:
            return list(self._encode(batch, header, _decode_records(batch, header)))
        except (BatchInvalid, BatchTooLarge) as error:
            raise ReplicationRejected(
                segment_id=batch.segment_id,
                offset=batch.base_offset,
                count=header.count,
                problem=error.reason,
            ) from error

    def _encode(
        self, batch: SourceBatch, header: BatchHeader, records: Sequence[Record]
    ) -> Iterator[Publish]:
        if len(self._segments) > 1:
            for record in records:
                if record.is_encrypted and is_encrypted_batch(record):
                    raise ReplicationRejected(
                        segment_id=batch.segment_id, offset=record.sequence, count=1, problem=KEYS_HIDDEN
                    )

        keyless_hash = batch.keyless_hash if header.unrouted else header.hash_min
        hashes = [
            keyless_hash if record.key is None else segment_hash(key_hash(record.key)) for record in records
        ]
        positions_by_segment = defaultdict(list)
        for position, hash16 in enumerate(hashes):
            positions_by_segment[bisect_right(self._boundaries, hash16)].append(position)

        for segment_index, positions in positions_by_segment.items():
            segment = self._segments[segment_index]
            payload = encode_batch(
                [records[position] for position in positions],
                published_at_ms=header.published_at_ms,
                codec=header.codec,
                keyless_hash=keyless_hash,
                deliver_at_ms=header.deliver_at_ms,
                attributes=header.attributes,
            )

            parts = None
            if header.mode is Mode.KEYED:
                parts = count_parts(segment.hash_range, map(hashes.__getitem__, positions))
            yield Publish(
                request_id=0, segment_id=segment.segment_id, restart=False, batch=payload, parts=parts
            )


def _decode_records(batch: SourceBatch, header: BatchHeader) -> list[Record]:
    validate_batch(batch.payload)  # Unlike decoding, this is bounded.
    columns = decode_columns(header, batch.payload)
    offsets = range(batch.base_offset, batch.base_offset + header.count)
    records = list(
        map(Record, columns.keys, columns.values, offsets, columns.event_times_ms, columns.properties)
    )

    limit_bytes = settings.SCALABLE_MAX_MESSAGE_BYTES
    if header.uncompressed_bytes > limit_bytes:
        for record in records:
            if (size_bytes := NewMessage(record).size_bytes) > limit_bytes:
                problem = MessageTooLarge(size_bytes=size_bytes, limit_bytes=limit_bytes).reason
                raise ReplicationRejected(
                    segment_id=batch.segment_id, offset=record.sequence, count=1, problem=problem
                )
    return records


# Shipments

MAX_INITIAL_SEGMENTS = 64
MAX_CPU_SECONDS = 10
"""Far more than the smallest shipments need, with which a replicator starts again after any error."""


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
        topic = topics.read_active(name)
    except TopicNotFound:
        with suppress(TopicExists), transaction.atomic():
            # A link does not recreate a topic that was deleted during the link's lifetime.
            recreate = recreate and not topics.has_recent_tombstone(name, seconds=link_age_seconds)
            segment_count = min(segments, MAX_INITIAL_SEGMENTS, limits.get_max_initial_segments(name))
            created = create_topic(
                name=name,
                initial_segments=segment_count,
                properties=properties,
                policy=choose_initial_policy(properties, segments=segments),
                recreate=recreate,
                actor=role,
            )
            authorize_source(name, created.incarnation, lineage_id, role=role)
            sources.mark_creator(created.incarnation, lineage_id)
        topic = topics.read_active(name)

    record = authorize_source(name, topic.incarnation, lineage_id, role=role)
    return ReplicaState(
        version=record.version,
        created_at_ms=topic.created_at_ms,
        max_request_bytes=settings.SCALABLE_MAX_FRAME_BYTES,
        source=record.state,
        server_version=find_oldest_version(),
    )


def receive(*, name: TopicName, shipment: Shipment, role: str) -> Received:
    """Store all of a shipment or none of it.

    Raises ReplicationRejected, BatchInvalid, MessageTooLarge, ShipmentTooLarge, QuotaExceeded, DiskFull,
    TopicLeased, WritesPaused or an error of `authorize`.
    """
    topic = topics.read_active(name)
    source = shipment.source
    record = authorize_source(
        name, topic.incarnation, shipment.lineage_id, role=role, installation_id=source.installation_id
    )

    if record.version != shipment.version:
        raise _outdated()
    if not source.signature:
        raise InvalidParameter(parameter="signature", value="", problem="the source must sign its progress")

    headers = [decode_header(batch.payload) for batch in shipment.batches]
    size_bytes = sum(header.uncompressed_bytes for header in headers)
    if size_bytes > MAX_UNCOMPRESSED_BYTES:
        raise MessageTooLarge(size_bytes=size_bytes, limit_bytes=MAX_UNCOMPRESSED_BYTES)

    # A source that was restored, or whose topic was recreated, starts new streams.
    before = LinkPosition()
    stored_starts: OriginStarts = {}
    stored = record.state
    source_topic = source.installation_id, source.incarnation
    if stored and (stored.installation_id, stored.incarnation) == source_topic:
        before = stored.progress
        stored_starts = record.origin_starts
    _check_offsets(before, shipment, headers)

    if record.awaits_settings and shipment.description and shipment.description.settings:
        adopt_settings(name, shipment.description.settings, role=role)

    try:
        local_headers = _renumber_schemas(topic, shipment, headers, role)
        origin_starts = _continue_starts(topic, stored_starts, before, shipment)
        return _store(topic, shipment, local_headers, origin_starts, role)
    except (SegmentTerminated, SegmentNotFound) as error:
        raise ReplicationConflict(problem="a segment was sealed during the request") from error


def _renumber_schemas(
    topic: TopicRecord, shipment: Shipment, headers: Sequence[BatchHeader], role: str
) -> list[BatchHeader]:
    """Register the source's schemas, and give the batches their local versions.

    A batch whose schema cannot be stored gets `UNKNOWN_VERSION`. That must not hold up the messages.
    """
    name = topic.name
    local_versions: dict[int | None, int | None] = {}
    for version, schema in sorted(shipment.schemas.items()):
        try:
            local_versions[version] = register_replicated_schema(topic=name, schema=schema, role=role)
        except (SchemaInvalid, SchemaLimitExceeded) as error:
            logger.warning("Replicating messages to %s without their schema: %s", name, error.reason)

    stated_versions = {header.attributes.schema_version for header in headers}
    if None in stated_versions and not schemas.requires_version(topic.incarnation):
        local_versions[None] = None

    local_headers = []
    for header in headers:
        local_version = local_versions.get(header.attributes.schema_version, UNKNOWN_VERSION)
        attributes = replace(header.attributes, schema_version=local_version)
        local_headers.append(replace(header, attributes=attributes))
    return local_headers


def _check_offsets(before: LinkPosition, shipment: Shipment, headers: Sequence[BatchHeader]) -> None:
    """Require every batch to lie between the stored position and the new one."""
    offsets = dict(before.offsets)
    for batch, header in zip(shipment.batches, headers, strict=True):
        segment_id = batch.segment_id
        if before.is_finished(segment_id) or batch.base_offset < offsets.get(segment_id, 0):
            raise ReplicationConflict(
                problem=f"segment {segment_id} has finished or passed offset {batch.base_offset}"
            )
        offsets[segment_id] = batch.base_offset + header.count

    if not shipment.source.progress.covers(before.advance(offsets)):
        raise ReplicationConflict(problem="the new progress leaves out stored messages")


def _continue_starts(
    topic: TopicRecord, stored_starts: OriginStarts, before: LinkPosition, shipment: Shipment
) -> OriginStarts:
    """Return the origin starts that are still valid, which are those of the streams without a new gap."""
    active_ids = {segment.segment_id for segment in topic.layout.active}
    new_offsets = shipment.source.progress.offsets

    valid_starts = {}
    for source_segment_id, starts in stored_starts.items():
        complete_from = shipment.starts.get(source_segment_id, new_offsets.get(source_segment_id))
        if complete_from == before.offsets.get(source_segment_id):
            valid_starts[source_segment_id] = {
                segment_id: start for segment_id, start in starts.items() if segment_id in active_ids
            }
    return valid_starts


def _store(
    topic: TopicRecord,
    shipment: Shipment,
    headers: Sequence[BatchHeader],
    origin_starts: OriginStarts,
    role: str,
) -> Received:
    routed, batches = _route(topic, shipment, headers, origin_starts)
    open_streams = shipment.source.progress.offsets
    origin_starts = {
        source_segment_id: starts
        for source_segment_id, starts in origin_starts.items()
        if source_segment_id in open_streams
    }

    request = AppendRequest(topic.incarnation, batches, role=role, may_omit_version=True)
    if batches:
        quotas.admit(topic.incarnation, [batch.payload for batch in batches], from_peer=True)
        failed_messages.check_request(topic.name, request)
        request = appends.upload(request)

    with transaction.atomic():
        version = sources.replace(topic.incarnation, shipment, origin_starts)
        if version is None:
            raise _outdated()
        if batches:
            appends.append(topic.name, request, admitted=True)
    return Received(topic.incarnation, version, routed)


def _route(
    topic: TopicRecord, shipment: Shipment, headers: Sequence[BatchHeader], origin_starts: OriginStarts
) -> tuple[list[Publish], list[NewBatch]]:
    """Cut a shipment into local batches, and advance `origin_starts` past them.

    Return each local batch as a frame and in the form that storage takes.
    """
    source = shipment.source
    router = BatchRouter(topic.layout)
    scan = Scan(
        size_bytes=maxsize,  # `receive` has checked the size, which also bounds the records.
        records=maxsize,
        cpu_seconds=MAX_CPU_SECONDS,
        elapsed_seconds=inf,
    )

    routed = []
    batches = []
    for batch, header in zip(shipment.batches, headers, strict=True):
        if scan.is_spent:
            raise ShipmentTooLarge(limit_seconds=MAX_CPU_SECONDS)
        scan.charge(batch.payload)

        complete_from = shipment.starts.get(batch.segment_id)
        if complete_from is not None and batch.base_offset >= complete_from:
            starts = origin_starts.setdefault(batch.segment_id, {})
            default_start = complete_from
        else:  # A gap may follow, so the batch stands only for itself.
            starts = {}
            default_start = batch.base_offset

        origin = str(Origin(source.installation_id, source.incarnation, batch.segment_id))
        for part in router.route(batch, header):
            part_header = decode_header(part.batch)
            origin_start = starts.get(part.segment_id, default_start)
            routed.append(part)
            batches.append(
                NewBatch(part.segment_id, part.batch, part_header, origin, origin_start, target=batch.target)
            )
            starts[part.segment_id] = part_header.last_sequence + 1

    return routed, batches


def _outdated() -> ReplicationConflict:
    return ReplicationConflict(problem="the version is not the current one")
