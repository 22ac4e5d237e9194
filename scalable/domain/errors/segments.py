"""Errors of segments, and of the operations that split and merge them."""

from scalable.domain.errors.base import (
    Conflict,
    InvalidRequest,
    NotFound,
    PreconditionFailed,
    ScalableError,
    TemporaryFailure,
)


class SegmentNotLoaded(TemporaryFailure):
    code = "segment_not_loaded"
    message_template = "Storage for segment {segment_id} is currently unavailable."
    hint_template = "The segment is being created or deleted. Retry after a short delay."
    segment_id: int


class OperationNotRetriable(Conflict):
    code = "operation_not_retriable"
    message_template = "Operation {operation_id} cannot be retried: {problem}."
    hint_template = "Check the operation's status. Only failed or aborted operations can be retried."
    operation_id: str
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
