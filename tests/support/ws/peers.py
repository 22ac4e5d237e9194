"""A minimal WebSocket test client that sends and receives individual frames."""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager, suppress
from typing import ParamSpec, TypeVar

import httpx
from django.db import connections
from websockets.asyncio.client import ClientConnection, connect
from websockets.exceptions import ConnectionClosed
from websockets.typing import Subprotocol

from scalable.domain.keyspace import FULL_RANGE, HashRange, key_hash, segment_hash
from scalable.wire.frames import (
    PROTOCOL_VERSION,
    QUEUE_DELIVERY,
    SUBPROTOCOL,
    Confirmations,
    Delivery,
    Frame,
    Hello,
    Publish,
    QueueDeliveries,
    Receipt,
    Receipts,
    ServerFrame,
    decode,
    decode_delivery,
    decode_queue_delivery,
    decoder,
    encode,
    encode_publish,
)
from scalable.wire.records.batch import Codec, Record, encode_batch
from tests.support import plain_http
from tests.support.waiting import wait_until
from tools.sandbox import LiveNode

F = TypeVar("F")
P = ParamSpec("P")
T = TypeVar("T")
ROOT = "/ws/v2/scalable"
WAIT_SECONDS = 20.0

_decoder = decoder(ServerFrame)


def _unpack(data: str | bytes) -> Iterable[Frame | Delivery | QueueDeliveries | Receipt]:
    if isinstance(data, bytes):
        return [decode_queue_delivery(data)] if data[0] == QUEUE_DELIVERY else decode_delivery(data).batches
    frame = decode(_decoder, data)
    if isinstance(frame, Receipts):
        return frame.receipts
    return frame.frames if isinstance(frame, Confirmations) else [frame]


class Peer:
    def __init__(self, connection: ClientConnection) -> None:
        self.connection = connection
        self._received: deque[Frame | Delivery | QueueDeliveries | Receipt] = deque()

    async def send(self, frame: Frame | Publish) -> None:
        data = encode_publish(frame) if isinstance(frame, Publish) else encode(frame)
        await self.connection.send(data)

    async def send_raw(self, data: str | bytes) -> None:
        await self.connection.send(data)

    async def receive(self) -> Frame | Delivery | QueueDeliveries | Receipt:
        """Return the next frame or part of one. How the parts share frames depends on timing."""
        if not self._received:
            async with asyncio.timeout(WAIT_SECONDS):
                self._received.extend(_unpack(await self.connection.recv()))
        return self._received.popleft()

    async def expect(self, kind: type[F]) -> F:
        """Receive a frame and assert its type."""
        frame = await self.receive()
        assert isinstance(frame, kind), f"expected {kind.__name__}, got {frame}"
        return frame

    async def wait_for(self, kind: type[F]) -> F:
        """Skip frames until one of this type arrives."""
        while True:
            frame = await self.receive()
            if isinstance(frame, kind):
                return frame

    async def close_code(self) -> int:
        """Wait for the connection to close and return the close code."""
        async with asyncio.timeout(WAIT_SECONDS):
            await self.connection.wait_closed()
        assert self.connection.close_code is not None
        return self.connection.close_code

    async def frames_until_closed(self) -> list[str | bytes]:
        """Receive all remaining frames."""
        found: list[str | bytes] = []
        async with asyncio.timeout(WAIT_SECONDS):
            with suppress(ConnectionClosed):
                while True:
                    found.append(await self.connection.recv())
        return found


@asynccontextmanager
async def raw_socket(node: LiveNode, path: str, *, token: str | None = None) -> AsyncIterator[Peer]:
    """Open a socket without a hello."""
    headers = {"Authorization": f"Bearer {node.admin_token if token is None else token}"}
    url = f"{node.socket_url}{ROOT}/{path}"
    async with connect(
        url,
        additional_headers=headers,
        subprotocols=[Subprotocol(SUBPROTOCOL)],
        max_size=None,
        compression=None,
        proxy=None,
    ) as connection:
        yield Peer(connection)


@asynccontextmanager
async def socket(
    node: LiveNode,
    path: str,
    *,
    producer: str | None = None,
    consumer: str | None = None,
    session_id: str = "",
) -> AsyncIterator[Peer]:
    """Open a socket and send the hello."""
    hello = Hello(protocol=PROTOCOL_VERSION, producer=producer, consumer=consumer, session_id=session_id)
    async with raw_socket(node, path) as peer:
        await peer.send(hello)
        yield peer


async def run_sync(function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Run a synchronous function in a thread, then close the thread's database connections."""

    def call() -> T:
        try:
            return function(*args, **kwargs)
        finally:
            connections.close_all()

    return await asyncio.to_thread(call)


def batch(
    keys: Iterable[str], *, first_sequence: int = 0, value: bytes = b"", codec: Codec = Codec.NONE
) -> bytes:
    """Encode a batch with consecutive sequence ids. Values default to `key:sequence`."""
    records = [
        Record(key, value or f"{key}:{sequence}".encode(), sequence, 0)
        for sequence, key in enumerate(keys, first_sequence)
    ]
    return encode_batch(records, published_at_ms=1, codec=codec)


def keys_in(hash_range: HashRange, count: int, *, prefix: str = "k") -> list[str]:
    """Return distinct keys whose segment hash is in the range."""
    found: list[str] = []
    number = 0
    while len(found) < count:
        key = f"{prefix}{number}"
        if hash_range.contains(segment_hash(key_hash(key))):
            found.append(key)
        number += 1
    return found


def any_keys(count: int) -> list[str]:
    return keys_in(FULL_RANGE, count)


def wait_until_subscribed(node: LiveNode) -> None:
    """Wait for a node's first Redis subscription, which makes all its sockets reread the database."""
    url = f"{node.url}/readyz"
    wait_until(lambda: "pubsub: ok" in plain_http.get(url, timeout=30).text, what="the node to subscribe")


def rest(node: LiveNode, method: str, path: str, **options: object) -> httpx.Response:
    """Call the REST API of a node as the superuser."""
    url = f"{node.url}/admin/v2/scalable/{path}"
    response = plain_http.request(method, url, headers=node.headers, timeout=30, **options)  # type: ignore[arg-type]
    response.raise_for_status()
    return response
