"""A consumer that cannot reach a topic's leader is relayed by the node that it can reach."""

import asyncio
import json
import ssl
import sys
import time
import uuid
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, get_args

import pytest
from django.test import override_settings
from msgspec.structs import replace
from websockets.asyncio.client import ClientConnection, connect
from websockets.asyncio.server import ServerConnection, serve
from websockets.exceptions import InvalidStatus
from websockets.http11 import Request, Response

from launch.ports import free_port
from launch.services import web_spec
from launch.tls import Tls
from scalable.client import (
    AsyncAdmin,
    AsyncCheckpointConsumer,
    AsyncProducer,
    AsyncStreamConsumer,
    ConnectionLost,
    Unauthenticated,
    connection,
)
from scalable.models import Node
from scalable.node.forwarding import FORWARDED_HEADER
from scalable.services.access.relays import VALID_SECONDS, ForwardedIdentity, sign
from scalable.wire.frames import PROTOCOL_VERSION
from tests.support.certificates import LOCAL, Authority
from tests.support.client.private_network import Fault, LoadBalancer, PrivateLink, hide_private_host
from tests.support.client.scripted_node import server_url
from tests.support.client.streams import fill, read
from tests.support.leaders import make_leader, move_to
from tests.support.metrics import read_metric
from tests.support.processes import LiveNode, ProcessFactory, token
from tests.support.waiting import TIMEOUT_SECONDS, eventually
from tests.support.ws.peers import run_sync

TOPIC = "public/default/orders"
ADMIN = token("admin")
READER = token("reader")
RELAYED = "scalable_relayed_sockets"
CONTROLLERS = 'scalable_sockets{socket="controller"}'


@dataclass
class Cluster:
    leader: LiveNode
    relay: LiveNode
    link: PrivateLink
    """The way from the relay to the leader."""
    admin: AsyncAdmin

    async def wait_until_both_sides_close(self) -> None:
        await eventually(lambda: read_metric(self.relay, RELAYED) == 0, "the relay to end")
        await eventually(lambda: read_metric(self.leader, CONTROLLERS) == 0, "the leader's socket to close")


async def find_node_id(url: str) -> uuid.UUID:
    return await run_sync(lambda: Node.objects.get(url=url).id)


async def create_topic(admin: AsyncAdmin, leader_url: str) -> None:
    await admin.create_topic(TOPIC, initial_segments=2)
    await admin.grant_on_topic(TOPIC, "reader", ["consume"])
    await run_sync(make_leader, leader_url, TOPIC)


@asynccontextmanager
async def start_cluster(processes: ProcessFactory, **settings: str) -> AsyncIterator[Cluster]:
    settings["SCALABLE_AUTO_MOVE_TOPICS"] = "false"
    async with PrivateLink() as link:
        leader = processes.node(SCALABLE_NODE_URL=link.private_url, **settings)
        link.target_url = leader.url
        relay = processes.node(**settings)
        async with AsyncAdmin(relay.url, ADMIN) as admin:
            await create_topic(admin, link.private_url)
            yield Cluster(leader, relay, link, admin)


@pytest.fixture
async def cluster(processes: ProcessFactory) -> AsyncIterator[Cluster]:
    async with start_cluster(processes) as started:
        yield started


def open_socket(
    url: str,
    bearer: str = "",
    *,
    path: str = f"controller/{TOPIC}/s",
    forwarded: str | None = None,
    **options: Any,
) -> connect:
    headers = {"Authorization": f"Bearer {bearer}"} if bearer else {}
    if forwarded is not None:
        headers[FORWARDED_HEADER] = forwarded
    socket_url = f"{url.replace('http', 'ws', 1)}/ws/v2/scalable/{path}?relay=true"
    return connect(socket_url, additional_headers=headers, proxy=None, **options)


async def register(socket: ClientConnection, name: str = "a") -> str:
    """Return "assignment", or the code of the error."""
    await socket.send(json.dumps({"type": "hello", "protocol": PROTOCOL_VERSION, "consumer": name}))
    frame = json.loads(await socket.recv())
    if frame["type"] == "welcome":
        await socket.send(json.dumps({"type": "register"}))
        frame = json.loads(await socket.recv())
    return str(frame.get("code", frame["type"]))


async def read_close_reason(socket: ClientConnection) -> str | None:
    await asyncio.wait_for(socket.wait_closed(), TIMEOUT_SECONDS)
    return socket.close_reason


async def read_refusal(opening: connect) -> str:
    with pytest.raises(InvalidStatus) as rejection:
        await opening
    return str(rejection.value.response.body.decode())


# Reaching the leader


@pytest.mark.nightly
async def test_one_address_is_enough_however_the_leaders_url_fails(cluster: Cluster) -> None:
    await fill(cluster.relay, TOPIC, 0, 20)

    for fault in get_args(Fault):
        with hide_private_host(fault):
            async with AsyncStreamConsumer(cluster.relay.url, TOPIC, fault, READER) as consumer:
                assert sorted(int(message.value) for message in await read(consumer, 20)) == list(range(20))
                assert read_metric(cluster.relay, RELAYED) == 1

        stats = (await cluster.admin.get_stats(TOPIC))["subscriptions"][fault]
        assert (stats["msgBacklog"], stats["consumers"]) == (0, [])
        await cluster.wait_until_both_sides_close()

    async with AsyncStreamConsumer(cluster.relay.url, TOPIC, "reachable", READER):
        assert read_metric(cluster.relay, RELAYED) == 0


@pytest.mark.nightly
async def test_load_balancer_may_pick_any_node(cluster: Cluster) -> None:
    await fill(cluster.relay, TOPIC, 0, 20)
    relay, leader = cluster.relay.url, cluster.leader.url

    with hide_private_host("unresolved"):
        # The second connection asks for the relay. The leader then serves it itself.
        for number, urls in enumerate([(relay, leader), (relay, relay, leader)]):
            async with (
                LoadBalancer(*urls) as balancer,
                AsyncCheckpointConsumer(balancer.url, TOPIC, READER, group=f"s{number}") as consumer,
            ):
                received = [await consumer.receive(timeout_seconds=60) for _ in range(20)]
                assert sorted(int(message.value) for message in received) == list(range(20))
        assert len(cluster.link.identities) == 1


@pytest.mark.nightly
async def test_consumer_continues_after_a_lost_link_moves_and_a_new_leader(cluster: Cluster) -> None:
    with hide_private_host("refused"):
        async with AsyncStreamConsumer(cluster.relay.url, TOPIC, "s", READER) as consumer:
            await fill(cluster.relay, TOPIC, 0, 10, keys=1)
            received = await read(consumer, 5)

            cluster.link.cut()
            await eventually(lambda: len(cluster.link.identities) == 2, "a new relay")

            await run_sync(move_to, cluster.relay.url)
            await cluster.wait_until_both_sides_close()
            await run_sync(move_to, cluster.link.private_url)
            await eventually(lambda: read_metric(cluster.leader, CONTROLLERS) == 1, "the relay to return")

            await asyncio.to_thread(cluster.leader.process.stop)
            await fill(cluster.relay, TOPIC, 10, 20, keys=1)
            received += await read(consumer, 15)

    assert [int(message.value) for message in received] == list(range(20))
    assert (await cluster.admin.get_stats(TOPIC))["subscriptions"]["s"]["consumers"] == []


@pytest.mark.nightly
async def test_losing_either_side_closes_the_other(cluster: Cluster) -> None:
    async with open_socket(cluster.relay.url, READER) as socket:
        assert await register(socket) == "assignment"
        socket.transport.abort()
    await cluster.wait_until_both_sides_close()

    for lose_leader in (cluster.link.cut, cluster.link.silence):
        async with open_socket(cluster.relay.url, READER) as socket:
            assert await register(socket) == "assignment"
            lose_leader()
            assert await read_close_reason(socket) == "leader_unreachable"


# Access


async def test_credentials_go_only_to_the_registered_leader(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A remote cluster's `localhost` is not this machine, even if something answers there.
    with monkeypatch.context() as patch:
        patch.setattr("scalable.client.nodes.is_loopback", lambda url: url != cluster.relay.url)
        async with AsyncStreamConsumer(cluster.relay.url, TOPIC, "s", READER):
            assert cluster.link.connections == len(cluster.link.identities) == 1

    def reject(socket: ServerConnection, _: Request) -> Response:
        response = socket.respond(status, "")
        response.headers["Location"] = elsewhere.url.replace("http", "ws")
        return response

    async with (
        LoadBalancer(cluster.leader.url) as elsewhere,
        serve(ServerConnection.wait_closed, "127.0.0.1", 0, process_request=reject) as stranger,
    ):
        cluster.link.target_url = server_url(stranger)
        status = 307
        async with open_socket(cluster.relay.url, READER) as socket:
            assert await register(socket) == "leader_unreachable"
        assert elsewhere.connections == 0

        status = 401  # It must not stop the consumer with Unauthenticated.
        monkeypatch.setattr(connection, "START_RETRY_SECONDS", 0)
        addresses = f"{cluster.relay.url} cannot relay .* {cluster.link.private_url}.*SCALABLE_NODE_URL"
        with pytest.raises(ConnectionLost, match=addresses):
            await AsyncStreamConsumer(cluster.relay.url, TOPIC, "s", READER).start()


async def test_relay_ends_with_the_consumers_access(cluster: Cluster) -> None:
    url, admin = cluster.relay.url, cluster.admin
    assert "unauthenticated" in await read_refusal(open_socket(url))
    assert "forbidden" in await read_refusal(open_socket(url, token("stranger")))
    assert cluster.link.connections == 0

    issued = await admin.mint_token("reader")
    async with open_socket(url, issued["token"]) as socket:
        assert await register(socket) == "assignment"
        cluster.link.pause_responses()  # The relay must not depend on the leader's check.
        await admin.revoke_token(issued["id"])
        assert await read_close_reason(socket) == "unauthenticated"
    cluster.link.resume_responses()
    await cluster.wait_until_both_sides_close()

    async with open_socket(url, READER) as socket:
        assert await register(socket) == "assignment"
        await admin.set_subscription_roles(TOPIC, "s", ["other"])
        assert await read_close_reason(socket) == "subscription_forbidden"
    async with open_socket(url, READER) as socket:
        assert await register(socket) == "subscription_forbidden"

    async with open_socket(url, READER, path=f"controller/{TOPIC}/a%20b%3F%25") as socket:
        assert await register(socket) == "assignment"
        await admin.revoke_on_topic(TOPIC, "reader")
        assert await read_close_reason(socket) == "forbidden"
    await cluster.wait_until_both_sides_close()


@pytest.mark.essential
async def test_relay_has_one_hop_and_cannot_be_replayed(cluster: Cluster) -> None:
    source = "127.0.0.7" if sys.platform == "linux" else "127.0.0.1"
    async with open_socket(cluster.relay.url, READER, local_addr=(source, 0)) as socket:
        assert await register(socket) == "assignment"
        (consumer,) = (await cluster.admin.get_stats(TOPIC))["subscriptions"]["s"]["consumers"]
        assert (consumer["address"], consumer["role"]) == (source, "reader")

    (overheard,) = cluster.link.identities
    assert "already used" in await read_refusal(open_socket(cluster.leader.url, READER, forwarded=overheard))
    assert "another node" in await read_refusal(open_socket(cluster.relay.url, READER, forwarded=overheard))
    assert "unauthenticated" in await read_refusal(open_socket(cluster.leader.url, overheard))

    # Another node takes the relay for the leader, as just after a takeover.
    outdated = sign(make_identity(await find_node_id(cluster.relay.url)))
    async with open_socket(cluster.relay.url, READER, forwarded=outdated) as socket:
        assert await register(socket) == "not_leader"


def make_identity(leader_id: uuid.UUID, certificate: bytes | None = None) -> ForwardedIdentity:
    return ForwardedIdentity(
        leader_id=leader_id,
        path=f"{TOPIC}/s",
        address="",
        certificate=certificate,
        issued_at_seconds=time.time(),
    )


@pytest.mark.nightly
async def test_limits_of_both_nodes_apply(processes: ProcessFactory) -> None:
    async with start_cluster(processes, SCALABLE_MAX_SOCKETS_PER_ROLE="1") as cluster:
        async with open_socket(cluster.relay.url, READER) as socket:
            assert await register(socket) == "assignment"
            for node in (cluster.relay, cluster.leader):
                assert "connections per role" in await read_refusal(open_socket(node.url, READER))
        await cluster.wait_until_both_sides_close()

        async with open_socket(cluster.leader.url, READER), open_socket(cluster.relay.url, READER) as socket:
            assert await register(socket) == "too_many_requests"


async def test_certificate_is_forwarded_only_by_a_valid_signature(
    processes: ProcessFactory,
    service_environment: dict[str, str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    authority = Authority(tmp_path, "ca")
    of_node, of_reader = authority.issue("node", *LOCAL), authority.issue("reader")
    tls = Tls(of_node.cert, of_node.key, authority.file)
    leader_port, relay_port = free_port(), free_port()
    for port in (leader_port, relay_port):
        environment = {**service_environment, "SCALABLE_NODE_URL": f"https://localhost:{port}"}
        processes.run(web_spec(port=port, environment=environment, tls=tls))
    leader_url, relay_url = f"https://127.0.0.1:{leader_port}", f"https://127.0.0.1:{relay_port}"

    monkeypatch.setenv("SCALABLE_TLS_CA", str(authority.file))
    monkeypatch.setenv("SCALABLE_TLS_CERT", str(of_reader.cert))
    monkeypatch.setenv("SCALABLE_TLS_KEY", str(of_reader.key))
    async with AsyncAdmin(relay_url, ADMIN) as admin, AsyncExitStack() as stack:
        await create_topic(admin, f"https://localhost:{leader_port}")
        await admin.set_role_mapping("certificate", "CN=reader", "reader")
        await admin.set_role_mapping("certificate", "CN=node", "admin")
        async with AsyncProducer(relay_url, TOPIC, ADMIN) as producer:
            await producer.send("key", "hello")

        stack.enter_context(hide_private_host("unresolved"))
        consumer = await stack.enter_async_context(AsyncStreamConsumer(relay_url, TOPIC, "s", ""))
        assert [message.value for message in await read(consumer, 1)] == [b"hello"]
        assert (await admin.get_subscription(TOPIC, "s"))["roles"] == ["reader"]

        # The attacker has a node's certificate, which is mapped to a superuser.
        certificate = ssl.PEM_cert_to_DER_cert(of_reader.cert.read_text())
        valid = make_identity(await find_node_id(f"https://localhost:{leader_port}"), certificate)
        with override_settings(SCALABLE_TOKEN_SECRET="guessed"):
            forged = sign(valid)
        for forwarded, path, problem in (
            (forged, f"controller/{TOPIC}/s", "invalid signature"),
            ("1", f"controller/{TOPIC}/%ff", "invalid signature"),
            ("", f"controller/{TOPIC}/s", "no credentials"),
            (sign(make_identity(valid.leader_id)), f"controller/{TOPIC}/s", "no credentials"),
            (
                sign(replace(valid, issued_at_seconds=time.time() - VALID_SECONDS)),
                f"controller/{TOPIC}/s",
                "expired",
            ),
            (sign(valid), f"controller/{TOPIC}/other", "another subscription"),
            (sign(valid), f"consume/{TOPIC}/s", "no credentials"),
        ):
            assert problem in await read_refusal(
                open_socket(leader_url, path=path, forwarded=forwarded, ssl=tls.context)
            )

        async with open_socket(leader_url, forwarded=sign(valid), ssl=tls.context) as socket:
            assert await register(socket) == "assignment"
            assert "already used" in await read_refusal(
                open_socket(leader_url, forwarded=sign(valid), ssl=tls.context)
            )

            await admin.remove_role_mapping("certificate", "CN=reader")
            assert await read_close_reason(socket) == "unauthenticated"
        with pytest.raises(Unauthenticated):
            await read(consumer, 2)
