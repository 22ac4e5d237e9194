"""The base classes of control frames, and the frames that every socket uses."""

from collections.abc import Mapping
from typing import Annotated, Literal

import msgspec

from scalable.domain.errors import FrameInvalid, FrameUnknownType
from scalable.domain.producers import DeduplicationExpiry
from scalable.domain.subscriptions import pending
from scalable.domain.subscriptions.checkpoint import MAX_POSITIONS
from scalable.domain.subscriptions.key_ranges import ALL_HASHES, Hashes
from scalable.wire.load import TimeMs

# Base classes and encoding
#
# The server rejects unknown fields, because ignoring one could change the meaning of a request. Clients
# ignore unknown fields, so that a newer server can add some.

MAX_BIGINT = 2**63 - 1

Number = pending.Number
BucketHash = pending.BucketHash
HashBounds = tuple[BucketHash, BucketHash]
SegmentIdText = Annotated[str, msgspec.Meta(pattern=r"^(0|[1-9][0-9]{0,18})\Z")]


class Frame(msgspec.Struct, forbid_unknown_fields=True, tag_field="type", frozen=True, kw_only=True):
    """Base class for control frames. Client frames inherit from it directly and reject unknown fields."""


class ServerSent(Frame, forbid_unknown_fields=False, frozen=True):
    """Base class for control frames sent by the server. Unknown fields are ignored."""


_encoder = msgspec.json.Encoder()


def encode(frame: msgspec.Struct) -> str:
    """Encode a control frame, or a part of one, as JSON."""
    return _encoder.encode(frame).decode()


def decoder(union: object) -> msgspec.json.Decoder[Frame]:
    """Build a decoder that accepts only the frame types in `union`."""
    return msgspec.json.Decoder(union)


def decode(frame_decoder: msgspec.json.Decoder[Frame], text: str | bytes) -> Frame:
    """Decode a control frame, or raise FrameUnknownType or FrameInvalid."""
    try:
        return frame_decoder.decode(text)
    except msgspec.ValidationError as error:
        if "Invalid value" in str(error) and "$.type" in str(error):
            raise FrameUnknownType(problem=str(error)) from error
        raise FrameInvalid(problem=str(error)) from error
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise FrameInvalid(problem=str(error)) from error


# Handshake and errors

PROTOCOL_VERSION = 3
MAX_OBSERVED_COUNTERS = 4_096
SUBPROTOCOL = "scalable.v1"
TOKEN_SUBPROTOCOL_PREFIX = "bearer."
FOLLOWS_PAUSES = "follows-pauses"
"""A word in `Hello.client`. A pause's preview counts what a client without it may have prefetched."""
NEW_SESSION = "new-session"
"""A word in `Hello.client`. The consumer names a subscription by its id, but has not joined it yet."""
READS_GZIP = "reads-gzip"
"""A word in `Hello.client`. The watcher of a topic accepts a compressed frame, without its `session_id`."""


class Observed(msgspec.Struct, forbid_unknown_fields=True, frozen=True, kw_only=True):
    """The highest counters of a topic that a client has seen. See `scalable.domain.timelines`."""

    timeline: Number
    incarnation: Number
    counters: Annotated[dict[str, Number], msgspec.Meta(max_length=MAX_OBSERVED_COUNTERS)]


class CheckpointBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True, kw_only=True):
    """The JSON form of `scalable.domain.subscriptions.checkpoint.Checkpoint`."""

    incarnation: Number
    positions: Annotated[Mapping[SegmentIdText, Number], msgspec.Meta(max_length=MAX_POSITIONS)]
    restored: Number = 0
    timeline: Number = 0


class Subscribe(msgspec.Struct, forbid_unknown_fields=True, frozen=True, kw_only=True):
    """How to create a QUEUE subscription if it is missing. The fields are those of `Register`."""

    initial_position: Literal["earliest", "latest"] = "earliest"
    start_time_ms: TimeMs | None = None
    checkpoint: CheckpointBody | None = None
    replicated: bool = False


class Hello(Frame, frozen=True, tag="hello"):
    """The client's first frame, which opens the session.

    The client chooses `session_id`, and the server echoes it in watch frames. A reconnecting client sends
    the topic `incarnation` and, for a consumer, the `subscription_id` from its previous session. The
    server then rejects the session if that topic or subscription was deleted, even if its name has been
    reused.
    """

    protocol: int
    client: str = ""
    session_id: Annotated[str, msgspec.Meta(max_length=255)] = ""
    detail: Literal["layout", "full"] = "layout"
    producer: str | None = None
    consumer: str | None = None
    incarnation: Number | None = None
    subscription_id: Number | None = None
    deduplication_expiry: DeduplicationExpiry | None = None
    observed: Observed | None = None
    window_bytes: Number | None = None
    """A consumer's first delivery limit; see `Window`. There is no limit by default."""
    recreate_topic: bool = False
    """Set by a new client's first lookup. Automatic creation then also applies to a deleted topic."""
    subscribe: Subscribe | msgspec.UnsetType = msgspec.UNSET
    """Set by a new queue consumer. It has no effect with a `subscription_id`."""

    @property
    def joined_subscription_id(self) -> int | None:
        """The ID of the previously joined subscription, or None. On the wire, 0 also means none."""
        return self.subscription_id or None

    @property
    def follows_pauses(self) -> bool:
        """Whether the consumer obeys `Lease.paused` and `QueuePaused`."""
        return FOLLOWS_PAUSES in self.client

    @property
    def is_new_session(self) -> bool:
        """Whether the consumer counts against the limit on sessions although it has a `subscription_id`."""
        return NEW_SESSION in self.client

    @property
    def reads_gzip(self) -> bool:
        return READS_GZIP in self.client


class Close(Frame, frozen=True, tag="close", omit_defaults=True):
    """Client request to end the session. The server closes the socket with code 1000.

    A producer sets `final` if it is closing for good and has no batches in flight on any connection. The
    server can then delete deduplication state that is set to expire on close.
    """

    final: bool = False


class Welcome(ServerSent, frozen=True, tag="welcome"):
    """The server's response to `hello`, with the limits of the session."""

    protocol: int
    node: str
    max_frame_bytes: int
    max_message_bytes: int
    permits: int = 0
    ack_timeout_ms: int = 0
    producer: str | None = None
    last_sequence: int = -1
    incarnation: int = 0
    subscription_id: int = 0
    timeline: int = 0
    version: str = ""
    """The node's version of Scalable Topics."""
    max_attached: int = 0
    """How many segments a queue socket may attach."""
    drained_segments: tuple[tuple[int, int], ...] = ()
    """For a queue, the ids of the sealed, fully acknowledged segments as ranges [first, end)."""


class ErrorFrame(ServerSent, frozen=True, tag="error"):
    """An error from the server, which may close the socket afterwards.

    `segment_id`, `hashes` and `generation` limit the error to one ownership of a key range. `request_id`
    identifies the request that failed.
    """

    code: str
    reason: str
    fields: dict[str, object] = {}
    hint: str = ""
    segment_id: int | None = None
    hashes: Hashes = ALL_HASHES
    request_id: int | None = None
    generation: int | None = None


class TopicDeletedFrame(ServerSent, frozen=True, tag="topic_deleted"):
    """Notification that the topic was deleted. The socket closes with 4410; the client must not reconnect."""

    topic: str
    incarnation: int
