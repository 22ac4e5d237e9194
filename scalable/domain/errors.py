"""The errors that the server and the SDK share, and their JSON form.

To add an error, write one class here. The API, the SDK's exports and the table in
docs/reference/protocol.md follow from it. A docstring is optional: the table adds it to the hint.
"""

from __future__ import annotations

from collections.abc import Mapping
from inspect import get_annotations
from typing import Any, ClassVar, dataclass_transform

BY_CODE: dict[str, type[ScalableError]] = {}
"""The errors of this module. It never holds an application's subclasses."""

_SKIP_CORRUPT_HINT = (
    "To drop a corrupt or lost batch for all readers, "
    "run `scalable-topics messages skip-corrupt TOPIC {segment_id} {offset}`."
)

_MAX_FIELD_LENGTH = 1_000
"""Longer field values are truncated so that an error never echoes a large input."""


@dataclass_transform(kw_only_default=True, eq_default=False)
class ScalableError(Exception):
    """Base class for all Scalable Topics errors.

    A subclass declares its fields as annotations and accepts them as keyword arguments. They fill in its
    `message_template` and `hint_template`. Applications can subclass any error, and inherit its fields.

    Attributes:
        code: A stable identifier, such as `topic_not_found`.
        http_status: The status of a REST response with this error.
        close_code: The code with which this error closes a WebSocket. By default, 4000 plus the status.
        fields: The error's details by name. Each declared field is also an attribute.
        reason: A message that describes the failure.
        hint: A suggested remedy.
    """

    code: ClassVar[str] = ""
    http_status: ClassVar[int] = 500
    close_code: ClassVar[int] = 4500
    message_template: ClassVar[str] = ""
    hint_template: ClassVar[str] = ""
    _field_names: ClassVar[tuple[str, ...]] = ()
    fields: dict[str, Any]
    reason: str
    hint: str

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        declared = vars(cls)
        if "http_status" in declared and "close_code" not in declared:
            cls.close_code = 4000 + cls.http_status
        inherited = [name for base in cls.__bases__ for name in getattr(base, "_field_names", ())]
        own = [name for name, kind in get_annotations(cls).items() if "ClassVar" not in str(kind)]
        cls._field_names = tuple(dict.fromkeys(inherited + own))
        if cls.__module__ == __name__ and "code" in declared and BY_CODE.setdefault(cls.code, cls) is not cls:
            raise TypeError(f"error code {cls.code!r} is used twice")

    def __init__(self, **fields: Any) -> None:
        self._set_fields({**self._defaults(), **{name: _truncate(value) for name, value in fields.items()}})
        self.reason = self.message_template.format_map(self.fields)
        self.hint = self.hint_template.format_map(self.fields)
        super().__init__(self.reason)

    def __reduce__(self) -> tuple[Any, ...]:
        # By default, unpickling would pass `args` to `__init__`, which takes only keywords.
        return Exception.__new__, (type(self), *self.args), vars(self)

    @classmethod
    def field_names(cls) -> tuple[str, ...]:
        """Return the field names in declaration order."""
        return cls._field_names

    @classmethod
    def required_fields(cls) -> set[str]:
        """Return the names of the fields that have no default."""
        return set(cls.field_names()) - set(cls._defaults())

    @classmethod
    def _defaults(cls) -> dict[str, Any]:
        return {name: getattr(cls, name) for name in cls.field_names() if hasattr(cls, name)}

    def _set_fields(self, fields: dict[str, Any]) -> None:
        mismatched = set(fields) ^ set(self.field_names())
        if mismatched:
            raise TypeError(f"{type(self).__name__}: missing or unknown fields {sorted(mismatched)}")
        self.fields = fields
        for name, value in fields.items():
            setattr(self, name, value)

    def to_json(self) -> dict[str, Any]:
        """Return the body used in REST error responses and error frames."""
        return {"code": self.code, "reason": self.reason, "fields": self.fields, "hint": self.hint}


def _truncate(value: Any) -> Any:
    """Truncate a long string, or each long string in a list."""
    if isinstance(value, str) and len(value) > _MAX_FIELD_LENGTH:
        return f"{value[:_MAX_FIELD_LENGTH]}…"
    return [_truncate(item) for item in value] if isinstance(value, list) else value


def error_from_json(body: Mapping[str, Any]) -> ScalableError:
    """Rebuild an error from its JSON form.

    An unknown code or a missing required field results in `UnrecognisedError`. Unknown fields, which a
    newer server may add, are preserved in `fields`.
    """
    error_class = BY_CODE.get(str(body.get("code", "")))
    fields = dict(body.get("fields") or {})
    if error_class is None or not error_class.required_fields() <= set(fields):
        return UnrecognisedError(
            original_code=str(body.get("code", "")),
            original_reason=str(body.get("reason", "")),
            original_fields=fields,
        )
    error = error_class(**{name: fields[name] for name in error_class.field_names() if name in fields})
    error.fields |= fields
    error.reason, error.hint = str(body.get("reason", error.reason)), str(body.get("hint", error.hint))
    error.args = (error.reason,)
    return error


# Categories, which supply the HTTP status. An error that fits none sets `http_status` itself.


class InvalidRequest(ScalableError):
    """The request is malformed. Sending it again cannot succeed."""

    http_status = 400


class NotAllowed(ScalableError):
    """The caller may not do this."""

    http_status = 403


class NotFound(ScalableError):
    """A resource does not exist."""

    http_status = 404


class Conflict(ScalableError):
    """The request conflicts with the current state of a resource."""

    http_status = 409


class PreconditionFailed(ScalableError):
    """The request is well formed, but a rule or a limit forbids it."""

    http_status = 412


class TooLarge(ScalableError):
    """A message, batch or frame exceeds a size limit."""

    http_status = 413


class TemporaryFailure(ScalableError):
    """The server cannot serve the request at the moment."""

    http_status = 503


# Failures of the server


class UnrecognisedError(ScalableError):
    """The response came from a proxy or a newer server."""

    code = "unrecognised"
    http_status = 502
    close_code = 4500
    message_template = "The server returned error {original_code!r}: {original_reason}"
    hint_template = "This client does not recognise the error. Upgrade it to match the server."
    original_code: str
    original_reason: str
    original_fields: dict[str, Any]


class Internal(ScalableError):
    code = "internal"
    http_status = 500
    message_template = "An internal server error occurred (reference {reference})."
    hint_template = "Retry the request. Search the server log for the reference to find the cause."
    reference: str


class Unavailable(TemporaryFailure):
    code = "unavailable"
    message_template = "The database is unreachable or a lock timed out (reference {reference})."
    hint_template = "Retry the request after a short delay."
    reference: str


# REST requests


class UnknownPath(NotFound):
    code = "unknown_path"
    message_template = "No endpoint exists at {path}."
    hint_template = "Check the URL. Topic endpoints are disabled when SCALABLE_TOPICS_ENABLED=false."
    path: str


class ReadOnly(NotAllowed):
    code = "read_only"
    message_template = "This server is read-only."
    hint_template = "Only reads and previews are allowed. Unset SCALABLE_READ_ONLY to allow changes."


class ClusterNotFound(PreconditionFailed):
    code = "cluster_not_found"
    message_template = "Cluster {cluster!r} does not exist."
    hint_template = "Omit the cluster list, or use the only cluster, {known}."
    cluster: str
    known: str


class SegmentNotLoaded(TemporaryFailure):
    code = "segment_not_loaded"
    message_template = "Storage for segment {segment_id} is currently unavailable."
    hint_template = "The segment is being created or deleted. Retry after a short delay."
    segment_id: int


class CursorInUse(Conflict):
    code = "cursor_in_use"
    message_template = "Subscription {subscription} still uses its cursor on segment {segment_id}."
    hint_template = "Delete the subscription instead. Only unused cursors can be deleted individually."
    subscription: str
    segment_id: int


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


class IdempotencyKeysFull(TemporaryFailure):
    code = "idempotency_keys_full"
    message_template = "The limit of {limit} stored idempotency keys has been reached."
    hint_template = "Retry later, or send the request without a key."
    limit: int


class OperationNotRetriable(Conflict):
    code = "operation_not_retriable"
    message_template = "Operation {operation_id} cannot be retried: {problem}."
    hint_template = "Check the operation's status. Only failed or aborted operations can be retried."
    operation_id: str
    problem: str


# Tenants, namespaces, topics, layouts, policies and operations


class TopicNotFound(NotFound):
    """A client stops, and reports `topic_deleted` if the topic existed earlier."""

    code = "topic_not_found"
    message_template = "Topic {topic} does not exist."
    hint_template = "Check the name against the namespace's topic list, or create the topic first."
    topic: str


class TopicExists(Conflict):
    code = "topic_exists"
    message_template = "Topic {topic} already exists."
    hint_template = "Choose another name, or delete the topic first."
    topic: str


class TopicNameReserved(Conflict):
    """See [Handle dead letters](docs/how-to/work-queues.md#handle-dead-letters)."""

    code = "topic_name_reserved"
    message_template = (
        "{dead_letter_topic} would appear to hold dead letters of {topic}, but {role} can write to it."
    )
    hint_template = "Choose another name, or delete that dead-letter topic after you redrive its messages."
    topic: str
    dead_letter_topic: str
    role: str


class TopicDeleted(NotFound):
    """A client must not recreate the topic automatically."""

    code = "topic_deleted"
    close_code = 4410
    message_template = "Topic {topic} was deleted."
    hint_template = "Close this client. If the topic is recreated, connect with a new one."
    topic: str


class TopicInUse(Conflict):
    code = "topic_in_use"
    message_template = "Topic {topic} is in use by {clients}."
    hint_template = "Close these clients, or pass force=true (--force) to disconnect them."
    topic: str
    clients: str


class SubscriptionInUse(Conflict):
    code = "subscription_in_use"
    message_template = "Subscription {subscription} is in use by {clients}."
    hint_template = "Close these consumers, or pass force=true (--force) to disconnect them."
    subscription: str
    clients: str


class NamespaceNotFound(NotFound):
    code = "namespace_not_found"
    message_template = "Namespace {namespace} does not exist."
    hint_template = "Create the namespace first."
    namespace: str


class NamespaceNotEmpty(Conflict):
    code = "namespace_not_empty"
    message_template = "Namespace {namespace} still has {topics} topics."
    hint_template = "Delete the topics first, or pass force=true to delete them with the namespace."
    namespace: str
    topics: int


class NamespaceDeleting(Conflict):
    code = "namespace_deleting"
    message_template = "Namespace {namespace} is being deleted."
    hint_template = "It accepts no new topics. Repeat the delete request to wait for completion."
    namespace: str


class NamespaceProtected(PreconditionFailed):
    code = "namespace_protected"
    message_template = "Namespace {namespace} is reserved for the system and cannot be changed."
    hint_template = "Use a tenant other than 'system'."
    namespace: str


class TopicsDisabled(PreconditionFailed):
    code = "topics_disabled"
    message_template = (
        "Scalable topics are disabled, so the {topics} topics in namespace {namespace} cannot be deleted."
    )
    hint_template = "Start the node with SCALABLE_TOPICS_ENABLED=true to delete them."
    namespace: str
    topics: int


class TenantNotFound(NotFound):
    code = "tenant_not_found"
    message_template = "Tenant {tenant} does not exist."
    hint_template = "Create the tenant first."
    tenant: str


class TenantExists(Conflict):
    code = "tenant_exists"
    message_template = "Tenant {tenant} already exists."
    hint_template = "Choose another name, or update the existing tenant."
    tenant: str


class TenantNotEmpty(Conflict):
    code = "tenant_not_empty"
    message_template = "Tenant {tenant} still has {namespaces} namespaces."
    hint_template = "Delete its namespaces first."
    tenant: str
    namespaces: int


class TenantProtected(PreconditionFailed):
    code = "tenant_protected"
    message_template = "Tenant {tenant} is reserved for the system and cannot be changed."
    hint_template = "Use another tenant. Permissions cannot be granted on the 'system' tenant."
    tenant: str


class TokenNotFound(NotFound):
    code = "token_not_found"
    message_template = "Token {token_id} does not exist."
    hint_template = "List the tokens to check the ID. A token's ID is its 'jti' claim."
    token_id: str


class AccessQuotaExceeded(PreconditionFailed):
    code = "access_quota_exceeded"
    message_template = "The limit of {limit} {kind} has been reached."
    hint_template = (
        "For grants, revoke unused ones or replace topic grants with a namespace grant. "
        "For tokens, set a time to live: a revoked token counts until it expires. "
        "For users, delete unused accounts."
    )
    kind: str
    limit: int


class InvalidName(InvalidRequest):
    code = "invalid_name"
    message_template = "Invalid {field} {value!r}: {problem}."
    hint_template = "Names have 1 to 255 characters and no control characters, and are not '.' or '..'."
    field: str
    value: str
    problem: str


class InvalidParameter(InvalidRequest):
    code = "invalid_parameter"
    message_template = "Invalid value {value!r} for parameter {parameter}: {problem}."
    hint_template = "See the API reference for the allowed values."
    parameter: str
    value: Any
    problem: str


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
    code = "malformed_body"
    message_template = "Malformed request body: {problem}."
    hint_template = "Send JSON that matches the endpoint's schema."
    problem: str


class SegmentNotFound(NotFound):
    code = "segment_not_found"
    message_template = "Segment {segment_id} does not exist in this topic."
    hint_template = "Get the topic to list its current segments. This one may have been pruned."
    segment_id: int


class RebucketSegmentNotFound(SegmentNotFound):
    """A rebucket reports this instead of `segment_not_found`, with the status that Pulsar uses."""

    code = "rebucket_segment_not_found"
    http_status = 412
    segment_id: int


class SegmentNotActive(PreconditionFailed):
    code = "segment_not_active"
    message_template = (
        "Segment {segment_id} is sealed. Only active segments can be split, merged or rebucketed."
    )
    hint_template = "Use its children instead: {child_ids}."
    segment_id: int
    child_ids: list[int]


class SegmentsNotAdjacent(PreconditionFailed):
    code = "segments_not_adjacent"
    message_template = (
        "Segments {segment_ids} cannot be merged: a merge needs two or more distinct, adjacent segments."
    )
    hint_template = "Choose segments with contiguous hash ranges. The hash space does not wrap around."
    segment_ids: list[int]


class SegmentTooNarrow(PreconditionFailed):
    code = "segment_too_narrow"
    message_template = "Segment {segment_id} covers a single hash ({hash_range}) and cannot be split."
    hint_template = "All of its keys have the same 16-bit hash. Spread the load over more keys."
    segment_id: int
    hash_range: str


class InvalidBucketCount(PreconditionFailed):
    code = "invalid_bucket_count"
    message_template = "A segment cannot have {bucket_count} entry buckets."
    hint_template = "Use a bucket count between 1 and {limit}."
    bucket_count: int
    limit: int


class BucketCountUnchanged(PreconditionFailed):
    code = "bucket_count_unchanged"
    message_template = "Segment {segment_id} already has {bucket_count} entry buckets."
    hint_template = "Choose a different bucket count."
    segment_id: int
    bucket_count: int


class TooManyBuckets(PreconditionFailed):
    code = "too_many_buckets"
    message_template = "The topic would have {count} entry buckets, which exceeds the limit of {limit}."
    hint_template = "Request fewer buckets, or reduce the bucket count of other segments first."
    count: int
    limit: int


class TooManyParts(PreconditionFailed):
    code = "too_many_parts"
    message_template = "A single split or merge cannot involve {count} segments."
    hint_template = "Use at most {limit} segments per split or merge. Use several operations for more."
    count: int
    limit: int


class SegmentsProtected(PreconditionFailed):
    code = "segments_protected"
    message_template = "Topic {topic} is reserved for the system and cannot be changed."
    hint_template = "Use a topic outside the 'system' tenant. The load pipeline depends on system topics."
    topic: str


class InvalidBoundaries(InvalidRequest):
    code = "invalid_boundaries"
    message_template = "Invalid split boundaries {boundaries} for range {hash_range}: {problem}."
    hint_template = (
        "List the start hash of each child except the first, in ascending order within the segment's range."
    )
    boundaries: list[int]
    hash_range: str
    problem: str


class InvalidRange(InvalidRequest):
    code = "invalid_range"
    message_template = "Invalid hash range {start}..{end}: {problem}."
    hint_template = "Use an inclusive range within 0..65535."
    start: int
    end: int
    problem: str


class InvalidInitialSegments(PreconditionFailed):
    code = "invalid_initial_segments"
    message_template = "A topic cannot be created with {count} segments."
    hint_template = "Use between 1 and {limit} initial segments."
    count: int
    limit: int


class SegmentNotPrunable(PreconditionFailed):
    code = "segment_not_prunable"
    message_template = "Segment {segment_id} cannot be pruned: {problem}."
    hint_template = "Prune only sealed segments, and parents before their children."
    segment_id: int
    problem: str


class LayoutCorrupt(ScalableError):
    code = "layout_corrupt"
    http_status = 500
    message_template = "The layout violates an invariant: {problem}."
    hint_template = "Nothing was changed. This is a server bug; see the server log for details."
    problem: str


class MalformedPolicy(InvalidRequest):
    code = "malformed_policy"
    message_template = "Invalid value {value} for policy field {field}: {problem}."
    hint_template = "See the autoscaling policy reference. Omit a field to inherit its value."
    field: str
    value: str
    problem: str


class PolicyInvalid(PreconditionFailed):
    code = "policy_invalid"
    message_template = "The effective policy is invalid: {problem}."
    hint_template = (
        "Check the effective policy. Omitted fields are inherited from the namespace, profile or defaults."
    )
    problem: str
    violations: list[str]


class MalformedLoadReport(InvalidRequest):
    code = "malformed_load_report"
    message_template = "Malformed load report: {problem}."
    hint_template = (
        "Send rates as finite, non-negative numbers, and windows and times as integer milliseconds."
    )
    problem: str


class SegmentClaimed(Conflict):
    code = "segment_claimed"
    message_template = "Segment {segment_id} is claimed by the unfinished operation {operation_id}."
    hint_template = "Wait for that operation to finish, or abort it."
    segment_id: int
    operation_id: str


class EpochMismatch(Conflict):
    code = "epoch_mismatch"
    message_template = (
        "The request expected layout epoch {expected_epoch}, but the current epoch is {current_epoch}."
    )
    hint_template = "Reload the topic and retry if the change is still needed."
    expected_epoch: int
    current_epoch: int


class OperationNotFound(NotFound):
    code = "operation_not_found"
    message_template = "Operation {operation_id} does not exist in this topic."
    hint_template = "List the topic's operations to check the ID."
    operation_id: str


class OperationNotAbortable(Conflict):
    code = "operation_not_abortable"
    message_template = "Operation {operation_id} is in phase {phase} and can no longer be aborted."
    hint_template = "An operation can only be aborted before it commits the new layout."
    operation_id: str
    phase: str


class OperationAborted(Conflict):
    code = "operation_aborted"
    message_template = "Operation {operation_id} was aborted. The layout is unchanged."
    hint_template = "Retry the operation if the change is still needed."
    operation_id: str


class OperationWaitLimit(ScalableError):
    """The `Location` header has the URL to poll."""

    code = "operation_wait_limit"
    http_status = 202
    close_code = 4408
    message_template = (
        "Operation {operation_id} did not finish within {wait_seconds} seconds and is still running."
    )
    hint_template = "Poll the operation's URL for the result."
    operation_id: str
    wait_seconds: float


# Producing, consuming, WebSocket sessions and authorization


class SegmentTerminated(Conflict):
    """`successors` lists the segment's descendants at `epoch` in the topic watch format, if there are few.

    See [Splits and merges](docs/reference/protocol.md#splits-and-merges).
    """

    code = "segment_terminated"
    message_template = (
        "Segment {segment_id} is sealed and accepts no more messages. Its children exist as of epoch {epoch}."
    )
    hint_template = "Wait for that layout epoch, then resend to the children with the same sequence numbers."
    segment_id: int
    epoch: int
    successors: list[dict[str, Any]] = []


class SegmentStoreMissing(NotFound):
    """A client retries with backoff."""

    code = "segment_store_missing"
    message_template = "Storage for segment {segment_id} does not exist."
    hint_template = (
        "Reload the layout. The segment was pruned, was deleted with its topic, or has not been created yet."
    )
    segment_id: int


class BatchInvalid(InvalidRequest):
    """A producer fails the records, because they can never be stored."""

    code = "batch_invalid"
    message_template = "Invalid batch: {problem}."
    hint_template = "See the batch format reference."
    problem: str

    def stored_at(self, segment_id: int, offset: int) -> BatchInvalid:
        """Return this error for a stored batch, with its location and the way to skip it."""
        remedy = _SKIP_CORRUPT_HINT.format(segment_id=segment_id, offset=offset).removesuffix(".")
        return BatchInvalid(problem=f"{self.problem} (in segment {segment_id} at offset {offset}). {remedy}")


class TooManyProperties(BatchInvalid):
    code = "too_many_properties"
    hint_template = "Put large data in the message value."


class BatchPartlyDuplicate(Conflict):
    """See [Deduplication](docs/reference/batch-format.md#deduplication)."""

    code = "batch_partly_duplicate"
    message_template = "Part of the batch at sequence {sequence} is already stored in segment {segment_id}."
    hint_template = "Drop the records covered by the returned sequence ranges and resend the rest."
    segment_id: int
    sequence: int
    sequence_ranges: list[Any]


class StreamBroken(Conflict):
    """See [Send errors](docs/reference/protocol.md#send-errors)."""

    code = "stream_broken"
    message_template = "An earlier batch from producer {producer} to segment {segment_id} failed: {problem}."
    hint_template = "Resend starting from the first unacknowledged batch."
    producer: str
    segment_id: int
    problem: str


class BatchTooLarge(TooLarge):
    code = "batch_too_large"
    message_template = "The uncompressed batch size of {size_bytes} bytes exceeds the limit of {limit_bytes}."
    hint_template = (
        "Resend the messages in smaller batches with the same sequence numbers. "
        "A single message above the limit cannot be sent."
    )
    size_bytes: int
    limit_bytes: int


class MessageTooLarge(TooLarge):
    code = "message_too_large"
    message_template = "The message size of {size_bytes} bytes exceeds the limit of {limit_bytes}."
    hint_template = "Store large payloads elsewhere and send a reference."
    size_bytes: int
    limit_bytes: int


class ShipmentTooLarge(TooLarge):
    code = "shipment_too_large"
    message_template = (
        "Decoding a shipment may take {limit_seconds} seconds of CPU time, and this one needs more."
    )
    hint_template = "Nothing was stored. The replicator continues with smaller shipments."
    limit_seconds: int


class PositionInvalid(InvalidRequest):
    code = "position_invalid"
    message_template = "Invalid position {position} in segment {segment_id}: {problem}."
    hint_template = "Acknowledge only delivered positions, in ascending order."
    segment_id: int
    position: int
    problem: str


class FrameInvalid(InvalidRequest):
    code = "frame_invalid"
    message_template = "Invalid frame: {problem}."
    hint_template = "See the WebSocket protocol reference."
    problem: str


class FrameTooLarge(TooLarge):
    code = "frame_too_large"
    message_template = "The frame size of {size_bytes} bytes exceeds the limit of {limit_bytes}."
    hint_template = "Send smaller batches."
    size_bytes: int
    limit_bytes: int


class FrameUnknownType(InvalidRequest):
    code = "frame_unknown_type"
    message_template = "Unknown frame type for this endpoint: {problem}."
    hint_template = "Check the WebSocket URL and the protocol version in the hello frame."
    problem: str


class ProtocolUnsupported(InvalidRequest):
    code = "protocol_unsupported"
    close_code = 4426
    message_template = "Protocol version {version} is not supported."
    hint_template = "Supported versions: {supported}. Install the SDK of the server's version."
    version: int
    supported: list[int]


class ServerTooOld(InvalidRequest):
    code = "server_too_old"
    message_template = "The server has version {version}, but this client needs {oldest_version} or later."
    hint_template = "Upgrade the servers before the clients."
    version: str
    oldest_version: str


class HelloMissing(InvalidRequest):
    code = "hello_missing"
    close_code = 4425
    message_template = "The first frame must be a hello frame, sent within {limit_seconds} seconds."
    hint_template = "Send the hello frame as soon as the socket is open."
    limit_seconds: float


class EntryIdOverflow(InvalidRequest):
    """A Pulsar client's message id has 22 bits for the segment and 40 for the offset."""

    code = "entry_id_overflow"
    message_template = "Offset {offset} of segment {segment_id} does not fit into a Pulsar message id."
    hint_template = (
        "Read these messages with the SDK. For later ones, split the segment if the offset is too high, or "
        "else use a new topic."
    )
    segment_id: int
    offset: int


class FeatureUnsupported(InvalidRequest):
    """A Pulsar client has asked for something that only Apache Pulsar has."""

    code = "feature_unsupported"
    message_template = "Not supported: {feature}."
    hint_template = "{remedy}"
    feature: str
    remedy: str


class ProducerFenced(Conflict):
    """A Pulsar producer has no exclusive access, or its client cannot fail a single send."""

    code = "producer_fenced"
    message_template = "The producer is fenced. {problem}"
    hint_template = "Create a new producer."
    problem: str


class TopicLeased(Conflict):
    code = "topic_leased"
    message_template = "Another producer has exclusive access to the topic."
    hint_template = "Close that producer, or send the messages when it has finished."


class ProducerBusy(Conflict):
    code = "producer_busy"
    message_template = "A producer named {producer} is already connected."
    hint_template = "Close it, or give each producer its own name."
    producer: str


class ConsumerBusy(Conflict):
    code = "consumer_busy"
    message_template = "Subscription {subscription} already has an exclusive consumer."
    hint_template = "Close it, or use a Failover, Key_Shared or Shared subscription."
    subscription: str


class ConsumersIncompatible(ConsumerBusy):
    code = "consumers_incompatible"
    message_template = (
        "SDK, V5 and classic Key_Shared consumers cannot share subscription {subscription} with each other."
    )
    hint_template = "Close all consumers of the other kind first, or use another subscription."


class ConsumerClosed(Conflict):
    code = "consumer_closed"
    message_template = "Consumer {consumer_id} is not open on this connection."
    hint_template = "The client subscribes again. Unacknowledged messages are then delivered again."
    consumer_id: int


class SessionSuperseded(Conflict):
    """A consumer stops instead of reconnecting."""

    code = "session_superseded"
    close_code = 4423
    message_template = "This session was replaced by a newer session of consumer {consumer}."
    hint_template = "Use a unique name for each running consumer."
    consumer: str


class AcknowledgementAwaited(Conflict):
    code = "acknowledgement_awaited"
    message_template = (
        "Later messages of {topic} wait until consumer {consumer} of subscription {subscription} "
        "acknowledges what it has received from segment {segment_id}."
    )
    hint_template = "Acknowledge also when receive times out."
    topic: str
    subscription: str
    consumer: str
    segment_id: int


class AssignmentIgnored(Conflict):
    code = "assignment_ignored"
    message_template = (
        "Consumer {consumer} was removed from subscription {subscription} of {topic}, "
        "because it did not follow its assignment."
    )
    hint_template = "Close the consumer and create a new one. Acknowledge also when receive times out."
    topic: str
    subscription: str
    consumer: str


class ConsumerStalled(Conflict):
    """A consumer discards its buffered messages, and registers again when the application resumes."""

    code = "consumer_stalled"
    message_template = (
        "Consumer {consumer} was removed from its subscription because it stopped processing messages."
    )
    hint_template = "Call receive to rejoin. If handlers need more time, raise max_poll_interval_seconds."
    consumer: str


class DeadLetterFailed(Conflict):
    code = "dead_letter_failed"
    message_template = "Cannot store dead letters in {topic}. {problem}"
    hint_template = (
        "Make sure that the topic exists and has space, and grant the worker's role produce on it. "
        "Until then, the messages stay in their subscription."
    )
    topic: str
    problem: str


class LastAttemptShared(Conflict):
    """Only the SDK raises this error."""

    code = "last_attempt_shared"
    message_template = (
        "Transaction {transaction_id} failed with several messages, one of which had to run alone."
    )
    hint_template = (
        "Use one transaction for each result of receive_batch, and do not wait for more messages. "
        "The attempt was not counted, so the messages stay in their subscription."
    )
    transaction_id: str


class PermitsExceeded(ScalableError):
    code = "permits_exceeded"
    http_status = 429
    message_template = "The client exceeded its limit of {limit} permits."
    hint_template = "Wait for a permit before sending. Each response returns one permit."
    limit: int


class ReaderTooSlow(TemporaryFailure):
    code = "reader_too_slow"
    close_code = 4408
    message_template = "The client fell more than {limit} frames behind."
    hint_template = "Reconnect to receive a fresh snapshot."
    limit: int


class ScalingWindowNotFound(NotFound):
    code = "scaling_window_not_found"
    message_template = "{scope} has no scaling window with the id {window_id}."
    hint_template = "A window's id changes when it is edited. List the windows again."
    scope: str
    window_id: str


class SubscriptionNotFound(NotFound):
    """A client that was already connected stops, and must not recreate the subscription automatically."""

    code = "subscription_not_found"
    message_template = "Subscription {subscription} does not exist on this topic."
    hint_template = "Create it, or register a consumer on it."
    subscription: str


class SubscriptionTypeMismatch(Conflict):
    code = "subscription_type_mismatch"
    message_template = "Subscription {subscription} has type {current_type}, not {requested_type}."
    hint_template = (
        "Use a matching consumer or another subscription. "
        "Only a classic Pulsar consumer changes the type, and only if the subscription has no consumers."
    )
    subscription: str
    current_type: str
    requested_type: str


class TypeChangeBlocked(Conflict):
    code = "type_change_blocked"
    message_template = "Subscription {subscription} cannot change its type, because {problem}."
    hint_template = "{remedy}"
    subscription: str
    problem: str
    remedy: str


class SubscriptionNotExclusive(Conflict):
    code = "subscription_not_exclusive"
    message_template = "Subscription {subscription} shares its segments, but the consumer needs whole ones."
    hint_template = "Make the subscription exclusive, or use another subscription."
    subscription: str


class KeyRangesApart(Conflict):
    code = "key_ranges_apart"
    message_template = (
        "The key ranges of subscription {subscription} in segment {segment_id} cannot be joined yet."
    )
    hint_template = "Let stream or Key_Shared consumers catch up and end their transactions, or seek."
    subscription: str
    segment_id: int


class SegmentNotOwned(Conflict):
    """A consumer stops reading the segment and waits for an assignment."""

    code = "segment_not_owned"
    message_template = "Consumer {consumer} does not own segment {segment_id}."
    hint_template = "Read only the segments in the latest assignment."
    consumer: str
    segment_id: int


class GenerationSuperseded(Conflict):
    """A consumer stops reading the segment and waits for an assignment."""

    code = "generation_superseded"
    message_template = (
        "Ownership generation {generation} of segment {segment_id} was superseded by {current_generation}."
    )
    hint_template = "The segment was reassigned and nothing was acknowledged. Follow the latest assignment."
    segment_id: int
    generation: int
    current_generation: int


class CheckpointSuperseded(Conflict):
    code = "checkpoint_superseded"
    message_template = "The checkpoint was taken before the group's last restore (generation {restored})."
    hint_template = "Nothing was committed. Take a new checkpoint and commit it."
    restored: int
    checkpoint_restored: int


class DatabaseRolledBack(Conflict):
    """A client discards all its positions."""

    code = "database_rolled_back"
    message_template = (
        "A database restore or failover lost data of {topic} that this client or checkpoint saw: {problem}."
    )
    hint_template = (
        "Create a new client and resend any lost messages. "
        "Replace a checkpoint with one from before the restore point, or start from a time."
    )
    topic: str
    problem: str


class CursorReset(Conflict):
    """A consumer discards the deliveries from the rejected incarnation."""

    code = "cursor_reset"
    message_template = (
        "The cursor of {subscription} on segment {segment_id} was reset or recreated (its incarnation is "
        "{current}, not {incarnation})."
    )
    hint_template = "Nothing was acknowledged. Resume from the cursor's current position."
    segment_id: int
    subscription: str
    incarnation: int
    current: int


class Unauthenticated(ScalableError):
    code = "unauthenticated"
    http_status = 401
    message_template = "Authentication failed: {problem}."
    hint_template = (
        "Send 'Authorization: Bearer <token>'. WebSockets also accept the subprotocol 'bearer.<token>'."
    )
    problem: str


class Forbidden(NotAllowed):
    code = "forbidden"
    message_template = "Role {role} lacks the {permission} permission."
    hint_template = "Use a token with the {permission} permission, or ask an administrator for access."
    role: str
    permission: str


class SubscriptionForbidden(Forbidden):
    code = "subscription_forbidden"
    message_template = "Subscription {subscription} does not belong to role {role}."
    hint_template = (
        "Use another subscription. Alternatively, one of its roles or an administrator can run "
        "`scalable-topics subscriptions set-roles`."
    )
    permission: str = "admin"
    subscription: str


class BodyTooSlow(ScalableError):
    code = "body_too_slow"
    http_status = 408
    message_template = (
        "The request body timed out after {limit_seconds} seconds with {size_bytes} bytes received."
    )
    hint_template = "Send the complete body without pausing."
    size_bytes: int
    limit_seconds: float


class CrossSiteRequest(NotAllowed):
    code = "cross_site_request"
    message_template = "The request failed the cross-site request forgery check: {problem}."
    hint_template = "Send the 'csrftoken' cookie value in the X-CSRFToken header, or use a bearer token."
    problem: str


class TooManyRequests(ScalableError):
    code = "too_many_requests"
    http_status = 429
    message_template = "Too many requests: the limit on {limit_name} is {limit}."
    hint_template = "Try again in {retry_after_seconds:.1f} seconds."
    limit: int
    retry_after_seconds: float
    limit_name: str = "requests"


class Throttled(TooManyRequests):
    """A tenant or namespace is at a limit on a rate or on connections. The request changed nothing."""

    code = "throttled"
    message_template = "The {limit_name} limit of {resource} has been reached. It is {limit}."
    hint_template = "Try again in {retry_after_seconds:.1f} seconds, or ask an operator to raise the limit."
    resource: str


class LimitExceeded(PreconditionFailed):
    """A tenant, namespace or topic has no room for what the request would create."""

    code = "limit_exceeded"
    message_template = (
        "The {limit_name} limit of {resource} is {limit}, and this request would need {needed}."
    )
    hint_template = "{remedy}"
    resource: str
    limit_name: str
    limit: int
    needed: int
    remedy: str = "Delete what is no longer needed, or ask an operator to raise the limit."


# Schemas


class SchemaInvalid(ScalableError):
    code = "schema_invalid"
    http_status = 422
    message_template = "Invalid schema: {problem}."
    hint_template = "Correct the schema's type or definition."
    problem: str


class SchemaIncompatible(Conflict):
    code = "schema_incompatible"
    message_template = "The schema is incompatible with the topic's under the strategy {strategy}: {problem}."
    hint_template = "Correct the schema, or change the topic's schema compatibility strategy."
    strategy: str
    problem: str


class SchemaHistoryExists(Conflict):
    code = "schema_history_exists"
    message_template = "Topic {topic} already has schemas."
    hint_template = "Import the history into a new topic, or register each version."
    topic: str


class SchemasInUse(Conflict):
    code = "schemas_in_use"
    message_template = "Topic {topic} has connected producers, which may still write with a deleted schema."
    hint_template = "Stop them. If they use only current versions, pass force=true (--force)."
    topic: str


class SchemaNotFound(NotFound):
    code = "schema_not_found"
    message_template = "Topic {topic} has no {wanted}."
    hint_template = "List the topic's schemas, or register one."
    topic: str
    wanted: str


class SchemaLimitExceeded(PreconditionFailed):
    code = "schema_limit_exceeded"
    message_template = "{resource} has reached its limit of {limit}."
    hint_template = "Use an existing version, or have an administrator run `schemas prune`."
    resource: str
    limit: str


class ValueUndecodable(InvalidRequest):
    code = "value_undecodable"
    message_template = "Cannot decode the value with its schema: {problem}."
    hint_template = "Check that the producer uses this schema, or read the value as bytes."
    problem: str


class ValueUnencodable(InvalidRequest):
    code = "value_unencodable"
    message_template = "Cannot encode the value with its schema: {problem}."
    hint_template = "Correct the value, or send it as raw bytes."
    problem: str


# Transactions


class TransactionUnknown(NotFound):
    code = "transaction_unknown"
    message_template = "Transaction {transaction_id} does not exist or belongs to another role."
    hint_template = (
        "Check the ID and use the role that began the transaction. "
        "The server keeps an outcome only for a limited time, so an old transaction may have committed."
    )
    transaction_id: str


class TransactionCommitted(Conflict):
    code = "transaction_committed"
    message_template = "Transaction {transaction_id} has already committed."
    hint_template = "Begin a new transaction for further work."
    transaction_id: str


class TransactionAborted(Conflict):
    code = "transaction_aborted"
    message_template = "Transaction {transaction_id} was aborted: {problem}."
    hint_template = "None of its work took effect. Repeat the work in a new transaction."
    transaction_id: str
    problem: str


class TransactionExpired(Conflict):
    code = "transaction_expired"
    message_template = "Transaction {transaction_id} timed out."
    hint_template = "None of its work took effect. Repeat the work in a transaction with a longer timeout."
    transaction_id: str


class TransactionConflict(Conflict):
    code = "transaction_conflict"
    message_template = "Transaction {transaction_id} conflicts with another change: {problem}."
    hint_template = "Abort the transaction, receive the messages again and use a new transaction."
    transaction_id: str
    problem: str


class TransactionSequenceUsed(Conflict):
    code = "transaction_sequence_used"
    message_template = (
        "Producer {producer} has used sequence {sequence} or higher in an open or aborted transaction."
    )
    hint_template = "An abort does not free sequence ids. Send the messages again with higher ones."
    producer: str
    sequence: int


class TransactionTooLarge(PreconditionFailed):
    code = "transaction_too_large"
    message_template = "Transaction {transaction_id} would use more than {limit} segments and cursors."
    hint_template = "Divide the work into several transactions."
    transaction_id: str
    limit: int


class TransactionLimitExceeded(PreconditionFailed):
    code = "transaction_limit_exceeded"
    message_template = "Role {role} already has {limit} {resource}."
    hint_template = "Commit or abort each transaction when its work is done, and reuse labels."
    role: str
    limit: int
    resource: str


class TransactionEpochCommitted(Conflict):
    code = "transaction_epoch_committed"
    message_template = "Label {label} has already committed epoch {committed_epoch}."
    hint_template = "Skip the epochs up to {committed_epoch}, or use a new label to start again."
    label: str
    committed_epoch: int


# Writes that the server has no space for


class QuotaExceeded(ScalableError):
    """A producer fails this batch and the later messages for its segment. The connection stays usable."""

    code = "quota_exceeded"
    http_status = 507
    message_template = (
        "{resource} has reached its {quota} quota: {used_bytes} of {limit_bytes} bytes are in use."
    )
    hint_template = (
        "Consume or clear the backlog, delete unused subscriptions, or raise the quota. "
        "Then resend the rejected messages."
    )
    resource: str
    quota: str
    used_bytes: int
    limit_bytes: int


class DiskFull(ScalableError):
    """A producer reacts as it does to `quota_exceeded`."""

    code = "disk_full"
    http_status = 507
    message_template = "The server is not accepting messages because its disk is full or almost full."
    hint_template = (
        "Consume backlogs, delete unused topics or subscriptions, or free disk space. "
        "Then resend the rejected messages."
    )


# Leases, nodes and topic leadership


class LeaseLost(Conflict):
    code = "lease_lost"
    message_template = "The lease on {resource} (token {token}) was taken over by another process."
    hint_template = "Stop working on this resource. The new lease holder continues the work."
    resource: str
    token: int | str


class TermSuperseded(Conflict):
    code = "term_superseded"
    message_template = "Leadership term {term} of {topic} was superseded by term {current_term}."
    hint_template = "Look up the topic's leader again."
    topic: str
    term: int
    current_term: int


class NodeNotFound(NotFound):
    code = "node_not_found"
    message_template = "Node {node_id} does not exist."
    hint_template = "List the nodes to check the ID. Dead nodes are removed automatically."
    node_id: str


class NotLeader(ScalableError):
    """If `url` is empty, a client retries with backoff."""

    code = "not_leader"
    http_status = 421
    message_template = "This node is not the leader of {topic}. The leader is {url}."
    hint_template = "Connect to {url}."
    topic: str
    url: str


class NoLeader(TemporaryFailure):
    code = "no_leader"
    message_template = "Topic {topic} currently has no leader."
    hint_template = "Retry after a short delay. A leader is elected on demand."
    topic: str


# Console users


class UserNotFound(NotFound):
    code = "user_not_found"
    message_template = "User {username} does not exist."
    hint_template = "List the users to check the name. Omit the 'user:' prefix of the role."
    username: str


class UserExists(Conflict):
    code = "user_exists"
    message_template = "User {username} already exists."
    hint_template = "Choose another name, or update the existing user."
    username: str


class UserProtected(Conflict):
    code = "user_protected"
    message_template = "User {username} cannot delete, deactivate or demote their own account."
    hint_template = "Ask another superuser to make this change."
    username: str


class ExternalUser(Conflict):
    code = "external_user"
    message_template = "User {username} logs in through the identity provider, so {problem}."
    hint_template = "Change passwords at the provider. To make a superuser, map a group to the role admin."
    username: str
    problem: str


class LoginRefused(NotAllowed):
    code = "login_refused"
    message_template = "User {username} cannot log in: {problem}."
    hint_template = "Ask an administrator for access."
    username: str
    problem: str


class ProviderUnavailable(TemporaryFailure):
    code = "provider_unavailable"
    message_template = "The identity provider is unreachable or busy."
    hint_template = "Try again shortly. The node's log has the cause."


class MappingNotFound(NotFound):
    code = "mapping_not_found"
    message_template = "The {kind} {name} is not mapped to a role."
    hint_template = "List the role mappings to check the name."
    kind: str
    name: str


class WrongPassword(NotAllowed):
    code = "wrong_password"
    message_template = "The current password is incorrect."
    hint_template = "If you have forgotten it, ask a superuser to set a new one."


class WeakPassword(InvalidRequest):
    code = "weak_password"
    message_template = "The password was rejected. {problem}."
    hint_template = "Choose another password."
    problem: str


# Spark batch jobs and periodic tasks


class JobNotFound(NotFound):
    code = "job_not_found"
    message_template = "Job {job_id} does not exist."
    hint_template = "List the jobs to check the ID. Only recent jobs are retained."
    job_id: str


class JobBusy(Conflict):
    code = "job_busy"
    message_template = "Another {kind} job is already queued or running: {job_id}."
    hint_template = "Wait for that job to finish, or cancel it."
    kind: str
    job_id: str


class JobEnded(Conflict):
    code = "job_ended"
    message_template = "Job {job_id} has already finished with state {state}."
    hint_template = "Submit a new job to run it again."
    job_id: str
    state: str


class JobFileNotFound(NotFound):
    code = "job_file_not_found"
    message_template = "Job {job_id} has no file named {file}."
    hint_template = "Check the file list in the job's result. Files are deleted together with their job."
    job_id: str
    file: str


class SparkStorageUnavailable(TemporaryFailure):
    code = "spark_storage_unavailable"
    message_template = "The node cannot read the storage of the Spark jobs."
    hint_template = "Try again. If this persists, check the node's log and its SCALABLE_SPARK_STORAGE."


class ReportNotFound(NotFound):
    code = "report_not_found"
    message_template = "There is no daily report for {day}."
    hint_template = "List the reports to see their days. A superuser can create one with a daily_report job."
    day: str


class ScheduleNotFound(NotFound):
    code = "schedule_not_found"
    message_template = "Periodic task {schedule} does not exist."
    hint_template = "List the schedules to check the name. Celery beat registers them when it starts."
    schedule: str


# Configuration of peers and replication, and in stored credentials


class SecretKeyRequired(PreconditionFailed):
    code = "secret_key_required"
    message_template = (
        "The server cannot store credentials because it has no secret key to encrypt them with."
    )
    hint_template = "Set SCALABLE_SECRET_KEY to the same value for all server processes."


class CredentialUnreadable(PreconditionFailed):
    code = "credential_unreadable"
    message_template = "A stored credential was encrypted with a secret key that the server no longer has."
    hint_template = "Set SCALABLE_SECRET_KEY_FALLBACK to the previous key, or save the credential again."


class PeerNotFound(NotFound):
    code = "peer_not_found"
    message_template = "Peer {peer} does not exist."
    hint_template = "Check the name, or register the peer first."
    peer: str


class PeerInvalid(PreconditionFailed):
    code = "peer_invalid"
    message_template = "Peer {peer} cannot be used: {problem}."
    hint_template = "{remedy}"
    peer: str
    field: str
    problem: str
    remedy: str


class PeerInUse(Conflict):
    code = "peer_in_use"
    message_template = "Peer {peer} is used by {rules} replication rules."
    hint_template = "Remove the rules, or pass force=true to remove them with the peer."
    peer: str
    rules: int


class ReplicationNotFound(NotFound):
    code = "replication_not_found"
    message_template = "{resource} has no replication rule for peer {peer}."
    hint_template = "Enable replication first. If a topic inherits its namespace's rule, change that rule."
    resource: str
    peer: str


class ReplicationPending(Conflict):
    code = "replication_pending"
    message_template = "Topic {topic} has messages that have not been replicated to peer {peer}."
    hint_template = "Wait until replication has caught up, or pass force=true to discard the messages."
    topic: str
    peer: str


class SubscriptionReserved(NotAllowed):
    code = "subscription_reserved"
    message_template = "The subscription name {subscription} is reserved for replication."
    hint_template = "Use another name. To release the backlog, remove the topic's replication."
    subscription: str


# Replies to the replicator of a peer


class ReplicationConflict(Conflict):
    code = "replication_conflict"
    message_template = "The replicated messages do not continue the stored streams: {problem}."
    hint_template = "Nothing was stored. Open the replication again and continue from the returned progress."
    problem: str


class ReplicationRejected(ScalableError):
    """The sender ships the messages before the rejected offset, then stops that stream."""

    code = "replication_rejected"
    http_status = 422
    message_template = (
        "Cannot replicate {count} message(s) at offset {offset} of segment {segment_id}. {problem}"
    )
    hint_template = (
        "Fix the cause and resume the replication, or resume it and skip the rejected messages. "
        + _SKIP_CORRUPT_HINT
    )
    segment_id: int
    offset: int
    count: int
    problem: str


class ReplicationSourceTaken(Conflict):
    code = "replication_source_taken"
    message_template = "Another role replicates to {topic} in the name of installation {source}."
    hint_template = "{remedy}"
    source: str
    topic: str
    remedy: str


# Communication with an Apache Pulsar cluster


class PulsarNotConfigured(PreconditionFailed):
    """See the [Pulsar settings](docs/reference/settings.md#apache-pulsar)."""

    code = "pulsar_not_configured"
    message_template = "The server is not set up for Apache Pulsar: {problem}."
    hint_template = "Install the server's `pulsar` extra and check the PULSAR_* settings of every process."
    problem: str


class PulsarUnavailable(TemporaryFailure):
    code = "pulsar_unavailable"
    message_template = "Apache Pulsar is unavailable: {problem}."
    hint_template = "Retry after a short delay. If the error persists, check the Pulsar cluster."
    problem: str


class PulsarRefused(PreconditionFailed):
    code = "pulsar_refused"
    message_template = "Apache Pulsar refused {request} with status {status}: {problem}."
    hint_template = "Check that the resource exists in Pulsar and that the Pulsar token may access it."
    request: str
    status: int
    problem: str


class StoredBatchLost(Conflict):
    """See [Handle a lost batch](docs/how-to/pulsar-storage.md#handle-a-lost-batch)."""

    code = "stored_batch_lost"
    message_template = (
        "Cannot read {count} messages from offset {offset} of segment {segment_id}: Pulsar {problem}."
    )
    hint_template = f"Restore the entry in Pulsar if you can. {_SKIP_CORRUPT_HINT}"
    segment_id: int
    offset: int
    count: int
    problem: str


# Attached Pulsar clusters and their topics


class WebhookNotFound(NotFound):
    code = "webhook_not_found"
    message_template = "Webhook {webhook} does not exist."
    hint_template = "List the webhooks to check the name."
    webhook: str


class WebhookConflict(Conflict):
    code = "webhook_conflict"
    message_template = "Cannot create webhook {webhook}: {problem}."
    hint_template = "List the webhooks, and update or delete an existing one."
    webhook: str
    problem: str


class AttachedClusterNotFound(NotFound):
    code = "attached_cluster_not_found"
    message_template = "No Pulsar cluster is attached as {cluster}."
    hint_template = "List the attached clusters to check the name."
    cluster: str


class AttachmentConflict(Conflict):
    code = "attachment_conflict"
    message_template = "Cannot attach or change Pulsar cluster {cluster}: {problem}."
    hint_template = "List the attached clusters, and update or detach an existing one."
    cluster: str
    problem: str


class OwnedByPulsar(PreconditionFailed):
    code = "owned_by_pulsar"
    message_template = (
        "Tenant {tenant} is reserved for an attached Pulsar cluster, which keeps its own topics and messages."
    )
    hint_template = "Use Pulsar's clients and tools, or a tenant whose name does not begin with 'pulsar.'."
    tenant: str


class TopicNotAttached(PreconditionFailed):
    code = "topic_not_attached"
    message_template = "Topic {topic} does not belong to an attached Pulsar cluster."
    hint_template = "Attached topics are named pulsar.CLUSTER.TENANT/NAMESPACE/TOPIC."
    topic: str


class TopicNotManaged(PreconditionFailed):
    code = "topic_not_managed"
    message_template = "Cannot change the layout of attached topic {topic}: {problem}."
    hint_template = "Set the topic's mode to manage, and wait for a successful poll of its cluster."
    topic: str
    problem: str


class ChangeUnsupported(PreconditionFailed):
    code = "change_unsupported"
    message_template = "Pulsar cannot make this {kind} in one operation."
    hint_template = "Split a segment in half or merge two segments, and repeat as needed."
    kind: str


# Migration of a Pulsar topic


class MigrationNotFound(NotFound):
    code = "migration_not_found"
    message_template = "Topic {topic} has no migration."
    hint_template = "List the migrations to check the name. A migration is named after its new topic."
    topic: str


class TopicMigrating(Conflict):
    """See [Migrate from Pulsar](docs/how-to/migrate-from-pulsar.md)."""

    code = "topic_migrating"
    message_template = "Pulsar topic {source} is being migrated to {topic}."
    hint_template = "Run `scalable-topics migrations cut-over` or `scalable-topics migrations cancel` first."
    topic: str
    source: str


class MigrationStateConflict(Conflict):
    code = "migration_state_conflict"
    message_template = "Cannot {action} the migration to {topic}, because it is {state}."
    hint_template = "Check its state with `scalable-topics migrations get`."
    topic: str
    action: str
    state: str


class SourceNotFound(NotFound):
    code = "source_not_found"
    message_template = "Pulsar topic {source} does not exist."
    hint_template = "Check the name, and that PULSAR_ADMIN_URL names the right cluster."
    source: str


class SourceInUse(Conflict):
    code = "source_in_use"
    message_template = (
        "Pulsar topic {source} has connected clients (producers: {producers}, consumers: {consumers})."
    )
    hint_template = "Stop them before the cut-over. `force` allows connected consumers, but never producers."
    source: str
    producers: int
    consumers: int


class CutOverRefused(Conflict):
    code = "cut_over_refused"
    message_template = "The cut-over would affect applications. {warnings}"
    hint_template = "Resolve each warning, or `accept` its kind. A subscription's type must be chosen."
    warnings: str


class SourceNotMigratable(PreconditionFailed):
    code = "source_not_migratable"
    message_template = "Cannot migrate {source}: {problem}."
    hint_template = "{remedy}"
    source: str
    problem: str
    remedy: str


class CopyMismatch(Conflict):
    code = "copy_mismatch"
    message_template = "The copy of {source} cannot be verified: {problem}."
    hint_template = "Remove the cause, cancel the migration and start it again."
    source: str
    problem: str
