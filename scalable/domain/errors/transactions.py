"""Errors for transactions."""

from __future__ import annotations

from scalable.domain.errors.base import ScalableError


class TransactionUnknown(ScalableError):
    """Transaction {transaction_id} does not exist or belongs to another role."""

    code = "transaction_unknown"
    hint_template = (
        "Check the ID and use the role that began the transaction. "
        "The server keeps an outcome only for a limited time, so an old transaction may have committed."
    )
    transaction_id: str


class TransactionCommitted(ScalableError):
    """Transaction {transaction_id} has already committed."""

    code = "transaction_committed"
    hint_template = "Begin a new transaction for further work."
    transaction_id: str


class TransactionAborted(ScalableError):
    """Transaction {transaction_id} was aborted: {problem}."""

    code = "transaction_aborted"
    hint_template = "None of its work took effect. Repeat the work in a new transaction."
    transaction_id: str
    problem: str


class TransactionExpired(ScalableError):
    """Transaction {transaction_id} timed out."""

    code = "transaction_expired"
    hint_template = "None of its work took effect. Repeat the work in a transaction with a longer timeout."
    transaction_id: str


class TransactionConflict(ScalableError):
    """Transaction {transaction_id} conflicts with another change: {problem}."""

    code = "transaction_conflict"
    hint_template = "Abort the transaction, receive the messages again and use a new transaction."
    transaction_id: str
    problem: str


class TransactionSequenceUsed(ScalableError):
    """Producer {producer} has used sequence {sequence} or higher in an open or aborted transaction."""

    code = "transaction_sequence_used"
    hint_template = "An abort does not free sequence ids. Send the messages again with higher ones."
    producer: str
    sequence: int


class TransactionTooLarge(ScalableError):
    """Transaction {transaction_id} would use more than {limit} segments and cursors."""

    code = "transaction_too_large"
    hint_template = "Divide the work into several transactions."
    transaction_id: str
    limit: int


class TransactionLimitExceeded(ScalableError):
    """Role {role} already has {limit} {resource}."""

    code = "transaction_limit_exceeded"
    hint_template = "Commit or abort each transaction when its work is done, and reuse labels."
    role: str
    limit: int
    resource: str


class TransactionEpochCommitted(ScalableError):
    """Label {label} has already committed epoch {committed_epoch}."""

    code = "transaction_epoch_committed"
    hint_template = "Skip the epochs up to {committed_epoch}, or use a new label to start again."
    label: str
    committed_epoch: int
