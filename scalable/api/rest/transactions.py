"""Begin, inspect and end transactions. The services decide which transactions a caller may access."""

from scalable.api.core.parsing import Body
from scalable.api.rest.common import Identifier, PageQuery
from scalable.api.rest.router import Router
from scalable.domain.access import Permission, Subject
from scalable.domain.errors import (
    TransactionAborted,
    TransactionCommitted,
    TransactionConflict,
    TransactionEpochCommitted,
    TransactionExpired,
    TransactionLimitExceeded,
    TransactionUnknown,
)
from scalable.domain.transactions import TransactionState, parse_transaction_id
from scalable.metadata.clock import milliseconds
from scalable.services import transactions as transaction_service
from scalable.services.transactions import TransactionDetail
from scalable.storage.types import TransactionRecord
from scalable.wire import rest

api = Router("Transactions")

TRANSACTIONS = "admin/v2/transactions"
TRANSACTION = f"{TRANSACTIONS}/<str:transaction_id>"


class TransactionsQuery(PageQuery):
    state: TransactionState = "OPEN"


@api.get(TRANSACTIONS, Permission.AUTHENTICATED)
def list_transactions(query: TransactionsQuery, subject: Subject) -> rest.TransactionPage:
    """List the transactions that the caller owns or administers."""
    records = transaction_service.list_transactions(
        subject=subject, state=query.state, limit=query.fetch_limit, offset=query.offset
    )
    details = transaction_service.describe(records, subject=subject)
    return {
        "transactions": query.page(details, serialize_transaction),
        "nextOffset": query.next_offset(details),
    }


def serialize_transaction(detail: TransactionDetail) -> rest.TransactionInfo:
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


class BeginTransactionBody(Body):
    """Options of a new transaction. An `epoch` needs a `label`, and aborts the label's open attempt."""

    timeout_seconds: float | None = None
    label: str | None = None
    epoch: Identifier | None = None


@api.post(
    TRANSACTIONS,
    Permission.TRANSACT,
    errors=[TransactionLimitExceeded, TransactionEpochCommitted],
    audit="transaction.begin",
)
def begin_transaction(body: BeginTransactionBody | None, subject: Subject) -> rest.TransactionInfo:
    """Begin a transaction."""
    body = body or BeginTransactionBody()
    record = transaction_service.begin(
        subject=subject, timeout_seconds=body.timeout_seconds, label=body.label, epoch=body.epoch
    )
    return _serialize_detail(record, subject)


def _serialize_detail(record: TransactionRecord, subject: Subject) -> rest.TransactionInfo:
    (detail,) = transaction_service.describe([record], subject=subject)
    return serialize_transaction(detail)


@api.get(TRANSACTION, Permission.AUTHENTICATED, errors=[TransactionUnknown])
def get_transaction(transaction_id: str, subject: Subject) -> rest.TransactionInfo:
    """Get a transaction's state and the subscriptions that it blocks."""
    parsed_id = parse_transaction_id(transaction_id)
    record = transaction_service.get_transaction(subject=subject, transaction_id=parsed_id)
    return _serialize_detail(record, subject)


@api.post(
    f"{TRANSACTION}/commit",
    Permission.AUTHENTICATED,
    errors=[TransactionUnknown, TransactionAborted, TransactionExpired, TransactionConflict],
    audit="transaction.commit",
)
def commit_transaction(transaction_id: str, subject: Subject) -> rest.TransactionInfo:
    """Commit a transaction (safe to retry)."""
    parsed_id = parse_transaction_id(transaction_id)
    record = transaction_service.commit(subject=subject, transaction_id=parsed_id)
    return _serialize_detail(record, subject)


@api.post(
    f"{TRANSACTION}/abort",
    Permission.AUTHENTICATED,
    errors=[TransactionUnknown, TransactionCommitted],
    audit="transaction.abort",
)
def abort_transaction(transaction_id: str, subject: Subject) -> rest.TransactionInfo:
    """Abort a transaction (safe to retry)."""
    parsed_id = parse_transaction_id(transaction_id)
    record = transaction_service.abort(subject=subject, transaction_id=parsed_id)
    return _serialize_detail(record, subject)
