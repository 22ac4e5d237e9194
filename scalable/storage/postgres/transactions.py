"""The PostgreSQL implementation of `TransactionStore`."""

from uuid import UUID

from scalable.domain.errors import TransactionUnknown
from scalable.domain.transactions import AbortReason
from scalable.storage.postgres.base import PostgresBase, Row
from scalable.storage.transactions import (
    LabelState,
    ResolvedHold,
    TransactionEnd,
    TransactionRecord,
    TransactionStore,
)

_BEGIN = (
    "SELECT * FROM transaction_begin(%(owner)s, %(timeout)s, %(label)s, %(epoch)s, %(key)s, %(max_open)s)"
)
_LOCK_LABEL = "SELECT * FROM transaction_lock_label(%(owner)s, %(label)s)"
_LOCK = "SELECT * FROM transaction_header WHERE transaction_id = %(id)s FOR NO KEY UPDATE"
_HELD = "SELECT DISTINCT subscription_id FROM transaction_hold WHERE transaction_id = %(id)s"
_COMMIT = "SELECT (header).*, segments, holds FROM transaction_commit(%(id)s, %(owner)s)"
_ABORT = "SELECT (header).*, segments, holds FROM transaction_abort(%(id)s, %(reason)s)"


class PostgresTransactionStore(PostgresBase, TransactionStore):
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
        parameters = {
            "owner": owner,
            "timeout": timeout_seconds,
            "label": label,
            "epoch": epoch,
            "key": attempt_key,
            "max_open": max_open,
        }
        row = self._execute(_BEGIN, parameters).fetchone()
        return None if row is None else TransactionRecord(*row)

    def lock_label(self, *, owner: str, label: str) -> LabelState:
        (row,) = self._execute(_LOCK_LABEL, {"owner": owner, "label": label})
        return LabelState(*row)

    def lock_transaction(self, transaction_id: UUID) -> TransactionRecord:
        row = self._execute(_LOCK, {"id": transaction_id}).fetchone()
        if row is None:
            raise TransactionUnknown(transaction_id=str(transaction_id))
        return TransactionRecord(*row)

    def held_subscriptions(self, transaction_id: UUID) -> list[int]:
        return [key for (key,) in self._execute(_HELD, {"id": transaction_id})]

    def commit_transaction(self, transaction_id: UUID, *, owner: str | None) -> TransactionEnd:
        (row,) = self._execute(_COMMIT, {"id": transaction_id, "owner": owner})
        if row[0] is None:
            raise TransactionUnknown(transaction_id=str(transaction_id))
        return _parse_end(row)

    def abort_transaction(self, transaction_id: UUID, *, reason: AbortReason) -> TransactionEnd:
        (row,) = self._execute(_ABORT, {"id": transaction_id, "reason": reason})
        return _parse_end(row)


def _parse_end(row: Row) -> TransactionEnd:
    *header, written, holds = row
    segments: dict[int, list[int]] = {}
    for incarnation, segment_id in written or ():
        segments.setdefault(incarnation, []).append(segment_id)
    resolved = [ResolvedHold(*hold) for hold in holds or ()]
    return TransactionEnd(TransactionRecord(*header), written is not None, segments, resolved)
