"""A WebSocket client on a plain TCP socket, for sending invalid frames."""

import socket
from collections.abc import Mapping
from urllib.parse import urlsplit

import msgspec

from scalable.wire.frames import PROTOCOL_VERSION, Hello
from tests.support.processes import LiveNode
from tests.support.rest.slow_requests import RawRequest
from tests.support.ws.peers import ROOT

TEXT, BINARY, CONTINUATION, CLOSE, PING = 0x1, 0x2, 0x0, 0x8, 0x9
HELLO = msgspec.json.encode(Hello(protocol=PROTOCOL_VERSION))


def raw_frame(opcode: int, data: bytes = b"", *, final: bool = True) -> bytes:
    """Encode a client frame with an all-zero mask."""
    size = len(data)
    length = bytes((0x80 | size,)) if size < 126 else bytes((0xFE, *size.to_bytes(2)))
    return bytes((0x80 * final | opcode,)) + length + bytes(4) + data


def handshake(node: LiveNode, path: str, headers: Mapping[str, str]) -> bytes:
    """Encode an upgrade request."""
    address = urlsplit(node.url).netloc
    return request(f"{ROOT}/{path}", (address,), {**UPGRADE, **headers}).sent


def connect_tcp(node: LiveNode, *, receive_bytes: int | None = None) -> socket.socket:
    """Connect, optionally with a small receive buffer."""
    address = urlsplit(node.url)
    sock = socket.socket()
    if receive_bytes is not None:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, receive_bytes)
    sock.settimeout(20)
    sock.connect((address.hostname, address.port))
    return sock


def accepted(
    node: LiveNode, path: str, *, token: str | None = None, receive_bytes: int | None = None
) -> socket.socket:
    """Complete the handshake and send the hello. The token defaults to the superuser's."""
    sock = connect_tcp(node, receive_bytes=receive_bytes)
    sock.sendall(handshake(node, path, {"Authorization": f"Bearer {token or node.admin_token}"}))
    assert sock.recv(12) == b"HTTP/1.1 101"
    sock.sendall(raw_frame(TEXT, HELLO))
    return sock


def read_close_code(sock: socket.socket) -> int | None:
    """Read until the connection closes. Return the close frame's code, or None if there was none."""
    received = bytearray()
    try:
        while part := sock.recv(65_536):
            received += part
    except ConnectionResetError:
        pass
    return _close_code(
        bytes(received).partition(b"\r\n\r\n")[2] if b"\r\n\r\n" in received else bytes(received)
    )


def _close_code(frames: bytes) -> int | None:
    while frames:
        size, begin = frames[1], 2
        if size == 126:
            size, begin = int.from_bytes(frames[2:4]), 4
        if frames[0] == 0x80 | CLOSE:
            return int.from_bytes(frames[begin : begin + 2])
        frames = frames[begin + size :]
    return None


UPGRADE = {
    "Connection": "Upgrade",
    "Upgrade": "websocket",
    "Sec-WebSocket-Version": "13",
    "Sec-WebSocket-Key": "dGhlIHNhbXBsZSBub25jZQ==",
}


def request(
    path: str, hosts: tuple[str, ...], headers: dict[str, str], *, version: str = "1.1"
) -> RawRequest:
    """Build a request with one Host header per entry of `hosts`."""
    fields = [*(("Host", host) for host in hosts), *headers.items()]
    lines = [f"GET {path} HTTP/{version}", *(f"{name}: {value}" for name, value in fields), "", ""]
    return RawRequest("\r\n".join(lines).encode())


SEGMENTS_THAT_FILL_A_SOCKET = 24_000
"""Enough for the snapshot to exceed the kernel's socket buffers."""
