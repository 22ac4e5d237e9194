"""Serve a REST request with one switch from the event loop to a thread.

Django's ASGI handler starts a thread for each request, and switches to it for every signal, middleware hook
and view. That takes longer than most REST views do.
"""

from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from typing import IO, Any

from asgiref.sync import sync_to_async
from django.conf import settings
from django.core import signals
from django.core.exceptions import RequestAborted
from django.core.handlers.asgi import ASGIHandler
from django.core.handlers.base import BaseHandler
from django.core.handlers.exception import convert_exception_to_response
from django.http import HttpResponseBase
from django.urls import set_script_prefix
from django.utils.module_loading import import_string

from scalable.api.core.authentication import API_PREFIX, has_bearer_token
from scalable.api.core.request import NodeRequest

THREADS = 32
BROWSER_MIDDLEWARE = frozenset(
    {
        "whitenoise.middleware.WhiteNoiseMiddleware",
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


class RestHandler(ASGIHandler):
    """Runs the middleware and the view synchronously on a pooled thread, as a WSGI server does.

    `fallback` serves other paths, which may stream their responses. It also takes over while all threads are
    busy, so that requests that wait for an operation cannot delay the others.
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

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        if not self._free_threads or not scope["path"].startswith(API_PREFIX):
            await self._fallback(scope, receive, send)
            return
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
        set_script_prefix(settings.FORCE_SCRIPT_NAME or scope.get("root_path", ""))
        signals.request_started.send(sender=type(self), scope=scope)
        request, rejection = self.create_request(scope, body)
        handler = self._token_handler if has_bearer_token(scope) else self
        response = rejection if request is None else handler.get_response(request)
        assert response is not None
        response.close()  # This releases the database connection before a slow client can hold it.
        return response
