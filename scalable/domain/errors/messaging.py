"""Errors for producing, consuming, WebSocket sessions and authorization."""

from __future__ import annotations

from typing import Any

from scalable.domain.errors.base import SKIP_CORRUPT_HINT, ScalableError


class SegmentTerminated(ScalableError):
    """Segment {segment_id} is sealed and accepts no more messages. Its children exist as of epoch {epoch}.

    If the segment has only a few descendants at that epoch, `successors` lists them in the topic watch
    format.
    """

    code = "segment_terminated"
    hint_template = "Wait for that layout epoch, then resend to the children with the same sequence numbers."
    segment_id: int
    epoch: int
    successors: list[dict[str, Any]] = []


class SegmentStoreMissing(ScalableError):
    """Storage for segment {segment_id} does not exist."""

    code = "segment_store_missing"
    hint_template = (
        "Reload the layout. The segment was pruned, was deleted with its topic, or has not been created yet."
    )
    segment_id: int


class BatchInvalid(ScalableError):
    """Invalid batch: {problem}."""

    code = "batch_invalid"
    hint_template = "See the batch format reference."
    problem: str

    def stored_at(self, segment_id: int, offset: int) -> BatchInvalid:
        """Return this error for a stored batch, with its location and the way to skip it."""
        remedy = SKIP_CORRUPT_HINT.format(segment_id=segment_id, offset=offset).removesuffix(".")
        return BatchInvalid(problem=f"{self.problem} (in segment {segment_id} at offset {offset}). {remedy}")


class BatchPartlyDuplicate(ScalableError):
    """Part of the batch at sequence {sequence} is already stored in segment {segment_id}."""

    code = "batch_partly_duplicate"
    hint_template = "Drop the records covered by the returned sequence ranges and resend the rest."
    segment_id: int
    sequence: int
    sequence_ranges: list[Any]


class StreamBroken(ScalableError):
    """An earlier batch from producer {producer} to segment {segment_id} failed: {problem}."""

    code = "stream_broken"
    hint_template = "Resend starting from the first unacknowledged batch."
    producer: str
    segment_id: int
    problem: str


class BatchTooLarge(ScalableError):
    """The uncompressed batch size of {size_bytes} bytes exceeds the limit of {limit_bytes}."""

    code = "batch_too_large"
    hint_template = (
        "Resend the messages in smaller batches with the same sequence numbers. "
        "A single message above the limit cannot be sent."
    )
    size_bytes: int
    limit_bytes: int


class MessageTooLarge(ScalableError):
    """The message size of {size_bytes} bytes exceeds the limit of {limit_bytes}."""

    code = "message_too_large"
    hint_template = "Store large payloads elsewhere and send a reference."
    size_bytes: int
    limit_bytes: int


class PositionInvalid(ScalableError):
    """Invalid position {position} in segment {segment_id}: {problem}."""

    code = "position_invalid"
    hint_template = "Acknowledge only delivered positions, in ascending order."
    segment_id: int
    position: int
    problem: str


class FrameInvalid(ScalableError):
    """Invalid frame: {problem}."""

    code = "frame_invalid"
    hint_template = "See the WebSocket protocol reference."
    problem: str


class FrameTooLarge(ScalableError):
    """The frame size of {size_bytes} bytes exceeds the limit of {limit_bytes}."""

    code = "frame_too_large"
    hint_template = "Send smaller batches."
    size_bytes: int
    limit_bytes: int


class FrameUnknownType(ScalableError):
    """Unknown frame type for this endpoint: {problem}."""

    code = "frame_unknown_type"
    hint_template = "Check the WebSocket URL and the protocol version in the hello frame."
    problem: str


class ProtocolUnsupported(ScalableError):
    """Protocol version {version} is not supported."""

    code = "protocol_unsupported"
    hint_template = "Supported versions: {supported}."
    version: int
    supported: list[int]


class HelloMissing(ScalableError):
    """The first frame must be a hello frame, sent within {limit_seconds} seconds."""

    code = "hello_missing"
    hint_template = "Send the hello frame as soon as the socket is open."
    limit_seconds: float


class SessionSuperseded(ScalableError):
    """This session was replaced by a newer session of consumer {consumer}."""

    code = "session_superseded"
    hint_template = "Use a unique name for each running consumer."
    consumer: str


class ConsumerStalled(ScalableError):
    """Consumer {consumer} was removed from its subscription because it stopped processing messages."""

    code = "consumer_stalled"
    hint_template = "Call receive to rejoin. If handlers need more time, raise max_poll_interval_seconds."
    consumer: str


class DeadLetterFailed(ScalableError):
    """Cannot store dead letters in {topic}. {problem}"""

    code = "dead_letter_failed"
    hint_template = (
        "Make sure that the topic exists and has space, and grant the worker's role produce on it. "
        "Until then, the messages stay in their queue."
    )
    topic: str
    problem: str


class LastAttemptShared(ScalableError):
    """Transaction {transaction_id} failed with several messages, one of which had to run alone."""

    code = "last_attempt_shared"
    hint_template = (
        "Use one transaction for each result of receive_batch, and do not wait for more messages. "
        "The attempt was not counted, so the messages stay in their queue."
    )
    transaction_id: str


class PermitsExceeded(ScalableError):
    """The client exceeded its limit of {limit} permits."""

    code = "permits_exceeded"
    hint_template = "Wait for a permit before sending. Each response returns one permit."
    limit: int


class ReaderTooSlow(ScalableError):
    """The client fell more than {limit} frames behind."""

    code = "reader_too_slow"
    hint_template = "Reconnect to receive a fresh snapshot."
    limit: int


class SubscriptionNotFound(ScalableError):
    """Subscription {subscription} does not exist on this topic."""

    code = "subscription_not_found"
    hint_template = "Create it, or register a consumer on it."
    subscription: str


class SubscriptionTypeMismatch(ScalableError):
    """Subscription {subscription} has type {current_type}, not {requested_type}."""

    code = "subscription_type_mismatch"
    hint_template = "The type cannot be changed. Use a matching consumer or another subscription."
    subscription: str
    current_type: str
    requested_type: str


class KeySharingMismatch(ScalableError):
    """Subscription {subscription} was created with key sharing set to {key_shared}."""

    code = "key_sharing_mismatch"
    hint_template = "Key sharing cannot be changed. Use the same setting or another subscription."
    subscription: str
    key_shared: bool


class SegmentNotOwned(ScalableError):
    """Consumer {consumer} does not own segment {segment_id}."""

    code = "segment_not_owned"
    hint_template = "Read only the segments in the latest assignment."
    consumer: str
    segment_id: int


class GenerationSuperseded(ScalableError):
    """Ownership generation {generation} of segment {segment_id} was superseded by {current_generation}."""

    code = "generation_superseded"
    hint_template = "The segment was reassigned and nothing was acknowledged. Follow the latest assignment."
    segment_id: int
    generation: int
    current_generation: int


class CheckpointSuperseded(ScalableError):
    """The checkpoint was taken before the group's last restore (generation {restored})."""

    code = "checkpoint_superseded"
    hint_template = "Nothing was committed. Take a new checkpoint and commit it."
    restored: int
    checkpoint_restored: int


class DatabaseRolledBack(ScalableError):
    """A database restore or failover lost data of {topic} that this client or checkpoint saw: {problem}."""

    code = "database_rolled_back"
    hint_template = (
        "Create a new client and resend any lost messages. "
        "Replace a checkpoint with one from before the restore point, or start from a time."
    )
    topic: str
    problem: str


class CursorReset(ScalableError):
    """The cursor of {subscription} on segment {segment_id} was reset or recreated (its incarnation is
    {current}, not {incarnation}).
    """

    code = "cursor_reset"
    hint_template = "Nothing was acknowledged. Resume from the cursor's current position."
    segment_id: int
    subscription: str
    incarnation: int
    current: int


class Unauthenticated(ScalableError):
    """Authentication failed: {problem}."""

    code = "unauthenticated"
    hint_template = (
        "Send 'Authorization: Bearer <token>'. WebSockets also accept the subprotocol 'bearer.<token>'."
    )
    problem: str


class Forbidden(ScalableError):
    """Role {role} lacks the {permission} permission."""

    code = "forbidden"
    hint_template = "Use a token with the {permission} permission, or ask an administrator for access."
    role: str
    permission: str


class BodyTooSlow(ScalableError):
    """The request body timed out after {limit_seconds} seconds with {size_bytes} bytes received."""

    code = "body_too_slow"
    hint_template = "Send the complete body without pausing."
    size_bytes: int
    limit_seconds: float


class CrossSiteRequest(ScalableError):
    """The request failed the cross-site request forgery check: {problem}."""

    code = "cross_site_request"
    hint_template = "Send the 'csrftoken' cookie value in the X-CSRFToken header, or use a bearer token."
    problem: str


class TooManyRequests(ScalableError):
    """Too many requests: the limit is {limit}."""

    code = "too_many_requests"
    hint_template = "Try again in {retry_after_seconds:.1f} seconds."
    limit: int
    retry_after_seconds: float
