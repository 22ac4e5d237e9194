"""Errors for tenants, namespaces, topics, layouts, policies and operations."""

from __future__ import annotations

from typing import Any

from scalable.domain.errors.base import ScalableError


class TopicNotFound(ScalableError):
    """Topic {topic} does not exist."""

    code = "topic_not_found"
    hint_template = "Check the name against the namespace's topic list, or create the topic first."
    topic: str


class TopicExists(ScalableError):
    """Topic {topic} already exists."""

    code = "topic_exists"
    hint_template = "Choose another name, or delete the topic first."
    topic: str


class TopicNameReserved(ScalableError):
    """{dead_letter_topic} would appear to hold dead letters of {topic}, but {role} can write to it."""

    code = "topic_name_reserved"
    hint_template = "Choose another name, or delete that dead-letter topic after you redrive its messages."
    topic: str
    dead_letter_topic: str
    role: str


class TopicDeleted(ScalableError):
    """Topic {topic} was deleted."""

    code = "topic_deleted"
    hint_template = "Close this client. If the topic is recreated, connect with a new one."
    topic: str


class TopicInUse(ScalableError):
    """Topic {topic} is in use by {clients}."""

    code = "topic_in_use"
    hint_template = "Close these clients, or pass force=true (--force) to disconnect them."
    topic: str
    clients: str


class SubscriptionInUse(ScalableError):
    """Subscription {subscription} is in use by {clients}."""

    code = "subscription_in_use"
    hint_template = "Close these consumers, or pass force=true (--force) to disconnect them."
    subscription: str
    clients: str


class NamespaceNotFound(ScalableError):
    """Namespace {namespace} does not exist."""

    code = "namespace_not_found"
    hint_template = "Create the namespace first."
    namespace: str


class NamespaceNotEmpty(ScalableError):
    """Namespace {namespace} still has {topics} topics."""

    code = "namespace_not_empty"
    hint_template = "Delete the topics first, or pass force=true to delete them with the namespace."
    namespace: str
    topics: int


class NamespaceDeleting(ScalableError):
    """Namespace {namespace} is being deleted."""

    code = "namespace_deleting"
    hint_template = "It accepts no new topics. Repeat the delete request to wait for completion."
    namespace: str


class NamespaceProtected(ScalableError):
    """Namespace {namespace} is reserved for the system and cannot be changed."""

    code = "namespace_protected"
    hint_template = "Use a tenant other than 'system'."
    namespace: str


class TopicsDisabled(ScalableError):
    """Scalable topics are disabled, so the {topics} topics in namespace {namespace} cannot be deleted."""

    code = "topics_disabled"
    hint_template = "Start the node with SCALABLE_TOPICS_ENABLED=true to delete them."
    namespace: str
    topics: int


class TenantNotFound(ScalableError):
    """Tenant {tenant} does not exist."""

    code = "tenant_not_found"
    hint_template = "Create the tenant first."
    tenant: str


class TenantExists(ScalableError):
    """Tenant {tenant} already exists."""

    code = "tenant_exists"
    hint_template = "Choose another name, or update the existing tenant."
    tenant: str


class TenantNotEmpty(ScalableError):
    """Tenant {tenant} still has {namespaces} namespaces."""

    code = "tenant_not_empty"
    hint_template = "Delete its namespaces first."
    tenant: str
    namespaces: int


class TenantProtected(ScalableError):
    """Tenant {tenant} is reserved for the system and cannot be changed."""

    code = "tenant_protected"
    hint_template = "Use another tenant. Permissions cannot be granted on the 'system' tenant."
    tenant: str


class TokenNotFound(ScalableError):
    """Token {token_id} does not exist."""

    code = "token_not_found"
    hint_template = "List the tokens to check the ID. A token's ID is its 'jti' claim."
    token_id: str


class AccessQuotaExceeded(ScalableError):
    """The limit of {limit} {kind} has been reached."""

    code = "access_quota_exceeded"
    hint_template = (
        "For grants, revoke unused ones or replace topic grants with a namespace grant. "
        "For tokens, set a time to live: a revoked token counts until it expires. "
        "For users, delete unused accounts."
    )
    kind: str
    limit: int


class InvalidName(ScalableError):
    """Invalid {field} {value!r}: {problem}."""

    code = "invalid_name"
    hint_template = "Names have 1 to 255 characters, no '/', no control characters, and are not '.' or '..'."
    field: str
    value: str
    problem: str


class InvalidParameter(ScalableError):
    """Invalid value {value!r} for parameter {parameter}: {problem}."""

    code = "invalid_parameter"
    hint_template = "See the API reference for the allowed values."
    parameter: str
    value: Any
    problem: str


class InvalidFilter(ScalableError):
    """Invalid filter {filter!r}: {problem}."""

    code = "invalid_filter"
    hint_template = "Pass property=key=value once for each required property."
    filter: str
    problem: str


class UnknownField(ScalableError):
    """Unknown field {field!r}."""

    code = "unknown_field"
    hint_template = "Known fields: {known}."
    field: str
    known: list[str]


class MalformedBody(ScalableError):
    """Malformed request body: {problem}."""

    code = "malformed_body"
    hint_template = "Send JSON that matches the endpoint's schema."
    problem: str


class SegmentNotFound(ScalableError):
    """Segment {segment_id} does not exist in this topic."""

    code = "segment_not_found"
    hint_template = "Get the topic to list its current segments. This one may have been pruned."
    segment_id: int


class SegmentNotActive(ScalableError):
    """Segment {segment_id} is sealed. Only active segments can be split, merged or rebucketed."""

    code = "segment_not_active"
    hint_template = "Use its children instead: {child_ids}."
    segment_id: int
    child_ids: list[int]


class SegmentsNotAdjacent(ScalableError):
    """Segments {segment_ids} cannot be merged: a merge needs two or more distinct, adjacent segments."""

    code = "segments_not_adjacent"
    hint_template = "Choose segments with contiguous hash ranges. The hash space does not wrap around."
    segment_ids: list[int]


class SegmentTooNarrow(ScalableError):
    """Segment {segment_id} covers a single hash ({hash_range}) and cannot be split."""

    code = "segment_too_narrow"
    hint_template = "All of its keys have the same 16-bit hash. Spread the load over more keys."
    segment_id: int
    hash_range: str


class InvalidBucketCount(ScalableError):
    """A segment cannot have {bucket_count} entry buckets."""

    code = "invalid_bucket_count"
    hint_template = "Use a bucket count between 1 and {limit}."
    bucket_count: int
    limit: int


class BucketCountUnchanged(ScalableError):
    """Segment {segment_id} already has {bucket_count} entry buckets."""

    code = "bucket_count_unchanged"
    hint_template = "Choose a different bucket count."
    segment_id: int
    bucket_count: int


class TooManyBuckets(ScalableError):
    """The topic would have {count} entry buckets, which exceeds the limit of {limit}."""

    code = "too_many_buckets"
    hint_template = "Request fewer buckets, or reduce the bucket count of other segments first."
    count: int
    limit: int


class TooManyParts(ScalableError):
    """A single split or merge cannot involve {count} segments."""

    code = "too_many_parts"
    hint_template = "Use at most {limit} segments per split or merge. Use several operations for more."
    count: int
    limit: int


class SegmentsProtected(ScalableError):
    """Topic {topic} is reserved for the system and cannot be changed."""

    code = "segments_protected"
    hint_template = "Use a topic outside the 'system' tenant. The load pipeline depends on system topics."
    topic: str


class InvalidBoundaries(ScalableError):
    """Invalid split boundaries {boundaries} for range {hash_range}: {problem}."""

    code = "invalid_boundaries"
    hint_template = (
        "List the start hash of each child except the first, in ascending order within the segment's range."
    )
    boundaries: list[int]
    hash_range: str
    problem: str


class InvalidRange(ScalableError):
    """Invalid hash range {start}..{end}: {problem}."""

    code = "invalid_range"
    hint_template = "Use an inclusive range within 0..65535."
    start: int
    end: int
    problem: str


class InvalidInitialSegments(ScalableError):
    """A topic cannot be created with {count} segments."""

    code = "invalid_initial_segments"
    hint_template = "Use between 1 and {limit} initial segments."
    count: int
    limit: int


class SegmentNotPrunable(ScalableError):
    """Segment {segment_id} cannot be pruned: {problem}."""

    code = "segment_not_prunable"
    hint_template = "Prune only sealed segments, and parents before their children."
    segment_id: int
    problem: str


class LayoutCorrupt(ScalableError):
    """The layout violates an invariant: {problem}."""

    code = "layout_corrupt"
    hint_template = "Nothing was changed. This is a server bug; see the server log for details."
    problem: str


class MalformedPolicy(ScalableError):
    """Invalid value {value} for policy field {field}: {problem}."""

    code = "malformed_policy"
    hint_template = "See the autoscaling policy reference. Omit a field to inherit its value."
    field: str
    value: str
    problem: str


class PolicyInvalid(ScalableError):
    """The effective policy is invalid: {problem}."""

    code = "policy_invalid"
    hint_template = (
        "Check the effective policy. Omitted fields are inherited from the namespace, profile or defaults."
    )
    problem: str
    violations: list[str]


class MalformedLoadReport(ScalableError):
    """Malformed load report: {problem}."""

    code = "malformed_load_report"
    hint_template = (
        "Send rates as finite, non-negative numbers, and windows and times as integer milliseconds."
    )
    problem: str


class SegmentClaimed(ScalableError):
    """Segment {segment_id} is claimed by the unfinished operation {operation_id}."""

    code = "segment_claimed"
    hint_template = "Wait for that operation to finish, or abort it."
    segment_id: int
    operation_id: str


class EpochMismatch(ScalableError):
    """The request expected layout epoch {expected_epoch}, but the current epoch is {current_epoch}."""

    code = "epoch_mismatch"
    hint_template = "Reload the topic and retry if the change is still needed."
    expected_epoch: int
    current_epoch: int


class OperationNotFound(ScalableError):
    """Operation {operation_id} does not exist in this topic."""

    code = "operation_not_found"
    hint_template = "List the topic's operations to check the ID."
    operation_id: str


class OperationNotAbortable(ScalableError):
    """Operation {operation_id} is in phase {phase} and can no longer be aborted."""

    code = "operation_not_abortable"
    hint_template = "An operation can only be aborted before it commits the new layout."
    operation_id: str
    phase: str


class OperationAborted(ScalableError):
    """Operation {operation_id} was aborted. The layout is unchanged."""

    code = "operation_aborted"
    hint_template = "Retry the operation if the change is still needed."
    operation_id: str


class OperationWaitLimit(ScalableError):
    """Operation {operation_id} did not finish within {wait_seconds} seconds and is still running."""

    code = "operation_wait_limit"
    hint_template = "Poll the operation's URL for the result."
    operation_id: str
    wait_seconds: float
