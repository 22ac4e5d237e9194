"""This node's part of the subscriptions' rate limits. See docs/design/ordered-delivery.md#rate-limits.

A limit of 100 messages per second gives each message 10 ms. A node *books* the next free *slice* of time in
the database, waits for its start, and then has *credit* for that slice's messages. It hands the credit to its
consumers in *shares*. A delivery that exceeds the credit leaves a *debt*, which the next booking includes.
"""

import asyncio
from collections.abc import Mapping
from math import ceil
from time import monotonic
from typing import NamedTuple

from scalable.metadata import rate_limits
from scalable.node.executor import Call

SLICE_SECONDS = 0.125
CATCH_UP_SECONDS = 0.25
"""A node may book this much unused time, so that its round trips do not lower the rate."""
SHARE_SECONDS = 0.5
"""After this long, a consumer that has not spent its share probably had nothing to deliver."""
IDLE_SECONDS = 5.0
"""Credit that is older lapses. Otherwise all nodes would begin a replay with a burst."""
RECHECK_SECONDS = 1.0


class _Share(NamedTuple):
    messages: int
    expires_at: float


class Allowance:
    """The credit of one subscription on this node. Use it only on the event loop."""

    def __init__(self, subscription_id: int, messages_per_second: int, call: Call) -> None:
        self._subscription_id = subscription_id
        self.messages_per_second = messages_per_second
        self._call = call

        self.share_messages = 1
        """The size of the latest share, at which a delivery should end."""
        self._credit = 0
        self._usable_at = 0.0
        """When the latest slice starts."""
        self._used_at = 0.0
        self._shares: dict[object, _Share] = {}
        self._turn = asyncio.Lock()
        self._waiting_count = 0
        self._has_given_share = False

    async def wait(self, consumer: object) -> None:
        """Return when it is the consumer's turn, and set a share aside for it."""
        self._shares.pop(consumer, None)
        self._waiting_count += 1
        try:
            async with self._turn:
                available = await self._wait_for_credit()
                fair_share = self._slice_messages // (self._waiting_count + len(self._shares))
                self.share_messages = max(1, min(available, fair_share))
                self._shares[consumer] = _Share(self.share_messages, monotonic() + SHARE_SECONDS)
                self._has_given_share = True
        finally:
            self._waiting_count -= 1

    def spend(self, consumer: object, messages: int) -> None:
        # Such a delivery began under the previous limit. At this one, its debt could last for minutes.
        if not self._has_given_share:
            return

        self._shares.pop(consumer, None)
        self._credit -= messages
        self._used_at = monotonic()

    @property
    def _slice_messages(self) -> int:
        return ceil(self.messages_per_second * SLICE_SECONDS)

    async def _wait_for_credit(self) -> int:
        """Return how much of the credit is in no share, once that is at least one message."""
        if monotonic() - max(self._used_at, self._usable_at) > IDLE_SECONDS:
            self._credit = min(self._credit, 1)  # The last one spares an idle consumer further bookings.

        while True:
            await self._wait_for_slice()

            now = monotonic()
            self._shares = {holder: share for holder, share in self._shares.items() if share.expires_at > now}
            available = self._credit - sum(share.messages for share in self._shares.values())
            if available > 0:
                return available
            await self._book_slice()

    async def _book_slice(self) -> None:
        rate = self.messages_per_second
        debt = max(0, -self._credit)
        messages = debt + self._slice_messages
        # The time since the delivery that left the debt has paid for some of it.
        paid_seconds = min(debt / rate, monotonic() - self._used_at)

        self._usable_at = await self._book(messages, CATCH_UP_SECONDS + paid_seconds)
        self._credit += messages

    async def _wait_for_slice(self) -> None:
        while (remaining_seconds := self._usable_at - monotonic()) > 0:
            await asyncio.sleep(min(remaining_seconds, RECHECK_SECONDS))
            if remaining_seconds > RECHECK_SECONDS:  # A change of the limit cancels the bookings.
                self._usable_at = min(self._usable_at, await self._book(0, CATCH_UP_SECONDS))

    async def _book(self, messages: int, past_seconds: float) -> float:
        """Book messages, and return when the last slice of all bookings starts."""
        ahead_seconds = await self._call(
            rate_limits.book,
            self._subscription_id,
            messages,
            messages_per_second=self.messages_per_second,
            past_seconds=past_seconds,
        )
        return monotonic() + ahead_seconds - self._slice_messages / self.messages_per_second


class RateLimits:
    """The allowances of the limited subscriptions. Other subscriptions need no query."""

    def __init__(self, call: Call) -> None:
        self._call = call
        self._allowances: dict[int, Allowance] = {}

    def find(self, subscription_id: int) -> Allowance | None:
        return self._allowances.get(subscription_id)

    def apply(self, limits: Mapping[int, int]) -> None:
        """Limit exactly these subscriptions. One whose limit has changed starts without credit or debt."""
        allowances = {}
        for subscription_id, rate in limits.items():
            allowance = self._allowances.get(subscription_id)
            if allowance is None or allowance.messages_per_second != rate:
                allowance = Allowance(subscription_id, rate, self._call)
            allowances[subscription_id] = allowance
        self._allowances = allowances
