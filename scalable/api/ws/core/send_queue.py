"""What waits to be sent on one socket: bounded in frames and bytes, in order.

The way out to the server: a frame that it takes at once costs no task and no turn of the loop.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Generator
from dataclasses import dataclass
from time import monotonic
from typing import Any, NamedTuple

from scalable.domain.errors import ReaderTooSlow

DEFAULT_MAX_FRAMES = 256
DEFAULT_MAX_BYTES = 4 * 1024 * 1024
HEADROOM_FRAMES = 1024
"""How many frames that cannot wait (answers, pushes) may stand above the limit at which deliveries wait."""


class Ending(NamedTuple):
    """The last thing that is sent: a close with its code."""

    code: int
    reason: str


@dataclass(frozen=True, slots=True)
class Perishable:
    """A frame that must not leave after `deadline` (monotonic seconds): `on_late` is called instead."""

    frame: bytes
    deadline: float
    on_late: Callable[[], None]

    def __len__(self) -> int:
        return len(self.frame)

    def if_in_time(self) -> bytes | None:
        """The frame, or None when it is too late for it, which whoever made it is told."""
        if monotonic() < self.deadline:
            return self.frame
        self.on_late()
        return None


Entry = str | bytes | Perishable


class SendQueue:
    """Frames in order; bulky ones wait for room, the others go in at once or find the reader too slow."""

    def __init__(
        self, *, max_frames: int = DEFAULT_MAX_FRAMES, max_bytes: int = DEFAULT_MAX_BYTES, headroom: int = 0
    ) -> None:
        self._max_frames = max_frames
        self._max_bytes = max_bytes
        self._hard_frames = max_frames + headroom
        self._frames: deque[Entry] = deque()
        self._bytes = 0
        self._ending: Ending | None = None
        self._filled = asyncio.Event()
        self._waiters: deque[asyncio.Future[None]] = deque()

    def __len__(self) -> int:
        return len(self._frames)

    @property
    def is_idle(self) -> bool:
        """True when nothing waits and the end is not decided: a frame may go past this box."""
        return not self._frames and self._ending is None

    @property
    def has_room(self) -> bool:
        """True while a bulky frame need not wait."""
        return len(self._frames) < self._max_frames and self._bytes < self._max_bytes

    @property
    def ending(self) -> Ending | None:
        """How the socket ends, once that is decided; nothing is taken in from then on."""
        return self._ending

    def put(self, frame: Entry) -> None:
        """Take a frame in; raises ReaderTooSlow when too many wait already."""
        if self._ending is not None:
            return
        if len(self._frames) >= self._hard_frames:
            raise ReaderTooSlow(limit=self._hard_frames)
        self._frames.append(frame)
        self._bytes += len(frame)
        self._filled.set()

    async def put_when_room(self, frame: Entry) -> None:
        """Take a bulky frame in as soon as there is room; waiters go in the order in which they came."""
        if self._ending is None and (self._waiters or not self.has_room):
            await self._turn()
        self.put(frame)

    def end(self, ending: Ending, *, drop: bool = False) -> None:
        """Send what waits (or drop it), then close; the first ending stands."""
        if drop:
            self._frames.clear()
            self._bytes = 0
        if self._ending is None:
            self._ending = ending
        self._filled.set()
        while self._waiters:
            self._wake_waiter()

    def end_with(self, frame: str | bytes, ending: Ending) -> None:
        """Drop what waits, send this frame, then close; the first ending stands."""
        self.end(ending, drop=True)
        self._frames.append(frame)
        self._bytes = len(frame)

    async def take(self) -> Entry | Ending:
        """The next frame, or the ending behind the last one."""
        while not self._frames:
            if self._ending is not None:
                return self._ending
            self._filled.clear()
            await self._filled.wait()
        frame = self._frames.popleft()
        self._bytes -= len(frame)
        if self._waiters and self.has_room:
            self._wake_waiter()
        return frame

    async def _turn(self) -> None:
        waiter = asyncio.get_running_loop().create_future()
        self._waiters.append(waiter)
        try:
            await waiter
        except asyncio.CancelledError:
            if (
                waiter.done() and not waiter.cancelled()
            ):  # woken and cancelled at once: the turn is the next one's
                self._wake_waiter()
            raise

    def _wake_waiter(self) -> None:
        while self._waiters:
            waiter = self._waiters.popleft()
            if not waiter.done():
                waiter.set_result(None)
                return


Message = dict[str, Any]
Send = Callable[[Message], Awaitable[None]]

PEER_IS_GONE = (OSError, RuntimeError)
"""What servers raise for a peer that left or is about to; its disconnect message follows."""


class FrameWriter:
    """One message after the other; nearly always the server takes it without waiting.

    When it makes us wait, a task carries on, `busy_since` says since when (loop time, seconds), and
    `on_stall` is called once.
    """

    def __init__(self, send: Send, *, on_stall: Callable[[], None]) -> None:
        self._send = send
        self._on_stall = on_stall
        self._stalled: asyncio.Task[None] | None = None
        self._awaited = False
        self.busy_since: float | None = None

    @property
    def is_free(self) -> bool:
        """True when a message can be started, and none waits to be the next."""
        return self._stalled is None and not self._awaited

    def start(self, message: Message) -> None:
        """Send a message: it has left when this returns, or a task carries on; the lane must be free."""
        sending = self._deliver(message)
        try:
            waits_for = sending.send(None)
        except StopIteration:
            return
        self.busy_since = asyncio.get_running_loop().time()
        self._stalled = asyncio.create_task(self._carry_on(sending, waits_for))
        self._on_stall()

    async def send(self, message: Message) -> None:
        """Send a message and wait until it has left."""
        await self.turn()
        self.start(message)
        if self._stalled is not None:
            await self._stalled

    async def turn(self) -> None:
        """Wait until the lane is free; a message that is started without another wait is the next one."""
        if self._stalled is None:
            return
        # Between the end of what stalled and our turn of the loop, nobody may go ahead.
        self._awaited = True
        try:
            await self._stalled
        finally:
            self._awaited = False

    async def close(self) -> None:
        """Give up what has not left."""
        if self._stalled is not None:
            self._stalled.cancel()
            await asyncio.gather(self._stalled, return_exceptions=True)

    async def _deliver(self, message: Message) -> None:
        try:
            await self._send(message)
        except PEER_IS_GONE:
            return

    async def _carry_on(self, sending: Coroutine[Any, None, None], waits_for: Any) -> None:
        try:
            await _Rest(sending, waits_for)
        finally:
            sending.close()
            self._stalled, self.busy_since = None, None


class _Rest:
    """What is left of a coroutine that was begun by hand and waits for a future."""

    def __init__(self, begun: Coroutine[Any, None, None], waits_for: Any) -> None:
        self._begun = begun
        self._waits_for = waits_for

    def __await__(self) -> Generator[Any, None, None]:
        yield self._waits_for
        yield from self._begun.__await__()
