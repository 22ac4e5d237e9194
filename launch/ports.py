"""Find and reserve TCP ports."""

import errno
import socket
import sys

HOST = "127.0.0.1"


def is_free(port: int, host: str = HOST) -> bool:
    """Return whether `port` can be bound. This does not reserve it."""
    with socket.socket(_family(host)) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, port))
        except OSError:
            return False
    return True


def free_port(preferred: int = 0, host: str = HOST) -> int:
    """Return `preferred` if it is free, otherwise a port chosen by the operating system."""
    if preferred and is_free(preferred, host):
        return preferred
    with socket.socket(_family(host)) as probe:
        probe.bind((host, 0))
        port: int = probe.getsockname()[1]
    return port


class PortReservations:
    """Reserves ports against other instances on this machine.

    This stops another instance from choosing a port while its node is starting or restarting. A
    reservation is an abstract Unix socket, which disappears with the process. Only Linux has these, so
    other systems only check that the port is free.
    """

    def __init__(self, host: str) -> None:
        self._host = host
        self._locks: list[socket.socket] = []

    def reserve(self, port: int) -> bool:
        """Reserve `port`. Return False if it is in use or reserved."""
        return is_free(port, self._host) and (sys.platform != "linux" or self._bind_lock(port))

    def reserve_free(self, preferred: int) -> int:
        """Reserve and return `preferred` if possible, otherwise any free port."""
        port = preferred
        while not port or not self.reserve(port):
            port = free_port(host=self._host)
        return port

    def release(self) -> None:
        while self._locks:
            self._locks.pop().close()

    def _bind_lock(self, port: int) -> bool:
        lock = socket.socket(socket.AF_UNIX)
        try:
            lock.bind(f"\0scalable-topics {self._host}:{port}")
        except OSError as error:
            lock.close()
            return error.errno != errno.EADDRINUSE  # Proceed if abstract sockets are unsupported.
        self._locks.append(lock)
        return True


def _family(host: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in host else socket.AF_INET
