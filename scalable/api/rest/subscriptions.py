"""Create, inspect, seek and delete subscriptions, and redrive their dead letters."""

from base64 import b64encode
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import astuple
from functools import partial
from typing import Annotated, Literal, cast

import msgspec
from msgspec import UNSET, Meta, UnsetType
from rest_framework.request import Request

from scalable.api.core.json_limits import BULK, MESSAGES
from scalable.api.core.parsing import Body, Query
from scalable.api.rest.common import (
    BACKEND_CHANGE_ERRORS,
    BACKEND_ERRORS,
    MAX_BIGINT,
    SUBSCRIPTION,
    TOPIC,
    CreateOnlyQuery,
    Identifier,
    PreviewQuery,
    SegmentIdText,
    TimeMs,
    count_stored,
    serialize_key_range,
    serialize_pulsar_id,
    spend_on_records,
)
from scalable.api.rest.pauses import serialize_pause
from scalable.api.rest.router import Router
from scalable.api.rest.segments import ReaderCheckpointBody, serialize_checkpoint
from scalable.api.rest.waiting import retry_while_in_use
from scalable.domain import subscription_actions
from scalable.domain.access import MAX_SUBSCRIPTION_ROLES, Permission, Scope, Subject
from scalable.domain.capabilities import Capability
from scalable.domain.errors import (
    AccessQuotaExceeded,
    AlreadyExists,
    BacklogAgeUnknown,
    BatchInvalid,
    ConsumersConnected,
    DatabaseRolledBack,
    DeadLetterFailed,
    DiskFull,
    InvalidParameter,
    KeyRangesApart,
    LimitExceeded,
    MalformedBody,
    MessageTooLarge,
    NamespaceDeleting,
    PositionInvalid,
    PositionNotCopyable,
    PulsarUnavailable,
    QuotaExceeded,
    RedriveRunning,
    SchemaLimitExceeded,
    SchemaNotFound,
    SegmentNotFound,
    SegmentStoreMissing,
    SegmentTerminated,
    StoredBatchLost,
    SubscriptionForbidden,
    SubscriptionInUse,
    SubscriptionNotFound,
    SubscriptionPaused,
    SubscriptionTypeMismatch,
    TooManyProperties,
    TopicDeleted,
    TopicLeased,
    TopicMigrating,
    TopicNameReserved,
    TopicNotFound,
    UndoUnavailable,
    ValueUnencodable,
    WritesPaused,
)
from scalable.domain.names import TopicName, validate_part
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.backlog import NO_BLOCKERS
from scalable.domain.subscriptions.blocked_keys import BlockedKey
from scalable.domain.subscriptions.checkpoint import MAX_POSITIONS
from scalable.domain.subscriptions.dead_letters import default_topic
from scalable.domain.subscriptions.failure_reasons import MAX_GROUP_CHARACTERS
from scalable.domain.subscriptions.jobs import MAX_INTERVAL_MS, Engine
from scalable.domain.subscriptions.lag import RangeProgress
from scalable.domain.subscriptions.undo import LastMove
from scalable.metadata.clock import MAX_TIME_MS, database_now, milliseconds
from scalable.metadata.presence import ConnectedClient
from scalable.metadata.subscriptions import SubscriptionRecord, find_job_engine
from scalable.node import metrics
from scalable.node.forwarding import forward_to_leader
from scalable.node.leader import Origin, SessionState
from scalable.node.limits import Throttle
from scalable.node.runtime import node
from scalable.services import capabilities
from scalable.services.access import authorization
from scalable.services.backends.base import SubscriptionRequest
from scalable.services.backends.factory import backend_for
from scalable.services.controller import blocked_keys, checkpoints
from scalable.services.controller.assignment import Unit
from scalable.services.effects.seeks import MovePreview, preview_move, preview_undo
from scalable.services.messages import redrive as redrive_service
from scalable.services.messages.redrive import MAX_MESSAGES, LetterId
from scalable.services.stats import subscriptions as subscription_stats
from scalable.services.stats.results import SubscriptionStats, TopicStats
from scalable.services.stats.subscriptions import Assignments
from scalable.services.subscriptions import key_ranges, lifecycle, position_copies
from scalable.services.subscriptions import peek as peek_service
from scalable.services.subscriptions import roles as subscription_roles
from scalable.services.subscriptions import seek as seek_service
from scalable.services.subscriptions.access import ActionJudge
from scalable.services.subscriptions.cursors import AtPositions, AtTime, CopiedPosition, Start
from scalable.services.subscriptions.peek import PeekedMessage, PeekResult
from scalable.services.topics.dead_letters import create_default_topic
from scalable.wire import rest
from scalable.wire.json_messages import MessageChanges, labels_to_json

api = Router("Subscriptions")

POSITION_ERRORS = (SegmentNotFound, PositionInvalid, DatabaseRolledBack, SegmentStoreMissing)
COPY_ERRORS = (PositionNotCopyable, KeyRangesApart, StoredBatchLost)
SEEK_ERRORS = (TopicNotFound, SubscriptionNotFound, SubscriptionForbidden, SubscriptionTypeMismatch)
MAX_PEEKED = 100
SESSION_NAMES: Mapping[SessionState, rest.SessionName] = {
    SessionState.CONNECTED: "CONNECTED",
    SessionState.GRACE: "GRACE",
    SessionState.UNKNOWN: "UNKNOWN",
}

SessionLookup = Callable[[str], SessionState]
"""Returns the session state for a consumer name."""


@api.get(f"{TOPIC}/subscriptions", Permission.LOOKUP, errors=[TopicNotFound], attached=True)
def list_subscriptions(topic: TopicName) -> rest.SubscriptionList:
    """List subscriptions."""
    records = lifecycle.list_subscriptions(name=topic)
    return {"subscriptions": [{"name": record.name, **_serialize_settings(record)} for record in records]}


def _serialize_settings(record: SubscriptionRecord) -> rest.SubscriptionSettings:
    return {
        "type": record.type.value,
        "roles": list(record.roles),
        "exclusive": record.exclusive,
        "holdsPruning": record.holds_pruning,
        "replicated": record.replicated,
        "pause": serialize_pause(record.pause),
        "rateLimit": record.rate_limit,
        "createdAtMs": record.created_at_ms,
    }


class CreateSubscriptionQuery(CreateOnlyQuery):
    """The start position is one of `initialPosition`, `timestamp`, `positionOf` or the positions in the body.

    `positionOf` names a subscription that the caller may use, whose unacknowledged messages are copied. Its
    type and roles are then the defaults. Otherwise, the default `type` is `STREAM`.
    Each `role` may use the subscription, and so may a caller without the admin permission. If an
    administrator names no role, only administrators may use the subscription.
    With `createOnly`, the request fails if the subscription exists.
    """

    type: rest.SubscriptionKind | UnsetType = UNSET
    preview: bool = False
    role: list[str] = []
    exclusive: bool = False
    holds_pruning: bool = True
    replicated: bool = False
    initial_position: Literal["earliest", "latest"] | UnsetType = UNSET
    position_of: str | UnsetType = UNSET
    timestamp: TimeMs | UnsetType = UNSET


class StartPositionsBody(Body):
    """The next offset to read, by segment id. Segments without an entry count as unread."""

    positions: Annotated[dict[SegmentIdText, Identifier], Meta(max_length=MAX_POSITIONS)]
    incarnation: Identifier | UnsetType = UNSET
    timeline: Identifier = 0


CLOCK_SKEW_MS = 300_000
"""How far ahead of the database a caller's "now" may be."""


class SeekQuery(Query):
    """`timestamp` is in milliseconds. It is required unless the body has positions.

    Instead, `positionOf` can name a subscription that the caller may use. This one then gets exactly the
    messages that the named one has not acknowledged.
    """

    timestamp: TimeMs | UnsetType = UNSET
    position_of: str | UnsetType = UNSET
    preview: bool = False


@api.put(
    SUBSCRIPTION,
    Permission.CONSUME,
    errors=[
        TopicNotFound,
        SubscriptionForbidden,
        SubscriptionTypeMismatch,
        LimitExceeded,
        AlreadyExists,
        SubscriptionNotFound,
        *POSITION_ERRORS,
        *COPY_ERRORS,
        *BACKEND_CHANGE_ERRORS,
    ],
    audit="subscription.create",
    body_limit=BULK,
    needs=Capability.CREATE_SUBSCRIPTION,
)
def create_subscription(
    topic: TopicName,
    subscription: str,
    query: CreateSubscriptionQuery,
    body: StartPositionsBody | None,
    subject: Subject,
) -> rest.NewSubscriptionPreview | None:
    """Create a subscription if it does not exist."""
    start = _find_start(topic, subscription, query, body, subject) or "earliest"
    copy = start if isinstance(start, CopiedPosition) else None
    kind = copy.kind if copy else SubscriptionType(query.type or "STREAM")

    if query.preview:
        wanted_roles = query.role or (copy.roles if copy else ())
        return {
            "type": kind.value,
            "roles": list(
                subscription_roles.choose(subject, topic, subscription, wanted_roles, joining=False)
            ),
            "warnings": list(copy.warnings) if copy else [],
        }

    request = SubscriptionRequest(
        kind=kind,
        start=start,
        exclusive=query.exclusive,
        holds_pruning=query.holds_pruning,
        replicated=query.replicated,
        roles=query.role,
        create_only=query.create_only,
    )
    backend_for(topic).create_subscription(subscription, request, subject=subject)
    return None


Roles = Annotated[list[str], Meta(min_length=1, max_length=MAX_SUBSCRIPTION_ROLES)]


@api.put(
    f"{SUBSCRIPTION}/roles",
    Permission.CONSUME,
    errors=[TopicNotFound, SubscriptionNotFound, SubscriptionForbidden],
    audit="subscription.roles",
)
def set_subscription_roles(topic: TopicName, subscription: str, body: Roles, subject: Subject) -> None:
    """Replace the roles that may use a subscription."""
    lifecycle.set_roles(name=topic, subscription=subscription, roles=body, subject=subject)


class ExclusiveBody(Body):
    """Connected consumers follow the change by handovers."""

    exclusive: bool


@api.put(
    f"{SUBSCRIPTION}/exclusive",
    Permission.CONSUME,
    errors=[*SEEK_ERRORS, KeyRangesApart, PulsarUnavailable, StoredBatchLost],
    audit="subscription.exclusive",
)
def set_subscription_exclusive(
    topic: TopicName, subscription: str, body: ExclusiveBody, subject: Subject
) -> None:
    """Choose whether a stream subscription's consumers get whole segments or share them by key."""
    key_ranges.set_exclusive(name=topic, subscription=subscription, exclusive=body.exclusive, subject=subject)


def _find_start(
    topic: TopicName,
    subscription: str,
    query: CreateSubscriptionQuery | SeekQuery,
    body: StartPositionsBody | None,
    subject: Subject,
) -> Start | None:
    """Like `_parse_start`, but also read the position of another subscription."""
    start = _parse_start(query, body)
    if query.position_of is UNSET:
        return start
    if start is not None:
        problem = "it excludes timestamp, initialPosition and positions"
        raise InvalidParameter(parameter="positionOf", value=query.position_of, problem=problem)

    capabilities.require(Capability.COPY_POSITION, Scope(*astuple(topic)))
    kind = SubscriptionType(query.type) if isinstance(query, CreateSubscriptionQuery) and query.type else None
    return position_copies.read_position(
        name=topic, source=query.position_of, target=subscription, kind=kind, subject=subject
    )


def _parse_start(query: CreateSubscriptionQuery | SeekQuery, body: StartPositionsBody | None) -> Start | None:
    """Return the requested start position, if any. Raises InvalidParameter if there are several."""
    starts: list[Start] = []
    if query.timestamp is not UNSET:
        starts.append(AtTime(query.timestamp))
    if isinstance(query, CreateSubscriptionQuery) and query.initial_position is not UNSET:
        starts.append(query.initial_position)
    if body is not None:
        positions = {int(segment_id): offset for segment_id, offset in body.positions.items()}
        incarnation = None if body.incarnation is UNSET else body.incarnation
        starts.append(AtPositions(positions, incarnation, body.timeline))

    if len(starts) > 1:
        problem = "timestamp, initialPosition and positions are mutually exclusive"
        if query.timestamp is not UNSET:
            raise InvalidParameter(parameter="timestamp", value=query.timestamp, problem=problem)
        raise InvalidParameter(parameter="initialPosition", value=starts[0], problem=problem)
    return starts[0] if starts else None


@api.get(SUBSCRIPTION, Permission.LOOKUP, errors=[TopicNotFound, SubscriptionNotFound], attached=True)
def get_subscription(
    topic: TopicName, subscription: str, request: Request, subject: Subject
) -> rest.SubscriptionDetails:
    """Get a subscription's backlog, consumers and key ranges."""
    stats = subscription_stats.subscription_stats(name=topic, subscription=subscription)
    forwarded = forward_to_leader(request, stats.leader_url)
    if forwarded:
        return cast("rest.SubscriptionDetails", forwarded)

    record = stats.subscription
    engine = find_job_engine(record.subscription_id) if record.type is SubscriptionType.CHECKPOINT else None
    refused = ActionJudge(subject).list_refused(
        topic, subscription, kind=record.type, owners=record.roles, job_engine=engine
    )
    return _serialize_details(stats, serialize_actions(refused))


def serialize_actions(
    refused: Mapping[subscription_actions.SubscriptionAction, str],
) -> rest.SubscriptionActions:
    by_reason: dict[str, list[subscription_actions.SubscriptionAction]] = {}
    for action, reason in refused.items():
        by_reason.setdefault(reason, []).append(action)

    return {
        "allowedActions": [action for action in subscription_actions.CAPABILITIES if action not in refused],
        "refusedActions": [{"actions": names, "reason": reason} for reason, names in by_reason.items()],
    }


def _serialize_details(
    stats: SubscriptionStats, actions: rest.SubscriptionActions
) -> rest.SubscriptionDetails:
    ranges = subscription_stats.list_key_ranges(stats)
    counts = blocked_keys.read_counts(stats.subscription, stats.backlog.set_aside)
    last_move = seek_service.find_last_move(stats.subscription)

    return {
        **serialize_subscription_stats(stats, session_lookup(stats.subscription)),
        **actions,
        "keyRanges": list(map(_serialize_progress, ranges)),
        "keyRangeLimitReached": subscription_stats.is_at_range_limit(stats.subscription, ranges),
        "blockedKeys": counts.blocked_keys,
        "failingKeys": counts.failing_keys,
        "blockedLimitReached": counts.bound,
        "acknowledgementWaits": [
            {"consumer": wait.consumer, "reason": wait.reason, "count": wait.amount}
            for wait in blocked_keys.list_waits(stats.subscription, stats.backlog)
        ],
        "lastMove": _serialize_move(last_move) if last_move else None,
    }


def _serialize_move(move: LastMove) -> rest.LastMove:
    skipped = sum(mark.skipped for mark in move.marks.values())
    return {"kind": move.kind, "movedAtMs": move.moved_at_ms, "skipped": skipped}


def _serialize_progress(progress: RangeProgress) -> rest.KeyRangeStats:
    return {
        **serialize_key_range(progress.key),
        "owner": progress.owner,
        "nextOwner": progress.next_owner,
        "msgBacklog": progress.messages + progress.set_aside,
        "msgPending": progress.set_aside,
        "position": progress.position,
        "lagMs": progress.lag_ms,
        "retainedBytes": progress.retained_bytes,
        "drained": progress.is_drained,
        "waitsFor": list(progress.blockers.oldest_ids),
        "ancestorCount": progress.blockers.segments,
        "ancestorBacklog": progress.blockers.messages - progress.blockers.set_aside,
    }


def serialize_subscription_stats(stats: SubscriptionStats, sessions: SessionLookup) -> rest.SubscriptionStats:
    clients = {client.name: client for client in stats.clients}
    consumers: list[rest.ConsumerStats] = []
    for consumer in stats.consumers:
        client = clients.get(consumer.name)
        origin = client or _find_origin(stats.subscription, consumer.name)
        consumers.append(
            {
                **_serialize_session(consumer.name, sessions(consumer.name), consumer.registered_at_ms),
                "clientVersion": None if client is None else client.client_version,
                "address": origin.address or None,
                "role": origin.role or None,
                "clientId": None,
                "standby": consumer.standby,
                "segmentIds": list(consumer.segment_ids),
            }
        )
    consumers += [_serialize_client(client) for client in stats.queue_consumers]

    return {
        **_serialize_settings(stats.subscription),
        **serialize_flags(stats),
        "durable": True,
        "offsetsKnown": stats.has_offsets,
        "msgBacklog": stats.backlog.messages,
        "backlogExact": stats.backlog.exact,
        "backlogSize": sum(usage.backlog_bytes for usage in stats.usage.values()),
        "unackedMessages": _unacked(stats),
        "missedMessages": stats.subscription.missed_messages,
        "skippedMessages": stats.subscription.skipped_messages,
        "segments": _serialize_segments(stats),
        "consumers": consumers,
    }


def serialize_flags(stats: TopicStats | SubscriptionStats) -> rest.FigureFlags:
    return {
        "backlogInEntries": stats.counts_entries,
        "backlogKnown": stats.is_backlog_known,
        "stale": stats.is_stale,
    }


def _find_origin(subscription: SubscriptionRecord, consumer: str) -> Origin:
    return node.leader.origin(subscription.incarnation, (subscription.subscription_id, consumer))


def _serialize_client(client: ConnectedClient) -> rest.ConsumerStats:
    return {
        **_serialize_session(client.name, SessionState.CONNECTED, client.connected_at_ms),
        "clientVersion": client.client_version or None,
        "address": client.address or None,
        "role": client.role or None,
        "clientId": client.client_id or None,
        "standby": False,
        "segmentIds": list(client.segment_ids),
    }


def serialize_readers(readers: Sequence[ConnectedClient]) -> dict[str, rest.SubscriptionStats]:
    """Describe each group of Pulsar's readers as a subscription that is not durable."""
    groups: dict[str, list[ConnectedClient]] = {}
    for reader in readers:
        groups.setdefault(reader.reader_group, []).append(reader)
    return {name: _serialize_reader_group(group) for name, group in groups.items()}


def _serialize_reader_group(readers: Sequence[ConnectedClient]) -> rest.SubscriptionStats:
    reader_counts: Counter[int] = Counter()
    for reader in readers:
        reader_counts.update(reader.segment_ids)

    return {
        "type": "CHECKPOINT",
        "roles": [],
        "exclusive": False,
        "holdsPruning": False,
        "replicated": False,
        "pause": None,
        "rateLimit": None,
        "createdAtMs": min(reader.connected_at_ms for reader in readers),
        "durable": False,
        "msgBacklog": 0,
        "backlogExact": False,
        "backlogSize": 0,
        "unackedMessages": None,
        "missedMessages": 0,
        "skippedMessages": 0,
        "segments": {
            str(segment_id): {
                "msgBacklog": 0,
                "backlogSize": 0,
                "unackedMessages": None,
                "position": 0,
                "endOffset": 0,
                "consumerCount": count,
                "waitsFor": [],
                "ancestorBacklog": 0,
                "ancestorCount": 0,
            }
            for segment_id, count in sorted(reader_counts.items())
        },
        "consumers": list(map(_serialize_client, readers)),
    }


def _serialize_session(name: str, state: SessionState, registered_at_ms: int) -> rest.ConsumerConnection:
    connected = None if state is SessionState.UNKNOWN else state is SessionState.CONNECTED
    return {
        "consumerName": name,
        "connected": connected,
        "session": SESSION_NAMES[state],
        "registeredAtMs": registered_at_ms,
    }


def _unacked(stats: SubscriptionStats) -> int | None:
    if stats.subscription.type is not SubscriptionType.QUEUE:
        return None
    return sum(usage.claimed or 0 for usage in stats.usage.values())


def _serialize_segments(stats: SubscriptionStats) -> dict[str, rest.SubscriptionSegment]:
    consumer_counts: Counter[int] = Counter()
    for consumer in stats.consumers:
        consumer_counts.update(consumer.segment_ids)

    # Most segments list the same few ancestors, and share their entries.
    ancestor_ids: set[int] = set()
    for blockers in stats.backlog.blockers.values():
        ancestor_ids.update(blockers.oldest_ids)
    ancestors: dict[int, rest.BlockingAncestor] = {
        ancestor_id: {
            "segmentId": ancestor_id,
            "unackedMessages": stats.backlog.segments[ancestor_id].messages,
        }
        for ancestor_id in ancestor_ids
    }

    segments: dict[str, rest.SubscriptionSegment] = {}
    for segment_id, backlog in stats.backlog.segments.items():
        usage = stats.usage[segment_id]
        blockers = stats.backlog.blockers.get(segment_id, NO_BLOCKERS)
        segments[str(segment_id)] = {
            "msgBacklog": backlog.messages,
            "backlogSize": usage.backlog_bytes,
            "unackedMessages": usage.claimed,
            "position": backlog.position,
            "endOffset": backlog.end_offset,
            "consumerCount": consumer_counts[segment_id] + len(stats.list_queue_readers(segment_id)),
            "waitsFor": [ancestors[ancestor_id] for ancestor_id in blockers.oldest_ids],
            "ancestorBacklog": blockers.messages,
            "ancestorCount": blockers.segments,
        }
    return segments


def session_lookup(subscription: SubscriptionRecord) -> SessionLookup:
    """Return a lookup of consumer session states. Only the topic's leader knows them."""

    def state(consumer: str) -> SessionState:
        return node.leader.state(subscription.incarnation, (subscription.subscription_id, consumer))

    return state


class DeleteSubscriptionQuery(Query):
    """`force` deletes the subscription even if it has consumers."""

    force: bool = False


@api.delete(
    SUBSCRIPTION,
    Permission.CONSUME,
    errors=[
        TopicNotFound,
        SubscriptionNotFound,
        SubscriptionForbidden,
        SubscriptionInUse,
        ConsumersConnected,
        *BACKEND_CHANGE_ERRORS,
    ],
    audit="subscription.delete",
    needs=Capability.DELETE_SUBSCRIPTION,
)
def delete_subscription(
    topic: TopicName, subscription: str, query: DeleteSubscriptionQuery, subject: Subject, request: Request
) -> None:
    """Delete a subscription."""
    delete = partial(backend_for(topic).delete_subscription, subscription, force=query.force, subject=subject)
    retry_while_in_use(request, delete)


@api.get(f"{SUBSCRIPTION}/assignments", Permission.ADMIN, errors=[TopicNotFound, SubscriptionNotFound])
def get_assignments(topic: TopicName, subscription: str, request: Request) -> rest.Assignments:
    """Get the key ranges assigned to each consumer."""
    assignments = subscription_stats.assignments(name=topic, subscription=subscription)
    forwarded = forward_to_leader(request, assignments.membership.leader_url)
    return forwarded or serialize_assignments(assignments, session_lookup(assignments.subscription))


def serialize_assignments(record: Assignments, sessions: SessionLookup) -> rest.Assignments:
    members = record.membership
    consumers: list[rest.AssignedConsumer] = []
    for consumer in members.consumers:
        units = members.owned_by(consumer.name)
        consumers.append(
            {
                **_serialize_session(consumer.name, sessions(consumer.name), consumer.registered_at_ms),
                "standby": members.is_standby(consumer.name),
                "segmentIds": sorted({unit.key.segment_id for unit in units}),
                "units": [_serialize_unit(unit) for unit in units],
            }
        )

    return {
        "epoch": members.epoch,
        "generation": members.generation,
        "leader": {"term": members.term, "url": members.leader_url},
        "consumers": consumers,
        "waitsFor": {str(segment_id): list(ancestors) for segment_id, ancestors in members.waits.items()},
    }


def _serialize_unit(unit: Unit) -> rest.AssignmentUnit:
    return {
        **serialize_key_range(unit.key),
        "generation": unit.generation,
        "nextOwner": unit.next_owner or None,
    }


@api.post(
    f"{SUBSCRIPTION}/seek",
    Permission.CONSUME,
    errors=[*SEEK_ERRORS, *POSITION_ERRORS, *COPY_ERRORS, ConsumersConnected, *BACKEND_CHANGE_ERRORS],
    audit="subscription.seek",
    body_limit=BULK,
    needs=Capability.SEEK,
)
def seek(
    topic: TopicName, subscription: str, query: SeekQuery, body: StartPositionsBody | None, subject: Subject
) -> rest.SeekPreview | None:
    """Seek to a timestamp or to positions, atomically across all segments."""
    start = _find_start(topic, subscription, query, body, subject)
    if start is None:
        raise InvalidParameter(
            parameter="timestamp", value=None, problem="it is required unless the body has positions"
        )

    # A subscription cannot wait for a time. It would drop its backlog, and get new messages at once.
    if isinstance(start, AtTime) and start.time_ms > milliseconds(database_now()) + CLOCK_SKEW_MS:
        problem = "it is in the future. To skip all messages, clear the backlog"
        raise InvalidParameter(parameter="timestamp", value=start.time_ms, problem=problem)

    preview = backend_for(topic).seek(subscription, start, preview=query.preview, subject=subject)
    return serialize_seek_preview(preview) if preview else None


def serialize_seek_preview(preview: MovePreview) -> rest.SeekPreview:
    return {
        "epoch": preview.epoch,
        "backlogBefore": sum(segment.backlog_before for segment in preview.segments),
        "backlogAfter": sum(segment.backlog_after for segment in preview.segments),
        "segments": [
            {
                "segmentId": segment.segment_id,
                "state": segment.state.value,
                "fromPosition": segment.from_position,
                "toPosition": segment.to_position,
                "backlogBefore": segment.backlog_before,
                "backlogAfter": segment.backlog_after,
            }
            for segment in preview.segments
        ],
        "removedUntilMs": preview.removed_until_ms,
        "expiringMessages": preview.expiring_messages,
        "warnings": list(preview.warnings),
        "harmful": preview.is_harmful,
        "estimated": preview.is_estimate,
        "backlogAfterKnown": preview.is_backlog_after_known,
    }


class UndoQuery(Query):
    """With the `movedAtMs` of a preview, the request fails if the subscription has been moved again."""

    moved_at_ms: TimeMs | None = None
    preview: bool = False


@api.post(
    f"{SUBSCRIPTION}/undo",
    Permission.CONSUME,
    errors=[*SEEK_ERRORS, UndoUnavailable],
    audit="subscription.undo",
    needs=Capability.UNDO,
)
def undo_seek(
    topic: TopicName, subscription: str, query: UndoQuery, subject: Subject
) -> rest.UndoPreview | None:
    """Seek to where the subscription was before its last reset, clearing or skip."""
    if not query.preview:
        seek_service.undo(
            name=topic, subscription=subscription, moved_at_ms=query.moved_at_ms, subject=subject
        )
        return None

    effects = preview_undo(
        name=topic, subscription=subscription, moved_at_ms=query.moved_at_ms, subject=subject
    )
    return {
        **serialize_seek_preview(effects.of_seek.to_preview(effects.result)),
        "warnings": effects.list_warnings(),
        "harmful": effects.is_harmful,
        "move": _serialize_move(effects.move),
        "repeatedMessages": effects.repeated,
        "removedMessages": effects.removed,
        "skippedMessages": effects.result.skipped or 0,
    }


class ClearBacklogBody(Body):
    """`upTo` has each segment's `toPosition` in a preview. Later messages and other segments stay."""

    up_to: Annotated[dict[SegmentIdText, Identifier], Meta(max_length=MAX_POSITIONS)]


@api.post(
    f"{SUBSCRIPTION}/skip-all",
    Permission.CONSUME,
    errors=[*SEEK_ERRORS, *BACKEND_CHANGE_ERRORS],
    audit="subscription.clear_backlog",
    body_limit=BULK,
    needs=Capability.CLEAR_BACKLOG,
)
def clear_backlog(
    topic: TopicName, subscription: str, query: PreviewQuery, body: ClearBacklogBody | None, subject: Subject
) -> rest.SeekPreview | None:
    """Clear the backlog."""
    if body is None:
        preview = backend_for(topic).clear_backlog(subscription, preview=query.preview, subject=subject)
    else:
        capabilities.require(Capability.LOCAL_STORAGE, Scope(topic.tenant, topic.namespace, topic.name))
        up_to = {int(segment_id): offset for segment_id, offset in body.up_to.items()}
        preview = preview_move(
            seek_service.clear_backlog(
                name=topic, subscription=subscription, up_to=up_to, preview=query.preview, subject=subject
            )
        )
    return serialize_seek_preview(preview) if preview else None


class SkipQuery(Query):
    """`count` is the number of messages to skip. `segmentId` and `offset` name one message instead."""

    count: Annotated[int, Meta(ge=1, le=MAX_BIGINT)] = 1
    segment_id: Identifier | None = None
    offset: Identifier | None = None
    preview: bool = False


@api.post(
    f"{SUBSCRIPTION}/skip",
    Permission.CONSUME,
    errors=[
        *SEEK_ERRORS,
        SegmentNotFound,
        SegmentStoreMissing,
        PositionInvalid,
        BatchInvalid,
        PulsarUnavailable,
        StoredBatchLost,
    ],
    audit="subscription.skip",
    needs=Capability.SKIP,
)
def skip(topic: TopicName, subscription: str, query: SkipQuery, subject: Subject) -> rest.SeekPreview | None:
    """Skip the next messages, starting with ancestor segments, or one chosen message."""
    if query.segment_id is None and query.offset is None:
        move = partial(seek_service.skip, count=query.count)
    elif query.segment_id is None or query.offset is None or query.count != 1:
        problem = "pass either count, or both segmentId and offset"
        raise InvalidParameter(parameter="offset", value=query.offset, problem=problem)
    else:
        move = partial(seek_service.skip_message, segment_id=query.segment_id, offset=query.offset)

    preview = preview_move(
        move(name=topic, subscription=subscription, preview=query.preview, subject=subject)
    )
    return serialize_seek_preview(preview) if preview else None


class PeekQuery(Query):
    """`heads` returns only the next message of each segment that consumers can read now, oldest first."""

    count: Annotated[int, Meta(ge=1, le=MAX_PEEKED)] = 10
    heads: bool = False


@api.get(
    f"{SUBSCRIPTION}/peek",
    Permission.READ,
    errors=[TopicNotFound, SubscriptionNotFound, StoredBatchLost, BacklogAgeUnknown, *BACKEND_ERRORS],
    needs=Capability.READ_MESSAGES,
)
def peek(topic: TopicName, subscription: str, query: PeekQuery) -> rest.PeekResult:
    """Read the next messages without moving the cursor."""
    throttle = Throttle.for_delivery(topic)
    throttle.admit()

    peeked = backend_for(topic).peek(subscription, count=query.count, heads=query.heads)
    spend_on_records(
        throttle, [message.record for message in peeked.messages], max_value_bytes=peek_service.VALUE_BYTES
    )
    return serialize_peek_result(peeked)


def serialize_peek_result(result: PeekResult) -> rest.PeekResult:
    body: rest.PeekResult = {
        "messages": [serialize_peeked(message) for message in result.messages],
        "complete": result.complete,
    }
    if result.since_ms is not None:
        body["sinceMs"] = result.since_ms
    return body


def serialize_peeked(message: PeekedMessage) -> rest.PeekedMessage:
    record = message.record
    return {
        "segmentId": message.segment_id,
        "offset": message.offset,
        **serialize_pulsar_id(message.pulsar_id),
        "key": record.key,
        "value": None if message.value is None else b64encode(message.value).decode(),
        "sizeBytes": message.size_bytes,
        "truncated": message.truncated,
        "properties": dict(record.properties),
        "eventTimeMs": record.event_time_ms,
        "publishedAtMs": message.published_at_ms,
        "deliverAtMs": message.deliver_at_ms,
        **labels_to_json(message.attributes, encrypted=record.is_encrypted),
    }


# Blocked keys

KeyId = Annotated[str, Meta(pattern=r"^[0-7]?[0-9a-f]{1,15}(?!\n)$")]


class BlockedKeysQuery(Query):
    limit: Annotated[int, Meta(ge=1, le=MAX_PEEKED)] = MAX_PEEKED
    offset: Identifier = 0


@api.get(
    f"{SUBSCRIPTION}/blockedKeys",
    Permission.READ,
    errors=[
        TopicNotFound,
        SubscriptionNotFound,
        SubscriptionTypeMismatch,
        PulsarUnavailable,
        StoredBatchLost,
    ],
    needs=Capability.BLOCKED_KEYS,
)
def list_blocked_keys(topic: TopicName, subscription: str, query: BlockedKeysQuery) -> rest.BlockedKeyPage:
    """List the keys whose messages wait for a retry or for a consumer."""
    keys, names, total = blocked_keys.list_keys(
        name=topic, subscription=subscription, limit=query.limit, offset=query.offset
    )

    end = query.offset + query.limit
    return {
        "keys": [_serialize_blocked(key, names.get(key.oldest) if key.oldest else None) for key in keys],
        "total": total,
        "nextOffset": end if end < total else None,
    }


def _serialize_blocked(key: BlockedKey, name: str | None) -> rest.BlockedKey:
    stored = key.stored
    last_error = stored.attempt.error if stored.attempt else None
    waits_for_retry = stored.attempt and not stored.holder

    oldest_message: rest.MessageId | None = None
    if key.oldest:
        segment_id, offset = key.oldest
        oldest_message = {"segmentId": segment_id, "offset": offset}

    return {
        "keyId": blocked_keys.format_key_id(stored.key_id),
        "key": name,
        "state": key.state,
        "holder": stored.holder,
        "attempts": key.failures,
        "lastError": last_error or None,
        "nextRetryAtMs": min(stored.due_at_ms, MAX_TIME_MS) if waits_for_retry else None,
        "message": oldest_message,
        "msgPending": key.messages,
        "backlogExact": key.is_exact,
    }


class RetryKeysQuery(Query):
    """Without `keyId`, all failed keys are retried."""

    key_id: KeyId | None = None


@api.post(
    f"{SUBSCRIPTION}/blockedKeys/retry",
    Permission.CONSUME,
    errors=SEEK_ERRORS,
    audit="subscription.retry_keys",
    needs=Capability.BLOCKED_KEYS,
)
def retry_blocked_keys(
    topic: TopicName, subscription: str, query: RetryKeysQuery, subject: Subject
) -> rest.RetriedKeys:
    """Retry failed keys now, except those whose handler timed out and may still run."""
    key_id = None if query.key_id is None else int(query.key_id, 16)
    retried = blocked_keys.retry(name=topic, subscription=subscription, key_id=key_id, subject=subject)
    return {"retried": retried}


class ReleaseKeyQuery(Query):
    key_id: KeyId


@api.post(
    f"{SUBSCRIPTION}/blockedKeys/release",
    Permission.CONSUME,
    errors=SEEK_ERRORS,
    audit="subscription.release_key",
    needs=Capability.BLOCKED_KEYS,
)
def release_blocked_key(
    topic: TopicName, subscription: str, query: ReleaseKeyQuery, subject: Subject
) -> None:
    """Take a key from a consumer that holds only messages that have expired or were skipped."""
    blocked_keys.release(name=topic, subscription=subscription, key_id=int(query.key_id, 16), subject=subject)


# Readers that store their own checkpoints


class HoldBody(ReaderCheckpointBody):
    """A checkpoint in its JSON form. A job adds its `engine`, and repeats the request every few seconds.

    `intervalMs` is the time between the job's triggers or checkpoints. Twice that does not count as lagging.
    A scheduled job ends each run with `finished`. Until its next request, two days do not count as lagging.
    With `readFrom`, only the messages from these offsets up to the checkpoint are released, and the
    subscription stops at the first gap. If it is empty, an existing subscription keeps its position.
    """

    read_from: Annotated[dict[SegmentIdText, Identifier], Meta(max_length=1_000)] | None = None
    engine: Engine | None = None
    interval_ms: Annotated[int, Meta(ge=0, le=MAX_INTERVAL_MS)] = 0
    finished: bool = False


@api.put(
    f"{SUBSCRIPTION}/checkpoint",
    Permission.CONSUME,
    errors=[
        TopicNotFound,
        TopicDeleted,
        SubscriptionForbidden,
        SubscriptionTypeMismatch,
        SubscriptionPaused,
        DatabaseRolledBack,
    ],
    audit="subscription.create",
    body_limit=BULK,
)
def hold_checkpoint(
    topic: TopicName, subscription: str, body: HoldBody, subject: Subject
) -> rest.RetentionHold:
    """Retain the messages after a checkpoint, in a CHECKPOINT subscription without consumers."""
    read_from = None
    if body.read_from is not None:
        read_from = {int(segment_id): offset for segment_id, offset in body.read_from.items()}

    hold = checkpoints.hold(
        name=topic,
        subscription=subscription,
        checkpoint=body.to_checkpoint(),
        read_from=read_from,
        engine=body.engine,
        interval_ms=body.interval_ms,
        finished=body.finished,
        subject=subject,
    )

    return {
        "checkpoint": serialize_checkpoint(hold.checkpoint),
        "skippedSegmentIds": [segment.segment_id for segment in hold.skipped],
    }


# Dead letters


@api.put(
    f"{SUBSCRIPTION}/deadLetterTopic",
    Permission.PRODUCE,
    errors=[
        TopicNotFound,
        TopicDeleted,
        TopicMigrating,
        TopicNameReserved,
        NamespaceDeleting,
        SubscriptionNotFound,
        SubscriptionForbidden,
        SubscriptionTypeMismatch,
        AccessQuotaExceeded,
        LimitExceeded,
        DeadLetterFailed,
    ],
    audit="topic.create",
)
def create_dead_letter_topic(topic: TopicName, subscription: str, subject: Subject) -> None:
    """Create the default dead-letter topic unless it exists (also needs consume)."""
    subject = authorization.require(
        subject=subject, permission=Permission.CONSUME, scope=Scope(*astuple(topic))
    )
    create_default_topic(
        name=topic, subscription=validate_part(subscription, "subscription"), subject=subject
    )


class DeadLetterQuery(Query):
    """`deadLetterTopic` defaults to `<topic>-<subscription>-DLQ`.

    With `allSubscriptions`, the topic's other subscriptions get the messages too. With `fromSubscription`,
    the subscription gets the dead letters of that other one, even if it was deleted.
    """

    dead_letter_topic: str | UnsetType = UNSET
    all_subscriptions: bool = False
    from_subscription: str | None = None

    def authorize(self, topic: TopicName, subscription: str, subject: Subject) -> TopicName:
        """Return the dead-letter topic, if the subject may consume it."""
        validate_part(subscription, "subscription")
        if self.from_subscription is not None:
            validate_part(self.from_subscription, "subscription")

        if self.dead_letter_topic is UNSET:
            source = default_topic(topic, self.from_subscription or subscription)
        else:
            source = TopicName.resolve(self.dead_letter_topic)

        authorization.require(subject=subject, permission=Permission.CONSUME, scope=Scope(*astuple(source)))
        capabilities.require(Capability.REDRIVE, Scope(*astuple(source)))
        return source


class RedriveQuery(DeadLetterQuery):
    """`deadLetterTopic` defaults to `<topic>-<subscription>-DLQ`, and `beforeMs` to the current time.

    With `allSubscriptions`, the topic's other subscriptions get the messages too. With `fromSubscription`,
    the subscription gets the dead letters of that other one, even if it was deleted.
    """

    max_messages: Annotated[int, Meta(ge=1, le=MAX_MESSAGES)] = MAX_MESSAGES
    before_ms: TimeMs | UnsetType = UNSET


REDRIVE_ERRORS = (
    TopicNotFound,
    TopicDeleted,
    SubscriptionNotFound,
    SubscriptionForbidden,
    SubscriptionTypeMismatch,
    BatchInvalid,
    MessageTooLarge,
    SegmentTerminated,
    SegmentStoreMissing,
    QuotaExceeded,
    DiskFull,
    TopicLeased,
    WritesPaused,
    PulsarUnavailable,
    StoredBatchLost,
    LimitExceeded,
    SchemaLimitExceeded,
    RedriveRunning,
)


@api.post(
    f"{SUBSCRIPTION}/redrive",
    Permission.PRODUCE,
    errors=REDRIVE_ERRORS,
    audit="subscription.redrive",
    needs=Capability.REDRIVE,
)
def redrive(topic: TopicName, subscription: str, query: RedriveQuery, subject: Subject) -> rest.Redrive:
    """Publish dead letters to the topic again (also needs consume on the dead-letter topic)."""
    result = redrive_service.redrive(
        name=topic,
        subscription=subscription,
        dead_letter_topic=query.authorize(topic, subscription, subject),
        max_messages=query.max_messages,
        before_ms=None if query.before_ms is UNSET else query.before_ms,
        all_subscriptions=query.all_subscriptions,
        from_subscription=query.from_subscription,
        subject=subject,
    )

    _count_redriven(topic, result, subject)
    return {
        "redriven": result.redriven,
        "skipped": result.skipped,
        "remaining": result.remaining,
        "beforeMs": result.before_ms,
    }


class SelectedLetter(Body):
    """A position in the dead-letter topic. `edited` has the changes to publish it with."""

    segment_id: Identifier
    offset: Identifier
    edited: MessageChanges | None = None


class SelectedRedriveBody(Body):
    """The dead letters to redrive."""

    messages: Annotated[list[SelectedLetter], Meta(min_length=1, max_length=MAX_MESSAGES)]


@api.post(
    f"{SUBSCRIPTION}/redriveSelected",
    Permission.PRODUCE,
    errors=[*REDRIVE_ERRORS, TooManyProperties, SchemaNotFound, ValueUnencodable],
    audit="subscription.redrive",
    body_limit=MESSAGES,
    needs=Capability.REDRIVE,
)
def redrive_selected(
    topic: TopicName, subscription: str, query: DeadLetterQuery, body: SelectedRedriveBody, subject: Subject
) -> rest.SelectedRedrive:
    """Publish chosen dead letters or edited copies again (also needs consume on the dead-letter topic)."""
    source = query.authorize(topic, subscription, subject)
    selection = {LetterId(letter.segment_id, letter.offset): letter.edited for letter in body.messages}
    if len(selection) < len(body.messages):
        raise MalformedBody(problem="a dead letter is listed twice")

    # Unlike a dead letter, an edited copy is new data.
    edits = [changes for changes in selection.values() if changes]
    if edits:
        size_bytes = len(msgspec.json.encode(edits))
        Throttle.for_publishing(topic).admit(len(edits), size_bytes)

    result = redrive_service.redrive_selected(
        name=topic,
        subscription=subscription,
        dead_letter_topic=source,
        selection=selection,
        all_subscriptions=query.all_subscriptions,
        from_subscription=query.from_subscription,
        subject=subject,
    )

    _count_redriven(topic, result, subject)
    return {"redriven": result.redriven, "skipped": result.skipped, "remaining": result.remaining}


class ReasonRedriveQuery(DeadLetterQuery, kw_only=True):
    """`reason` is one from the dead-letter topic's `failureReasons`. `preview` only counts.

    To continue, add the `beforeMs` and the `cursor` of the previous response. The rest is as in `redrive`.
    """

    reason: Annotated[str, Meta(min_length=1, max_length=MAX_GROUP_CHARACTERS)]
    before_ms: TimeMs | None = None
    cursor: str | None = None
    preview: bool = False


@api.post(
    f"{SUBSCRIPTION}/redriveByReason",
    Permission.PRODUCE,
    errors=[*REDRIVE_ERRORS, DatabaseRolledBack],
    audit="subscription.redrive",
    needs=Capability.REDRIVE,
)
def redrive_by_reason(
    topic: TopicName, subscription: str, query: ReasonRedriveQuery, subject: Subject
) -> rest.ReasonRedrive:
    """Publish the dead letters of one reason again (also needs consume on the dead-letter topic)."""
    progress = redrive_service.redrive_by_reason(
        name=topic,
        subscription=subscription,
        dead_letter_topic=query.authorize(topic, subscription, subject),
        reason=query.reason,
        before_ms=query.before_ms,
        cursor=query.cursor,
        preview=query.preview,
        all_subscriptions=query.all_subscriptions,
        from_subscription=query.from_subscription,
        subject=subject,
    )
    if not query.preview:
        _count_redriven(topic, progress.result, subject)

    return {
        "redriven": progress.result.redriven,
        "skipped": progress.result.skipped,
        "scanned": progress.scanned,
        "remaining": progress.unscanned,
        "beforeMs": progress.result.before_ms,
        "cursor": progress.cursor,
    }


def _count_redriven(topic: TopicName, result: redrive_service.RedriveResult, subject: Subject) -> None:
    metrics.REDRIVEN.inc(result.redriven)
    if result.published:
        count_stored(topic, result.published.incarnation, result.published.batches, subject)
