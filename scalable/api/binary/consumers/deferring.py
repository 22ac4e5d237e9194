"""A stream consumer that honours delivery times. See docs/design/ordered-delivery.md."""

import asyncio
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from weakref import WeakValueDictionary

from scalable.api.binary.connection import Connection
from scalable.api.binary.consumers.cursor import Cursor, State
from scalable.api.binary.consumers.delivery import MAX_UNACKNOWLEDGED_ENTRIES, DeliveredEntry, Selection
from scalable.api.binary.consumers.stream import RETRY_SECONDS, StreamConsumer
from scalable.api.binary.consumers.turns import KeyTurns
from scalable.api.binary.names import Target
from scalable.domain.errors import ScalableError
from scalable.domain.ranges import Ranges, clip_ranges, has_offset, merge_ranges, subtract_ranges
from scalable.domain.subscriptions.assignment import Owned
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.node.runtime import node
from scalable.pulsar.protocol import commands
from scalable.services.subscriptions import deferrals
from scalable.services.subscriptions.reconcile import reconcile_subscription
from scalable.storage.types import CursorBacklog, DeferredMessage, ReadRequest
from scalable.wire.frames import Delivery
from scalable.wire.records.header import decode_header

PAGE_MESSAGES = 256
MIN_WAIT_SECONDS = 0.05
"""Messages with close delivery times share a query."""
MAX_WAITING_ENTRIES = 1_000
MAX_WAITING_BYTES = 4 * 1024 * 1024
"""A range pauses when so much of it waits for keys that are in other consumers."""

_turns: WeakValueDictionary[int, KeyTurns] = WeakValueDictionary()
"""By subscription id. All its classic consumers are on the topic's leader."""


class DeferringConsumer(StreamConsumer):
    """Leaves a message that is not due in its cursor, and reads it again when it is."""

    _turns: KeyTurns

    def __init__(self, connection: Connection, command: commands.Subscribe, target: Target) -> None:
        super().__init__(connection, command, target)
        self._stored_cursors: Sequence[CursorBacklog] = ()
        self._unstored: dict[Cursor, dict[int, int]] = {}
        self._must_check = asyncio.Event()
        self._waiting: set[DeliveredEntry] = set()

    async def follow(self, subscription: SubscriptionRecord) -> None:
        self._turns = _turns.setdefault(subscription.subscription_id, KeyTurns())
        await super().follow(subscription)
        self.session.spawn(self.session.run_unless_deleted(self._deliver_when_due()))

    # Ownership

    async def read_owners(self) -> Owned:
        owned = await super().read_owners()
        known = {(key, cursor.generation) for key, cursor in self.cursors.items()}
        if {(key, each.generation) for key, each in owned.items() if each.owner == self.member_name} - known:
            subscription_id = self.session.subscription.subscription_id
            self._stored_cursors = await node.call(deferrals.read_cursors, subscription_id)
        return owned

    def follow_ownership(self) -> None:
        super().follow_ownership()
        self._must_check.set()

    def on_acquired(self, cursor: Cursor) -> None:
        parts = [each for each in self._stored_cursors if cursor.key.overlaps(each.key_range)]
        if any(each.deferral for each in parts):
            cursor.end = min(min(each.ordered_offset, each.frontier) for each in parts)
            cursor.defer(0, cursor.end)

    # Deferring

    async def build_entries(self, cursor: Cursor, delivery: Delivery) -> list[DeliveredEntry]:
        entries = await super().build_entries(cursor, delivery)
        if decode_header(delivery.batch).deliver_at_ms <= time.time() * 1_000:
            return entries
        if cursor not in self._unstored:
            self._unstored[cursor] = {}
            self.enqueue(partial(self._store_deferred, cursor))
        for entry in entries:
            (offset,) = entry.offsets
            self._unstored[cursor][offset] = cursor.key.hashes[0] if entry.hash16 is None else entry.hash16
            cursor.defer(offset, offset + 1)
        return []

    async def _store_deferred(self, cursor: Cursor) -> None:
        messages = self._unstored.pop(cursor)
        await node.call(
            deferrals.defer,
            subscription_id=self.session.subscription.subscription_id,
            key=cursor.key,
            generation=cursor.generation,
            messages=messages,
        )
        cursor.extra_permits = min(len(messages), PAGE_MESSAGES)
        if self.is_current(cursor):
            self.store(cursor, passed=cursor.end)
        self._must_check.set()
        self._check_drained(cursor)

    # Draining

    def on_draining(self, cursor: Cursor) -> None:
        super().on_draining(cursor)
        self._check_drained(cursor)

    def settle(self, chosen: Selection) -> None:
        super().settle(chosen)
        for key in self.cursors.keys() & {entry.key for entry, _ in chosen if not entry.was_deferred}:
            self._check_drained(self.cursors[key])

    def _check_drained(self, cursor: Cursor) -> None:
        if cursor.has_only_deferred:
            self.spawn(self._report_drained())

    async def _report_drained(self) -> None:
        """The session notices only a position at the segment's end."""
        await self.flush()
        await node.call(reconcile_subscription, subscription_id=self.session.subscription.subscription_id)

    # Turns
    #
    # A sealed range's due message can have a key whose newer messages go to another consumer.

    def prepare(self, entry: DeliveredEntry) -> bool:
        if self.cursors[entry.key].state is State.READING:
            self._waiting.add(entry)
            if not self._turns.admit(entry, self._resume):
                return False
            self._waiting.remove(entry)
        return super().prepare(entry)

    def _resume(self, entries: list[DeliveredEntry]) -> None:
        self._waiting.difference_update(entries)
        for entry in reversed(entries):
            if (cursor := self.cursors[entry.key]).state is State.READING:
                self.outbox.appendleft(entry)
            else:
                cursor.parked.append(entry)
        self.granted()

    def is_backed_up(self, cursor: Cursor) -> bool:
        sizes_bytes = [len(each.data) for each in self._waiting if each.key == cursor.key]
        return len(sizes_bytes) >= MAX_WAITING_ENTRIES or sum(sizes_bytes) >= MAX_WAITING_BYTES

    def clear(self, entry: DeliveredEntry, bits: int) -> None:
        super().clear(entry, bits)
        if not entry.pending:
            self._waiting.discard(entry)
            self._turns.remove(entry, self._resume)

    async def closed(self) -> None:
        for entry in self.entries.values():
            self._turns.remove(entry, self._resume)
        await super().closed()

    # Due messages

    async def _deliver_when_due(self) -> None:
        while True:
            self._must_check.clear()
            wait_seconds = await self._deliver_due()
            if wait_seconds is None or wait_seconds > 0:
                with suppress(TimeoutError):
                    async with asyncio.timeout(wait_seconds):
                        await self._must_check.wait()
                await asyncio.sleep(MIN_WAIT_SECONDS)

    async def _deliver_due(self) -> float | None:
        """Deliver a page of each range. Return how long to wait for the next message, if there is one."""
        cursors = [
            each for each in self.cursors.values() if each.has_deferred and each.state is State.READING
        ]
        if not cursors:
            return None
        waits_seconds = [RETRY_SECONDS] if any(map(self.is_backed_up, cursors)) else []
        cursors = [each for each in cursors if not self.is_backed_up(each)]
        if not cursors or len(self.entries) >= MAX_UNACKNOWLEDGED_ENTRIES:
            return RETRY_SECONDS
        wanted = {each.key: each.list_forgotten() for each in cursors}
        await self.flush()  # Otherwise, the query would find messages that were just acknowledged.
        found = await node.call(deferrals.list_next, self.session.subscription, wanted, limit=PAGE_MESSAGES)
        for cursor in cursors:
            if due := [each for each in found[cursor.key] if each.wait_seconds <= 0]:
                await self._read_again(cursor, due)
                await self._wait_until_sent()
        waits_seconds += [messages[0].wait_seconds for messages in found.values() if messages]
        return min(waits_seconds, default=None)

    async def _read_again(self, cursor: Cursor, due: Sequence[DeferredMessage]) -> None:
        by_batch: dict[int, list[int]] = {}
        for each in due:
            by_batch.setdefault(each.base_offset, []).append(each.offset)
        segment_id = cursor.key.segment_id
        requests = [ReadRequest(segment_id, min(offsets), 1) for offsets in by_batch.values()]
        pages = await self.session.dispatcher.read_again(cursor.key, requests)
        for offsets, page in zip(by_batch.values(), pages, strict=False):
            if isinstance(page, ScalableError):
                await asyncio.sleep(RETRY_SECONDS)
                if self.is_current(cursor):
                    raise page
                return
            missing = merge_ranges((offset, offset + 1) for offset in offsets if offset < page.next_offset)
            for batch in page.batches:
                base = batch.base_offset
                if found := clip_ranges(missing, base, base + batch.count):
                    missing = subtract_ranges(missing, found)
                    delivery = Delivery(
                        segment_id,
                        cursor.generation,
                        base,
                        found[0][0],
                        batch.payload,
                        timestamp_us=batch.timestamp_us,
                        is_cut=batch.is_cut,
                    )
                    self.enqueue(
                        partial(self._add_due, cursor, delivery, found), size_bytes=len(batch.payload)
                    )
            if missing and self.is_current(cursor):  # They were deleted, or acknowledged on a peer.
                self.store(cursor, missing)

    async def _add_due(self, cursor: Cursor, delivery: Delivery, offsets: Ranges) -> None:
        entries = await super().build_entries(cursor, delivery)
        for entry in entries if self.is_current(cursor) else ():
            (offset,) = entry.offsets
            if has_offset(offsets, offset) and not has_offset(cursor.skipped, offset):
                entry.was_deferred = True
                cursor.add(entry)
                self.add(entry)
                self.session.dispatcher.stages.record([(delivery.segment_id, 1, len(entry.data))])

    async def _wait_until_sent(self) -> None:
        is_sent = asyncio.Event()

        async def report() -> None:
            is_sent.set()

        self.enqueue(report)
        await is_sent.wait()
