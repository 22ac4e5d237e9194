"""Create, list and delete topics, and inspect their properties and layouts."""

from collections.abc import Iterable, Mapping
from dataclasses import asdict, astuple
from functools import partial
from typing import Annotated, Literal, cast

from msgspec import UNSET, Meta, UnsetType
from rest_framework.request import Request

from scalable.api.core.parsing import Query
from scalable.api.rest.common import (
    BACKEND_CHANGE_ERRORS,
    MAX_BIGINT,
    MAX_NAMES_PAGE,
    TOPIC,
    TOPICS,
    TOTAL_HEADER,
    EpochQuery,
    Identifier,
    NamespaceText,
    PageQuery,
    PageSize,
    TimeMs,
)
from scalable.api.rest.diagnosis.problems import serialize_status
from scalable.api.rest.router import Reply, Router
from scalable.api.rest.waiting import retry_while_claimed, retry_while_in_use
from scalable.domain.access import Permission, Scope, Subject
from scalable.domain.capabilities import Capability
from scalable.domain.configuration.pulsar_policies import is_pulsar_policy
from scalable.domain.configuration.settings import RETENTION
from scalable.domain.contacts import Contact
from scalable.domain.diagnosis.problems import StatusFilter
from scalable.domain.errors import (
    ActivityUnknown,
    ChangeConflict,
    ClassicNameTaken,
    EpochMismatch,
    InvalidFilter,
    InvalidInitialSegments,
    InvalidParameter,
    LimitExceeded,
    NamespaceDeleting,
    NamespaceNotFound,
    ReplicationPending,
    SegmentClaimed,
    SegmentsProtected,
    TopicDeleted,
    TopicExists,
    TopicInUse,
    TopicMigrating,
    TopicNameReserved,
    TopicNotFound,
    TopicProtected,
)
from scalable.domain.keyspace import HashRange, bucket_hash, key_hash, segment_hash
from scalable.domain.names import NamespaceName, TopicName
from scalable.domain.properties import KEPT_PROPERTIES, Properties, merge_properties
from scalable.domain.reports.capacity import Activity
from scalable.domain.retention import resolve
from scalable.metadata.contacts import read_contacts
from scalable.metadata.segments import PrunedSegmentRecord
from scalable.metadata.topics import ListedStats
from scalable.services import capabilities
from scalable.services.access import grants
from scalable.services.backends.factory import backend_for
from scalable.services.diagnosis.reports import Status, read_topic_statuses
from scalable.services.policies import get_default
from scalable.services.stats import segments as segment_stats
from scalable.services.stats.segments import AnySegment, KeyLocation, KeyReading, Lineage
from scalable.services.topics import lifecycle as topics
from scalable.wire import rest

api = Router("Topics")

MAX_KEY_CHARACTERS = 4_096
MAX_HASH = 0xFFFF_FFFF

LineageSize = Annotated[int, Meta(ge=0, le=10_000)]


class ListTopicsQuery(PageQuery):
    """`property=key=value` can be repeated. A topic must match every filter."""

    property: list[str] = []
    limit: Annotated[int, Meta(ge=1, le=MAX_NAMES_PAGE)] = 1_000


@api.get(
    f"{TOPICS}/<str:tenant>/<str:namespace>",
    Permission.LOOKUP,
    errors=[NamespaceNotFound, InvalidFilter],
    attached=True,
    headers={TOTAL_HEADER: "The number of matching topics on all pages."},
)
def list_topics(namespace: NamespaceName, query: ListTopicsQuery) -> Reply[list[str]]:
    """List topics."""
    names, total = topics.list_topics(
        **asdict(namespace), filters=parse_filters(query.property), limit=query.limit, offset=query.offset
    )
    return Reply([str(name) for name in names], {TOTAL_HEADER: str(total)})


def parse_filters(entries: Iterable[str]) -> dict[str, str]:
    """Parse `key=value` filters and skip empty ones. Raises InvalidFilter."""
    filters: dict[str, str] = {}
    for entry in filter(None, entries):
        key, separator, value = entry.partition("=")
        if not (separator and key and value):
            raise InvalidFilter(filter=entry[:100], problem="it must have the form 'key=value'")
        if "\x00" in entry:
            raise InvalidFilter(filter=entry[:100], problem="it must not contain NUL")
        filters[key] = value
    return filters


class ListSummariesQuery(PageQuery):
    """`search` matches part of the name, ignoring case. With a slash, it matches `tenant/namespace/topic`.

    `sort=rate` uses the last load report. `published` and `delivered` use the rates in `stats`.
    `sort=match` puts the topics whose name equals the search first.
    `activity` keeps the topics that are known to be `unused` for a week, or written but `unread`.
    """

    search: Annotated[str, Meta(max_length=255, pattern=r"^[^\x00]*$")] = ""
    property: list[str] = []
    state: rest.TopicState | None = None
    activity: Activity | None = None
    sort: Literal[
        "name", "created", "segments", "rate", "published", "delivered", "backlog", "lag", "storage", "match"
    ] = "name"
    descending: bool = False
    limit: PageSize = 50


@api.get(
    "admin/v2/scalable-topics/<str:tenant>/<str:namespace>",
    Permission.LOOKUP,
    errors=[NamespaceNotFound, InvalidFilter, ActivityUnknown],
    attached=True,
)
def list_topic_summaries(namespace: NamespaceName, query: ListSummariesQuery) -> rest.TopicSummaryPage:
    """List topic summaries, with filtering and sorting."""
    page = topics.list_summaries(
        **asdict(namespace), wanted=parse_criteria(query), limit=query.fetch_limit, offset=query.offset
    )
    return serialize_summaries(query, page)


def parse_criteria(query: ListSummariesQuery) -> topics.TopicFilter:
    return topics.TopicFilter(
        search=query.search,
        properties=parse_filters(query.property),
        changing_layout=None if query.state is None else query.state == "RESHAPING",
        activity=query.activity,
        sort=query.sort,
        descending=query.descending,
    )


def serialize_summaries(query: PageQuery, page: topics.Page) -> rest.TopicSummaryPage:
    statuses = read_topic_statuses([_topic_path(summary) for summary in page.topics])

    def serialize(summary: topics.TopicSummaryRecord) -> rest.TopicSummary:
        return serialize_summary(summary, statuses[_topic_path(summary)])

    return {
        "topics": query.page(page.topics, serialize),
        "nextOffset": query.next_offset(page.topics),
        "total": page.total,
        "totalExact": page.exact,
    }


def _topic_path(summary: topics.TopicSummaryRecord) -> str:
    return f"{summary.namespace}/{summary.name}"


def serialize_summary(summary: topics.TopicSummaryRecord, status: Status) -> rest.TopicSummary:
    return {
        "name": summary.name,
        **serialize_status(status),
        "namespace": summary.namespace,
        "epoch": summary.epoch,
        "activeSegments": summary.active_segments,
        "sealedSegments": summary.sealed_segments,
        "createdAtMs": summary.created_at_ms,
        "state": "RESHAPING" if summary.changing_layout else "STEADY",
        "writesPaused": summary.writes_paused,
        "retentionSeconds": _resolve_retention(summary),
        "msgRateIn": round(summary.msg_rate_in, 3),
        "properties": dict(summary.properties),
        "lastDecision": summary.last_decision.to_json() if summary.last_decision else None,
        "stats": _serialize_stats(summary.stats, is_lagging=summary.is_lagging) if summary.stats else None,
    }


def _resolve_retention(summary: topics.TopicSummaryRecord) -> int | None:
    if is_pulsar_policy(NamespaceName.parse(summary.namespace), RETENTION):
        return None
    overrides = (summary.own_retention_seconds, summary.namespace_retention_seconds)
    return cast("int", resolve(*overrides, get_default(RETENTION)).value)


def _serialize_stats(stats: ListedStats, *, is_lagging: bool) -> rest.ListedStats:
    return {
        "measuredAtMs": stats.measured_at_ms,
        "msgRateIn": stats.rates.msg_rate_in if stats.rates else 0,
        "msgRateOut": stats.rates.msg_rate_out if stats.rates else 0,
        "ratesKnown": stats.rates is not None,
        "msgBacklog": stats.backlog,
        "backlogInEntries": stats.counts_entries,
        "backlogKnown": stats.is_backlog_known,
        "stale": stats.is_stale,
        "lagMs": stats.lag_ms or 0,
        "lagKnown": stats.lag_ms is not None,
        "lagExact": not (stats.counts_entries and stats.backlog),
        "lagging": is_lagging,
        "storageSize": stats.storage_bytes,
    }


CREATION_ERRORS = (
    NamespaceNotFound,
    NamespaceDeleting,
    TopicExists,
    TopicMigrating,
    TopicNameReserved,
    TopicDeleted,
    InvalidInitialSegments,
    LimitExceeded,
)


class CreateTopicQuery(Query):
    """With `recreate=false`, the request fails if a topic with this name was deleted."""

    recreate: bool = True
    num_initial_segments: Annotated[int, Meta(ge=-MAX_BIGINT, le=MAX_BIGINT)] = 1


@api.put(
    TOPIC,
    Permission.ADMIN,
    errors=[*CREATION_ERRORS, ClassicNameTaken, *BACKEND_CHANGE_ERRORS],
    audit="topic.create",
    needs=Capability.CREATE_TOPIC,
)
def create_topic(
    topic: TopicName, query: CreateTopicQuery, body: Properties | None, subject: Subject
) -> None:
    """Create a topic, with optional properties in the body."""
    backend_for(topic).create(
        initial_segments=query.num_initial_segments,
        recreate=query.recreate,
        properties=body or {},
        subject=subject,
    )


@api.get(TOPIC, Permission.LOOKUP, errors=[TopicNotFound], attached=True)
def get_topic(topic: TopicName) -> rest.Topic:
    """Get a topic's metadata and capabilities."""
    body = serialize_topic(topics.get_topic(name=topic))

    refusals = serialize_refusals(Scope(*astuple(topic)))
    body["capabilities"] = [capability.value for capability in Capability if capability not in refusals]
    body["refusals"] = refusals
    return body


def serialize_refusals(scope: Scope) -> dict[str, rest.Refusal]:
    return {
        capability.value: {"code": error.code, "reason": error.reason, "hint": error.hint}
        for capability, error in capabilities.list_refusals(scope).items()
    }


def serialize_topic(topic: topics.TopicRecord) -> rest.Topic:
    """Serialize a topic as PIP-468's ScalableTopicMetadata."""
    segments = {
        str(segment_id): segment.to_json() for segment_id, segment in sorted(topic.layout.segments.items())
    }
    return {
        "name": str(topic.name),
        "incarnation": topic.incarnation,
        "epoch": topic.epoch,
        "revision": topic.revision,
        "nextSegmentId": topic.layout.next_segment_id,
        "segments": cast("dict[str, rest.Segment]", segments),
        "properties": dict(topic.properties),
        "autoScalePolicy": topic.auto_scale_policy,
        "createdAtMs": topic.created_at_ms,
    }


class DeleteTopicQuery(EpochQuery):
    """`force` deletes the topic even if it has clients or unfinished operations.

    With `incarnation`, the request fails if the topic has been recreated. Every new topic has the epoch 0.
    """

    force: bool = False
    incarnation: Identifier | None = None


@api.delete(
    TOPIC,
    Permission.ADMIN,
    errors=[
        TopicNotFound,
        TopicDeleted,
        TopicInUse,
        TopicProtected,
        ReplicationPending,
        SegmentsProtected,
        SegmentClaimed,
        EpochMismatch,
        *BACKEND_CHANGE_ERRORS,
    ],
    audit="topic.delete",
    needs=Capability.DELETE_TOPIC,
)
def delete_topic(topic: TopicName, query: DeleteTopicQuery, subject: Subject, request: Request) -> None:
    """Delete a topic and its messages after its operations finish."""
    incarnation = topics.get_incarnation(name=topic)
    if query.incarnation not in {None, incarnation}:
        raise ChangeConflict(change=topic.path, problem="the topic has been deleted and recreated")

    delete = partial(
        backend_for(topic).delete,
        incarnation=incarnation,  # The topic may be recreated while we wait.
        force=query.force,
        expected_epoch=query.epoch,
        actor=subject.role,
    )
    delete_when_unused = partial(retry_while_in_use, request, delete)
    retry_while_claimed(request, topic, delete_when_unused)


class PropertiesQuery(Query):
    """With `inherited`, a dead-letter topic has its source's `owner` and `runbook`, unless it sets them."""

    inherited: bool = False


@api.get(f"{TOPIC}/properties", Permission.LOOKUP, errors=[TopicNotFound], attached=True)
def get_properties(topic: TopicName, query: PropertiesQuery) -> Properties:
    """Get a topic's properties."""
    record = topics.get_topic(name=topic)
    if not query.inherited:
        return dict(record.properties)

    contact = read_contacts([record.incarnation]).get(record.incarnation, Contact())
    return {**record.properties, **{name: text for name, text in contact._asdict().items() if text}}


@api.put(
    f"{TOPIC}/properties",
    Permission.ADMIN,
    errors=[TopicNotFound, EpochMismatch, LimitExceeded],
    audit="topic.properties",
    needs=Capability.EDIT_PROPERTIES,
)
def set_properties(topic: TopicName, query: EpochQuery, body: Properties) -> None:
    """Replace a topic's properties. `pulsar.partitions` and `dead-letter-topic` stay unless they are set."""

    def change(stored: Mapping[str, str]) -> Properties:
        kept_properties = {key: stored[key] for key in KEPT_PROPERTIES if key in stored}
        return merge_properties(kept_properties, body)

    topics.change_properties(name=topic, change=change, expected_epoch=query.epoch)


class LocateQuery(Query):
    """Takes a `key` or its `hash` (Murmur3_32 of the UTF-8 bytes). `atTime` is in milliseconds."""

    key: Annotated[str, Meta(max_length=MAX_KEY_CHARACTERS)] | UnsetType = UNSET
    hash: Annotated[int, Meta(ge=0, le=MAX_HASH)] | UnsetType = UNSET
    at_time: TimeMs | UnsetType = UNSET


@api.get(f"{TOPIC}/locate", Permission.LOOKUP, errors=[TopicNotFound], attached=True, tag="Split and merge")
def locate(topic: TopicName, query: LocateQuery) -> rest.KeyLocation:
    """Find the segment that holds a key, and each subscription's progress in it."""
    at_time_ms = None if query.at_time is UNSET else query.at_time
    location = segment_stats.locate(name=topic, hash32=_parse_hash(query), at_time_ms=at_time_ms)
    return serialize_key_location(location, at_time_ms)


def _parse_hash(query: LocateQuery) -> int:
    if (query.key is UNSET) == (query.hash is UNSET):
        value = None if query.key is UNSET else query.key
        raise InvalidParameter(parameter="key", value=value, problem="pass exactly one of key and hash")

    if query.hash is not UNSET:
        return query.hash
    return key_hash(str(query.key))


def serialize_key_location(location: KeyLocation, at_time_ms: int | None) -> rest.KeyLocation:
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
            subscription.name: [_serialize_progress(reading) for reading in readings]
            for subscription, readings in location.readings
        },
    }


def serialize_segment_node(segment: AnySegment) -> rest.SegmentNode:
    pruned = segment if isinstance(segment, PrunedSegmentRecord) else None
    return {
        "segmentId": segment.segment_id,
        "hashRange": serialize_range(segment.hash_range),
        "createdAtEpoch": segment.created_epoch,
        "sealedAtEpoch": segment.sealed_epoch,
        "createdAtMs": segment.created_at_ms,
        "sealedAtMs": segment.sealed_at_ms,
        "state": "PRUNED" if isinstance(segment, PrunedSegmentRecord) else segment.state.value,
        "prunedAtMs": pruned.pruned_at_ms if pruned else None,
        "endOffset": pruned.end_offset if pruned else None,
    }


def serialize_range(hash_range: HashRange) -> rest.HashRange:
    return {"start": hash_range.start, "end": hash_range.end}


def _serialize_progress(progress: KeyReading) -> rest.KeyProgress:
    return {
        "segmentId": progress.segment_id,
        "position": progress.position,
        "endOffset": progress.end_offset,
        "msgBacklog": progress.messages,
        "owner": progress.owner,
    }


class LineageQuery(Query):
    """Selects the pruned segments to include, most recently pruned first."""

    pruned: LineageSize = 1_000
    pruned_offset: Identifier = 0


@api.get(f"{TOPIC}/lineage", Permission.LOOKUP, errors=[TopicNotFound], attached=True, tag="Split and merge")
def get_lineage(topic: TopicName, query: LineageQuery) -> rest.Lineage:
    """Get the segment DAG, including pruned segments."""
    lineage = segment_stats.lineage(name=topic, pruned_limit=query.pruned, pruned_offset=query.pruned_offset)
    return serialize_lineage(lineage)


def serialize_lineage(lineage: Lineage) -> rest.Lineage:
    return {
        "epoch": lineage.epoch,
        "nodes": [serialize_segment_node(segment) for segment in lineage.segments],
        "edges": [{"parentId": parent, "childId": child} for parent, child in lineage.edges],
        "prunedTotal": lineage.pruned_total,
    }


@api.get(
    f"{TOPIC}/prunedSegments", Permission.LOOKUP, errors=[TopicNotFound], attached=True, tag="Split and merge"
)
def list_pruned_segments(topic: TopicName, query: PageQuery) -> rest.PrunedSegmentPage:
    """List pruned segments, most recently pruned first."""
    segments, total = segment_stats.pruned_segments(name=topic, limit=query.fetch_limit, offset=query.offset)
    return {
        "segments": query.page(segments, serialize_segment_node),
        "nextOffset": query.next_offset(segments),
        "total": total,
    }


class SearchTopicsQuery(ListSummariesQuery):
    """`namespace` is `tenant/namespace`. The default is all namespaces outside the system tenant.

    `status` is the kind of a topic's most urgent problem, `unhealthy` for any, or `healthy` for none.
    """

    namespace: NamespaceText = ""
    status: StatusFilter | None = None


@api.get("admin/v2/scalable-topics", Permission.AUTHENTICATED, errors=[InvalidFilter, ActivityUnknown])
def search_topics(query: SearchTopicsQuery, subject: Subject) -> rest.TopicSummaryPage:
    """Search the caller's topics in all namespaces."""
    page = grants.search_topics(
        subject=subject,
        namespace=NamespaceName.parse(query.namespace) if query.namespace else None,
        criteria=parse_criteria(query),
        status=query.status,
        limit=query.fetch_limit,
        offset=query.offset,
    )
    return serialize_summaries(query, page)
