"""The sending side of a replication link."""

import hmac
import logging
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

import msgspec
from django.db import transaction
from django.db.models import F

from scalable.domain.errors import (
    BatchInvalid,
    LeaseLost,
    ReplicationRejected,
    StoredBatchLost,
    SubscriptionNotFound,
)
from scalable.domain.replication import (
    GapCause,
    LinkPosition,
    keyless_hash,
    subscription_name,
    surviving_position,
)
from scalable.domain.schemas import MAX_VERSION_NUMBERS, Schema
from scalable.domain.segments import Segment
from scalable.domain.topics import Layout
from scalable.metadata import subscriptions, timelines, topics
from scalable.metadata.clock import MAX_TIME_MS, to_datetime
from scalable.metadata.clock_steps import TOLERANCE_SECONDS
from scalable.metadata.replication import peers, sources
from scalable.metadata.replication.links import LinkLease, record_gap
from scalable.metadata.replication.peers import get_installation
from scalable.metadata.schemas import find as find_schema
from scalable.services.replication.peers import renew_installation
from scalable.services.subscriptions.cursors import Move, move_cursors
from scalable.services.subscriptions.reconcile import reconcile_after_seek, reconcile_subscriptions
from scalable.storage.registry import get_storage
from scalable.storage.types import (
    Cursor,
    CursorAck,
    CursorBacklog,
    ReadRequest,
    ReadResult,
    SegmentKey,
    StoredBatch,
)
from scalable.utils.budget import Budget
from scalable.wire.records.batch import decode_batch, encode_batch
from scalable.wire.records.header import decode_header, peek_uncompressed_bytes
from scalable.wire.replication import (
    MAX_SHIPMENT_BATCHES,
    Completeness,
    ReplicaState,
    SourceBatch,
    SourceState,
)

logger = logging.getLogger(__name__)


# Shipments

MAX_SCALE = 8
"""A link that has a backlog multiplies the next four limits by up to this factor."""
READ_BYTES = 1024 * 1024
READ_BATCHES = MAX_SHIPMENT_BATCHES // MAX_SCALE
UNCOMPRESSED_BYTES = 4 * 1024 * 1024
RECORDS = 125_000
"""These two bound the peer's work for one shipment. A larger batch travels alone."""
ENVELOPE_BYTES = 512
ENTRY_BYTES = 32
"""The most that a shipment needs to describe one batch or one stream."""


@dataclass(slots=True)
class Outbound:
    """The batches of the next shipment, and the peer's position once it has stored them."""

    reached: LinkPosition
    budget: Budget = field(default_factory=Budget)
    batches: list[SourceBatch] = field(default_factory=list)
    starts: dict[int, int] = field(default_factory=dict)
    """See `Shipment`."""
    schemas: dict[int, Schema] = field(default_factory=dict)
    messages: int = 0
    size_bytes: int = 0
    has_more: bool = False
    completeness: Completeness | None = None

    def has_gap_after(self, before: LinkPosition) -> bool:
        """Return whether the shipment leaves out messages that follow the peer's current position."""
        return any(
            self.starts.get(key, end) > before.offsets.get(key, 0)
            for key, end in self.reached.offsets.items()
        )


def read_outbound(
    incarnation: int,
    layout: Layout,
    reached: LinkPosition,
    cursors: Mapping[int, CursorBacklog],
    *,
    stops: Mapping[int, int],
    max_request_bytes: int,
    scale: int,
) -> Outbound:
    """Read the oldest committed local messages after `reached`, from a layout of the readable segments.

    `stops` has the offsets of rejected messages by segment id. Raises ReplicationRejected for a corrupt
    or lost batch, and for a message that does not fit in a request.
    """
    readable = [key for key in layout.segments if key in cursors]
    # A cursor is ahead of the peer after aborted, dropped or skipped messages.
    offsets = {key: max(reached.offsets.get(key, 0), cursors[key].next_offset) for key in readable}
    ends = {key: stops.get(key, cursors[key].stable_offset) for key in readable}
    entries = 2 * len(readable) + len(reached.offsets) + len(reached.finished)
    limit_bytes = max_request_bytes - ENVELOPE_BYTES - ENTRY_BYTES * entries
    starts = {
        key: max(reached.offsets.get(key, 0), cursors[key].position, cursors[key].start_offset)
        for key in readable
    }
    # Other segments wait for the children of these, but not for those behind a rejection or a transaction.
    parents = {
        key for key in readable if not layout.get(key).is_active and ends[key] >= cursors[key].end_offset
    }
    oldest = _list_oldest(
        incarnation, {key: range(offsets[key], ends[key]) for key in readable}, parents, scale
    )
    requests = [ReadRequest(key, offsets[key], end - offsets[key]) for key, end in dict(oldest).items()]
    pages = _read_pages(incarnation, requests, scale) if requests else {}
    starts = {
        key: _find_start(incarnation, key, range(starts[key], offsets[key]), pages.get(key))
        for key in readable
    }
    local = {
        (key, batch.base_offset + batch.count): batch
        for key, page in pages.items()
        for batch in page.batches
        if batch.origin is None  # Sending a replicated batch on would create a loop.
    }
    outbound = Outbound(reached, Budget(size_bytes=scale * UNCOMPRESSED_BYTES, records=scale * RECORDS))
    for key, end in oldest:
        if key not in pages or pages[key].next_offset < end:  # The read ended before this batch.
            break
        span = range(offsets[key], min(end, ends[key]))
        if batch := local.get((key, end)):
            offsets[key] = _add_batch(outbound, incarnation, layout.get(key), batch, span, limit_bytes)
        else:
            offsets[key] = span.stop
        if offsets[key] < span.stop:
            break

    ended = [
        key for key in readable if not layout.get(key).is_active and offsets[key] >= cursors[key].end_offset
    ]
    if pruned := reached.offsets.keys() - layout.segments.keys():
        pruned -= subscriptions.read_layout(incarnation, pruned).segments.keys()  # These only wait.
    # The lowest unfinished segment is always readable, and all future segments will have higher ids.
    finished = [(0, min(layout.segments, default=0)), *((key, key + 1) for key in (*ended, *pruned))]
    outbound.reached = reached.advance({key: offset for key, offset in offsets.items() if offset}, finished)
    outbound.starts = {key: start for key, start in starts.items() if start < offsets[key]}
    outbound.has_more = bool(ended) or any(offsets[key] < ends[key] for key in readable)
    return outbound


def measure_completeness(
    incarnation: int,
    layout: Layout,
    reached: LinkPosition,
    cursors: Mapping[int, CursorBacklog],
    *,
    read_at_ms: int,
) -> Completeness | None:
    """Return the time before which a peer at `reached` has every confirmed message.

    `layout` has the readable segments. It and the cursors were read after `read_at_ms`, so they show every
    message that was confirmed by then. Returns None if an unsent message is dated in the future, because the
    clock was set back and its age is unknown.
    """
    times_ms = []
    unsent = []
    for key, segment in layout.segments.items():
        # A child is not readable yet, but its messages are newer than the seal of its parent.
        if not segment.is_active:
            times_ms.append(segment.sealed_at_ms)
        if key in cursors and not reached.is_finished(key):
            offset = max(reached.offsets.get(key, 0), cursors[key].next_offset)
            if offset < cursors[key].end_offset:
                unsent.append((key, offset))

    heads = get_storage().find_heads(incarnation=incarnation, positions=unsent)
    times_ms += [head.stored_at_ms for head in heads.values()]
    if any(time_ms > read_at_ms + 1000 * TOLERANCE_SECONDS for time_ms in times_ms):
        return None
    return Completeness(complete_at_ms=min([read_at_ms, *times_ms]), measured_at_ms=read_at_ms)


def _list_oldest(
    incarnation: int, unsent: Mapping[int, range], parents: set[int], scale: int
) -> list[tuple[int, int]]:
    if not any(unsent.values()):
        return []

    return get_storage().list_oldest(
        incarnation=incarnation,
        spans=[(key, span) for key, span in unsent.items() if span or key in parents],
        parent_ids=parents,
        max_bytes=scale * READ_BYTES,
        max_batches=scale * READ_BATCHES,
    )


def _read_pages(incarnation: int, requests: list[ReadRequest], scale: int) -> dict[int, ReadResult]:
    try:
        pages = get_storage().read_many(
            incarnation=incarnation,
            requests=requests,
            max_bytes=scale * READ_BYTES,
            max_batches=scale * READ_BATCHES,
        )
    except StoredBatchLost as error:
        offset = max(error.offset, *(each.offset for each in requests if each.segment_id == error.segment_id))
        count = error.offset + error.count - offset
        raise ReplicationRejected(
            segment_id=error.segment_id, offset=offset, count=count, problem=error.reason
        ) from error

    return {request.segment_id: page for request, page in zip(requests, pages, strict=False) if page}


def _find_start(incarnation: int, segment_id: int, passed: range, page: ReadResult | None) -> int:
    """Return the offset from which no message is left out.

    `passed` leads from the first offset that the peer needs to where the page, if any, was requested.
    """
    span = range(max(passed.start, page.start_offset), page.next_offset) if page else passed
    batches = page.batches if page else ()
    count = sum(each.base_offset + each.count - max(each.base_offset, span.start) for each in batches)
    if count >= len(span):
        return span.start
    return max(span.start, get_storage().find_hidden_end(incarnation=incarnation, span=(segment_id, span)))


def _add_batch(
    outbound: Outbound,
    incarnation: int,
    segment: Segment,
    batch: StoredBatch,
    wanted: range,
    limit_bytes: int,
) -> int:
    """Add the batch's wanted messages as far as they fit, and return the offset to continue from."""
    span = range(max(wanted.start, batch.base_offset), wanted.stop)
    if outbound.budget.is_spent:
        return span.start

    schemas = _find_new_schema(outbound, incarnation, batch.payload)
    extra_bytes = ENTRY_BYTES + sum(schema.size_bytes for schema in schemas.values())
    extra_bytes += len(msgspec.json.encode(batch.target)) if batch.target else 0
    payload, count = _fit(segment.segment_id, batch, span, limit_bytes - extra_bytes)

    size_bytes = outbound.size_bytes + len(payload) + extra_bytes
    is_too_large = size_bytes > limit_bytes or peek_uncompressed_bytes(payload) > outbound.budget.size_bytes
    if outbound.batches and is_too_large:
        return span.start

    routing_hash = keyless_hash(segment.hash_range, batch.base_offset)
    outbound.batches.append(SourceBatch(segment.segment_id, span.start, routing_hash, payload, batch.target))
    outbound.schemas |= schemas
    outbound.messages += count
    outbound.size_bytes = size_bytes
    outbound.budget.charge(payload)
    return span.start + count


def _find_new_schema(outbound: Outbound, incarnation: int, payload: bytes) -> dict[int, Schema]:
    """Return the batch's schema by its version, unless it has none or the shipment already has it."""
    try:
        version = decode_header(payload).attributes.schema_version
    except BatchInvalid:  # `_fit` reports it.
        return {}

    if version is None or version in outbound.schemas or version >= MAX_VERSION_NUMBERS:
        return {}

    found = find_schema(incarnation, version)
    return {version: found.schema} if found else {}


def _fit(segment_id: int, batch: StoredBatch, span: range, limit_bytes: int) -> tuple[bytes, int]:
    """Return a payload with leading offsets of `span` that is within the limit, and its message count."""
    count, skipped = len(span), span.start - batch.base_offset
    try:
        while len(payload := _slice(batch.payload, skipped, count)) > limit_bytes:
            if count == 1:
                problem = f"Its {len(payload)} bytes do not fit in the peer's SCALABLE_MAX_FRAME_BYTES."
                raise ReplicationRejected(segment_id=segment_id, offset=span.start, count=1, problem=problem)
            count //= 2
    except BatchInvalid as error:
        raise ReplicationRejected(
            segment_id=segment_id, offset=span.start, count=len(span), problem=error.reason
        ) from error
    return payload, count


def _slice(payload: bytes, first: int, count: int) -> bytes:
    header = decode_header(payload)
    if count == header.count:
        return payload

    return encode_batch(
        decode_batch(payload)[first : first + count],
        published_at_ms=header.published_at_ms,
        codec=header.codec,
        keyless_hash=None if header.unrouted else header.hash_min,
        deliver_at_ms=header.deliver_at_ms,
        attributes=header.attributes,
    )


# Confirmation
#
# Retention may delete the messages that a peer has confirmed.


class Confirmed(msgspec.Struct, frozen=True):
    """The value of `ReplicationLink.confirmed`. The creation time identifies the peer's topic."""

    replica_created_at_ms: int
    progress: LinkPosition

    def to_json(self) -> Any:
        return msgspec.to_builtins(self, str_keys=True)

    @classmethod
    def from_json(cls, body: Any) -> "Confirmed | None":
        return None if body is None else msgspec.convert(body, cls, str_keys=True)


class LinkCursors:
    """The cursors of a link's reserved subscription."""

    def __init__(self, lease: LinkLease) -> None:
        self._lease = lease
        self._name = subscription_name(lease.peer)
        self._generations: dict[int, int] = {}
        self._unconfirmed: set[int] | None = None
        """The cursors that the last `confirm` could not move. Before the first call, any may be behind."""

    def read(self, segment_ids: Iterable[int] = ()) -> dict[int, CursorBacklog]:
        """Return the cursors of these segments, and all that may be behind the peer, by segment id."""
        rows = get_storage().backlogs(
            incarnation=self._lease.incarnation,
            subscription=self._name,
            segment_ids=None if self._unconfirmed is None else self._unconfirmed.union(segment_ids),
            exact=False,
        )
        return {row.segment_id: row for row in rows}

    def confirm(self, confirmed: Confirmed, cursors: Mapping[int, CursorBacklog], *, messages: int) -> None:
        """Move the cursors up to the peer's position. Raises LeaseLost.

        The lease is checked in the same transaction, so a stale replicator cannot undo a rewind. A locked
        cursor is left for the next call, which keeps this transaction out of the lock order.
        """
        reached, incarnation = confirmed.progress, self._lease.incarnation
        acks = []
        for key, cursor in cursors.items():
            position = cursor.end_offset if reached.is_finished(key) else reached.offsets.get(key, 0)
            if position > cursor.position:
                acks.append(CursorAck(incarnation, key, self._name, self._generation(key), position))

        self._unconfirmed = {ack.segment_id for ack in acks}
        if not acks:
            return

        with transaction.atomic():
            total = F("replicated_messages") + messages
            self._lease.update(confirmed=confirmed.to_json(), replicated_messages=total)
            positions = get_storage().try_acknowledge(acks)

        self._unconfirmed = {ack.segment_id for ack, at in zip(acks, positions, strict=True) if at is None}
        has_drained = any(reached.is_finished(ack.segment_id) for ack in acks)
        if None in positions or len(self._generations) > len(cursors):
            self._generations.clear()

        if has_drained:
            reconcile_subscriptions(topic_id=incarnation)

    def _generation(self, segment_id: int) -> int:
        if segment_id not in self._generations:
            key = SegmentKey(self._lease.incarnation, segment_id)
            cursor = get_storage().cursor(key, subscription=self._name)
            self._generations[segment_id] = cursor.generation if cursor else 0
        return self._generations[segment_id]


# Resuming
#
# Either installation may have lost data since the last shipment.

MAX_COUNTED_BATCHES = 1_000_000
FORGED_DETAIL = (
    "The peer had progress that this installation never sent, and may have forged messages. "
    "Replication continues from the last confirmed message."
)


def sign(key: bytes, peer_lineage_id: str, state: SourceState) -> str:
    """Return the signature of a state that one peer stores."""
    topic = state.installation_id, state.incarnation, state.created_at_ms, state.timeline
    fields = peer_lineage_id, topic, sorted(state.progress.offsets.items()), state.progress.finished
    return hmac.new(key, msgspec.json.encode(fields), "sha256").hexdigest()


def resume_link(lease: LinkLease, replica: ReplicaState, sign: Callable[[SourceState], str]) -> SourceState:
    """Return the state to continue from, after recording any gap and rewinding to what the peer lacks.

    Raises LeaseLost, also after giving a restored installation its new id.
    """
    timeline, installation_id = timelines.current_timeline(), get_installation().installation_id
    link, topic, stored = lease.read(), topics.read_incarnation(lease.incarnation), replica.source
    confirmed = Confirmed.from_json(link.confirmed)
    known = confirmed.progress if confirmed else LinkPosition()
    reached, surviving, has_replicated = LinkPosition(), None, False
    cause = GapCause.RESTORED
    detail = "This installation was restored. The peer keeps the messages that the restore removed here."
    if stored and stored.signature and not hmac.compare_digest(stored.signature, sign(stored)):
        reached = surviving = known
        cause, detail = GapCause.FORGED, FORGED_DETAIL
    elif stored and (stored.incarnation, stored.created_at_ms) == (topic.incarnation, topic.created_at_ms):
        reached, has_replicated = stored.progress, True
        end = timelines.read_common_end(stored.timeline, topic.incarnation)
        surviving = surviving_position(reached, end.kept) if end else None
    elif stored and stored.incarnation >= topic.incarnation:  # A restore has undone that topic's creation.
        reached = surviving = known
    elif stored and stored.progress != LinkPosition():
        detail = "The topic was recreated here. The peer keeps any messages that the deleted topic had sent."
        record_gap(lease.row_id, GapCause.TOPIC_RECREATED, detail=detail)
    peer_is_behind = not reached.covers(known)

    if stored and surviving is not None:
        if stored.installation_id == installation_id:
            renew_installation(installation_id, evidence=f"Peer {lease.peer} is ahead of {topic.name}.")
            raise LeaseLost(resource=f"installation id {installation_id}", token=lease.token)
        record_gap(lease.row_id, cause, detail=detail)
        reached = surviving if peer_is_behind else surviving.advance({}, known.finished)

    current, pruned = (
        Confirmed(replica.created_at_ms, reached),
        subscriptions.pruned_extents(topic.incarnation),
    )
    if confirmed and peer_is_behind:
        is_same_topic = confirmed.replica_created_at_ms == replica.created_at_ms
        _rewind(
            lease, current, known, GapCause.PEER_RESTORED if is_same_topic else GapCause.PEER_TOPIC_DELETED
        )
    elif confirmed is None and has_replicated:
        # An earlier link was removed, and nothing has retained the messages since then.
        _rewind(lease, current, known, GapCause.DROPPED)
    else:
        with transaction.atomic():
            lease.update(confirmed=current.to_json())
            if confirmed is None:
                _record_kept_jobs(lease)
                _record_lost_sources(lease)
    reached = _retire(reached, pruned)  # A later rewind must not count these segments again.
    return SourceState(installation_id, topic.incarnation, topic.created_at_ms, timeline, reached)


def _record_kept_jobs(lease: LinkLease) -> None:
    """Report the jobs that a trim had already passed when the link began. Only their queues can read them."""
    if any(cursor.first_offset < cursor.start_offset for cursor in LinkCursors(lease).read().values()):
        detail = "Unfinished jobs from before the replication began stay on this installation."
        record_gap(lease.row_id, GapCause.DROPPED, detail=detail)


def _record_lost_sources(lease: LinkLease) -> None:
    """Report the retained messages that nobody will send to a new peer.

    Only the installation that produced a message sends it. If east was lost and rebuilt, west still has the
    messages of the old east, which is no longer a peer.
    """
    registered = {peer.lineage_id for peer in peers.read_all()}
    lost_ids = [
        installation_id
        for lineage_id, source in sources.read_all(lease.incarnation).items()
        if lineage_id not in registered
        for installation_id in source.installation_ids
    ]
    if not lost_ids:
        return

    found = get_storage().count_from_installations(
        incarnation=lease.incarnation, installation_ids=lost_ids, max_batches=MAX_COUNTED_BATCHES
    )
    if found.is_exact and not found.messages:
        return

    detail = (
        "The peer lacks the history and any unfinished jobs that began on an installation that is not a peer."
    )
    if found.last_due_at_ms is not None:
        last_due = to_datetime(min(found.last_due_at_ms, MAX_TIME_MS)).isoformat(timespec="seconds")
        detail += f" {found.delayed:,} of them are delayed, and the last is due at {last_due}."
    if not found.is_exact:
        detail += " The topic is too large to examine them all."

    messages = found.messages if found.is_exact else 0
    record_gap(lease.row_id, GapCause.PEER_RESTORED, messages=messages, detail=detail)


def _rewind(lease: LinkLease, current: Confirmed, known: LinkPosition, cause: GapCause) -> None:
    """Move the cursors back to the peer's position, and record a gap for messages that no longer exist."""
    reached, name = current.progress, subscription_name(lease.peer)
    with transaction.atomic():
        topic = topics.lock_incarnation(lease.incarnation)  # This excludes retention.
        record = subscriptions.find(topic.incarnation, name)
        if record is None:
            raise SubscriptionNotFound(subscription=name)
        subscription = subscriptions.lock(record.subscription_id)
        lease.update(confirmed=current.to_json())
        deleted, moves = 0, {}
        for key, cursor in LinkCursors(lease).read().items():
            if reached.is_finished(key):
                continue
            offset = reached.offsets.get(key, 0)
            deleted += max(0, cursor.start_offset - offset)
            if cursor.position > (position := max(offset, cursor.start_offset)):
                moves[Cursor(SegmentKey(topic.incarnation, key), name)] = Move(position)
        move_cursors(moves)
        reconcile_after_seek(subscription, segment_ids={cursor.key.segment_id for cursor in moves})
        pruned = subscriptions.pruned_extents(topic.incarnation)
        for key, extent in pruned.items():
            if not reached.is_finished(key):
                deleted += max(0, extent.end_offset - reached.offsets.get(key, 0))
        # The history of pruned segments is bounded, so older ones cannot be counted.
        counted = _retire(reached, [*topic.layout.segments, *pruned])
        needed = known.advance({}, [(0, min(topic.layout.segments))])
        lacks_uncounted = bool(counted.offsets) or not counted.covers(needed)
        if deleted or lacks_uncounted:
            detail = "The peer lacks messages that retention has deleted here."
            suffix = " The count may leave out old segments." if lacks_uncounted else ""
            record_gap(lease.row_id, cause, messages=deleted, detail=detail + suffix)
    if moves:
        logger.warning("Sending messages of %s to peer %s again (%s)", topic.name, lease.peer, cause)


def _retire(reached: LinkPosition, segment_ids: Iterable[int]) -> LinkPosition:
    return reached.advance({}, [(key, key + 1) for key in segment_ids])
