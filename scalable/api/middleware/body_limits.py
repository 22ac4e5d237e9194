"""ASGI middleware that protects Django from large request bodies and slow clients."""

import asyncio
import json
import logging
import time
from collections.abc import Awaitable, Callable
from typing import Any

from django.conf import settings

from scalable.api.core.authentication import is_unauthenticated
from scalable.api.core.errors import headers_for
from scalable.api.core.request import body_limit_seconds, has_body, is_upload
from scalable.domain.errors import BodyTooSlow, MessageTooLarge, ScalableError
from scalable.node import callers, memory
from scalable.node.fairness import Reservation
from scalable.utils.threads import on_upload

Message = dict[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
Application = Callable[[Any, Any, Any], Awaitable[None]]

logger = logging.getLogger(__name__)

ANONYMOUS_BODY_BYTES = 8_192
"""Enough for the login form."""


class BodyLimitMiddleware:
    """Responds with 413 to an oversized body and with 408 to a slow one.

    An unauthenticated request reaches Django at once with an empty body, so it cannot tie up the server.
    A large body is read only once its memory is reserved.
    """

    def __init__(self, application: Application) -> None:
        self._application = application

    async def __call__(self, scope: Any, receive: Receive, send: Send) -> None:
        limit_bytes: int = settings.DATA_UPLOAD_MAX_MEMORY_SIZE
        content_length = _content_length(scope)

        if is_upload(scope):  # Its view applies the limits, after it has authorized the caller.
            await self._application(scope, receive, send)
        elif content_length > limit_bytes:
            await send_error(scope, send, MessageTooLarge(size_bytes=content_length, limit_bytes=limit_bytes))
        elif not has_body(scope):
            await self._application(scope, receive, send)
        elif is_unauthenticated(scope):
            await self._application(scope, _DiscardedBody(receive).receive, send)
        else:
            with memory.incoming.reservation() as reservation:
                if reservation.caller.allocation in {callers.ANONYMOUS, callers.PROBES}:
                    limit_bytes = ANONYMOUS_BODY_BYTES
                body = _LimitedBody(receive, limit_bytes, content_length, reservation)
                await self._run_with_body(scope, body.receive, send, memory.Movable(reservation))

            if body.error is not None:
                await send_error(scope, send, body.error)

    async def _run_with_body(
        self, scope: Any, receive: Receive, send: Send, body_memory: memory.Movable
    ) -> None:
        loop = asyncio.get_running_loop()
        token = on_upload.set(lambda change: loop.call_soon_threadsafe(body_memory.count_uploads, change))
        try:
            await self._application(scope, receive, send)
        finally:
            on_upload.reset(token)
            body_memory.release()


class _LimitedBody:
    """Enforces the limits while a body arrives. Django sees a violation as a client disconnect."""

    def __init__(
        self, receive: Receive, limit_bytes: int, content_length: int, reservation: Reservation
    ) -> None:
        self._receive = receive
        self._content_length = content_length
        self._reservation = reservation
        self._limit_bytes = limit_bytes

        self._size_bytes = 0
        self._started_at = time.monotonic()
        self._complete = False
        self.error: ScalableError | None = None

    async def receive(self) -> Message:
        if self._complete:
            return await self._receive()
        if self._content_length > self._limit_bytes:
            return self._abort(
                MessageTooLarge(size_bytes=self._content_length, limit_bytes=self._limit_bytes)
            )

        is_large = max(self._content_length, self._size_bytes) > memory.FREE_BYTES
        if is_large and not self._reservation.amount:
            waiting_since = time.monotonic()
            await self._reservation.acquire(self._content_length or self._limit_bytes)
            # The wait for memory does not count against the client's time limit.
            self._started_at += time.monotonic() - waiting_since

        remaining_seconds = self._limit_seconds - (time.monotonic() - self._started_at)
        try:
            async with asyncio.timeout(remaining_seconds):
                message = await self._receive()
        except TimeoutError:
            limit_seconds = round(self._limit_seconds, 1)
            return self._abort(BodyTooSlow(size_bytes=self._size_bytes, limit_seconds=limit_seconds))

        self._size_bytes += len(message.get("body", b""))
        if self._size_bytes > self._limit_bytes:
            return self._abort(MessageTooLarge(size_bytes=self._size_bytes, limit_bytes=self._limit_bytes))

        self._complete = not message.get("more_body", False)
        if self._complete:
            self._reservation.resize(self._size_bytes)
        return message

    @property
    def _limit_seconds(self) -> float:
        return body_limit_seconds(self._size_bytes)

    def _abort(self, error: ScalableError) -> Message:
        self.error = error
        return {"type": "http.disconnect"}


class _DiscardedBody:
    """Replaces the request body with an empty one."""

    def __init__(self, receive: Receive) -> None:
        self._receive = receive
        self._delivered = False

    async def receive(self) -> Message:
        """Return the empty body first. Then discard input until the client disconnects."""
        if not self._delivered:
            self._delivered = True
            return {"type": "http.request"}

        while True:
            message = await self._receive()
            if message["type"] == "http.disconnect":
                return message


def _content_length(scope: Any) -> int:
    for name, value in scope["headers"]:
        if name == b"content-length" and value.isdigit():
            return int(value)
    return 0


def body_size_bytes(scope: Any) -> int:
    """Return the most that a request's body can have. A chunked one does not announce its size."""
    is_chunked = any(name == b"transfer-encoding" for name, _ in scope["headers"])
    return int(settings.DATA_UPLOAD_MAX_MEMORY_SIZE) if is_chunked else _content_length(scope)


async def send_error(scope: Any, send: Send, error: ScalableError) -> None:
    """Reject a request or a handshake that Django has not seen, and close the connection."""
    body = json.dumps(error.to_json()).encode()
    headers = [
        (b"content-type", b"application/json"),
        (b"content-length", str(len(body)).encode()),
        (b"connection", b"close"),
    ]
    for name, value in headers_for(error, error.http_status).items():
        headers.append((name.lower().encode(), value.encode()))

    message_type = "http.response" if scope["type"] == "http" else "websocket.http.response"
    await send({"type": f"{message_type}.start", "status": error.http_status, "headers": headers})
    await send({"type": f"{message_type}.body", "body": body})


class IgnoreDisconnectMiddleware:
    """Drops the response if the client has disconnected. The error would make Django skip its cleanup."""

    def __init__(self, application: Application) -> None:
        self._application = application

    async def __call__(self, scope: Any, receive: Receive, send: Send) -> None:
        await self._application(scope, receive, _ResponseSender(send).send)


class _ResponseSender:
    def __init__(self, send: Send) -> None:
        self._send = send
        self._disconnected = False

    async def send(self, message: Message) -> None:
        if self._disconnected:
            return
        try:
            await self._send(message)
        except (OSError, RuntimeError) as error:  # uvloop raises RuntimeError on a closed transport.
            logger.info("The client disconnected before the response was sent: %s", error)
            self._disconnected = True
