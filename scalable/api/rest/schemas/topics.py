"""Request and response types for topics, their layouts and key lookups."""

from typing import Annotated, Any, Literal

from msgspec import UNSET, Meta, UnsetType

from scalable.api.core.parsing import Body, Query
from scalable.api.rest.schemas.common import (
    MAX_BIGINT,
    MAX_NAMES_PAGE,
    EpochQuery,
    HashRangeBody,
    Identifier,
    Page,
    PageQuery,
    PageSize,
    TimeMs,
)
from scalable.domain.keyspace import HashRange, bucket_hash, segment_hash
from scalable.domain.load import Reassignment
from scalable.metadata.segments import PrunedSegmentRecord
from scalable.services.operations.preview import Child, Preview
from scalable.services.stats.segments import AnySegment, KeyLocation, Lineage, ReadProgress

MAX_KEY_CHARACTERS = 4_096
MAX_HASH = 0xFFFF_FFFF
LineageSize = Annotated[int, Meta(ge=0, le=10_000)]
TopicState = Literal["STEADY", "RESHAPING"]
PropertyKey = Annotated[str, Meta(min_length=1, max_length=255, pattern=r"^[^\x00]*$")]
PropertyValue = Annotated[str, Meta(max_length=4096, pattern=r"^[^\x00]*$")]
Properties = Annotated[dict[PropertyKey, PropertyValue], Meta(max_length=100)]


class ListTopicsQuery(PageQuery):
    """`property=key=value` can be repeated. A topic must match every filter."""

    property: list[str] = []
    limit: Annotated[int, Meta(ge=1, le=MAX_NAMES_PAGE)] = 1_000


class ListSummariesQuery(PageQuery):
    """`search` matches part of the name, ignoring case.

    `sort=rate` uses the last load report. `published` and `delivered` use the rates in `stats`.
    """

    search: Annotated[str, Meta(max_length=255, pattern=r"^[^\x00]*$")] = ""
    property: list[str] = []
    state: TopicState | None = None
    sort: Literal[
        "name", "created", "segments", "rate", "published", "delivered", "backlog", "lag", "storage"
    ] = "name"
    descending: bool = False
    limit: PageSize = 50


class CreateTopicQuery(Query):
    """With `recreate=false`, the request fails if a topic with this name was deleted."""

    recreate: bool = True
    num_initial_segments: Annotated[int, Meta(ge=-MAX_BIGINT, le=MAX_BIGINT)] = 1


class DeleteTopicQuery(EpochQuery):
    """`force` deletes the topic even if it has clients or unfinished operations."""

    force: bool = False


class SegmentBody(Body):
    """A segment. While it is ACTIVE, `sealedAtEpoch` is 0 and `sealedAtMs` is -1."""

    segment_id: Identifier
    hash_range: HashRangeBody
    state: Literal["ACTIVE", "SEALED"]
    parent_ids: list[Identifier]
    child_ids: list[Identifier]
    created_at_epoch: int
    sealed_at_epoch: int
    created_at_ms: int
    sealed_at_ms: int
    entry_bucket_splits: list[Annotated[int, Meta(ge=1, le=65_535)]]


class TopicBody(Body):
    """A topic's metadata, with its segments keyed by id."""

    name: str
    incarnation: int
    epoch: int
    revision: int
    next_segment_id: Identifier
    segments: dict[str, SegmentBody]
    properties: dict[str, str]
    auto_scale_policy: dict[str, Any] | None
    created_at_ms: int


class ListedStatsBody(Body):
    """A topic's last measurement, with the total backlog and the largest lag of its subscriptions."""

    measured_at_ms: int
    msg_rate_in: float
    msg_rate_out: float
    msg_backlog: int
    lag_ms: int
    lagging: bool
    storage_size: int


class TopicSummary(Body):
    """A topic's state and key statistics."""

    name: str
    namespace: str
    epoch: int
    active_segments: int
    sealed_segments: int
    created_at_ms: int
    state: TopicState
    msg_rate_in: float
    properties: dict[str, str]
    last_decision: dict[str, Any] | None
    stats: ListedStatsBody | None


class TopicSummaryPage(Page):
    """A page of topic summaries. If `totalExact` is false, at least 10,000 topics match."""

    topics: list[TopicSummary]
    total: int
    total_exact: bool


class LocateQuery(Query):
    """Takes a `key` or its `hash` (Murmur3_32 of the UTF-8 bytes). `atTime` is in milliseconds."""

    key: Annotated[str, Meta(max_length=MAX_KEY_CHARACTERS)] | UnsetType = UNSET
    hash: Annotated[int, Meta(ge=0, le=MAX_HASH)] | UnsetType = UNSET
    at_time: TimeMs | UnsetType = UNSET


class LineageQuery(Query):
    """Selects the pruned segments to include, most recently pruned first."""

    pruned: LineageSize = 1_000
    pruned_offset: Identifier = 0


class SegmentNodeBody(Body):
    """A current or pruned segment.

    `sealedAtMs` is -1 while the segment is ACTIVE. `prunedAtMs` and `endOffset` are set once it is PRUNED.
    """

    segment_id: Identifier
    hash_range: HashRangeBody
    state: Literal["ACTIVE", "SEALED", "PRUNED"]
    created_at_epoch: int
    sealed_at_epoch: int
    created_at_ms: int
    sealed_at_ms: int
    pruned_at_ms: int | None
    end_offset: int | None


class EdgeBody(Body):
    """An edge from a sealed segment to one of its children."""

    parent_id: Identifier
    child_id: Identifier


class LineageBody(Body):
    """The segment DAG. `prunedTotal` counts all recorded pruned segments, including those not returned."""

    epoch: int
    nodes: list[SegmentNodeBody]
    edges: list[EdgeBody]
    pruned_total: int


class PrunedSegmentPage(Page):
    """A page of pruned segments, most recently pruned first."""

    segments: list[SegmentNodeBody]
    total: int


class KeyProgressBody(Body):
    """A subscription's progress in a segment. `position` and `owner` refer to the key's entry bucket."""

    segment_id: Identifier
    position: int
    end_offset: int
    msg_backlog: int
    owner: str | None


class KeyLocationBody(Body):
    """The segment that holds a key, now or at `atTimeMs`. It is null if the topic did not exist yet.

    `lineage` lists every segment that has held the key, oldest first. `subscriptions` omits pruned
    segments.
    """

    epoch: int
    hash: int
    segment_hash: int
    entry_bucket_hash: int
    at_time_ms: int | None
    segment: SegmentNodeBody | None
    entry_bucket: int | None
    lineage: list[SegmentNodeBody]
    subscriptions: dict[str, list[KeyProgressBody]]


class RatesBody(Body):
    """Rates in messages and bytes per second."""

    msg_rate_in: float
    bytes_rate_in: float
    msg_rate_out: float
    bytes_rate_out: float


class PlannedSegmentBody(Body):
    """A segment that the change would create. Its id will differ if another change comes first."""

    segment_id: Identifier
    hash_range: HashRangeBody
    entry_bucket_splits: list[int]
    estimated_rates: RatesBody | None


class ReassignmentBody(Body):
    """A segment or entry bucket that would move to another consumer."""

    segment_id: Identifier
    bucket: int
    from_consumer: str | None
    to_consumer: str


class LayoutChangePreviewBody(Body):
    """The effect that a split, merge or rebucket would have.

    `ratesBy` says whether the children's rates are estimated from load history or from range width.
    `moves` lists the reassignments that follow once the parents are drained, for up to 100 subscriptions.
    """

    epoch: int
    kind: Literal["SPLIT", "MERGE", "REBUCKET"]
    parent_ids: list[Identifier]
    children: list[PlannedSegmentBody]
    rates_by: Literal["history", "width", "unknown"]
    moves: dict[str, list[ReassignmentBody]]
    subscriptions_total: int


def serialize_key_location(location: KeyLocation, at_time_ms: int | None) -> dict[str, Any]:
    return {
        "epoch": location.epoch,
        "hash": location.hash32,
        "segmentHash": segment_hash(location.hash32),
        "entryBucketHash": bucket_hash(location.hash32),
        "atTimeMs": at_time_ms,
        "segment": None if location.segment is None else serialize_segment_node(location.segment),
        "entryBucket": location.bucket,
        "lineage": [serialize_segment_node(segment) for segment in location.lineage],
        "subscriptions": {
            subscription.name: [_serialize_progress(each) for each in readings]
            for subscription, readings in location.readings
        },
    }


def serialize_lineage(lineage: Lineage) -> dict[str, Any]:
    return {
        "epoch": lineage.epoch,
        "nodes": [serialize_segment_node(segment) for segment in lineage.segments],
        "edges": [{"parentId": parent, "childId": child} for parent, child in lineage.edges],
        "prunedTotal": lineage.pruned_total,
    }


def serialize_segment_node(segment: AnySegment) -> dict[str, Any]:
    body: dict[str, Any] = {
        "segmentId": segment.segment_id,
        "hashRange": _range(segment.hash_range),
        "createdAtEpoch": segment.created_epoch,
        "sealedAtEpoch": segment.sealed_epoch,
        "createdAtMs": segment.created_at_ms,
        "sealedAtMs": segment.sealed_at_ms,
    }
    if isinstance(segment, PrunedSegmentRecord):
        return body | {
            "state": "PRUNED",
            "prunedAtMs": segment.pruned_at_ms,
            "endOffset": segment.end_offset,
        }
    return body | {"state": segment.state.value, "prunedAtMs": None, "endOffset": None}


def serialize_preview(preview: Preview) -> dict[str, Any]:
    return {
        "epoch": preview.epoch,
        "kind": preview.plan.kind.value,
        "parentIds": list(preview.plan.parent_ids),
        "children": [_serialize_child(child) for child in preview.children],
        "ratesBy": preview.basis,
        "moves": {
            subscription.name: [_serialize_reassignment(each) for each in moved]
            for subscription, moved in preview.moves
        },
        "subscriptionsTotal": preview.subscriptions_total,
    }


def _range(hash_range: HashRange) -> dict[str, int]:
    return {"start": hash_range.start, "end": hash_range.end}


def _serialize_progress(progress: ReadProgress) -> dict[str, Any]:
    return {
        "segmentId": progress.segment_id,
        "position": progress.position,
        "endOffset": progress.end_offset,
        "msgBacklog": progress.messages,
        "owner": progress.owner,
    }


def _serialize_child(child: Child) -> dict[str, Any]:
    rates = child.rates
    return {
        "segmentId": child.planned.segment_id,
        "hashRange": _range(child.planned.hash_range),
        "entryBucketSplits": list(child.planned.entry_bucket_splits),
        "estimatedRates": None
        if rates is None
        else {name: round(rate, 3) for name, rate in rates.by_metric().items()},
    }


def _serialize_reassignment(move: Reassignment) -> dict[str, Any]:
    return {
        "segmentId": move.key.segment_id,
        "bucket": move.key.bucket,
        "fromConsumer": move.before,
        "toConsumer": move.after,
    }
