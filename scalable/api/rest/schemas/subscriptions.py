"""Request and response types for subscriptions (PIP-468, Admin API)."""

import time
from base64 import b64encode
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Annotated, Any, Literal

from msgspec import UNSET, Meta, UnsetType

from scalable.api.core.parsing import Body, Query
from scalable.api.rest.schemas.autoscale import EffectivePolicyBody
from scalable.api.rest.schemas.common import MAX_BIGINT, Identifier, TimeMs
from scalable.domain.keyspace import HashRange
from scalable.domain.load import LoadRecord
from scalable.domain.names import SegmentName
from scalable.domain.subscriptions.assignment import SubscriptionType, bucket_ranges
from scalable.metadata.subscriptions import AssignedConsumer, SubscriptionRecord
from scalable.node.leader import SessionState
from scalable.services.controller.assignment import Unit
from scalable.services.stats.subscriptions import Assignments, SubscriptionStats, TopicStats
from scalable.services.subscriptions.peek import PeekedMessage, PeekResult
from scalable.services.subscriptions.seek import SeekResult

MAX_PEEKED = 100
SubscriptionKind = Literal["STREAM", "QUEUE", "CHECKPOINT"]
SegmentIdText = Annotated[str, Meta(pattern=r"^(0|[1-9][0-9]{0,18})(?!\n)$")]
SessionLookup = Callable[[str], SessionState]
"""Returns the session state for a consumer name."""


# Requests


class DeleteSubscriptionQuery(Query):
    """`force` deletes the subscription even if it has consumers."""

    force: bool = False


class CreateSubscriptionQuery(Query):
    """The start position is one of `initialPosition`, `timestamp` or the positions in the body."""

    type: SubscriptionKind = "STREAM"
    key_shared: bool = False
    holds_pruning: bool = True
    replicated: bool = False
    initial_position: Literal["earliest", "latest"] | UnsetType = UNSET
    timestamp: TimeMs | UnsetType = UNSET


class SeekQuery(Query):
    """`timestamp` is in milliseconds. It is required unless the body has positions."""

    timestamp: TimeMs | UnsetType = UNSET
    preview: bool = False


class PreviewQuery(Query):
    preview: bool = False


class SkipQuery(Query):
    """`count` is the number of messages to skip."""

    count: Annotated[int, Meta(ge=1, le=MAX_BIGINT)] = 1
    preview: bool = False


class PeekQuery(Query):
    count: Annotated[int, Meta(ge=1, le=MAX_PEEKED)] = 10


class StartPositionsBody(Body):
    """The next offset to read, by segment id. Segments without an entry count as unread."""

    positions: Annotated[dict[SegmentIdText, Identifier], Meta(max_length=100_000)]
    incarnation: Identifier | UnsetType = UNSET
    timeline: Identifier = 0


# Responses


class SubscriptionBody(Body):
    """A subscription and its settings."""

    name: str
    type: SubscriptionKind
    key_shared: bool
    holds_pruning: bool
    replicated: bool
    created_at_ms: int


class SubscriptionsBody(Body):
    """The subscriptions of a topic, sorted by name."""

    subscriptions: list[SubscriptionBody]


class BlockingAncestorBody(Body):
    """An ancestor segment whose messages must be acknowledged before its descendant is delivered."""

    segment_id: Identifier
    unacked_messages: int


class SubscriptionSegmentBody(Body):
    """A subscription's backlog in one segment, and the ancestors that block its delivery.

    `backlogSize` is an estimate in stored bytes. `unackedMessages` counts delivered, unacknowledged
    messages. It is null unless the subscription is a QUEUE.
    """

    msg_backlog: int
    backlog_size: int
    unacked_messages: int | None
    position: int
    end_offset: int
    consumer_count: int
    waits_for: list[BlockingAncestorBody]


class ConsumerBody(Body):
    """A registered consumer, or a connected queue consumer, which has no assigned segments.

    `connected` is null if the topic's leader could not be reached. A `standby` consumer has no current or
    pending assignment. For key-shared subscriptions, `entryBuckets` lists the buckets that the consumer
    owns in each segment, as ranges of the low 16 bits of the key hash.
    """

    consumer_name: str
    connected: bool | None
    session: Literal["CONNECTED", "GRACE", "UNKNOWN"]
    standby: bool
    registered_at_ms: int
    segment_ids: list[Identifier]
    entry_buckets: dict[str, list[str]] | None


class SubscriptionStatsBody(Body):
    """A subscription's backlog and consumers.

    If `backlogExact` is false, `msgBacklog` is an upper bound, because the entry buckets' cursors are too
    far apart to count. `backlogSize` and `unackedMessages` are totals over all segments.
    `missedMessages` counts the unacknowledged messages that were ever deleted, and `skippedMessages` those
    that a skip or a seek has passed.
    """

    type: SubscriptionKind
    key_shared: bool
    holds_pruning: bool
    replicated: bool
    created_at_ms: int
    msg_backlog: int
    backlog_exact: bool
    backlog_size: int
    unacked_messages: int | None
    missed_messages: int
    skipped_messages: int
    segments: dict[str, SubscriptionSegmentBody]
    consumers: list[ConsumerBody]


class LeaderBody(Body):
    """The topic's leader and its term. `url` is null if the topic has no leader."""

    term: int
    url: str | None


class LayoutSegmentLoadBody(Body):
    """A segment's reported rates per second. `ageSeconds` is the time since they last changed materially."""

    msg_rate_in: float
    byte_rate_in: float
    msg_rate_out: float
    byte_rate_out: float
    age_seconds: float


class LayoutSegmentBody(Body):
    """A segment in the layout. `storageSize` is in bytes. `nodeUrl` serves its stream reads."""

    name: str
    state: Literal["ACTIVE", "SEALED"]
    parent_ids: list[Identifier]
    child_ids: list[Identifier]
    entry_buckets: int
    node_url: str | None
    storage_size: int
    load: LayoutSegmentLoadBody | None


class LayoutBody(Body):
    """The current layout, with its segments keyed by id."""

    epoch: int
    segments: dict[str, LayoutSegmentBody]


class ProducerBody(Body):
    """A producer that sets sequence ids, and its last stored sequence id."""

    producer_name: str
    last_sequence: int


class ConnectedProducerBody(Body):
    """A producer that is connected to any node."""

    producer_name: str
    connected_at_ms: int


class TopicStatsBody(Body):
    """A topic's layout, rates, sizes in bytes and subscriptions (PIP-483, ScalableTopicStats).

    `backlogSize` is the sum of each segment's largest backlog. `producers`, `connectedProducers` and the
    queue consumers are each limited to the first 1,000 by name. `controllerBroker` is the leader's URL.
    `loadKnown` is false if the rates are stale.
    """

    layout: LayoutBody
    controller_broker: str | None
    auto_scale: EffectivePolicyBody
    load_known: bool
    msg_rate_in: float
    byte_rate_in: float
    msg_rate_out: float
    byte_rate_out: float
    average_msg_size: float
    storage_size: int
    backlog_size: int
    producers: list[ProducerBody]
    connected_producers: list[ConnectedProducerBody]
    subscriptions: dict[str, SubscriptionStatsBody]


class AssignmentUnitBody(Body):
    """An assigned segment or entry bucket. Acknowledgements must carry its `generation`.

    If `nextOwner` is set, the current owner must release the unit by `releaseDeadlineMs`.
    """

    segment_id: Identifier
    bucket: int
    bucket_range: str
    generation: int
    next_owner: str | None
    release_deadline_ms: int | None


class AssignedConsumerBody(ConsumerBody):
    """A consumer and its assigned segments or entry buckets."""

    units: list[AssignmentUnitBody]


class AssignmentsBody(Body):
    """The assignment of segments to consumers. `generation` increases with every change.

    `waitsFor` lists the undrained ancestors of each blocked segment.
    """

    epoch: int
    generation: int
    leader: LeaderBody
    consumers: list[AssignedConsumerBody]
    waits_for: dict[str, list[Identifier]]


class SegmentSeekPreviewBody(Body):
    """A subscription's position and backlog in one segment, before and after a seek or skip."""

    segment_id: Identifier
    state: Literal["ACTIVE", "SEALED"]
    from_position: int
    to_position: int
    backlog_before: int
    backlog_after: int


class SeekPreviewBody(Body):
    """The effect that a seek or skip would have."""

    epoch: int
    backlog_before: int
    backlog_after: int
    segments: list[SegmentSeekPreviewBody]


class PeekedMessageBody(Body):
    """A message. `value` is null or base64, and may be truncated. `sizeBytes` is the full length."""

    segment_id: Identifier
    offset: int
    key: str | None
    value: str | None
    size_bytes: int
    truncated: bool
    properties: dict[str, str]
    event_time_ms: int
    published_at_ms: int
    deliver_at_ms: int


class PeekResultBody(Body):
    """The next messages. `complete` is false if the scan reached its limit before it found enough."""

    messages: list[PeekedMessageBody]
    complete: bool


def serialize_subscription(record: SubscriptionRecord) -> dict[str, Any]:
    return {
        "name": record.name,
        "type": record.type.value,
        "keyShared": record.key_shared,
        "holdsPruning": record.holds_pruning,
        "replicated": record.replicated,
        "createdAtMs": record.created_at_ms,
    }


def serialize_subscription_stats(stats: SubscriptionStats, sessions: SessionLookup) -> dict[str, Any]:
    settings, ranges = serialize_subscription(stats.subscription), _bucket_ranges(stats)
    del settings["name"]
    return {
        **settings,
        "msgBacklog": stats.backlog.messages,
        "backlogExact": stats.backlog.exact,
        "backlogSize": sum(each.backlog_bytes for each in stats.usage.values()),
        "unackedMessages": _unacked(stats),
        "missedMessages": stats.subscription.missed_messages,
        "skippedMessages": stats.subscription.skipped_messages,
        "segments": _serialize_segments(stats),
        "consumers": [
            _serialize_consumer(each.name, sessions(each.name), each.registered_at_ms)
            | {
                "standby": each.standby,
                "segmentIds": list(each.segment_ids),
                "entryBuckets": _entry_buckets(stats, each, ranges),
            }
            for each in stats.consumers
        ]
        + [
            _serialize_consumer(each.name, SessionState.CONNECTED, each.connected_at_ms)
            | {"standby": False, "segmentIds": [], "entryBuckets": None}
            for each in stats.queue_consumers
        ],
    }


def _bucket_ranges(stats: SubscriptionStats) -> dict[int, tuple[HashRange, ...]]:
    """Return the entry bucket ranges of each segment."""
    if not stats.subscription.key_shared:
        return {}
    segments = stats.backlog.segments
    return {key: bucket_ranges(backlog.segment.entry_bucket_splits) for key, backlog in segments.items()}


def _entry_buckets(
    stats: SubscriptionStats, consumer: AssignedConsumer, ranges: Mapping[int, Sequence[HashRange]]
) -> dict[str, list[str]] | None:
    if not stats.subscription.key_shared:
        return None
    by_segment: dict[str, list[str]] = {}
    for segment_id, bucket in consumer.units:
        if segment_id in ranges:
            by_segment.setdefault(str(segment_id), []).append(ranges[segment_id][bucket].hex)
    return by_segment


def _unacked(stats: SubscriptionStats) -> int | None:
    if stats.subscription.type is not SubscriptionType.QUEUE:
        return None
    return sum(each.claimed or 0 for each in stats.usage.values())


def _serialize_segments(stats: SubscriptionStats) -> dict[str, Any]:
    consumers = Counter(segment_id for each in stats.consumers for segment_id in each.segment_ids)
    return {
        str(key): {
            "msgBacklog": backlog.messages,
            "backlogSize": stats.usage[key].backlog_bytes,
            "unackedMessages": stats.usage[key].claimed,
            "position": backlog.position,
            "endOffset": backlog.end_offset,
            "consumerCount": consumers[key] + len(stats.queue_consumers),
            "waitsFor": [
                {"segmentId": wait.segment_id, "unackedMessages": wait.unacknowledged}
                for wait in stats.backlog.waits.get(key, ())
            ],
        }
        for key, backlog in stats.backlog.segments.items()
    }


def _serialize_consumer(name: str, state: SessionState, registered_at_ms: int) -> dict[str, Any]:
    connected = None if state is SessionState.UNKNOWN else state is SessionState.CONNECTED
    return {
        "consumerName": name,
        "connected": connected,
        "session": state.name,
        "registeredAtMs": registered_at_ms,
    }


def serialize_topic_stats(
    stats: TopicStats, sessions: Callable[[SubscriptionRecord], SessionLookup]
) -> dict[str, Any]:
    """Serialize topic statistics under the field names of Pulsar 5.0."""
    topic = stats.topic
    segments = {
        str(key): {
            "name": str(SegmentName(topic.name, segment.hash_range, key)),
            "state": segment.state.value,
            "parentIds": list(segment.parent_ids),
            "childIds": list(segment.child_ids),
            "entryBuckets": len(segment.entry_bucket_splits) + 1,
            "nodeUrl": stats.node_urls.get(key),
            "storageSize": stats.sizes.get(key, 0),
            "load": _serialize_load(stats.loads.loads.get(key)),
        }
        for key, segment in sorted(topic.layout.segments.items())
    }
    return {
        "layout": {"epoch": topic.epoch, "segments": segments},
        "controllerBroker": stats.leader_url,
        "autoScale": stats.policy.to_json(),
        "loadKnown": stats.loads.known,
        "msgRateIn": _total_rate(stats, "msgRateIn"),
        "byteRateIn": _total_rate(stats, "bytesRateIn"),
        "msgRateOut": _total_rate(stats, "msgRateOut"),
        "byteRateOut": _total_rate(stats, "bytesRateOut"),
        "averageMsgSize": _average_size(stats),
        "storageSize": stats.storage_bytes,
        "backlogSize": _backlog_bytes(stats),
        "producers": [
            {"producerName": name, "lastSequence": last} for name, last in stats.last_sequences.items()
        ],
        "connectedProducers": [
            {"producerName": each.name, "connectedAtMs": each.connected_at_ms}
            for each in stats.connected_producers
        ],
        "subscriptions": {
            each.subscription.name: serialize_subscription_stats(each, sessions(each.subscription))
            for each in stats.subscriptions
        },
    }


def _serialize_load(load: LoadRecord | None) -> dict[str, float] | None:
    if load is None:
        return None
    return {
        "msgRateIn": load.rates.msg_rate_in,
        "byteRateIn": load.rates.bytes_rate_in,
        "msgRateOut": load.rates.msg_rate_out,
        "byteRateOut": load.rates.bytes_rate_out,
        "ageSeconds": round(max(0.0, time.time() - load.modified_at_ms / 1000), 3),
    }


def _average_size(stats: TopicStats) -> float:
    messages = _total_rate(stats, "msgRateIn")
    return round(_total_rate(stats, "bytesRateIn") / messages, 3) if messages else 0.0


def _backlog_bytes(stats: TopicStats) -> int:
    """Sum the largest subscription backlog of each segment."""
    largest: dict[int, int] = {}
    for subscription in stats.subscriptions:
        for key, usage in subscription.usage.items():
            largest[key] = max(largest.get(key, 0), usage.backlog_bytes)
    return sum(largest.values())


def _total_rate(stats: TopicStats, metric: str) -> float:
    return round(sum(load.rates.by_metric()[metric] for load in stats.loads.loads.values()), 3)


def serialize_assignments(record: Assignments, sessions: SessionLookup) -> dict[str, Any]:
    members = record.membership
    return {
        "epoch": members.epoch,
        "generation": members.generation,
        "leader": {"term": members.term, "url": members.leader_url},
        "consumers": [
            _serialize_consumer(each.name, sessions(each.name), each.registered_at_ms)
            | _serialize_units(
                members.owned_by(each.name),
                standby=members.is_standby(each.name),
                key_shared=record.subscription.key_shared,
            )
            for each in members.consumers
        ],
        "waitsFor": {str(key): list(ancestors) for key, ancestors in members.waits.items()},
    }


def _serialize_units(units: Sequence[Unit], *, standby: bool, key_shared: bool) -> dict[str, Any]:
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
    by_segment: dict[str, list[str]] = {}
    for unit in units:
        by_segment.setdefault(str(unit.key.segment_id), []).append(unit.bucket_range.hex)
    return by_segment


def serialize_seek_preview(result: SeekResult) -> dict[str, Any]:
    return {
        "epoch": result.epoch,
        "backlogBefore": result.backlog_before,
        "backlogAfter": result.backlog_after,
        "segments": [
            {
                "segmentId": each.segment_id,
                "state": each.state,
                "fromPosition": each.from_position,
                "toPosition": each.to_position,
                "backlogBefore": each.backlog_before,
                "backlogAfter": each.backlog_after,
            }
            for each in result.segments
        ],
    }


def serialize_peek_result(result: PeekResult) -> dict[str, Any]:
    return {"messages": [_serialize_message(each) for each in result.messages], "complete": result.complete}


def _serialize_message(message: PeekedMessage) -> dict[str, Any]:
    record = message.record
    return {
        "segmentId": message.segment_id,
        "offset": message.offset,
        "key": record.key,
        "value": None if message.value is None else b64encode(message.value).decode(),
        "sizeBytes": message.size_bytes,
        "truncated": message.truncated,
        "properties": dict(record.properties),
        "eventTimeMs": record.event_time_ms,
        "publishedAtMs": message.published_at_ms,
        "deliverAtMs": message.deliver_at_ms,
    }
