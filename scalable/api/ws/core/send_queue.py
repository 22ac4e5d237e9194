"""The bounded queue of outgoing frames of a WebSocket.

The queue has two limits. Beyond its *capacity*, senders that can wait do so, as deliveries do. Control frames
cannot wait, so they may use some *headroom* beyond that. If the headroom is full too, the client is too slow.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from time import monotonic
from typing import NamedTuple

from scalable.domain.errors import ReaderTooSlow
from scalable.node import memory
from scalable.node.fairness import Reservation

DEFAULT_MAX_FRAMES = 256
DEFAULT_MAX_BYTES = 4 * 1024 * 1024
HEADROOM_FRAMES = 1024
"""Extra capacity for control frames, which cannot wait as deliveries do."""


class CloseRequest(NamedTuple):
    """The code and reason to close the socket with."""

    code: int
    reason: str


@dataclass(frozen=True, slots=True)
class ExpiringFrame:
    """A frame that is discarded if it is still queued at `deadline` (monotonic seconds)."""

    frame: bytes
    deadline: float
    on_late: Callable[[], None]

    def __len__(self) -> int:
        return len(self.frame)

    def unless_expired(self) -> bytes | None:
        """Return the frame. After the deadline, call `on_late` and return None instead."""
        if monotonic() < self.deadline:
            return self.frame
        self.on_late()
        return None


Entry = str | bytes | ExpiringFrame


class SendQueue:
    """A FIFO queue, bounded in frames and bytes, that a single writer task drains."""

    def __init__(
        self, *, max_frames: int = DEFAULT_MAX_FRAMES, max_bytes: int = DEFAULT_MAX_BYTES, headroom: int = 0
    ) -> None:
        self._max_frames = max_frames
        self.max_bytes = max_bytes
        self._hard_frames = max_frames + headroom

        self._frames: deque[Entry] = deque()
        self._bytes = 0
        self.reservation: Reservation | None = None
        """Counts the queued bytes against the limits of the client, once that is known."""
        self._close_request: CloseRequest | None = None

        self._taker: asyncio.Future[None] | None = None
        """The writer task waits on this for a frame."""
        self._waiters: deque[asyncio.Future[None]] = deque()
        """The senders that wait for capacity, in the order of their arrival."""

    def __len__(self) -> int:
        return len(self._frames)

    @property
    def has_capacity(self) -> bool:
        return len(self._frames) < self._max_frames and self._bytes < self.max_bytes

    @property
    def close_request(self) -> CloseRequest | None:
        """The requested close, if any. Once it is set, new frames are ignored."""
        return self._close_request

    def put(self, frame: Entry, *, force: bool = False) -> None:
        """Queue a frame. Raises ReaderTooSlow if the queue is full, unless `force` is set."""
        if self._close_request is not None:
            return
        if not force and len(self._frames) >= self._hard_frames:
            raise ReaderTooSlow(limit=self._hard_frames)

        self._frames.append(frame)
        self._resize(self._bytes + len(frame))
        self._wake_taker()

    async def put_when_ready(self, frame: Entry) -> None:
        """Wait for capacity, then queue a frame. Callers are served in arrival order."""
        if self._close_request is None and (self._waiters or not self.has_capacity):
            await self._wait_for_capacity()
        self.put(frame, force=True)

    async def wait_until_ready(self) -> None:
        """Wait for capacity, for a caller that decides only then what to queue."""
        if self._close_request is None and (self._waiters or not self.has_capacity):
            await self._wait_for_capacity()
            self._wake_waiter()  # This caller may queue nothing, and then no `take` would wake the next.

    def end(self, close_request: CloseRequest, *, drop: bool = False) -> None:
        """Close after the queued frames, or discard them if `drop` is set. The first close code wins."""
        if drop:
            self._frames.clear()
            self._resize(0)
        if self._close_request is None:
            self._close_request = close_request

        self._wake_taker()
        while self._waiters:
            self._wake_waiter()

    def end_with(self, frame: str | bytes, close_request: CloseRequest) -> None:
        """Replace the queued frames with `frame`, then close."""
        self.end(close_request, drop=True)
        self._frames.append(frame)
        self._resize(len(frame))

    async def take(self) -> Entry | CloseRequest:
        """Wait for the next frame. After the last one, return the close request."""
        while not self._frames:
            if self._close_request is not None:
                return self._close_request
            self._taker = asyncio.get_running_loop().create_future()
            await self._taker

        frame = self._frames.popleft()
        self._resize(self._bytes - len(frame))

        if self._waiters and self.has_capacity:
            self._wake_waiter()
        return frame

    def _resize(self, size_bytes: int) -> None:
        self._bytes = size_bytes
        if self.reservation is not None:
            self.reservation.resize(size_bytes if size_bytes > memory.FREE_BYTES else 0)

    async def _wait_for_capacity(self) -> None:
        waiter = asyncio.get_running_loop().create_future()
        self._waiters.append(waiter)
        try:
            await waiter
        except asyncio.CancelledError:
            if waiter.done() and not waiter.cancelled():  # Pass on the wake-up that this task cannot use.
                self._wake_waiter()
            raise

    def _wake_taker(self) -> None:
        if self._taker is not None and not self._taker.done():
            self._taker.set_result(None)

    def _wake_waiter(self) -> None:
        while self._waiters:
            waiter = self._waiters.popleft()
            if not waiter.done():
                waiter.set_result(None)
                return
