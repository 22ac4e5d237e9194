"""Send transaction requests over one kept socket, and repeat them on another node after a failure."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from itertools import count

from scalable.client._utils import time_limit
from scalable.client.connection import (
    FAILOVER_ERRORS,
    RETRIABLE_ERRORS,
    Backoff,
    Connection,
    ConnectionLost,
    ServiceAddress,
    error_from_frame,
    logger,
    open_connection,
    requested_delay_seconds,
)
from scalable.wire.frames import PROTOCOL_VERSION, ErrorFrame, Frame, Hello, TransactionStatus

RESPONSE_TIMEOUT_SECONDS = 10.0
"""How long a node may stay silent before the next node gets the request."""
MAX_RETRY_SECONDS = 1.0
"""Short, because readers wait for as long as a transaction is open."""


class _Session:
    """Matches the responses on one connection to their requests."""

    def __init__(self, connection: Connection, url: str) -> None:
        self.url, self.is_usable = url, True
        self._connection = connection
        self._request_ids = count(1)
        self._responses: dict[int | None, asyncio.Future[TransactionStatus | Exception]] = {}
        self._reader = asyncio.create_task(self._read(), name="transaction responses")

    async def request(self, make_frame: Callable[[int], Frame]) -> TransactionStatus:
        request_id = next(self._request_ids)
        response = self._responses[request_id] = asyncio.get_running_loop().create_future()
        try:
            async with time_limit(RESPONSE_TIMEOUT_SECONDS):
                await self._connection.send(make_frame(request_id))
                result: TransactionStatus | Exception = await response
        finally:
            del self._responses[request_id]
        if isinstance(result, Exception):
            raise result
        return result

    async def _read(self) -> None:
        failure: Exception = ConnectionLost(1000, "the connection was closed")
        try:
            while True:
                frame = await self._connection.receive()
                if isinstance(frame, TransactionStatus):
                    self._respond(frame.request_id, frame)
                elif isinstance(frame, ErrorFrame):
                    if frame.request_id is None:
                        raise error_from_frame(frame)
                    self._respond(frame.request_id, error_from_frame(frame))
        except Exception as error:
            failure = error
        finally:
            self.is_usable = False
            for request_id in self._responses:
                self._respond(request_id, failure)

    def _respond(self, request_id: int | None, result: TransactionStatus | Exception) -> None:
        if (response := self._responses.get(request_id)) is not None and not response.done():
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
        self._session: _Session | None = None
        self._connecting = asyncio.Lock()
        self._is_closed = False

    async def request(self, make_frame: Callable[[int], Frame], timeout_seconds: float) -> TransactionStatus:
        """Repeat a request until a node answers it. Raises the server's error or ConnectionLost."""
        backoff = Backoff(limit_seconds=MAX_RETRY_SECONDS)
        try:
            async with backoff.within(timeout_seconds):
                while not self._is_closed:
                    try:
                        return await self._request_once(make_frame)
                    except RETRIABLE_ERRORS as error:
                        backoff.last_error = error
                        logger.info("transaction request: %r; retrying", error)
                        await asyncio.sleep(requested_delay_seconds(error) + backoff.next_seconds())
        except TimeoutError:
            raise ConnectionLost(1006, f"no node responded in {timeout_seconds:g} s") from None
        raise ConnectionLost(1000, "the client was closed")

    async def _request_once(self, make_frame: Callable[[int], Frame]) -> TransactionStatus:
        session = await self._connect()
        try:
            return await session.request(make_frame)
        except FAILOVER_ERRORS:
            session.is_usable = False
            self._address.mark_failed(session.url)
            raise

    async def _connect(self) -> _Session:
        async with self._connecting:
            if self._is_closed:
                raise ConnectionLost(1000, "the client was closed")
            if self._session is None or not self._session.is_usable:
                await self._disconnect()
                url, hello = self._address.url, Hello(protocol=PROTOCOL_VERSION, client="python")
                connection = await open_connection(self._address, "transactions", None, hello=hello)
                self._session = _Session(connection, url)
            return self._session

    async def _disconnect(self) -> None:
        if self._session is not None:
            await self._session.close()
            self._session = None

    async def close(self) -> None:
        self._is_closed = True
        async with self._connecting:
            await self._disconnect()
