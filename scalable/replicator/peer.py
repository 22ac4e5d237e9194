"""Call the replication endpoints of a peer."""

import functools
import socket
import time
from collections.abc import Iterator
from typing import Any, TypeVar

import httpx
import msgspec
from django.db import connection

from scalable.client.admin.http import topic_path
from scalable.domain.errors import error_from_json
from scalable.domain.names import TopicName
from scalable.services.peers.connection import PeerConnection
from scalable.wire.replication import ReplicaState, Shipment, ShipmentReceipt
from scalable.wire.tcp import MIN_BYTES_PER_SECOND

T = TypeVar("T")

TIMEOUT_SECONDS = 30.0
"""The longest silence. It applies to each write and each read, not to the whole request."""
MAX_UNSENT_BYTES = 64 * 1024
"""The kernel would otherwise accept megabytes at once, and their transfer would look like silence."""
CONNECT_TIMEOUT_SECONDS = 5.0
MAX_RESPONSE_BYTES = 16 * 1024 * 1024
TRANSIENT_STATUSES = frozenset({408, 429, 500, 502, 503, 504})


class PeerUnreachable(Exception):
    """The peer did not answer, or asked for a retry. The request may have taken effect."""


class ErrorBody(msgspec.Struct):
    code: str
    reason: str
    hint: str
    fields: dict[str, Any]


class PeerTopic:
    """A topic on a peer. Every method raises PeerUnreachable, or the ScalableError that the peer returned."""

    def __init__(self, peer: PeerConnection, name: TopicName) -> None:
        self._peer = peer
        self.name = name

    def open(self, body: dict[str, Any]) -> ReplicaState:
        return self._request("open", msgspec.json.encode(body), "application/json", ReplicaState)

    def ship(self, shipment: Shipment) -> str:
        """Send a shipment and return the new version."""
        content = msgspec.msgpack.encode(shipment)
        return self._request("messages", content, "application/octet-stream", ShipmentReceipt).version

    def post(self, suffix: str, body: dict[str, Any]) -> dict[str, Any]:
        return self._request(suffix, msgspec.json.encode(body), "application/json", dict[str, Any])

    def _request(self, suffix: str, content: bytes, content_type: str, shape: type[T]) -> T:
        connection.close()  # A slow peer must not keep a database connection from the other links.
        path = topic_path(self.name, "replication", suffix)
        # An iterator, because httpx keeps a request in a reference cycle, and with it a body of bytes.
        headers = {"Content-Type": content_type, "Content-Length": str(len(content))}
        try:
            with _client(self._peer).stream(
                "POST", path, content=_split(content), headers=headers
            ) as response:
                body = _read_body(response)
            if response.is_success:
                return msgspec.json.decode(body, type=shape)
            rejection = msgspec.json.decode(body, type=ErrorBody)
        except httpx.HTTPError as error:
            raise PeerUnreachable(f"The request to {self._peer.url} failed: {error!r}.") from error
        except msgspec.DecodeError as error:
            problem = f"{self._peer.url} returned HTTP {response.status_code} with an unexpected body."
            raise PeerUnreachable(problem) from error
        if response.status_code in TRANSIENT_STATUSES:
            raise PeerUnreachable(f"The peer returned HTTP {response.status_code}. {rejection.reason}")
        raise error_from_json(msgspec.structs.asdict(rejection))


@functools.lru_cache(maxsize=128)
def _client(peer: PeerConnection) -> httpx.Client:
    """Return the connection pool that all links to a peer share."""
    return httpx.Client(
        base_url=peer.url,
        headers={"Authorization": f"Bearer {peer.token}"},
        transport=httpx.HTTPTransport(
            verify=peer.ssl_context(),
            limits=httpx.Limits(keepalive_expiry=2),  # A node closes an idle connection after five seconds.
            socket_options=[(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, MAX_UNSENT_BYTES)],
            trust_env=False,
        ),
        timeout=httpx.Timeout(TIMEOUT_SECONDS, connect=CONNECT_TIMEOUT_SECONDS),
        trust_env=False,
    )


def _split(content: bytes) -> Iterator[bytes]:
    for start in range(0, len(content), MAX_UNSENT_BYTES):
        yield content[start : start + MAX_UNSENT_BYTES]


def _read_body(response: httpx.Response) -> bytearray:
    body, deadline = bytearray(), time.monotonic() + TIMEOUT_SECONDS
    for chunk in response.iter_bytes():
        body += chunk
        if len(body) > MAX_RESPONSE_BYTES or time.monotonic() > deadline + len(body) / MIN_BYTES_PER_SECOND:
            raise httpx.ReadError("the response is too large or too slow")
    return body
