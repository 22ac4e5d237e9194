"""Response types for segment statistics (Pulsar's SegmentTopicStats)."""

from typing import Any, Literal

from scalable.api.core.parsing import Body
from scalable.api.rest.schemas.common import HashRangeBody, Identifier
from scalable.api.rest.schemas.subscriptions import SubscriptionKind
from scalable.domain.load import LoadRecord
from scalable.domain.names import SegmentName
from scalable.services.stats.segments import SegmentDetails, SegmentSubscription


class SegmentConsumerBody(Body):
    """The owner of a segment or of one of its entry buckets, or a connected queue consumer."""

    consumer_name: str


class SegmentSubscriptionStatsBody(Body):
    """A subscription's state in one segment. `consumers` are those that read the segment."""

    type: SubscriptionKind
    msg_backlog: int
    backlog_exact: bool
    backlog_size: int
    position: int
    end_offset: int
    consumers: list[SegmentConsumerBody]


class SegmentStatsBody(Body):
    """A segment's hash range, offsets, size in bytes, load and subscriptions.

    The rates come from the last load report. `loadKnown` is false if that report is stale.
    `nodeUrl` is the node that serves the segment's stream reads.
    """

    name: str
    segment_id: Identifier
    hash_range: HashRangeBody
    state: Literal["ACTIVE", "SEALED"]
    terminated: bool
    start_offset: int
    stable_offset: int
    end_offset: int
    topic_creation_time_ms: int
    storage_size: int
    backlog_size: int
    msg_rate_in: float
    byte_rate_in: float
    msg_rate_out: float
    byte_rate_out: float
    average_msg_size: float
    load_known: bool
    load_modified_at_ms: int
    node_url: str | None
    subscriptions: dict[str, SegmentSubscriptionStatsBody]


def serialize_segment_stats(stats: SegmentDetails) -> dict[str, Any]:
    segment, store = stats.segment, stats.store
    subscriptions = {entry.subscription.name: _serialize_subscription(entry) for entry in stats.subscriptions}
    return {
        "name": str(SegmentName(stats.topic, segment.hash_range, segment.segment_id)),
        "segmentId": segment.segment_id,
        "hashRange": {"start": segment.hash_range.start, "end": segment.hash_range.end},
        "state": segment.state.value,
        "nodeUrl": stats.node_url,
        "terminated": store.terminated,
        "startOffset": store.start_offset,
        "stableOffset": store.stable_offset,
        "endOffset": store.end_offset,
        "topicCreationTimeMs": store.created_at_ms,
        "storageSize": store.bytes_stored,
        "backlogSize": max((entry["backlogSize"] for entry in subscriptions.values()), default=0),
        **serialize_load(stats.load),
        "loadKnown": stats.load_known,
        "loadModifiedAtMs": stats.load.modified_at_ms,
        "subscriptions": subscriptions,
    }


def serialize_load(load: LoadRecord) -> dict[str, float]:
    """Serialize rates under Pulsar's field names."""
    rates = load.rates
    average = rates.bytes_rate_in / rates.msg_rate_in if rates.msg_rate_in else 0.0
    return {
        "msgRateIn": round(rates.msg_rate_in, 3),
        "byteRateIn": round(rates.bytes_rate_in, 3),
        "msgRateOut": round(rates.msg_rate_out, 3),
        "byteRateOut": round(rates.bytes_rate_out, 3),
        "averageMsgSize": round(average, 3),
    }


def _serialize_subscription(entry: SegmentSubscription) -> dict[str, Any]:
    return {
        "type": entry.subscription.type.value,
        "msgBacklog": entry.backlog.messages,
        "backlogExact": entry.backlog.exact,
        "backlogSize": entry.backlog_bytes,
        "position": entry.backlog.position,
        "endOffset": entry.backlog.end_offset,
        "consumers": [{"consumerName": name} for name in entry.consumers],
    }
