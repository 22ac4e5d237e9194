"""Validation, authentication and close codes common to all WebSocket endpoints."""

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any
from urllib.parse import urlsplit

import pytest
from websockets.asyncio.client import connect
from websockets.exceptions import InvalidStatus
from websockets.typing import Subprotocol

from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.services.subscriptions import lifecycle as subscriptions
from scalable.services.topics import lifecycle as topics
from scalable.services.topics.lifecycle import TopicRecord
from scalable.wire.frames import (
    PROTOCOL_VERSION,
    SUBPROTOCOL,
    Ack,
    Attach,
    Close,
    Detached,
    ErrorFrame,
    Flow,
    Hello,
    Publish,
    QueueAttach,
    Receipt,
    Register,
    TopicDeletedFrame,
    Welcome,
    encode,
)
from tests.support.services.consumer_group import Group
from tests.support.topology import ACTOR, make_topic
from tests.support.ws.peers import ROOT, Peer, batch, raw_socket, run_sync, socket
from tools.sandbox import LiveNode, ProcessFactory, token

PRODUCE = "produce/public/default/orders"
CONSUME = "consume/public/default/orders/s"
CONTROL = "controller/public/default/orders/s"
QUEUE = "queue/public/default/orders/q"
ENDPOINTS = [PRODUCE, CONSUME, CONTROL, QUEUE]
QUEUE_ACK = '{"type": "queue_ack", "segment_id": 0, "incarnation": 0, "ranges": %s}'
REGISTER_AT = '{"type": "register", "checkpoint": {"incarnation": 0, "positions": {%s}}}'
HELLO = encode(Hello(protocol=PROTOCOL_VERSION, consumer="c"))
MIB = 1024 * 1024


@pytest.fixture
def topic(live_node: LiveNode) -> TopicRecord:
    """Create `orders` with the stream subscription `s` and the queue subscription `q`."""
    made = make_topic("orders", segments=1)
    assert Group(made).subscription_id
    subscriptions.create_subscription(name=made.name, subscription="q", kind=SubscriptionType.QUEUE)
    return made


@asynccontextmanager
async def bystander(node: LiveNode) -> AsyncIterator[None]:
    """Assert that an unrelated producer works before and after the block."""
    async with socket(node, PRODUCE, producer="bystander") as peer:
        await peer.expect(Welcome)
        await peer.send(Publish(1, 0, False, batch(["k"])))
        await peer.expect(Receipt)
        yield
        await peer.send(Publish(2, 0, False, batch(["k"], first_sequence=1)))
        await peer.expect(Receipt)


async def read_failure(peer: Peer) -> tuple[str, int]:
    """Return the next error code and the close code that follows it."""
    return (await peer.wait_for(ErrorFrame)).code, await peer.close_code()


@pytest.mark.nightly
@pytest.mark.parametrize("path", ENDPOINTS)
async def test_invalid_first_frame_closes(live_node: LiveNode, topic: TopicRecord, path: str) -> None:
    cases: list[tuple[str | bytes, str, int]] = [
        ("noise", "frame_invalid", 4400),
        ("[]", "frame_invalid", 4400),
        ('{"type": "no such frame"}', "frame_unknown_type", 4400),
        ('{"no": "type"}', "frame_invalid", 4400),
        ('{"type": "hello", "protocol": 3, "colour": "red"}', "frame_invalid", 4400),
        ('{"type": "hello", "protocol": "1"}', "frame_invalid", 4400),
        ('{"type": "hello", "protocol": 99}', "protocol_unsupported", 4426),
        (b"\x01binary before hello", "hello_missing", 4425),
        ("x" * (8 * MIB + 1), "frame_too_large", 4413),
    ]
    async with bystander(live_node):
        for sent, code, close_code in cases:
            async with raw_socket(live_node, path) as peer:
                await peer.send_raw(sent)
                assert await read_failure(peer) == (code, close_code), sent[:60]


@pytest.mark.nightly
async def test_invalid_frame_after_hello_closes(live_node: LiveNode, topic: TopicRecord) -> None:
    cases: list[tuple[str, str | bytes, str, int]] = [
        (path, sent, code, close_code)
        for path in ENDPOINTS
        for sent, code, close_code in [
            (HELLO, "frame_invalid", 4400),
            ("{", "frame_invalid", 4400),
            ('{"more": ' + "[" * 100_000 + "]" * 100_000 + "}", "frame_invalid", 4400),
            ('{"type": "snapshot"}', "frame_unknown_type", 4400),
            ("x" * (8 * MIB + 1), "frame_too_large", 4413),
            ("\u00e4" * (4 * MIB + 1), "frame_too_large", 4413),
        ]
    ]
    cases += [
        (PRODUCE, encode(Register()), "frame_unknown_type", 4400),
        (PRODUCE, b"", "frame_invalid", 4400),
        # A frame with too many values is refused before its type is read.
        (CONSUME, '{"type": "snapshot", "more": [%s0]}' % ("0," * 250_000), "frame_invalid", 4400),
        (CONTROL, '{"type": "snapshot", "more": [%s0]}' % ("0," * 250_000), "frame_unknown_type", 4400),
        (CONTROL, '{"type": "snapshot", "more": [%s0]}' % ("0," * 1_250_000), "frame_invalid", 4400),
        (PRODUCE, b"\x07" + bytes(40), "frame_unknown_type", 4400),
        (PRODUCE, b"\x01\xf0" + bytes(40), "frame_invalid", 4400),
        (PRODUCE, b"\x01\x02" + bytes(40), "frame_invalid", 4400),
        (PRODUCE, b"\x01\x00" + bytes(4) + b"\x80" + bytes(40), "frame_invalid", 4400),
        (CONSUME, b"\x02" + bytes(40), "frame_invalid", 4400),
        (CONSUME, encode(Attach(segment_id=0, generation=1, permits=-1)), "frame_invalid", 4400),
        (CONSUME, encode(Attach(segment_id=0, generation=1, permits=10_001)), "permits_exceeded", 4429),
        (CONSUME, encode(Ack(segment_id=0, generation=1, position=2**63)), "frame_invalid", 4400),
        (CONTROL, b"\x02" + bytes(40), "frame_invalid", 4400),
        (CONTROL, REGISTER_AT % '"00": 0', "frame_invalid", 4400),
        (CONTROL, REGISTER_AT % r'"0\n": 0', "frame_invalid", 4400),
        (QUEUE, b"\x03" + bytes(60), "frame_invalid", 4400),
        (QUEUE, encode(Ack(segment_id=0, generation=1, position=1)), "frame_unknown_type", 4400),
        (QUEUE, encode(Attach(segment_id=0, generation=1, permits=1)), "frame_invalid", 4400),
        (QUEUE, encode(QueueAttach(segment_id=0, permits=10_001)), "permits_exceeded", 4429),
        (QUEUE, QUEUE_ACK % "[]", "frame_invalid", 4400),
        (QUEUE, QUEUE_ACK % "[[3, 3]]", "frame_invalid", 4400),
        (QUEUE, QUEUE_ACK % "[[4, 3]]", "frame_invalid", 4400),
        (QUEUE, QUEUE_ACK % json.dumps([[0, 1]] * 1_001), "frame_invalid", 4400),
        (CONTROL, '{"type": "released", "segment_id": 0, "generation": 1}', "frame_invalid", 4400),
    ]
    async with bystander(live_node):
        for path, sent, code, close_code in cases:
            async with socket(live_node, path, consumer="c") as peer:
                await peer.expect(Welcome)
                await peer.send_raw(sent)
                assert await read_failure(peer) == (code, close_code), (path, sent[:60])


@pytest.mark.nightly
@pytest.mark.parametrize("path", [*ENDPOINTS, "lookup/public/default/orders", "topics/public/default"])
async def test_welcome_reports_protocol_node_and_limits(
    processes: ProcessFactory, topic: TopicRecord, path: str
) -> None:
    node = processes.node(SCALABLE_MAX_MESSAGE_BYTES=str(MIB), SCALABLE_MAX_FRAME_BYTES=str(2 * MIB))
    async with socket(node, path, consumer="c") as peer:
        welcome = await peer.expect(Welcome)
        assert (welcome.protocol, welcome.max_frame_bytes, welcome.max_message_bytes) == (
            PROTOCOL_VERSION,
            2 * MIB,
            MIB,
        )
        assert welcome.node == node.url


@pytest.mark.nightly
async def test_missing_hello_times_out(processes: ProcessFactory) -> None:
    node = processes.node(SCALABLE_SOCKET_HELLO_SECONDS="0.3")
    async with raw_socket(node, PRODUCE) as peer:
        assert await read_failure(peer) == ("hello_missing", 4425)


@pytest.mark.nightly
async def test_frames_for_unattached_segment_keep_socket_open(
    live_node: LiveNode, topic: TopicRecord
) -> None:
    async with socket(live_node, CONSUME, consumer="c") as peer:
        await peer.expect(Welcome)
        await peer.send(Flow(segment_id=5, permits=1))
        await peer.send(Attach(segment_id=5, generation=1, permits=1))
        rejected = await peer.expect(ErrorFrame)
        assert (rejected.code, rejected.segment_id) == ("segment_not_owned", 5)
        assert await peer.expect(Detached) == Detached(segment_id=5, generation=1)


@pytest.mark.nightly
async def test_close_frame_closes_normally(live_node: LiveNode, topic: TopicRecord) -> None:
    for path in ENDPOINTS:
        async with socket(live_node, path, consumer="c") as peer:
            await peer.expect(Welcome)
            await peer.send(Close())
            assert await peer.close_code() == 1000


async def test_hello_for_missing_or_invalid_resource_closes(live_node: LiveNode, topic: TopicRecord) -> None:
    cases = [
        ("produce/public/default/none", "topic_not_found", 4404),
        ("consume/public/default/none/s", "topic_not_found", 4404),
        ("consume/public/default/orders/none", "subscription_not_found", 4404),
        ("queue/public/default/orders/none", "subscription_not_found", 4404),
        ("queue/public/default/orders/s", "subscription_type_mismatch", 4409),
        ("consume/public/default/orders/q", "subscription_type_mismatch", 4409),
        ("consume/public/default/orders/%00", "invalid_name", 4400),
        ("consume/public/default/orders/" + "s" * 256, "invalid_name", 4400),
    ]
    for path, code, close_code in cases:
        async with socket(live_node, path, consumer="c") as peer:
            assert await read_failure(peer) == (code, close_code), path
    for path in (CONSUME, CONTROL, QUEUE):
        async with socket(live_node, path, consumer="") as peer:
            assert await read_failure(peer) == ("invalid_name", 4400), path


async def test_topic_deletion_closes_sockets(live_node: LiveNode, topic: TopicRecord) -> None:
    async with (
        socket(live_node, PRODUCE, producer="p") as producer,
        socket(live_node, CONSUME, consumer="c") as consumer,
    ):
        await producer.expect(Welcome)
        await consumer.expect(Welcome)
        await run_sync(topics.delete_topic, name=topic.name, actor=ACTOR, force=True)
        for peer in (producer, consumer):
            assert await peer.expect(TopicDeletedFrame) == TopicDeletedFrame(
                topic=str(topic.name), incarnation=topic.incarnation
            )
            assert await peer.close_code() == 4410


# Authentication.


async def test_handshake_requires_authorized_token(live_node: LiveNode, topic: TopicRecord) -> None:
    cases = [
        ({}, [], 401, "unauthenticated"),
        ({"Authorization": "Bearer nonsense"}, [], 401, "unauthenticated"),
        ({"Authorization": "Basic abc"}, [], 401, "unauthenticated"),
        ({}, ["bearer.nonsense"], 401, "unauthenticated"),
        ({"Authorization": f"Bearer {token('guest')}"}, [], 403, "forbidden"),
        ({}, [f"bearer.{token('guest')}"], 403, "forbidden"),
        ({}, [f"bearer.{token('system')}"], 403, "forbidden"),
    ]
    for path in ENDPOINTS:
        for headers, subprotocols, status, code in cases:
            rejected = await denied(live_node, path, headers, subprotocols)
            assert (rejected.response.status_code, rejected.body["code"]) == (status, code)


async def test_token_is_accepted_as_subprotocol(live_node: LiveNode, topic: TopicRecord) -> None:
    offered = [SUBPROTOCOL, f"bearer.{live_node.admin_token}"]
    url = f"{live_node.socket_url}{ROOT}/{PRODUCE}"
    async with connect(url, subprotocols=[Subprotocol(name) for name in offered], proxy=None) as connection:
        assert connection.subprotocol == SUBPROTOCOL
        await connection.send(HELLO)
        assert json.loads(await connection.recv())["type"] == "welcome"


async def test_session_cookie_requires_same_origin(live_node: LiveNode, topic: TopicRecord) -> None:
    cookie = f"scalable_session_{urlsplit(live_node.url).port}={await run_sync(log_in, 'operator')}"
    own = {"Cookie": cookie, "Origin": live_node.url}
    async with connect(
        f"{live_node.socket_url}{ROOT}/{PRODUCE}", additional_headers=own, proxy=None
    ) as connection:
        await connection.send(HELLO)
        assert json.loads(await connection.recv())["type"] == "welcome"
    for foreign in ({"Origin": "http://elsewhere.example"}, {}):
        rejected = await denied(live_node, PRODUCE, {"Cookie": cookie, **foreign}, [])
        assert (rejected.response.status_code, rejected.body["code"]) == (403, "forbidden")


def log_in(username: str) -> str:
    """Create a superuser and return the key of a session for it."""
    from django.contrib.auth import BACKEND_SESSION_KEY, HASH_SESSION_KEY, SESSION_KEY
    from django.contrib.auth.models import User
    from django.contrib.sessions.backends.db import SessionStore

    user = User.objects.create_superuser(username)
    session = SessionStore()
    session[SESSION_KEY] = str(user.pk)
    session[BACKEND_SESSION_KEY] = "django.contrib.auth.backends.ModelBackend"
    session[HASH_SESSION_KEY] = user.get_session_auth_hash()
    session.save()
    return str(session.session_key)


class Denied:
    """The HTTP response to a rejected handshake."""

    def __init__(self, error: InvalidStatus) -> None:
        self.response = error.response
        self.body: dict[str, Any] = json.loads(error.response.body)


async def denied(node: LiveNode, path: str, headers: dict[str, str], subprotocols: list[str]) -> Denied:
    """Try a handshake that must fail."""
    with pytest.raises(InvalidStatus) as caught:
        await connect(
            f"{node.socket_url}{ROOT}/{path}",
            additional_headers=headers,
            subprotocols=[Subprotocol(name) for name in subprotocols] or None,
            proxy=None,
        )
    return Denied(caught.value)
