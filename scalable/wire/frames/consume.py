"""Frames of the consume socket, which delivers the key ranges that a consumer owns.

`segment_id` and `hashes` name a key range. If it has been divided, a request applies to the parts that still
have its `generation`, and the responses repeat its `hashes`. Server frames carry the generation too, so a
client that already has a newer assignment can discard them.
"""

from typing import Annotated

import msgspec

from scalable.domain.subscriptions.key_ranges import ALL_HASHES, Hashes
from scalable.wire.frames.base import Frame, HashBounds, Number, ServerSent

MAX_ACK_RANGES = 1_000
MAX_GROUPED_FRAMES = 256


class Attach(Frame, frozen=True, tag="attach"):
    """Client request to deliver up to `permits` messages of a key range.

    Delivery starts at `position`, or else at the cursor. It leaves out acknowledged messages.
    """

    segment_id: Number
    generation: Number
    permits: Number
    hashes: HashBounds = ALL_HASHES
    position: Number | None = None


class Detach(Frame, frozen=True, tag="detach"):
    """Client request to stop delivering a segment. The server sends `detached` after the last delivery."""

    segment_id: Number
    hashes: HashBounds = ALL_HASHES


class Detached(ServerSent, frozen=True, tag="detached"):
    """Confirmation that delivery has stopped. `generation` is 0 if the segment was not attached."""

    segment_id: int
    hashes: Hashes = ALL_HASHES
    generation: int = 0


class Flow(Frame, frozen=True, tag="flow"):
    """Client grant of `permits` more messages for a segment."""

    segment_id: Number
    permits: Number
    hashes: HashBounds = ALL_HASHES


class Window(Frame, frozen=True, tag="window"):
    """Client request to limit deliveries by size.

    `limit_bytes` applies to the total uncompressed size of all batches since the socket opened, so the
    client keeps raising it as it consumes messages.
    """

    limit_bytes: Number


class Ack(Frame, frozen=True, tag="ack"):
    """Cumulative acknowledgement of all messages below `position`.

    `ranges` also acknowledges individual [first, end) offset ranges.
    """

    segment_id: Number
    generation: Number
    position: Number
    hashes: HashBounds = ALL_HASHES
    ranges: Annotated[list[tuple[Number, Number]], msgspec.Meta(max_length=MAX_ACK_RANGES)] = []


class Acked(ServerSent, frozen=True, tag="acked"):
    """Confirmation that all messages below `position` and within `ranges` are durably acknowledged."""

    segment_id: int
    position: int
    hashes: Hashes = ALL_HASHES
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
    """Notification that this key range has no undelivered messages below `position`.

    The last `aborted` offsets below it belong to aborted transactions.
    """

    segment_id: int
    position: int
    hashes: Hashes = ALL_HASHES
    generation: int = 0
    aborted: int = 0


class EndOfSegment(ServerSent, frozen=True, tag="end_of_segment"):
    """Notification that the segment is sealed and all messages below `end_offset` have been delivered."""

    segment_id: int
    end_offset: int
    hashes: Hashes = ALL_HASHES
    generation: int = 0


ConsumeServerFrame = Detached | Acked | Confirmations | Skipped | EndOfSegment
