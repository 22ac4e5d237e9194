"""The Django REST framework view that serves every endpoint.

msgspec parses the input. DRF's serializers would accept unknown fields and turn a text into a number, which
would make REST less strict than the WebSocket protocol.
"""

from collections.abc import Mapping, Sequence
from typing import Any, ClassVar

from django.conf import settings
from django.http import HttpRequest, HttpResponseBase
from django.urls import URLPattern, path
from rest_framework.authentication import SessionAuthentication
from rest_framework.negotiation import BaseContentNegotiation
from rest_framework.renderers import BaseRenderer
from rest_framework.request import Request
from rest_framework.response import Response
from rest_framework.views import APIView

from scalable.api.core.access_log import ROUTE_KEY
from scalable.api.core.authentication import (
    BearerAuthentication,
    CertificateAuthentication,
    HasPermission,
    RoleThrottle,
)
from scalable.api.core.endpoint import Endpoint
from scalable.api.core.parsing import Query, read_query
from scalable.api.core.request import check_path, check_query, decode_parameters, get_scope
from scalable.api.rest import idempotency, preconditions
from scalable.api.rest.openapi import EndpointSchema
from scalable.domain.access import Scope
from scalable.domain.errors import ChangeConflict, MalformedBody, ReadOnly
from scalable.domain.names import TOPIC_SCHEME, TopicName
from scalable.domain.replication import reject_reserved
from scalable.domain.webhooks import format_audit_target
from scalable.services import audit, audited_reads, capabilities
from scalable.utils import log_context
from scalable.wire.preconditions import SNAPSHOT_HEADER


class IgnoreAcceptHeader(BaseContentNegotiation):
    """Ignores the Accept header, because each endpoint has one representation."""

    def select_renderer(
        self, request: Request, renderers: Any, format_suffix: str | None = None
    ) -> tuple[BaseRenderer, str]:
        return renderers[0], renderers[0].media_type

    def select_parser(self, request: Request, parsers: Any) -> Any:
        return parsers[0]


class EndpointView(APIView):
    """Serves the endpoints of one route. `build_pattern` creates a subclass for each route."""

    authentication_classes = [BearerAuthentication, SessionAuthentication, CertificateAuthentication]
    permission_classes = [HasPermission]
    throttle_classes = [RoleThrottle]
    content_negotiation_class = IgnoreAcceptHeader
    http_method_names = ["get", "head", "put", "post", "delete"]
    schema = EndpointSchema()
    endpoints: ClassVar[Mapping[str, Endpoint]] = {}
    _query: Query | None = None
    _idempotency_row_id: int | None = None

    @property
    def endpoint(self) -> Endpoint:
        method = str(self.request.method)
        return self.endpoints["GET" if method == "HEAD" else method]

    def dispatch(self, request: HttpRequest, *args: Any, **kwargs: Any) -> HttpResponseBase:
        return super().dispatch(request, *args, **decode_parameters(get_scope(request), kwargs))

    def initial(self, request: Request, *args: Any, **kwargs: Any) -> None:
        """Authorize, then validate, so that validation errors reveal nothing to unauthorized callers."""
        record_route(request)
        super().initial(request, *args, **kwargs)

        check_path(get_scope(request._request), kwargs)
        if not self.endpoint.attached:
            capabilities.require(self.endpoint.needs, Scope.from_path(kwargs))
        check_query(request.META.get("QUERY_STRING", ""))
        self._query = read_query(request.query_params, self.endpoint.query)

        if settings.SCALABLE_READ_ONLY and self.endpoint.changes(self._query):
            raise ReadOnly
        if "subscription" in kwargs and self.endpoint.changes(self._query):
            reject_reserved(kwargs["subscription"])
        if self.endpoint.body is None and request._request.body:
            raise MalformedBody(problem="this endpoint does not accept a body")

        if self.endpoint.accepts_idempotency_key:
            self._idempotency_row_id = idempotency.begin(request)

    def respond(self, request: Request, **parameters: str) -> HttpResponseBase:
        assert self._query is not None
        if self.endpoint.changes(self._query):
            target = _audit_target(self.endpoint.audit, request.path_info, parameters)
            with preconditions.enforce(request, self.endpoint, target):
                response = self.endpoint.respond(request, parameters, self._query)
            snapshot = preconditions.take_snapshot(request)
        else:
            snapshot = preconditions.take_snapshot(request)
            response = self.endpoint.respond(request, parameters, self._query)

        if snapshot:
            response[SNAPSHOT_HEADER] = snapshot
        if self.endpoint.reads_messages:
            topic = TopicName(parameters["tenant"], parameters["namespace"], parameters["topic"])
            audited_reads.record_read(name=topic, operation=self.endpoint.operation_id)
        return response

    def check_permissions(self, request: Request) -> None:
        # DRF throttles after this check. That would let a forbidden caller flood the audit log.
        super().check_throttles(request)
        super().check_permissions(request)

    def check_throttles(self, request: Request) -> None:
        """Do nothing, because `check_permissions` has already applied the throttles."""

    def handle_exception(self, exc: Exception) -> Response:
        if isinstance(exc, idempotency.Replay):
            return exc.response

        response = super().handle_exception(exc)
        # The caller now knows of the other change, and may repeat its own.
        if isinstance(exc, ChangeConflict) and (snapshot := preconditions.take_snapshot(self.request)):
            response[SNAPSHOT_HEADER] = snapshot
        return response

    def finalize_response(self, request: Request, response: Any, *args: Any, **kwargs: Any) -> Any:
        """Audit a denied change, and store the response if the request has an idempotency key."""
        if response.status_code >= 400 and response.status_code not in audit.UNAUDITED_STATUSES:
            self._audit_denied(str(request.method), response)
        if self._idempotency_row_id is not None:
            idempotency.finish(self._idempotency_row_id, response)
        return super().finalize_response(request, response, *args, **kwargs)

    def _audit_denied(self, method: str, response: Any) -> None:
        endpoint = self.endpoints.get(method)
        if endpoint is None or not endpoint.changes(self._query) or not log_context.current().actor:
            return

        action = endpoint.audit or endpoint.operation_id
        audit.record_denied(
            action=action,
            target=_audit_target(action, self.request.path_info, self.kwargs),
            outcome=str((response.data or {}).get("code", response.status_code)),
        )


def build_pattern(route: str, endpoints: Sequence[Endpoint]) -> URLPattern:
    """Serve these endpoints at their route. Other methods get a 405 response."""
    by_method = {endpoint.method: endpoint for endpoint in endpoints}
    if len(by_method) < len(endpoints):
        raise ValueError(f"A method of {route} is declared twice.")

    attributes: dict[str, Any] = {method.lower(): EndpointView.respond for method in by_method}
    if any(endpoint.tag is None for endpoint in endpoints):
        attributes["schema"] = None
    view: type[EndpointView] = type("RouteView", (EndpointView,), {"endpoints": by_method, **attributes})

    name = next((endpoint.url_name for endpoint in endpoints if endpoint.url_name), None)
    return path(route, view.as_view(), name=name)


def record_route(request: Request) -> None:
    """Store the route in the ASGI scope for the access log and the request metrics."""
    match = request._request.resolver_match
    scope: dict[str, Any] = getattr(request._request, "scope", {})
    scope[ROUTE_KEY] = match.route if match is not None else ""


def _audit_target(action: str, url_path: str, parameters: Mapping[str, str]) -> str:
    """Name a request's resource as the services do. The path parameters may be invalid names."""
    scope = "/".join(parameters[part] for part in ("tenant", "namespace", "topic") if part in parameters)
    if "schedule" in parameters:
        return f"schedule://{parameters['schedule']}"
    if "transaction_id" in parameters:
        return f"transactions/{parameters['transaction_id']}"
    if "webhook" in parameters:
        return format_audit_target(f"{scope}/{parameters['webhook']}")
    if "role" in parameters:
        return f"{scope}/permissions/{parameters['role']}".removeprefix("/")
    if "topic" not in parameters:
        return scope or url_path.removeprefix("/admin/v2/")

    target = TOPIC_SCHEME + scope
    if action.startswith("segment."):
        target += f"/segments/{parameters['descriptor']}"
    if "subscription" in parameters:
        target += f"/subscriptions/{parameters['subscription']}"
    return target
