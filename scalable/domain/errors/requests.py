"""Errors in the form of a request, and in its idempotency key."""

from typing import Any

from scalable.domain.errors.base import (
    Conflict,
    InvalidRequest,
    NotAllowed,
    NotFound,
    PreconditionFailed,
    ScalableError,
)


class UnknownPath(NotFound):
    code = "unknown_path"
    message_template = "No endpoint exists at {path}."
    hint_template = "Check the URL. Topic endpoints are disabled when SCALABLE_TOPICS_ENABLED=false."
    path: str


class ReadOnly(NotAllowed):
    code = "read_only"
    message_template = "This server is read-only."
    hint_template = "Only reads and previews are allowed. Unset SCALABLE_READ_ONLY to allow changes."


class IdempotencyKeyReused(ScalableError):
    code = "idempotency_key_reused"
    http_status = 422
    message_template = "Idempotency key {key!r} was already used for a different request."
    hint_template = "Use a new key for each request. A retry must have the same key, path and body."
    key: str


class IdempotencyKeyBusy(Conflict):
    code = "idempotency_key_busy"
    message_template = "The request with idempotency key {key!r} is still in progress."
    hint_template = "Retry shortly with the same key to get its response."
    key: str


class IdempotencyResponseLost(Conflict):
    code = "idempotency_response_lost"
    message_template = "The request with idempotency key {key!r} was executed, but its response was lost."
    hint_template = "Do not resend the request. Read the affected resource to see the result."
    key: str


class InvalidName(InvalidRequest):
    code = "invalid_name"
    message_template = "Invalid {field} {value!r}: {problem}."
    hint_template = "Names have 1 to 255 characters and no control characters, and are not '.' or '..'."
    field: str
    value: str
    problem: str


class InvalidParameter(InvalidRequest):
    """`rule` and `limit` are as in `malformed_body`."""

    code = "invalid_parameter"
    message_template = "Invalid value {value!r} for parameter {parameter}: {problem}."
    hint_template = "See the API reference for the allowed values."
    parameter: str
    value: Any
    problem: str
    rule: str = ""
    limit: float | None = None


class InvalidFilter(PreconditionFailed):
    code = "invalid_filter"
    message_template = "Invalid filter {filter!r}: {problem}."
    hint_template = "Pass property=key=value once for each required property."
    filter: str
    problem: str


class UnknownField(InvalidRequest):
    code = "unknown_field"
    message_template = "Unknown field {field!r}."
    hint_template = "Known fields: {known}."
    field: str
    known: list[str]


class MalformedBody(InvalidRequest):
    """If known, `field` is the value's path, and `rule` is the JSON Schema keyword of the crossed `limit`."""

    code = "malformed_body"
    message_template = "Malformed request body: {problem}."
    hint_template = "Send JSON that matches the endpoint's schema."
    problem: str
    field: str = ""
    rule: str = ""
    limit: float | None = None


class AlreadyExists(Conflict):
    """The answer to a request with `createOnly=true`."""

    code = "already_exists"
    message_template = "{problem}."
    hint_template = "Nothing was changed. Edit the existing one instead."
    problem: str


class BodyTooSlow(ScalableError):
    code = "body_too_slow"
    http_status = 408
    message_template = (
        "The request body timed out after {limit_seconds} seconds with {size_bytes} bytes received."
    )
    hint_template = "Send the complete body without pausing."
    size_bytes: int
    limit_seconds: float
