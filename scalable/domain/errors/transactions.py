"""Errors of transactions."""

from scalable.domain.errors.base import Conflict, NotFound, PreconditionFailed


class TransactionUnknown(NotFound):
    code = "transaction_unknown"
    message_template = "Transaction {transaction_id} does not exist or belongs to another role."
    hint_template = (
        "Check the ID and use the role that began the transaction. "
        "The server keeps an outcome only for a limited time, so an old transaction may have committed."
    )
    transaction_id: str


class TransactionCommitted(Conflict):
    code = "transaction_committed"
    message_template = "Transaction {transaction_id} has already committed."
    hint_template = "Begin a new transaction for further work."
    transaction_id: str


class TransactionAborted(Conflict):
    code = "transaction_aborted"
    message_template = "Transaction {transaction_id} was aborted: {problem}."
    hint_template = "None of its work took effect. Repeat the work in a new transaction."
    transaction_id: str
    problem: str


class TransactionExpired(Conflict):
    code = "transaction_expired"
    message_template = "Transaction {transaction_id} timed out."
    hint_template = "None of its work took effect. Repeat the work in a transaction with a longer timeout."
    transaction_id: str


class TransactionConflict(Conflict):
    code = "transaction_conflict"
    message_template = "Transaction {transaction_id} conflicts with another change: {problem}."
    hint_template = "Abort the transaction, receive the messages again and use a new transaction."
    transaction_id: str
    problem: str


class TransactionSequenceUsed(Conflict):
    code = "transaction_sequence_used"
    message_template = (
        "Producer {producer} has used sequence {sequence} or higher in an open or aborted transaction."
    )
    hint_template = "An abort does not free sequence ids. Send the messages again with higher ones."
    producer: str
    sequence: int


class TransactionTooLarge(PreconditionFailed):
    code = "transaction_too_large"
    message_template = "Transaction {transaction_id} would use more than {limit} segments and cursors."
    hint_template = "Divide the work into several transactions."
    transaction_id: str
    limit: int


class TransactionLimitExceeded(PreconditionFailed):
    code = "transaction_limit_exceeded"
    message_template = "Role {role} already has {limit} {resource}."
    hint_template = "Commit or abort each transaction when its work is done, and reuse labels."
    role: str
    limit: int
    resource: str


class TransactionEpochCommitted(Conflict):
    code = "transaction_epoch_committed"
    message_template = "Label {label} has already committed epoch {committed_epoch}."
    hint_template = "Skip the epochs up to {committed_epoch}, or use a new label to start again."
    label: str
    committed_epoch: int
