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
    first_sequence: int
    last_sequence: int
    hash_min: int
    hash_max: int
    aborted: bool


class ProgressStore(Protocol):
    """Find where batches come from, and follow a peer's acknowledgements. Missing stores are ignored."""

    def list_origins(self, *, incarnation: int, spans: Sequence[Span], limit: int) -> list[BatchOrigin]:
        """Return the first `limit` batches that overlap each span, by segment id and offset."""

    def last_origins(self, *, incarnation: int, spans: Sequence[Span]) -> list[BatchOrigin]:
        """Return the last batch of each origin that overlaps each span. Aborted batches do not count."""

    def follow(self, *, incarnation: int, subscription: str, positions: Mapping[int, int]) -> dict[int, int]:
        """Move a subscription's cursors forward. Return the lowest resulting position, by segment id.

        Unlike `skip_to`, this revokes nothing. A cursor stops at the first message that a consumer has
        claimed or a transaction holds, and a locked cursor stays where it is.
        """
