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
from django.http import HttpResponseBase
from django.urls import set_script_prefix

from scalable.api.core.authentication import API_PREFIX
from scalable.api.core.request import NodeRequest

THREADS = 32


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
        response = rejection if request is None else self.get_response(request)
        assert response is not None
        response.close()  # This releases the database connection before a slow client can hold it.
        return response
