"""Turn exceptions into HTTP responses."""

import logging
import uuid
from collections.abc import Sequence
from typing import Any

from django.conf import settings
from django.core.exceptions import PermissionDenied, RequestDataTooBig, TooManyFieldsSent
from django.db import InternalError, OperationalError
from django.http import Http404, HttpRequest, JsonResponse
from psycopg.errors import IdleInTransactionSessionTimeout
from rest_framework import exceptions
from rest_framework.response import Response

from scalable.api.core.request import MAX_EXCERPT_LENGTH, check_path, get_scope
from scalable.domain.errors import (
    CrossSiteRequest,
    FeatureUnsupported,
    Internal,
    InvalidName,
    InvalidParameter,
    MalformedBody,
    MessageTooLarge,
    ScalableError,
    TooManyRequests,
    Unauthenticated,
    Unavailable,
    UnknownPath,
    WebSocketRequired,
)
from scalable.storage.postgres import disk

logger = logging.getLogger(__name__)

RETRY_AFTER_SECONDS = 1
AUTHENTICATE_HEADER = 'Bearer realm="scalable"'
WRONG_METHOD = "method_not_allowed"
BAD_REQUEST = "bad_request"
INTERNAL = "internal"
PLAIN_HINTS = {
    WRONG_METHOD: "Use one of the methods in the Allow header.",
    BAD_REQUEST: "Check the request. Its Host header must be listed in SCALABLE_ALLOWED_HOSTS.",
    INTERNAL: "Retry later. See the node's log for the cause.",
}


def internal_error(error: BaseException) -> Internal | Unavailable:
    """Log an unexpected error. Return an error for the client that reveals only a log reference."""
    reference = uuid.uuid4().hex
    if is_transient(error):  # No traceback: an outage causes hundreds of these.
        # Only appends get DiskFull. A consumer must keep retrying, because acknowledgements free space.
        state = "has no disk space" if disk.detect_full(error) else "is unavailable or timed out"
        logger.warning("The database %s, reference %s: %s", state, reference, error)
        return Unavailable(reference=reference)

    logger.error("Unexpected error, reference %s", reference, exc_info=error)
    return Internal(reference=reference)


def is_transient(error: BaseException | None) -> bool:
    """Return whether this is a database error that a retry may resolve.

    psycopg classes an idle-in-transaction timeout as an internal error, but an overloaded node can cause
    it.
    """
    if isinstance(error, InternalError) and isinstance(error.__cause__, IdleInTransactionSessionTimeout):
        return True
    return isinstance(error, OperationalError)


def exception_handler(error: Exception, context: dict[str, Any]) -> Response:
    """Convert any exception from a view to an error response (DRF's EXCEPTION_HANDLER)."""
    if isinstance(error, ScalableError):
        return _build_response(error)

    translated = _translate_error(error, context)
    if translated is not None:
        status = error.status_code if isinstance(error, exceptions.APIException) else None
        return _build_response(translated, status=status)

    if isinstance(error, exceptions.APIException):
        return Response(_plain_body(str(error.default_code), str(error.detail)), error.status_code)
    return _build_response(internal_error(error))


def unknown_path(request: HttpRequest, exception: Exception) -> JsonResponse:
    """Respond to an unknown or malformed path (Django's handler404)."""
    if request.path_info.startswith("/ws/v2/scalable/"):
        return _require_websocket()

    try:
        check_path(get_scope(request), {})
        error: ScalableError = _refuse_classic(request) or no_such_path(request.path)
    except InvalidName as invalid:
        error = invalid
    return JsonResponse(error.to_json(), status=error.http_status)


def _refuse_classic(request: HttpRequest) -> FeatureUnsupported | None:
    """Refuse what only Pulsar can do. After a 404, Terraform retries a change or reports it as applied."""
    if request.path_info.startswith(("/admin/v2/non-persistent/", "/lookup/v2/topic/non-persistent/")):
        return FeatureUnsupported(feature="non-persistent topics", remedy="Use a persistent:// name.")
    if request.path_info.startswith("/admin/v2/persistent/") and request.method in {"PUT", "POST", "DELETE"}:
        feature = f"{request.method} {request.path[:MAX_EXCERPT_LENGTH]}"
        return FeatureUnsupported(feature=feature, remedy="Use the endpoints under /admin/v2/scalable.")
    return None


def no_such_path(path: str) -> UnknownPath:
    return UnknownPath(path=path[:MAX_EXCERPT_LENGTH])


def _require_websocket() -> JsonResponse:
    """Respond to a plain HTTP request for the path of a WebSocket."""
    error = WebSocketRequired()
    return JsonResponse(error.to_json(), status=error.http_status, headers={"Upgrade": "websocket"})


def bad_request(request: HttpRequest, exception: Exception) -> JsonResponse:
    """Respond to a request that Django rejects, such as one with a disallowed host (handler400)."""
    return JsonResponse(
        _plain_body(BAD_REQUEST, f"The request is invalid ({type(exception).__name__})."), status=400
    )


def method_not_allowed(method: str, allowed: Sequence[str]) -> JsonResponse:
    """Build the 405 response for a view that does not use DRF."""
    body = _plain_body(WRONG_METHOD, f'Method "{method}" not allowed.')
    return JsonResponse(body, status=405, headers={"Allow": ", ".join(allowed)})


def describe_failure(error: BaseException | None) -> tuple[int, dict[str, Any]]:
    """Return the status and body for an exception outside DRF. Django has already logged it."""
    if error is not None and is_transient(error):
        translated = internal_error(error)
        return translated.http_status, translated.to_json()
    return 500, _plain_body(INTERNAL, "Internal server error.")


def _build_response(error: ScalableError, *, status: int | None = None) -> Response:
    status = status or error.http_status
    return Response(error.to_json(), status=status, headers=headers_for(error, status))


def headers_for(error: ScalableError, status: int) -> dict[str, str]:
    """Return the WWW-Authenticate or Retry-After header, if the error needs one."""
    if isinstance(error, Unauthenticated):
        return {"WWW-Authenticate": AUTHENTICATE_HEADER}
    if isinstance(error, TooManyRequests):
        return {"Retry-After": str(max(RETRY_AFTER_SECONDS, round(error.retry_after_seconds)))}
    return {"Retry-After": str(RETRY_AFTER_SECONDS)} if status == 503 else {}


def _translate_error(error: Exception, context: dict[str, Any]) -> ScalableError | None:
    match error:
        case exceptions.AuthenticationFailed() | exceptions.NotAuthenticated():
            return Unauthenticated(problem=str(error.detail))
        case exceptions.PermissionDenied() | PermissionDenied():
            # Only the CSRF check of session authentication raises these.
            return CrossSiteRequest(problem=str(error).removeprefix("CSRF Failed: ").rstrip("."))
        case exceptions.ParseError() | exceptions.UnsupportedMediaType():
            return MalformedBody(problem=str(error.detail))
        case Http404():
            return no_such_path(str(getattr(context.get("request"), "path", "")))
        case RequestDataTooBig():
            return MessageTooLarge(size_bytes=-1, limit_bytes=-1)
        case TooManyFieldsSent():
            limit = settings.DATA_UPLOAD_MAX_NUMBER_FIELDS
            return InvalidParameter(
                parameter="query", value="...", problem=f"it has more than {limit} parameters"
            )
        case _:
            return None


def _plain_body(code: str, reason: str) -> dict[str, Any]:
    return {"reason": reason, "code": code, "fields": {}, "hint": PLAIN_HINTS.get(code, "")}
