"""The audit: who did what."""

import msgspec
from rest_framework.request import Request
from rest_framework.response import Response

from scalable.api.core.endpoint import Endpoint
from scalable.api.rest.schemas.audit import AuditBody, AuditQuery, audit_body
from scalable.api.rest.views.base import EndpointView
from scalable.domain.access import Permission
from scalable.services.audit import log as audit_log


class AuditView(EndpointView):
    """Changes and refused attempts."""

    tag = "Access"
    doors = {
        "GET": Endpoint(
            summary="List what was done or tried, the newest first",
            right=Permission.SUPERUSER,
            query=AuditQuery,
            answers={200: AuditBody},
        ),
    }

    def get(self, request: Request) -> Response:
        query = self.query(AuditQuery)
        events = audit_log.list_events(wanted=query.wanted(), limit=query.limit)
        return Response(msgspec.to_builtins(audit_body(events, limit=query.limit)))
