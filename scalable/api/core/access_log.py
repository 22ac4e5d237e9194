"""Request ids, request metrics and the access log (`scalable.access`).

The id comes from the `X-Request-Id` header or is generated. It appears in the response, in every log line
of the request and in the audit log. Headers and query strings are never logged, because they may hold
secrets.
"""

import logging
import re
import time
import uuid
from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any

from scalable.node import metrics
from scalable.utils import log_context

Scope = MutableMapping[str, Any]
Message = dict[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
Application = Callable[[Any, Receive, Send], Awaitable[None]]

ROUTE_KEY = "scalable.route"
"""The ASGI scope key under which a view stores its route."""
ACTOR_KEY = "scalable.actor"
"""The ASGI scope key for the caller's role. A view's context variables do not reach this middleware."""
OTHER = "other"
REQUEST_ID_HEADER = b"x-request-id"
SOCKETS = frozenset(
    {"lookup", "topics", "produce", "producers", "consume", "queue", "controller", "transactions", "holds"}
)
_REQUEST_ID = re.compile(r"[A-Za-z0-9._-]{1,64}")
_METHODS = frozenset({"GET", "HEAD", "PUT", "POST", "DELETE", "OPTIONS", "PATCH"})

logger = logging.getLogger("scalable.access")


class AccessLogMiddleware:
    """ASGI middleware that logs and counts HTTP requests and WebSocket connections."""

    def __init__(self, application: Application) -> None:
        self._application = application

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        address, _ = scope.get("client") or ("", 0)
        with log_context.bind(request_id=get_request_id(scope), address=address):
            observer_class = _RequestObserver if scope["type"] == "http" else _SocketObserver
            observer = observer_class(scope, receive, send)
            try:
                await self._application(scope, observer.receive, observer.send)
            finally:
                observer.finish()


def escape_path(path: str) -> str:
    """Escape control characters, so that a path cannot forge or hide log lines."""
    return path if path.isprintable() else path.encode("unicode_escape").decode()


class _RequestObserver:
    """Tracks the status and duration of a request, and adds its id to the response."""

    def __init__(self, scope: Scope, receive: Receive, send: Send) -> None:
        self._scope = scope
        self.receive = receive
        self._send = send
        self._started_at = time.perf_counter()
        self._status = 0

    async def send(self, message: Message) -> None:
        if message["type"] == "http.response.start":
            self._status = int(message["status"])
            request_id_header = (REQUEST_ID_HEADER, log_context.current().request_id.encode())
            message = {**message, "headers": [*message.get("headers", ()), request_id_header]}
        await self._send(message)

    def finish(self) -> None:
        """Update the metrics and log the request. Successful reads are logged at DEBUG."""
        method = self._scope["method"] if self._scope["method"] in _METHODS else OTHER
        route = str(self._scope.get(ROUTE_KEY, OTHER))
        seconds = time.perf_counter() - self._started_at

        metrics.REQUESTS.labels(method, route, str(self._status)).inc()
        metrics.REQUEST_SECONDS.labels(method, route).observe(seconds)

        is_successful_read = method in {"GET", "HEAD"} and self._status < 400
        with log_context.bind(actor=str(self._scope.get(ACTOR_KEY, ""))):
            logger.log(
                logging.DEBUG if is_successful_read else logging.INFO,
                "%s %s %s in %.1f ms",
                self._scope["method"],
                escape_path(self._scope["path"]),
                self._status,
                seconds * 1000,
            )


class _SocketObserver:
    """Tracks the duration and close code of a WebSocket."""

    def __init__(self, scope: Scope, receive: Receive, send: Send) -> None:
        self._scope = scope
        self._receive = receive
        self._send = send
        self._started_at = time.perf_counter()

        self._kind = _socket_kind(scope["path"])
        self._is_accepted = False
        self._code = 0
        """The first close code, or the HTTP status of a rejected handshake. It is 0 until then."""

    async def receive(self) -> Message:
        message = await self._receive()
        if message["type"] == "websocket.disconnect" and not self._code:
            self._code = int(message.get("code") or 1005)
        return message

    async def send(self, message: Message) -> None:
        if message["type"] == "websocket.accept":
            self._is_accepted = True
            metrics.SOCKETS.labels(self._kind).inc()
        elif message["type"] == "websocket.close" and not self._code:
            self._code = int(message.get("code") or 1000)
        elif message["type"] == "websocket.http.response.start" and not self._code:
            self._code = int(message["status"])
        await self._send(message)

    def finish(self) -> None:
        if self._is_accepted:
            metrics.SOCKETS.labels(self._kind).dec()
        metrics.SOCKET_CLOSES.labels(self._kind, str(self._code)).inc()

        seconds = time.perf_counter() - self._started_at
        logger.info(
            "WebSocket %s closed with %s after %.1f s", escape_path(self._scope["path"]), self._code, seconds
        )


def get_request_id(scope: Scope) -> str:
    """Return the client's request id if it is valid, or a new one."""
    for name, value in scope.get("headers", ()):
        text = value.decode("latin-1")
        if name.lower() == REQUEST_ID_HEADER and _REQUEST_ID.fullmatch(text):
            return str(text)
    return uuid.uuid4().hex


def _socket_kind(path: str) -> str:
    parts = path.split("/")
    return parts[4] if len(parts) > 4 and parts[4] in SOCKETS else OTHER
