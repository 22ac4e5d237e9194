"""Common code of the soak test's client processes."""

import argparse
import asyncio
import random
import time
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any, TypeVar

from launch.soak.journal import Entry, EntryKind, Journal, JournalReader
from launch.soak.plan import (
    FENCING_SECONDS,
    Role,
)

BATCH_MESSAGES = 200
BATCH_SECONDS = 0.3
START_SECONDS = 60.0
BLOCK_SECONDS = 0.1
BLOCK_INTERVAL_SECONDS = 2.0
POLL_INTERVAL_SECONDS = 0.1
TRANSACTION_PROPERTY = "transaction"
M = TypeVar("M")


def identify(message: Any) -> tuple[str, int]:
    """Return the key and the number that a message's value names."""
    key, _, number = message.value.decode().rpartition(":")
    return key, int(number)


class ClientContext:
    """The options and journal of a client process. SIGTERM sets `stopping`, and SIGUSR1 sets `hanging`."""

    def __init__(self, options: argparse.Namespace) -> None:
        self.name: str = options.name
        self.role: Role = options.role
        self.input_topic: str = options.input_topic
        self.urls: str = options.urls
        self.token: str = options.token_file.read_text().strip()
        self.rate: float = options.rate
        self._journal_path: Path = options.journal
        self.journal = Journal(options.journal)
        self.stopping = asyncio.Event()
        self.hanging = asyncio.Event()
        self._starving = False
        self._block_at = 0.0

    def read_history(self) -> Sequence[Entry]:
        return JournalReader(self._journal_path).read()

    async def take_over(self) -> None:
        """Wait for the replaced process, if any, to exit. Only the server's fencing makes it do so."""
        self.journal.write(EntryKind.JOINED, None)
        await self.expect(self.journal.try_lock, "a replaced consumer kept running")
        self.journal.write(EntryKind.STARTED, None)

    async def expect(self, condition: Callable[[], bool], violation: str) -> None:
        deadline = time.monotonic() + FENCING_SECONDS
        while not condition():
            if time.monotonic() > deadline:
                self.journal.write(EntryKind.VIOLATION, violation)
                return
            await asyncio.sleep(POLL_INTERVAL_SECONDS)

    def _handle_slowly(self) -> None:
        """Sometimes block the event loop, and check that it runs again before the next message."""
        if self._starving:
            self.journal.write(EntryKind.VIOLATION, "receive did not yield after a blocking handler")
        if time.monotonic() >= self._block_at:
            self._block_at = time.monotonic() + random.expovariate(1 / BLOCK_INTERVAL_SECONDS)
            time.sleep(BLOCK_SECONDS)
            self._starving = True
            asyncio.get_running_loop().call_soon(setattr, self, "_starving", False)

    def record_received(self, message: Any) -> None:
        key, number = identify(message)
        if transaction_id := message.properties.get(TRANSACTION_PROPERTY):
            self.journal.write(EntryKind.READ, [transaction_id, key, number])
        position = message.message_id.segment_id, message.message_id.offset
        self.journal.record_received(key, number, position)

    async def receive_batch(self, receive: Callable[[float], Awaitable[M]]) -> list[M]:
        """Receive and record messages until the batch is full, its time is up or the client is stopping."""
        batch: list[M] = []
        deadline = asyncio.get_running_loop().time() + BATCH_SECONDS
        while len(batch) < BATCH_MESSAGES and not self.stopping.is_set():
            remaining_seconds = deadline - asyncio.get_running_loop().time()
            if remaining_seconds <= 0:
                break
            try:
                message = await receive(remaining_seconds)
            except TimeoutError:
                break
            self.record_received(message)
            self._handle_slowly()
            batch.append(message)
        return batch
