"""Read how load and backlog are distributed over a topic's hash range."""

from rest_framework.request import Request
from rest_framework.response import Response

from scalable.api.core.endpoint import Endpoint
from scalable.api.rest.schemas.topology import (
    BacklogsBody,
    BacklogsQuery,
    LoadMapBody,
    LoadMapQuery,
    SplitPointsBody,
    SplitPointsQuery,
    serialize_backlogs,
    serialize_load_map,
)
from scalable.api.rest.views.base import EndpointView, parse_segment_id, parse_topic
from scalable.domain.access import Permission
from scalable.domain.errors import SegmentNotActive, SegmentNotFound, SegmentTooNarrow, TopicNotFound
from scalable.services.operations.preview import find_split_points
from scalable.services.stats.segments import get_load_map
from scalable.services.stats.subscriptions import topic_stats


class LoadMapView(EndpointView):
    tag = "Load"
    endpoints = {
        "GET": Endpoint(
            operation_id="getLoadMap",
            summary="Get load by hash range and time, relative to the split thresholds",
            permission=Permission.LOOKUP,
            query=LoadMapQuery,
            responses={200: LoadMapBody},
            errors=(TopicNotFound,),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        query = self.query(LoadMapQuery)
        load_map = get_load_map(
            name=parse_topic(path), window_seconds=query.window_seconds, within_segments=query.within_segments
        )
        return Response(serialize_load_map(load_map))


class SplitPointsView(EndpointView):
    tag = "Split and merge"
    endpoints = {
        "GET": Endpoint(
            operation_id="getSplitPoints",
            summary="Get the boundaries that divide a segment's load equally",
            permission=Permission.LOOKUP,
            query=SplitPointsQuery,
            responses={200: SplitPointsBody},
            errors=(TopicNotFound, SegmentNotFound, SegmentNotActive, SegmentTooNarrow),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        boundaries, basis = find_split_points(
            name=parse_topic(path),
            segment_id=parse_segment_id(path),
            parts=self.query(SplitPointsQuery).parts,
        )
        return Response({"boundaries": list(boundaries), "basis": basis})


class BacklogsView(EndpointView):
    tag = "Load"
    endpoints = {
        "GET": Endpoint(
            operation_id="getBacklogs",
            summary="Get each segment's largest backlog, size and consumers",
            permission=Permission.LOOKUP,
            query=BacklogsQuery,
            responses={200: BacklogsBody},
            errors=(TopicNotFound,),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        query = self.query(BacklogsQuery)
        return Response(serialize_backlogs(topic_stats(name=parse_topic(path)), query.segment_id))
