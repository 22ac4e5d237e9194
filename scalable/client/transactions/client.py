"""The asyncio transaction client and its transactions."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from itertools import count
from math import inf
from time import monotonic
from types import TracebackType
from typing import Self

from scalable.client.cancellation import finish, spawn_client
from scalable.client.connection import (
    FAILOVER_ERRORS,
    RETRIABLE_ERRORS,
    Backoff,
    Connection,
    error_from_frame,
    logger,
    open_connection,
    requested_delay_seconds,
)
from scalable.client.credentials import Token, mask
from scalable.client.errors import TransactionOutcomeUnknown
from scalable.client.fork import PerProcess, current_process, require_process
from scalable.client.home_loop import HomeLoop
from scalable.client.nodes import ConnectionLost, ServiceAddress, Urls
from scalable.client.transactions.work import BaseTransaction, TransactionWork
from scalable.domain.errors import (
    InvalidParameter,
    TransactionAborted,
    TransactionCommitted,
    TransactionConflict,
    TransactionExpired,
    TransactionUnknown,
)
from scalable.domain.transactions import rejection_error, validate_label
from scalable.wire.frames import (
    PROTOCOL_VERSION,
    BeginTransaction,
    EndTransaction,
    ErrorFrame,
    Frame,
    Hello,
    TransactionStatus,
)

# Send transaction requests over one kept socket, and repeat them on another node after a failure

RESPONSE_TIMEOUT_SECONDS = 10.0
"""How long a node may stay silent before the next node gets the request."""
MAX_RETRY_SECONDS = 1.0
"""Short, because readers wait for as long as a transaction is open."""
CLEANUP_SECONDS = 15.0
"""How long ending a transaction may delay an exception or a cancellation. Its timeout is the fallback."""
BEGIN_GRACE_SECONDS = 2.0
"""How long a cancelled `begin` waits for its transaction, and then for the abort. It blocks no reader."""


class _Multiplexer:
    """Matches the responses on one connection to their requests."""

    def __init__(self, connection: Connection, url: str) -> None:
        self.url = url
        self.is_usable = True
        self._connection = connection
        self._request_ids = count(1)
        self._responses: dict[int | None, asyncio.Future[TransactionStatus | Exception]] = {}
        self._answered_at = 0.0
        """When the node last sent any frame, on the event loop's clock."""
        self._reader = spawn_client(self._read(), self.close, name="transaction responses")

    async def request(self, make_frame: Callable[[int], Frame]) -> TransactionStatus:
        request_id = next(self._request_ids)
        response = self._responses[request_id] = asyncio.get_running_loop().create_future()
        try:
            async with asyncio.timeout(RESPONSE_TIMEOUT_SECONDS):
                await self._connection.send(make_frame(request_id))
            await self._wait_unless_silent(response)
        finally:
            del self._responses[request_id]

        result: TransactionStatus | Exception = response.result()
        if isinstance(result, Exception):
            raise result
        return result

    async def _wait_unless_silent(self, response: asyncio.Future[TransactionStatus | Exception]) -> None:
        """Raise TimeoutError if the node answers no request for too long.

        A node that works through a long queue is not silent. Repeating the queue would only make it longer.
        """
        now = asyncio.get_running_loop().time
        sent_at = now()
        while not response.done():
            remaining_seconds = max(sent_at, self._answered_at) + RESPONSE_TIMEOUT_SECONDS - now()
            if remaining_seconds <= 0:
                raise TimeoutError
            await asyncio.wait([response], timeout=remaining_seconds)

    async def _read(self) -> None:
        failure: Exception = ConnectionLost(1000, "the connection was closed")
        try:
            while True:
                frame = await self._connection.receive()
                self._answered_at = asyncio.get_running_loop().time()
                self._route(frame)
        except Exception as error:
            failure = error
        finally:
            self.is_usable = False
            for request_id in self._responses:
                self._respond(request_id, failure)

    def _route(self, frame: object) -> None:
        """Pass a response to its request. Raise an error that belongs to no request, which fails them all."""
        if isinstance(frame, TransactionStatus):
            self._respond(frame.request_id, frame)
        elif isinstance(frame, ErrorFrame):
            if frame.request_id is None:
                raise error_from_frame(frame)
            self._respond(frame.request_id, error_from_frame(frame))

    def _respond(self, request_id: int | None, result: TransactionStatus | Exception) -> None:
        response = self._responses.get(request_id)
        if response is not None and not response.done():
            response.set_result(result)

    async def close(self) -> None:
        self.is_usable = False
        self._reader.cancel()
        await asyncio.gather(self._reader, return_exceptions=True)
        await self._connection.close()


class TransactionChannel:
    """Connects on demand. Any number of tasks may send requests at once."""

    def __init__(self, address: ServiceAddress) -> None:
        self._address = address
        self._multiplexer: _Multiplexer | None = None
        self._connecting = asyncio.Lock()
        self._is_closed = False
        self._process = current_process()
        self._home_loop = HomeLoop("transaction client")

    def require_home(self) -> None:
        """Raise UsedAfterFork or UsedInAnotherLoop if the caller cannot use the connection."""
        require_process(self._process, "transaction")
        self._home_loop.require()

    async def request(self, make_frame: Callable[[int], Frame], timeout_seconds: float) -> TransactionStatus:
        """Repeat a request until a node answers it. Raises the server's error or ConnectionLost."""
        self._home_loop.bind()

        backoff = Backoff(limit_seconds=MAX_RETRY_SECONDS)
        try:
            async with backoff.within(timeout_seconds, self._address):
                while not self._is_closed:
                    try:
                        return await self._request_once(make_frame)
                    except RETRIABLE_ERRORS as error:
                        backoff.record_failure(error)
                        logger.info("transaction request: %r; retrying", error)
                        await asyncio.sleep(requested_delay_seconds(error) + backoff.next_seconds())
        except TimeoutError:
            problem = f"{self._address.url}: no node responded in {timeout_seconds:g} s"
            raise ConnectionLost(1006, problem) from None
        raise ConnectionLost(1000, "the client was closed")

    async def _request_once(self, make_frame: Callable[[int], Frame]) -> TransactionStatus:
        multiplexer = await self._connect()
        try:
            return await multiplexer.request(make_frame)
        except FAILOVER_ERRORS:
            multiplexer.is_usable = False
            self._address.mark_failed(multiplexer.url)
            raise

    async def _connect(self) -> _Multiplexer:
        async with self._connecting:
            if self._is_closed:
                raise ConnectionLost(1000, "the client was closed")

            if self._multiplexer is None or not self._multiplexer.is_usable:
                await self._disconnect()
                url = self._address.url
                hello = Hello(protocol=PROTOCOL_VERSION, client="python")
                connection = await open_connection(self._address, "transactions", None, hello=hello)
                self._multiplexer = _Multiplexer(connection, url)
            return self._multiplexer

    async def _disconnect(self) -> None:
        if self._multiplexer is not None:
            await self._multiplexer.close()
            self._multiplexer = None

    async def close(self) -> None:
        self._home_loop.require()
        self._is_closed = True
        await finish(self._disconnect_when_idle(), grace_seconds=CLEANUP_SECONDS)

    async def _disconnect_when_idle(self) -> None:
        async with self._connecting:
            await self._disconnect()


# The asyncio transaction

ABORT_FLUSH_SECONDS = 1.0
"""How long an abort waits for work in flight, which the server would otherwise reject batch by batch."""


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
        self._work = work
        self._channel = channel
        self._ending = asyncio.Lock()
        self._expires_at = expires_at
        self._retry_timeout_seconds = retry_timeout_seconds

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
            await finish(self._clean_up_if_open(), grace_seconds=CLEANUP_SECONDS)

    async def _clean_up_if_open(self) -> None:
        async with self._ending:
            if self.state == "OPEN":
                await self._clean_up()

    async def flush(self) -> None:
        """Wait until the server has confirmed all sends and acknowledgements. See `Transaction.flush`."""
        self._channel.require_home()
        expires_at = self._expires_at
        if expires_at is None:  # The expiry of a joined transaction is unknown.
            expires_at = monotonic() + self._retry_timeout_seconds

        try:
            async with asyncio.timeout(expires_at - monotonic()):
                await self._work.settle()
                await self._send_deferred(expires_at)
        except TimeoutError:
            self._work.failure = self._work.failure or TransactionExpired(transaction_id=self.transaction_id)

        if self._work.failure is not None:
            raise self._work.failure

    async def _send_deferred(self, expires_at: float) -> None:
        """Start the work that was left until everything else had succeeded, and wait for it."""
        work = self._work
        if not work.deferred or work.failure is not None:
            return
        if monotonic() >= expires_at:
            raise TimeoutError

        for start in list(work.deferred.values()):
            await start()
        await work.settle()

    async def commit(self) -> None:
        """Make all sends and acknowledgements take effect. See `Transaction.commit`."""
        self._channel.require_home()
        if self._work.deferred:  # This adds work, so the transaction must still accept it.
            async with self._ending:
                await self._flush_or_abort()

        self._work.stop_accepting()
        async with self._ending:
            if self.state == "COMMITTED":
                return
            await self._flush_or_abort()
            ending = self._end(commit=True, timeout_seconds=self._retry_timeout_seconds)
            await finish(ending, grace_seconds=CLEANUP_SECONDS)

    async def _flush_or_abort(self) -> None:
        try:
            await self.flush()
        except BaseException:
            await finish(self._clean_up())
            raise

    async def abort(self) -> None:
        """Discard the sends and have the acknowledged messages redelivered. See `Transaction.abort`."""
        self._channel.require_home()
        await finish(self._abort_in_turn(), grace_seconds=CLEANUP_SECONDS)

    async def _abort_in_turn(self) -> None:
        async with self._ending:
            await self._abort(self._retry_timeout_seconds)

    async def _clean_up(self) -> None:
        try:
            self._channel.require_home()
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
                async with asyncio.timeout(ABORT_FLUSH_SECONDS):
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
            status = await self._channel.request(make_frame, timeout_seconds)
            work.state = status.state
        except (TransactionAborted, TransactionConflict, TransactionExpired) as error:
            work.state = "ABORTED"
            work.failure = error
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


# The asyncio transaction client

DEFAULT_RETRY_TIMEOUT_SECONDS = 60.0


class AsyncTransactionClient:
    """Begins transactions.

    This is the asyncio version of `TransactionClient`, which documents the arguments. It connects on first
    use. Close it with `async with` or `close()`.

    Example:
        ```python
        async with AsyncTransactionClient() as client, AsyncProducer(topic="ledger") as producer:
            async with client.transaction() as transaction:
                await producer.submit_batch([("ada", "-500"), ("bob", "+500")], transaction=transaction)
        ```
    """

    def __init__(
        self,
        url: Urls | None = None,
        token: Token | None = None,
        *,
        retry_timeout_seconds: float = DEFAULT_RETRY_TIMEOUT_SECONDS,
    ) -> None:
        token = mask(token)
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

        def make_frame(request_id: int) -> BeginTransaction:
            return BeginTransaction(
                request_id=request_id,
                timeout_seconds=timeout_seconds,
                label=label,
                epoch=epoch,
                attempt_key=attempt_key,
            )

        # Other processes may have joined an attempt that has a key.
        status = await self._request_begin(make_frame, is_shared=attempt_key is not None)

        work = TransactionWork(
            status.transaction_id, attempt=status.attempt, is_joined=attempt_key is not None
        )
        return self._wrap(work, expires_at=monotonic() + status.timeout_seconds)

    async def _request_begin(
        self, make_frame: Callable[[int], Frame], *, is_shared: bool
    ) -> TransactionStatus:
        """If the caller is cancelled, abort the new transaction, which nobody else could end."""
        channel = self._channel.get()
        if is_shared:
            return await channel.request(make_frame, self._retry_timeout_seconds)

        begun: list[TransactionStatus] = []

        async def request() -> None:
            begun.append(await channel.request(make_frame, self._retry_timeout_seconds))

        try:
            await finish(request(), grace_seconds=BEGIN_GRACE_SECONDS)
        except asyncio.CancelledError:
            for status in begun:
                await finish(_abort_unused(channel, status.transaction_id))
            raise
        return begun[0]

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


async def _abort_unused(channel: TransactionChannel, transaction_id: str) -> None:
    def make_frame(request_id: int) -> EndTransaction:
        return EndTransaction(request_id=request_id, transaction_id=transaction_id, commit=False)

    try:
        await channel.request(make_frame, BEGIN_GRACE_SECONDS)
    except Exception as error:
        logger.info("Could not abort the unused transaction %s: %s", transaction_id, error)


def _validate(timeout_seconds: object, label: object, epoch: object, attempt_key: object) -> None:
    """Reject what would make a malformed frame, because that would fail the other requests on the socket."""
    if timeout_seconds is not None and not _is_positive_number(timeout_seconds):
        problem = "it must be a positive number"
        raise InvalidParameter(parameter="timeout_seconds", value=str(timeout_seconds), problem=problem)

    validate_label(label, "label")
    validate_label(attempt_key, "attempt_key")

    if epoch is not None and not (type(epoch) is int and 0 <= epoch < 2**63):
        problem = "it must be an integer from 0 to 2**63 - 1"
        raise InvalidParameter(parameter="epoch", value=str(epoch), problem=problem)


def _is_positive_number(value: object) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool) and 0 < value < inf
