"""Frames of the consume socket, which delivers the segments that a consumer owns.

`bucket` is the entry bucket index on a key-shared subscription, and 0 otherwise. Server frames carry the
ownership `generation`, so a client that already has a newer assignment can discard them.
"""

from typing import Annotated

import msgspec

from scalable.wire.frames.base import Frame, Number, ServerSent

MAX_ACK_RANGES = 1_000
MAX_GROUPED_FRAMES = 256


class Attach(Frame, frozen=True, tag="attach"):
    """Client request to deliver up to `permits` messages from a segment, starting at the cursor.

    A member of a CHECKPOINT group sets the starting `position` itself.
    """

    segment_id: Number
    generation: Number
    permits: Number
    bucket: Number = 0
    position: Number | None = None


class Detach(Frame, frozen=True, tag="detach"):
    """Client request to stop delivering a segment. The server sends `detached` after the last delivery."""

    segment_id: Number
    bucket: Number = 0


class Detached(ServerSent, frozen=True, tag="detached"):
    """Confirmation that delivery has stopped. `generation` is 0 if the segment was not attached."""

    segment_id: int
    bucket: int = 0
    generation: int = 0


class Flow(Frame, frozen=True, tag="flow"):
    """Client grant of `permits` more messages for a segment."""

    segment_id: Number
    permits: Number
    bucket: Number = 0


class Window(Frame, frozen=True, tag="window"):
    """Client request to limit deliveries by size.

    `limit_bytes` applies to the total uncompressed size of all batches since the socket opened, so the
    client keeps raising it as it consumes messages.
    """

    limit_bytes: Number


class Ack(Frame, frozen=True, tag="ack"):
    """Cumulative acknowledgement of all messages below `position`.

    On a key-shared subscription, `ranges` also acknowledges individual [first, end) offset ranges.
    """

    segment_id: Number
    generation: Number
    position: Number
    bucket: Number = 0
    ranges: Annotated[list[tuple[Number, Number]], msgspec.Meta(max_length=MAX_ACK_RANGES)] = []


class Acked(ServerSent, frozen=True, tag="acked"):
    """Confirmation that all messages below `position` and within `ranges` are durably acknowledged.

    On a key-shared subscription, the server also sends this frame after each attach and before the first
    delivery, so that the client can drop messages that were already processed.
    """

    segment_id: int
    position: int
    bucket: int = 0
    ranges: list[tuple[int, int]] = []
    generation: int = 0


Request = Attach | Detach | Flow | Window | Ack


class Requests(Frame, frozen=True, tag="requests"):
    """Several client frames, which the server handles in order."""

    frames: Annotated[list[Request], msgspec.Meta(max_length=MAX_GROUPED_FRAMES)]


class Confirmations(ServerSent, frozen=True, tag="confirmations"):
    """The confirmations of acknowledgements that were stored together."""

    frames: list[Acked]


class Skipped(ServerSent, frozen=True, tag="skipped"):
    """Notification that this segment or entry bucket has no undelivered messages below `position`.

    The last `aborted` offsets below it belong to aborted transactions.
    """

    segment_id: int
    bucket: int
    position: int
    generation: int = 0
    aborted: int = 0


class EndOfSegment(ServerSent, frozen=True, tag="end_of_segment"):
    """Notification that the segment is sealed and all messages below `end_offset` have been delivered."""

    segment_id: int
    end_offset: int
    bucket: int = 0
    generation: int = 0


ConsumeServerFrame = Detached | Acked | Confirmations | Skipped | EndOfSegment
