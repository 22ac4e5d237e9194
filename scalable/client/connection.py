"""WebSocket connections: handshake, error mapping and reconnection."""

import asyncio
import logging
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import asynccontextmanager, suppress
from functools import partial
from time import monotonic
from typing import Any, cast
from weakref import WeakValueDictionary

from msgspec.structs import replace
from websockets.asyncio.client import ClientConnection, connect
from websockets.exceptions import ConnectionClosed, InvalidStatus, InvalidURI, WebSocketException
from websockets.protocol import State
from websockets.typing import Subprotocol

from scalable.client.cancellation import spawn
from scalable.client.credentials import Credentials
from scalable.client.fork import detach_in_children
from scalable.client.history import ObservedHistory
from scalable.client.logs import LockFreeLogger
from scalable.client.nodes import (
    CLOSE_TOO_BIG,
    OPEN_TIMEOUT_SECONDS,
    PING_SECONDS,
    SILENCE_SECONDS,
    ConnectionLost,
    FrameOverLimit,
    ServiceAddress,
    describe_failure,
    describe_redirect,
    foreign_answer_error,
    silent_nodes,
)
from scalable.client.proxies import find_proxy
from scalable.domain.errors import (
    Forbidden,
    HelloMissing,
    Internal,
    LeaderUnreachable,
    NoLeader,
    NotLeader,
    PulsarUnavailable,
    ReaderTooSlow,
    ScalableError,
    SegmentStoreMissing,
    ServerTooOld,
    TermSuperseded,
    TooManyRequests,
    TopicDeleted,
    Unauthenticated,
    Unavailable,
    UnrecognisedError,
    WebSocketRequired,
    error_from_json,
)
from scalable.domain.names import NamespaceName, TopicName
from scalable.domain.strict_json import load_shallow_json
from scalable.domain.versions import OLDEST_COMPATIBLE_VERSION, is_older
from scalable.wire.frames import (
    QUEUE_DELIVERY,
    SUBPROTOCOL,
    Close,
    Deliveries,
    ErrorFrame,
    Frame,
    Hello,
    QueueDeliveries,
    ServerFrame,
    TopicDeletedFrame,
    Welcome,
    decode,
    decode_delivery,
    decode_queue_delivery,
    decoder,
    encode,
)
from scalable.wire.transport import SendMonitor

logger = LockFreeLogger("scalable.client")
# Below this level, websockets logs the Authorization header and every frame.
_socket_logger = LockFreeLogger("scalable.client", logging.WARNING)

MAX_OPENING_SOCKETS = 16
START_RETRY_SECONDS = 30.0
JOIN_TIMEOUT_SECONDS = 300.0
"""A busy node lets its clients join in turn, and a new attempt would start at the back of the queue."""
CLOSE_TIMEOUT_SECONDS = 2.0
SILENT_CHECKS = 10
"""Silence is counted in this many steps, so that a blocked event loop uses up only one."""
MAX_RETRY_AFTER_SECONDS = 60.0
SPARE_SECONDS = 1.0
MAX_RECEIVED_BYTES = 64 * 1024 * 1024
CLOSE_UNAUTHENTICATED = 4401
CLOSE_TOPIC_DELETED = 4410
NO_UPGRADE_STATUSES = frozenset({200, 400, 404, 405, 426, 501})
"""How a proxy answers if it does not forward WebSockets. A 502, for example, means that the node is down."""

_QUEUE_KIND = bytes([QUEUE_DELIVERY])
_server_frames = decoder(ServerFrame)

RETRIABLE_ERRORS = (
    OSError,
    TimeoutError,
    WebSocketException,
    HelloMissing,  # The client, the network or the node stalled during the handshake.
    Internal,
    LeaderUnreachable,
    NoLeader,
    NotLeader,
    PulsarUnavailable,
    ReaderTooSlow,
    SegmentStoreMissing,
    TermSuperseded,
    TooManyRequests,
    Unavailable,
)
"""Errors that trigger a reconnect. Any other error stops the producer or consumer."""


RETRIABLE_CLOSE_CODES = frozenset({4408, 4421, 4429})
"""Close codes in the 44xx range that are retried even if the error code is unknown."""

FAILOVER_ERRORS = (OSError, TimeoutError, WebSocketException, Internal, NoLeader, Unavailable)
"""Errors after which the client tries the next node."""


class WatchedSocket(ClientConnection):
    """Pings, and aborts when nothing arrives for SILENCE_SECONDS.

    Any data counts, because a pong waits behind a large frame. While our pings wait behind one, or the node
    is too busy to read them, it sends pongs unasked.
    """

    node_url = ""
    _silent_checks = 0
    _seconds_since_ping = 0.0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._watchdog = _watchdogs.setdefault(self.loop, _Watchdog(self.loop))
        self._watchdog.add(self)

    def connection_lost(self, exc: Exception | None) -> None:
        self._watchdog.remove(self)
        super().connection_lost(exc)

    def data_received(self, data: bytes) -> None:
        self._silent_checks = 0
        super().data_received(data)

    def check(self, elapsed_seconds: float) -> None:
        """Abort the connection if it has been silent for too long, or else send a ping if one is due."""
        if self._silent_checks >= SILENT_CHECKS:
            silent_nodes.add(self.node_url)
            self.transport.abort()
            return

        is_closing = self.transport.is_closing()
        # A full receive queue pauses reading, and that silence is not the node's fault.
        if is_closing or self.transport.is_reading():
            self._silent_checks += 1

        self._seconds_since_ping += elapsed_seconds
        if self._seconds_since_ping >= PING_SECONDS and self.state is State.OPEN and not is_closing:
            self._seconds_since_ping = 0.0
            self.protocol.send_ping(b"")
            self.transport.write(b"".join(self.protocol.data_to_send()))


class _Watchdog:
    """Checks all sockets of an event loop with one timer. Pings that leave together wake a node only once."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._sockets: set[WatchedSocket] = set()

    def add(self, socket: WatchedSocket) -> None:
        if not self._sockets:
            self._schedule()
        self._sockets.add(socket)

    def remove(self, socket: WatchedSocket) -> None:
        self._sockets.discard(socket)
        if not self._sockets:
            self._timer.cancel()

    def _schedule(self) -> None:
        self._timer = self._loop.call_later(SILENCE_SECONDS / SILENT_CHECKS, self._check, self._loop.time())

    def _check(self, scheduled_at: float) -> None:
        self._schedule()
        elapsed_seconds = max(self._loop.time() - scheduled_at, SILENCE_SECONDS / SILENT_CHECKS)
        for socket in tuple(self._sockets):
            socket.check(elapsed_seconds)


_watchdogs: WeakValueDictionary[asyncio.AbstractEventLoop, _Watchdog] = WeakValueDictionary()


class Connection:
    """A WebSocket connection to a node. Any task may send, but only one may receive."""

    def __init__(
        self,
        socket: ClientConnection,
        resource: TopicName | NamespaceName | None,
        *,
        node_url: str,
        on_lost: Callable[[], None],
        history: ObservedHistory | None = None,
    ) -> None:
        self._socket = socket
        self._resource = resource
        self._node_url = node_url
        self._on_lost = on_lost
        self._history = history
        self.renews_token = False
        self._last_error: ScalableError | None = None
        self.welcome = Welcome(protocol=0, node="", max_frame_bytes=0, max_message_bytes=0)

    async def handshake(self, hello: Hello) -> Welcome:
        """Send `hello` and return the server's `welcome`, or raise the error that it sends instead."""
        observed = self._history.snapshot() if self._history else None
        await self.send(replace(hello, observed=observed))

        async with asyncio.timeout(JOIN_TIMEOUT_SECONDS):  # A silent node is noticed much earlier.
            frame = await self._read_frame()

        if isinstance(frame, ErrorFrame):
            error = error_from_frame(frame)
            if isinstance(error, UnrecognisedError):
                await self._wait_for_close()
            raise error

        if not isinstance(frame, Welcome):
            raise ConnectionLost(1002, f"expected a welcome frame, got {type(frame).__name__}")
        if frame.version and is_older(frame.version, OLDEST_COMPATIBLE_VERSION):
            raise ServerTooOld(version=frame.version, oldest_version=OLDEST_COMPATIBLE_VERSION)

        self.welcome = frame
        if self._history is not None:
            self._history.adopt(frame.timeline, observed)
        self._observe(frame)
        return frame

    async def _wait_for_close(self) -> None:
        """Wait for the close code, which decides whether an unknown error can be retried."""
        async with asyncio.timeout(OPEN_TIMEOUT_SECONDS):
            await self._read_frame()

    async def send(self, frame: Frame) -> None:
        """Send a control frame, waiting if the send buffer is full."""
        await self._send(encode(frame))

    async def send_data(self, data: str | bytes) -> None:
        """Send an encoded frame, waiting if the send buffer is full."""
        await self._send(data)

    def monitor_sends(self) -> SendMonitor:
        socket = self._socket.transport.get_extra_info("socket")
        return SendMonitor(-1 if socket is None else socket.fileno())

    async def _send(self, data: str | bytes) -> None:
        try:
            await self._socket.send(data)
        except ConnectionClosed as closed:
            raise self._handle_close(closed) from closed

    async def receive(self) -> Frame | Deliveries | QueueDeliveries:
        """Return the next frame. If the socket closes, raise the server's error or ConnectionLost."""
        frame = await self._read_frame()
        self._observe(frame)
        return frame

    def _observe(self, frame: Frame | Deliveries | QueueDeliveries) -> None:
        """Add a frame to the history, unless this connection belongs to another timeline of the database."""
        if self._history is None:
            return
        if self.welcome.timeline != self._history.timeline:
            raise ConnectionLost(1006, "the database was restarted")
        self._history.record(frame)

    async def _read_frame(self) -> Frame | Deliveries | QueueDeliveries:
        """Receive and decode a frame. Remember an error frame, because it explains the close that follows."""
        try:
            data = await self._socket.recv()
        except ConnectionClosed as closed:
            raise self._handle_close(closed) from closed

        if isinstance(data, bytes):
            if data[:1] == _QUEUE_KIND:
                return decode_queue_delivery(data)
            return decode_delivery(data)

        frame = decode(_server_frames, data)
        if isinstance(frame, TopicDeletedFrame):
            raise TopicDeleted(topic=frame.topic)
        if isinstance(frame, ErrorFrame):
            error = error_from_frame(frame)
            if self.renews_token and isinstance(error, Unauthenticated):
                raise ConnectionLost(CLOSE_UNAUTHENTICATED, error.reason)
            self._last_error = error
        return frame

    def _handle_close(self, closed: ConnectionClosed) -> Exception:
        reason = self._close_error(closed)
        if isinstance(reason, FAILOVER_ERRORS):
            self._on_lost()
        return reason

    def _close_error(self, closed: ConnectionClosed) -> Exception:
        close_frame = closed.rcvd
        if close_frame is None:
            return ConnectionLost(1006, f"{self._node_url}: no close frame received")
        if close_frame.code == CLOSE_TOPIC_DELETED:
            return TopicDeleted(topic=str(self._resource))
        if close_frame.code == CLOSE_TOO_BIG:
            return FrameOverLimit()

        # The close frame's reason is the code of the error that caused it, which may be the last error.
        last_error = self._last_error
        if isinstance(last_error, UnrecognisedError):
            if close_frame.reason == last_error.original_code and is_final(close_frame.code):
                return last_error
        elif last_error is not None and close_frame.reason == last_error.code:
            return last_error

        reason = close_frame.reason or f"close code {close_frame.code}"
        return ConnectionLost(close_frame.code, f"{self._node_url}: {reason}")

    async def close(self, *, final: bool = False) -> None:
        """Close the connection gracefully within a few seconds, ignoring errors."""
        with suppress(Exception):
            async with asyncio.timeout(CLOSE_TIMEOUT_SECONDS):
                await self._send(encode(Close(final=final)))
        await self._socket.close()


def is_final(close_code: int) -> bool:
    """Return whether a close code rules out reconnecting (see docs/reference/protocol.md)."""
    return 4400 <= close_code <= 4499 and close_code not in RETRIABLE_CLOSE_CODES


def error_from_frame(frame: ErrorFrame) -> ScalableError:
    body = {"code": frame.code, "reason": frame.reason, "fields": frame.fields, "hint": frame.hint}
    return error_from_json(body)


async def open_connection(
    address: ServiceAddress,
    kind: str,
    resource: TopicName | NamespaceName | None,
    *suffix: str,
    query: str = "",
    hello: Hello,
    history: ObservedHistory | None = None,
    socket: ClientConnection | None = None,
) -> Connection:
    """Connect to the current node, unless a `socket` to it is given, and perform the handshake.

    If the node fails, now or later, `address` switches to the next node. Raises DatabaseRolledBack if the
    database has lost anything in `history`.
    """
    url = address.url

    try:
        if socket is None:
            socket = await _connect(address, address.socket_url(kind, resource, *suffix, query=query))
        connection = Connection(
            socket, resource, node_url=url, on_lost=partial(address.mark_failed, url), history=history
        )
        detach_in_children(connection, socket.transport)
        try:
            await connection.handshake(hello)
        except BaseException:
            await connection.close()
            raise
    except FAILOVER_ERRORS:
        address.mark_failed(url)
        raise
    except Unauthenticated as error:
        if address.credentials.record_rejection():
            raise ConnectionLost(CLOSE_UNAUTHENTICATED, error.reason) from error
        raise

    address.credentials.record_acceptance()
    connection.renews_token = address.credentials.renewable
    return connection


async def authorization_headers(credentials: Credentials) -> dict[str, str]:
    if not credentials.renewable:
        return credentials.headers()
    async with asyncio.timeout(OPEN_TIMEOUT_SECONDS):
        return await asyncio.to_thread(credentials.headers)  # A supplier may block.


class _Opener:
    """Opens an event loop's sockets to one node, a few at a time.

    Thousands of simultaneous handshakes would delay each other until all time out, and then start again.
    """

    def __init__(self) -> None:
        self._turns = asyncio.Semaphore(MAX_OPENING_SOCKETS)
        self._failed_at: float | None = None
        self._failure = ""

    async def open(self, attempt: Callable[[], Awaitable[ClientConnection]]) -> ClientConnection:
        queued_at = monotonic()
        async with self._turns:
            # Share a failure with the whole queue, or each caller would wait for its own timeout.
            if self._failed_at is not None and self._failed_at > queued_at:
                raise ConnectionLost(1006, self._failure)

            try:
                return await attempt()
            except OSError as error:
                self._failed_at = monotonic()
                self._failure = describe_failure(error)
                raise


_openers: WeakValueDictionary[tuple[asyncio.AbstractEventLoop, str], _Opener] = WeakValueDictionary()


async def _connect(address: ServiceAddress, url: str) -> ClientConnection:
    node_url = address.url
    headers = await authorization_headers(address.credentials)
    opener = _openers.setdefault((asyncio.get_running_loop(), node_url), _Opener())

    try:
        return await opener.open(partial(_open_socket, address, node_url, url, headers))
    except (OSError, WebSocketException) as error:
        raise ConnectionLost(1006, f"{node_url}: {describe_failure(error)}") from error


async def _open_socket(
    address: ServiceAddress, node_url: str, url: str, headers: dict[str, str]
) -> ClientConnection:
    try:
        socket = await connect(
            url,
            subprotocols=[Subprotocol(SUBPROTOCOL)],
            additional_headers=headers,
            ssl=address.tls if url.startswith("wss:") else None,
            compression=None,
            proxy=find_proxy(node_url),
            max_size=MAX_RECEIVED_BYTES,
            open_timeout=silent_nodes.open_timeout_seconds(node_url),
            close_timeout=CLOSE_TIMEOUT_SECONDS,
            ping_interval=None,
            create_connection=WatchedSocket,
            logger=_socket_logger,
        )
    except InvalidStatus as rejection:
        raise handshake_error(rejection) from rejection
    except InvalidURI as error:  # Our own URL is valid, so websockets has tried to follow a redirect.
        raise foreign_answer_error("The WebSocket upgrade", describe_redirect(error.uri)) from None
    except TimeoutError:
        silent_nodes.add(node_url)
        raise

    silent_nodes.discard(node_url)
    cast("WatchedSocket", socket).node_url = node_url
    return socket


class SpareSocket:
    """A socket that is opened before the client can send its `hello`, to save time afterwards."""

    def __init__(self) -> None:
        self._opening: dict[str, asyncio.Task[ClientConnection | None]] = {}

    @asynccontextmanager
    async def kept_ready(
        self, address: ServiceAddress, kind: str, resource: TopicName, *suffix: str
    ) -> AsyncIterator[None]:
        """Open a socket to the current node while the block runs. Close it unless `connect` has used it."""
        url = address.url
        self._opening[url] = spawn(self._open(address, kind, resource, *suffix))
        try:
            yield
        finally:
            opening = self._opening.pop(url, None)
            if opening is not None:
                await _discard_socket(opening)

    async def offer(self, address: ServiceAddress, kind: str, resource: TopicName, *suffix: str) -> None:
        """Keep a socket ready for a short time. Never returns."""
        async with self.kept_ready(address, kind, resource, *suffix):
            await asyncio.sleep(SPARE_SECONDS)
        await asyncio.Event().wait()

    async def connect(
        self,
        address: ServiceAddress,
        kind: str,
        resource: TopicName,
        *suffix: str,
        hello: Hello,
        history: ObservedHistory,
    ) -> Connection:
        """Like `open_connection`, but use the spare socket if it leads to the address's current node."""
        open_with = partial(open_connection, address, kind, resource, *suffix, hello=hello, history=history)

        if socket := await self._take(address):
            with suppress(HelloMissing):  # The node has stopped waiting.
                return await open_with(socket=socket)
        return await open_with()

    async def _take(self, address: ServiceAddress) -> ClientConnection | None:
        """Return the spare socket, if it is still open and leads to the address's current node."""
        url = address.url
        opening = self._opening.pop(url, None)
        if opening is None:
            return None

        socket = await opening
        if socket is not None and (socket.state is not State.OPEN or address.url != url):
            socket.transport.abort()
            return None
        return socket

    async def _open(
        self, address: ServiceAddress, kind: str, resource: TopicName, *suffix: str
    ) -> ClientConnection | None:
        try:
            socket = await _connect(address, address.socket_url(kind, resource, *suffix))
        except Exception as error:  # If the error persists, the regular attempt reports it.
            logger.debug("Cannot open a spare socket: %r", error)
            return None
        detach_in_children(self, socket.transport)
        return socket


async def _discard_socket(opening: asyncio.Task[ClientConnection | None]) -> None:
    """Stop opening a socket, or close the socket if it is already open."""
    if opening.cancel():
        await asyncio.wait([opening])
    if opening.cancelled():
        return

    socket = opening.result()
    if socket is not None:
        await socket.close()


def handshake_error(rejection: InvalidStatus) -> Exception:
    """Convert a rejected WebSocket upgrade to an exception."""
    status = rejection.response.status_code
    body = rejection.response.body

    try:
        error_json = load_shallow_json(body or b"")
    except ValueError:
        error_json = None
    if isinstance(error_json, dict) and error_json.get("code"):
        error = error_from_json(error_json)
        # An unknown error is retried, unless its status rules that out as a close code would.
        if not isinstance(error, UnrecognisedError) or is_final(4000 + status):
            return error

    if status == 401:
        return Unauthenticated(problem="the server rejected the token")

    # A node explains each refusal in JSON, so these responses come from something in between.
    refusal = (
        f"The WebSocket upgrade was answered with HTTP {status}, and not by a node."
        " Check the URL, and that the proxy forwards WebSockets."
    )
    if status == 403:
        forbidden = Forbidden(role="(unknown)", permission="connect").to_json()
        return error_from_json(forbidden | {"reason": refusal, "hint": WebSocketRequired.hint_template})
    if status in NO_UPGRADE_STATUSES:
        return ConnectionLost(1006, refusal)
    return ConnectionLost(1006, f"the server responded with HTTP {status}")


class Backoff:
    """Exponential backoff with jitter, so that clients do not all reconnect at once."""

    def __init__(self, *, first_seconds: float = 0.05, limit_seconds: float = 5.0) -> None:
        self._first_seconds = first_seconds
        self._limit_seconds = limit_seconds
        self._attempts = 0
        self.last_error: Exception | None = None
        self._retry_until: dict[asyncio.Timeout, float] = {}
        """The time limit of each running `within(None)`, and the time from which a failure ends it."""

    def record_failure(self, error: Exception) -> None:
        self.last_error = error
        if isinstance(error, NotLeader):  # A redirect is no failure.
            return

        for limit, deadline in self._retry_until.items():
            if monotonic() >= deadline and not limit.expired():
                limit.reschedule(asyncio.get_running_loop().time())

    def reset(self) -> None:
        self._attempts = 0
        self.last_error = None

    def cap_delay(self, limit_seconds: float) -> None:
        self._limit_seconds = min(self._limit_seconds, limit_seconds)

    @asynccontextmanager
    async def within(
        self, seconds: float | None, address: ServiceAddress, *others: Backoff
    ) -> AsyncIterator[None]:
        """Limit the time spent retrying.

        With None, the first failure after START_RETRY_SECONDS ends it, so that a client keeps its place in
        the queue of a busy node. A redirect is no failure.

        On timeout, raise ConnectionLost with the last error recorded by this backoff or by `others` (those
        of nested retry loops). If no attempt has failed yet, raise a TimeoutError that names the `address`.
        """
        try:
            async with asyncio.timeout(JOIN_TIMEOUT_SECONDS if seconds is None else seconds) as limit:
                if seconds is None:
                    self._retry_until[limit] = monotonic() + START_RETRY_SECONDS
                try:
                    yield
                finally:
                    self._retry_until.pop(limit, None)
        except TimeoutError as error:
            for backoff in (self, *others):
                if backoff.last_error is not None:
                    raise ConnectionLost(1006, describe_failure(backoff.last_error)) from error
            raise TimeoutError(f"{address.url}: timed out") from error

    def next_seconds(self) -> float:
        """Return the next delay: 50% to 100% of an interval that doubles with each attempt."""
        interval_seconds = min(self._limit_seconds, self._first_seconds * 2 ** min(self._attempts, 16))
        self._attempts += 1
        return float(interval_seconds * random.uniform(0.5, 1.0))


def requested_delay_seconds(error: Exception) -> float:
    """Return the delay requested by the server, capped at one minute, or 0 if there is none."""
    if not isinstance(error, TooManyRequests):
        return 0.0
    return min(max(0.0, error.retry_after_seconds), MAX_RETRY_AFTER_SECONDS)


async def run_with_retries(session: Callable[[], Awaitable[None]], *, backoff: Backoff, label: str) -> None:
    """Run `session` until it returns, restarting it after retriable errors.

    The session must reset `backoff` once it has connected.
    """
    while True:
        try:
            await session()
            return
        except RETRIABLE_ERRORS as error:
            backoff.record_failure(error)
            wait_seconds = requested_delay_seconds(error) + backoff.next_seconds()
            # A handler that keeps its records must not keep each attempt's socket through the traceback.
            logger.info("%s: %s; retrying in %.2f s", label, str(error), wait_seconds)
            await asyncio.sleep(wait_seconds)


async def race(*coroutines: Coroutine[Any, Any, None]) -> None:
    """Run coroutines concurrently until one finishes. Cancel the rest and propagate its exception."""
    tasks = [spawn(coroutine) for coroutine in coroutines]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in tasks:
            if task.done():
                task.result()
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
