"""Serve an HTTP request with one switch from the event loop to a thread, fairly between tenants.

Django's ASGI handler starts a thread for each request, and switches to it for every signal, middleware hook
and view. That takes longer than most REST views do, and nothing limits those threads.
"""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from contextvars import copy_context
from functools import partial
from io import BytesIO
from typing import IO, Any

from asgiref.sync import sync_to_async
from django.conf import settings
from django.core import signals
from django.core.exceptions import RequestAborted
from django.core.handlers.asgi import ASGIHandler
from django.core.handlers.base import BaseHandler
from django.core.handlers.exception import convert_exception_to_response
from django.db import DEFAULT_DB_ALIAS, connections
from django.http import HttpRequest, HttpResponse, HttpResponseBase, StreamingHttpResponse
from django.urls import set_script_prefix
from django.utils.csp import CSP, build_policy
from django.utils.module_loading import import_string

from scalable.api.core.authentication import API_PREFIXES, has_bearer_token
from scalable.api.core.request import NodeRequest, has_body, is_probe, is_upload
from scalable.api.core.transfer import TRANSFER_KEY, NodeTransfer
from scalable.node import fairness, memory
from scalable.node.executor import WAITING_PER_THREAD, ServiceExecutor, drop_if_hung_up
from scalable.node.fairness import FairPool, Metered, Reservation
from scalable.utils.limited_process import cpu_time
from scalable.utils.threads import on_release

BROWSING_PATHS = (
    "/messages",
    "/peek",
    "/trace",
    "/hotKeys",
    "/blockedKeys",
    "/failureReasons",
    "/exampleValue",
)
"""Building one of their responses can take tens of megabytes."""
BROWSING_REQUESTS_PER_TENANT = 2
SMALL_RESPONSE_BYTES = 65_536
SLEEPING_THREADS = 512
SLEEPING_THREADS_PER_TENANT = 128
BROWSER_MIDDLEWARE = frozenset(
    {
        "webui.assets.StaticFilesMiddleware",
        "django.middleware.csp.ContentSecurityPolicyMiddleware",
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
        self._policy = build_policy(settings.SECURE_CSP)

    def get_response(self, request: HttpRequest) -> HttpResponseBase:
        response = super().get_response(request)
        # Only pages change the content security policy. Its middleware would build it for every response.
        response.headers.setdefault(CSP.HEADER_ENFORCE.value, self._policy)
        return response


class HttpHandler(ASGIHandler):
    """Runs the middleware and the view synchronously on a pooled thread, as a WSGI server does.

    As many requests run at once as there are database connections for them. The others wait on the event
    loop, in a fair queue. A request that sleeps, as for an operation, gives up its place.

    One more thread, the reader, keeps its database connection. It serves the reads that have a bearer token,
    unless it is busy. They save taking a connection from the pool, which tests it with a round trip.
    The probes have a thread of their own.
    """

    request_class = NodeRequest

    def __init__(self) -> None:
        self.load_middleware(is_async=False)
        self._token_handler = TokenHandler()

        thread_count = settings.SCALABLE_REQUEST_CONNECTIONS
        self._running = FairPool(
            "request threads",
            total=thread_count,
            per_busy_tenant=1,
            waiting_per_role=thread_count * WAITING_PER_THREAD,
        )
        self._sleeping = FairPool(
            "sleeping requests", total=SLEEPING_THREADS, per_tenant=SLEEPING_THREADS_PER_TENANT
        )
        self._browsing = FairPool(
            "browsing requests",
            total=4 * BROWSING_REQUESTS_PER_TENANT,
            per_tenant=BROWSING_REQUESTS_PER_TENANT,
        )

        self._pool = ThreadPoolExecutor(thread_count + SLEEPING_THREADS, thread_name_prefix="http")
        # The allocator keeps freed memory for each thread, so large responses stay on as few as possible.
        self._browsing_pool = ThreadPoolExecutor(self._browsing.total, thread_name_prefix="browse")
        self._reader = ServiceExecutor(threads=1, name="reader threads")
        self._prober = ServiceExecutor(threads=1, name="probe threads")

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        """Raises TooManyRequests before the request has started."""
        if is_probe(scope):
            probe_response = await self._prober.call(self._get_response_to, scope, BytesIO())
            await self.send_response(probe_response, send)
            return
        if is_upload(scope):
            await self._serve_upload(scope, receive, send)
            return

        try:
            body = await self.read_body(receive) if has_body(scope) else BytesIO()
        except RequestAborted:
            return
        with body:
            response = await self._run(scope, body)

        with memory.outgoing.reservation() as unsent:
            unsent.resize(len(response.content))
            await self.send_response(response, send)

    async def _serve_upload(self, scope: Any, receive: Any, send: Any) -> None:
        with closing(NodeTransfer(receive, send)) as transfer:
            scope[TRANSFER_KEY] = transfer
            # A thread cannot be cancelled. When the node stops, closing the transfer ends the view.
            response = await asyncio.shield(Metered(self._queue_and_run(scope, BytesIO())))

        if transfer.has_reported:
            await transfer.send_line(response.content, is_last=True)
        else:
            await self.send_response(response, send)

    async def _run(self, scope: Any, body: IO[bytes]) -> HttpResponse:
        if _is_browsing(scope):
            with self._browsing.reservation() as browsing:
                await browsing.acquire()
                return await self._queue_and_run(scope, body)
        if self._suits_reader(scope) and memory.outgoing.has_room(fairness.current()):
            return await self._reader.call_now(self._read, scope)
        return await self._queue_and_run(scope, body)

    async def _queue_and_run(self, scope: Any, body: IO[bytes]) -> HttpResponse:
        with self._running.reservation() as running, self._sleeping.reservation() as sleeping:
            await running.acquire()
            # A response's size is unknown in advance. Start none while the caller's clients do not read.
            while not memory.outgoing.has_room(running.caller):
                running.release()
                await memory.outgoing.wait_for_room()
                await running.acquire()

            return await self._run_on_pool(scope, body, running, sleeping)

    def _suits_reader(self, scope: Any) -> bool:
        is_read = scope["method"] == "GET" and _is_token_request(scope) and not has_body(scope)
        # The reader must leave a connection for the other requests.
        return is_read and not self._reader.unfinished and settings.SCALABLE_REQUEST_CONNECTIONS > 1

    async def _run_on_pool(
        self, scope: Any, body: IO[bytes], running: Reservation, sleeping: Reservation
    ) -> HttpResponse:
        def release() -> None:
            """Give up the place of a request that is about to wait, unless too many are sleeping already."""
            if running.amount and self._sleeping.has_room(sleeping.caller):
                sleeping.resize(1)
                running.release()

        # With its own context, a request cannot pass its actor to the next one on the same connection.
        context = copy_context()
        loop = asyncio.get_running_loop()
        context.run(on_release.set, partial(loop.call_soon_threadsafe, release))

        pool = self._browsing_pool if _is_browsing(scope) else self._pool
        respond = sync_to_async(self._respond, thread_sensitive=False, executor=pool, context=context)

        transfer: NodeTransfer | None = scope.get(TRANSFER_KEY)
        if transfer:
            transfer.running = running

        response, cpu_seconds = await respond(scope, body)
        running.caller.allocation.charge(cpu_seconds - (transfer.charged_seconds if transfer else 0))
        return response

    def _respond(self, scope: Any, body: IO[bytes]) -> tuple[HttpResponse, float]:
        started_at = cpu_time()
        signals.request_started.send(sender=type(self), scope=scope)
        response = self._get_response_to(scope, body)
        response.close()  # This releases the database connection before a slow client can hold it.
        return response, cpu_time() - started_at

    def _read(self, scope: Any) -> HttpResponse:
        drop_if_hung_up(connections[DEFAULT_DB_ALIAS])
        return self._get_response_to(scope, BytesIO())

    def _get_response_to(self, scope: Any, body: IO[bytes]) -> HttpResponse:
        set_script_prefix(settings.FORCE_SCRIPT_NAME or scope.get("root_path", ""))
        request, rejection = self.create_request(scope, body)

        handler = self._token_handler if _is_token_request(scope) or is_probe(scope) else self
        response = rejection if request is None else handler.get_response(request)
        assert response is not None

        if request is not None:
            vars(request).pop("_body", None)  # See `_detach`.
        return _detach(response)


def _is_browsing(scope: Any) -> bool:
    path: str = scope["path"]
    is_read = scope["method"] in {"GET", "HEAD"}
    return is_read and path.startswith(API_PREFIXES) and path.endswith(BROWSING_PATHS)


def _is_token_request(scope: Any) -> bool:
    return bool(scope["path"].startswith(API_PREFIXES)) and has_bearer_token(scope)


def _detach(response: HttpResponseBase) -> HttpResponse:
    """Return a response that has its whole content and nothing else.

    A static file is read on this thread, because the event loop must not wait for the disk. A REST response,
    its view and its request refer to each other, so large data would stay until a full garbage collection.
    """
    if isinstance(response, HttpResponse) and len(response.content) <= SMALL_RESPONSE_BYTES:
        return response

    assert isinstance(response, HttpResponse | StreamingHttpResponse)
    detached = HttpResponse(response.getvalue(), status=response.status_code)
    detached.headers = response.headers
    detached.cookies = response.cookies

    if isinstance(response, HttpResponse):
        response.content = b""
        vars(response).pop("data", None)
    else:
        response.close()
    return detached
