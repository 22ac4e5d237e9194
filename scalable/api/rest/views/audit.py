"""The audit log endpoint."""

from rest_framework.request import Request
from rest_framework.response import Response

from scalable.api.core.endpoint import Endpoint
from scalable.api.rest.schemas.audit import AuditEventPage, AuditQuery, serialize_event
from scalable.api.rest.views.base import EndpointView
from scalable.domain.access import Permission
from scalable.services import audit as audit_service


class AuditView(EndpointView):
    tag = "Access"
    endpoints = {
        "GET": Endpoint(
            operation_id="listAuditEvents",
            summary="List audit events, newest first",
            permission=Permission.SUPERUSER,
            query=AuditQuery,
            responses={200: AuditEventPage},
        ),
    }

    def get(self, request: Request) -> Response:
        query = self.query(AuditQuery)
        events = audit_service.list_events(
            wanted=query.to_filter(), limit=query.fetch_limit, offset=query.offset
        )
        return Response(query.paginate("events", [serialize_event(event) for event in events]))
