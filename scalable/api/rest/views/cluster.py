"""Cluster health and periodic tasks."""

from rest_framework.request import Request
from rest_framework.response import Response

from scalable.api.core.authentication import get_actor, get_subject
from scalable.api.core.endpoint import Endpoint
from scalable.api.rest.schemas.cluster import (
    HealthBody,
    RestartReport,
    SchedulePage,
    serialize_health,
    serialize_schedule,
)
from scalable.api.rest.schemas.common import PageQuery
from scalable.api.rest.views.base import EndpointView, parse_body
from scalable.domain.access import Permission
from scalable.domain.errors import ScheduleNotFound
from scalable.services import cluster as cluster_service
from scalable.services.access import authorization


class HealthView(EndpointView):
    tag = "Nodes"
    endpoints = {
        "GET": Endpoint(
            operation_id="getHealth",
            summary="Get the health of the cluster's components",
            permission=Permission.AUTHENTICATED,
            responses={200: HealthBody},
        ),
    }

    def get(self, request: Request) -> Response:
        detailed = authorization.has_permission(subject=get_subject(request), permission=Permission.OBSERVE)
        return Response(serialize_health(cluster_service.check_health(), detailed=detailed))


class RestartsView(EndpointView):
    tag = "Nodes"
    endpoints = {
        "POST": Endpoint(
            operation_id="reportRestart",
            summary="Report that a process was restarted after a failure",
            permission=Permission.SYSTEM,
            from_pipeline=True,
            body=RestartReport,
            responses={204: None},
        ),
    }

    def post(self, request: Request) -> Response:
        report = parse_body(request, RestartReport)
        cluster_service.record_restart(report.kind, report.name, error=report.error)
        return Response(status=204)


class SchedulesView(EndpointView):
    tag = "Jobs"
    endpoints = {
        "GET": Endpoint(
            operation_id="listSchedules",
            summary="List periodic tasks with their last run, next run and failures",
            permission=Permission.SUPERUSER,
            query=PageQuery,
            responses={200: SchedulePage},
        ),
    }

    def get(self, request: Request) -> Response:
        query = self.query(PageQuery)
        page = cluster_service.list_schedules()[query.offset : query.offset + query.fetch_limit]
        return Response(query.paginate("schedules", [serialize_schedule(task) for task in page]))


class PauseScheduleView(EndpointView):
    tag = "Jobs"
    endpoints = {
        "POST": Endpoint(
            operation_id="pauseSchedule",
            summary="Pause a periodic task",
            permission=Permission.SUPERUSER,
            responses={204: None},
            errors=(ScheduleNotFound,),
        ),
    }

    def post(self, request: Request, **path: str) -> Response:
        cluster_service.pause_schedule(name=path["schedule"], actor=get_actor(request))
        return Response(status=204)


class ResumeScheduleView(EndpointView):
    tag = "Jobs"
    endpoints = {
        "POST": Endpoint(
            operation_id="resumeSchedule",
            summary="Resume a periodic task",
            permission=Permission.SUPERUSER,
            responses={204: None},
            errors=(ScheduleNotFound,),
        ),
    }

    def post(self, request: Request, **path: str) -> Response:
        cluster_service.resume_schedule(name=path["schedule"], actor=get_actor(request))
        return Response(status=204)


class RunScheduleView(EndpointView):
    tag = "Jobs"
    endpoints = {
        "POST": Endpoint(
            operation_id="runSchedule",
            summary="Queue one run of a periodic task, even if it is paused",
            permission=Permission.SUPERUSER,
            responses={204: None},
            errors=(ScheduleNotFound,),
        ),
    }

    def post(self, request: Request, **path: str) -> Response:
        cluster_service.request_run(name=path["schedule"], actor=get_actor(request))
        return Response(status=204)
