"""Request and response types for transactions."""

from typing import Any

from scalable.api.core.parsing import Body
from scalable.api.rest.schemas.common import Identifier, Page, PageQuery
from scalable.domain.transactions import AbortReason, TransactionState
from scalable.metadata.clock import milliseconds
from scalable.services.transactions import TransactionDetail


class TransactionsQuery(PageQuery):
    state: TransactionState = "OPEN"


class BeginTransactionBody(Body):
    """Options of a new transaction. An `epoch` needs a `label`, and aborts the label's open attempt."""

    timeout_seconds: float | None = None
    label: str | None = None
    epoch: Identifier | None = None


class TransactionTopicBody(Body):
    """A topic that a transaction uses. The lists are empty once the transaction has ended."""

    topic: str
    written_segment_ids: list[int]
    blocked_subscriptions: list[str]
    acknowledged_subscriptions: list[str]


class TransactionBody(Body):
    """A transaction. `ageMs` stops growing when it ends."""

    transaction_id: str
    owner: str
    state: TransactionState
    abort_reason: AbortReason | None
    label: str | None
    epoch: int | None
    attempt: int | None
    started_at_ms: int
    expires_at_ms: int
    ended_at_ms: int | None
    age_ms: int
    topics: list[TransactionTopicBody]


class TransactionPage(Page):
    """A page of the oldest open transactions, or of the most recently ended ones."""

    transactions: list[TransactionBody]


def serialize_transaction(detail: TransactionDetail) -> dict[str, Any]:
    record = detail.record
    return {
        "transactionId": str(record.transaction_id),
        "owner": record.owner,
        "state": record.state,
        "abortReason": record.abort_reason,
        "label": record.label,
        "epoch": record.epoch,
        "attempt": record.attempt,
        "startedAtMs": milliseconds(record.started_at),
        "expiresAtMs": milliseconds(record.expires_at),
        "endedAtMs": None if record.ended_at is None else milliseconds(record.ended_at),
        "ageMs": round(detail.age_seconds * 1000),
        "topics": [
            {
                "topic": name,
                "writtenSegmentIds": use.segment_ids,
                "blockedSubscriptions": use.blocked_subscriptions,
                "acknowledgedSubscriptions": use.acknowledged_subscriptions,
            }
            for name, use in sorted(detail.topics.items())
        ],
    }
