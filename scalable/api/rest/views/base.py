"""The base class of all REST views, and helpers that parse paths and bodies."""

from collections.abc import Mapping
from typing import Any, ClassVar, TypeVar

from django.conf import settings
from rest_framework.authentication import SessionAuthentication
from rest_framework.exceptions import UnsupportedMediaType
from rest_framework.negotiation import BaseContentNegotiation
from rest_framework.renderers import BaseRenderer
from rest_framework.request import Request
from rest_framework.response import Response
from rest_framework.views import APIView

from scalable.api.core.access_log import ROUTE_KEY
from scalable.api.core.attached import ATTACHED_OPERATIONS
from scalable.api.core.authentication import BearerAuthentication, HasPermission, RoleThrottle
from scalable.api.core.endpoint import Endpoint
from scalable.api.core.parsing import Query, read_body, read_query
from scalable.api.core.request import check_path, check_query, is_utf8
from scalable.api.rest.audit_names import audit_action, audit_target
from scalable.api.rest.openapi import JSON_TYPE, EndpointSchema
from scalable.api.rest.schemas.common import MAX_BIGINT
from scalable.api.rest.views import idempotency
from scalable.domain.attached import require_local
from scalable.domain.errors import InvalidParameter, MalformedBody, ReadOnly
from scalable.domain.names import TopicName, validate_part
from scalable.domain.replication import reject_reserved
from scalable.services import audit
from scalable.utils import log_context

_Shape = TypeVar("_Shape")
UNAUDITED_STATUSES = frozenset({400, 401, 405, 413, 415, 429})
"""These rejections are not audited: they reveal no intent, or a client can cause any number of them."""


class IgnoreAcceptHeader(BaseContentNegotiation):
    """Ignores the Accept header, because each endpoint has one representation."""

    def select_renderer(
        self, request: Request, renderers: Any, format_suffix: str | None = None
    ) -> tuple[BaseRenderer, str]:
        return renderers[0], renderers[0].media_type

    def select_parser(self, request: Request, parsers: Any) -> Any:
        return parsers[0]


class EndpointView(APIView):
    """A view that declares an `Endpoint` for each HTTP method that it allows."""

    authentication_classes = [BearerAuthentication, SessionAuthentication]
    permission_classes = [HasPermission]
    throttle_classes = [RoleThrottle]
    content_negotiation_class = IgnoreAcceptHeader
    http_method_names = ["get", "head", "put", "post", "delete"]
    schema = EndpointSchema()
    endpoints: ClassVar[Mapping[str, Endpoint]] = {}
    tag: ClassVar[str] = ""
    _query: Query | None = None
    _idempotency_row_id: int | None = None

    @property
    def endpoint(self) -> Endpoint:
        method = str(self.request.method)
        return self.endpoints["GET" if method == "HEAD" else method]

    def initial(self, request: Request, *args: Any, **kwargs: Any) -> None:
        """Authorize, then validate, so that validation errors reveal nothing to unauthorized callers."""
        record_route(request)
        super().initial(request, *args, **kwargs)
        check_path(request._request)
        if self.endpoint.operation_id not in ATTACHED_OPERATIONS:
            require_local(kwargs.get("tenant", ""))
        check_query(request.META.get("QUERY_STRING", ""))
        self._query = read_query(request.query_params, self.endpoint.query)
        if settings.SCALABLE_READ_ONLY and self.endpoint.changes(str(request.method), self._query):
            raise ReadOnly
        if "subscription" in kwargs and self.endpoint.changes(str(request.method), self._query):
            reject_reserved(kwargs["subscription"])
        if self.endpoint.body is None and request._request.body:
            raise MalformedBody(problem="this endpoint does not accept a body")
        if self.endpoint.accepts_idempotency_key(str(request.method)):
            self._idempotency_row_id = idempotency.begin(request)

    def check_permissions(self, request: Request) -> None:
        # DRF throttles after this check. That would let a forbidden caller flood the audit log.
        super().check_throttles(request)
        super().check_permissions(request)

    def check_throttles(self, request: Request) -> None:
        """Do nothing, because `check_permissions` has already applied the throttles."""

    def handle_exception(self, exc: Exception) -> Response:
        if isinstance(exc, idempotency.Replay):
            return exc.response
        return super().handle_exception(exc)

    def finalize_response(self, request: Request, response: Any, *args: Any, **kwargs: Any) -> Any:
        """Audit a denied change, and store the response if the request has an idempotency key."""
        if response.status_code >= 400 and response.status_code not in UNAUDITED_STATUSES:
            self._audit_denied(str(request.method), response)
        if self._idempotency_row_id is not None:
            idempotency.finish(self._idempotency_row_id, response)
        return super().finalize_response(request, response, *args, **kwargs)

    def _audit_denied(self, method: str, response: Any) -> None:
        endpoint = self.endpoints.get(method)
        if endpoint is None or not endpoint.changes(method, self._query) or not log_context.current().actor:
            return
        action = audit_action(endpoint.operation_id)
        audit.record_denied(
            action=action,
            target=audit_target(action, self.request.path_info, self.kwargs),
            outcome=str((response.data or {}).get("code", response.status_code)),
        )

    def query(self, shape: type[_Shape]) -> _Shape:
        """Return the parsed query parameters, narrowed to the endpoint's query type."""
        if not isinstance(self._query, shape):
            raise TypeError(f"The endpoint's query type is {type(self._query).__name__}.")
        return self._query


def record_route(request: Request) -> None:
    """Store the route in the ASGI scope for the access log and the request metrics."""
    match = request._request.resolver_match
    scope: dict[str, Any] = getattr(request._request, "scope", {})
    scope[ROUTE_KEY] = match.route if match is not None else ""


def parse_body(request: Request, shape: type[_Shape], *, default: _Shape | None = None) -> _Shape:
    """Parse the JSON body, or return `default` if it is empty. Raises MalformedBody or UnknownField."""
    data = request._request.body
    if not data.strip() and default is not None:
        return default
    require_json(request)
    body: _Shape = read_body(data, shape)
    return body


def require_json(request: Request) -> None:
    """Reject any content type other than UTF-8 JSON. This also blocks cross-site form posts."""
    if request._request.content_type not in {JSON_TYPE, ""} or not is_utf8(request._request):
        content_type = request._request.META.get("CONTENT_TYPE", "")
        raise UnsupportedMediaType(content_type, f'the content type must be UTF-8 JSON, not "{content_type}"')


def parse_topic(path: Mapping[str, str]) -> TopicName:
    return TopicName(path["tenant"], path["namespace"], path["topic"])


def parse_namespace(path: Mapping[str, str]) -> dict[str, str]:
    return {part: validate_part(path[part], part) for part in ("tenant", "namespace")}


def parse_segment_id(path: Mapping[str, str], parameter: str = "segment_id") -> int:
    text = path[parameter]
    if not (text.isascii() and text.isdigit() and len(text) <= 19 and int(text) <= MAX_BIGINT):
        raise InvalidParameter(parameter=parameter, value=text[:100], problem="it must be a segment id")
    return int(text)
