"""Attribute each request and handshake to its caller before it does any work, and make it wait its turn."""

from collections import OrderedDict
from collections.abc import Mapping
from time import monotonic
from typing import Any

from django.db import Error

from scalable.api.core.authentication import get_bearer_token, get_certificate, get_forwarded_identity
from scalable.api.core.errors import internal_error
from scalable.api.core.request import CALLER_EXTENSION, is_probe
from scalable.api.core.sessions import get_session_key, read_login
from scalable.api.core.throttling import address_key
from scalable.api.middleware.body_limits import (
    ANONYMOUS_BODY_BYTES,
    Application,
    Receive,
    Send,
    body_size_bytes,
    send_error,
)
from scalable.domain.access import Subject
from scalable.domain.errors import ScalableError
from scalable.node import callers, fairness, memory
from scalable.node.connections import refresh_provider_keys
from scalable.node.fairness import Caller, Metered
from scalable.node.runtime import node
from scalable.services.access import authorization, identity, relays
from scalable.services.access.authorization import rules

REQUEST_BYTES = 8_192
"""The estimated memory of a waiting request, in addition to its headers and the start of its body."""
BODY_START_BYTES = 65_536
"""Uvicorn reads this much of a body before the application asks for it."""
MAX_SESSIONS = 10_000
SESSION_SECONDS = 60.0


class MeteringMiddleware:
    """Charges the caller for the time that its request or socket takes on the event loop."""

    def __init__(self, application: Application) -> None:
        self._application = application

    async def __call__(self, scope: Any, receive: Receive, send: Send) -> None:
        await Metered(self._serve(scope, receive, send))

    async def _serve(self, scope: Any, receive: Receive, send: Send) -> None:
        await self._application(scope, receive, send)


class AdmissionMiddleware:
    """Binds the caller, and responds with 429 if the caller has too much waiting.

    This grants no access. The view or the socket still authenticates the client.
    """

    def __init__(self, application: Application) -> None:
        self._application = application
        self._sessions: OrderedDict[str, tuple[Subject, float]] = OrderedDict()
        """By session key, the user and when it was read, in monotonic seconds. The oldest comes first."""

    async def __call__(self, scope: Any, receive: Receive, send: Send) -> None:
        try:
            caller = await self._identify(scope)
            with memory.unread.reservation(caller) as waiting:
                waiting.resize_or_refuse(_estimate_bytes(scope))
                if attribute_connection := scope.get("extensions", {}).get(CALLER_EXTENSION):
                    attribute_connection(caller)

                await caller.wait_for_time_slice()
                if scope["type"] == "http":
                    await self._application(scope, receive, send)
        except ScalableError as error:
            await send_error(scope, send, error)
        else:
            if scope["type"] == "websocket":  # The limits on open sockets take over.
                await self._application(scope, receive, send)

    async def _identify(self, scope: Any) -> Caller:
        """Bind and return the caller. Finding out who that is counts as the work of an anonymous caller."""
        address = address_key(scope["client"][0]) if scope.get("client") else ""
        allocation = callers.PROBES if is_probe(scope) else callers.ANONYMOUS
        caller = callers.anonymous(address, allocation)
        fairness.bind(caller)
        if caller.allocation is not callers.ANONYMOUS:
            return caller

        if subject := await self._find_subject(scope):
            caller = callers.of(subject)
            fairness.bind(caller)
        return caller

    async def _find_subject(self, scope: Any) -> Subject | None:
        token = get_bearer_token(scope)
        if token is not None and identity.needs_provider_keys(token):
            # Wait here, so that forged tokens and a slow provider cannot occupy the threads.
            with memory.unread.reservation() as waiting:
                waiting.resize_or_refuse(_estimate_bytes(scope))
                await refresh_provider_keys()

        try:
            if token is not None:
                return _accept(identity.read_token(token))
            if (certificate := _find_certificate(scope)) is not None:
                return _accept(identity.read_certificate(certificate))
        except ScalableError:
            return None

        session_key = get_session_key(scope)
        return None if session_key is None else await self._find_user(scope, session_key)

    async def _find_user(self, scope: Any, key: str) -> Subject | None:
        """Return the user of a console session, from a cache that lasts `SESSION_SECONDS`.

        The first lookup is charged to the anonymous caller, and each later lookup to the session's user.
        """
        subject, read_at = self._sessions.get(key, (None, 0.0))
        if subject is not None:
            if monotonic() - read_at < SESSION_SECONDS:
                return subject
            fairness.bind(callers.of(subject))

        try:
            with memory.unread.reservation() as waiting:
                waiting.resize_or_refuse(_estimate_bytes(scope))
                login = await node.call(read_login, session_key=key)
        except Error as error:
            if body_size_bytes(scope) > ANONYMOUS_BODY_BYTES:
                raise internal_error(error) from error
            return subject  # Static files and error pages need no database.

        self._sessions.pop(key, None)
        if login is None:
            return None

        subject, _ = login
        self._sessions[key] = subject, monotonic()
        if len(self._sessions) > MAX_SESSIONS:
            self._sessions.popitem(last=False)
        return subject


def _find_certificate(scope: Mapping[str, Any]) -> bytes | None:
    """Return the caller's certificate, which another node may have forwarded. Raises Unauthenticated."""
    signed = get_forwarded_identity(scope)
    if signed is None:
        return get_certificate(scope)
    return relays.verifier.read(signed, node_id=node.id).certificate


def _accept(claims: identity.Claims) -> Subject:
    """Use only the cached rules, because the event loop must not query the database."""
    subject = authorization.build_subject(claims, known=rules.latest)
    authorization.check_revoked(subject=subject, known=rules.latest)
    return subject


def _estimate_bytes(scope: Mapping[str, Any]) -> int:
    head_bytes = sum([len(name) + len(value) for name, value in scope["headers"]])
    url_bytes = len(scope["path"]) + len(scope.get("query_string", b""))
    return REQUEST_BYTES + head_bytes + url_bytes + min(body_size_bytes(scope), BODY_START_BYTES)
