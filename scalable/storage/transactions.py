"""The storage interface for transactions. See docs/design/transactions.md."""

from collections.abc import Sequence
from datetime import datetime
from typing import NamedTuple, Protocol
from uuid import UUID

from scalable.domain.transactions import AbortReason, TransactionState


class TransactionRecord(NamedTuple):
    """A transaction's header. `incarnations` lists the topics that it used, once it has ended."""

    transaction_id: UUID
    owner: str
    state: TransactionState
    abort_reason: AbortReason | None
    label: str | None
    epoch: int | None
    attempt: int | None
    started_at: datetime
    expires_at: datetime
    ended_at: datetime | None
    incarnations: list[int] | None
    attempt_key: str | None = None


class ResolvedHold(NamedTuple):
    """A cursor whose hold was applied or released, and its position afterwards."""

    subscription_id: int
    incarnation: int
    segment_id: int
    cursor: str
    position: int
    reassigned: bool
    """Whether the cursor has a new owner, which waits for the hold."""


class TransactionEnd(NamedTuple):
    """The result of a commit or abort. `segments` has the ids of the written segments by incarnation."""

    record: TransactionRecord
    changed: bool
    segments: dict[int, list[int]]
    holds: list[ResolvedHold]


class LabelState(NamedTuple):
    """A label's open attempt and last epoch. For a new label, `other_labels` counts the owner's labels."""

    open_id: UUID | None
    committed_epoch: int | None
    other_labels: int


class TopicUse(NamedTuple):
    """An open transaction's written segments in a topic, and the subscriptions that wait for it."""

    transaction_id: UUID
    incarnation: int
    segment_ids: list[int]
    blocked_subscriptions: list[str]
    acknowledged_subscriptions: list[str]


class TransactionStats(NamedTuple):
    """Cluster-wide counts. `aborted` counts the retained headers by reason."""

    open: int
    oldest_age_seconds: float
    overdue_seconds: float
    aborted: dict[str, int]


class TransactionStore(Protocol):
    """Begin and end transactions. An `owner` of None matches every owner."""

    def begin_transaction(
        self,
        *,
        owner: str,
        timeout_seconds: float,
        label: str | None,
        epoch: int | None,
        attempt_key: str | None,
        max_open: int,
    ) -> TransactionRecord | None:
        """Return a new transaction, or None if the owner has `max_open` of them.

        Without an epoch, the caller's database transaction commits without waiting for the disk.
        """

    def lock_label(self, *, owner: str, label: str) -> LabelState:
        """Lock a label and its open attempt."""

    def lock_transaction(self, transaction_id: UUID) -> TransactionRecord:
        """Wait for the transaction's writers and exclude new ones. Raises TransactionUnknown."""

    def held_subscriptions(self, transaction_id: UUID) -> list[int]:
        """Return the ids of the subscriptions on which the transaction has acknowledged messages."""

    def commit_transaction(self, transaction_id: UUID, *, owner: str | None) -> TransactionEnd:
        """Commit and apply a transaction. Abort it if it stays open. Raises TransactionUnknown."""

    def abort_transaction(self, transaction_id: UUID, *, reason: AbortReason) -> TransactionEnd:
        """Abort an open transaction that the caller has locked."""


class TransactionCatalog(Protocol):
    """Inspect transactions and delete their expired records."""

    def transactions(
        self,
        *,
        owner: str | None,
        administered: Sequence[int],
        transaction_id: UUID | None = None,
        state: TransactionState | None = None,
        limit: int = 1,
        offset: int = 0,
    ) -> list[TransactionRecord]:
        """Return the owner's transactions and those that use only the `administered` incarnations.

        Open transactions are sorted oldest first, and others by their end, newest first.
        """

    def topic_uses(self, transaction_ids: Sequence[UUID]) -> list[TopicUse]:
        """Return one entry per open transaction and topic."""

    def transaction_stats(self) -> TransactionStats:
        """Count the open and recently aborted transactions."""

    def failed_transactions(self, *, limit: int) -> list[UUID]:
        """Return open transactions that have timed out or lost a log or cursor, earliest deadline first."""

    def advance_pin_floors(self, *, limit: int) -> None:
        """Record the stable offset of up to `limit` pinned logs, so that readers search from there."""

    def delete_ended_transactions(self, *, age_seconds: float, limit: int) -> int:
        """Delete up to `limit` headers that ended at least `age_seconds` ago. Return the count."""

    def delete_unused_labels(self, *, age_seconds: float, limit: int) -> int:
        """Delete up to `limit` labels that are idle or whose topics are deleted. Return the count."""
