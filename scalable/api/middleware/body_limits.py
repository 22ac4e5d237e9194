"""ASGI middleware that protects Django from large request bodies and slow clients."""

import asyncio
import json
import logging
import time
from collections.abc import Awaitable, Callable
from typing import Any

from asgiref.sync import sync_to_async
from django.conf import settings
from django.db import close_old_connections

from scalable.api.core.authentication import is_unauthenticated
from scalable.api.core.request import has_body
from scalable.domain.errors import BodyTooSlow, MessageTooLarge, ScalableError
from scalable.wire.transport import MIN_BYTES_PER_SECOND

Message = dict[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
Application = Callable[[Any, Any, Any], Awaitable[None]]

logger = logging.getLogger(__name__)


def body_limit_seconds(size_bytes: int) -> float:
    """Return the time allowed for a body or WebSocket message, after `size_bytes` have arrived."""
    return float(settings.SCALABLE_REQUEST_BODY_SECONDS) + size_bytes / MIN_BYTES_PER_SECOND


class BodyLimitMiddleware:
    """Responds with 413 to an oversized body and with 408 to a slow one.

    An unauthenticated request reaches Django at once with an empty body, so it cannot tie up the server.
    """

    def __init__(self, application: Application) -> None:
        self._application = application

    async def __call__(self, scope: Any, receive: Receive, send: Send) -> None:
        limit_bytes: int = settings.DATA_UPLOAD_MAX_MEMORY_SIZE
        content_length = _content_length(scope)
        if content_length > limit_bytes:
            await _send_error(send, MessageTooLarge(size_bytes=content_length, limit_bytes=limit_bytes))
        elif has_body(scope) and is_unauthenticated(scope):
            await self._application(scope, _DiscardedBody(receive).receive, send)
        else:
            body = _LimitedBody(receive, limit_bytes)
            await self._application(scope, body.receive, send)
            if body.error is not None:
                await _send_error(send, body.error)


class _LimitedBody:
    """Enforces the limits while a body arrives. Django sees a violation as a client disconnect."""

    def __init__(self, receive: Receive, limit_bytes: int) -> None:
        self._receive = receive
        self._limit_bytes = limit_bytes
        self._size_bytes = 0
        self._started_at = time.monotonic()
        self._complete = False
        self.error: ScalableError | None = None

    async def receive(self) -> Message:
        if self._complete:
            return await self._receive()
        try:
            async with asyncio.timeout(self._limit_seconds - (time.monotonic() - self._started_at)):
                message = await self._receive()
        except TimeoutError:
            limit_seconds = round(self._limit_seconds, 1)
            return self._abort(BodyTooSlow(size_bytes=self._size_bytes, limit_seconds=limit_seconds))
        self._size_bytes += len(message.get("body", b""))
        if self._size_bytes > self._limit_bytes:
            return self._abort(MessageTooLarge(size_bytes=self._size_bytes, limit_bytes=self._limit_bytes))
        self._complete = not message.get("more_body", False)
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
        while (message := await self._receive())["type"] != "http.disconnect":
            pass
        return message


def _content_length(scope: Any) -> int:
    for name, value in scope["headers"]:
        if name == b"content-length" and value.isdigit():
            return int(value)
    return 0


async def _send_error(send: Send, error: ScalableError) -> None:
    body = json.dumps(error.to_json()).encode()
    headers = [
        (b"content-type", b"application/json"),
        (b"content-length", str(len(body)).encode()),
        (b"connection", b"close"),
    ]
    await send({"type": "http.response.start", "status": error.http_status, "headers": headers})
    await send({"type": "http.response.body", "body": body})


class ReleaseConnectionMiddleware:
    """Releases a request's database connection before the response is sent.

    Django would hold it until the client has read everything, so slow readers could exhaust the pool.
    """

    def __init__(self, application: Application) -> None:
        self._application = application

    async def __call__(self, scope: Any, receive: Receive, send: Send) -> None:
        async def release_and_send(message: Message) -> None:
            if message["type"] == "http.response.start":
                await sync_to_async(close_old_connections)()  # Runs in the view's thread.
            await send(message)

        await self._application(scope, receive, release_and_send)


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
