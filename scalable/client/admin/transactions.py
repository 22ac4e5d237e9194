"""Admin operations for transactions."""

from typing import cast

from scalable.client.admin.http import TRANSACTIONS_PATH, RestClient, join_path, page_items
from scalable.wire import rest


class TransactionAdmin(RestClient):
    """Transaction methods of `Admin`."""

    def begin_transaction(
        self, *, timeout_seconds: float | None = None, label: str | None = None, epoch: int | None = None
    ) -> rest.TransactionInfo:
        """Begin a transaction that belongs to the caller's role, and return it.

        Args:
            timeout_seconds: The server aborts the transaction after this time. The default is 60 seconds.
            label: A name that helps operators to recognize the transaction.
            epoch: The number of this unit of work, such as a micro-batch. Each epoch of a label commits at
                most once. The server aborts the label's open attempt, if there is one.

        Raises:
            InvalidParameter: The timeout or label is invalid, or an epoch has no label.
            TransactionLimitExceeded: The role has too many open transactions or labels.
            TransactionEpochCommitted: The label has committed this epoch or a later one.
        """
        body = {"timeoutSeconds": timeout_seconds, "label": label, "epoch": epoch}
        return cast("rest.TransactionInfo", self._object("POST", TRANSACTIONS_PATH, json=body))

    def commit_transaction(self, transaction_id: str) -> rest.TransactionInfo:
        """Commit the messages and acknowledgements that the server has confirmed. This is safe to retry.

        Raises:
            TransactionUnknown: The transaction does not exist, or the caller may not access it.
            TransactionAborted: The transaction was aborted.
            TransactionExpired: The transaction timed out.
            TransactionConflict: A topic or subscription that it used was deleted or reset.
        """
        return cast("rest.TransactionInfo", self._object("POST", _path(transaction_id, "commit")))

    def abort_transaction(self, transaction_id: str) -> rest.TransactionInfo:
        """Discard a transaction's messages and redeliver those that it acknowledged. This is safe to retry.

        Raises:
            TransactionUnknown: The transaction does not exist, or the caller may not access it.
            TransactionCommitted: The transaction has committed.
        """
        return cast("rest.TransactionInfo", self._object("POST", _path(transaction_id, "abort")))

    def get_transaction(self, transaction_id: str) -> rest.TransactionInfo:
        """Return a transaction's state and the subscriptions that it blocks.

        Raises:
            TransactionUnknown: The transaction does not exist, or the caller may not access it.
        """
        return cast("rest.TransactionInfo", self._object("GET", _path(transaction_id)))

    def list_transactions(
        self, *, state: rest.TransactionState = "OPEN", limit: int = 100, offset: int = 0
    ) -> list[rest.TransactionInfo]:
        """Return the transactions that the caller owns or administers.

        Args:
            state: The state to list. Open transactions come oldest first, and ended ones newest first.
            limit: The page size.
            offset: The number of results to skip.
        """
        page = self._json("GET", TRANSACTIONS_PATH, params={"state": state, "limit": limit, "offset": offset})
        return page_items(page, "transactions")


def _path(*parts: str) -> str:
    return f"{TRANSACTIONS_PATH}/{join_path(*parts)}"
