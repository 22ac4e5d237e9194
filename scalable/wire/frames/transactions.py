"""Frames of the transactions socket. Each response or error repeats the `request_id` of its request."""

from scalable.domain.transactions import TransactionState
from scalable.wire.frames.base import Frame, Number, ServerSent


class BeginTransaction(Frame, frozen=True, tag="begin_transaction", omit_defaults=True):
    """Client request to begin a transaction. An `epoch` fences the label's earlier attempt."""

    request_id: Number
    timeout_seconds: float | None = None
    label: str | None = None
    epoch: Number | None = None
    attempt_key: str | None = None


class EndTransaction(Frame, frozen=True, tag="end_transaction"):
    """Client request to commit or abort a transaction. It can be repeated on any node."""

    request_id: Number
    transaction_id: str
    commit: bool


class TransactionStatus(ServerSent, frozen=True, tag="transaction_status"):
    """The response to a successful request. `attempt` is set if the transaction has an epoch."""

    request_id: int
    transaction_id: str
    state: TransactionState
    timeout_seconds: float
    attempt: int | None = None
