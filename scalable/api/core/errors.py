"""Map errors to HTTP responses and WebSocket close codes.

Most close codes are 4000 plus the equivalent HTTP status.
"""

import logging
import uuid
from collections.abc import Sequence
from typing import Any, NamedTuple

from django.conf import settings
from django.core.exceptions import PermissionDenied, RequestDataTooBig, TooManyFieldsSent
from django.db import InternalError, OperationalError
from django.http import Http404, HttpRequest, JsonResponse
from psycopg.errors import IdleInTransactionSessionTimeout
from rest_framework import exceptions
from rest_framework.response import Response

from scalable.api.core.request import MAX_EXCERPT_LENGTH, check_path
from scalable.domain.errors import (
    CrossSiteRequest,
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
)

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


class ErrorResponse(NamedTuple):
    """The HTTP status and the WebSocket close code of an error."""

    status: int
    close_code: int


ERROR_RESPONSES: dict[str, ErrorResponse] = {
    # Malformed input.
    "batch_invalid": ErrorResponse(400, 4400),
    "frame_invalid": ErrorResponse(400, 4400),
    "frame_unknown_type": ErrorResponse(400, 4400),
    "invalid_boundaries": ErrorResponse(400, 4400),
    "weak_password": ErrorResponse(400, 4400),
    "invalid_name": ErrorResponse(400, 4400),
    "invalid_parameter": ErrorResponse(400, 4400),
    "invalid_range": ErrorResponse(400, 4400),
    "malformed_load_report": ErrorResponse(400, 4400),
    "malformed_policy": ErrorResponse(400, 4400),
    "position_invalid": ErrorResponse(400, 4400),
    "unknown_field": ErrorResponse(400, 4400),
    "malformed_body": ErrorResponse(400, 4400),
    "protocol_unsupported": ErrorResponse(400, 4426),
    "hello_missing": ErrorResponse(400, 4425),
    # Authentication and authorization.
    "subscription_reserved": ErrorResponse(403, 4403),
    "unauthenticated": ErrorResponse(401, 4401),
    "forbidden": ErrorResponse(403, 4403),
    "cross_site_request": ErrorResponse(403, 4403),
    "read_only": ErrorResponse(403, 4403),
    # Missing resources.
    "attached_cluster_not_found": ErrorResponse(404, 4404),
    "peer_not_found": ErrorResponse(404, 4404),
    "replication_not_found": ErrorResponse(404, 4404),
    "schedule_not_found": ErrorResponse(404, 4404),
    "job_file_not_found": ErrorResponse(404, 4404),
    "migration_not_found": ErrorResponse(404, 4404),
    "source_not_found": ErrorResponse(404, 4404),
    "job_not_found": ErrorResponse(404, 4404),
    "namespace_not_found": ErrorResponse(404, 4404),
    "node_not_found": ErrorResponse(404, 4404),
    "operation_not_found": ErrorResponse(404, 4404),
    "segment_not_found": ErrorResponse(404, 4404),
    "segment_store_missing": ErrorResponse(404, 4404),
    "subscription_not_found": ErrorResponse(404, 4404),
    "tenant_not_found": ErrorResponse(404, 4404),
    "token_not_found": ErrorResponse(404, 4404),
    "user_not_found": ErrorResponse(404, 4404),
    "topic_not_found": ErrorResponse(404, 4404),
    "transaction_unknown": ErrorResponse(404, 4404),
    "unknown_path": ErrorResponse(404, 4404),
    "topic_deleted": ErrorResponse(404, 4410),
    # Conflicts.
    "attachment_conflict": ErrorResponse(409, 4409),
    "peer_in_use": ErrorResponse(409, 4409),
    "replication_pending": ErrorResponse(409, 4409),
    "batch_partly_duplicate": ErrorResponse(409, 4409),
    "checkpoint_superseded": ErrorResponse(409, 4409),
    "consumer_stalled": ErrorResponse(409, 4409),
    "dead_letter_failed": ErrorResponse(409, 4409),
    "cursor_in_use": ErrorResponse(409, 4409),
    "cursor_reset": ErrorResponse(409, 4409),
    "database_rolled_back": ErrorResponse(409, 4409),
    "epoch_mismatch": ErrorResponse(409, 4409),
    "generation_superseded": ErrorResponse(409, 4409),
    "idempotency_response_lost": ErrorResponse(409, 4409),
    "idempotency_key_busy": ErrorResponse(409, 4409),
    "idempotency_key_reused": ErrorResponse(422, 4422),
    "job_busy": ErrorResponse(409, 4409),
    "copy_mismatch": ErrorResponse(409, 4409),
    "migration_state_conflict": ErrorResponse(409, 4409),
    "source_in_use": ErrorResponse(409, 4409),
    "topic_migrating": ErrorResponse(409, 4409),
    "topic_name_reserved": ErrorResponse(409, 4409),
    "job_ended": ErrorResponse(409, 4409),
    "key_sharing_mismatch": ErrorResponse(409, 4409),
    "last_attempt_shared": ErrorResponse(409, 4409),
    "lease_lost": ErrorResponse(409, 4409),
    "namespace_deleting": ErrorResponse(409, 4409),
    "topic_in_use": ErrorResponse(409, 4409),
    "subscription_in_use": ErrorResponse(409, 4409),
    "namespace_not_empty": ErrorResponse(409, 4409),
    "operation_aborted": ErrorResponse(409, 4409),
    "operation_not_abortable": ErrorResponse(409, 4409),
    "operation_not_retriable": ErrorResponse(409, 4409),
    "replication_conflict": ErrorResponse(409, 4409),
    "replication_source_taken": ErrorResponse(409, 4409),
    "replication_rejected": ErrorResponse(422, 4422),
    "segment_claimed": ErrorResponse(409, 4409),
    "segment_not_owned": ErrorResponse(409, 4409),
    "segment_terminated": ErrorResponse(409, 4409),
    "session_superseded": ErrorResponse(409, 4423),
    "stored_batch_lost": ErrorResponse(409, 4409),
    "stream_broken": ErrorResponse(409, 4409),
    "subscription_type_mismatch": ErrorResponse(409, 4409),
    "tenant_exists": ErrorResponse(409, 4409),
    "user_exists": ErrorResponse(409, 4409),
    "user_protected": ErrorResponse(409, 4409),
    "tenant_not_empty": ErrorResponse(409, 4409),
    "term_superseded": ErrorResponse(409, 4409),
    "topic_exists": ErrorResponse(409, 4409),
    "transaction_aborted": ErrorResponse(409, 4409),
    "transaction_committed": ErrorResponse(409, 4409),
    "transaction_conflict": ErrorResponse(409, 4409),
    "transaction_epoch_committed": ErrorResponse(409, 4409),
    "transaction_expired": ErrorResponse(409, 4409),
    # Failed preconditions.
    "owned_by_pulsar": ErrorResponse(412, 4412),
    "topic_not_attached": ErrorResponse(412, 4412),
    "topic_not_managed": ErrorResponse(412, 4412),
    "change_unsupported": ErrorResponse(412, 4412),
    "peer_invalid": ErrorResponse(412, 4412),
    "secret_key_required": ErrorResponse(412, 4412),
    "credential_unreadable": ErrorResponse(412, 4412),
    "access_quota_exceeded": ErrorResponse(412, 4412),
    "cluster_not_found": ErrorResponse(412, 4412),
    "bucket_count_unchanged": ErrorResponse(412, 4412),
    "invalid_bucket_count": ErrorResponse(412, 4412),
    "invalid_filter": ErrorResponse(412, 4412),
    "invalid_initial_segments": ErrorResponse(412, 4412),
    "namespace_protected": ErrorResponse(412, 4412),
    "policy_invalid": ErrorResponse(412, 4412),
    "source_not_migratable": ErrorResponse(412, 4412),
    "pulsar_not_configured": ErrorResponse(412, 4412),
    "pulsar_refused": ErrorResponse(412, 4412),
    "segment_not_active": ErrorResponse(412, 4412),
    "segment_not_prunable": ErrorResponse(412, 4412),
    "segment_too_narrow": ErrorResponse(412, 4412),
    "too_many_buckets": ErrorResponse(412, 4412),
    "too_many_parts": ErrorResponse(412, 4412),
    "segments_protected": ErrorResponse(412, 4412),
    "segments_not_adjacent": ErrorResponse(412, 4412),
    "tenant_protected": ErrorResponse(412, 4412),
    "topics_disabled": ErrorResponse(412, 4412),
    "transaction_limit_exceeded": ErrorResponse(412, 4412),
    "transaction_sequence_used": ErrorResponse(409, 4409),
    "transaction_too_large": ErrorResponse(412, 4412),
    # Limits.
    "batch_too_large": ErrorResponse(413, 4413),
    "frame_too_large": ErrorResponse(413, 4413),
    "message_too_large": ErrorResponse(413, 4413),
    "body_too_slow": ErrorResponse(408, 4408),
    "permits_exceeded": ErrorResponse(429, 4429),
    "too_many_requests": ErrorResponse(429, 4429),
    "quota_exceeded": ErrorResponse(507, 4507),
    "disk_full": ErrorResponse(507, 4507),
    "reader_too_slow": ErrorResponse(503, 4408),
    "operation_wait_limit": ErrorResponse(202, 4408),
    # Redirects and server errors.
    "not_leader": ErrorResponse(421, 4421),
    "no_leader": ErrorResponse(503, 4503),
    "pulsar_unavailable": ErrorResponse(503, 4503),
    "segment_not_loaded": ErrorResponse(503, 4503),
    "idempotency_keys_full": ErrorResponse(503, 4503),
    "unavailable": ErrorResponse(503, 4503),
    "internal": ErrorResponse(500, 4500),
    "layout_corrupt": ErrorResponse(500, 4500),
    "unrecognised": ErrorResponse(502, 4500),
}


def response_for(error: ScalableError) -> ErrorResponse:
    return ERROR_RESPONSES[error.code]


def close_code_for(error: ScalableError) -> int:
    return response_for(error).close_code


def internal_error(error: BaseException) -> Internal | Unavailable:
    """Log an unexpected error. Return an error for the client that reveals only a log reference."""
    reference = uuid.uuid4().hex
    if is_transient(error):  # No traceback: an outage causes hundreds of these.
        logger.warning("The database is unavailable or timed out, reference %s: %s", reference, error)
        return Unavailable(reference=reference)
    logger.error("Unexpected error, reference %s", reference, exc_info=error)
    return Internal(reference=reference)


def is_transient(error: BaseException | None) -> bool:
    """Return whether this is a database error that a retry may resolve.

    psycopg classes an idle-in-transaction timeout as an internal error, but an overloaded node can cause
    it.
    """
    timed_out = isinstance(error, InternalError) and isinstance(
        error.__cause__, IdleInTransactionSessionTimeout
    )
    return timed_out or isinstance(error, OperationalError)


def exception_handler(error: Exception, context: dict[str, Any]) -> Response:
    """Convert any exception from a view to an error response (DRF's EXCEPTION_HANDLER)."""
    if isinstance(error, ScalableError):
        return _build_response(error)
    translated = _translate_error(error, context)
    if translated is not None:
        return _build_response(
            translated, status=error.status_code if isinstance(error, exceptions.APIException) else None
        )
    if isinstance(error, exceptions.APIException):
        return Response(_plain_body(str(error.default_code), str(error.detail)), error.status_code)
    return _build_response(internal_error(error))


def unknown_path(request: HttpRequest, exception: Exception) -> JsonResponse:
    """Respond to an unknown or malformed path (Django's handler404)."""
    try:
        check_path(request)
        error: ScalableError = no_such_path(request.path)
    except InvalidName as invalid:
        error = invalid
    return JsonResponse(error.to_json(), status=response_for(error).status)


def no_such_path(path: str) -> UnknownPath:
    return UnknownPath(path=path[:MAX_EXCERPT_LENGTH])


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
        return response_for(translated).status, translated.to_json()
    return 500, _plain_body(INTERNAL, "Internal server error.")


def _build_response(error: ScalableError, *, status: int | None = None) -> Response:
    status = status or response_for(error).status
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
