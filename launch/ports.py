"""Find and reserve TCP ports."""

import atexit
import errno
import socket
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

HOST = "127.0.0.1"

_held_until_exit = ExitStack()
atexit.register(_held_until_exit.close)


def is_free(port: int, host: str = HOST) -> bool:
    """Return whether a server can listen on `port`."""
    try:
        with _held(port, host):
            return True
    except OSError:
        return False


def free_port(preferred: int = 0, host: str = HOST) -> int:
    """Return `preferred` if it is free, otherwise a port chosen by the operating system.

    Its server may start much later, so Linux will not choose the port again while this process runs.
    """
    try:
        return _held_until_exit.enter_context(_held(preferred, host))
    except OSError:
        return _held_until_exit.enter_context(_held(0, host))


class PortReservations:
    """Reserves ports against other instances on this machine, and against the kernel's automatic choice.

    This stops another program from choosing a port while its node is starting or restarting. Instances
    see a reservation as an abstract Unix socket, which disappears with the process. Only Linux has these, so
    other systems only check that the port is free.
    """

    def __init__(self, host: str) -> None:
        self._host = host
        self._sockets = ExitStack()

    def reserve(self, port: int) -> bool:
        """Reserve `port`. Return False if it is in use or reserved."""
        return self._try_reserve(port) is not None

    def reserve_free(self, preferred: int) -> int:
        """Reserve and return `preferred` if possible, otherwise any free port."""
        port = self._try_reserve(preferred)
        while port is None:
            port = self._try_reserve(0)
        return port

    def release(self) -> None:
        self._sockets.close()

    def _try_reserve(self, wanted: int) -> int | None:
        with ExitStack() as sockets:
            try:
                port = sockets.enter_context(_held(wanted, self._host))
            except OSError:
                if not wanted:
                    raise
                return None
            if sys.platform == "linux":
                try:
                    lock = sockets.enter_context(socket.socket(socket.AF_UNIX))
                    lock.bind(f"\0scalable-topics {self._host}:{port}")
                except OSError as error:
                    if error.errno == errno.EADDRINUSE:  # Proceed if abstract sockets are unsupported.
                        return None
            self._sockets.push(sockets.pop_all())
            return port


@contextmanager
def _held(port: int, host: str) -> Iterator[int]:
    """Bind `port`, or any port for 0, without listening. Yield its number.

    Linux then gives it to no socket that asks for any port. A server that names it and sets SO_REUSEADDR can
    still listen on it (socket(7)). Other systems would refuse that server, so they do not keep the port.
    """
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as holder:
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind((host, port))
        number: int = holder.getsockname()[1]
        if sys.platform != "linux":
            holder.close()
        yield number
