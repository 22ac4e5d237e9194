"""A blocking client of Pulsar's protocol that sends and receives single commands."""

import socket
import ssl
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from typing import Self, TypeVar
from urllib.parse import urlsplit

from scalable.pulsar.protocol import commands, frames
from scalable.pulsar.protocol.protobuf import Message
from tests.support.processes import token
from tests.support.waiting import TIMEOUT_SECONDS

M = TypeVar("M", bound=Message)

# The names that released clients send.
JAVA = "Pulsar-Java-v5.0.1"
CPP = "Pulsar-CPP-v4.0.0"
NODE_JS = "Pulsar-CPP-v4.0.0-node-client-v1.17.0"
GO = "Pulsar-Go-v0.20.0"
GO_NAMES = GO, "Pulsar-Go-version-unknown", "Pulsar Go v0.15.1", "Pulsar Go version unknown", "Pulsar Go 0.1"
ONLY_A_VERSION = "2.10.2"


class RawClient:
    """Connects with a token of `role`. With None, the test must send the first command itself."""

    def __init__(
        self,
        url: str,
        role: str | None = "admin",
        *,
        tls: ssl.SSLContext | None = None,
        version: str = "raw-1.0",
    ) -> None:
        address = urlsplit(url)
        self.socket = socket.create_connection((address.hostname, address.port or 0), TIMEOUT_SECONDS)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if tls is not None:
            self.socket = tls.wrap_socket(self.socket, server_hostname=address.hostname)
        self._file = self.socket.makefile("rb")
        if role is not None:
            try:
                self.request(connect_command(token(role), version), commands.Connected)
            except OSError:
                self.close()
                raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._file.close()
        self.socket.close()

    def send(self, command: Message, entry: bytes = b"") -> None:
        self.socket.sendall(frames.encode_head(command, len(entry)) + entry)

    def receive(self) -> tuple[Message, bytes]:
        """Return the next command and its entry. Answer pings. Raises ConnectionError at the end."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while head := self._file.read(frames.SIZE.size):
            command, entry = frames.decode_frame(self._file.read(int.from_bytes(head)))
            if not isinstance(command, commands.Ping):
                return command, entry
            assert time.monotonic() < deadline, "The node sends only pings."
            self.send(commands.Pong())
        raise ConnectionResetError("The node has closed the connection.")

    def expect(self, kind: type[M]) -> M:
        command, _ = self.receive()
        assert isinstance(command, kind), f"Expected {kind.__name__}, got {type(command).__name__}: {command}"
        return command

    def request(self, command: Message, kind: type[M], entry: bytes = b"") -> M:
        self.send(command, entry)
        return self.expect(kind)

    @contextmanager
    def answering_pings(self) -> Iterator[None]:
        """Answer pings in the background, as a living client does. The node must send nothing else."""
        stop = threading.Event()

        def answer() -> None:
            while not stop.wait(0.05):
                self.request(commands.Ping(), commands.Pong)

        with ThreadPoolExecutor(1) as pool:
            answering = pool.submit(answer)
            try:
                yield
            finally:
                stop.set()
            answering.result()

    def read_to_end(self) -> Sequence[Message]:
        """Wait until the node disconnects, and return what it sent before."""
        received = []
        with suppress(ConnectionError):
            while True:
                received.append(self.receive()[0])
        return received


def connect_command(credential: str, version: str = "raw-1.0") -> commands.Connect:
    return commands.Connect(
        client_version=version,
        protocol_version=21,
        auth_method_name="token",
        auth_data=credential.encode(),
        feature_flags=commands.FeatureFlags(supports_auth_refresh=True),
    )
