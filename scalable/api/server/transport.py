"""Parse incoming data in slices so that one connection cannot monopolize the event loop.

Uvicorn alone parses everything it has read, even 50,000 empty frames, before it serves another connection.
"""

import asyncio
import socket
import struct
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from scalable.wire.transport import SendMonitor

SLICE_BYTES = 8_192
TURN_SECONDS = 0.002
"""How long one connection may parse before it yields to the event loop."""

NO_LINGERING = struct.pack("ii", 1, 0)


class PacedTransport:
    """Wraps a transport and passes the data given to `receive` to a callback in slices.

    If `close_timeout_seconds` is set, a close that takes longer aborts the connection.
    """

    def __init__(
        self,
        transport: asyncio.Transport,
        loop: asyncio.AbstractEventLoop,
        on_data: Callable[[bytes], None],
        *,
        close_timeout_seconds: float | None = None,
    ) -> None:
        self.raw = transport
        self.write = transport.write  # Avoid `__getattr__` on the hot path.
        self.resumed_at = loop.time()
        self.opaque_bytes = 0
        """How many of the next bytes the callback only has to copy. They do not count towards a slice."""
        self._loop, self._on_data, self._close_timeout_seconds = loop, on_data, close_timeout_seconds
        self._buffer = bytearray()
        self._is_paused = self._is_raw_paused = False
        self._next_read: asyncio.Handle | None = None
        self._abort_timer: asyncio.TimerHandle | None = None

    def __getattr__(self, name: str) -> Any:
        return getattr(self.raw, name)

    @property
    def is_paused(self) -> bool:
        return self._is_paused

    def receive(self, data: bytes) -> None:
        if self._buffer or self._is_paused or len(data) > self.opaque_bytes + SLICE_BYTES:
            self._buffer += data
            if self._next_read is None:
                self._read()
        else:
            self._on_data(data)

    def pause_reading(self) -> None:
        """Pause parsing. Reading from the network stops only when more data arrives.

        Uvicorn pauses after every WebSocket message, which would otherwise cost two system calls each time.
        """
        self._is_paused = True

    def resume_reading(self) -> None:
        self._is_paused = False
        self.resumed_at = self._loop.time()
        if self._buffer:
            self._schedule()
        else:
            self._resume_raw()

    def close(self) -> None:
        self.raw.close()
        if self._close_timeout_seconds is not None and self._abort_timer is None:
            self._abort_timer = self._loop.call_later(self._close_timeout_seconds, self.raw.abort)

    def reset(self) -> None:
        """Reset the connection, discarding unsent data in this process and in the kernel."""
        raw_socket = self.raw.get_extra_info("socket")
        with suppress(OSError, ValueError):  # The error for a closed socket depends on the event loop.
            if raw_socket is not None:
                raw_socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, NO_LINGERING)
        self.raw.abort()

    def watch_sending(self) -> Callable[[], bool]:
        """Return a function that tells whether the client has accepted waiting data since the last call."""
        raw_socket = self.raw.get_extra_info("socket")
        monitor = SendMonitor(-1 if raw_socket is None else raw_socket.fileno())
        monitor.has_advanced()
        return monitor.has_advanced

    def release(self) -> None:
        """Discard buffered input and cancel timers after a disconnect or a protocol upgrade."""
        self._buffer.clear()
        for handle in (self._next_read, self._abort_timer):
            if handle is not None:
                handle.cancel()

    def _read(self) -> None:
        self._next_read = None
        ends_at = self._loop.time() + TURN_SECONDS
        while self._buffer and not self._is_paused:
            if self.raw.is_closing():
                self._buffer.clear()
                return
            piece = bytes(memoryview(self._buffer)[: self.opaque_bytes + SLICE_BYTES])
            del self._buffer[: len(piece)]
            self._on_data(piece)
            if self._loop.time() >= ends_at:
                break
        self._update_flow_control()

    def _update_flow_control(self) -> None:
        if self._buffer:
            self._pause_raw()
            if not self._is_paused:
                self._schedule()
        elif not self._is_paused:
            self._resume_raw()

    def _schedule(self) -> None:
        if self._next_read is None:
            self._next_read = self._loop.call_soon(self._read)

    def _pause_raw(self) -> None:
        if not self._is_raw_paused and not self.raw.is_closing():
            self._is_raw_paused = True
            self.raw.pause_reading()

    def _resume_raw(self) -> None:
        if self._is_raw_paused and not self.raw.is_closing():
            self._is_raw_paused = False
            self.raw.resume_reading()
