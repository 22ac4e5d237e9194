"""Turn transfers into ledger entries, and check that transactions wrote them atomically and once.

The checks use only the clients' journals, so a server that misreports an outcome cannot hide an error.
"""

import zlib
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from math import inf
from typing import NamedTuple

from tools.soak.journal import Entry, EntryKind
from tools.soak.plan import PROCESSORS, Role
from tools.soak.verification import MessageKey

PAYEES = 64
MAX_EXAMPLES = 3
Journals = Mapping[Role, Sequence[Sequence[Entry]]]


class Posting(NamedTuple):
    """One side of a transfer. Messages with the same `identity[0]` must arrive in order."""

    account: str
    identity: MessageKey


def postings(pipeline: Role, transfer: MessageKey) -> tuple[Posting, Posting]:
    """Return the debit and the credit for a payer's numbered transfer."""
    payer, number = transfer
    name = f"{pipeline}/{payer}/{number}"
    # Only a stream keeps a payer's transfers in order. Every other posting is a sequence of its own.
    debit = (
        (f"{pipeline}/{payer}/debit", number) if pipeline is Role.STREAM_PROCESSOR else (f"{name}/debit", 0)
    )
    return Posting(payer, debit), Posting(
        f"payee-{zlib.crc32(name.encode()) % PAYEES}", (f"{name}/credit", 0)
    )


def expected_postings(
    transfers: Iterable[MessageKey], pipelines: Iterable[Role] = PROCESSORS
) -> set[MessageKey]:
    return {
        each.identity for transfer in transfers for role in pipelines for each in postings(role, transfer)
    }


@dataclass
class _Transaction:
    pipeline: Role | None = None
    transfers: list[MessageKey] = field(default_factory=list)
    commit_requested_at: float = inf
    state: str = "UNKNOWN"
    read: dict[Role, set[MessageKey]] = field(default_factory=lambda: defaultdict(set))

    @property
    def is_committed(self) -> bool:
        """If the processor never learned the outcome of its commit, what the readers saw decides."""
        if self.state == "UNKNOWN":
            return self.commit_requested_at < inf and any(self.read.values())
        return self.state == "COMMITTED"


@dataclass
class LedgerReport:
    """The numbers of committed and other transactions, and a description of each error by its kind."""

    committed: int = 0
    aborted: int = 0
    errors: dict[str, list[str]] = field(
        default_factory=lambda: {"aborted_reads": [], "partial_commits": [], "processed_twice": []}
    )

    def counts(self) -> dict[str, int]:
        return {"transactions": self.committed} | {kind: len(found) for kind, found in self.errors.items()}

    def examples(self) -> list[str]:
        return [example for found in self.errors.values() for example in found[:MAX_EXAMPLES]]


def count_commits(journals: Iterable[Sequence[Entry]]) -> int:
    """Count the commits that the server confirmed."""
    return sum(
        line.kind is EntryKind.ENDED and line.data[1] == "COMMITTED" for each in journals for line in each
    )


def verify_ledger(processors: Journals, readers: Journals) -> LedgerReport:
    """Compare what the processors did with what each subscription has read by the end of the run."""
    report, transactions = LedgerReport(), _collect_transactions(processors)
    for role, line in _entries(readers):
        if line.kind is EntryKind.READ:
            transaction_id, key, number = line.data
            transaction = transactions[transaction_id]
            transaction.read[role].add((key, number))
            if transaction.state == "ABORTED" or line.at < transaction.commit_requested_at:
                report.errors["aborted_reads"].append(f"{role} read {key} of uncommitted {transaction_id}")
    processed_by: dict[tuple[Role, MessageKey], str] = {}
    for transaction_id, transaction in transactions.items():
        if transaction.pipeline is None or not transaction.is_committed:
            report.aborted += 1
            continue
        report.committed += 1
        written = expected_postings(transaction.transfers, [transaction.pipeline])
        if incomplete := [role for role in readers if written - transaction.read[role]]:
            report.errors["partial_commits"].append(f"{incomplete[0]} missed postings of {transaction_id}")
        for transfer in transaction.transfers:
            if other := processed_by.get((transaction.pipeline, transfer)):
                report.errors["processed_twice"].append(f"{other} and {transaction_id} committed {transfer}")
            processed_by[transaction.pipeline, transfer] = transaction_id
    return report


def _collect_transactions(processors: Journals) -> dict[str, _Transaction]:
    transactions: dict[str, _Transaction] = defaultdict(_Transaction)
    for role, line in _entries(processors):
        if line.kind is EntryKind.BEGAN:
            transactions[line.data[0]] = _Transaction(role, [(key, number) for key, number in line.data[1]])
        elif line.kind is EntryKind.COMMITTING:
            transactions[line.data].commit_requested_at = line.at
        elif line.kind is EntryKind.ENDED:
            transactions[line.data[0]].state = line.data[1]
    return transactions


def _entries(journals: Journals) -> Iterable[tuple[Role, Entry]]:
    return ((role, line) for role, each in journals.items() for lines in each for line in lines)
