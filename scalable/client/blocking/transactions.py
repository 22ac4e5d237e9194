"""The blocking transaction client and its transactions."""

from collections.abc import Iterator
from contextlib import contextmanager
from types import TracebackType
from typing import Self

from scalable.client.blocking.portal import Portal
from scalable.client.credentials import Token, mask
from scalable.client.fork import PerProcess
from scalable.client.interrupts import is_interrupt, suppress_errors
from scalable.client.nodes import ConnectionLost, Urls
from scalable.client.transactions.client import (
    DEFAULT_RETRY_TIMEOUT_SECONDS,
    AsyncTransaction,
    AsyncTransactionClient,
)
from scalable.client.transactions.work import BaseTransaction, current_caller, work_of


class Transaction(BaseTransaction):
    """Sends and acknowledgements that take effect together or not at all (PIP-473).

    Get one from `TransactionClient`, and pass it as `transaction=` to producers and consumers that use the
    same role. As a context manager, it commits on success and aborts on an exception, unless the block has
    already ended it.
    """

    def __init__(self, portal: Portal, transaction: AsyncTransaction) -> None:
        self._portal = portal
        self._transaction = transaction
        self._work = work_of(transaction)
        self._work.caller = current_caller()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        try:
            self._portal.run(self._transaction.__aexit__, kind, error, traceback)
        except ConnectionLost:
            if error is None:  # Otherwise keep the application's exception.
                raise
        except BaseException as failure:
            # If the commit has not begun, the transaction would block its readers until it times out.
            if error is None and is_interrupt(failure):
                with suppress_errors(ConnectionLost):
                    self._portal.run(self._transaction.__aexit__, type(failure), failure, None)
            raise

    def flush(self) -> None:
        """Wait until the server has confirmed all sends and acknowledgements. `commit` does this too.

        Raises:
            TransactionExpired: The confirmations did not arrive in time.
            Exception: The error of the first send or acknowledgement that failed.
        """
        self._portal.run(self._transaction.flush)

    def commit(self) -> None:
        """Make all sends and acknowledgements take effect.

        The call first waits for their confirmations. If one failed, it aborts the transaction and raises that
        error. If a node fails, it repeats the commit on the next one. Calling it again has the same result.
        If the call is interrupted, for example by Ctrl-C, the transaction may still commit.

        Raises:
            TransactionExpired: The transaction timed out. Nothing took effect.
            TransactionAborted: The transaction was aborted. Nothing took effect.
            TransactionConflict: Another consumer or transaction took an input. Nothing took effect.
            TransactionUnknown: The server has no such transaction for this role.
            TransactionOutcomeUnknown: No node answered in time. Call `commit` again to learn the outcome.
        """
        self._portal.run(self._transaction.commit)

    def abort(self) -> None:
        """Discard the sends and have the acknowledged messages redelivered. Aborting again has no effect.

        Raises:
            TransactionCommitted: The transaction has already committed.
            TransactionUnknown: The server has no such transaction for this role.
            TransactionOutcomeUnknown: No node answered in time. An open transaction ends at its timeout.
        """
        self._portal.run(self._transaction.abort)


class TransactionClient:
    """Begins transactions, which can span segments, topics and namespaces.

    The client connects on first use and keeps its connection. Threads can share it, and a forked child
    reconnects.

    Example:
        ```python
        with TransactionClient() as client, Producer(topic="ledger") as producer:
            with client.transaction() as transaction:  # Commits at the end, or aborts on an exception.
                producer.submit("ada", "-500", transaction=transaction)
                producer.submit("bob", "+500", transaction=transaction)
        ```

    Args:
        url: The node URL. For failover, pass several as a list or a comma-separated string. Defaults to
            `SCALABLE_URL`, then to `http://127.0.0.1:8080`.
        token: The bearer token, or a function that returns the current one. Defaults to `SCALABLE_TOKEN`,
            then to the file `SCALABLE_TOKEN_FILE`.
        retry_timeout_seconds: How long to repeat a begin, commit or abort while no node answers.

    Raises:
        ValueError: The URL, the token or an option is invalid.
    """

    def __init__(
        self,
        url: Urls | None = None,
        token: Token | None = None,
        *,
        retry_timeout_seconds: float = DEFAULT_RETRY_TIMEOUT_SECONDS,
    ) -> None:
        token = mask(token)
        self._client = AsyncTransactionClient(url, token, retry_timeout_seconds=retry_timeout_seconds)
        self._portal = PerProcess(lambda: Portal().open())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()

    @contextmanager
    def transaction(
        self, *, timeout_seconds: float | None = None, label: str | None = None, epoch: int | None = None
    ) -> Iterator[Transaction]:
        """Run a `with` block in a new transaction. Commit on success, and abort on an exception.

        The arguments are those of `begin`. The exceptions are those of `begin` and `Transaction.commit`.
        """
        with self.begin(timeout_seconds=timeout_seconds, label=label, epoch=epoch) as transaction:
            yield transaction

    def begin(
        self,
        *,
        timeout_seconds: float | None = None,
        label: str | None = None,
        epoch: int | None = None,
        attempt_key: str | None = None,
    ) -> Transaction:
        """Begin a transaction that the caller must commit or abort.

        Args:
            timeout_seconds: When the server aborts the transaction if it is still open; 60 by default.
            label: A name that operators see, up to 255 characters.
            epoch: The increasing number of a unit of work, which commits at most once per role and label.
                Passing it aborts the label's previous attempt if that is still open.
            attempt_key: Lets several processes share an attempt. If the open attempt has the same epoch and
                key, the call joins it instead of aborting it.

        Raises:
            InvalidParameter: An argument is out of range, or `epoch` has no `label`.
            TransactionEpochCommitted: The label has committed this epoch or a later one.
            TransactionLimitExceeded: The role has too many open transactions or labels.
            Unauthenticated: The token was rejected.
            ConnectionLost: No node answered in time, or the client is closed.
        """
        portal = self._portal.get()
        transaction = portal.run(
            self._client.begin,
            timeout_seconds=timeout_seconds,
            label=label,
            epoch=epoch,
            attempt_key=attempt_key,
        )
        return Transaction(portal, transaction)

    def join(self, transaction_id: str) -> Transaction:
        """Return an object for a transaction that the same role began elsewhere, without asking the server.

        A commit waits only for the work of its own object. Call `flush` here before another process commits.

        Raises:
            TransactionUnknown: The id is malformed.
        """
        return Transaction(self._portal.get(), self._client.join(transaction_id))

    def close(self) -> None:
        """Disconnect. Open transactions stay open until they time out."""
        if portal := self._portal.existing():
            portal.close(self._client.close)
