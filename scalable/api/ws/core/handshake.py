"""Authenticate a WebSocket handshake by bearer token, console session or client certificate."""

import json
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from typing import Any
from urllib.parse import urlsplit

from django.conf import settings
from django.http.request import split_domain_port, validate_host

from scalable.api.core.authentication import get_bearer_token, get_certificate, has_bearer_token
from scalable.api.core.errors import headers_for
from scalable.api.core.sessions import get_session_key, read_login
from scalable.domain.access import Permission, Subject
from scalable.domain.access import Scope as AccessScope
from scalable.domain.errors import Forbidden, InvalidParameter, ScalableError, Unauthenticated
from scalable.domain.names import TopicName
from scalable.node.connections import Credentials, identify, load_rules
from scalable.node.runtime import node
from scalable.wire.frames import SUBPROTOCOL, TOKEN_SUBPROTOCOL_PREFIX

Scope = Mapping[str, Any]
Send = Callable[[dict[str, Any]], Awaitable[None]]
ORIGIN_PERMISSION = "cross-origin WebSocket"


async def authenticate(
    scope: Scope, *, permission: Permission, forwarded_certificate: bytes | None = None
) -> Credentials:
    """Identify the client and load the ACLs needed to authorize it without another query.

    Raises InvalidParameter, Unauthenticated, ProviderUnavailable or Forbidden.
    """
    check_host(scope)
    access_scope = AccessScope.from_path(scope["url_route"]["kwargs"])

    token = get_token(scope)
    certificate = forwarded_certificate or get_certificate(scope)
    if token is not None or certificate is not None:
        subject = await identify(call=node.call, token=token, certificate=certificate)
        credentials = Credentials(subject, permission, access_scope)
    else:
        credentials = await _authenticate_session(scope, permission, access_scope)

    check_origin(scope, credentials.subject)
    await load_rules(credentials, node.call)
    return replace(credentials, subscription=scope["url_route"]["kwargs"].get("subscription", ""))


async def deny(scope: Scope, send: Send, error: ScalableError) -> None:
    """Reject a handshake with a REST-style error, or with a close code if the server cannot send one."""
    if "websocket.http.response" not in scope.get("extensions", {}):
        await send({"type": "websocket.close", "code": error.close_code, "reason": error.code})
        return

    status = error.http_status
    response_headers = {"Content-Type": "application/json", **headers_for(error, status)}
    headers = [(name.lower().encode(), value.encode()) for name, value in response_headers.items()]
    await send({"type": "websocket.http.response.start", "status": status, "headers": headers})
    await send({"type": "websocket.http.response.body", "body": json.dumps(error.to_json()).encode()})


def check_host(scope: Scope) -> None:
    """Raise InvalidParameter unless there is exactly one Host header and it is in ALLOWED_HOSTS."""
    host_headers = [value for key, value in scope.get("headers", ()) if key.lower() == b"host"]
    host = b",".join(host_headers).decode("latin-1")  # Several headers make it invalid.

    domain, _ = split_domain_port(host)
    if not domain or not validate_host(domain, settings.ALLOWED_HOSTS):
        raise InvalidParameter(parameter="Host", value=host[:255], problem="this host name is not allowed")


def check_origin(scope: Scope, subject: Subject) -> None:
    """Raise Forbidden unless the origin is this site, a trusted origin or a CORS origin.

    A CORS origin must use a token, because `_authenticate_session` rejects its cookies.
    """
    origin = get_header(scope, b"origin")
    is_cors_origin = settings.CORS_ALLOW_ALL_ORIGINS or origin in settings.CORS_ALLOWED_ORIGINS
    if origin is not None and not is_cors_origin and not is_own_origin(scope):
        raise Forbidden(role=subject.role, permission=ORIGIN_PERMISSION)


def get_token(scope: Scope) -> str | None:
    """Return the token from the Authorization header, or else from a subprotocol. Raises Unauthenticated.

    A header of another scheme, such as Basic, is meant for a gateway in front of the server.
    """
    if has_bearer_token(scope):
        token = get_bearer_token(scope)
        if token is None:
            raise Unauthenticated(problem="the header is not 'Bearer <token>'")
        return token

    for subprotocol in scope.get("subprotocols", ()):
        if subprotocol.startswith(TOKEN_SUBPROTOCOL_PREFIX):
            return str(subprotocol.removeprefix(TOKEN_SUBPROTOCOL_PREFIX))
    return None


def select_subprotocol(scope: Scope) -> str | None:
    """Return our subprotocol only if the client offered it. Browsers reject any other."""
    return SUBPROTOCOL if SUBPROTOCOL in scope.get("subprotocols", ()) else None


def parse_topic(scope: Scope) -> TopicName:
    """Return the topic named in the URL. Raises InvalidName."""
    parts = scope["url_route"]["kwargs"]
    return TopicName(parts["tenant"], parts["namespace"], parts["topic"])


def get_header(scope: Scope, name: bytes) -> str | None:
    """Return a request header. `name` must be lowercase."""
    for key, value in scope.get("headers", ()):
        if key.lower() == name:
            return str(value.decode("latin-1"))
    return None


def is_own_origin(scope: Scope) -> bool:
    """Return whether the Origin header is this site or one of CSRF_TRUSTED_ORIGINS."""
    origin = get_header(scope, b"origin")
    if origin is None:
        return False

    try:
        url = urlsplit(origin)
    except ValueError:
        return False

    is_same_site = (url.scheme, url.netloc) == (_page_scheme(scope), get_header(scope, b"host"))
    return is_same_site or origin in settings.CSRF_TRUSTED_ORIGINS


def _page_scheme(scope: Scope) -> str:
    """Return the HTTP scheme that corresponds to the socket's scheme."""
    return "https" if scope.get("scheme") in {"wss", "https"} else "http"


async def _authenticate_session(
    scope: Scope, permission: Permission, access_scope: AccessScope
) -> Credentials:
    key = get_session_key(scope)
    subject_and_login = await node.call(read_login, session_key=key) if key else None
    if subject_and_login is None:
        raise Unauthenticated(problem="no credentials were provided")

    subject, login = subject_and_login
    if not is_own_origin(scope):  # Browsers always send Origin. Other clients must use a token.
        raise Forbidden(role=subject.role, permission=ORIGIN_PERMISSION)
    return Credentials(subject, permission, access_scope, login)
