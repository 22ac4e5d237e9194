"""Create, list and delete topics, and inspect their properties and layouts."""

from collections.abc import Iterable
from functools import partial
from typing import Any

from msgspec import UNSET
from rest_framework.request import Request
from rest_framework.response import Response

from scalable.api.core.authentication import get_actor
from scalable.api.core.endpoint import Endpoint
from scalable.api.rest.schemas.common import EpochQuery, PageQuery
from scalable.api.rest.schemas.topics import (
    CreateTopicQuery,
    DeleteTopicQuery,
    KeyLocationBody,
    LineageBody,
    LineageQuery,
    ListSummariesQuery,
    ListTopicsQuery,
    LocateQuery,
    Properties,
    PrunedSegmentPage,
    TopicBody,
    TopicSummaryPage,
    serialize_key_location,
    serialize_lineage,
    serialize_segment_node,
)
from scalable.api.rest.views.base import EndpointView, parse_body, parse_namespace, parse_topic
from scalable.api.rest.views.waiting import retry_while_claimed, retry_while_in_use
from scalable.domain.access import Permission
from scalable.domain.errors import (
    EpochMismatch,
    InvalidFilter,
    InvalidInitialSegments,
    InvalidParameter,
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
)
from scalable.domain.keyspace import key_hash
from scalable.domain.names import validate_part
from scalable.domain.stats import LAGGING_MS
from scalable.metadata.topics import ListedStats
from scalable.services.stats import segments
from scalable.services.topics import lifecycle as topics

TOTAL_HEADER = "X-Scalable-Total"


class TopicsView(EndpointView):
    tag = "Topics"
    endpoints = {
        "GET": Endpoint(
            operation_id="listTopics",
            summary="List topics",
            permission=Permission.LOOKUP,
            query=ListTopicsQuery,
            responses={200: list[str]},
            errors=(NamespaceNotFound, InvalidFilter),
            headers={TOTAL_HEADER: "The number of matching topics on all pages."},
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        query = self.query(ListTopicsQuery)
        names, total = topics.list_topics(
            tenant=validate_part(path["tenant"], "tenant"),
            namespace=validate_part(path["namespace"], "namespace"),
            filters=parse_filters(query.property),
            limit=query.limit,
            offset=query.offset,
        )
        return Response([str(name) for name in names], headers={TOTAL_HEADER: str(total)})


class TopicSummariesView(EndpointView):
    tag = "Topics"
    endpoints = {
        "GET": Endpoint(
            operation_id="listTopicSummaries",
            summary="List topic summaries, with filtering and sorting",
            permission=Permission.LOOKUP,
            query=ListSummariesQuery,
            responses={200: TopicSummaryPage},
            errors=(NamespaceNotFound, InvalidFilter),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        query = self.query(ListSummariesQuery)
        found = topics.list_summaries(
            **parse_namespace(path),
            wanted=parse_criteria(query),
            limit=query.fetch_limit,
            offset=query.offset,
        )
        return Response(serialize_summaries(query, found))


class TopicView(EndpointView):
    tag = "Topics"
    endpoints = {
        "PUT": Endpoint(
            operation_id="createTopic",
            summary="Create a topic, with optional properties in the body",
            permission=Permission.ADMIN,
            query=CreateTopicQuery,
            body=Properties,
            body_required=False,
            responses={204: None},
            errors=(
                NamespaceNotFound,
                NamespaceDeleting,
                TopicExists,
                TopicMigrating,
                TopicNameReserved,
                TopicDeleted,
                InvalidInitialSegments,
            ),
        ),
        "GET": Endpoint(
            operation_id="getTopic",
            summary="Get a topic's metadata",
            permission=Permission.LOOKUP,
            responses={200: TopicBody},
            errors=(TopicNotFound,),
        ),
        "DELETE": Endpoint(
            operation_id="deleteTopic",
            summary="Delete a topic and its messages after its operations finish",
            permission=Permission.ADMIN,
            query=DeleteTopicQuery,
            responses={204: None},
            errors=(
                TopicNotFound,
                TopicDeleted,
                TopicInUse,
                ReplicationPending,
                SegmentsProtected,
                SegmentClaimed,
                EpochMismatch,
            ),
        ),
    }

    def put(self, request: Request, **path: str) -> Response:
        query = self.query(CreateTopicQuery)
        topics.create_topic(
            name=parse_topic(path),
            initial_segments=query.num_initial_segments,
            recreate=query.recreate,
            properties=parse_body(request, Properties, default={}),
            actor=get_actor(request),
        )
        return Response(status=204)

    def get(self, request: Request, **path: str) -> Response:
        return Response(serialize_topic(topics.get_topic(name=parse_topic(path))))

    def delete(self, request: Request, **path: str) -> Response:
        name, query = parse_topic(path), self.query(DeleteTopicQuery)
        delete = partial(
            topics.delete_topic,
            name=name,
            incarnation=topics.get_incarnation(name=name),  # The topic may be recreated while we wait.
            force=query.force,
            expected_epoch=query.epoch,
            actor=get_actor(request),
        )
        retry_while_claimed(request, name, partial(retry_while_in_use, delete))
        return Response(status=204)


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


def serialize_topic(topic: topics.TopicRecord) -> dict[str, Any]:
    """Serialize a topic as PIP-468's ScalableTopicMetadata."""
    return {
        "name": str(topic.name),
        "incarnation": topic.incarnation,
        "epoch": topic.epoch,
        "revision": topic.revision,
        "nextSegmentId": topic.layout.next_segment_id,
        "segments": {str(key): segment.to_json() for key, segment in sorted(topic.layout.segments.items())},
        "properties": topic.properties,
        "autoScalePolicy": topic.auto_scale_policy,
        "createdAtMs": topic.created_at_ms,
    }


def parse_criteria(query: ListSummariesQuery) -> topics.TopicFilter:
    return topics.TopicFilter(
        search=query.search,
        properties=parse_filters(query.property),
        changing_layout=None if query.state is None else query.state == "RESHAPING",
        sort=query.sort,
        descending=query.descending,
    )


def serialize_summaries(query: PageQuery, found: topics.Page) -> dict[str, Any]:
    page = [serialize_summary(summary) for summary in found.topics]
    return query.paginate("topics", page) | {"total": found.total, "totalExact": found.exact}


def serialize_summary(summary: topics.TopicSummaryRecord) -> dict[str, Any]:
    return {
        "name": summary.name,
        "namespace": summary.namespace,
        "epoch": summary.epoch,
        "activeSegments": summary.active_segments,
        "sealedSegments": summary.sealed_segments,
        "createdAtMs": summary.created_at_ms,
        "state": "RESHAPING" if summary.changing_layout else "STEADY",
        "msgRateIn": round(summary.msg_rate_in, 3),
        "properties": dict(summary.properties),
        "lastDecision": summary.last_decision.to_json() if summary.last_decision else None,
        "stats": _serialize_stats(summary.stats) if summary.stats else None,
    }


def _serialize_stats(stats: ListedStats) -> dict[str, Any]:
    return {
        "measuredAtMs": stats.measured_at_ms,
        "msgRateIn": stats.msg_rate_in,
        "msgRateOut": stats.msg_rate_out,
        "msgBacklog": stats.backlog,
        "lagMs": stats.lag_ms,
        "lagging": stats.lag_ms >= LAGGING_MS,
        "storageSize": stats.storage_bytes,
    }


class PropertiesView(EndpointView):
    tag = "Topics"
    endpoints = {
        "GET": Endpoint(
            operation_id="getProperties",
            summary="Get a topic's properties",
            permission=Permission.LOOKUP,
            responses={200: Properties},
            errors=(TopicNotFound,),
        ),
        "PUT": Endpoint(
            operation_id="setProperties",
            summary="Replace all properties of a topic",
            permission=Permission.ADMIN,
            query=EpochQuery,
            body=Properties,
            responses={204: None},
            errors=(TopicNotFound, EpochMismatch),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        return Response(topics.get_topic(name=parse_topic(path)).properties)

    def put(self, request: Request, **path: str) -> Response:
        properties = parse_body(request, Properties)
        topics.set_properties(
            name=parse_topic(path),
            properties=properties,
            expected_epoch=self.query(EpochQuery).epoch,
            actor=get_actor(request),
        )
        return Response(status=204)


class LocateView(EndpointView):
    tag = "Split and merge"
    endpoints = {
        "GET": Endpoint(
            operation_id="locate",
            summary="Find the segment that holds a key, and each subscription's progress in it",
            permission=Permission.LOOKUP,
            query=LocateQuery,
            responses={200: KeyLocationBody},
            errors=(TopicNotFound,),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        query = self.query(LocateQuery)
        at_time_ms = None if query.at_time is UNSET else query.at_time
        found = segments.locate(name=parse_topic(path), hash32=_parse_hash(query), at_time_ms=at_time_ms)
        return Response(serialize_key_location(found, at_time_ms))


class LineageView(EndpointView):
    tag = "Split and merge"
    endpoints = {
        "GET": Endpoint(
            operation_id="getLineage",
            summary="Get the segment DAG, including pruned segments",
            permission=Permission.LOOKUP,
            query=LineageQuery,
            responses={200: LineageBody},
            errors=(TopicNotFound,),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        query = self.query(LineageQuery)
        found = segments.lineage(
            name=parse_topic(path), pruned_limit=query.pruned, pruned_offset=query.pruned_offset
        )
        return Response(serialize_lineage(found))


class PrunedSegmentsView(EndpointView):
    tag = "Split and merge"
    endpoints = {
        "GET": Endpoint(
            operation_id="listPrunedSegments",
            summary="List pruned segments, most recently pruned first",
            permission=Permission.LOOKUP,
            query=PageQuery,
            responses={200: PrunedSegmentPage},
            errors=(TopicNotFound,),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        query = self.query(PageQuery)
        found, total = segments.pruned_segments(
            name=parse_topic(path), limit=query.fetch_limit, offset=query.offset
        )
        return Response(
            query.paginate("segments", [serialize_segment_node(each) for each in found]) | {"total": total}
        )


def _parse_hash(query: LocateQuery) -> int:
    if (query.key is UNSET) == (query.hash is UNSET):
        value = None if query.key is UNSET else query.key
        raise InvalidParameter(parameter="key", value=value, problem="pass exactly one of key and hash")
    if query.hash is not UNSET:
        return query.hash
    return key_hash(str(query.key))
