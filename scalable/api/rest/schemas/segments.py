"""Request and response types for segments."""

from typing import Annotated, Literal

from msgspec import Meta

from scalable.api.core.parsing import Body, Query
from scalable.api.rest.schemas.common import Identifier, TimeMs
from scalable.wire.frames.base import MAX_BIGINT
from scalable.wire.frames.controller import SegmentIdText

MAX_BATCHES_BYTES = 8 * 1024 * 1024


class BatchesQuery(Query):
    """The response has at least one batch, even if it exceeds `maxBytes`.

    With `incarnation`, the request fails if the topic has been recreated.
    """

    offset: Identifier = 0
    max_bytes: Annotated[int, Meta(ge=1, le=MAX_BATCHES_BYTES)] = 1024 * 1024
    incarnation: Identifier | None = None


class PositionBody(Body):
    """A segment's offsets, state, parents and children."""

    start_offset: int
    stable_offset: int
    end_offset: int
    state: Literal["ACTIVE", "SEALED"]
    terminated: bool
    parent_ids: list[Identifier]
    child_ids: list[Identifier]


class PositionsBody(Body):
    """The offsets of all segments, keyed by segment id."""

    incarnation: int
    epoch: int
    timeline: int
    segments: dict[str, PositionBody]


class VerifyCheckpointBody(Body):
    """A checkpoint in its JSON form."""

    incarnation: Identifier
    positions: Annotated[dict[SegmentIdText, Identifier], Meta(max_length=100_000)]
    timeline: Annotated[int, Meta(ge=1, le=MAX_BIGINT)]
    restored: Identifier = 0


class RoutedQuery(Query):
    """`authoritative` is accepted for Pulsar compatibility and ignored: any node can serve the request."""

    authoritative: bool = False


class DeleteSegmentQuery(RoutedQuery):
    """`force` prunes the segment even if subscriptions have not drained it."""

    force: bool = False


class SeekSegmentQuery(RoutedQuery):
    """`timestamp` is in milliseconds since the Unix epoch."""

    timestamp: TimeMs | None = None
