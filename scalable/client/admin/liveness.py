"""Tell a vanished node from one that is working on a long request. See docs/design/deadlines.md."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

import httpx

from scalable.client.connection import PING_SECONDS, SILENCE_SECONDS, silent_nodes
from scalable.wire.transport import SendMonitor

TCP_OPTIONS = {
    "TCP_KEEPIDLE": 4,
    "TCP_KEEPALIVE": 4,  # The same on macOS
    "TCP_KEEPINTVL": 2,
    "TCP_KEEPCNT": 3,
    "TCP_USER_TIMEOUT": 10_000,
}


class NodeMonitor:
    """Ends a client's connections to one node if the node goes silent."""

    def __init__(self, url: str, http: httpx.Client) -> None:
        self._url, self._http = url, http
        self._sockets: set[socket.socket] = set()
        self.received_bytes = 0

    def trace(self, event: str, info: dict[str, Any]) -> None:
        """Adopt each new connection. This is the `trace` extension of httpx."""
        if event.endswith((".connect_tcp.complete", ".start_tls.complete")):
            opened = info["return_value"].get_extra_info("socket")
            self._sockets -= {each for each in self._sockets.copy() if each.fileno() < 0}
            self._sockets.add(opened)
            for name, value in TCP_OPTIONS.items():
                with suppress(AttributeError, OSError):  # Not every system has every option.
                    opened.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
            with suppress(OSError):  # The request reports a connection that is already reset.
                opened.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)

    @contextmanager
    def probing(self) -> Iterator[None]:
        """Probe the node while a slow request lasts. TCP cannot detect a frozen process or a silent proxy."""
        finished = threading.Event()
        try:
            with suppress(RuntimeError):  # Python is exiting.
                threading.Thread(
                    target=self._probe, args=[finished], name="scalable-probe", daemon=True
                ).start()
            yield
        finally:
            finished.set()

    def _probe(self, finished: threading.Event) -> None:
        while not finished.wait(PING_SECONDS):
            has_moved = self._watch_traffic()
            if self._is_silent() and not has_moved() and not finished.is_set():
                silent_nodes.add(self._url)
                for each in self._sockets.copy():
                    # The duplicate leaves the TLS state to the thread that is using it.
                    with suppress(OSError), socket.fromfd(each.fileno(), each.family, each.type) as duplicate:
                        duplicate.shutdown(socket.SHUT_RDWR)

    def _watch_traffic(self) -> Callable[[], bool]:
        """A large transfer on a slow link can delay the probe."""
        received_bytes = self.received_bytes
        senders = [SendMonitor(each.fileno()) for each in self._sockets.copy()]
        for sender in senders:
            sender.has_advanced()
        return lambda: self.received_bytes > received_bytes or any(each.has_advanced() for each in senders)

    def _is_silent(self) -> bool:
        """A refusal is an answer too, because a node that is stopping still finishes its requests."""
        url, seconds = f"{self._url}/livez", SILENCE_SECONDS - PING_SECONDS
        try:
            with self._http.stream("GET", url, timeout=seconds, extensions={"trace": self.trace}):
                return False
        except (httpx.HTTPError, RuntimeError) as error:  # A closed client raises RuntimeError.
            return isinstance(error, httpx.ConnectTimeout | httpx.ReadTimeout)
