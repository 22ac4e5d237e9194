"""Tell a consumer how the transactions that have reserved its messages have ended.

A transaction *reserves* a message by acknowledging it. The acknowledgement counts only after the commit.
"""

import asyncio
from collections.abc import Callable, Iterable
from typing import Generic, TypeVar
from uuid import UUID

from scalable.api.sessions.lifetime import Lifetime
from scalable.node.runtime import node
from scalable.services import transactions

T = TypeVar("T")

POLL_SECONDS = 0.25


class OutcomeWatcher(Generic[T]):
    """Polls, because a transaction can end on any node. `on_end` gets the committed and the aborted items."""

    def __init__(self, consumer: Lifetime, on_end: Callable[[list[T], list[T]], None]) -> None:
        self._consumer = consumer
        self._on_end = on_end
        self.reserved: dict[UUID, list[T]] = {}
        """The watched transactions, each with the items that `on_end` gets when the transaction has ended."""
        self._polling: asyncio.Task[None] | None = None

    def add(self, transaction: UUID, items: Iterable[T]) -> None:
        self.reserved.setdefault(transaction, []).extend(items)
        if self._polling is None or self._polling.done():
            self._polling = self._consumer.spawn(self._poll())

    async def check(self) -> None:
        """Pass the items of the transactions that have ended by now to `on_end`, and stop watching those."""
        if not self.reserved:
            return

        states = await node.call(transactions.read_states, list(self.reserved))

        committed: list[T] = []
        aborted: list[T] = []
        # A concurrent call may have reported a transaction during the query, so `pop` needs a default.
        for transaction, state in states.items():
            if state == "COMMITTED":
                committed += self.reserved.pop(transaction, ())
            elif state != "OPEN":
                aborted += self.reserved.pop(transaction, ())

        self._on_end(committed, aborted)

    async def _poll(self) -> None:
        while self.reserved:
            await asyncio.sleep(POLL_SECONDS)
            await self.check()
