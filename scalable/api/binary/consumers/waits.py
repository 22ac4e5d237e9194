"""Keep serving an application that acknowledges only after further messages, such as every hundredth.

A handover or the end of a segment withholds just those messages. See docs/design/pulsar-consumers.md.
"""

import asyncio
import time
from collections.abc import Collection
from math import inf

from django.conf import settings

from scalable.api.binary.consumers.base import Consumer
from scalable.api.binary.consumers.cursor import Cursor, State
from scalable.api.binary.consumers.delivery import DeliveredEntry
from scalable.api.binary.consumers.stream import StreamConsumer
from scalable.domain.errors import AcknowledgementAwaited
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.node.runtime import node
from scalable.services.subscriptions import pins

PIN_SECONDS = 4.0
"""A client that acknowledges nothing of a range for this long may need more messages first, or never will."""
FEED_SECONDS = 15.0
"""The same for a handover. It leaves time to isolate stuck keys, which makes feeding unnecessary."""
MAX_FEEDING_SECONDS = 300.0
CHECK_SECONDS = 0.5
"""Acknowledgements that follow each other within this time count as one."""
MAX_WARNINGS = 4


class UnblockingConsumer(StreamConsumer):
    """Pins its sealed ranges, and feeds those that it should release, while its client is silent."""

    _pinning: asyncio.Task[None] | None = None
    _feeding: asyncio.Task[None] | None = None

    async def follow(self, subscription: SubscriptionRecord) -> None:
        await super().follow(subscription)
        self.session.spawn(self.session.run_unless_deleted(self._end_deadlocks()))

    def follow_ownership(self) -> None:
        super().follow_ownership()
        self._start_pinning()

    def on_draining(self, cursor: Cursor) -> None:
        self._start_pinning()
        if cursor.state is State.RELEASING:
            self.start_feeding()

    def _is_silent(self, since: float) -> bool:
        """The application may be busy with its other segments or topics."""
        return all(
            each.acknowledged_at < since
            for each in self.connection.table(Consumer).values()
            if isinstance(each, StreamConsumer)
            and (each.command.subscription, each.member_name) == (self.command.subscription, self.member_name)
        )

    # For subclasses

    async def prepare_pins(self) -> bool:
        """Return whether the client is ready for the descendants of the ranges that it has received."""
        return True

    async def find_held_hashes(self, cursor: Cursor) -> Collection[int]:
        """Return all hashes that the client has not acknowledged, or none if the range cannot be divided."""
        return cursor.find_held_hashes() if cursor.is_divisible else ()

    def find_withheld(self) -> set[Cursor]:
        """Return the ranges whose next messages wait for this client's acknowledgement."""
        return {each for each in self.cursors.values() if each.state is State.RELEASING and each.is_awaited}

    def find_awaited_entries(self) -> set[DeliveredEntry]:
        """Return the sent entries that hold up their key, even if nothing waits for their range."""
        return set()

    # The end of a sealed range

    def _start_pinning(self) -> None:
        if (self._pinning is None or self._pinning.done()) and self._list_unpinned_ends():
            self._pinning = self.spawn(self._pin_stalled_ends())

    def _list_unpinned_ends(self) -> list[Cursor]:
        return [
            cursor
            for cursor in self.cursors.values()
            if cursor.holds_descendants
            and cursor.state is not State.RELEASED
            and not all(each.is_pinned for each in self.find_own_parts(cursor).values())
        ]

    async def _pin_stalled_ends(self) -> None:
        while counts := {each: each.count_pending() for each in self._list_unpinned_ends()}:
            since = time.monotonic()
            await asyncio.sleep(PIN_SECONDS)
            stalled = [
                each
                for each in self._list_unpinned_ends()
                if self.acknowledged_at < since or counts.get(each) == each.count_pending()
            ]
            if self.permits > 0 and any(each.is_sent for each in stalled) and await self.prepare_pins():
                await self._pin([each for each in stalled if each.is_sent and self.is_current(each)])

    async def _pin(self, cursors: Collection[Cursor]) -> None:
        for cursor in cursors:
            cursor.is_pinned = True
        await node.call(
            pins.pin,
            subscription_id=self.session.subscription.subscription_id,
            consumer=self.member_name,
            pins=[pins.Pin(each.key, each.generation, await self.find_held_hashes(each)) for each in cursors],
        )

    # Handovers

    def start_feeding(self) -> None:
        if self._feeding is None or self._feeding.done():
            self._feeding = self.spawn(self._feed_when_silent())

    def feed(self, cursors: Collection[Cursor], limit: float) -> None:
        """Withhold nothing of these ranges until the consumer has sent `limit` messages in all."""
        for cursor in filter(self.is_current, cursors):
            cursor.feed_limit = limit
            self.resume(cursor)

    @property
    def _pause_seconds(self) -> float:
        return FEED_SECONDS + self.allowance.silence_seconds

    async def _feed_when_silent(self) -> None:
        while withheld := self.find_withheld():
            since, seconds = time.monotonic(), 0.0
            while time.monotonic() < since + self._pause_seconds and await self._still_waits(withheld):
                pass
            while self._is_silent(since) and not withheld.isdisjoint(self.find_withheld()):
                withheld = self.find_withheld()
                since = await self._feed_once(withheld, seconds)
                # An application that always has unacknowledged messages must not spend its time in pauses.
                seconds = min(2 * seconds + FEED_SECONDS, MAX_FEEDING_SECONDS)

    async def _feed_once(self, cursors: set[Cursor], seconds: float) -> float:
        """Deliver for `seconds` and until an acknowledgement, then aim for one that leaves nothing behind.

        If the last one covered 100 messages and left 30, that takes 70 more. Returns the time of the last
        progress, once the ranges are free or the client is silent again.
        """
        allowance, until = self.allowance, time.monotonic() + seconds
        counted = allowance.taken
        self.feed(cursors, inf)
        while await self._still_waits(cursors) and (time.monotonic() < until or allowance.taken == counted):
            counted = allowance.taken
        self.feed(cursors, 0)
        since, seen = time.monotonic(), allowance.taken
        while time.monotonic() < since + self._pause_seconds and await self._still_waits(cursors):
            if allowance.taken > seen:
                since, seen = time.monotonic(), allowance.taken
            elif seen > counted:
                self.feed(cursors, seen + (seen - counted))
                counted = seen
        self.feed(cursors, 0)
        return since

    async def _still_waits(self, cursors: set[Cursor]) -> bool:
        await asyncio.sleep(CHECK_SECONDS)
        return not cursors.isdisjoint(self.find_withheld())

    # Waits that no further message can end

    async def _end_deadlocks(self) -> None:
        """Warn a silent client that holds up another consumer, and finally take those messages from it."""
        subscription, warnings = self.session.subscription, 0
        while True:
            since, entries = time.monotonic(), self.find_awaited_entries()
            await asyncio.sleep(settings.SCALABLE_BINARY_OVERDUE_SECONDS)
            entries &= self.find_awaited_entries()
            keys = {each.key for each in entries}
            if any(each.is_pinned and each.is_awaited for each in self.cursors.values()):
                keys.update(await node.call(pins.find_deadlocked, subscription, self.member_name))
            warnings = warnings + 1 if keys and self._is_silent(since) else 0
            if not warnings:
                continue
            error = AcknowledgementAwaited(
                topic=str(self.topic),
                subscription=subscription.name,
                consumer=self.member_name,
                segment_id=min(keys).segment_id,
            )
            self.connection.report(error)
            if warnings > MAX_WARNINGS and entries:
                self.fail(error)
            elif warnings > MAX_WARNINGS:
                await node.call(pins.revoke_deadlocked, subscription, self.member_name)
