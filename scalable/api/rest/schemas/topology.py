"""Request and response types for the load map, split points and segment backlogs."""

from collections import defaultdict
from typing import Annotated, Any, Literal

from msgspec import Meta

from scalable.api.core.parsing import Body, Query
from scalable.api.rest.schemas.common import HashRangeBody, Identifier
from scalable.domain.keyspace import MAX_PARTS
from scalable.services.stats.segments import LoadMap
from scalable.services.stats.subscriptions import SubscriptionStats, TopicStats

MAX_WINDOW_SECONDS = 7 * 24 * 3_600
MAX_CONSUMER_NAMES = 3


class LoadMapQuery(Query):
    """`withinSegments` divides wide segments into several rows, by their incoming messages."""

    window_seconds: Annotated[int, Meta(ge=1, le=MAX_WINDOW_SECONDS)] = 3_600
    within_segments: bool = False


class LoadMapRowBody(Body):
    """The highest ratio of a rate to its split threshold in each step, or null without recorded traffic."""

    hash_range: HashRangeBody
    from_ms: int
    to_ms: int
    ratios: list[float | None]


class LoadMapBody(Body):
    """Load in steps of `stepMs` from `fromMs`. Narrow segments share a row, which shows the hottest."""

    from_ms: int
    to_ms: int
    step_ms: int
    watermark_ms: int | None
    rows: list[LoadMapRowBody]


class SplitPointsQuery(Query):
    parts: Annotated[int, Meta(ge=2, le=MAX_PARTS)] = 2


class SplitPointsBody(Body):
    """Boundaries that divide a segment's recent incoming messages equally, or its width if it had none."""

    boundaries: list[int]
    basis: Literal["history", "width"]


class BacklogsQuery(Query):
    """`segmentId` selects the segment that `subscriptions` describes."""

    segment_id: Identifier | None = None


class SegmentBacklogSummaryBody(Body):
    """A segment's largest backlog and first three consumers. It is `blocked` if any subscription waits."""

    segment_id: Identifier
    msg_backlog: int
    storage_size: int
    node_url: str | None
    blocked: bool
    consumers: list[str]
    consumer_count: int


class SubscriptionBacklogBody(Body):
    """A subscription's backlog in one segment, and in the oldest 20 ancestors that must drain first."""

    name: str
    msg_backlog: int
    consumers: list[str]
    waits_for: list[Identifier]
    ancestor_backlog: int


class BacklogsBody(Body):
    """One summary per segment, and the subscriptions of the selected segment."""

    segments: list[SegmentBacklogSummaryBody]
    subscriptions: list[SubscriptionBacklogBody]


def serialize_load_map(load_map: LoadMap) -> dict[str, Any]:
    return {
        "fromMs": load_map.from_ms,
        "toMs": load_map.to_ms,
        "stepMs": load_map.step_ms,
        "watermarkMs": load_map.watermark_ms,
        "rows": [
            {
                "hashRange": {"start": row.hash_range.start, "end": row.hash_range.end},
                "fromMs": row.from_ms,
                "toMs": row.to_ms,
                "ratios": [None if ratio is None else round(ratio, 2) for ratio in row.ratios],
            }
            for row in load_map.rows
        ],
    }


def serialize_backlogs(stats: TopicStats, selected_id: int | None) -> dict[str, Any]:
    owners = defaultdict(list)
    for subscription in stats.subscriptions:
        for consumer in subscription.consumers:
            for key in consumer.segment_ids:
                owners[key].append(consumer.name)
    queue_consumers = [consumer.name for each in stats.subscriptions for consumer in each.queue_consumers]
    pending = [each.backlog.pending for each in stats.subscriptions]
    return {
        "segments": [
            {
                "segmentId": key,
                "msgBacklog": max((counts.get(key, 0) for counts in pending), default=0),
                "storageSize": stats.sizes.get(key, 0),
                "nodeUrl": stats.node_urls.get(key),
                "blocked": any(key in each.backlog.waits for each in stats.subscriptions),
                "consumers": (owners[key] + queue_consumers)[:MAX_CONSUMER_NAMES],
                "consumerCount": len(owners[key]) + len(queue_consumers),
            }
            for key in sorted(stats.topic.layout.segments)
        ],
        "subscriptions": [
            _serialize_subscription(each, selected_id)
            for each in stats.subscriptions
            if selected_id is not None and selected_id in each.backlog.segments
        ],
    }


def _serialize_subscription(stats: SubscriptionStats, segment_id: int) -> dict[str, Any]:
    waits = stats.backlog.waits.get(segment_id, ())
    owners = [each.name for each in stats.consumers if segment_id in each.segment_ids]
    return {
        "name": stats.subscription.name,
        "msgBacklog": stats.backlog.segments[segment_id].messages,
        "consumers": owners + [each.name for each in stats.queue_consumers],
        "waitsFor": [wait.segment_id for wait in waits],
        "ancestorBacklog": sum(wait.unacknowledged for wait in waits),
    }
