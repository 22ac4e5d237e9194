"""Limit a session's deliveries to the bytes that the consumer can buffer."""

import asyncio
from sys import maxsize

from scalable.wire.records.header import peek_uncompressed_bytes


class SendWindow:
    """Compares the bytes delivered in a session with the limit from `hello` and `window` frames.

    Both count the uncompressed bytes since the session opened, so the consumer makes room by raising the
    limit. Batches are delivered whole, so the total can exceed the limit by less than one batch.
    """

    def __init__(self, limit_bytes: int | None = None) -> None:
        self._limit_bytes = limit_bytes
        self._sent_bytes = 0
        self._moved = asyncio.Event()

    @property
    def is_open(self) -> bool:
        return self._limit_bytes is None or self._sent_bytes < self._limit_bytes

    @property
    def room_bytes(self) -> int:
        """The bytes after which a delivery should end. It is at least 1."""
        return maxsize if self._limit_bytes is None else max(1, self._limit_bytes - self._sent_bytes)

    def set_limit(self, limit_bytes: int | None) -> None:
        self._limit_bytes = limit_bytes
        self._moved.set()

    def on_delivery(self, batch: bytes) -> None:
        self._sent_bytes += peek_uncompressed_bytes(batch)

    def on_discarded(self, batch: bytes) -> None:
        """Undo `on_delivery` for a batch that was never sent."""
        self._sent_bytes -= peek_uncompressed_bytes(batch)
        self._moved.set()

    async def wait_until_open(self) -> None:
        while not self.is_open:
            self._moved.clear()
            await self._moved.wait()
