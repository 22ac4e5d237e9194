"""Serve a REST request with one switch from the event loop to a thread.

Django's ASGI handler starts a thread for each request, and switches to it for every signal, middleware hook
and view. That takes longer than most REST views do.
"""

from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from io import BytesIO
from typing import IO, Any

from asgiref.sync import sync_to_async
from csp.constants import HEADER as CSP_HEADER
from csp.utils import build_policy
from django.conf import settings
from django.core import signals
from django.core.exceptions import RequestAborted
from django.core.handlers.asgi import ASGIHandler
from django.core.handlers.base import BaseHandler
from django.core.handlers.exception import convert_exception_to_response
from django.db import DEFAULT_DB_ALIAS, connections
from django.http import HttpRequest, HttpResponseBase
from django.urls import set_script_prefix
from django.utils.module_loading import import_string

from scalable.api.core.authentication import API_PREFIX, has_bearer_token
from scalable.api.core.request import NodeRequest, has_body
from scalable.node.executor import ServiceExecutor, drop_if_hung_up

THREADS = 32
BROWSER_MIDDLEWARE = frozenset(
    {
        "whitenoise.middleware.WhiteNoiseMiddleware",
        "csp.middleware.CSPMiddleware",
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.middleware.csrf.CsrfViewMiddleware",
        "scalable.api.middleware.login_throttle.LoginThrottleMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
        "scalable.api.middleware.page_permissions.PagePermissionMiddleware",
        "django.contrib.messages.middleware.MessageMiddleware",
    }
)


class TokenHandler(BaseHandler):
    """Skips the middleware for pages and sessions, which a request with a bearer token does not use."""

    def __init__(self) -> None:
        self.load_middleware()
        chain = convert_exception_to_response(self._get_response)  # type: ignore[attr-defined]
        for path in reversed(settings.MIDDLEWARE):
            if path not in BROWSER_MIDDLEWARE:
                chain = convert_exception_to_response(import_string(path)(chain))
        self._middleware_chain = chain
        self._policy = build_policy()

    def get_response(self, request: HttpRequest) -> HttpResponseBase:
        response = super().get_response(request)
        # Only pages change the content security policy. Its middleware would build it for every response.
        response.headers.setdefault(CSP_HEADER, self._policy)
        return response


class RestHandler(ASGIHandler):
    """Runs the middleware and the view synchronously on a pooled thread, as a WSGI server does.

    `fallback` serves other paths, which may stream their responses. It also takes over while all threads are
    busy, so that requests that wait for an operation cannot delay the others.

    One more thread, the reader, keeps its database connection. It serves the reads that have a bearer token,
    unless it is busy. They save taking a connection from the pool, which tests it with a round trip.
    """

    request_class = NodeRequest

    def __init__(
        self, fallback: Callable[[Any, Any, Any], Awaitable[None]], *, threads: int = THREADS
    ) -> None:
        self.load_middleware(is_async=False)
        self._token_handler = TokenHandler()
        self._fallback = fallback
        self._pool = ThreadPoolExecutor(threads, thread_name_prefix="rest")
        self._free_threads = threads
        self._reader = ServiceExecutor(threads=1)

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        if not self._free_threads or not scope["path"].startswith(API_PREFIX):
            await self._fallback(scope, receive, send)
        elif self._suits_reader(scope):
            await self.send_response(await self._reader.call(self._read, scope), send)
        else:
            await self._serve_from_pool(scope, receive, send)

    def _suits_reader(self, scope: Any) -> bool:
        is_read = scope["method"] == "GET" and has_bearer_token(scope) and not has_body(scope)
        # The reader must leave a connection for the other requests.
        return is_read and not self._reader.unfinished and settings.SCALABLE_REQUEST_CONNECTIONS > 1

    async def _serve_from_pool(self, scope: Any, receive: Any, send: Any) -> None:
        # With its own context, a request cannot pass its actor to the next one on the same connection.
        respond = sync_to_async(
            self._respond, thread_sensitive=False, executor=self._pool, context=copy_context()
        )
        self._free_threads -= 1
        try:
            with await self.read_body(receive) as body:
                response = await respond(scope, body)
        except RequestAborted:
            return
        finally:
            self._free_threads += 1
        await self.send_response(response, send)

    def _respond(self, scope: Any, body: IO[bytes]) -> HttpResponseBase:
        signals.request_started.send(sender=type(self), scope=scope)
        response = self._get_response_to(scope, body)
        response.close()  # This releases the database connection before a slow client can hold it.
        return response

    def _read(self, scope: Any) -> HttpResponseBase:
        drop_if_hung_up(connections[DEFAULT_DB_ALIAS])
        return self._get_response_to(scope, BytesIO())

    def _get_response_to(self, scope: Any, body: IO[bytes]) -> HttpResponseBase:
        set_script_prefix(settings.FORCE_SCRIPT_NAME or scope.get("root_path", ""))
        request, rejection = self.create_request(scope, body)
        handler = self._token_handler if has_bearer_token(scope) else self
        response = rejection if request is None else handler.get_response(request)
        assert response is not None
        return response
