"""Tell a vanished node from one that is working on a long request."""

import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

import httpx

from scalable.client.interrupts import suppress_errors
from scalable.client.nodes import PING_SECONDS, SILENCE_SECONDS, silent_nodes
from scalable.client.uwsgi import is_uwsgi_parent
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
        self._url = url
        self._http = http
        self._sockets: set[socket.socket] = set()
        self.received_bytes = 0

    def trace(self, event: str, info: dict[str, Any]) -> None:
        """Adopt each new connection. This is the `trace` extension of httpx."""
        if not event.endswith((".connect_tcp.complete", ".start_tls.complete")):
            return

        new_socket = info["return_value"].get_extra_info("socket")
        closed_sockets = {old_socket for old_socket in self._sockets.copy() if old_socket.fileno() < 0}
        self._sockets -= closed_sockets
        self._sockets.add(new_socket)

        for name, value in TCP_OPTIONS.items():
            with suppress_errors(AttributeError, OSError):  # Not every system has every option.
                new_socket.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
        with suppress_errors(OSError):  # The request reports a connection that is already reset.
            new_socket.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)

    @contextmanager
    def probing(self) -> Iterator[None]:
        """Probe the node while a slow request lasts. TCP cannot detect a frozen process or a silent proxy."""
        finished = threading.Event()
        thread = threading.Thread(target=self._probe, args=[finished], name="scalable-probe", daemon=True)
        try:
            with suppress_errors(RuntimeError):  # Python is exiting.
                thread.start()
            yield
        finally:
            finished.set()
            if is_uwsgi_parent() and thread.is_alive():  # It must not hold the GIL during a fork.
                thread.join(SILENCE_SECONDS)

    def _probe(self, finished: threading.Event) -> None:
        while not finished.wait(PING_SECONDS):
            has_moved = self._watch_traffic()
            if self._is_silent() and not has_moved() and not finished.is_set():
                silent_nodes.add(self._url)
                self._shut_down_sockets()

    def _shut_down_sockets(self) -> None:
        for original in self._sockets.copy():
            # The duplicate leaves the TLS state to the thread that is using it.
            with (
                suppress(OSError),
                socket.fromfd(original.fileno(), original.family, original.type) as duplicate,
            ):
                duplicate.shutdown(socket.SHUT_RDWR)

    def _watch_traffic(self) -> Callable[[], bool]:
        """Return a function that tells whether any data has moved since this call.

        A large transfer on a slow link can delay the probe, which must not count as silence.
        """
        received_bytes = self.received_bytes
        monitors = [SendMonitor(open_socket.fileno()) for open_socket in self._sockets.copy()]
        for monitor in monitors:
            monitor.has_advanced()  # The first call only takes the reading to compare with.

        def has_moved() -> bool:
            return self.received_bytes > received_bytes or any(monitor.has_advanced() for monitor in monitors)

        return has_moved

    def _is_silent(self) -> bool:
        """Return whether a probe times out.

        A refusal is an answer too, because a node that is stopping still finishes its requests.
        """
        url = f"{self._url}/livez"
        timeout_seconds = SILENCE_SECONDS - PING_SECONDS
        try:
            with self._http.stream("GET", url, timeout=timeout_seconds, extensions={"trace": self.trace}):
                return False
        except (httpx.HTTPError, RuntimeError) as error:  # A closed client raises RuntimeError.
            return isinstance(error, httpx.ConnectTimeout | httpx.ReadTimeout)
