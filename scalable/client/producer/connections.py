"""The connections that the producers of an event loop share, one for each node and token.

A connection has one task that writes and one that reads. They call the producers' channels directly, so a
message costs no task switch of its own, and one frame carries the batches of many producers.

A *channel* is one producer's session on such a connection. A *retired* connection keeps its channels, but
gets no new ones. `ConnectionLost` carries a WebSocket close code, of which 1000 is a normal closure.
"""

import asyncio
import contextvars
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Hashable, Iterable, Iterator
from contextlib import suppress
from itertools import count, groupby
from operator import attrgetter
from typing import Any

from msgspec.structs import replace

from scalable.client.cancellation import spawn
from scalable.client.connection import (
    CLOSE_TIMEOUT_SECONDS,
    CLOSE_UNAUTHENTICATED,
    FAILOVER_ERRORS,
    JOIN_TIMEOUT_SECONDS,
    Connection,
    authorization_headers,
    error_from_frame,
    is_final,
    logger,
    open_connection,
    race,
)
from scalable.client.credentials import bearer_token
from scalable.client.fork import current_process
from scalable.client.nodes import ConnectionLost, ServiceAddress
from scalable.domain.errors import FrameTooLarge, Unauthenticated, UnrecognisedError, error_from_json
from scalable.domain.versions import VERSION
from scalable.wire.frames import (
    MAX_PRODUCERS,
    PROTOCOL_VERSION,
    CloseProducer,
    Delta,
    ErrorFrame,
    Hello,
    OpenProducer,
    ProducerClosed,
    ProducerOpened,
    Publish,
    Receipt,
    Receipts,
    SendError,
    Snapshot,
    Welcome,
    encode,
    encode_publish,
)
from scalable.wire.frames.data import MAX_PUBLISH_BATCHES, PUBLISH_OVERHEAD_BYTES
from scalable.wire.transport import SendMonitor

TARGET_FRAME_BYTES = 1024 * 1024

_connections: dict[Hashable, SharedConnection] = {}
"""The connections that accept more producers. Only the event loop in a key uses its entry."""


class Channel(ABC):
    """One producer's session on a shared connection. It can be opened once.

    If one of the abstract methods raises, only this channel fails.
    """

    _send_monitor: SendMonitor

    def __init__(self, address: ServiceAddress) -> None:
        self._address = address
        self._url = address.url
        self.producer_id = 0
        self.token = ""
        self.is_open = False
        self.error: Exception | None = None
        self._connection: SharedConnection | None = None

        self._answered = asyncio.Event()
        """Set when the session has opened, or has failed."""
        self._failed = asyncio.Event()
        self._closed = asyncio.Event()
        """Set when the node no longer has the session, which can be later than its failure here."""

    @abstractmethod
    def on_opened(self, welcome: Welcome, opened: ProducerOpened) -> None: ...

    @abstractmethod
    def take_batches(self) -> list[Publish]:
        """Return the batches to send now, up to about TARGET_FRAME_BYTES. Called after `wake`."""

    @abstractmethod
    def on_receipts(self, receipts: Iterable[Receipt]) -> None: ...

    @abstractmethod
    def on_send_error(self, frame: SendError) -> None: ...

    @abstractmethod
    def on_layout(self, frame: Snapshot | Delta) -> None: ...

    async def open(self, request: OpenProducer, tls_files: Hashable) -> None:
        """Open the session, or raise the reason. Call `close` in either case."""
        try:
            # A supplier may return the tokens of different roles, so the token itself selects the connection.
            headers = await authorization_headers(self._address.credentials)
            token = self.token = bearer_token(headers)

            key = current_process(), asyncio.get_running_loop(), self._url, token, tls_files
            if key not in _connections:
                node_address = ServiceAddress([self._url], token, tls=self._address.tls)
                _connections[key] = SharedConnection(key, node_address)
            self._connection = _connections[key]

            self._connection.add(self, request)
            async with asyncio.timeout(JOIN_TIMEOUT_SECONDS):
                await self._answered.wait()
        except (TimeoutError, Unauthenticated) as error:
            if self._connection is not None:
                self._connection.retire()  # It may be dead, so the next attempt gets a new one.
            self._fail_over(error)

        if self.error is not None:
            raise self.error

    async def wait(self) -> None:
        """Raise the error that ends the session."""
        await self._failed.wait()
        if self.error is not None:
            raise self.error

    def wake(self) -> None:
        if self.is_open and self._connection is not None:
            self._connection.wake(self)

    def fail(self, error: Exception) -> None:
        """Stop sending and receiving at once."""
        self.is_open = False
        self.error = self.error or error
        self._answered.set()
        self._failed.set()

    async def close(self, *, final: bool = False) -> None:
        """End the session within a few seconds. The last one also closes the connection.

        `final` tells the node that the producer has finished, and will not retry any batch.
        """
        self.fail(ConnectionLost(1000, "the producer was closed"))
        connection = self._connection
        self._connection = None
        if connection is None:
            return

        try:
            if not self._closed.is_set():
                connection.request(self, encode(CloseProducer(producer_id=self.producer_id, final=final)))
                wait_seconds = CLOSE_TIMEOUT_SECONDS if connection.is_connected else 0
                with suppress(TimeoutError):
                    async with asyncio.timeout(wait_seconds):
                        await self._closed.wait()
        finally:
            await connection.remove(self)

    def accept(self, connection: Connection, opened: ProducerOpened) -> None:
        """Start sending, now that the node has opened the session."""
        self._send_monitor = connection.monitor_sends()
        self._address.credentials.record_acceptance()
        self.on_opened(connection.welcome, opened)
        self.is_open = True
        self._answered.set()
        self.wake()

    def on_closed(self, error: Exception) -> None:
        """Handle the end of the session on the node, or of the connection."""
        self._closed.set()
        self._fail_over(error)

    def _fail_over(self, error: Exception) -> None:
        """Fail, and let the next attempt use another node or token if that can help."""
        if self.error is not None:
            return

        if isinstance(error, FAILOVER_ERRORS):
            self._address.mark_failed(self._url)
        elif isinstance(error, Unauthenticated):
            credentials = self._address.credentials
            # The token of an open session has expired, whereas that of a new session was rejected.
            may_retry = credentials.renewable if self.is_open else credentials.record_rejection()
            if may_retry:
                error = ConnectionLost(CLOSE_UNAUTHENTICATED, error.reason)
        self.fail(error)


class SharedConnection:
    """A socket to one node. It does not reconnect: if it fails, each producer opens a new channel."""

    def __init__(self, key: Hashable, address: ServiceAddress) -> None:
        self._key = key
        self._channels: dict[int, Channel] = {}
        self._ids = count(1)
        self._requests: deque[tuple[Channel, str]] = deque()
        """The encoded frames that open and close producers. They go before any batch."""
        self._ready: dict[Channel, None] = {}
        """The channels that may have batches to send, in the order of their turns."""
        self._has_work = asyncio.Event()
        self.is_connected = self._has_ended = False

        # The connection outlives its first producer, so it must not inherit that one's context.
        self._task = spawn(
            self._run(address), name=f"producers at {address.url}", context=contextvars.Context()
        )
        self._task.add_done_callback(lambda _: self._end(ConnectionLost(1000, "the connection was closed")))

    def add(self, channel: Channel, request: OpenProducer) -> None:
        """Give a channel its producer id on this connection, and ask the node to open its session."""
        channel.producer_id = next(self._ids)
        self._channels[channel.producer_id] = channel

        if len(self._channels) >= MAX_PRODUCERS:
            self.retire()
        self.request(channel, encode(replace(request, producer_id=channel.producer_id)))

    def retire(self) -> None:
        """Leave new producers to another connection."""
        if _connections.get(self._key) is self:
            del _connections[self._key]

    async def remove(self, channel: Channel) -> None:
        """Forget a channel. If it was the last one, close the connection and wait for that."""
        del self._channels[channel.producer_id]
        self._ready.pop(channel, None)

        if not self._channels:
            self.retire()
            if not self._has_ended:  # Do not interrupt the closing handshake.
                self._task.cancel()
            await asyncio.wait([self._task])

    def request(self, channel: Channel, frame: str) -> None:
        self._requests.append((channel, frame))
        self._has_work.set()

    def wake(self, channel: Channel) -> None:
        self._ready[channel] = None
        self._has_work.set()

    async def _run(self, address: ServiceAddress) -> None:
        """Connect, then write and read until either fails. All channels end with that error."""
        connection = None
        try:
            hello = Hello(protocol=PROTOCOL_VERSION, client=f"python {VERSION}")
            connection = await open_connection(address, "producers", None, hello=hello)
            self.is_connected = True
            await race(self._write(connection), self._read(connection))
        except Exception as error:
            self._end(error)
        finally:
            self._end(ConnectionLost(1000, "the connection was closed"))
            if connection is not None:
                await connection.close()

    def _end(self, error: Exception) -> None:
        self._has_ended = True
        self.retire()
        for channel in self._channels.values():
            channel.on_closed(error)

    async def _write(self, connection: Connection) -> None:
        """Send the requests to open and close producers, then the ready batches, and wait for more."""
        max_frame_bytes = connection.welcome.max_frame_bytes
        while True:
            if self._requests:
                channel, request = self._requests.popleft()
                if _fits(channel, len(request.encode()), max_frame_bytes):
                    await connection.send_data(request)
            elif self._ready:
                batches = self._take_batches(max_frame_bytes)
                for frame in _encode_frames(batches, max_frame_bytes):
                    await connection.send_data(frame)
            else:
                self._has_work.clear()
                await self._has_work.wait()

    def _take_batches(self, max_frame_bytes: int) -> list[Publish]:
        """Let the producers take turns until a frame is full."""
        batches: list[Publish] = []
        size_bytes = 0

        while self._ready and size_bytes < TARGET_FRAME_BYTES:
            channel = next(iter(self._ready))
            del self._ready[channel]
            if not channel.is_open:
                continue

            channel_batches = _call(channel, channel.take_batches) or []
            for publish in channel_batches:
                if not _fits(channel, len(publish.batch) + PUBLISH_OVERHEAD_BYTES, max_frame_bytes):
                    break
                batches.append(publish)
                size_bytes += len(publish.batch)
        return batches

    async def _read(self, connection: Connection) -> None:
        """Pass each frame from the node to its channel. One frame can have receipts for many channels."""
        while True:
            frame = await connection.receive()
            if isinstance(frame, Receipts):
                for producer_id, receipts in groupby(frame.receipts, _producer_id):
                    if channel := self._find_live(producer_id):
                        _call(channel, channel.on_receipts, receipts)
            elif isinstance(frame, ErrorFrame):  # The socket closes next, and each producer reacts to that.
                logger.info("Producers at %s: %s", connection.welcome.node, error_from_frame(frame))
            else:
                self._dispatch(frame, connection)

    def _dispatch(self, frame: object, connection: Connection) -> None:
        """Pass a frame to the channel that it is for, unless that channel has ended."""
        if isinstance(frame, Snapshot | Delta):
            if channel := self._find_live(int(frame.session_id)):
                _call(channel, channel.on_layout, frame)
        elif isinstance(frame, SendError):
            if channel := self._find_live(frame.producer_id):
                _call(channel, channel.on_send_error, frame)
        elif isinstance(frame, ProducerOpened):
            if channel := self._find_live(frame.producer_id):
                _call(channel, channel.accept, connection, frame)
        elif isinstance(frame, ProducerClosed):
            # A channel that has failed still waits for this frame in `close`.
            channel = self._channels.get(frame.producer_id)
            if channel is not None:
                channel.on_closed(_close_reason(frame))

    def _find_live(self, producer_id: int) -> Channel | None:
        channel = self._channels.get(producer_id)
        return channel if channel is not None and channel.error is None else None


_producer_id = attrgetter("producer_id")


def _call(channel: Channel, method: Callable[..., Any], *args: object) -> Any:
    """Call a channel's method. An error fails only that channel, and the result is then None."""
    try:
        return method(*args)
    except Exception as error:
        channel.fail(error)
        return None


def _fits(channel: Channel, size_bytes: int, max_frame_bytes: int) -> bool:
    """Return whether a frame is small enough, and fail its channel if not.

    The node would close the whole connection for an oversized frame.
    """
    if size_bytes > max_frame_bytes:
        channel.fail(FrameTooLarge(size_bytes=size_bytes, limit_bytes=max_frame_bytes))
    return size_bytes <= max_frame_bytes


def _encode_frames(batches: list[Publish], max_frame_bytes: int) -> Iterator[bytes]:
    """Pack the batches, in order, into as few frames as the limits allow."""
    first_index = size_bytes = 0
    for index, publish in enumerate(batches):
        added_bytes = len(publish.batch) + PUBLISH_OVERHEAD_BYTES
        if size_bytes + added_bytes > max_frame_bytes or index - first_index == MAX_PUBLISH_BATCHES:
            yield encode_publish(*batches[first_index:index])
            first_index = index
            size_bytes = 0
        size_bytes += added_bytes

    if batches:
        yield encode_publish(*batches[first_index:])


def _close_reason(frame: ProducerClosed) -> Exception:
    """Return the node's error, or ConnectionLost if the error is unknown and its close code is not final."""
    error = error_from_json(frame.error or {})
    if isinstance(error, UnrecognisedError) and not is_final(frame.close_code):
        return ConnectionLost(frame.close_code, error.original_code)
    return error
