"""Base consumers for the WebSocket endpoints: authentication, frame decoding, sending and shutdown.

Frame handlers must return quickly, because no other frame or disconnect is processed while one runs. Run
long work with `spawn`. Send frames with `push` or `push_when_ready`.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from contextlib import suppress
from typing import Any, ClassVar, cast

import msgspec
from channels.exceptions import StopConsumer
from channels.generic.websocket import AsyncWebsocketConsumer
from django.conf import settings

from scalable.api.core.errors import internal_error
from scalable.api.core.request import check_scope
from scalable.api.server.websocket import RESET_EXTENSION, WATCH_SENDING_EXTENSION
from scalable.api.ws.core.handshake import authenticate, deny, parse_topic, select_subprotocol
from scalable.api.ws.core.send_queue import CloseRequest, Entry, ExpiringFrame, SendQueue
from scalable.domain.access import Permission, Subject
from scalable.domain.attached import require_local
from scalable.domain.errors import (
    FrameInvalid,
    FrameTooLarge,
    FrameUnknownType,
    HelloMissing,
    PermitsExceeded,
    ProtocolUnsupported,
    ReaderTooSlow,
    ReadOnly,
    ScalableError,
    SubscriptionNotFound,
    TermSuperseded,
    TopicDeleted,
    TopicNotFound,
    Unauthenticated,
)
from scalable.domain.names import TopicName
from scalable.node.connections import connection_registry
from scalable.node.runtime import node
from scalable.node.watch.topics import verify_timeline, wait_for_deletion
from scalable.utils import log_context
from scalable.wire.frames import (
    PROTOCOL_VERSION,
    Close,
    ErrorFrame,
    Frame,
    Hello,
    TopicDeletedFrame,
    Welcome,
    decode,
    decoder,
    encode,
)

# Consumer

Message = dict[str, Any]

NORMAL = 1000
EVICTION_TIMEOUT_SECONDS = 2.0
EXPIRY_RECHECK_SECONDS = 60.0
DISCONNECT_ERRORS = (OSError, RuntimeError)
"""Raised by ASGI servers on a send to a closed connection. A disconnect message follows."""
PROTOCOL_ERRORS = (
    FrameInvalid,
    FrameTooLarge,
    FrameUnknownType,
    HelloMissing,
    PermitsExceeded,
    ProtocolUnsupported,
)
"""Errors that close the connection. Other errors only produce an error frame."""


class Socket(AsyncWebsocketConsumer):
    """A Channels consumer that speaks the frame protocol.

    Subclasses override `opened`, `frame_received`, `data_received` and `closed`. One writer task sends the
    queued frames, so a slow client never blocks the code that pushes them.
    """

    permission: ClassVar[Permission] = Permission.LOOKUP
    frames: ClassVar["msgspec.json.Decoder[Frame]"] = decoder(Hello | Close)

    scope: Any
    base_send: Any
    subject: Subject
    topic: TopicName
    hello: Hello | None = None

    def __init__(self) -> None:
        super().__init__()
        self.send_queue = self.make_send_queue()
        self._tasks: set[asyncio.Task[None]] = set()
        self._main: asyncio.Task[Any] | None = None
        self._sending_since: float | None = None
        self._timers: dict[str, asyncio.TimerHandle] = {}
        self._dropped = self._evicted = self._is_torn_down = False

    def make_send_queue(self) -> SendQueue:
        return SendQueue()

    def parse_path(self) -> None:
        """Parse the URL parameters. Raises InvalidName."""
        self.topic = parse_topic(self.scope)

    async def opened(self, hello: Hello) -> None:
        """Handle a valid hello frame."""

    async def frame_received(self, frame: Frame) -> None:
        """Handle a control frame that follows the hello."""

    async def data_received(self, data: bytes) -> None:
        """Handle a binary frame that follows the hello."""
        raise FrameInvalid(problem="this endpoint does not accept binary frames")

    async def close_requested(self, frame: Close) -> None:
        """Handle the client's close frame."""

    async def closed(self) -> None:
        """Release resources. Called exactly once, even if the handshake failed."""

    def welcome(self, **fields: Any) -> None:
        """Send the welcome frame with additional endpoint-specific fields."""
        self.push(
            Welcome(
                protocol=PROTOCOL_VERSION,
                node=node.url,
                timeline=node.timeline,
                max_frame_bytes=settings.SCALABLE_MAX_FRAME_BYTES,
                max_message_bytes=settings.SCALABLE_MAX_MESSAGE_BYTES,
                **fields,
            )
        )

    def push(self, frame: Frame | str | bytes) -> None:
        """Queue a frame without waiting. Drop the client if it is too far behind."""
        data = encode(frame) if isinstance(frame, Frame) else frame
        try:
            # A burst that the writer task has not seen yet does not mean that the client is slow.
            self.send_queue.put(data, force=self._sending_since is None)
        except ReaderTooSlow as error:
            self.drop(error)

    async def push_when_ready(self, frame: Entry) -> None:
        """Queue a frame once the send queue has capacity."""
        await self.send_queue.put_when_ready(frame)

    def send_error(
        self,
        error: ScalableError,
        *,
        segment_id: int | None = None,
        bucket: int = 0,
        request_id: int | None = None,
    ) -> None:
        """Send an error frame and keep the socket open."""
        self.push(error_frame(error, segment_id=segment_id, bucket=bucket, request_id=request_id))

    def fail(self, error: BaseException) -> None:
        """Send an error frame and close with the error's code."""
        known = error if isinstance(error, ScalableError) else internal_error(error)
        self.send_error(known)
        self.end_with_error(known)

    def end_with_error(self, error: ScalableError) -> None:
        """Send the queued frames, then close with the error's code."""
        self.end(error.close_code, error.code)

    def end(self, code: int = NORMAL, reason: str = "") -> None:
        """Send the queued frames, then close."""
        self.send_queue.end(CloseRequest(code, reason))

    def drop(self, error: ScalableError) -> None:
        """Discard the queued frames and close. Abort the connection if the close times out."""
        if not self._dropped:
            self._dropped = True
            self.send_queue.end(CloseRequest(error.close_code, error.code), drop=True)
            self._call_later("abort", self._send_timeout_seconds, self._abort)

    def evict(self, error: ScalableError) -> None:
        """Disconnect a client immediately, discarding its queued frames."""
        if not self._dropped:
            self._dropped = True
            self.send_queue.end_with(encode(error_frame(error)), CloseRequest(error.close_code, error.code))
        if not self._evicted:  # A client that was already dropped may still be reading.
            self._evicted = True
            # This timer outlives the consumer, because the kernel may still hold unsent data.
            asyncio.get_running_loop().call_later(EVICTION_TIMEOUT_SECONDS, self._abort)

    async def wait_closed(self) -> None:
        if self._main is not None:
            await asyncio.wait([self._main])

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Start a task that is cancelled on disconnect. If the task fails, the socket closes."""
        task = self.spawn_detached(work)
        self._tasks.add(task)
        if self._is_torn_down:  # A detached task can still get here, and nothing else would end this one.
            task.cancel()
        return task

    def spawn_detached(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Like `spawn`, but the task survives the disconnect. The subclass must stop it in `closed`."""
        task = asyncio.create_task(work)
        task.add_done_callback(self._task_done)
        return task

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        self._main = asyncio.current_task()
        try:
            await self._serve(scope, receive, send)
        except asyncio.CancelledError:
            if not self._dropped:
                raise
        finally:
            await self._tear_down()

    async def _serve(self, scope: Any, receive: Any, send: Any) -> None:
        await super().__call__(scope, receive, send)

    async def connect(self) -> None:
        """Authenticate and authorize the client, then accept or reject the handshake."""
        try:
            credentials = await authenticate(self.scope, permission=self.permission)
            connection_registry.admit(self, credentials)
            self.subject = credentials.subject
            if settings.SCALABLE_READ_ONLY and self.permission is not Permission.LOOKUP:
                raise ReadOnly
            log_context.set_actor(self.subject.role)
            check_scope(self.scope)
            self.parse_path()
            if self.permission is not Permission.LOOKUP:
                require_local(credentials.scope.tenant)
        except Exception as error:
            known = error if isinstance(error, ScalableError) else internal_error(error)
            await deny(self.scope, self.base_send, known)
            raise StopConsumer from error
        await self.accept(select_subprotocol(self.scope))
        self.spawn(self._write_frames())
        self._call_later("hello", settings.SCALABLE_SOCKET_HELLO_SECONDS, self._check_hello)
        self._watch_expiry()

    async def receive(self, text_data: str | None = None, bytes_data: bytes | None = None) -> None:
        if self.send_queue.close_request is not None:
            return
        try:
            await self._handle_frame(text_data, bytes_data)
        except PROTOCOL_ERRORS as error:
            self.fail(error)
        except ScalableError as error:
            self.send_error(error)
        except Exception as error:
            self.fail(error)

    async def _handle_frame(self, text: str | None, data: bytes | None) -> None:
        size = _size_bytes(text, data)
        if size > settings.SCALABLE_MAX_FRAME_BYTES:
            raise FrameTooLarge(size_bytes=size, limit_bytes=settings.SCALABLE_MAX_FRAME_BYTES)
        if text is None:
            if self.hello is None:
                raise HelloMissing(limit_seconds=settings.SCALABLE_SOCKET_HELLO_SECONDS)
            await self.data_received(data or b"")
            return
        frame = decode(self.frames, text)
        if isinstance(frame, Close):
            await self.close_requested(frame)
            self.end()
        elif isinstance(frame, Hello):
            await self._handle_hello(frame)
        elif self.hello is None:
            raise HelloMissing(limit_seconds=settings.SCALABLE_SOCKET_HELLO_SECONDS)
        else:
            await self.frame_received(frame)

    async def _handle_hello(self, hello: Hello) -> None:
        if self.hello is not None:
            raise FrameInvalid(problem="hello may only be sent once")
        if hello.protocol != PROTOCOL_VERSION:
            raise ProtocolUnsupported(version=hello.protocol, supported=[PROTOCOL_VERSION])
        self.hello = hello
        try:
            await self._verify_timeline(hello)
            await self.opened(hello)
        except ScalableError as error:  # The socket is useless without its topic or subscription.
            self.fail(error)

    async def _verify_timeline(self, hello: Hello) -> None:
        has_topic = "topic" in self.scope["url_route"]["kwargs"]
        await verify_timeline(self.topic if has_topic else None, hello.observed)

    async def _write_frames(self) -> None:
        while True:
            entry = await self.send_queue.take()
            frame = entry.unless_expired() if isinstance(entry, ExpiringFrame) else entry
            if frame is None:
                continue
            self._sending_since = time.monotonic()
            if "send" not in self._timers:
                self._call_later("send", self._send_timeout_seconds / 10, self._check_send_timeout)
            try:
                await self.base_send(_message(frame))
            except DISCONNECT_ERRORS:
                pass  # Keep draining: a frame handler may be waiting for capacity.
            finally:
                self._sending_since = None
            if isinstance(frame, CloseRequest):
                return

    def _check_send_timeout(self, has_sent: Callable[[], bool] | None = None) -> None:
        """Drop the client if a send makes no progress. Sends share one timer to keep fan-out cheap."""
        if self._sending_since is None:
            del self._timers["send"]
            return
        if has_sent is None:
            watch_sending = self.scope.get("extensions", {}).get(WATCH_SENDING_EXTENSION)
            has_sent = watch_sending() if watch_sending else None
        elif has_sent():
            self._sending_since = time.monotonic()
        remaining_seconds = self._sending_since + self._send_timeout_seconds - time.monotonic()
        if remaining_seconds > 0:
            self._call_later("send", remaining_seconds, lambda: self._check_send_timeout(has_sent))
        else:
            self.drop(ReaderTooSlow(limit=len(self.send_queue)))

    @property
    def _send_timeout_seconds(self) -> float:
        return float(settings.SCALABLE_SOCKET_SEND_SECONDS)

    def _call_later(self, name: str, seconds: float, callback: Callable[[], None]) -> None:
        self._timers[name] = asyncio.get_running_loop().call_later(seconds, callback)

    def _watch_expiry(self) -> None:
        """Evict the client when its token expires. Recheck periodically in case the clock is adjusted."""
        expires_at = self.subject.expires_at_seconds
        if expires_at is None:
            return
        remaining_seconds = expires_at - time.time()
        if remaining_seconds > 0:
            self._call_later("expiry", min(remaining_seconds, EXPIRY_RECHECK_SECONDS), self._watch_expiry)
        else:
            self.evict(Unauthenticated(problem="the token has expired"))

    def _check_hello(self) -> None:
        if self.hello is None:
            self.fail(HelloMissing(limit_seconds=settings.SCALABLE_SOCKET_HELLO_SECONDS))

    def _cancel_main(self) -> None:
        if self._main is not None:
            self._main.cancel()

    def _abort(self) -> None:
        """Abort the connection, discarding any data in the kernel's send buffer."""
        reset = self.scope.get("extensions", {}).get(RESET_EXTENSION)
        if reset is not None:
            reset()
        if not self._is_torn_down:  # Do not interrupt the clean-up in `closed`.
            self._cancel_main()

    def _task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self.fail(error)

    async def _tear_down(self) -> None:
        self._is_torn_down = True
        for timer in self._timers.values():
            timer.cancel()
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        try:
            await asyncio.gather(*tasks, return_exceptions=True)
        finally:
            connection_registry.remove(self)
            await asyncio.gather(node.presence.remove(self), self.closed())


def _message(frame: str | bytes | CloseRequest) -> Message:
    if isinstance(frame, str):
        return {"type": "websocket.send", "text": frame}
    if isinstance(frame, bytes):
        return {"type": "websocket.send", "bytes": frame}
    return {"type": "websocket.close", "code": frame.code, "reason": frame.reason}


def _size_bytes(text: str | None, data: bytes | None) -> int:
    if text is None:
        return len(data or b"")
    return len(text) if text.isascii() else len(text.encode())


def error_frame(
    error: ScalableError,
    *,
    segment_id: int | None = None,
    bucket: int = 0,
    request_id: int | None = None,
) -> ErrorFrame:
    fields = cast("dict[str, object]", error.fields)
    return ErrorFrame(
        code=error.code,
        reason=error.reason,
        fields=fields,
        hint=error.hint,
        segment_id=segment_id,
        bucket=bucket,
        request_id=request_id,
    )


class DataSocket(Socket):
    """Base of the endpoints on the message path. They receive nothing from the channel layer."""

    async def _serve(self, scope: Any, receive: Any, send: Any) -> None:
        # Channels' loop costs a task and a thread switch per incoming frame, too much for the data path.
        self.scope, self.base_send = scope, send
        with suppress(StopConsumer):
            while (message := await receive())["type"] != "websocket.disconnect":
                if message["type"] == "websocket.connect":
                    await self.connect()
                else:
                    await self.receive(message.get("text"), message.get("bytes"))
            await self.disconnect(message["code"])


class TopicSocket(DataSocket):
    """Base of the producer and consumer endpoints. The socket closes when its topic is deleted."""

    incarnation: int = 0

    def follow(self, incarnation: int) -> None:
        """Bind the socket to a topic incarnation and watch for its deletion."""
        self.incarnation = incarnation
        self.spawn(self._watch_topic())

    def end_with_topic(self) -> None:
        """Send `topic_deleted` and close."""
        error = TopicDeleted(topic=str(self.topic))
        self.push(TopicDeletedFrame(topic=str(self.topic), incarnation=self.incarnation))
        self.end_with_error(error)

    def fail(self, error: BaseException) -> None:
        """Close with an error. Services report a deleted subscription by id, so substitute its name."""
        if isinstance(error, SubscriptionNotFound):
            error = SubscriptionNotFound(subscription=self.scope["url_route"]["kwargs"]["subscription"])
        super().fail(error)

    async def run_unless_deleted(self, work: Awaitable[None]) -> None:
        """Await `work`, and send `topic_deleted` if it fails because the topic was deleted.

        A deletion can surface as SubscriptionNotFound, TermSuperseded or TopicNotFound. These errors
        propagate if the topic still exists. TopicNotFound also propagates if the socket is not bound yet.
        """
        try:
            await work
        except (SubscriptionNotFound, TermSuperseded, TopicNotFound) as error:
            if isinstance(error, TopicNotFound) and not self.incarnation:
                raise
            if await node.coalesced.topic_exists(self.incarnation):
                raise
            self.end_with_topic()

    async def _watch_topic(self) -> None:
        await wait_for_deletion(self.incarnation)
        self.end_with_topic()


# Limit the concurrent service calls of a socket so that one client cannot fill the executor's queue

MAX_CONCURRENT_CALLS = 16
"""Enough to keep all executor threads busy."""


async def run_limited(calls: Iterable[Callable[[], Awaitable[None]]]) -> list[BaseException]:
    """Run all calls with limited concurrency and return the exceptions they raised."""
    semaphore = asyncio.Semaphore(MAX_CONCURRENT_CALLS)

    async def run(call: Callable[[], Awaitable[None]]) -> None:
        async with semaphore:
            await call()

    outcomes = await asyncio.gather(*map(run, calls), return_exceptions=True)
    return [outcome for outcome in outcomes if outcome is not None]
