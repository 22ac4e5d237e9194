"""Transactions."""

from typing import TypedDict

from scalable.domain.transactions import AbortReason, TransactionState
from scalable.wire.rest.common import Page


class TransactionTopic(TypedDict):
    """A topic that a transaction uses. The lists are empty once the transaction has ended."""

    topic: str
    writtenSegmentIds: list[int]
    blockedSubscriptions: list[str]
    acknowledgedSubscriptions: list[str]


class TransactionInfo(TypedDict):
    """A transaction. `ageMs` stops growing when it ends."""

    transactionId: str
    owner: str
    state: TransactionState
    abortReason: AbortReason | None
    label: str | None
    epoch: int | None
    attempt: int | None
    startedAtMs: int
    expiresAtMs: int
    endedAtMs: int | None
    ageMs: int
    topics: list[TransactionTopic]


class TransactionPage(Page):
    """A page of the oldest open transactions, or of the most recently ended ones."""

    transactions: list[TransactionInfo]
