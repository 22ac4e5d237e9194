"""States, limits and identifiers of transactions (PIP-473)."""

from typing import Literal
from uuid import UUID

from scalable.domain.errors import (
    ScalableError,
    TransactionAborted,
    TransactionCommitted,
    TransactionConflict,
    TransactionExpired,
    TransactionTooLarge,
    TransactionUnknown,
)

TransactionState = Literal["OPEN", "COMMITTED", "ABORTED"]
AbortReason = Literal["client", "admin", "timeout", "fenced", "conflict"]

DEFAULT_TIMEOUT_SECONDS = 60.0
MAX_LABEL_LENGTH = 255
MAX_PARTICIPANTS = 4_096
"""The number of segments and cursors that a transaction may use. The database enforces it."""

_ABORT_PROBLEMS = {
    "client": "its owner requested the abort",
    "admin": "an administrator requested the abort",
    "fenced": "a later attempt began with the same label",
}


def parse_transaction_id(text: str) -> UUID:
    """Return the UUID of a transaction id, or raise TransactionUnknown."""
    try:
        return UUID(text)
    except ValueError:
        raise TransactionUnknown(transaction_id=text) from None


def rejection_error(transaction_id: UUID | str, cause: str) -> ScalableError:
    """Explain why a transaction is unusable. `cause` is unknown, committed, too_large or an abort reason."""
    text = str(transaction_id)
    match cause:
        case "unknown":
            return TransactionUnknown(transaction_id=text)
        case "committed":
            return TransactionCommitted(transaction_id=text)
        case "timeout":
            return TransactionExpired(transaction_id=text)
        case "too_large":
            return TransactionTooLarge(transaction_id=text, limit=MAX_PARTICIPANTS)
        case "conflict":
            problem = "a topic or subscription that it used was deleted, or a cursor was moved"
            return TransactionConflict(transaction_id=text, problem=problem)
    return TransactionAborted(transaction_id=text, problem=_ABORT_PROBLEMS[cause])
