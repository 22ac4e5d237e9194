"""A consumer of the segments or entry buckets that the controller has assigned to its name.

It can run on a node other than the topic's leader, so it learns of its ownership from the database.
"""

import asyncio
import logging
from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from uuid import UUID

from django.conf import settings

from scalable.api.binary import commands
from scalable.api.binary.connection import Connection
from scalable.api.binary.consumers.base import Id, Pending
from scalable.api.binary.consumers.delivery import (
    DeliveredEntry,
    Selection,
    SessionConsumer,
    group_ranges,
)
from scalable.api.binary.entries import batch_entries
from scalable.api.binary.names import Target
from scalable.api.sessions.base import error_from_frame
from scalable.api.sessions.stream.session import StreamSession
from scalable.domain.errors import (
    BatchInvalid,
    ConsumerClosed,
    FeatureUnsupported,
    GenerationSuperseded,
    MessageTooLarge,
    ScalableError,
    SegmentNotOwned,
)
from scalable.domain.keyspace import HashRange
from scalable.domain.ranges import Range
from scalable.domain.subscriptions.key_ranges import Hashes, KeyRange
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.node.notifier import notifier, subscription_key
from scalable.node.runtime import node
from scalable.services.controller.assignment import Release, release_owned
from scalable.wire.frames import (
    Ack,
    Attach,
    Confirmations,
    Delivery,
    Detach,
    EndOfSegment,
    ErrorFrame,
    Frame,
    Skipped,
)
from scalable.wire.records.header import decode_header

logger = logging.getLogger(__name__)

RETRY_SECONDS = 2.0
"""The pause after a failed read. A closed consumer subscribes again at once."""


@dataclass(slots=True, eq=False)
class Cursor:
    """One ownership of a segment or entry bucket.

    Attributes:
        entries: The unacknowledged entries by entry id, in order.
        start: The first offset that the session delivered.
        end: All messages below this offset are in `entries` or acknowledged.
        requested: The highest position that was passed to the session.
        stored: The position after the last commit.
        acknowledged: The ranges that an earlier owner acknowledged.
        through: The entry id and ack set of the last cumulative ACK. After a reconnect, it can name an entry
            that has not been delivered again. The client would drop that entry without another ACK.
        parked: The entries that are kept back during a handover.
    """

    key: KeyRange
    generation: int
    bucket_range: HashRange | None = None
    entries: OrderedDict[int, DeliveredEntry] = field(default_factory=OrderedDict)
    start: int | None = None
    end: int = 0
    requested: int = 0
    stored: int = 0
    acknowledged: Sequence[Range] = ()
    through: tuple[int, int] = (-1, 0)
    parked: list[DeliveredEntry] = field(default_factory=list)
    is_releasing: bool = False

    @property
    def position(self) -> int:
        """The first unacknowledged offset. It passes the aborted offsets and those of other buckets."""
        first = next(iter(self.entries.values()), None)
        return self.end if first is None else first.first_pending_offset

    def is_acknowledged(self, offset: int) -> bool:
        index = bisect_right(self.acknowledged, offset, key=lambda bounds: bounds[0])
        return index > 0 and offset < self.acknowledged[index - 1][1]


class StreamConsumer(SessionConsumer[StreamSession]):
    """Reads what its name owns. A subclass calls `follow` once it has the subscription.

    Pulsar's protocol has no release command. During a handover, the consumer sends nothing more from the
    segment or bucket, and releases it when the client has acknowledged what it has received.
    """

    def __init__(self, connection: Connection, command: commands.Subscribe, target: Target) -> None:
        super().__init__(connection, command, target)
        self.session = StreamSession(self, self.subject, self.topic, command.subscription)
        self.session.is_follow_up, self.session.segment_connection = (
            self.is_follow_up,
            self.segment_connection,
        )
        self.cursors: dict[KeyRange, Cursor] = {}
        self._hungry: set[Cursor] = set()
        self._releasable: set[Cursor] = set()
        self._has_releasable = asyncio.Event()
        self._rejection: ScalableError | None = None

    async def follow(self, subscription: SubscriptionRecord) -> None:
        """Start the session, and follow the changes of ownership."""
        await self.start_session(subscription.subscription_id, subscription.incarnation)
        await self._read_ownership()
        self.session.spawn(self.session.run_unless_deleted(self._watch_ownership()))
        self.session.spawn(self.session.run_unless_deleted(self._release_finished()))

    # Ownership

    async def _watch_ownership(self) -> None:
        with notifier.watch(subscription_key(self.session.subscription.subscription_id)) as watch:
            while True:
                await self._read_ownership()
                await watch.wait(settings.SCALABLE_WATCH_RESYNC_SECONDS)

    async def _read_ownership(self) -> None:
        owned = {
            key: ownership
            for key, ownership in (await node.coalesced.owned(self.session.subscription)).items()
            if ownership.owner == self.member_name and self.segment_id in {None, key.segment_id}
        }
        if self.is_closing:
            return
        for key, cursor in list(self.cursors.items()):
            current = owned.get(key)
            if current is not None and current.generation == cursor.generation:
                continue
            if current is not None and cursor.entries:
                # After a seek or an abort, the client must drop its buffer.
                raise GenerationSuperseded(
                    segment_id=key.segment_id,
                    generation=cursor.generation,
                    current_generation=current.generation,
                )
            self._detach(cursor)
        for key, ownership in owned.items():
            cursor = self.cursors.get(key) or self._attach(key, ownership.generation)
            if cursor.is_releasing != ownership.in_hand_over:
                self._set_releasing(cursor, ownership.in_hand_over)

    def _attach(self, key: KeyRange, generation: int) -> Cursor:
        cursor = self.cursors[key] = Cursor(key, generation)
        self._hungry.add(cursor)
        self.request(Attach(segment_id=key.segment_id, hashes=key.hashes, generation=generation, permits=0))
        return cursor

    async def before_first_delivery(self, cursor: Cursor) -> None:
        """Prepare a cursor that has something to deliver. An error closes the consumer."""

    def _detach(self, cursor: Cursor) -> None:
        for entry in list(cursor.entries.values()):
            self.clear(entry, entry.pending)
        del self.cursors[cursor.key]
        self._hungry.discard(cursor)
        self._releasable.discard(cursor)
        self.request(Detach(segment_id=cursor.key.segment_id, hashes=cursor.key.hashes))

    def _set_releasing(self, cursor: Cursor, is_releasing: bool) -> None:
        cursor.is_releasing = is_releasing
        if is_releasing:
            self._check_release(cursor)
        else:  # The handover was cancelled.
            self._releasable.discard(cursor)
            self._hungry.add(cursor)
            self.outbox.extendleft(reversed(cursor.parked))
            cursor.parked.clear()
            self.granted()

    def prepare(self, entry: DeliveredEntry) -> bool:
        cursor = self.cursors[entry.key]
        if cursor.is_releasing:
            cursor.parked.append(entry)
        return not cursor.is_releasing

    def _check_release(self, cursor: Cursor) -> None:
        if cursor.is_releasing and not any(entry.is_sent for entry in cursor.entries.values()):
            self._releasable.add(cursor)
            self._has_releasable.set()

    async def _release_finished(self) -> None:
        while True:
            await self._has_releasable.wait()
            self._has_releasable.clear()
            finished, self._releasable = self._releasable, set()
            await self.flush()
            if releases := [
                Release(self.member_name, each.key, each.generation) for each in finished if each.is_releasing
            ]:
                subscription_id = self.session.subscription.subscription_id
                await node.call(release_owned, subscription_id=subscription_id, releases=releases)

    def find_cursor(self, segment_id: int, hashes: Hashes, generation: int | None) -> Cursor | None:
        cursor = self.cursors.get(KeyRange(segment_id, hashes))
        return cursor if cursor is not None and cursor.generation == generation else None

    # The session's output

    def push(self, frame: Frame) -> None:
        match frame:
            case Confirmations():
                for acked in frame.frames:
                    if cursor := self.find_cursor(acked.segment_id, acked.hashes, acked.generation):
                        cursor.stored = acked.position
            case Skipped() if cursor := self.find_cursor(frame.segment_id, frame.hashes, frame.generation):
                self.enqueue(partial(self._pass, cursor, frame.position))
            case EndOfSegment() if cursor := self.find_cursor(
                frame.segment_id, frame.hashes, frame.generation
            ):
                self.enqueue(partial(self._pass, cursor, frame.end_offset))
            case ErrorFrame() if frame.segment_id is not None:
                error = self._rejection = error_from_frame(frame)
                if not isinstance(error, GenerationSuperseded | SegmentNotOwned):
                    self.call_later("retry", RETRY_SECONDS, partial(self.fail, error))

    async def _pass(self, cursor: Cursor, end: int) -> None:
        """Acknowledge the offsets that the client never sees, or the segment would not drain."""
        if self.cursors.get(cursor.key) is cursor:
            cursor.end = max(cursor.end, end)
            self.store(cursor)

    def refill(self) -> None:
        permits = min(self.permits, settings.SCALABLE_CONSUME_MAX_PERMITS)
        for cursor in list(self._hungry) if permits > 0 else ():
            reader = self.session.readers.get(cursor.key)
            if reader is not None and reader.generation == cursor.generation:
                self._hungry.remove(cursor)
                if not cursor.is_releasing:
                    reader.grant(max(permits - reader.permits, 0))

    def deliver(self, deliveries: Sequence[Delivery]) -> None:
        for delivery in deliveries:
            if cursor := self.find_cursor(delivery.segment_id, delivery.hashes, delivery.generation):
                self.enqueue(partial(self._convert, cursor, delivery), size_bytes=len(delivery.batch))

    async def _convert(self, cursor: Cursor, delivery: Delivery) -> None:
        base, segment_id = delivery.base_offset, delivery.segment_id
        if cursor.start is None and self.cursors.get(cursor.key) is cursor:
            await self.before_first_delivery(cursor)
        try:
            header = decode_header(delivery.batch)
            offsets = [base + each for each in delivery.positions] or range(base, base + header.count)
            entries = await batch_entries(delivery.batch)
        except (BatchInvalid, MessageTooLarge) as error:
            where = f"offset {base} of segment {segment_id} of {self.topic}"
            logger.warning("Cannot deliver the batch at %s: %s", where, error.reason)
            await asyncio.sleep(RETRY_SECONDS)
            raise
        if self.cursors.get(cursor.key) is not cursor:
            return
        if cursor.start is None:
            cursor.start = delivery.first_offset
        for start, end, messages, data in entries:
            if offsets[end - 1] < delivery.first_offset:
                continue
            entry_id = self.make_id(delivery, cursor.generation, offsets[start])
            # The client skips the messages below the cursor. Cutting them off would change the id.
            pending = (1 << messages) - (1 << max(delivery.first_offset - offsets[start], 0))
            if entry_id[1] <= cursor.through[0]:
                pending &= cursor.through[1] if entry_id[1] == cursor.through[0] else 0
            if pending:
                cursor.entries[entry_id[1]] = entry = DeliveredEntry(
                    entry_id, cursor.key, cursor.generation, offsets[start:end], messages, data, pending
                )
                self.add(entry)
        cursor.end = base + delivery.stored_count
        self._hungry.add(cursor)
        if cursor.position > max(delivery.first_offset, cursor.requested):
            self.store(cursor)

    # Acknowledgements

    def clear(self, entry: DeliveredEntry, bits: int) -> None:
        super().clear(entry, bits)
        if not entry.pending and (cursor := self.find_cursor(*entry.key, entry.fence)):
            cursor.entries.pop(entry.id[1], None)

    def settle(self, chosen: Selection) -> None:
        ranges = group_ranges(chosen)
        for entry, bits in chosen:
            self.clear(entry, bits)
        for key, fence in dict.fromkeys((entry.key, entry.fence) for entry, _ in chosen):
            if cursor := self.find_cursor(*key, fence):
                self.store(cursor, ranges.get((key, fence), ()))
                self._check_release(cursor)

    def store(self, cursor: Cursor, ranges: Iterable[Range] = (), *, at_least: int = 0) -> None:
        position = max(cursor.position, cursor.requested, at_least)
        ahead = [bounds for bounds in ranges if bounds[1] > position]
        if position > cursor.requested or ahead:
            cursor.requested, (segment_id, hashes) = position, cursor.key
            self.request(
                Ack(
                    segment_id=segment_id,
                    hashes=hashes,
                    generation=cursor.generation,
                    position=position,
                    ranges=ahead,
                )
            )

    async def confirm(self) -> None:
        before = self._rejection
        await super().confirm()
        if self._rejection is not None and self._rejection is not before:
            raise self._rejection

    def hold(self, transaction: UUID, command: commands.Ack) -> Pending:
        raise FeatureUnsupported(feature="transactions of classic consumers", remedy="Use the V5 client.")

    def redeliver(self, ids: Sequence[Id]) -> None:
        """Send entries again. If their data was not kept, the client must start again at the cursors."""
        wanted = set(ids)
        again = [each for each in self.entries.values() if each.is_sent and (not ids or each.id in wanted)]
        if not all(entry.data for entry in again):
            self.fail(ConsumerClosed(consumer_id=self.command.consumer_id))
            return
        for entry in again:
            entry.is_sent, entry.redeliveries = False, entry.redeliveries + 1
        self.outbox.extendleft(reversed(again))
        for key in {entry.key for entry in again}:
            self._check_release(self.cursors[key])
        self.granted()
