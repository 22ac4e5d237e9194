"""Tell a slow TCP connection from a silent one while it is sending."""

import socket
import struct
import sys

MIN_BYTES_PER_SECOND = 8 * 1024
"""A body or message that arrives at least this fast never times out."""
MIN_PROGRESS_BYTES = 1_024
"""More than a few pings, which the kernel of a silent proxy still acknowledges."""

# tcpi_unacked, tcpi_bytes_acked and tcpi_notsent_bytes of Linux's `struct tcp_info`.
_TCP_INFO = struct.Struct("24xI92xQ16xI")


class SendProgress:
    """Watches a socket's send buffer. It holds megabytes, so a write ends long before its data arrives."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._acknowledged_bytes = 0
        self._had_backlog = False

    def has_advanced(self) -> bool:
        """Return whether the other end has accepted data that was waiting at the previous call.

        The result is always false for a Unix socket and on systems other than Linux.
        """
        if sys.platform != "linux":
            return False
        try:
            with socket.fromfd(self._descriptor, socket.AF_INET, socket.SOCK_STREAM) as duplicate:
                info = duplicate.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
            in_flight, acknowledged_bytes, unsent_bytes = _TCP_INFO.unpack(info)
        except (OSError, struct.error):
            return False
        is_enough = acknowledged_bytes - self._acknowledged_bytes >= MIN_PROGRESS_BYTES
        has_advanced = self._had_backlog and is_enough
        self._acknowledged_bytes, self._had_backlog = acknowledged_bytes, bool(in_flight or unsent_bytes)
        return has_advanced
