"""Check every REST endpoint and WebSocket against every kind of caller."""

import re
from collections.abc import AsyncIterator
from functools import cache
from pathlib import Path
from typing import Any

import pytest
from django.contrib.auth.models import User
from django.db import transaction
from django.test import Client

from scalable.api.core.endpoint import Endpoint
from scalable.api.ws.core.consumer import Socket
from scalable.api.ws.routing import endpoints as socket_routes
from scalable.asgi import socket_application
from scalable.domain.access import GRANTABLE, Permission
from scalable.node.runtime import node
from scalable.services.access.authorization import mint_token, rules
from tests.support.rest.callers import (
    AUTHORIZED,
    EXTERNAL,
    INVALID,
    VALID,
    authorized_callers,
    make_callers,
    make_external_callers,
    respond,
)
from tests.support.rest.client import NAMESPACE, Orders, Rest
from tests.support.rest.endpoints import ENDPOINTS, PUBLIC, _path
from tests.support.ws.communicator import Session, socket_scope

pytestmark = pytest.mark.core

Route = tuple[str, str, Endpoint]
PARTS = 10
"""The endpoints of a part share their callers. One test for all would be too long for a busy machine."""
AUTHORIZED_STATUSES = {200, 202, 204, 400, 404, 409, 412}


def endpoints_with(*permissions: Permission) -> pytest.MarkDecorator:
    """Run a test with one endpoint of each of these permissions, and in the extended tier with all."""
    chosen = [route for route in ENDPOINTS.values() if route[2].permission in permissions]
    sample = list({route[2].permission: route for route in chosen}.values())
    parts = [pytest.param(chosen[part::PARTS], id=str(part), marks=pytest.mark.slow) for part in range(PARTS)]
    return pytest.mark.parametrize("routes", [pytest.param(sample, id="sample"), *parts])


@pytest.fixture
def callers(db: None) -> dict[str, str]:
    return make_callers()


@cache
def _anonymous() -> Rest:
    """Return one client for all requests, because each new client loads the middleware."""
    return Rest(None)


def _request(token: str, method: str, path: str) -> tuple[int, str]:
    """Send a request, roll it back, and return its status and error code."""
    with transaction.atomic():
        response = _anonymous().call(method, path, **({"Authorization": f"Bearer {token}"} if token else {}))
        transaction.set_rollback(True)
    if response.status_code < 400 and method != "GET":  # The rollback may have undone a change of the rules.
        rules.invalidate()
    body = response.json() if response.status_code >= 400 else {}
    return response.status_code, body.get("code", "")


@endpoints_with(*Permission)
def test_endpoint_authorization(
    callers: dict[str, str], routes: list[Route], subtests: pytest.Subtests
) -> None:
    for method, path, endpoint in routes:
        with subtests.test(endpoint.operation_id):
            for caller in INVALID:
                assert _request(callers[caller], method, path) == (401, "unauthenticated"), caller
            authorized = authorized_callers(endpoint.permission, endpoint.level)
            if endpoint.operation_id in {"redrive", "createDeadLetterTopic"}:  # They also need consume.
                authorized &= AUTHORIZED[Permission.CONSUME]
            for caller in VALID - authorized:
                assert _request(callers[caller], method, path) == (403, "forbidden"), caller
            for caller in authorized:
                assert _request(callers[caller], method, path)[0] in AUTHORIZED_STATUSES, caller


@pytest.mark.slow
@pytest.mark.parametrize("caller", EXTERNAL)
def test_external_caller_is_authorized_like_its_roles(
    callers: dict[str, str], issuers: None, tmp_path: Path, caller: str
) -> None:
    scope = make_external_callers(tmp_path)[caller]
    for name, (method, path, endpoint) in ENDPOINTS.items():
        with transaction.atomic():
            status = respond(method, path, scope).status_code
            transaction.set_rollback(True)
        if status < 400 and method != "GET":
            rules.invalidate()
        is_authorized = EXTERNAL[caller] & authorized_callers(endpoint.permission, endpoint.level)
        assert status in (AUTHORIZED_STATUSES if is_authorized else {403} if EXTERNAL[caller] else {401}), (
            name
        )


@endpoints_with(*GRANTABLE)
def test_only_system_role_can_modify_system_tenant(
    callers: dict[str, str], routes: list[Route], subtests: pytest.Subtests
) -> None:
    for method, path, endpoint in routes:
        with subtests.test(endpoint.operation_id):
            path = path.replace("/public", "/system")
            readers = {"superuser"} if endpoint.permission is Permission.LOOKUP else set()
            for caller in {"superuser", "tenant admin", "namespace admin"} - readers:
                assert _request(callers[caller], method, path) == (403, "forbidden"), caller
            for caller in {"system"} | readers:
                assert _request(callers[caller], method, path)[0] in AUTHORIZED_STATUSES, caller


def test_grantable_permissions_have_a_scope() -> None:
    for name, (_, path, endpoint) in ENDPOINTS.items():
        assert endpoint.permission not in GRANTABLE or "/public" in path, name


@endpoints_with(*set(Permission) - {Permission.AUTHENTICATED})
def test_unauthorized_response_leaks_nothing(
    db: None, routes: list[Route], subtests: pytest.Subtests
) -> None:
    """The response is the same for valid and malformed requests."""
    for method, path, endpoint in routes:
        with subtests.test(endpoint.operation_id):
            somebody = f"Bearer {mint_token(role='somebody')}"
            for address in (path, path.replace("nothing", "%00"), f"{path}?odd=1"):
                for body in (None, b"{"):
                    assert _anonymous().error(method, address, body, Authorization=somebody) == (
                        403,
                        "forbidden",
                    )
                    assert _anonymous().error(method, address, body) == (401, "unauthenticated")


def test_read_only_permissions_change_nothing() -> None:
    read_only = {Permission.LOOKUP, Permission.INSPECT, Permission.READ, Permission.METRICS}
    for name, (_, _, endpoint) in ENDPOINTS.items():
        assert endpoint.permission not in read_only or not endpoint.changes(), name


def test_topic_grant_applies_only_to_that_topic(rest: Rest, orders: Orders) -> None:
    role = f"{orders.path}/permissions/worker"
    assert rest.call("POST", role, ["consume"]).status_code == 204
    worker = Rest("worker")
    assert worker.call("GET", orders.path).status_code == 200
    for path in (f"{NAMESPACE}/orders2", NAMESPACE, f"{NAMESPACE}/orders/permissions"):
        assert worker.error("GET", path) == (403, "forbidden")
    assert worker.error("DELETE", orders.path) == (403, "forbidden")
    assert rest.call("DELETE", role).status_code == 204
    assert worker.error("GET", orders.path) == (403, "forbidden")


EXPECTED_PERMISSIONS = {
    "split": Permission.ADMIN,
    "merge": Permission.ADMIN,
    "mergePair": Permission.ADMIN,
    "rebucket": Permission.ADMIN,
    "setPolicy": Permission.ADMIN,
    "createTopic": Permission.ADMIN,
    "deleteTopic": Permission.ADMIN,
    "getTopic": Permission.LOOKUP,
    "listTopics": Permission.LOOKUP,
    "readBatches": Permission.READ,
    "browseMessages": Permission.READ,
    "inspectMessages": Permission.INSPECT,
    "traceKey": Permission.READ,
    "getHotKeys": Permission.READ,
    "countFailureReasons": Permission.READ,
    "discardDeadLetters": Permission.ADMIN,
    "discardSelectedDeadLetters": Permission.ADMIN,
    "redriveByReason": Permission.PRODUCE,
    "redriveSelected": Permission.PRODUCE,
    "publishMessages": Permission.PRODUCE,
    "peek": Permission.READ,
    "listBlockedKeys": Permission.READ,
    "setSubscriptionRoles": Permission.CONSUME,
    "grantOnInstallation": Permission.SUPERUSER,
    "beginTransaction": Permission.TRANSACT,
    "createSubscription": Permission.CONSUME,
    "listLostBatches": Permission.ADMIN,
    "skipLostBatches": Permission.ADMIN,
    "skipCorruptBatch": Permission.ADMIN,
    "createDeadLetterTopic": Permission.PRODUCE,
    "redrive": Permission.PRODUCE,
    "seek": Permission.CONSUME,
    "listTopicChanges": Permission.ADMIN,
    "getAssignments": Permission.ADMIN,
    "grantOnTopic": Permission.ADMIN,
    "grantOnNamespace": Permission.ADMIN,
    "searchGrants": Permission.SUPERUSER,
    "listUsers": Permission.SUPERUSER,
    "createUser": Permission.SUPERUSER,
    "setPeer": Permission.SUPERUSER,
    "enableReplication": Permission.REPLICATE,
    "enableNamespaceReplication": Permission.REPLICATE,
    "updateUser": Permission.SUPERUSER,
    "previewTokenRevocation": Permission.SUPERUSER,
    "previewUserChange": Permission.SUPERUSER,
    "deleteUser": Permission.SUPERUSER,
    "listRoleMappings": Permission.SUPERUSER,
    "setRoleMapping": Permission.SUPERUSER,
    "previewMappingChange": Permission.SUPERUSER,
    "removeRoleMapping": Permission.SUPERUSER,
    "mintToken": Permission.SUPERUSER,
    "moveTopic": Permission.SUPERUSER,
    "unloadClassicTopic": Permission.SUPERUSER,
    "reportLoads": Permission.SYSTEM,
    "claimReporterLease": Permission.SYSTEM,
    "releaseReporterLease": Permission.SYSTEM,
    "reportLoadProgress": Permission.SYSTEM,
    "reportLoadHistory": Permission.SYSTEM,
}


def test_sensitive_endpoints_require_expected_permissions() -> None:
    assert {name: ENDPOINTS[name][2].permission for name in EXPECTED_PERMISSIONS} == EXPECTED_PERMISSIONS


def test_401_has_bearer_challenge(db: None) -> None:
    response = Rest(None).call("GET", NAMESPACE)
    assert response["WWW-Authenticate"].startswith("Bearer ")


def test_livez_is_public(client: Client) -> None:
    assert client.get("/livez").status_code == 200


@pytest.mark.parametrize("path", sorted(PUBLIC))
@pytest.mark.parametrize("method", ["POST", "PUT", "PATCH", "DELETE", "OPTIONS", "TRACE"])
def test_probes_allow_only_get_and_head(path: str, method: str) -> None:
    response = Client(enforce_csrf_checks=True).generic(method, f"/{path}")
    assert (response.status_code, response["Allow"]) == (405, "GET, HEAD")
    assert response.json()["code"] == "method_not_allowed"


# The console's session.


@pytest.fixture
def session(db: None) -> Client:
    client = Client(enforce_csrf_checks=True)
    client.force_login(User.objects.create_superuser("ada", password="x"))
    return client


def test_superuser_session_can_read(session: Client) -> None:
    assert session.get(NAMESPACE).status_code == 200


FORGED: dict[str, dict[str, str]] = {
    "no token": {},
    "another token": {"X-CSRFToken": "x" * 32},
    "another site": {"Origin": "https://evil.example"},
    "opaque origin": {"Origin": "null"},
}
"""Headers of forged requests. The Origin cases also send a valid CSRF token."""


@pytest.mark.parametrize("forgery", FORGED)
@pytest.mark.parametrize("method", ["PUT", "POST", "DELETE", "PATCH"])
def test_forged_session_request_is_rejected(session: Client, forgery: str, method: str) -> None:
    session.get("/topics")
    csrf_header = {"X-CSRFToken": session.cookies["csrftoken"].value} if "Origin" in FORGED[forgery] else {}
    headers = {**csrf_header, **FORGED[forgery]}
    response = session.generic(
        method, f"{NAMESPACE}/forged", content_type="application/json", headers=headers
    )
    body = response.json()
    assert (response.status_code, body["code"], set(body["fields"])) == (
        403,
        "cross_site_request",
        {"problem"},
    )
    assert "cross-site" in body["reason"]
    assert not re.search(r"role|Anonymous|CSRF Failed|\.\.|\.:", body["reason"])
    assert session.get(f"{NAMESPACE}/forged").status_code == 404


def test_session_with_csrf_token_can_write(session: Client) -> None:
    session.get("/topics")
    token = session.cookies["csrftoken"].value
    response = session.put(
        f"{NAMESPACE}/created", content_type="application/json", headers={"X-CSRFToken": token}
    )
    assert response.status_code == 204


def test_session_without_grants_is_forbidden(db: None) -> None:
    client = Client()
    client.force_login(User.objects.create_user("bob", password="x"))
    assert client.get(NAMESPACE).status_code == 403


# Sockets.


SOCKETS: dict[str, tuple[str, type[Socket]]] = {
    str(pattern.pattern).split("/")[3]: (_path(pattern), pattern.callback.consumer_class)
    for pattern in socket_routes
}
each_socket = pytest.mark.parametrize(("path", "socket"), SOCKETS.values(), ids=SOCKETS)
SOCKET_PERMISSIONS = {
    "lookup": Permission.LOOKUP,
    "produce": Permission.PRODUCE,
    "consume": Permission.CONSUME,
    "queue": Permission.CONSUME,
    "holds": Permission.CONSUME,
    "controller": Permission.CONSUME,
    "producers": Permission.TRANSACT,
    "transactions": Permission.TRANSACT,
}


@pytest.fixture
async def threads(transactional_db: None) -> AsyncIterator[None]:
    """Stop the in-process node's executor threads after the test."""
    yield
    await node.stop()


async def _handshake(path: str, *subprotocols: str, **headers: str) -> tuple[bool, int | None]:
    return await _connect(socket_scope(path, headers=headers, subprotocols=list(subprotocols)))


async def _connect(scope: dict[str, Any]) -> tuple[bool, int | None]:
    application: Any = socket_application
    session = Session(application, scope)
    await session.send(type="websocket.connect")
    response = await session.receive()
    await session.send(type="websocket.disconnect", code=1000)
    await session.ended()
    return response["type"] == "websocket.accept", response.get("code")


@each_socket
async def test_websocket_authorization(threads: None, path: str, socket: type[Socket]) -> None:
    callers = await node.call(make_callers)
    system_callers = {"system", "superuser"} if socket.permission is Permission.LOOKUP else {"system"}
    for caller in INVALID:
        offered = [f"bearer.{callers[caller]}"] if callers[caller] else []
        assert await _handshake(path, "scalable.v1", *offered) == (False, 4401), caller
    for caller in VALID:
        expected = (True, None) if caller in AUTHORIZED[socket.permission] else (False, 4403)
        assert await _handshake(path, "scalable.v1", f"bearer.{callers[caller]}") == expected, caller
        assert await _handshake(path, authorization=f"Bearer {callers[caller]}") == expected, caller
        offered = ["scalable.v1", f"bearer.{callers[caller]}"]
        assert await _handshake(path, *offered, authorization="Basic gateway") == expected, caller
        if socket.permission not in GRANTABLE:  # The path names no tenant.
            continue
        within = path.replace("/public", "/system")
        expected = (True, None) if caller in system_callers else (False, 4403)
        assert await _handshake(within, authorization=f"Bearer {callers[caller]}") == expected, caller
    assert await _handshake(path, authorization="Basic forged") == (False, 4401)


async def test_websocket_authorization_of_external_callers(
    threads: None, issuers: None, tmp_path: Path
) -> None:
    await node.call(make_callers)
    for caller, parts in (await node.call(make_external_callers, tmp_path)).items():
        for path, socket in SOCKETS.values():
            scope = socket_scope(path, headers={}, subprotocols=[])
            outcome = await _connect(scope | parts | {"headers": scope["headers"] + parts["headers"]})
            denied = (False, 4403 if EXTERNAL[caller] else 4401)
            is_authorized = EXTERNAL[caller] & AUTHORIZED[socket.permission]
            assert outcome == ((True, None) if is_authorized else denied), (caller, path)


def test_websockets_require_expected_permissions() -> None:
    assert {name: SOCKETS[name][1].permission for name in SOCKET_PERMISSIONS} == SOCKET_PERMISSIONS


@each_socket
async def test_token_in_query_string_is_ignored(path: str, socket: type[Socket]) -> None:
    token = mint_token(role="admin")
    assert await _handshake(f"{path}?token={token}&access_token={token}") == (False, 4401)


@each_socket
async def test_websocket_checks_host_and_origin(path: str, socket: type[Socket]) -> None:
    bearer = f"Bearer {mint_token(role='admin')}"
    for host in ("evil.example", "", "localhost.evil.example", "evil.example:80"):
        assert await _handshake(path, authorization=bearer, host=host) == (False, 4400), host
    foreign = ("https://evil.example", "null", "http://localhost.evil.example", "http://[", "")
    for origin in (*foreign, "https://localhost", "//localhost", "localhost"):
        assert await _handshake(path, authorization=bearer, origin=origin) == (False, 4403), origin
    assert await _handshake(path, authorization=bearer, origin="http://localhost") == (True, None)


async def test_cors_origin_needs_a_token(threads: None, session: Client, settings: Any) -> None:
    path, origin = SOCKETS["lookup"][0], "https://app.example"
    settings.CORS_ALLOWED_ORIGINS = [origin]
    bearer = f"Bearer {mint_token(role='admin')}"
    cookie = f"{settings.SESSION_COOKIE_NAME}={session.cookies[settings.SESSION_COOKIE_NAME].value}"
    assert await _handshake(path, authorization=bearer, origin=origin) == (True, None)
    assert await _handshake(path, cookie=cookie, origin="http://localhost") == (True, None)
    assert await _handshake(path, cookie=cookie, origin=origin) == (False, 4403)


async def test_internal_handshake_error_closes_with_4500() -> None:
    """This test has no database access, so loading the grants fails."""
    path, _ = SOCKETS["lookup"]
    try:
        assert await _handshake(path, authorization=f"Bearer {mint_token(role='somebody')}") == (False, 4500)
    finally:
        await node.stop()


async def test_unknown_websocket_path_closes_with_4404() -> None:
    token = mint_token(role="admin")
    assert await _handshake("/ws/v2/elsewhere", authorization=f"Bearer {token}") == (False, 4404)
