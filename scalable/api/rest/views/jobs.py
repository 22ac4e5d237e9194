"""Start, inspect and cancel Spark batch jobs, and download their results."""

from csp.constants import NONE, UNSAFE_INLINE
from csp.decorators import csp_replace
from django.http import HttpResponse
from django.urls import reverse
from django.utils.decorators import method_decorator
from rest_framework.request import Request
from rest_framework.response import Response

from scalable.api.core.authentication import get_actor
from scalable.api.core.endpoint import Endpoint
from scalable.api.rest.schemas.jobs import JobBody, JobPage, JobsQuery, StartJobBody, serialize_job
from scalable.api.rest.views.base import EndpointView, parse_body
from scalable.domain.access import Permission
from scalable.domain.errors import (
    JobBusy,
    JobEnded,
    JobFileNotFound,
    JobNotFound,
    MalformedPolicy,
    PolicyInvalid,
)
from scalable.domain.jobs import JobKind, JobState
from scalable.services import jobs

PAGE_TYPE, OTHER_TYPE = "text/html; charset=utf-8", "application/octet-stream"
# The sandbox stops a report from using the console's origin and session.
REPORT_CSP = {
    "script-src": None,
    "connect-src": None,
    "font-src": None,
    "style-src": [UNSAFE_INLINE],
    "img-src": ["data:"],
    "form-action": [NONE],
    "sandbox": True,
}


class JobsView(EndpointView):
    tag = "Jobs"
    endpoints = {
        "GET": Endpoint(
            operation_id="listJobs",
            summary="List batch jobs, newest first",
            permission=Permission.SUPERUSER,
            query=JobsQuery,
            responses={200: JobPage},
        ),
        "POST": Endpoint(
            operation_id="startJob",
            summary="Start a batch job (only one of each kind can run at a time)",
            permission=Permission.SUPERUSER,
            body=StartJobBody,
            responses={202: JobBody},
            errors=(JobBusy, MalformedPolicy, PolicyInvalid),
            headers={"Location": "The URL of the job."},
        ),
    }

    def get(self, request: Request) -> Response:
        query = self.query(JobsQuery)
        page = jobs.list_jobs(
            kind=None if query.kind is None else JobKind(query.kind),
            state=None if query.state is None else JobState(query.state),
            limit=query.fetch_limit,
            offset=query.offset,
        )
        return Response(query.paginate("jobs", [serialize_job(job) for job in page]))

    def post(self, request: Request) -> Response:
        body = parse_body(request, StartJobBody)
        job = jobs.start_job(kind=JobKind(body.kind), options=body.options(), actor=get_actor(request))
        return Response(
            serialize_job(job), status=202, headers={"Location": reverse("job", args=[job.job_id])}
        )


class JobView(EndpointView):
    tag = "Jobs"
    endpoints = {
        "GET": Endpoint(
            operation_id="getJob",
            summary="Get a batch job's state, progress and result",
            permission=Permission.SUPERUSER,
            responses={200: JobBody},
            errors=(JobNotFound,),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        return Response(serialize_job(jobs.get_job(job_id=path["job_id"])))


class CancelJobView(EndpointView):
    tag = "Jobs"
    endpoints = {
        "POST": Endpoint(
            operation_id="cancelJob",
            summary="Cancel a queued or running batch job",
            permission=Permission.SUPERUSER,
            responses={200: JobBody},
            errors=(JobNotFound, JobEnded),
        ),
    }

    def post(self, request: Request, **path: str) -> Response:
        return Response(serialize_job(jobs.cancel_job(job_id=path["job_id"], actor=get_actor(request))))


class JobFileView(EndpointView):
    tag = "Jobs"
    endpoints = {
        "GET": Endpoint(
            operation_id="getJobFile",
            summary="Download a result file (HTML, CSV or Parquet)",
            permission=Permission.SUPERUSER,
            responses={200: bytes},
            errors=(JobNotFound, JobFileNotFound),
        ),
    }

    @method_decorator(csp_replace(REPORT_CSP))
    def get(self, request: Request, **path: str) -> HttpResponse:
        file = path["file"]
        content = jobs.read_file(job_id=path["job_id"], file=file)
        is_html = file.endswith(".html")
        response = HttpResponse(content, content_type=PAGE_TYPE if is_html else OTHER_TYPE)
        response["Content-Disposition"] = f'{"inline" if is_html else "attachment"}; filename="{file}"'
        return response
