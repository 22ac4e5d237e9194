"""Parse incoming data in slices so that one connection cannot monopolize the event loop.

Uvicorn alone parses everything it has read, even 50,000 empty frames, before it serves another connection.
The connections of one tenant also share a time slice, so that many of them get no more time than one.
"""

import asyncio
import socket
import struct
from collections.abc import Callable
from contextlib import suppress
from time import monotonic
from typing import Any

from scalable.domain.errors import TooManyRequests
from scalable.node import fairness, memory
from scalable.node.fairness import TIME_SLICE_SECONDS, Caller
from scalable.wire.transport import SendMonitor

SLICE_BYTES = 8_192

NO_LINGERING = struct.pack("ii", 1, 0)


class FairTransport:
    """Wraps a transport and passes the data given to `receive` to a callback in slices.

    If `close_timeout_seconds` is set, a close that takes longer aborts the connection. `on_overflow` must
    end the connection when its caller has too much unread input. By default, the connection is aborted.
    """

    def __init__(
        self,
        transport: asyncio.Transport,
        loop: asyncio.AbstractEventLoop,
        on_data: Callable[[bytes], None],
        *,
        close_timeout_seconds: float | None = None,
        on_overflow: Callable[[TooManyRequests], None] | None = None,
    ) -> None:
        self.raw = transport
        self.write = transport.write  # Avoid `__getattr__` on the hot path.
        self._loop = loop
        self._on_data = on_data
        self._on_overflow = on_overflow or (lambda _: transport.abort())

        self._buffer = bytearray()
        self._unread = memory.unread.reservation(fairness.NODE)
        """The memory of `_buffer`, reserved for the connection's caller."""
        self.opaque_bytes = 0
        """How many of the next bytes the callback only has to copy. They do not count towards a slice."""

        self._is_paused = False
        """Whether the protocol has called `pause_reading`."""
        self._is_held = False
        """Whether the protocol has called `hold`, to wait for memory."""
        self._is_scheduled = False
        """Whether the connection is queued for its tenant's next time slice."""
        self._is_raw_paused = False
        """Whether reading from the network has stopped."""
        self.resumed_at = loop.time()
        """When parsing last continued after a pause or a wait, on the event loop's clock."""
        self._next_read: asyncio.Handle | None = None

        self._close_timeout_seconds = close_timeout_seconds
        self._abort_timer: asyncio.TimerHandle | None = None

    def __getattr__(self, name: str) -> Any:
        return getattr(self.raw, name)

    @property
    def is_paused(self) -> bool:
        return self._is_paused or self._is_held

    @property
    def is_waiting(self) -> bool:
        """Whether the connection waits for memory or a time slice, and not for the client or the callback."""
        return self._is_held or self._is_scheduled

    @property
    def has_unread(self) -> bool:
        return bool(self._buffer)

    @property
    def caller(self) -> Caller:
        return self._unread.caller

    def attribute(self, caller: Caller) -> None:
        """Charge `caller` for the unread input and for the time that parsing takes."""
        self._unread.release()
        self._unread.caller = caller
        self._count_unread()

    def receive(self, data: bytes) -> None:
        allocation = self.caller.allocation
        must_buffer = (
            self._buffer
            or self.is_paused
            or len(data) > self.opaque_bytes + SLICE_BYTES
            or allocation.must_wait
        )
        if not must_buffer:
            started_at = monotonic()
            self._on_data(data)
            allocation.charge_loop(started_at)
            return

        self._buffer += data
        if self._next_read is None:
            self._read()
        else:
            self._update_flow_control()

    def hold(self) -> None:
        """Pause parsing until `proceed`, whatever `pause_reading` and `resume_reading` ask for."""
        self._is_held = True

    def proceed(self) -> None:
        self._is_held = False
        self._resume()

    def pause_reading(self) -> None:
        """Pause parsing. Reading from the network stops only when more data arrives.

        Uvicorn pauses after every WebSocket message, which would otherwise cost two system calls each time.
        """
        self._is_paused = True

    def resume_reading(self) -> None:
        self._is_paused = False
        self._resume()

    def _resume(self) -> None:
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

    def stop_receiving(self) -> None:
        """Act as if the client had closed its side. Unsent data is still delivered."""
        raw_socket = self.raw.get_extra_info("socket")
        if raw_socket is None:
            return
        # The event loop's wrapper of the socket has no `shutdown`.
        with suppress(OSError, ValueError), raw_socket.dup() as duplicate:
            duplicate.shutdown(socket.SHUT_RD)

    def watch_sending(self) -> Callable[[], bool]:
        """Return a function that tells whether the client has accepted waiting data since the last call."""
        raw_socket = self.raw.get_extra_info("socket")
        monitor = SendMonitor(-1 if raw_socket is None else raw_socket.fileno())
        monitor.has_advanced()  # This takes the reading that the first real call compares with.
        return monitor.has_advanced

    def release(self) -> None:
        """Discard buffered input and cancel timers after a disconnect or a protocol upgrade."""
        self._buffer.clear()
        self._unread.release()
        for handle in (self._next_read, self._abort_timer):
            if handle is not None:
                handle.cancel()

    def _read(self) -> None:
        self._next_read = None
        if not (self._is_scheduled or self.is_paused):
            if self._buffer and self.caller.allocation.must_wait:
                self._is_scheduled = True
                self.caller.allocation.call_in_time_slice(self.caller, self._run_time_slice)
            else:
                self._parse_slices()
        self._update_flow_control()

    def _run_time_slice(self) -> None:
        self._is_scheduled = False
        self.resumed_at = self._loop.time()
        self._parse_slices()
        self._update_flow_control()

    def _parse_slices(self) -> None:
        allocation = self.caller.allocation
        started_at = monotonic()

        while self._buffer and not self.is_paused:
            if self.raw.is_closing():
                self._buffer.clear()
                break

            piece = bytes(memoryview(self._buffer)[: self.opaque_bytes + SLICE_BYTES])
            del self._buffer[: len(piece)]
            self._on_data(piece)

            if monotonic() - started_at >= TIME_SLICE_SECONDS:
                break

        allocation.charge_loop(started_at)

    def _update_flow_control(self) -> None:
        if self._buffer:
            self._pause_raw()
            if not (self.is_paused or self._is_scheduled):
                self._schedule()
        elif not self.is_paused:
            self._resume_raw()
        self._count_unread()

    def _count_unread(self) -> None:
        is_counted = len(self._buffer) > memory.FREE_BYTES and self.caller is not fairness.NODE
        try:
            self._unread.resize_or_refuse(len(self._buffer) if is_counted else 0)
        except TooManyRequests as error:
            self._buffer.clear()
            self._unread.release()
            self._on_overflow(error)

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
