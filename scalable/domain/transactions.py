"""States, limits and identifiers of transactions (PIP-473)."""

from typing import Literal
from uuid import UUID

from scalable.domain.errors import (
    FeatureUnsupported,
    InvalidParameter,
    ScalableError,
    TransactionAborted,
    TransactionCommitted,
    TransactionConflict,
    TransactionExpired,
    TransactionTooLarge,
    TransactionUnknown,
)

TransactionState = Literal["OPEN", "COMMITTED", "ABORTED"]
AbortReason = Literal["client", "admin", "timeout", "fenced", "conflict", "revoked"]

DEFAULT_TIMEOUT_SECONDS = 60.0
MAX_LABEL_LENGTH = 255
MAX_PARTICIPANTS = 4_096
"""The number of segments and cursors that a transaction may use. The database enforces it."""

_CONFLICT_PROBLEMS = {
    "superseded": "a message was delivered before a reassignment, seek, abort or deletion",
    "undelivered": "a message has not been delivered",
    "acknowledged": "a message is already acknowledged or has expired",
    "skipped": "the acknowledgement would skip messages that were received before an abort",
    "held": "another open transaction has acknowledged the same message or an earlier one",
    "repeated": "the transaction acknowledged two deliveries of one message",
    "dead": "a message has become a dead letter",
    "scattered": "the acknowledgements leave too many gaps",
}
_ABORT_PROBLEMS = {
    "client": "its owner requested the abort",
    "admin": "an administrator requested the abort",
    "fenced": "a later attempt began with the same label",
    "revoked": "its owner lost a token or a permission that it depends on",
}


def parse_transaction_id(text: str) -> UUID:
    """Return the UUID of a transaction id, or raise TransactionUnknown."""
    try:
        return UUID(text)
    except ValueError:
        raise TransactionUnknown(transaction_id=text) from None


def validate_label(text: object, parameter: str) -> None:
    """Raise InvalidParameter unless a label or an attempt key is None or a short, printable string."""
    is_valid = isinstance(text, str) and 0 < len(text) <= MAX_LABEL_LENGTH and text.isprintable()
    if text is not None and not is_valid:
        problem = f"it must have 1 to {MAX_LABEL_LENGTH} printable characters"
        raise InvalidParameter(parameter=parameter, value=text, problem=problem)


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
            problem = "a topic or subscription was deleted, a cursor was moved, or its input was acknowledged"
            return TransactionConflict(transaction_id=text, problem=problem)
    return TransactionAborted(transaction_id=text, problem=_ABORT_PROBLEMS[cause])


def partial_entry_error() -> FeatureUnsupported:
    """Refuse to reserve a message that has no offset of its own."""
    return FeatureUnsupported(
        feature="transactions on part of an encrypted or partly redelivered batch",
        remedy="Turn off the producer's batching.",
    )


def conflict_error(transaction_id: UUID | str, segment_id: int, cause: str) -> TransactionConflict:
    """Explain why a transaction cannot acknowledge messages of a segment."""
    problem = f"in segment {segment_id}, {_CONFLICT_PROBLEMS[cause]}"
    return TransactionConflict(transaction_id=str(transaction_id), problem=problem)
