"""One tenant cannot take a node's threads or memory from the others."""

import asyncio
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial

import httpx
import psycopg
import pytest
from django.db import connection
from prometheus_client.parser import text_string_to_metric_families

from scalable.client import AsyncProducer
from scalable.domain.access import Scope, Subject
from scalable.domain.names import TopicName
from scalable.models import Node
from scalable.node import callers
from scalable.services.access import authorization, grants, tenants
from scalable.services.topics import lifecycle, namespaces
from scalable.wire.frames import ErrorFrame, Hello, Welcome
from tests.support import plain_http
from tests.support.locks import wait_for_lock_waiters
from tests.support.processes import LiveNode, ProcessFactory
from tests.support.rest.slow_requests import RawRequest, head, send_raw, stop_and_read_log
from tests.support.waiting import eventually, wait_until
from tests.support.ws.locks import locked_log
from tests.support.ws.peers import raw_socket, run_sync
from tests.support.ws.raw_peer import accepted

MIB = 1024 * 1024
ACTOR = "test"
NO_TIMEOUTS = {
    "SCALABLE_LOCK_TIMEOUT_MS": "0",
    "SCALABLE_REQUEST_BODY_SECONDS": "600",
    "SCALABLE_SOCKET_HELLO_SECONDS": "600",
}


def create_tenant(tenant: str, *, roles: int = 1) -> list[str]:
    """Create the topic `tenant/ns/t`, and return the tokens of its administrators."""
    tenants.create_tenant(tenant=tenant, admin_roles=[f"{tenant}{each}" for each in range(roles)])
    namespaces.create_namespace(tenant=tenant, namespace="ns")
    lifecycle.create_topic(name=TopicName(tenant, "ns", "t"), actor=ACTOR)
    return [authorization.mint_token(role=f"{tenant}{each}") for each in range(roles)]


def connect(node: LiveNode, token: str) -> httpx.AsyncClient:
    headers = {"Authorization": f"Bearer {token}", "Connection": "close"}
    return httpx.AsyncClient(base_url=node.url, headers=headers, timeout=120, trust_env=False)


def read_gauge(node: LiveNode, name: str, pool: str) -> float:
    text = plain_http.get(f"{node.url}/metrics", headers=node.headers, timeout=60, trust_env=False).text
    samples = (sample for family in text_string_to_metric_families(text) for sample in family.samples)
    return next(each.value for each in samples if (each.name, each.labels.get("pool")) == (name, pool))


@contextmanager
def locked(statement: str) -> Iterator[None]:
    with psycopg.connect(**connection.get_connection_params()) as holder:
        holder.execute("SET idle_in_transaction_session_timeout = 0; SET lock_timeout = 0")
        holder.execute(statement)
        yield


def announce_frame(size_bytes: int) -> bytes:
    return b"\x82\xff" + size_bytes.to_bytes(8) + bytes(4)


@pytest.mark.django_db(transaction=True)
def test_allocation_follows_the_grants() -> None:
    def allocation(role: str) -> object:
        return callers.of(Subject(role)).allocation

    create_tenant("noisy", roles=2)
    create_tenant("quiet", roles=2)
    grants.grant(scope=Scope("noisy"), role="quiet1", actions=["lookup"], actor=ACTOR)
    authorization.rules.refresh()
    assert allocation("noisy0") is allocation("noisy1")
    assert allocation("nobody") is allocation("nobody else")
    assert len({allocation(role) for role in ("noisy0", "quiet0", "quiet1", "nobody")}) == 4


@pytest.mark.nightly
async def test_blocked_requests_leave_threads_for_other_tenants(processes: ProcessFactory) -> None:
    noisy, (quiet,) = await run_sync(create_tenant, "noisy", roles=12), await run_sync(create_tenant, "quiet")
    node = processes.node(**NO_TIMEOUTS)
    topic = await run_sync(lifecycle.get_topic, name=TopicName("noisy", "ns", "t"))

    async def change_properties(token: str) -> int:
        async with connect(node, token) as client:
            return (await client.put("/admin/v2/scalable/noisy/ns/t/properties", json={})).status_code

    with locked(f"SELECT FROM scalable_topic WHERE id = {topic.incarnation} FOR UPDATE"):
        blocked = [asyncio.create_task(change_properties(token)) for token in noisy * 2]
        await eventually(
            lambda: run_sync(lambda: read_gauge(node, "scalable_pool_waiting", "request threads") == 18)
        )
        async with connect(node, quiet) as client:
            assert (
                await client.post("/admin/v2/scalable/quiet/ns/t/messages", json={"value": "x"})
            ).is_success
        assert not any(each.done() for each in blocked)
    assert set(await asyncio.gather(*blocked)) == {204}


@pytest.mark.nightly
async def test_heartbeat_revocation_and_probes_need_no_free_thread(processes: ProcessFactory) -> None:
    (noisy,) = await run_sync(create_tenant, "noisy")
    await run_sync(grants.grant, scope=Scope("noisy"), role="doomed", actions=["produce"], actor=ACTOR)
    node = processes.node(SCALABLE_EXECUTOR_THREADS="1", SCALABLE_REQUEST_CONNECTIONS="1", **NO_TIMEOUTS)

    def read_heartbeat() -> object:
        return Node.objects.get().heartbeat_at

    async with (
        raw_socket(node, "produce/noisy/ns/t", token=authorization.mint_token(role="doomed")) as doomed,
        raw_socket(node, "lookup/noisy/ns/t", token=noisy) as watcher,
        connect(node, noisy) as client,
    ):
        await doomed.send(Hello(protocol=3))
        await doomed.expect(Welcome)
        with locked("LOCK TABLE scalable_topic"):
            await watcher.send(Hello(protocol=3))
            request = asyncio.create_task(client.get("/admin/v2/scalable/noisy/ns/t"))
            await run_sync(wait_for_lock_waiters, count=3)  # The third is the sweep of the sessions.
            before = await run_sync(read_heartbeat)
            await run_sync(wait_until, lambda: read_heartbeat() != before)
            assert [(await client.get(path)).status_code for path in ("/livez", "/readyz")] == [200, 200]
            await run_sync(grants.revoke, scope=Scope("noisy"), role="doomed", actor=ACTOR)
            assert (await doomed.wait_for(ErrorFrame)).code == "forbidden"
            assert not request.done()
        assert (await request).status_code == 200


@pytest.mark.nightly
async def test_incomplete_input_waits_within_the_limit_of_its_tenant(processes: ProcessFactory) -> None:
    noisy, (quiet,) = await run_sync(create_tenant, "noisy", roles=6), await run_sync(create_tenant, "quiet")
    node = processes.node(SCALABLE_TENANT_BUFFER_BYTES=str(3 * MIB), **NO_TIMEOUTS)
    used, waiting = (
        partial(read_gauge, node, f"scalable_pool_{each}", "incoming bytes") for each in ("used", "waiting")
    )
    message = {"value": "x" * 100_000}
    async with connect(node, noisy[0]) as own, connect(node, quiet) as other:
        with ExitStack() as stack:
            for token in noisy:
                sock = stack.enter_context(accepted(node, "produce/noisy/ns/t", token=token))
                sock.sendall(announce_frame(MIB) + b"x")
            await run_sync(wait_until, lambda: (used(), waiting()) == (3 * MIB, 3))
            held_up = asyncio.create_task(own.post("/admin/v2/scalable/noisy/ns/t/messages", json=message))
            await run_sync(wait_until, lambda: waiting() == 4)
            assert (await other.post("/admin/v2/scalable/quiet/ns/t/messages", json=message)).is_success
            assert not held_up.done()
        assert (await held_up).is_success
    await run_sync(wait_until, lambda: (used(), waiting()) == (0, 0))


async def test_producers_beyond_the_memory_limits_lose_nothing(processes: ProcessFactory) -> None:
    (token,) = await run_sync(create_tenant, "noisy")
    node = processes.node(SCALABLE_TENANT_BUFFER_BYTES=str(MIB), **NO_TIMEOUTS)
    topic = await run_sync(lifecycle.get_topic, name=TopicName("noisy", "ns", "t"))
    async with AsyncProducer(node.url, "noisy/ns/t", token, send_timeout_seconds=None) as producer:
        async with locked_log(topic):
            sends = [asyncio.create_task(producer.send("k", bytes(MIB // 2))) for _ in range(12)]
            await run_sync(wait_until, lambda: read_gauge(node, "scalable_pool_used", "append bytes"))
        assert [each.offset for each in await asyncio.gather(*sends)] == list(range(12))
    for pool in ("unread bytes", "incoming bytes", "append bytes"):
        await run_sync(wait_until, lambda pool=pool: read_gauge(node, "scalable_pool_used", pool) < 64 * 1024)


def test_oversized_frame_is_refused_before_it_arrives(live_node: LiveNode) -> None:
    with accepted(live_node, "producers") as sock:
        sock.sendall(announce_frame(9 * MIB))
        received = b""
        while b"\x88\x11" + (4413).to_bytes(2) + b"frame_too_large" not in received:
            part = sock.recv(65_536)
            assert part
            received += part


@pytest.mark.nightly
@pytest.mark.parametrize("cookie", ["", "a" * 32])
async def test_anonymous_body_is_small(live_node: LiveNode, cookie: str) -> None:
    headers = {"Host": "127.0.0.1", "Cookie": f"scalable_session_{live_node.url.rpartition(':')[2]}={cookie}"}
    announced = head("POST /login", **headers, Content_Length="9000") + b"\r\n"
    chunked = head("POST /login", **headers, Transfer_Encoding="chunked") + b"\r\n2328\r\n" + bytes(9_000)
    for request in (announced, chunked):
        result = await send_raw(live_node, RawRequest(request))
        assert (result.statuses, result.code) == ((413,), "message_too_large")


@pytest.mark.nightly
async def test_abrupt_disconnects_leave_no_task(processes: ProcessFactory) -> None:
    (token,) = await run_sync(create_tenant, "noisy")
    node = processes.node()
    async with connect(node, token) as client:
        for kind in ("STREAM", "QUEUE"):
            (
                await client.put(f"/admin/v2/scalable/noisy/ns/t/subscriptions/{kind}?type={kind}")
            ).raise_for_status()
    for path in ("consume/noisy/ns/t/STREAM", "queue/noisy/ns/t/QUEUE", "controller/noisy/ns/t/STREAM"):
        for number in range(12):
            async with raw_socket(node, path, token=token) as peer:
                await peer.send(Hello(protocol=3, consumer=f"c{number}"))
                if number % 2:
                    await peer.expect(Welcome)
                peer.connection.transport.abort()
    assert "ERROR" not in await run_sync(stop_and_read_log, node)
