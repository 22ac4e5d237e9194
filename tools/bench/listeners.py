"""Watch topics with minimal WebSocket clients."""

import asyncio
import struct
import threading
from collections.abc import Coroutine
from typing import Any, Self, TypeVar
from urllib.parse import urlsplit

from django.db import transaction

from scalable import events
from scalable.domain.names import TopicName
from scalable.metadata import topics
from scalable.metadata.clock import database_now, milliseconds
from scalable.wire.frames import PROTOCOL_VERSION, SUBPROTOCOL, Hello, encode
from tools.sandbox import LiveNode

# Minimal WebSocket clients that count frames and reply to pings, using very little CPU

CONNECT_BATCH_SIZE = 50
_TEXT, _PING, _PONG = 1, 9, 10
_ANY_KEY = "AAAAAAAAAAAAAAAAAAAAAA=="
_ANY_MASK = bytes(4)


class Listener(asyncio.Protocol):
    """One connection. It reports its text frames to the group."""

    def __init__(self, group: "ListenerGroup", request: bytes, hello: str | None) -> None:
        self._group = group
        self._request = request
        self._hello = hello
        self._buffer = b""
        self._open = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport
        transport.write(self._request)

    def connection_lost(self, error: Exception | None) -> None:
        self._group.lost += 1

    def data_received(self, data: bytes) -> None:
        self._buffer += data
        if not self._open and not self._handshake():
            return
        while (taken := self._frame()) is not None:
            self._buffer = self._buffer[taken:]

    def _handshake(self) -> bool:
        head, separator, rest = self._buffer.partition(b"\r\n\r\n")
        if not separator:
            return False
        assert head.startswith(b"HTTP/1.1 101"), head
        self._buffer, self._open = rest, True
        if self._hello is not None:
            self._send(_TEXT, self._hello.encode())
        self._group.on_open()
        return True

    def _frame(self) -> int | None:
        """Handle the first buffered frame and return its size, or None if it is incomplete."""
        buffer = self._buffer
        if len(buffer) < 2:
            return None
        start, length = 2, buffer[1]
        if length == 126 and len(buffer) >= 4:
            start, length = 4, struct.unpack_from(">H", buffer, 2)[0]
        elif length == 127 and len(buffer) >= 10:
            start, length = 10, struct.unpack_from(">Q", buffer, 2)[0]
        if (length in {126, 127} and start == 2) or len(buffer) < start + length:
            return None
        if buffer[0] & 15 == _PING:
            self._send(_PONG, buffer[start : start + length])
        elif buffer[0] & 15 == _TEXT:
            self._group.on_frame(length)
        return start + length

    def _send(self, opcode: int, payload: bytes) -> None:
        # Clients must mask frames. An all-zero mask leaves the payload unchanged.
        size = len(payload)
        head = (
            bytes([128 | opcode, 128 | size]) if size < 126 else struct.pack(">BBH", 128 | opcode, 254, size)
        )
        self._transport.write(head + _ANY_MASK + payload)

    def close(self) -> None:
        self._transport.abort()


class ListenerGroup:
    """Many connections to one URL, with a shared frame counter."""

    def __init__(self) -> None:
        self._listeners: list[Listener] = []
        self._expected = 0
        self._received = 0
        self._complete = asyncio.Event()
        self._opened = 0
        self._all_open = asyncio.Event()
        self.lost = 0
        self.last_bytes = 0

    async def open(self, count: int, url: str, *, token: str, hello: str | None, greetings: int) -> None:
        """Open `count` connections and wait for `greetings` initial frames on each."""
        self.expect(greetings * count)
        request = _upgrade(url, token)
        address = urlsplit(url)
        loop = asyncio.get_running_loop()
        for start in range(0, count, CONNECT_BATCH_SIZE):
            await asyncio.gather(
                *(
                    loop.create_connection(
                        lambda: self._join(Listener(self, request, hello)),
                        str(address.hostname),
                        address.port or 80,
                    )
                    for _ in range(min(CONNECT_BATCH_SIZE, count - start))
                )
            )
            await self._all_open.wait()
        await self.wait()

    def expect(self, frames: int) -> None:
        """Reset the counter and set the total number of frames to wait for."""
        self._expected, self._received = frames, 0
        self._complete.clear()

    async def wait(self) -> int:
        """Wait for the expected frames and return the size of the last one in bytes."""
        if self._received < self._expected:
            await self._complete.wait()
        if self.lost:
            raise ConnectionError(f"{self.lost} sockets were lost")
        return self.last_bytes

    def on_open(self) -> None:
        self._opened += 1
        if self._opened == len(self._listeners):
            self._all_open.set()

    def on_frame(self, size_bytes: int) -> None:
        self._received += 1
        self.last_bytes = size_bytes
        if self._received == self._expected:
            self._complete.set()

    async def close(self) -> None:
        for listener in self._listeners:
            listener.close()

    def _join(self, listener: Listener) -> Listener:
        self._listeners.append(listener)
        self._all_open.clear()
        return listener


def _upgrade(url: str, token: str) -> bytes:
    address = urlsplit(url)
    lines = [
        f"GET {address.path or '/'} HTTP/1.1",
        f"Host: {address.netloc}",
        "Upgrade: websocket",
        "Connection: Upgrade",
        f"Sec-WebSocket-Key: {_ANY_KEY}",
        "Sec-WebSocket-Version: 13",
        f"Sec-WebSocket-Protocol: {SUBPROTOCOL}",
        f"Authorization: Bearer {token}",
    ]
    return ("\r\n".join(lines) + "\r\n\r\n").encode()


# Commit splits and wait until topology watchers have received them

T = TypeVar("T")

ACTOR = "bench"
LIMIT_SECONDS = 120.0
HELLO = encode(Hello(protocol=PROTOCOL_VERSION, session_id="bench"))


class Loop:
    """Runs the clients' event loop in a background thread."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(LIMIT_SECONDS)


def commit_split(name: TopicName) -> None:
    """Commit the layout change for a split of the widest segment, skipping the operation's other steps."""
    with transaction.atomic():
        topic = topics.lock(name)
        widest = max(topic.layout.active, key=lambda segment: segment.hash_range.size)
        plan = topic.layout.plan_split(widest.segment_id)
        layout = topic.layout.reserve(plan).apply(plan, now_ms=milliseconds(database_now()))
        revision = topics.write_layout(topic, layout)
        events.publish(events.TopicChanged(topic.incarnation, str(name), revision))


def watch_url(node: LiveNode, name: TopicName) -> str:
    return f"{node.socket_url}/ws/v2/scalable/lookup/{name.path}"


def split_and_wait(name: TopicName, listeners: ListenerGroup, size: int, loop: Loop) -> int:
    """Commit a split, wait for all watchers and return the frame size in bytes."""
    listeners.expect(size)
    commit_split(name)
    return loop.run(listeners.wait())
