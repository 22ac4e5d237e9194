"""The asyncio transaction."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from time import monotonic
from types import TracebackType
from typing import Self

from scalable.client._utils import time_limit
from scalable.client.connection import logger
from scalable.client.errors import TransactionOutcomeUnknown
from scalable.client.transactions.channel import TransactionChannel
from scalable.client.transactions.work import BaseTransaction, TransactionWork
from scalable.domain.errors import (
    TransactionAborted,
    TransactionCommitted,
    TransactionConflict,
    TransactionExpired,
    TransactionUnknown,
)
from scalable.domain.transactions import rejection_error
from scalable.wire.frames import EndTransaction

ABORT_FLUSH_SECONDS = 1.0
"""How long an abort waits for work in flight, which the server would otherwise reject batch by batch."""
CLEANUP_SECONDS = 15.0
"""How long an abort may delay the exception that caused it. The transaction's timeout is the fallback."""


class AsyncTransaction(BaseTransaction):
    """Sends and acknowledgements that take effect together or not at all.

    This is the asyncio version of `Transaction`. Get one from `AsyncTransactionClient`.
    """

    def __init__(
        self,
        work: TransactionWork,
        channel: TransactionChannel,
        *,
        expires_at: float | None,
        retry_timeout_seconds: float,
    ) -> None:
        self._work, self._channel, self._ending = work, channel, asyncio.Lock()
        self._expires_at, self._retry_timeout_seconds = expires_at, retry_timeout_seconds

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if self.state != "OPEN":
            return
        if error is None:
            await self.commit()
        else:
            async with self._ending:
                await self._clean_up()

    async def flush(self) -> None:
        """Wait until the server has confirmed all sends and acknowledgements. See `Transaction.flush`."""
        expires_at = self._expires_at or monotonic() + self._retry_timeout_seconds
        try:
            async with time_limit(expires_at - monotonic()):
                await self._work.settle()
        except TimeoutError:
            self._work.failure = self._work.failure or TransactionExpired(transaction_id=self.transaction_id)
        if self._work.failure is not None:
            raise self._work.failure

    async def commit(self) -> None:
        """Make all sends and acknowledgements take effect. See `Transaction.commit`."""
        self._work.stop_accepting()
        async with self._ending:
            if self.state == "COMMITTED":
                return
            try:
                await self.flush()
            except BaseException:
                await self._clean_up()
                raise
            await self._end(commit=True, timeout_seconds=self._retry_timeout_seconds)

    async def abort(self) -> None:
        """Discard the sends and have the acknowledged messages redelivered. See `Transaction.abort`."""
        async with self._ending:
            await self._abort(self._retry_timeout_seconds)

    async def _clean_up(self) -> None:
        try:
            await self._abort(min(CLEANUP_SECONDS, self._retry_timeout_seconds))
        except Exception as error:
            logger.warning("Could not abort transaction %s: %s", self.transaction_id, error)

    async def _abort(self, timeout_seconds: float) -> None:
        work = self._work
        work.stop_accepting()
        if work.state == "COMMITTED":
            raise TransactionCommitted(transaction_id=self.transaction_id)
        if work.state == "ABORTED":
            return
        try:
            with suppress(TimeoutError):
                async with time_limit(ABORT_FLUSH_SECONDS):
                    await work.settle()
        finally:
            # Even if the request fails, this object must not commit afterwards. After an unanswered commit,
            # however, only the server knows the outcome.
            if work.state == "OPEN":
                work.failure = work.failure or rejection_error(self.transaction_id, "client")
            await self._end(commit=False, timeout_seconds=timeout_seconds)

    async def _end(self, *, commit: bool, timeout_seconds: float) -> None:
        work = self._work

        def make_frame(request_id: int) -> EndTransaction:
            return EndTransaction(request_id=request_id, transaction_id=work.transaction_id, commit=commit)

        work.state = "UNKNOWN"
        try:
            work.state = (await self._channel.request(make_frame, timeout_seconds)).state
        except (TransactionAborted, TransactionConflict, TransactionExpired) as error:
            work.state, work.failure = "ABORTED", error
            raise
        except TransactionCommitted:
            work.state = "COMMITTED"
            raise
        except TransactionUnknown:
            raise
        except Exception as error:  # Even a rejected token says nothing about an earlier try.
            raise TransactionOutcomeUnknown(
                f"The outcome of transaction {work.transaction_id} is unknown. "
                f"Call {'commit' if commit else 'abort'}() again to learn it. {error}",
                work.transaction_id,
            ) from error
        finally:
            work.notify_end()
