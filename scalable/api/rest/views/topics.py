"""Topics of a namespace, their metadata and their properties.

The properties of a topic, by which lists and watches of a namespace choose.

Questions about a topic's layout: where a key is, what came of what, what was pruned.

The migration of ordinary topics, which belongs to the adapter for Pulsar.
"""

from collections.abc import Iterable
from functools import partial
from typing import Any

from msgspec import UNSET
from rest_framework.request import Request
from rest_framework.response import Response

from scalable.api.core.authentication import actor_of
from scalable.api.core.endpoint import Endpoint
from scalable.api.core.parsing import (
    CreateTopicQuery,
    DeleteTopicQuery,
    EpochQuery,
    ListSummariesQuery,
    ListTopicsQuery,
    Properties,
    Query,
    TopicBody,
    TopicSummaryPage,
    read_body,
)
from scalable.api.rest.schemas.topics import (
    HistoryBody,
    HistoryQuery,
    LineageBody,
    LineageQuery,
    LocatedBody,
    LocateQuery,
    lineage_body,
    located_body,
    node_body,
)
from scalable.api.rest.views.base import EndpointView, body_of, namespace_of, require_json, topic_of
from scalable.api.rest.views.waiting import when_unclaimed
from scalable.domain.access import Permission
from scalable.domain.errors import (
    EpochMismatch,
    InvalidFilter,
    InvalidInitialSegments,
    InvalidParameter,
    NamespaceDeleting,
    NamespaceNotFound,
    NotSupported,
    SegmentClaimed,
    SegmentsProtected,
    TopicDeleted,
    TopicExists,
    TopicNotFound,
)
from scalable.domain.keyspace import key_hash
from scalable.domain.names import validate_part
from scalable.services.stats import key_lookup
from scalable.services.topics import lifecycle as topics

TOTAL_HEADER = "X-Scalable-Total"


class NamespaceView(EndpointView):
    """The topics of a namespace."""

    tag = "Topics"
    doors = {
        "GET": Endpoint(
            summary="List topics",
            right=Permission.LOOKUP,
            query=ListTopicsQuery,
            answers={200: list[str]},
            errors=(NamespaceNotFound, InvalidFilter),
            headers={TOTAL_HEADER: "how many topics match, of which a page is answered"},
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
    """The topics of a namespace with their figures, for lists that people read."""

    tag = "Topics"
    doors = {
        "GET": Endpoint(
            summary="List topics with their figures: a page, filtered and sorted",
            right=Permission.LOOKUP,
            query=ListSummariesQuery,
            answers={200: TopicSummaryPage},
            errors=(NamespaceNotFound, InvalidFilter),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        query = self.query(ListSummariesQuery)
        wanted = topics.Wanted(
            search=query.search,
            properties=parse_filters(query.property),
            reshaping=None if query.state is None else query.state == "RESHAPING",
            sort=query.sort,
            descending=query.descending,
        )
        found = topics.list_summaries(
            **namespace_of(path), wanted=wanted, limit=query.limit, offset=query.offset
        )
        page = [figures_body(one) for one in found.topics]
        return Response({"topics": page, "total": found.total, "totalExact": found.exact})


class TopicView(EndpointView):
    """One topic."""

    tag = "Topics"
    doors = {
        "PUT": Endpoint(
            summary="Create a topic; the body holds its properties",
            right=Permission.ADMIN,
            query=CreateTopicQuery,
            body=Properties,
            body_required=False,
            answers={204: None},
            errors=(NamespaceNotFound, NamespaceDeleting, TopicExists, InvalidInitialSegments),
        ),
        "GET": Endpoint(
            summary="Get a topic's metadata",
            right=Permission.LOOKUP,
            answers={200: TopicBody},
            errors=(TopicNotFound,),
        ),
        "DELETE": Endpoint(
            summary="Delete a topic with its messages, once its splits and merges have ended",
            right=Permission.ADMIN,
            query=DeleteTopicQuery,
            answers={204: None},
            errors=(TopicNotFound, TopicDeleted, SegmentsProtected, SegmentClaimed, EpochMismatch),
        ),
    }

    def put(self, request: Request, **path: str) -> Response:
        topics.create_topic(
            name=topic_of(path),
            initial_segments=self.query(CreateTopicQuery).num_initial_segments,
            properties=properties_of(request),
            actor=actor_of(request),
        )
        return Response(status=204)

    def get(self, request: Request, **path: str) -> Response:
        return Response(topic_body(topics.get_topic(name=topic_of(path))))

    def delete(self, request: Request, **path: str) -> Response:
        name, query = topic_of(path), self.query(DeleteTopicQuery)
        delete = partial(
            topics.delete_topic,
            name=name,
            incarnation=topics.incarnation_of(name=name),  # another may have the name when the wait is over
            force=query.force,
            expected_epoch=query.epoch,
            actor=actor_of(request),
        )
        when_unclaimed(request, name, delete)
        return Response(status=204)


def properties_of(request: Request) -> dict[str, str]:
    """The properties in the body, none when it is empty; raises MalformedBody."""
    data = request._request.body
    if not data.strip():
        return {}
    require_json(request)
    properties: dict[str, str] = read_body(data, Properties)
    return properties


def parse_filters(entries: Iterable[str]) -> dict[str, str]:
    """Read `key=value` entries, all of which must hold; empty ones are skipped. Raises InvalidFilter."""
    filters: dict[str, str] = {}
    for entry in filter(None, entries):
        key, separator, value = entry.partition("=")
        if not (separator and key and value):
            raise InvalidFilter(filter=entry[:100], problem="it is not 'key=value'")
        if "\x00" in entry:
            raise InvalidFilter(filter=entry[:100], problem="it contains a NUL")
        filters[key] = value
    return filters


def topic_body(view: topics.TopicRecord) -> dict[str, Any]:
    """The metadata of a topic by the names of PIP-468's ScalableTopicMetadata."""
    return {
        "name": str(view.name),
        "incarnation": view.incarnation,
        "epoch": view.epoch,
        "revision": view.revision,
        "nextSegmentId": view.layout.next_segment_id,
        "segments": {str(key): segment.to_json() for key, segment in sorted(view.layout.segments.items())},
        "properties": view.properties,
        "autoScalePolicy": view.auto_scale_policy,
        "createdAtMs": view.created_at_ms,
    }


def figures_body(figures: topics.TopicFigures) -> dict[str, Any]:
    """A topic of a list."""
    return {
        "name": figures.name,
        "epoch": figures.epoch,
        "activeSegments": figures.active_segments,
        "sealedSegments": figures.sealed_segments,
        "createdAtMs": figures.created_at_ms,
        "state": "RESHAPING" if figures.reshaping else "STEADY",
        "msgRateIn": round(figures.msg_rate_in, 3),
        "properties": dict(figures.properties),
        "lastDecision": figures.last_decision.to_json() if figures.last_decision else None,
    }


class PropertiesView(EndpointView):
    """All properties of one topic."""

    tag = "Topics"
    doors = {
        "GET": Endpoint(
            summary="Get a topic's properties",
            right=Permission.LOOKUP,
            answers={200: Properties},
            errors=(TopicNotFound,),
        ),
        "PUT": Endpoint(
            summary="Replace all properties of a topic",
            right=Permission.ADMIN,
            query=EpochQuery,
            body=Properties,
            answers={204: None},
            errors=(TopicNotFound, EpochMismatch),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        return Response(topics.get_topic(name=topic_of(path)).properties)

    def put(self, request: Request, **path: str) -> Response:
        properties = body_of(request, Properties)
        topics.set_properties(
            name=topic_of(path),
            properties=properties,
            expected_epoch=self.query(EpochQuery).epoch,
            actor=actor_of(request),
        )
        return Response(status=204)


class LocateView(EndpointView):
    """The place of a key."""

    tag = "Split and merge"
    doors = {
        "GET": Endpoint(
            summary="Find the segment of a key, now or at a time, and how far each subscription is with it",
            right=Permission.LOOKUP,
            query=LocateQuery,
            answers={200: LocatedBody},
            errors=(TopicNotFound,),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        query = self.query(LocateQuery)
        at_time_ms = None if query.at_time is UNSET else query.at_time
        found = key_lookup.locate(name=topic_of(path), hash32=_hash(query), at_time_ms=at_time_ms)
        return Response(located_body(found, at_time_ms))


class LineageView(EndpointView):
    """The DAG of a topic's segments."""

    tag = "Split and merge"
    doors = {
        "GET": Endpoint(
            summary="Get the segments as nodes and edges, pruned ones too",
            right=Permission.LOOKUP,
            query=LineageQuery,
            answers={200: LineageBody},
            errors=(TopicNotFound,),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        query = self.query(LineageQuery)
        found = key_lookup.lineage(
            name=topic_of(path), pruned_limit=query.pruned, pruned_offset=query.pruned_offset
        )
        return Response(lineage_body(found))


class HistoryView(EndpointView):
    """The segments that were pruned."""

    tag = "Split and merge"
    doors = {
        "GET": Endpoint(
            summary="List the segments that were pruned, the last first",
            right=Permission.LOOKUP,
            query=HistoryQuery,
            answers={200: HistoryBody},
            errors=(TopicNotFound,),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        query = self.query(HistoryQuery)
        found, total = key_lookup.pruned_segments(name=topic_of(path), limit=query.limit, offset=query.offset)
        return Response({"segments": [node_body(each) for each in found], "total": total})


def _hash(query: LocateQuery) -> int:
    if (query.key is UNSET) == (query.hash is UNSET):
        value = None if query.key is UNSET else query.key
        raise InvalidParameter(parameter="key", value=value, problem="give a key or a hash, one of them")
    if query.hash is not UNSET:
        return query.hash
    return key_hash(str(query.key))


class MigrateQuery(Query):
    """`force` would migrate although clients without scalable topics are connected."""

    force: bool = False


class MigrateView(EndpointView):
    """An ordinary topic that becomes a scalable one."""

    tag = "Topics"
    doors = {
        "POST": Endpoint(
            summary="Migrate an ordinary topic: not without an adapter for Pulsar",
            right=Permission.ADMIN,
            query=MigrateQuery,
            answers={},
            errors=(NotSupported,),
        ),
    }

    def post(self, request: Request, **path: str) -> Response:
        raise NotSupported(action=f"migrate {topic_of(path)}", needs="the adapter for Pulsar")
