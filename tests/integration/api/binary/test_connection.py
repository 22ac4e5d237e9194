"""Authentication, limits and malformed input on a connection of Pulsar's protocol."""

import ssl
import time
from contextlib import suppress
from pathlib import Path

import jwt
import pytest

from launch.ports import free_port
from scalable.api.binary.errors import ServerError
from scalable.client import Admin
from scalable.domain.errors import FrameInvalid
from scalable.domain.schemas import Schema, SchemaType
from scalable.pulsar.protocol import commands, frames
from scalable.services.access.authorization import mint_token
from scalable.services.schemas import registry
from tests.support.binary import RawClient, connect_command
from tests.support.certificates import LOCAL, Authority
from tests.support.processes import LiveNode, ProcessFactory, paused, token
from tests.support.topology import make_topic
from tests.support.waiting import wait_until
from tools.sandbox import TOKEN_SECRET

pytestmark = pytest.mark.core


def refusal(node: LiveNode, command: commands.Connect) -> str:
    with RawClient(node.binary_url, None) as client:
        client.send(command)
        (error,) = client.read_to_end()
    assert isinstance(error, commands.Error)
    assert error.error == ServerError.AUTHENTICATION
    return error.message


def test_token_with_many_groups_is_accepted(live_node: LiveNode) -> None:
    large = jwt.encode({"sub": "admin", "groups": ["g" * 36] * 1_000}, jwt.Key.load(TOKEN_SECRET, "HS256"))

    with RawClient(live_node.binary_url, None) as client:
        assert client.request(connect_command(large), commands.Connected).server_version


def test_client_without_a_valid_token_is_told_why(live_node: LiveNode) -> None:
    proxied = connect_command(token("admin"))
    proxied.original_principal = "alice"

    assert "malformed" in refusal(live_node, connect_command("nonsense"))
    assert "no credentials" in refusal(live_node, commands.Connect(client_version="x"))
    assert "'sasl'" in refusal(live_node, commands.Connect(client_version="x", auth_method_name="sasl"))
    assert "proxy" in refusal(live_node, proxied)


def test_only_a_small_connect_command_is_read_before_authentication(live_node: LiveNode) -> None:
    for data in (frames.encode_head(commands.Lookup(topic="t", request_id=1)), frames.SIZE.pack(70_000)):
        with RawClient(live_node.binary_url, None) as client:
            client.socket.sendall(data)

            assert [type(each) for each in client.read_to_end()] == [commands.Error]


@pytest.mark.parametrize(
    "data",
    [
        b"\xff\xff\xff\xff",
        b"\0\0\0\0",
        b"\0\0\0\x05\0\0\0\x09x",
        b"\0\0\0\x06\0\0\0\x02\xff\xff",
        b"\0\0\0\x06\0\0\0\x02\x08\x7f",
        frames.encode_head(commands.Success(request_id=1)),
        frames.encode_head(commands.Lookup(topic="abc", request_id=1)).replace(b"abc", b"a\xffc"),
    ],
    ids=["oversized", "empty", "truncated", "garbage", "unknown", "reply", "not-utf-8"],
)
def test_bad_frame_closes_only_its_connection(live_node: LiveNode, data: bytes) -> None:
    with RawClient(live_node.binary_url) as other, RawClient(live_node.binary_url) as client:
        client.socket.sendall(data)

        assert client.read_to_end() == []
        other.request(commands.Ping(), commands.Pong)
    assert " ERROR " not in live_node.process.log.tail(1_000)


@pytest.mark.nightly
def test_client_that_does_not_read_is_disconnected(live_node: LiveNode) -> None:
    schema = Schema(SchemaType.STRING, bytes(250_000))
    registry.register_schema(topic=make_topic("orders").name, schema=schema, role="admin")
    with RawClient(live_node.binary_url) as client:
        request = frames.encode_head(commands.GetSchema(request_id=1, topic="orders"))
        client.socket.sendall(request * 200)

        wait_until(lambda: "frames behind" in live_node.process.log.tail(1_000))

        with suppress(FrameInvalid):  # The last frame can be incomplete.
            assert len(client.read_to_end()) < 200


def test_revoking_the_token_disconnects_the_client(live_node: LiveNode) -> None:
    with (
        Admin(live_node.url, live_node.admin_token) as admin,
        RawClient(live_node.binary_url, None) as client,
    ):
        issued = admin.mint_token("alice")
        client.request(connect_command(issued["token"]), commands.Connected)

        admin.revoke_token(issued["id"])

        assert client.read_to_end() == []


def respond(client: RawClient, credential: str) -> None:
    response = commands.AuthData(auth_method_name="token", auth_data=credential.encode())
    client.send(commands.AuthResponse(response=response))


def test_client_is_asked_for_a_new_token_until_it_expires(live_node: LiveNode) -> None:
    with RawClient(live_node.binary_url) as client:
        respond(client, mint_token(role="admin", ttl_seconds=3))

        assert {type(each) for each in client.read_to_end()} <= {commands.AuthChallenge}


@pytest.mark.parametrize("role", ["bob", "user:oidc:bob"])
def test_new_token_replaces_the_old_one(live_node: LiveNode, role: str) -> None:
    with (
        Admin(live_node.url, live_node.admin_token) as admin,
        RawClient(live_node.binary_url, role) as client,
    ):
        issued = admin.mint_token(role)
        respond(client, issued["token"])
        client.request(commands.Lookup(topic="orders", request_id=1), commands.LookupResponse)
        client.request(commands.Ping(), commands.Pong)

        admin.revoke_token(issued["id"])

        assert client.read_to_end() == []


def test_new_token_must_have_the_same_identity(live_node: LiveNode) -> None:
    with RawClient(live_node.binary_url, "alice") as client:
        respond(client, token("admin"))

        assert client.read_to_end() == []


def test_tls_and_anonymous_role(processes: ProcessFactory, tmp_path: Path) -> None:
    authority = Authority(tmp_path, "ca")
    issued, url = authority.issue("node", *LOCAL), f"pulsar+ssl://localhost:{free_port()}"
    node = processes.node(
        SCALABLE_BINARY_TLS_URL=url,
        SCALABLE_BINARY_TLS_CERT=str(issued.cert),
        SCALABLE_BINARY_TLS_KEY=str(issued.key),
        SCALABLE_BINARY_ANONYMOUS_ROLE="guest",
    )
    context = ssl.create_default_context(cafile=authority.file)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    lookup = commands.Lookup(topic="orders", request_id=1)
    with RawClient(url, tls=context) as client:
        assert client.request(lookup, commands.LookupResponse).broker_service_url_tls == url
    with RawClient(node.binary_url, None) as client:
        client.request(commands.Connect(client_version="x"), commands.Connected)
        denied = client.request(lookup, commands.LookupResponse)

    assert (denied.error, "guest" in denied.message) == (ServerError.AUTHORIZATION, True)


@pytest.mark.nightly
def test_node_that_answers_connect_too_late_lets_the_client_retry(processes: ProcessFactory) -> None:
    """After an error in reply to CONNECT, the Java client would fail all its pending sends."""
    node = processes.node(SCALABLE_SOCKET_HELLO_SECONDS="5")
    with RawClient(node.binary_url, None) as client, RawClient(node.binary_url, None) as silent:
        RawClient(node.binary_url).close()  # Now the node has also accepted the earlier connections.
        with paused(node):
            client.send(connect_command(token("admin")))
            time.sleep(5)

        assert client.read_to_end() == silent.read_to_end() == []
