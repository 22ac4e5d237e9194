"""Read segment load and its history, and receive reports from the load pipeline."""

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
from scalable.api.rest.views.base import EndpointView, parse_body, parse_topic
from scalable.domain.access import Permission
from scalable.domain.errors import MalformedLoadReport, TopicNotFound
from scalable.domain.load import METRICS
from scalable.metadata.load import RollupRecord
from scalable.services import load as load_service
from scalable.wire.load import ReportedStatus


class LoadsView(EndpointView):
    tag = "Load"
    endpoints = {
        "GET": Endpoint(
            operation_id="getLoads",
            summary="Get the current rates of each segment",
            permission=Permission.LOOKUP,
            responses={200: LoadsBody},
            errors=(TopicNotFound,),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        return Response(load_service.topic_loads(name=parse_topic(path)).to_json())


class LoadHistoryView(EndpointView):
    tag = "Load"
    endpoints = {
        "GET": Endpoint(
            operation_id="getLoadHistory",
            summary="Get a topic's load history (older rollups cover longer intervals)",
            permission=Permission.LOOKUP,
            query=LoadHistoryQuery,
            responses={200: LoadHistoryBody},
            errors=(TopicNotFound,),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        query = self.query(LoadHistoryQuery)
        rollups = load_service.get_load_history(
            name=parse_topic(path), from_ms=query.from_ms, to_ms=query.to_ms, segment_id=query.segment_id
        )
        return Response({"rollups": [_serialize_rollup(rollup) for rollup in rollups]})


class LoadReportView(EndpointView):
    tag = "Load"
    endpoints = {
        "POST": Endpoint(
            operation_id="reportLoads",
            summary="Report segment rates (only material changes are stored)",
            permission=Permission.SYSTEM,
            from_pipeline=True,
            body=LoadReportBody,
            responses={200: ReportOutcomeBody},
            errors=(MalformedLoadReport,),
        ),
    }

    def post(self, request: Request) -> Response:
        report = parse_body(request, LoadReportBody)
        outcome = load_service.report_loads(
            reporter=report.reporter, watermark_ms=report.watermark_ms, loads=report.loads
        )
        return Response(outcome.to_json())


class RollupReportView(EndpointView):
    tag = "Load"
    endpoints = {
        "POST": Endpoint(
            operation_id="reportLoadHistory",
            summary="Report one-minute load rollups",
            permission=Permission.SYSTEM,
            from_pipeline=True,
            body=RollupReportBody,
            responses={200: ReportOutcomeBody},
            errors=(MalformedLoadReport,),
        ),
    }

    def post(self, request: Request) -> Response:
        outcome = load_service.report_load_history(entries=parse_body(request, RollupReportBody).rollups)
        return Response(outcome.to_json())


class LoadProgressView(EndpointView):
    tag = "Load"
    endpoints = {
        "POST": Endpoint(
            operation_id="reportLoadProgress",
            summary="Report a completed micro-batch and advance the watermark",
            permission=Permission.SYSTEM,
            from_pipeline=True,
            body=ReportedStatus,
            responses={204: None},
        ),
    }

    def post(self, request: Request) -> Response:
        load_service.report_status(batch=parse_body(request, ReportedStatus))
        return Response(status=204)


def _serialize_rollup(rollup: RollupRecord) -> dict[str, object]:
    return {
        "segmentId": rollup.segment_id,
        "minuteMs": rollup.minute_ms,
        "spanMs": rollup.span_minutes * 60_000,
        "observedMs": rollup.observed_ms,
        "mean": rollup.mean,
        "max": rollup.peak,
        **dict(zip(METRICS, rollup.rates, strict=True)),
    }
