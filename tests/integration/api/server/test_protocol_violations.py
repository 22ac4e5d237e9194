"""Protocol violations and floods close the connection without logging a server error."""

import asyncio
import signal
import socket

import pytest

from scalable.api.server.websocket import CONTROLS_PER_SECOND_MAX, FRAGMENTS_MAX
from scalable.domain.names import TopicName
from tests.support import plain_http
from tests.support.processes import LiveNode, ProcessFactory
from tests.support.rest.slow_requests import RawRequest, send_all_raw
from tests.support.ws import peers
from tests.support.ws.peers import run_sync
from tests.support.ws.raw_peer import (
    BINARY,
    CLOSE,
    CONTINUATION,
    PING,
    SEGMENTS_THAT_FILL_A_SOCKET,
    TEXT,
    accepted,
    connect_tcp,
    handshake,
    raw_frame,
    read_close_code,
)
from tests.support.ws.topic_watcher import create

TOPICS = "topics/public/default"
NAME = TopicName("public", "default", "rough")
INVALID_UTF8 = b"\xff\xfe"
BROKEN = {
    "invalid UTF-8": (raw_frame(TEXT, INVALID_UTF8), 1007),
    "fragmented invalid UTF-8": (
        raw_frame(TEXT, INVALID_UTF8[:1], final=False) + raw_frame(CONTINUATION, INVALID_UTF8[1:]),
        1007,
    ),
    "no mask": (b"\x81\x01a", 1002),
    "reserved bit": (b"\xc1\x80" + bytes(4), 1002),
    "unexpected continuation": (raw_frame(CONTINUATION, b"a"), 1002),
    "truncated close": (raw_frame(CLOSE, b"\x03"), 1002),
    "too many fragments": (
        raw_frame(BINARY, final=False) + raw_frame(CONTINUATION, final=False) * FRAGMENTS_MAX,
        1008,
    ),
    "many pings": (raw_frame(PING) * 2 * CONTROLS_PER_SECOND_MAX, 1008),
    "invalid UTF-8 after close": (raw_frame(CLOSE, b"\x03\xe8") + raw_frame(TEXT, INVALID_UTF8), 1000),
}
LONG = {
    "a header": {"Cookie": "a=" + 70_000 * "x"},
    "many headers": {f"X-{number}": "a" for number in range(300)},
}
CHUNKED = b"POST /livez HTTP/1.1\r\nHost: 127.0.0.1\r\nTransfer-Encoding: chunked\r\n\r\n"
FLOODS = {"pings": (b"", raw_frame(PING) * 9_999), "chunks": (CHUNKED, b"1\r\na\r\n" * 9_999)}
WITH_BODY = {
    "a length": {"Content-Length": "10"},
    "chunks": {"Transfer-Encoding": "chunked"},
}


def logged_errors(node: LiveNode) -> list[str]:
    # On a busy machine, the node can warn that its first subscription to notifications timed out.
    lines = [
        line
        for line in node.process.log.tail(2_000).splitlines()
        if "WARNING scalable.node.pubsub" not in line
    ]
    return [line for line in lines if "Traceback" in line or "ERROR" in line or "Error" in line]


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("what", BROKEN)
def test_protocol_violation_closes_with_code(live_node: LiveNode, what: str) -> None:
    sent, code = BROKEN[what]
    with accepted(live_node, TOPICS) as sock:
        sock.sendall(sent)
        assert read_close_code(sock) == code
    assert plain_http.get(f"{live_node.url}/livez", timeout=25).status_code == 200
    assert logged_errors(live_node) == []


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("what", BROKEN)
def test_frames_are_not_parsed_before_handshake(live_node: LiveNode, what: str) -> None:
    """A session cookie delays the handshake by a database query."""
    cookie = {"Cookie": f"scalable_session_{live_node.url.rpartition(':')[2]}={32 * 'a'}"}
    for _ in range(10):
        with connect_tcp(live_node) as sock:
            sock.sendall(handshake(live_node, TOPICS, cookie))
            sock.sendall(BROKEN[what][0])
            assert sock.recv(12) == b"HTTP/1.1 401"
            read_close_code(sock)
    assert logged_errors(live_node) == []


def test_oversized_handshake_gets_error_response(live_node: LiveNode) -> None:
    requests = {what: RawRequest(handshake(live_node, TOPICS, headers)) for what, headers in LONG.items()}
    requests["a path"] = RawRequest(handshake(live_node, f"{TOPICS}?{70_000 * 'a'}", {}))
    ends = asyncio.run(send_all_raw(live_node, requests))

    # The status depends on which of the two parsers meets the limit first.
    assert all(end.statuses in {(400,), (414,), (431,)} for end in ends.values()), ends


def test_request_with_body_is_not_upgraded(processes: ProcessFactory) -> None:
    node = processes.node(SCALABLE_HEADER_TIMEOUT_SECONDS="0.5", SCALABLE_KEEP_ALIVE_SECONDS="1")
    requests = {
        what: RawRequest(handshake(node, TOPICS, {**node.headers, **headers}))
        for what, headers in WITH_BODY.items()
    }
    ends = asyncio.run(send_all_raw(node, requests))
    assert {what: end.statuses for what, end in ends.items()} == dict.fromkeys(WITH_BODY, (426,))


@pytest.mark.nightly
def test_incomplete_message_times_out(processes: ProcessFactory) -> None:
    node = processes.node(SCALABLE_REQUEST_BODY_SECONDS="0.5")
    unfinished = {
        "a frame": raw_frame(TEXT, b"abc")[:-1],
        "a head": raw_frame(TEXT, b"abc")[:1],
        "fragments": raw_frame(TEXT, b"a", final=False),
    }
    for what, sent in unfinished.items():
        with accepted(node, TOPICS) as sock:
            sock.sendall(sent)
            assert (what, read_close_code(sock)) == (what, 1008)


@pytest.mark.nightly
@pytest.mark.slow
async def test_shutdown_is_clean_with_half_closed_clients(processes: ProcessFactory) -> None:
    """One client is closing and does not read. Another has sent an invalid handshake."""
    node = processes.node()
    await run_sync(create, NAME, segments=SEGMENTS_THAT_FILL_A_SOCKET)
    async with peers.socket(node, TOPICS) as watcher:
        leaving = await asyncio.to_thread(accepted, node, f"lookup/{NAME.path}", receive_bytes=4_096)
        long = await asyncio.to_thread(connect_tcp, node)
        with leaving, long:
            long.sendall(handshake(node, TOPICS, LONG["a header"]))
            leaving.sendall(raw_frame(CLOSE, b"\x03\xe8"))
            await asyncio.to_thread(read_close_code, long)
            node.process.send_signal(signal.SIGTERM)
            await watcher.connection.wait_closed()
            assert watcher.connection.close_code == 1012
            assert await asyncio.to_thread(node.process.wait, 20) in (0, -signal.SIGTERM)
    assert logged_errors(node) == []


@pytest.mark.nightly
@pytest.mark.parametrize("flood", ["pings", "chunks"])
def test_flooding_client_is_disconnected(live_node: LiveNode, flood: str) -> None:
    """Pings arrive during the handshake, and chunks arrive after the response."""
    with connect_tcp(live_node) as sock:
        sock.sendall(
            FLOODS[flood][0] if flood == "chunks" else handshake(live_node, TOPICS, live_node.headers)
        )
        with pytest.raises((BrokenPipeError, ConnectionResetError)):
            _send_forever(sock, FLOODS[flood][1])
    assert plain_http.get(f"{live_node.url}/livez", timeout=25).status_code == 200


def _send_forever(sock: socket.socket, data: bytes) -> None:
    while True:
        sock.sendall(data)
