"""Sockets close when a token expires or is revoked, a grant is removed or a user logs out."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
from django.conf import settings
from django.contrib.auth import BACKEND_SESSION_KEY, HASH_SESSION_KEY, SESSION_KEY
from django.contrib.auth.models import User
from django.contrib.sessions.backends.db import SessionStore
from pytest_django.fixtures import DjangoAssertNumQueries
from websockets.asyncio.client import connect

from scalable.client import AsyncProducer, AsyncStreamConsumer
from scalable.domain.access import Permission, Scope, Subject
from scalable.domain.errors import Forbidden, ScalableError, TooManyRequests
from scalable.domain.names import TopicName
from scalable.models.access import Grant
from scalable.node.connections import ConnectionRegistry, Credentials
from scalable.services.access import authorization, grants, tenants, tokens
from scalable.services.access.authorization import rules
from scalable.wire.frames import PROTOCOL_VERSION, Delta, ErrorFrame, Hello, Snapshot, Welcome
from tests.support.ws.peers import ROOT, Peer, raw_socket, run_sync
from tests.support.ws.topic_watcher import ACTOR, create, lookup_path, split
from tools.sandbox import LiveNode, ProcessFactory

NAME = TopicName("public", "default", "guarded")
NAMESPACE = Scope("public", "default")
TOPIC = Scope(NAME.tenant, NAME.namespace, NAME.name)
PATHS = [f"{kind}/{NAME.path}" for kind in ("lookup", "produce")] + [
    f"{kind}/{NAME.path}/s" for kind in ("consume", "queue", "controller")
]


def grant(role: str, *actions: str, scope: Scope = NAMESPACE) -> str:
    """Grant actions to a role and return a token for it."""
    grants.grant(scope=scope, role=role, actions=actions, actor=ACTOR)
    return authorization.mint_token(role=role)


async def greet(peer: Peer) -> None:
    """Send a hello and read the welcome and snapshot."""
    await peer.send(Hello(protocol=PROTOCOL_VERSION))
    await peer.expect(Welcome)
    await peer.expect(Snapshot)


CLOSED_WITHIN_SECONDS = 5
"""The limit documented in docs/reference/websocket.md."""


async def ends_with(
    peer: Peer, close_code: int, code: str, *, within_seconds: float = CLOSED_WITHIN_SECONDS
) -> None:
    """Assert that the socket sends this error and closes in time."""
    async with asyncio.timeout(within_seconds):
        await peer.wait_for(ErrorFrame)
        assert await peer.frames_until_closed() == []
    assert (await peer.close_code(), peer.connection.close_reason) == (close_code, code)


async def test_revoked_grant_closes_all_endpoints(live_node: LiveNode) -> None:
    await run_sync(create, NAME)
    token = await run_sync(grant, "worker", "admin")
    other = await run_sync(grant, "other", "lookup")
    async with AsyncExitStack() as open_sockets:
        peers = [
            await open_sockets.enter_async_context(raw_socket(live_node, path, token=token)) for path in PATHS
        ]
        staying = await open_sockets.enter_async_context(
            raw_socket(live_node, lookup_path(NAME), token=other)
        )
        await greet(peers[0])
        await greet(staying)
        await run_sync(grants.revoke, scope=NAMESPACE, role="worker", actor=ACTOR)
        for peer in peers:
            await ends_with(peer, 4403, "forbidden")
        await run_sync(split, NAME, 0)
        assert isinstance(await staying.receive(), Delta)


async def test_reduced_grant_closes_only_affected_sockets(live_node: LiveNode) -> None:
    await run_sync(create, NAME)
    token = await run_sync(grant, "worker", "produce", "consume", scope=TOPIC)
    async with (
        raw_socket(live_node, f"produce/{NAME.path}", token=token) as producer,
        raw_socket(live_node, lookup_path(NAME), token=token) as watcher,
    ):
        await greet(watcher)
        await run_sync(grants.grant, scope=TOPIC, role="worker", actions=["consume"], actor=ACTOR)
        await ends_with(producer, 4403, "forbidden")
        await run_sync(split, NAME, 0)
        assert isinstance(await watcher.receive(), Delta)


async def test_polling_detects_deleted_grant(live_node: LiveNode) -> None:
    await run_sync(create, NAME)
    token = await run_sync(grant, "worker", "lookup")
    async with raw_socket(live_node, lookup_path(NAME), token=token) as peer:
        await greet(peer)
        await run_sync(Grant.objects.filter(role="worker").delete)
        await ends_with(peer, 4403, "forbidden")


@pytest.mark.nightly
async def test_expiry_revocation_and_admin_removal_close_sockets(
    live_node: LiveNode,
) -> None:
    await run_sync(create, NAME)
    issued = await run_sync(tokens.issue_token, role="admin", actor=ACTOR)
    expires_at = int(time.time()) + 6
    expiring = authorization.sign({"sub": "admin", "exp": expires_at})
    await run_sync(tenants.update_tenant, tenant="public", admin_roles=["boss"], actor=ACTOR)
    boss = authorization.mint_token(role="boss")
    path = lookup_path(NAME)
    async with (
        raw_socket(live_node, path, token=expiring) as brief,
        raw_socket(live_node, path, token=issued.token) as revoked,
        raw_socket(live_node, path, token=boss) as administrator,
    ):
        for peer in (brief, revoked, administrator):
            await greet(peer)
        await run_sync(tokens.revoke_token, token_id=issued.token_id, actor=ACTOR)
        await ends_with(revoked, 4401, "unauthenticated")
        await run_sync(tenants.update_tenant, tenant="public", admin_roles=[], actor=ACTOR)
        await ends_with(administrator, 4403, "forbidden")
        left_seconds = expires_at - time.time()
        await ends_with(brief, 4401, "unauthenticated", within_seconds=left_seconds + CLOSED_WITHIN_SECONDS)
        assert time.time() >= expires_at


async def test_sdk_raises_forbidden_after_revocation(live_node: LiveNode) -> None:
    await run_sync(create, NAME)
    token = await run_sync(grant, "worker", "produce", "consume")
    sent, received = asyncio.Event(), asyncio.Event()

    async def produce() -> None:
        async with AsyncProducer(live_node.url, NAME, token) as producer:
            while True:
                await producer.send("key", b"value")
                sent.set()

    async def consume() -> None:
        async with AsyncStreamConsumer(live_node.url, NAME, "s", token, name="one") as consumer:
            while True:
                await consumer.receive()
                received.set()

    clients = [asyncio.create_task(produce()), asyncio.create_task(consume())]
    async with asyncio.timeout(60):
        await asyncio.gather(sent.wait(), received.wait())
        await run_sync(grants.revoke, scope=NAMESPACE, role="worker", actor=ACTOR)
        ended = await asyncio.gather(*clients, return_exceptions=True)
    assert [type(error) for error in ended] == [Forbidden, Forbidden]


# The console's sessions.


def log_in(name: str) -> tuple[User, SessionStore]:
    """A session of a new superuser."""
    user = User.objects.create_superuser(name, password="first")
    session = SessionStore()
    session[SESSION_KEY] = str(user.pk)
    session[BACKEND_SESSION_KEY] = "django.contrib.auth.backends.ModelBackend"
    session[HASH_SESSION_KEY] = user.get_session_auth_hash()
    session.create()
    return user, session


@asynccontextmanager
async def page_socket(node: LiveNode, session: SessionStore) -> AsyncIterator[Peer]:
    """Open a watch with a session cookie, as the console does."""
    async with connect(
        f"{node.socket_url}{ROOT}/{lookup_path(NAME)}",
        additional_headers={"Cookie": f"{settings.SESSION_COOKIE_NAME}={session.session_key}"},
        origin=node.url,  # type: ignore[arg-type]
        proxy=None,
    ) as connection:
        peer = Peer(connection)
        await greet(peer)
        yield peer


def change_password(user: User, session: SessionStore) -> None:
    user.set_password("second")
    user.save()


def update(**fields: object) -> Callable[[User, SessionStore], object]:
    """Change columns of the user's row."""
    return lambda user, session: User.objects.filter(pk=user.pk).update(**fields)


LOGIN_INVALIDATIONS: dict[str, Callable[[User, SessionStore], object]] = {
    "leaver": lambda user, session: session.flush(),
    "changer": change_password,
    "loser": update(is_superuser=False),
    "renamed": update(username="other"),
    "inactive": update(is_active=False),
    "deleted": lambda user, session: user.delete(),
}


async def test_ended_login_closes_its_sockets(processes: ProcessFactory) -> None:
    node = processes.node(SCALABLE_NODE_URL=settings.SCALABLE_NODE_URL)  # Determines the cookie name.
    await run_sync(create, NAME)
    logins = {name: await run_sync(log_in, name) for name in (*LOGIN_INVALIDATIONS, "stayer")}
    async with AsyncExitStack() as open_sockets:
        peers = {
            name: await open_sockets.enter_async_context(page_socket(node, session))
            for name, (_, session) in logins.items()
        }
        for name, end in LOGIN_INVALIDATIONS.items():
            await run_sync(end, *logins[name])
        for name in LOGIN_INVALIDATIONS:
            await ends_with(peers[name], 4401, "unauthenticated")
        await run_sync(split, NAME, 0)
        assert isinstance(await peers["stayer"].receive(), Delta)


class FakeSocket:
    def __init__(self) -> None:
        self.errors: list[ScalableError] = []

    def evict(self, error: ScalableError) -> None:
        self.errors.append(error)

    async def wait_closed(self) -> None:
        pass


def test_connection_limits_are_enforced(settings: pytest.FixtureRequest) -> None:
    settings.SCALABLE_MAX_SOCKETS, settings.SCALABLE_MAX_SOCKETS_PER_ROLE = 3, 2  # type: ignore[attr-defined]
    registry = ConnectionRegistry()

    def admit(role: str) -> FakeSocket:
        socket = FakeSocket()
        registry.admit(socket, Credentials(Subject(role, superuser=True), Permission.LOOKUP, TOPIC))
        return socket

    first = admit("one")
    admit("one")
    with pytest.raises(TooManyRequests):
        admit("one")
    admit("two")
    with pytest.raises(TooManyRequests):
        admit("two")
    registry.remove(first)
    registry.remove(first)
    admit("one")
    assert len(registry) == 3


def test_authorization_needs_no_query(db: None, django_assert_num_queries: DjangoAssertNumQueries) -> None:
    grant("worker", "produce")
    worker = Subject("worker", token_id="t")
    assert authorization.has_permission(subject=worker, permission=Permission.PRODUCE, scope=TOPIC)
    with django_assert_num_queries(0):
        for _ in range(100):
            known = rules.latest
            authorization.check_revoked(subject=worker, known=known)
            authorization.require(subject=worker, permission=Permission.PRODUCE, scope=TOPIC, known=known)
            with pytest.raises(Forbidden):
                authorization.require(subject=worker, permission=Permission.ADMIN, scope=TOPIC, known=known)


def test_acls_are_reloaded_only_after_change(
    db: None, django_assert_num_queries: DjangoAssertNumQueries
) -> None:
    grant("worker", "produce")
    before = rules.refresh()
    with django_assert_num_queries(1):
        assert rules.refresh() is before
    grants.revoke(scope=NAMESPACE, role="worker", actor=ACTOR)
    assert rules.current() is not before
