"""Service addresses, backoff and connection errors."""

import asyncio
import json
import pickle
from http import HTTPStatus
from pathlib import Path
from socket import create_server

import pytest
from websockets.asyncio.server import ServerConnection, serve
from websockets.http11 import Request, Response
from websockets.typing import Subprotocol

from launch.ports import free_port
from scalable.client import (
    Admin,
    AsyncCheckpointConsumer,
    AsyncProducer,
    AsyncQueueConsumer,
    AsyncStreamConsumer,
    ConnectionLost,
    FrameOverLimit,
    ServiceAddress,
)
from scalable.client.connection import (
    MAX_RETRY_AFTER_SECONDS,
    Backoff,
    open_connection,
    requested_delay_seconds,
    run_with_retries,
)
from scalable.domain.errors import (
    NotLeader,
    PermitsExceeded,
    ReaderTooSlow,
    ServerTooOld,
    TooManyRequests,
    TopicDeleted,
    UnrecognisedError,
)
from scalable.domain.names import TopicName
from scalable.wire.frames import SUBPROTOCOL, ErrorFrame, Hello, Welcome, encode

TOPIC = "topic://public/default/t"


@pytest.mark.parametrize("url", ["", "127.0.0.1:8080", "ftp://host", "http://"])
def test_invalid_url_is_rejected(url: str) -> None:
    with pytest.raises(ValueError, match="valid node URL"):
        AsyncProducer(url, TOPIC, "token")


def test_socket_url_quotes_names_and_omits_token() -> None:
    address = ServiceAddress("https://host:8443/prefix", "secret-token")
    url = address.socket_url("consume", TopicName("a b", "n?", "t#ü"), "s/1")
    assert url == "wss://host:8443/prefix/ws/v2/scalable/consume/a%20b/n%3F/t%23%C3%BC/s%2F1"
    assert "secret-token" not in url + repr(address)
    assert address.credentials.headers() == {"Authorization": "Bearer secret-token"}


@pytest.mark.parametrize("name", ["SCALABLE_TLS_CA", "SCALABLE_TLS_CERT", "SCALABLE_TLS_KEY"])
def test_tls_file_error_names_the_variable(
    name: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv(name, str(tmp_path / "missing"))
    with pytest.raises(FileNotFoundError, match=f"{name}: .*missing"):
        ServiceAddress("https://host:8443", "secret-token")
    if name == "SCALABLE_TLS_KEY":
        return  # the key is not parsed without a certificate
    junk = tmp_path / "junk"
    junk.write_text("no certificate")
    monkeypatch.setenv(name, str(junk))
    with pytest.raises(OSError, match=f"{name}=.*junk cannot be used"):
        ServiceAddress("https://host:8443", "secret-token")


def test_backoff_grows_with_jitter_and_resets() -> None:
    backoff = Backoff(first_seconds=1.0, limit_seconds=8.0)
    waits = [backoff.next_seconds() for _ in range(50)]
    for attempt, wait in enumerate(waits):
        span = min(8.0, 2.0**attempt)
        assert span / 2 <= wait <= span
    assert len(set(waits)) == 50
    backoff.reset()
    assert backoff.next_seconds() <= 1.0


async def test_session_is_restarted_only_after_retriable_errors() -> None:
    errors: list[Exception] = [ConnectionLost(1006, "cut"), ReaderTooSlow(limit=1), TopicDeleted(topic=TOPIC)]

    async def session() -> None:
        raise errors.pop(0)

    with pytest.raises(TopicDeleted):
        await run_with_retries(session, backoff=Backoff(first_seconds=0.001), label="test")
    assert not errors


async def test_default_start_outlasts_a_queue_and_a_redirect_but_not_a_failure(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("scalable.client.connection.START_RETRY_SECONDS", 0)
    errors: list[Exception] = [NotLeader(topic=TOPIC, url="http://leader"), ConnectionLost(1006, "cut")]

    async def session() -> None:
        await asyncio.sleep(0.01)
        raise errors.pop(0)

    backoff = Backoff()
    with pytest.raises(ConnectionLost, match="cut"):
        async with backoff.within(None, ServiceAddress("http://127.0.0.1", "token")):
            await run_with_retries(session, backoff=backoff, label="test")


async def test_start_that_times_out_in_its_first_attempt_names_the_address() -> None:
    with create_server(("127.0.0.1", 0)) as silent:
        url = f"http://127.0.0.1:{silent.getsockname()[1]}"

        with pytest.raises(TimeoutError, match=url):
            await AsyncProducer(url, TOPIC, "token").start(0.05)
        with pytest.raises(TimeoutError, match=url):
            await AsyncStreamConsumer(url, TOPIC, "s", "token").start(0.05)
        with pytest.raises(TimeoutError, match=url):
            await AsyncQueueConsumer(url, TOPIC, "s", "token").start(0.05)


async def test_rate_limit_is_retried_but_permit_violation_is_fatal() -> None:
    errors: list[Exception] = [TooManyRequests(limit=1, retry_after_seconds=0.2), PermitsExceeded(limit=1)]

    async def session() -> None:
        raise errors.pop(0)

    began = asyncio.get_running_loop().time()
    with pytest.raises(PermitsExceeded):
        await run_with_retries(session, backoff=Backoff(first_seconds=0.001), label="test")
    assert not errors
    assert asyncio.get_running_loop().time() - began >= 0.2


def test_retry_after_is_capped() -> None:
    assert requested_delay_seconds(ReaderTooSlow(limit=1)) == 0
    for requested, expected in ((-1.0, 0.0), (3.0, 3.0), (1e9, MAX_RETRY_AFTER_SECONDS)):
        assert requested_delay_seconds(TooManyRequests(limit=1, retry_after_seconds=requested)) == expected


async def test_oversized_frame_is_not_retried() -> None:
    connections = 0

    async def count(socket: ServerConnection) -> None:
        nonlocal connections
        connections += 1
        await socket.wait_closed()

    async with serve(count, "127.0.0.1", 0, max_size=8, subprotocols=[Subprotocol(SUBPROTOCOL)]) as server:
        port = server.sockets[0].getsockname()[1]
        with pytest.raises(FrameOverLimit):
            await AsyncProducer(f"http://127.0.0.1:{port}", TOPIC, "token").start(timeout_seconds=60)
    assert connections <= 2, "a producer has a produce socket and a watch"


@pytest.mark.parametrize("url", ["", "node-1"])
async def test_redirect_without_valid_url_is_retried(url: str) -> None:
    third_attempt = asyncio.Event()
    hellos = 0

    async def reject(socket: ServerConnection) -> None:
        nonlocal hellos
        hellos += "hello" in str(await socket.recv())
        error = NotLeader(topic=TOPIC, url=url)
        await socket.send(encode(ErrorFrame(**error.to_json())))
        if hellos == 3:
            third_attempt.set()

    async with serve(reject, "127.0.0.1", 0, subprotocols=[Subprotocol(SUBPROTOCOL)]) as server:
        port = server.sockets[0].getsockname()[1]
        consumer = AsyncCheckpointConsumer(f"http://127.0.0.1:{port}", TOPIC, "token", group="g")
        starting = asyncio.create_task(consumer.start(timeout_seconds=60))
        await asyncio.wait(
            {starting, asyncio.create_task(third_attempt.wait())}, return_when="FIRST_COMPLETED"
        )
        assert third_attempt.is_set()
        starting.cancel()
        await asyncio.wait({starting})


@pytest.mark.parametrize("welcomed", [False, True])
@pytest.mark.parametrize(
    ("close_code", "final"),
    [(4409, True), (4418, True), (4408, False), (4421, False), (4429, False), (4503, False)],
)
async def test_unknown_error_is_classified_by_close_code(
    close_code: int, final: bool, welcomed: bool
) -> None:
    async def end(socket: ServerConnection) -> None:
        await socket.recv()
        if welcomed:
            await socket.send(encode(Welcome(protocol=3, node="", max_frame_bytes=1, max_message_bytes=1)))
        await socket.send(encode(ErrorFrame(code="future_error", reason="unknown error")))
        await socket.close(close_code, "future_error")

    async def connect() -> None:
        connection = await open_connection(address, "lookup", TopicName.parse(TOPIC), hello=Hello(protocol=3))
        while True:
            await connection.receive()

    async with serve(end, "127.0.0.1", 0, subprotocols=[Subprotocol(SUBPROTOCOL)]) as server:
        address = ServiceAddress(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}", "token")
        with pytest.raises(UnrecognisedError if final else ConnectionLost):
            await connect()


@pytest.mark.parametrize(
    ("status", "final"), [(403, True), (418, True), (421, False), (429, False), (503, False)]
)
async def test_unknown_handshake_error_is_classified_by_status(status: int, final: bool) -> None:
    def reject(socket: ServerConnection, request: Request) -> Response:
        body = {"code": "future_error", "reason": "unknown error", "fields": {}, "hint": ""}
        return socket.respond(HTTPStatus(status), json.dumps(body))

    async def nothing(socket: ServerConnection) -> None:
        await socket.wait_closed()

    async with serve(nothing, "127.0.0.1", 0, process_request=reject) as server:
        address = ServiceAddress(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}", "token")
        with pytest.raises(UnrecognisedError if final else ConnectionLost):
            await open_connection(address, "lookup", TopicName.parse(TOPIC), hello=Hello(protocol=3))


async def test_unreachable_node_raises_connection_lost() -> None:
    url = f"http://127.0.0.1:{free_port()}"
    with pytest.raises(ConnectionLost, match=f"{url}.*(refused|failed)"):
        await AsyncProducer(url, TOPIC, "token").start(timeout_seconds=1.5)
    with pytest.raises(ConnectionLost, match=f"{url}.*(refused|failed)"):
        await AsyncStreamConsumer(url, TOPIC, "s", "token").start(timeout_seconds=1.5)
    with Admin(url, "token") as admin, pytest.raises(ConnectionLost, match=f"{url}.*(refused|failed)"):
        admin.get_topic(TOPIC)


async def test_client_refuses_a_server_that_is_too_old() -> None:
    async def welcome(socket: ServerConnection) -> None:
        await socket.recv()
        frame = Welcome(protocol=3, node="", max_frame_bytes=1, max_message_bytes=1, version="0.0.9")
        await socket.send(encode(frame))

    async with serve(welcome, "127.0.0.1", 0, subprotocols=[Subprotocol(SUBPROTOCOL)]) as server:
        address = ServiceAddress(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}", "token")
        with pytest.raises(ServerTooOld, match=r"version 0\.0\.9"):
            await open_connection(address, "lookup", TopicName.parse(TOPIC), hello=Hello(protocol=3))


def test_lost_connection_can_be_reported_by_a_process_pool() -> None:
    copy = pickle.loads(pickle.dumps(ConnectionLost(1006, "reset")))
    assert (copy.close_code, str(copy)) == (1006, "Connection lost: reset")
