"""Serve a request that takes minutes and has a body too large for memory.

Its view starts before the body is read, so an unauthorized caller is refused at once. The view is ordinary
synchronous code that calls `pause` every few milliseconds. Each pause charges the tenant, gives up the
database connection and the request's place, and queues again like a new request.
"""

import asyncio
import json
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import CancelledError
from functools import partial
from time import monotonic, sleep
from typing import Any, Protocol

from django.http import HttpRequest

from scalable.api.core.request import body_limit_seconds, get_scope
from scalable.domain.errors import BodyTooSlow, UploadStopped
from scalable.node import fairness
from scalable.node.fairness import Metered, Reservation
from scalable.utils.limited_process import cpu_time
from scalable.utils.threads import release_before_waiting

TRANSFER_KEY = "scalable.transfer"
CHUNK_BYTES = 256 * 1024
LINES_TYPE = "application/x-ndjson"
_REPORT_HEADERS = [
    (b"content-type", LINES_TYPE.encode()),
    (b"cache-control", b"no-store"),
    (b"x-content-type-options", b"nosniff"),
    (b"x-accel-buffering", b"no"),  # Otherwise nginx holds the lines back.
]

_Message = dict[str, Any]


class Transfer(Protocol):
    """The connection, as a view sees it. Each method raises UploadStopped if the client is gone."""

    def read(self) -> bytes:
        """Return the next part of the body, which is empty at the end. Raises BodyTooSlow."""

    def pause(self, seconds: float = 0) -> None:
        """Let other requests run, and wait for the tenant's next time slice."""

    def report(self, progress: Mapping[str, object]) -> None:
        """Send a line of JSON. The status is then 200, and the view's response becomes the last line."""


def get_transfer(request: HttpRequest) -> Transfer:
    transfer: Transfer | None = get_scope(request).get(TRANSFER_KEY)
    return transfer or _BufferedTransfer(request)


class _BufferedTransfer:
    """For Django's own handlers, which have read the body and do not share out time."""

    def __init__(self, request: HttpRequest) -> None:
        self.read = partial(request.read, CHUNK_BYTES)

    def pause(self, seconds: float = 0) -> None:
        sleep(seconds)

    def report(self, progress: Mapping[str, object]) -> None:
        """Do nothing, because such a handler sends only complete responses."""


class NodeTransfer:
    """Passes each call of the view's thread to the event loop. The handler sets `running` first."""

    running: Reservation

    def __init__(
        self, receive: Callable[[], Awaitable[_Message]], send: Callable[[_Message], Awaitable[None]]
    ) -> None:
        self._receive = receive
        self._send = send
        self._loop = asyncio.get_running_loop()

        self._size_bytes = 0
        self._waited_seconds = 0.0
        """The time spent waiting for the body. The node's own delays do not count against the client."""
        self._disconnect: asyncio.Future[_Message] | None = None
        """Exists once the body is complete."""
        self._step: asyncio.Task[Any] | None = None
        self._is_closed = False
        self.has_reported = False

        self._resumed_at: float | None = None
        self.charged_seconds = 0.0

    # On the view's thread

    def read(self) -> bytes:
        return b"" if self._disconnect else self._call(self._read)

    def pause(self, seconds: float = 0) -> None:
        self._call(partial(asyncio.sleep, seconds))

    def report(self, progress: Mapping[str, object]) -> None:
        self._call(partial(self.send_line, json.dumps(progress).encode()))

    def _call[T](self, wait: Callable[[], Awaitable[T]]) -> T:
        if self._is_closed:
            raise UploadStopped

        release_before_waiting()
        cpu_seconds = 0 if self._resumed_at is None else cpu_time() - self._resumed_at
        step = Metered(self._take_step(wait, cpu_seconds))
        try:
            return asyncio.run_coroutine_threadsafe(step, self._loop).result()
        except CancelledError:
            raise UploadStopped from None
        finally:
            self._resumed_at = cpu_time()

    # On the event loop

    async def _take_step[T](self, wait: Callable[[], Awaitable[T]], cpu_seconds: float) -> T:
        self._step = asyncio.current_task()
        self.running.caller.allocation.charge(cpu_seconds)
        self.charged_seconds += cpu_seconds
        if self._is_closed or (self._disconnect and self._disconnect.done()):
            raise UploadStopped

        result = await wait()

        fairness.set_refusable(False)  # The number of transfers is limited instead.
        if self.running.amount:
            await self.running.caller.wait_for_time_slice()
        else:
            await self.running.acquire()
        return result

    async def _read(self) -> bytes:
        while True:
            started_at = monotonic()
            limit_seconds = body_limit_seconds(self._size_bytes)
            # A client that has sent much may not keep its place for hours by falling silent.
            timeout_seconds = min(limit_seconds - self._waited_seconds, body_limit_seconds(0))
            try:
                async with asyncio.timeout(timeout_seconds):
                    message = await self._receive()
            except TimeoutError:
                waited_seconds = round(self._waited_seconds + timeout_seconds, 1)
                raise BodyTooSlow(size_bytes=self._size_bytes, limit_seconds=waited_seconds) from None
            self._waited_seconds += monotonic() - started_at

            if message["type"] == "http.disconnect":
                raise UploadStopped
            if not message.get("more_body", False):
                self._disconnect = asyncio.ensure_future(self._receive())

            chunk: bytes = message.get("body", b"")
            self._size_bytes += len(chunk)
            if chunk or self._disconnect:
                return chunk

    async def send_line(self, line: bytes, *, is_last: bool = False) -> None:
        if not self.has_reported:
            self.has_reported = True
            await self._send({"type": "http.response.start", "status": 200, "headers": _REPORT_HEADERS})
        await self._send({"type": "http.response.body", "body": line + b"\n", "more_body": not is_last})

    def close(self) -> None:
        """Make the view stop at its next call, if it is still running."""
        self._is_closed = True
        for waiting in (self._step, self._disconnect):
            if waiting is not None:
                waiting.cancel()
