"""Responses that are not JSON or are nested too deeply."""

import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from scalable.client import Admin, ConnectionLost, Forbidden
from scalable.client.connection import open_connection
from scalable.client.nodes import ServiceAddress
from scalable.domain.names import TopicName
from scalable.wire.frames import PROTOCOL_VERSION, Hello

TOPIC = TopicName("public", "default", "none")
MALFORMED = [b"[" * 60_000, b"<html>"]
DEEPLY_NESTED_ERROR = b'{"code": "topic_not_found", "fields": ' + b"[" * 500 + b"]" * 500 + b"}"

Serve = Callable[[int, bytes], str]


@pytest.fixture
def serve() -> Iterator[Serve]:
    """A function that sets a stub server's status and body and returns its URL."""
    responses: list[tuple[int, bytes]] = []

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_GET(self) -> None:
            status, body = responses[-1]
            self.send_response(status)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(body)))
            self.send_header("Connection", "close")
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_: object) -> None:
            """Suppress request logging."""

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()

        def begin(status: int, body: bytes) -> str:
            responses.append((status, body))
            return f"http://127.0.0.1:{server.server_port}"

        yield begin
        server.shutdown()
        thread.join()


@pytest.mark.parametrize("body", MALFORMED)
def test_malformed_success_raises_connection_lost(serve: Serve, body: bytes) -> None:
    with Admin(serve(200, body), "") as admin, pytest.raises(ConnectionLost, match="not valid JSON"):
        admin.get_policy(TOPIC)


@pytest.mark.parametrize("body", [*MALFORMED, DEEPLY_NESTED_ERROR])
def test_malformed_error_reports_status(serve: Serve, body: bytes) -> None:
    with Admin(serve(500, body), "") as admin, pytest.raises(ConnectionLost, match="HTTP 500 without"):
        admin.get_policy(TOPIC)


@pytest.mark.parametrize("body", [*MALFORMED, DEEPLY_NESTED_ERROR])
async def test_malformed_handshake_error_reports_status(serve: Serve, body: bytes) -> None:
    address = ServiceAddress(serve(503, body), "")
    with pytest.raises(ConnectionLost, match="HTTP 503"):
        await open_connection(address, "lookup", TOPIC, hello=Hello(protocol=PROTOCOL_VERSION))


@pytest.mark.parametrize(
    ("status", "error"), [(200, ConnectionLost), (400, ConnectionLost), (403, Forbidden)]
)
async def test_proxy_that_refuses_the_upgrade_is_named(
    serve: Serve, status: int, error: type[Exception]
) -> None:
    address = ServiceAddress(serve(status, b"<html>"), "")
    with pytest.raises(error, match=f"HTTP {status}.* proxy forwards WebSockets"):
        await open_connection(address, "lookup", TOPIC, hello=Hello(protocol=PROTOCOL_VERSION))
