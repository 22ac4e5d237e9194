"""The storage interface for acknowledgements that wait for the end of a transaction."""

from collections.abc import Sequence
from typing import NamedTuple, Protocol
from uuid import UUID

MAX_HELD_RANGES = 100_000
"""The most separate offset ranges that a transaction can hold on one cursor."""


class HoldRequest(NamedTuple):
    """Messages to hold on one cursor. The frame `HeldMessages` describes the fields."""

    segment_id: int
    cursor: str
    fence: int
    ranges: Sequence[tuple[int, int]]
    position: int
    acknowledged: int


class HoldStore(Protocol):
    """Create and find holds. The end of their transaction removes them."""

    def add_holds(
        self,
        requests: Sequence[HoldRequest],
        *,
        transaction_id: UUID,
        owner: str | None,
        incarnation: int,
        subscription_id: int,
        is_queue: bool,
        max_deliveries: int | None,
        shared: bool,
    ) -> None:
        """Hold messages on distinct cursors, atomically and idempotently.

        Raises TransactionConflict, or the error that explains why the transaction is unusable.
        """

    def inherited_holds(self, subscription_id: int) -> set[tuple[int, str]]:
        """Return the segment id and name of each cursor with a hold from an earlier generation."""
