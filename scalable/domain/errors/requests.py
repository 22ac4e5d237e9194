"""Errors that only the REST API returns."""

from __future__ import annotations

from scalable.domain.errors.base import ScalableError


class UnknownPath(ScalableError):
    """No endpoint exists at {path}."""

    code = "unknown_path"
    hint_template = "Check the URL. Topic endpoints are disabled when SCALABLE_TOPICS_ENABLED=false."
    path: str


class ReadOnly(ScalableError):
    """This server is read-only."""

    code = "read_only"
    hint_template = "Only reads and previews are allowed. Unset SCALABLE_READ_ONLY to allow changes."


class ClusterNotFound(ScalableError):
    """Cluster {cluster!r} does not exist."""

    code = "cluster_not_found"
    hint_template = "Omit the cluster list, or use the only cluster, {known}."
    cluster: str
    known: str


class SegmentNotLoaded(ScalableError):
    """Storage for segment {segment_id} is currently unavailable."""

    code = "segment_not_loaded"
    hint_template = "The segment is being created or deleted. Retry after a short delay."
    segment_id: int


class CursorInUse(ScalableError):
    """Subscription {subscription} still uses its cursor on segment {segment_id}."""

    code = "cursor_in_use"
    hint_template = "Delete the subscription instead. Only unused cursors can be deleted individually."
    subscription: str
    segment_id: int


class IdempotencyKeyReused(ScalableError):
    """Idempotency key {key!r} was already used for a different request."""

    code = "idempotency_key_reused"
    hint_template = "Use a new key for each request. A retry must have the same key, path and body."
    key: str


class IdempotencyKeyBusy(ScalableError):
    """The request with idempotency key {key!r} is still in progress."""

    code = "idempotency_key_busy"
    hint_template = "Retry shortly with the same key to get its response."
    key: str


class IdempotencyResponseLost(ScalableError):
    """The request with idempotency key {key!r} was executed, but its response was lost."""

    code = "idempotency_response_lost"
    hint_template = "Do not resend the request. Read the affected resource to see the result."
    key: str


class IdempotencyKeysFull(ScalableError):
    """The limit of {limit} stored idempotency keys has been reached."""

    code = "idempotency_keys_full"
    hint_template = "Retry later, or send the request without a key."
    limit: int


class OperationNotRetriable(ScalableError):
    """Operation {operation_id} cannot be retried: {problem}."""

    code = "operation_not_retriable"
    hint_template = "Check the operation's status. Only failed or aborted operations can be retried."
    operation_id: str
    problem: str
