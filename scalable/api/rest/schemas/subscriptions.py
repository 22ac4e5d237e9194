"""What REST reads and answers about subscriptions; names are those of the wire (PIP-468, Admin API).

Subscriptions, their backlog, consumers, moves and next messages as REST answers them.
"""

from base64 import b64encode
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Annotated, Any, Literal

from msgspec import UNSET, Meta, UnsetType

from scalable.api.core.parsing import MAX_BIGINT, Body, Identifier, Query, TimeMs
from scalable.domain.keyspace import HashRange
from scalable.domain.names import SegmentName
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.cursors import bucket_ranges
from scalable.metadata.subscriptions.assignments import Attendant
from scalable.metadata.subscriptions.subscriptions import SubscriptionRecord
from scalable.node.leader import SessionState
from scalable.services.controller.membership import Unit
from scalable.services.stats.subscriptions import Assignments, SubscriptionStats, TopicStats
from scalable.services.subscriptions.peek import Peeked, PeekedMessage
from scalable.services.subscriptions.seek import Moved

MAX_PEEKED = 100
SubscriptionKind = Literal["STREAM", "QUEUE", "CHECKPOINT"]
SegmentIdText = Annotated[str, Meta(pattern=r"^(0|[1-9][0-9]{0,18})(?!\n)$")]


# Queries and bodies that are read


class CreateSubscriptionQuery(Query):
    """The kind, which never changes, and where it begins: `initialPosition` or `timestamp`, or the body."""

    type: SubscriptionKind = "STREAM"
    key_shared: bool = False
    holds_pruning: bool = True
    initial_position: Literal["earliest", "latest"] | UnsetType = UNSET
    timestamp: TimeMs | UnsetType = UNSET


class SeekQuery(Query):
    """A time in milliseconds, unless the body names positions; `preview` only tells what it would do."""

    timestamp: TimeMs | UnsetType = UNSET
    preview: bool = False


class PreviewQuery(Query):
    """`preview` only tells what it would do."""

    preview: bool = False


class SkipQuery(Query):
    """How many messages to skip; `preview` only tells what it would do."""

    count: Annotated[int, Meta(ge=1, le=MAX_BIGINT)] = 1
    preview: bool = False


class PeekQuery(Query):
    """How many messages to give at most."""

    count: Annotated[int, Meta(ge=1, le=MAX_PEEKED)] = 10


class StartBody(Body):
    """The next offset by segment, as a checkpoint has it; a segment without an entry is unread."""

    positions: Annotated[dict[SegmentIdText, Identifier], Meta(max_length=100_000)]
    incarnation: Identifier | UnsetType = UNSET


# Bodies that are answered


class SubscriptionBody(Body):
    """A subscription and its settings."""

    name: str
    type: SubscriptionKind
    key_shared: bool
    holds_pruning: bool
    created_at_ms: int


class SubscriptionsBody(Body):
    """The subscriptions of a topic, by name."""

    subscriptions: list[SubscriptionBody]


class WaitBody(Body):
    """An ancestor that keeps a segment shut until its messages are acknowledged."""

    segment_id: Identifier
    unacked_messages: int


class SubscriptionSegmentBody(Body):
    """A subscription in one segment: how many messages it has still to receive, and what that waits for.

    `backlogSize` is in bytes as stored, about. `unackedMessages` are delivered and not acknowledged; it is
    null but for a QUEUE.
    """

    msg_backlog: int
    backlog_size: int
    unacked_messages: int | None
    position: int
    end_offset: int
    consumer_count: int
    waits_for: list[WaitBody]


class ConsumerBody(Body):
    """A registered consumer; whether it is connected is the leader's memory, unknown (null) elsewhere.

    One that stands by owns nothing, and nothing is on its way to it. `entryBuckets` names by segment the
    entry buckets that it owns, as ranges of the low 16 bits of key hashes; null where no keys are shared.
    """

    consumer_name: str
    connected: bool | None
    session: Literal["CONNECTED", "GRACE", "UNKNOWN"]
    standby: bool
    registered_at_ms: int
    segment_ids: list[Identifier]
    entry_buckets: dict[str, list[str]] | None


class SubscriptionStatsBody(Body):
    """A subscription's backlog, segment by segment, and its consumers.

    `backlogExact` is false when entry buckets stand too far apart to be counted: then it is the most.
    `backlogSize` and `unackedMessages` are the sums over the segments.
    """

    type: SubscriptionKind
    key_shared: bool
    holds_pruning: bool
    created_at_ms: int
    msg_backlog: int
    backlog_exact: bool
    backlog_size: int
    unacked_messages: int | None
    segments: dict[str, SubscriptionSegmentBody]
    consumers: list[ConsumerBody]


class LeaderBody(Body):
    """Who leads the topic, under which term; without a `url` nobody does just now."""

    term: int
    url: str | None


class LayoutSegmentBody(Body):
    """A segment of the layout; `storageSize` is in bytes."""

    name: str
    state: Literal["ACTIVE", "SEALED"]
    parent_ids: list[Identifier]
    child_ids: list[Identifier]
    entry_buckets: int
    storage_size: int


class LayoutBody(Body):
    """The layout by segment id."""

    epoch: int
    segments: dict[str, LayoutSegmentBody]


class ProducerBody(Body):
    """A producer that gives sequences, and the last that is stored of it."""

    producer_name: str
    last_sequence: int


class TopicStatsBody(Body):
    """A topic's layout, rates, sizes in bytes, and subscriptions (PIP-483, ScalableTopicStats).

    `backlogSize` sums up the largest of each segment; `producers` are the first 1,000 by name.
    """

    layout: LayoutBody
    leader: LeaderBody
    msg_rate_in: float
    byte_rate_in: float
    msg_rate_out: float
    byte_rate_out: float
    average_msg_size: float
    storage_size: int
    backlog_size: int
    producers: list[ProducerBody]
    subscriptions: dict[str, SubscriptionStatsBody]


class UnitBody(Body):
    """A segment, or one of its entry buckets, with its owner; acknowledgements carry the generation.

    With a `nextOwner` the owner is asked to release it until `releaseDeadlineMs`.
    """

    segment_id: Identifier
    bucket: int
    bucket_range: str
    generation: int
    next_owner: str | None
    release_deadline_ms: int | None


class AssignedConsumerBody(ConsumerBody):
    """A consumer with all that it owns."""

    units: list[UnitBody]


class AssignmentsBody(Body):
    """Who reads what of a subscription, as of a generation, which rises with any change, and an epoch.

    `waitsFor` names for each segment that is shut the ancestors that are not drained.
    """

    epoch: int
    generation: int
    leader: LeaderBody
    consumers: list[AssignedConsumerBody]
    waits_for: dict[str, list[Identifier]]


class SegmentMoveBody(Body):
    """Where a subscription stands in a segment and will stand, and how many messages are left each time."""

    segment_id: Identifier
    state: Literal["ACTIVE", "SEALED"]
    from_position: int
    to_position: int
    backlog_before: int
    backlog_after: int


class MovedBody(Body):
    """What a seek or skip would do."""

    epoch: int
    backlog_before: int
    backlog_after: int
    segments: list[SegmentMoveBody]


class PeekedMessageBody(Body):
    """A message; `value` is its beginning in base64, `sizeBytes` the length of the whole."""

    segment_id: Identifier
    offset: int
    key: str | None
    value: str
    size_bytes: int
    truncated: bool
    properties: dict[str, str]
    event_time_ms: int
    published_at_ms: int
    deliver_at_ms: int


class PeekedBody(Body):
    """The next messages; not `complete` when the look ended before it had found as many as there are."""

    messages: list[PeekedMessageBody]
    complete: bool


Sessions = Callable[[str], SessionState]
"""What is known of the session of a subscription's consumer, by its name."""


def subscription_body(view: SubscriptionRecord) -> dict[str, Any]:
    """A subscription of a list."""
    return {
        "name": view.name,
        "type": view.type.value,
        "keyShared": view.key_shared,
        "holdsPruning": view.holds_pruning,
        "createdAtMs": view.created_at_ms,
    }


def stats_body(stats: SubscriptionStats, sessions: Sessions) -> dict[str, Any]:
    """A subscription with its backlog and consumers."""
    settings, ranges = subscription_body(stats.subscription), _bucket_ranges(stats)
    del settings["name"]
    return {
        **settings,
        "msgBacklog": stats.backlog.messages,
        "backlogExact": stats.backlog.exact,
        "backlogSize": sum(each.backlog_bytes for each in stats.usage.values()),
        "unackedMessages": _unacked(stats),
        "segments": _segments(stats),
        "consumers": [
            _consumer(each.name, sessions(each.name), each.registered_at_ms)
            | {
                "standby": each.standby,
                "segmentIds": list(each.segment_ids),
                "entryBuckets": _entry_buckets(stats, each, ranges),
            }
            for each in stats.consumers
        ],
    }


def _bucket_ranges(stats: SubscriptionStats) -> dict[int, tuple[HashRange, ...]]:
    """Give the entry buckets of all segments, once for all consumers."""
    if not stats.subscription.key_shared:
        return {}
    segments = stats.backlog.segments
    return {key: bucket_ranges(one.segment.entry_bucket_splits) for key, one in segments.items()}


def _entry_buckets(
    stats: SubscriptionStats, consumer: Attendant, ranges: Mapping[int, Sequence[HashRange]]
) -> dict[str, list[str]] | None:
    if not stats.subscription.key_shared:
        return None
    found: dict[str, list[str]] = {}
    for segment_id, bucket in consumer.units:
        if segment_id in ranges:
            found.setdefault(str(segment_id), []).append(ranges[segment_id][bucket].hex)
    return found


def _unacked(stats: SubscriptionStats) -> int | None:
    if stats.subscription.type is not SubscriptionType.QUEUE:
        return None
    return sum(each.claimed or 0 for each in stats.usage.values())


def _segments(stats: SubscriptionStats) -> dict[str, Any]:
    consumers = Counter(segment_id for each in stats.consumers for segment_id in each.segment_ids)
    return {
        str(key): {
            "msgBacklog": one.messages,
            "backlogSize": stats.usage[key].backlog_bytes,
            "unackedMessages": stats.usage[key].claimed,
            "position": one.position,
            "endOffset": one.end_offset,
            "consumerCount": consumers[key],
            "waitsFor": [
                {"segmentId": wait.segment_id, "unackedMessages": wait.unacknowledged}
                for wait in stats.backlog.waits.get(key, ())
            ],
        }
        for key, one in stats.backlog.segments.items()
    }


def _consumer(name: str, state: SessionState, registered_at_ms: int) -> dict[str, Any]:
    connected = None if state is SessionState.UNKNOWN else state is SessionState.CONNECTED
    return {
        "consumerName": name,
        "connected": connected,
        "session": state.name,
        "registeredAtMs": registered_at_ms,
    }


def topic_stats_body(stats: TopicStats, sessions: Callable[[SubscriptionRecord], Sessions]) -> dict[str, Any]:
    """A topic with all its subscriptions, by the names of PIP-483."""
    topic = stats.topic
    segments = {
        str(key): {
            "name": str(SegmentName(topic.name, segment.hash_range, key)),
            "state": segment.state.value,
            "parentIds": list(segment.parent_ids),
            "childIds": list(segment.child_ids),
            "entryBuckets": len(segment.entry_bucket_splits) + 1,
            "storageSize": stats.sizes.get(key, 0),
        }
        for key, segment in sorted(topic.layout.segments.items())
    }
    return {
        "layout": {"epoch": topic.epoch, "segments": segments},
        "leader": {"term": stats.term, "url": stats.leader_url},
        "msgRateIn": _sum(stats, "msgRateIn"),
        "byteRateIn": _sum(stats, "bytesRateIn"),
        "msgRateOut": _sum(stats, "msgRateOut"),
        "byteRateOut": _sum(stats, "bytesRateOut"),
        "averageMsgSize": _average_size(stats),
        "storageSize": sum(stats.sizes.values()),
        "backlogSize": _slowest(stats),
        "producers": [
            {"producerName": name, "lastSequence": last} for name, last in stats.last_sequences.items()
        ],
        "subscriptions": {
            each.subscription.name: stats_body(each, sessions(each.subscription))
            for each in stats.subscriptions
        },
    }


def _average_size(stats: TopicStats) -> float:
    messages = _sum(stats, "msgRateIn")
    return round(_sum(stats, "bytesRateIn") / messages, 3) if messages else 0.0


def _slowest(stats: TopicStats) -> int:
    """Sum up over the segments what the subscription that is furthest behind there has to receive."""
    most: dict[int, int] = {}
    for subscription in stats.subscriptions:
        for key, usage in subscription.usage.items():
            most[key] = max(most.get(key, 0), usage.backlog_bytes)
    return sum(most.values())


def _sum(stats: TopicStats, metric: str) -> float:
    return round(sum(rates[metric] for rates in stats.rates.values()), 3)


def assignments_body(view: Assignments, sessions: Sessions) -> dict[str, Any]:
    """Who reads what."""
    members = view.membership
    return {
        "epoch": members.epoch,
        "generation": members.generation,
        "leader": {"term": members.term, "url": members.leader_url},
        "consumers": [
            _consumer(each.name, sessions(each.name), each.registered_at_ms)
            | _owned(
                members.owned_by(each.name),
                standby=members.is_standby(each.name),
                key_shared=view.subscription.key_shared,
            )
            for each in members.consumers
        ],
        "waitsFor": {str(key): list(waited) for key, waited in members.waits.items()},
    }


def _owned(units: Sequence[Unit], *, standby: bool, key_shared: bool) -> dict[str, Any]:
    return {
        "standby": standby,
        "segmentIds": sorted({unit.key.segment_id for unit in units}),
        "entryBuckets": _ranges(units) if key_shared else None,
        "units": [
            {
                "segmentId": unit.key.segment_id,
                "bucket": unit.key.bucket,
                "bucketRange": unit.bucket_range.hex,
                "generation": unit.generation,
                "nextOwner": unit.next_owner,
                "releaseDeadlineMs": unit.release_deadline_ms,
            }
            for unit in units
        ],
    }


def _ranges(units: Sequence[Unit]) -> dict[str, list[str]]:
    found: dict[str, list[str]] = {}
    for unit in units:
        found.setdefault(str(unit.key.segment_id), []).append(unit.bucket_range.hex)
    return found


def moved_body(moved: Moved) -> dict[str, Any]:
    """What a move would do."""
    return {
        "epoch": moved.epoch,
        "backlogBefore": moved.backlog_before,
        "backlogAfter": moved.backlog_after,
        "segments": [
            {
                "segmentId": each.segment_id,
                "state": each.state,
                "fromPosition": each.from_position,
                "toPosition": each.to_position,
                "backlogBefore": each.backlog_before,
                "backlogAfter": each.backlog_after,
            }
            for each in moved.segments
        ],
    }


def peeked_body(peeked: Peeked) -> dict[str, Any]:
    """The next messages."""
    return {"messages": [_message(each) for each in peeked.messages], "complete": peeked.complete}


def _message(message: PeekedMessage) -> dict[str, Any]:
    record = message.record
    return {
        "segmentId": message.segment_id,
        "offset": message.offset,
        "key": record.key,
        "value": b64encode(message.value).decode(),
        "sizeBytes": message.size_bytes,
        "truncated": message.truncated,
        "properties": dict(record.properties),
        "eventTimeMs": record.event_time_ms,
        "publishedAtMs": message.published_at_ms,
        "deliverAtMs": message.deliver_at_ms,
    }
