"""Frames exchanged between a consumer and the topic controller (PIP-468, Consumer Registration)."""

from collections.abc import Mapping
from typing import Annotated, Literal

import msgspec

from scalable.domain.subscriptions.attempts import Attempt, AttemptState
from scalable.domain.subscriptions.key_ranges import ALL_HASHES, Hashes
from scalable.wire.frames.base import BucketHash, Frame, HashBounds, Number, ServerSent
from scalable.wire.load import TimeMs

SegmentIdText = Annotated[str, msgspec.Meta(pattern=r"^(0|[1-9][0-9]{0,18})\Z")]


class CheckpointBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True, kw_only=True):
    """The JSON form of `scalable.domain.subscriptions.checkpoint.Checkpoint`."""

    incarnation: Number
    positions: Annotated[Mapping[SegmentIdText, Number], msgspec.Meta(max_length=100_000)]
    restored: Number = 0
    timeline: Number = 0


class HeldCheckpoint(CheckpointBody, forbid_unknown_fields=False, frozen=True, kw_only=True):
    """A checkpoint sent by the server. Unknown fields are ignored."""


class Register(Frame, frozen=True, tag="register"):
    """Client request to join the subscription under the consumer name from `hello`.

    The start position applies only to a new subscription. Either `start_time_ms` or `checkpoint` can
    override `initial_position`. For an existing subscription, `kind` must match. A
    CHECKPOINT group with no members is restored to `checkpoint`.
    """

    initial_position: Literal["earliest", "latest"] = "earliest"
    start_time_ms: TimeMs | None = None
    checkpoint: CheckpointBody | None = None
    kind: Literal["STREAM", "CHECKPOINT"] = "STREAM"
    exclusive: bool = False
    """Create the subscription with exclusive assignment. An existing one must have it."""
    multi_topic: bool = False
    """Balance the subscription together with those of the same name in the namespace."""
    replicated: bool = False
    """Mark the subscription as replicated, even if it exists."""


class Released(Frame, frozen=True, tag="released"):
    """Client notification that it has finished with a key range. This always ends the generation.

    A member of a CHECKPOINT group sets `position` to the offset where the next owner resumes.
    """

    segment_id: Number
    generation: Number
    hashes: HashBounds = ALL_HASHES
    position: Number | None = None


class SegmentEnded(Frame, frozen=True, tag="segment_ended"):
    """Notification that a CHECKPOINT consumer has read a segment to its end, which unblocks the children."""

    segment_id: Number
    generation: Number
    position: Number


class Commit(Frame, frozen=True, tag="commit"):
    """Request to commit a CHECKPOINT group's checkpoint, which allows older data to be pruned.

    The server rejects a checkpoint taken before the group's last restore. With `preview`, it changes
    nothing and only reports the data that would be skipped.
    """

    request_id: Number
    checkpoint: CheckpointBody
    preview: bool = False


class Restore(Frame, frozen=True, tag="restore"):
    """Request to move a whole CHECKPOINT group forwards or backwards to a checkpoint."""

    request_id: Number
    checkpoint: CheckpointBody


class Committed(ServerSent, frozen=True, tag="committed"):
    """Confirmation that a commit or restore is durable, with the resulting positions.

    `request_id` is 0 if a `register` frame caused the restore. `skipped` lists unread data that was
    already pruned, as [segment ID, successor IDs]. Assignments from `generation` onwards reflect the
    change. After a restore, the client must discard deliveries from earlier generations.
    """

    request_id: int
    checkpoint: HeldCheckpoint
    generation: int
    skipped: list[tuple[int, list[int]]] = []


class Heartbeat(Frame, frozen=True, tag="progress"):
    """Client heartbeat. The server removes the consumer unless another arrives within `timeout_ms`.

    `saturated` means that long jobs occupy all handlers, so idle consumers should take over the other keys.
    """

    timeout_ms: TimeMs
    saturated: bool = False


class RecordAttempt(Frame, frozen=True, tag="record_attempt"):
    """Request to store an attempt at a message for its next owner. Only the current owner's has an effect."""

    request_id: Number
    segment_id: Number
    generation: Number
    offset: Number
    bucket_hash: BucketHash
    state: AttemptState
    failures: Number = 0
    delay_ms: TimeMs = 0


class AttemptsRecorded(ServerSent, frozen=True, tag="attempts_recorded"):
    """Confirmation of `record_attempt` requests."""

    request_ids: list[int]


class Leave(Frame, frozen=True, tag="leave"):
    """Client request to leave the subscription immediately, without a grace period."""


class AssignedSegment(msgspec.Struct, frozen=True, kw_only=True):
    """A key range that the consumer owns. Acknowledgements must carry its `generation`.

    `start` and `end` are the segment's hash range, and `hashes` the range's bucket hashes. If `releasing` is
    set, the client acknowledges what the application has received and then sends `released`. An operator has
    acknowledged the offsets [first, end) in `skipped`. A message before `suspect_end` may have crashed an
    earlier owner.
    """

    segment_id: int
    start: int
    end: int
    name: str
    state: Literal["ACTIVE", "SEALED"]
    generation: int
    position: int
    url: str
    hashes: Hashes = ALL_HASHES
    releasing: bool = False
    skipped: tuple[tuple[int, int], ...] = ()
    suspect_end: int = 0
    attempts: tuple[Attempt, ...] = ()


class Assignment(ServerSent, frozen=True, tag="assignment"):
    """The complete set of key ranges that a consumer owns.

    Assignments are ordered by (term, generation, epoch), and clients ignore outdated ones.

    Attributes:
        restored: The generation at which a member last moved the group to a checkpoint, or 0. When it
            rises, the client discards its positions.
        subscription_id: The ID to send in `hello` on later connections.
    """

    term: int
    generation: int
    epoch: int
    incarnation: int
    segments: list[AssignedSegment]
    standby: bool = False
    restored: int = 0
    subscription_id: int = 0


ControllerServerFrame = Assignment | Committed | AttemptsRecorded
