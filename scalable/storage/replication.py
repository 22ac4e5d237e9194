"""The storage interface for replicated subscriptions."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple, Protocol

Span = tuple[int, range]
"""A segment id and a non-empty range of offsets below the segment's stable offset."""


class BatchOrigin(NamedTuple):
    """A batch without its payload. A local batch has no `origin`."""

    segment_id: int
    base_offset: int
    end_offset: int
    origin: str | None
    origin_start: int
    first_sequence: int
    last_sequence: int
    hash_min: int
    hash_max: int
    aborted: bool
    hidden: bool
    """An operator skipped it. It also counts as aborted, but a peer may have a readable copy."""


class OriginRun(NamedTuple):
    """The source offsets [first, end) of adjoining batches. Without an `origin`, they are local offsets."""

    segment_id: int
    origin: str | None
    first: int
    end: int


class ProgressStore(Protocol):
    """Find where batches come from, and follow a peer's acknowledgements. Missing stores are ignored."""

    def list_origins(self, *, incarnation: int, spans: Sequence[Span], limit: int) -> list[BatchOrigin]:
        """Return the first `limit` batches that overlap each span, by segment id and offset."""

    def summarize_origins(self, *, incarnation: int, spans: Sequence[Span]) -> list[OriginRun]:
        """Summarize the batches that lie completely within a span. Local offsets omit only hidden ones."""

    def find_hidden_end(self, *, incarnation: int, span: Span) -> int:
        """Return the end of the last hidden batch that overlaps the span, or 0."""

    def follow(self, *, incarnation: int, subscription: str, positions: Mapping[int, int]) -> dict[int, int]:
        """Move a subscription's cursors forward. Return the lowest resulting position, by segment id.

        Unlike `skip_to`, this revokes nothing. A cursor stops at the first message that a consumer has
        claimed or a transaction holds, and a locked cursor stays where it is.
        """

    def follow_ranges(
        self, *, incarnation: int, subscription: str, ranges: Mapping[int, Sequence[tuple[int, int]]]
    ) -> dict[int, int]:
        """Like `follow`, but acknowledge stable offsets of a queue. Claimed and held ones are left out."""
