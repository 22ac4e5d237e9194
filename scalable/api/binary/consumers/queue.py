"""A Shared consumer: a V5 queue consumer's reader of one segment, or a classic consumer of all segments.

Apache's *V5* client opens a consumer for each segment. A *classic* client knows nothing of segments.

The consumer *attaches* segments to its `QueueSession`, which *claims* ranges of offsets from them: no other
consumer gets those messages until the claim expires or is returned. Each claimed range becomes one or more
*entries*, Pulsar's unit of delivery. A segment is *drained* once it is sealed and fully acknowledged.

See docs/design/pulsar.md#consumers-of-pulsars-clients and docs/design/queues.md.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from sys import maxsize
from uuid import UUID, uuid4

from scalable.api.binary import schemas
from scalable.api.binary.connection import Connection
from scalable.api.binary.consumers.base import Continuation, Id
from scalable.api.binary.consumers.delivery import (
    DeliveredEntry,
    Selection,
    SessionConsumer,
    build_reservations,
    group_ranges,
)
from scalable.api.binary.entries import Entry, batch_entries, encode_entries, transcode, transcoding_cost
from scalable.api.binary.names import Target
from scalable.api.binary.topics import find_topic, identify_client
from scalable.api.sessions.base import error_from_frame
from scalable.api.sessions.queue.reader import LOST_RETRY_SECONDS
from scalable.api.sessions.queue.session import QueueSession, default_ack_timeout_ms
from scalable.domain.access import Permission
from scalable.domain.entries import EntryId
from scalable.domain.errors import BatchInvalid, EntryIdOverflow, MessageTooLarge, SegmentNotFound
from scalable.domain.ranges import Range, expand_ranges
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.node.runtime import node
from scalable.node.watch.topics import TopicFeed, TopicUpdate, feeds
from scalable.pulsar.protocol import commands
from scalable.services.subscriptions import lifecycle as subscriptions
from scalable.wire.frames import (
    ErrorFrame,
    Frame,
    NegativeAck,
    QueueAck,
    QueueAttach,
    QueueDelivery,
    Renew,
    ReservedMessages,
    SegmentReopened,
)
from scalable.wire.records.batch import decode_batch
from scalable.wire.records.header import BatchHeader, decode_header

logger = logging.getLogger(__name__)

RENEWALS_PER_LEASE = 3
"""How often a claim is renewed within the time after which it would expire."""


class QueueConsumer(SessionConsumer[QueueSession]):
    """Renews its claims for as long as it is connected, because Pulsar's clients never do.

    It does not report the end of a segment. The V5 client would close it, and miss a seek back into it.
    """

    def __init__(self, connection: Connection, command: commands.Subscribe, target: Target) -> None:
        super().__init__(connection, command, target)
        self.session = QueueSession(self, self.subject, self.topic, command.subscription)
        self.session.is_follow_up = self.is_follow_up
        self.session.segment_connection = self.segment_connection
        if self.segment_id is not None:
            self.join_group = connection, self.topic, command.subscription

        self.session.is_listed = False
        self.session.max_attached = maxsize  # The node attaches only segments that exist.
        self.session.priority = command.priority_level
        self.session.counts_on_release = False  # In Pulsar, a disconnect does not count as a redelivery.

        self._feed: TopicFeed | None = None
        self._segment_ids: set[int] = set()
        """The segments that the session has attached, or knows to be drained."""
        self._claimed: dict[int, Range] = {}
        """By segment, a range of offsets that includes all claims."""

    async def open(self) -> None:
        """Create the subscription if it is missing, start the session, and attach the undrained segments."""
        await self.session.authorize()
        if self.segment_id is not None:  # `open_topic` has checked a classic consumer.
            await schemas.admit_consumer(self.connection, self.topic, self.command)

        may_create = self.segment_id is None and self.command.force_topic_creation
        incarnation = await find_topic(self.connection, self.topic, Permission.CONSUME, create=may_create)
        subscription = await node.coalesced.call(
            subscriptions.create_subscription,
            name=self.topic,
            subscription=self.command.subscription,
            kind=SubscriptionType.QUEUE,
            start=self.initial_position,
            replicated=self.command.replicate_subscription_state,
            incarnation=incarnation,
            subject=self.subject,
            joining=True,
        )

        await self.start_session(subscription.subscription_id, incarnation, session_id=self._identify())
        # The type of a subscription without consumers can change, and this consumer has only now been listed.
        await self.session.confirm_type()
        self.refill()
        self.spawn(self._renew_claims())

        # The drained segments are not attached. If a seek reopens one, `push` gets `SegmentReopened`.
        self._segment_ids = expand_ranges(self.session.drained_at_start)
        self.session.watch_drained()
        if self.segment_id is None:
            # The feed calls `topic_changed` with the current segments, and again after each change.
            self._feed = feeds.join_incarnation(self, incarnation)
        else:
            self._attach({self.segment_id} - self._segment_ids)

    def _identify(self) -> str:
        """Return what a V5 consumer's segments share on all nodes. A classic consumer is on its own."""
        if self.segment_id is None:
            return uuid4().hex
        return repr(identify_client(self.connection, self.command.request_id) or self.connection.address)

    @property
    def client_id(self) -> str:
        return self.session.client_id

    async def closed(self) -> None:
        if self._feed is not None:
            feeds.leave(self, self._feed)
        await super().closed()

    def topic_changed(self, update: TopicUpdate) -> None:
        known_ids = self._segment_ids
        self._segment_ids = set(update.state.segments)
        self._attach(sorted(self._segment_ids - known_ids))

    def topic_deleted(self, incarnation: int) -> None:
        self.session.end_with_topic()

    def _attach(self, segment_ids: Iterable[int]) -> None:
        for segment_id in segment_ids:
            self.request(QueueAttach(segment_id=segment_id, permits=0))

    def push(self, frame: Frame) -> None:
        if isinstance(frame, SegmentReopened):
            self._attach([frame.segment_id])
        elif isinstance(frame, ErrorFrame) and frame.segment_id is not None:
            error = error_from_frame(frame)
            if not isinstance(error, SegmentNotFound):  # A failed write. Closing returns its claims.
                self.fail(error)

    # Deliveries

    def refill(self) -> None:
        self.session.share_permits(self.permits)

    def deliver_claims(
        self, deliveries: Sequence[QueueDelivery], deadline: float, on_late: Callable[[], None]
    ) -> None:
        """Queue the session's deliveries for conversion to entries.

        `deadline` and `on_late` are for a sink whose claims can expire before it sends them. Here,
        `_renew_claims` prevents that.
        """
        for delivery in deliveries:
            for claimed in delivery.ranges:
                self._add_claimed(delivery.segment_id, claimed.first, claimed.end)
            self.enqueue(partial(self._convert, delivery), size_bytes=len(delivery.batch))

    def _add_claimed(self, segment_id: int, first: int, end: int) -> None:
        known_first, known_end = self._claimed.get(segment_id, (first, end))
        self._claimed[segment_id] = min(first, known_first), max(end, known_end)

    async def _convert(self, delivery: QueueDelivery) -> None:
        """Turn claimed ranges into entries. If that fails, return the claims, to be tried again later."""
        try:
            last_offset = max(claimed.end for claimed in delivery.ranges) - 1
            self.make_id(delivery, delivery.incarnation, last_offset)  # Raises EntryIdOverflow.
            entries_by_range = await _to_entries(delivery)
        except (BatchInvalid, EntryIdOverflow, MessageTooLarge) as error:
            where = f"offset {delivery.base_offset} of segment {delivery.segment_id} of {self.topic}"
            logger.warning("Cannot deliver the batch at %s: %s", where, error.reason)
            self._return_claims(delivery)
            return

        for claimed, entries in zip(delivery.ranges, entries_by_range, strict=True):
            first, _, delivery_count, unreported = claimed
            for start, end, messages, data in entries:
                ledger_id, entry_id = self.make_id(delivery, delivery.incarnation, first + start)
                # Part of an entry can return while the client has the rest. One ACK must not cover both, so
                # the new entry gets another ledger id: a lower one for a classic client, and a higher one for
                # V5.
                while (ledger_id, entry_id) in self.entries:
                    if self.segment_id is None:
                        ledger_id, entry_id = EntryId(ledger_id, entry_id).as_part()
                    else:
                        ledger_id += 1

                # The count of redeliveries leaves out this delivery, and the `unreported` earlier ones, which
                # may never have reached an application.
                self.add(
                    DeliveredEntry(
                        id=(ledger_id, entry_id),
                        key=KeyRange(delivery.segment_id),
                        fence=delivery.incarnation,
                        offsets=range(first + start, first + end),
                        messages=messages,
                        data=data,
                        unacknowledged=(1 << messages) - 1,
                        redeliveries=max(delivery_count - unreported - 1, 0),
                    )
                )

    def _return_claims(self, delivery: QueueDelivery) -> None:
        self.request(
            NegativeAck(
                segment_id=delivery.segment_id,
                ranges=[(claimed.first, claimed.end) for claimed in delivery.ranges],
                delay_ms=round(LOST_RETRY_SECONDS * 1_000),
                count_delivery=False,
                may_run=False,
            )
        )

    async def _renew_claims(self) -> None:
        """Keep the claims from expiring, with one request for each segment, until cancelled."""
        while True:
            await asyncio.sleep(default_ack_timeout_ms() / 1_000 / RENEWALS_PER_LEASE)
            # Shrink `_claimed` to the unacknowledged entries. That is safe only while no delivery waits in
            # the inbox, because the claims of such a delivery have no entries yet.
            if self.has_capacity:
                self._claimed.clear()
                for entry in self.entries.values():
                    self._add_claimed(entry.key.segment_id, entry.offsets[0], entry.offsets[-1] + 1)

            # The range is kept narrow, because a renewal from offset 0 would visit the rows of all finished
            # claims that PostgreSQL has not yet removed.
            for segment_id, offsets in self._claimed.items():
                self.request(Renew(segment_id=segment_id, ranges=[offsets]))

    # Acknowledgements

    def settle(self, chosen: Selection) -> None:
        for (key_range, fence), ranges in self._take(chosen).items():
            self.request(QueueAck(segment_id=key_range.segment_id, incarnation=fence, ranges=ranges))

    def redeliver(self, ids: Sequence[Id]) -> None:
        """Return the claims of the rejected entries to the queue, which may give them to any consumer."""
        entries: Iterable[DeliveredEntry] = self.entries.values()
        if ids:
            entries = [self.entries[entry_id] for entry_id in ids if entry_id in self.entries]

        chosen = [(entry, entry.unacknowledged) for entry in entries if entry.is_sent]
        for (key_range, _), ranges in self._take(chosen).items():
            self.request(NegativeAck(segment_id=key_range.segment_id, ranges=ranges))

    def _take(self, chosen: Selection) -> dict[tuple[KeyRange, int], list[Range]]:
        """Forget these messages, and return their offsets by segment and fence."""
        grouped = group_ranges(chosen)
        for entry, bits in chosen:
            self.clear(entry, bits)
        return grouped

    def acknowledge_in_transaction(self, transaction: UUID, command: commands.Ack) -> Continuation:
        """Pass the claims to the transaction. After an abort, the messages arrive as new entries."""
        chosen = self.select_all(transaction, command.message_ids)
        cursors = build_reservations(chosen)
        self._take(chosen)
        return self._reserve_or_return(transaction, cursors)

    async def _reserve_or_return(self, transaction: UUID, cursors: list[ReservedMessages]) -> None:
        try:
            await self.store_reservation(transaction, cursors)
        except Exception:
            for reserved in cursors:
                self.request(NegativeAck(segment_id=reserved.segment_id, ranges=reserved.ranges))
            raise


async def _to_entries(delivery: QueueDelivery) -> Sequence[Sequence[Entry]]:
    """Return the entries of each claimed range."""
    header = decode_header(delivery.batch)
    range_sizes = [claimed.end - claimed.first for claimed in delivery.ranges]
    if range_sizes == [header.count]:
        return [await batch_entries(delivery.batch)]
    return await transcode(transcoding_cost(header), _encode_ranges, delivery, header)


def _encode_ranges(delivery: QueueDelivery, header: BatchHeader) -> list[list[Entry]]:
    """Return the entries of each claimed range, for a delivery that has only some records of its batch."""
    records = decode_batch(delivery.batch)
    # The batch has either all its stored records, or just the claimed ones, without gaps between the ranges.
    has_only_claimed = len(records) == sum(claimed.end - claimed.first for claimed in delivery.ranges)

    entries_by_range = []
    start = 0
    for claimed in delivery.ranges:
        if not has_only_claimed:
            start = claimed.first - delivery.base_offset
        end = start + claimed.end - claimed.first
        entries_by_range.append(encode_entries(header, records[start:end]))
        start = end
    return entries_by_range
