"""Errors of producers, and of the messages that they store."""

from typing import Any

from scalable.domain.errors.base import Conflict, InvalidRequest, NotFound, TemporaryFailure, TooLarge

SKIP_CORRUPT_HINT = (
    "To drop a corrupt or lost batch for all readers, "
    "run `scalable-topics messages skip-corrupt TOPIC {segment_id} {offset}`."
)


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
        remedy = SKIP_CORRUPT_HINT.format(segment_id=segment_id, offset=offset).removesuffix(".")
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


class SequenceSkipped(Conflict):
    """Only the SDK raises it. Storing the higher id would make the refused message look like a duplicate."""

    code = "sequence_skipped"
    message_template = (
        "Sequence {sequence} was not sent, because the refused sequence {refused} must go first."
    )
    hint_template = "Send the refused messages again in their order, or pass their ids to `give_up`."
    sequence: int
    refused: int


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


class PositionInvalid(InvalidRequest):
    code = "position_invalid"
    message_template = "Invalid position {position} in segment {segment_id}: {problem}."
    hint_template = "Acknowledge only delivered positions, in ascending order."
    segment_id: int
    position: int
    problem: str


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


class ProducerFenced(Conflict):
    """A Pulsar producer has no exclusive access, or its client cannot fail a single send."""

    code = "producer_fenced"
    message_template = "The producer is fenced. {problem}"
    hint_template = "Create a new producer."
    problem: str


class MaskedReadFailed(Conflict):
    code = "masked_read_failed"
    message_template = "The messages cannot be read ({cause})."
    hint_template = "Start again without a cursor. If that fails too, ask someone with the read permission."
    cause: str


class TopicLeased(Conflict):
    code = "topic_leased"
    message_template = "Another producer has exclusive access to the topic."
    hint_template = "Close that producer, or send the messages when it has finished."


class ProducerCloseTimeout(TemporaryFailure):
    """A node logs this when a Pulsar client closes a producer whose messages cannot be stored in time."""

    code = "producer_close_timeout"
    message_template = (
        "Its last messages were not stored within {limit_seconds:g} seconds, so their sends fail."
    )
    hint_template = "Flush the producer before you close it, and check the rate limits and the node's load."
    limit_seconds: float


class ProducerBusy(Conflict):
    code = "producer_busy"
    message_template = "A producer named {producer} is already connected."
    hint_template = "Close it, or give each producer its own name."
    producer: str
