"""Node listing, leader failover and readiness with several nodes."""

import asyncio
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import cycle
from typing import Any

import httpx
import pytest
from django.db import connection, connections
from django.db.backends.postgresql.base import DatabaseWrapper

from scalable.client.consumer.stream.receive_queue import StreamReceiveQueue
from scalable.metadata import controller
from scalable.services.topics.lifecycle import TopicRecord
from scalable.wire.frames import Assignment, ErrorFrame, Register, Welcome
from tests.support import plain_http
from tests.support.client.proxy import TcpProxy
from tests.support.leaders import make_leader
from tests.support.processes import LiveNode, ProcessFactory, paused
from tests.support.topology import make_topic
from tests.support.waiting import eventually, wait_until
from tests.support.ws.peers import run_sync, socket
from tests.support.ws.stream_members import CONTROL, member
from tests.support.ws.topic_watcher import split, watching

FAST_HEARTBEAT = {"SCALABLE_NODE_HEARTBEAT_SECONDS": "0.2", "SCALABLE_NODE_TIMEOUT_SECONDS": "2"}
LONG_GRACE = {**FAST_HEARTBEAT, "SCALABLE_SESSION_GRACE_SECONDS": "600"}
HEALTH = "/admin/v2/scalable-cluster/health"
NODES = "/admin/v2/nodes"


@pytest.fixture
def topic(processes: ProcessFactory) -> TopicRecord:
    """The topic `orders` with two segments."""
    return make_topic("orders", segments=2)


STARTED_MS = time.time() * 1000


def get(node: LiveNode, path: str) -> httpx.Response:
    return plain_http.get(f"{node.url}{path}", headers=node.headers, timeout=30, trust_env=False)


async def list_nodes(node: LiveNode) -> dict[str, dict[str, Any]]:
    response = await asyncio.to_thread(get, node, NODES)
    assert response.status_code == 200
    body = response.json()
    assert body["total"] == len(body["nodes"])
    return {entry["url"]: entry for entry in body["nodes"]}


async def led_by(url: str, *, via: LiveNode) -> dict[str, int]:
    """Return the term of each topic led by the node at `url`."""
    node_id = (await list_nodes(via))[url]["nodeId"]
    response = await asyncio.to_thread(get, via, f"{NODES}/{node_id}/topics")
    for entry in response.json()["topics"]:
        assert STARTED_MS <= entry["sinceMs"] <= time.time() * 1000 + 1_000, "not within this test run"
    return {entry["topic"]: entry["term"] for entry in response.json()["topics"]}


async def leading_url(topic: TopicRecord) -> str | None:
    """Read the live leader's URL from the database."""
    lease = await run_sync(controller.read_lease, topic.incarnation, timeout_seconds=2)
    return lease.url if lease.alive else None


async def is_led_by(node: LiveNode, topic: TopicRecord) -> bool:
    return await leading_url(topic) == node.url


@pytest.mark.nightly
async def test_any_node_reports_liveness_and_leadership(
    processes: ProcessFactory, topic: TopicRecord
) -> None:
    first, second = processes.node(**LONG_GRACE), processes.node(**LONG_GRACE)
    await run_sync(make_leader, first.url)
    async with member(first, "a"):
        for via in (first, second):
            reported = await list_nodes(via)
            assert list(reported) == [first.url, second.url]
            assert all(entry["alive"] and entry["heartbeatAgeMs"] < 2_000 for entry in reported.values())
            assert [entry["topicsLed"] for entry in reported.values()] == [1, 0]
            assert await led_by(first.url, via=via) == {str(topic.name): 1}
            assert await led_by(second.url, via=via) == {}


async def test_topics_fail_over_when_leader_is_killed(processes: ProcessFactory, topic: TopicRecord) -> None:
    first, second = processes.node(**LONG_GRACE), processes.node(**LONG_GRACE)
    await run_sync(make_leader, first.url)
    async with member(first, "a"):
        first.process.send_signal(signal.SIGKILL)
    await eventually(lambda: is_led_by(second, topic))
    reported = await list_nodes(second)
    assert not reported[first.url]["alive"]
    assert (reported[first.url]["topicsLed"], reported[second.url]["topicsLed"]) == (0, 1)
    assert await led_by(second.url, via=second) == {str(topic.name): 2}


@pytest.mark.nightly
def test_unknown_node_and_invalid_page_are_rejected(live_node: LiveNode) -> None:
    for node_id in ("no-uuid", "00000000-0000-4000-8000-000000000000"):
        rejected = get(live_node, f"{NODES}/{node_id}/topics")
        assert (rejected.status_code, rejected.json()["code"]) == (404, "node_not_found")
    for query in ("limit=0", "limit=1001", "offset=-1", "limit=x"):
        rejected = get(live_node, f"{NODES}?{query}")
        assert (rejected.status_code, rejected.json()["code"]) == (400, "invalid_parameter"), query
    assert get(live_node, f"{NODES}?offset=1").json()["nodes"] == []
    assert plain_http.get(f"{live_node.url}{NODES}", trust_env=False, timeout=25).status_code == 401


@pytest.mark.nightly
async def test_paused_leader_steps_down(processes: ProcessFactory, topic: TopicRecord) -> None:
    """The session is idle, so the node must detect the lost lease itself."""
    first, second = processes.node(**LONG_GRACE), processes.node(**LONG_GRACE)
    await run_sync(make_leader, first.url)
    async with member(first, "a") as old, watching(first, topic.name) as watcher:
        await watcher.until(lambda topology: topology.controller_url == first.url)
        with paused(first):
            await eventually(lambda: is_led_by(second, topic))
        assert (await old.peer.wait_for(ErrorFrame)).code in {"term_superseded", "not_leader"}
        assert await old.peer.close_code() in {4409, 4421}
        await watcher.until(lambda topology: topology.controller_url == second.url)
        terms = [delta.term for delta in watcher.deltas]
        assert terms == sorted(terms)
        assert await led_by(first.url, via=first) == {}
        async with member(second, "a") as back:
            assert back.owned == old.owned


async def test_leader_paused_during_split_is_fenced(processes: ProcessFactory, topic: TopicRecord) -> None:
    """Clients ignore the old leader's assignment, and epochs never decrease."""
    other = await run_sync(make_topic, "returns", segments=1)
    first, second = processes.node(**LONG_GRACE), processes.node(**LONG_GRACE)
    both = {str(topic.name), str(other.name)}
    await run_sync(make_leader, first.url)
    await run_sync(make_leader, first.url, other.name)
    async with member(first, "a") as old, watching(first, topic.name) as watcher:
        async with socket(first, f"controller/{other.name.path}/s", consumer="a") as other_peer:
            await other_peer.expect(Welcome)
            await other_peer.send(Register())
            await other_peer.expect(Assignment)
            with paused(first):
                await eventually(lambda: is_led_by(second, topic))
                await eventually(lambda: is_led_by(second, other))
                await run_sync(split, topic.name, 0)
                async with member(second, "b") as b:
                    pass
            for peer in (old.peer, other_peer):
                assert (await peer.wait_for(ErrorFrame)).code in {"term_superseded", "not_leader"}
                assert await peer.close_code() in {4409, 4421}
        await watcher.until(lambda known: known.epoch == 1 and known.controller_url == second.url)
        reported = [(delta.epoch, delta.term) for delta in watcher.deltas]
        assert reported == sorted(reported)
    assert await led_by(first.url, via=second) == {}
    assert await led_by(second.url, via=first) == dict.fromkeys(both, 2)
    queue = StreamReceiveQueue(topic.name)
    assert queue.apply(b.assignment)
    assert not queue.apply(old.assignment)


@pytest.mark.nightly
async def test_leader_steps_down_after_losing_database(
    processes: ProcessFactory, topic: TopicRecord, service_environment: dict[str, str]
) -> None:
    host = service_environment["DATABASE_URL"].rpartition("@")[2].partition("/")[0]
    async with TcpProxy(f"http://{host}") as proxy:
        through_relay = service_environment["DATABASE_URL"].replace(host, proxy.url.removeprefix("http://"))
        first = await asyncio.to_thread(processes.node, **{**LONG_GRACE, "DATABASE_URL": through_relay})
        second = await asyncio.to_thread(processes.node, **LONG_GRACE)
        await run_sync(make_leader, first.url)
        async with member(first, "a") as old:
            proxy.pause_responses()
            await eventually(lambda: is_led_by(second, topic))
            await eventually(lambda: is_ready(first, expected=503))
            proxy.resume_responses()
            await eventually(lambda: is_ready(first, expected=200))
            assert (await old.peer.wait_for(ErrorFrame)).code in {"term_superseded", "not_leader"}
            assert await old.peer.close_code() in {4409, 4421}
        assert await led_by(first.url, via=first) == {}
        async with member(second, "a") as a, member(second, "b") as b:
            await a.next_assignment()
            assert len(b.owned) + len(a.owned) == 2


async def is_ready(node: LiveNode, *, expected: int) -> bool:
    response = await asyncio.to_thread(get, node, "/readyz")
    assert expected == 200 or "Retry-After" in response.headers or response.status_code == 200
    return response.status_code == expected


def sessions() -> list[int]:
    """Return the process ids of all database sessions."""
    with connection.cursor() as cursor:
        cursor.execute("SELECT pid FROM pg_stat_activity WHERE datname = current_database()")
        return [pid for (pid,) in cursor.fetchall()]


@contextmanager
def read_only_database(*, spared: list[int]) -> Iterator[None]:
    """Simulate a failover: terminate existing sessions and make new ones read-only."""
    name = connection.ops.quote_name(str(connection.settings_dict["NAME"]))
    with connection.cursor() as cursor:
        cursor.execute(f"ALTER DATABASE {name} SET default_transaction_read_only = on")
        cursor.execute(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity"
            " WHERE datname = current_database() AND pid <> ALL(%s)",
            [spared],
        )
        try:
            yield
        finally:
            cursor.execute(f"ALTER DATABASE {name} RESET default_transaction_read_only")
    # Discard this process's dead or read-only connections, so that later tests do not get them.
    wrapper = connections["default"]
    wrapper.close()
    assert isinstance(wrapper, DatabaseWrapper)
    wrapper.close_pool()


@pytest.mark.nightly
def test_node_recovers_from_read_only_database(processes: ProcessFactory) -> None:
    ours = sessions()
    node = processes.node(**FAST_HEARTBEAT)
    assert get(node, "/readyz").text.startswith("ready\ndatabase: ok\npubsub: ")
    with read_only_database(spared=ours):
        asyncio.run(eventually(lambda: is_ready(node, expected=503)))
        response = get(node, "/readyz")
        assert response.headers["Retry-After"] == "1"
        assert response.text.startswith(("not ready: the heartbeat", "not ready: the last heartbeat"))
        assert get(node, "/livez").status_code == 200
        wait_until(lambda: "The database is read-only" in get(node, HEALTH).text)
    asyncio.run(eventually(lambda: is_ready(node, expected=200)))
    wait_until(lambda: get(node, HEALTH).json()["components"][0]["status"] == "healthy")
    put = httpx.put(
        f"{node.url}/admin/v2/scalable/public/default/after",
        headers=node.headers,
        trust_env=False,
        timeout=25,
    )
    assert put.status_code == 204


@pytest.mark.nightly
def test_node_stays_ready_without_pubsub(processes: ProcessFactory) -> None:
    node = processes.node(REDIS_URL="redis://127.0.0.1:1/0", **FAST_HEARTBEAT)
    response = get(node, "/readyz")
    assert (response.status_code, "pubsub: not connected" in response.text) == (200, True)


@contextmanager
def no_heartbeats() -> Iterator[None]:
    """Delete all node rows and block new heartbeats, so that no node can lead."""
    with connection.cursor() as cursor:
        cursor.execute(
            "CREATE FUNCTION refuse_nodes() RETURNS trigger LANGUAGE plpgsql AS"
            " $$ BEGIN RAISE EXCEPTION 'no heartbeats today'; END $$"
        )
        cursor.execute(
            "CREATE TRIGGER refuse_nodes BEFORE INSERT OR UPDATE ON scalable_node"
            " FOR EACH ROW EXECUTE FUNCTION refuse_nodes()"
        )
        cursor.execute("UPDATE scalable_controllerlease SET node_id = NULL")
        cursor.execute("DELETE FROM scalable_node")
        try:
            yield
        finally:
            cursor.execute("DROP FUNCTION refuse_nodes() CASCADE")


@pytest.mark.nightly
def test_no_redirect_loop_without_a_leader(processes: ProcessFactory, topic: TopicRecord) -> None:
    nodes = [processes.node(**FAST_HEARTBEAT), processes.node(**FAST_HEARTBEAT)]
    with no_heartbeats():
        for node in nodes:
            asyncio.run(_assert_no_leader(node))
            response = httpx.post(
                f"{node.url}/admin/v2/scalable/public/default/orders/split/{nodes.index(node)}",
                headers={**node.headers, "Prefer": "respond-async"},
                trust_env=False,
                follow_redirects=False,
                timeout=25,
            )
            assert response.status_code == 202, "layout changes need no leader"
    asyncio.run(_can_register(nodes))


async def _assert_no_leader(node: LiveNode) -> None:
    async with socket(node, CONTROL, consumer="a") as peer:
        await peer.expect(Welcome)
        await peer.send(Register())
        rejected = await peer.expect(ErrorFrame)
        assert (rejected.code, "url" in rejected.fields) == ("no_leader", False)
        assert await peer.close_code() == 4503


async def _can_register(nodes: list[LiveNode]) -> None:
    turns = cycle(nodes)

    async def registers() -> bool:
        async with socket(next(turns), CONTROL, consumer="a") as peer:
            await peer.expect(Welcome)
            await peer.send(Register())
            return not isinstance(await peer.receive(), ErrorFrame)

    assert await eventually(registers)
