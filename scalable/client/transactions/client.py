"""The asyncio transaction client."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from math import inf
from time import monotonic
from typing import Self

from scalable.client.connection import ServiceAddress, Urls
from scalable.client.credentials import Token
from scalable.client.fork import PerProcess
from scalable.client.transactions.channel import TransactionChannel
from scalable.client.transactions.transaction import AsyncTransaction
from scalable.client.transactions.work import TransactionWork
from scalable.domain.errors import InvalidParameter
from scalable.domain.transactions import validate_label
from scalable.wire.frames import BeginTransaction

DEFAULT_RETRY_TIMEOUT_SECONDS = 60.0


class AsyncTransactionClient:
    """Begins transactions.

    This is the asyncio version of `TransactionClient`, which documents the arguments. It connects on first
    use. Close it with `async with` or `close()`.
    """

    def __init__(
        self,
        url: Urls | None = None,
        token: Token | None = None,
        *,
        retry_timeout_seconds: float = DEFAULT_RETRY_TIMEOUT_SECONDS,
    ) -> None:
        if not retry_timeout_seconds > 0:
            raise ValueError(f"retry_timeout_seconds must be positive, got {retry_timeout_seconds}.")
        address = ServiceAddress(url, token)
        self._channel = PerProcess(lambda: TransactionChannel(address))
        self._retry_timeout_seconds = retry_timeout_seconds

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await self.close()

    @asynccontextmanager
    async def transaction(
        self, *, timeout_seconds: float | None = None, label: str | None = None, epoch: int | None = None
    ) -> AsyncIterator[AsyncTransaction]:
        """Run an `async with` block in a new transaction. See `TransactionClient.transaction`."""
        async with await self.begin(timeout_seconds=timeout_seconds, label=label, epoch=epoch) as transaction:
            yield transaction

    async def begin(
        self,
        *,
        timeout_seconds: float | None = None,
        label: str | None = None,
        epoch: int | None = None,
        attempt_key: str | None = None,
    ) -> AsyncTransaction:
        """Begin a transaction. See `TransactionClient.begin`."""
        _validate(timeout_seconds, label, epoch, attempt_key)
        status = await self._channel.get().request(
            lambda request_id: BeginTransaction(
                request_id=request_id,
                timeout_seconds=timeout_seconds,
                label=label,
                epoch=epoch,
                attempt_key=attempt_key,
            ),
            self._retry_timeout_seconds,
        )
        work = TransactionWork(
            status.transaction_id, attempt=status.attempt, is_joined=attempt_key is not None
        )
        return self._wrap(work, expires_at=monotonic() + status.timeout_seconds)

    def join(self, transaction_id: str) -> AsyncTransaction:
        """Return an object for a transaction that began elsewhere. See `TransactionClient.join`."""
        return self._wrap(TransactionWork(str(transaction_id), is_joined=True), expires_at=None)

    def _wrap(self, work: TransactionWork, *, expires_at: float | None) -> AsyncTransaction:
        return AsyncTransaction(
            work,
            self._channel.get(),
            expires_at=expires_at,
            retry_timeout_seconds=self._retry_timeout_seconds,
        )

    async def close(self) -> None:
        """Disconnect. Open transactions stay open until they time out."""
        await self._channel.get().close()


def _validate(timeout_seconds: object, label: object, epoch: object, attempt_key: object) -> None:
    """Reject what would make a malformed frame, because that would fail the other requests on the socket."""
    if timeout_seconds is not None and (
        isinstance(timeout_seconds, bool)
        or not isinstance(timeout_seconds, int | float)
        or not 0 < timeout_seconds < inf
    ):
        problem = "it must be a positive number"
        raise InvalidParameter(parameter="timeout_seconds", value=str(timeout_seconds), problem=problem)
    validate_label(label, "label")
    validate_label(attempt_key, "attempt_key")
    if epoch is not None and not (type(epoch) is int and 0 <= epoch < 2**63):
        problem = "it must be an integer from 0 to 2**63 - 1"
        raise InvalidParameter(parameter="epoch", value=str(epoch), problem=problem)
