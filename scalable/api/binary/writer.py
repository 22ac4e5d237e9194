"""Write the frames of a connection, and bound what waits for a slow client."""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress

from django.conf import settings

from scalable.domain.errors import ReaderTooSlow, ScalableError
from scalable.node import memory
from scalable.wire.transport import SendMonitor

HIGH_WATER_BYTES = 1024 * 1024
"""Deliveries wait while this much is unsent."""
MAX_BACKLOG_BYTES = 16 * 1024 * 1024
"""Other commands cannot wait. A client is dropped after this much of them was added above the high water."""
RECOUNT_SECONDS = 0.05
"""A transport does not report that its buffer has become empty."""


class FrameWriter:
    """Sends all frames of one loop iteration with one system call."""

    def __init__(self, stream: asyncio.StreamWriter, on_stalled: Callable[[ScalableError], None]) -> None:
        self._stream = stream
        self._transport = stream.transport
        self._transport.set_write_buffer_limits(HIGH_WATER_BYTES, HIGH_WATER_BYTES // 2)
        self._on_stalled = on_stalled
        self._loop = asyncio.get_running_loop()
        self.is_closed = False

        self._parts: list[bytes] = []
        self._queued_bytes = 0
        """The size of `_parts`, which the transport has not got yet."""
        self._written_bytes = 0
        """All that the transport has got so far."""
        self._backlog_bytes = 0
        """The size of the commands, other than deliveries, that were added above the high water."""
        self._backlog_frames = 0
        self.reservation = memory.outgoing.reservation()
        """Counts the unsent bytes against the client's limits."""

        self._timer: asyncio.TimerHandle | None = None
        self._recount: asyncio.TimerHandle | None = None

    @property
    def has_capacity(self) -> bool:
        return self._queued_bytes + self._unsent_bytes <= HIGH_WATER_BYTES

    @property
    def _unsent_bytes(self) -> int:
        return 0 if self._transport.is_closing() else self._transport.get_write_buffer_size()

    def write(self, parts: Sequence[bytes], *, is_delivery: bool) -> None:
        if self.is_closed or not parts:
            return

        if not self._parts:
            self._loop.call_soon(self._flush)
        size_bytes = sum(map(len, parts))
        self._parts += parts
        self._queued_bytes += size_bytes
        if self._queued_bytes > memory.FREE_BYTES:
            self.reservation.resize(self._queued_bytes + self._unsent_bytes)

        if self.has_capacity:
            self._backlog_bytes = self._backlog_frames = 0
        elif not is_delivery:
            self._backlog_bytes += size_bytes
            self._backlog_frames += len(parts)
            if self._backlog_bytes - size_bytes > MAX_BACKLOG_BYTES:
                self._drop()

    async def wait_until_ready(self) -> None:
        while not self.has_capacity:
            self._flush()
            with suppress(OSError):  # The connection's reader reports the disconnect.
                await self._stream.drain()
            await asyncio.sleep(0)  # `drain` does not yield unless the transport has paused.

    def close(self) -> None:
        """Hand the queued frames to the kernel, and discard those that it cannot take."""
        self._flush()
        self.is_closed = True
        self.reservation.release()

        for timer in (self._timer, self._recount):
            if timer is not None:
                timer.cancel()

        if self._unsent_bytes:
            self._transport.abort()
        else:
            self._transport.close()

    def _flush(self) -> None:
        parts = self._parts
        self._parts = []
        self._queued_bytes = 0

        if parts and not self._transport.is_closing():
            data = b"".join(parts)
            self._transport.write(data)
            self._written_bytes += len(data)
            if self._timer is None:
                self._watch(None)

        self._count_unsent()

    def _count_unsent(self) -> None:
        self.reservation.resize(self._queued_bytes + self._unsent_bytes)
        if self.reservation.amount and self._recount is None:
            self._recount = self._loop.call_later(RECOUNT_SECONDS, self._count_again)

    def _count_again(self) -> None:
        self._recount = None
        self._count_unsent()

    def _watch(self, monitor: SendMonitor | None) -> None:
        """Plan a check that the client is still reading."""
        sent_bytes = self._written_bytes - self._unsent_bytes

        seconds: float = settings.SCALABLE_SOCKET_SEND_SECONDS
        # The first check only finds out whether there is a backlog, so that a fast client costs no monitor.
        if monitor is None:
            seconds /= 10
        if not memory.outgoing.has_room(self.reservation.caller):
            seconds = min(seconds, memory.STALL_SECONDS)

        self._timer = self._loop.call_later(seconds, self._check_progress, sent_bytes, monitor)

    def _check_progress(self, sent_bytes: int, monitor: SendMonitor | None) -> None:
        self._timer = None
        if not self._unsent_bytes:
            return

        if monitor is None:
            monitor = SendMonitor(self._transport.get_extra_info("socket").fileno())
            monitor.has_advanced()  # The next call compares with this one.
        elif not monitor.has_advanced() and self._written_bytes - self._unsent_bytes <= sent_bytes:
            self._drop()
            return

        self._watch(monitor)

    def _drop(self) -> None:
        self._transport.abort()
        self._on_stalled(ReaderTooSlow(limit=self._backlog_frames))
