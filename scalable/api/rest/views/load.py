"""Loads of segments, the tiles of the map, and the reports of the load pipeline."""

from rest_framework.request import Request
from rest_framework.response import Response

from scalable.api.core.endpoint import Endpoint
from scalable.api.rest.schemas.load import (
    LoadHistoryBody,
    LoadHistoryQuery,
    LoadReportBody,
    LoadsBody,
    ReportOutcomeBody,
    RollupReportBody,
)
from scalable.api.rest.views.base import EndpointView, body_of, topic_of
from scalable.domain.access import Permission
from scalable.domain.errors import MalformedLoadReport, TopicNotFound
from scalable.metadata.load.reports import Tile
from scalable.services.load import reports as load_reports


class LoadsView(EndpointView):
    """The rates of a topic's segments."""

    tag = "Load"
    doors = {
        "GET": Endpoint(
            summary="Get the rates per segment",
            right=Permission.LOOKUP,
            answers={200: LoadsBody},
            errors=(TopicNotFound,),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        return Response(load_reports.topic_loads(name=topic_of(path)).to_json())


class LoadHistoryView(EndpointView):
    """The tiles of a topic's map."""

    tag = "Load"
    doors = {
        "GET": Endpoint(
            summary="Get tiles of messages in, per 1/32 of each segment's range; the past in coarser ones",
            right=Permission.LOOKUP,
            query=LoadHistoryQuery,
            answers={200: LoadHistoryBody},
            errors=(TopicNotFound,),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        span = self.query(LoadHistoryQuery)
        tiles = load_reports.tiles(name=topic_of(path), from_ms=span.from_ms, to_ms=span.to_ms)
        return Response({"tiles": [tile_body(tile) for tile in tiles]})


class LoadReportView(EndpointView):
    """What the load pipeline computed."""

    tag = "Load"
    doors = {
        "POST": Endpoint(
            summary="Report rates; those that changed materially are kept",
            right=Permission.SYSTEM,
            of_machinery=True,
            body=LoadReportBody,
            answers={200: ReportOutcomeBody},
            errors=(MalformedLoadReport,),
        ),
    }

    def post(self, request: Request) -> Response:
        report = body_of(request, LoadReportBody)
        outcome = load_reports.report_loads(
            reporter=report.reporter, watermark_ms=report.watermark_ms, loads=report.loads
        )
        return Response(outcome.to_json())


class RollupReportView(EndpointView):
    """The tiles that the load pipeline computed."""

    tag = "Load"
    doors = {
        "POST": Endpoint(
            summary="Report one-minute tiles; one that is there is replaced",
            right=Permission.SYSTEM,
            of_machinery=True,
            body=RollupReportBody,
            answers={200: ReportOutcomeBody},
            errors=(MalformedLoadReport,),
        ),
    }

    def post(self, request: Request) -> Response:
        outcome = load_reports.report_load_history(tiles=body_of(request, RollupReportBody).tiles)
        return Response(outcome.to_json())


def tile_body(tile: Tile) -> dict[str, object]:
    """A tile by the names of the report."""
    return {
        "segmentId": tile.segment_id,
        "minuteMs": tile.minute_ms,
        "spanMs": tile.span_minutes * 60_000,
        "observedMs": tile.observed_ms,
        "mean": tile.mean,
        "max": tile.peak,
    }
