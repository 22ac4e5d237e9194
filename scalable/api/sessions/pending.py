"""Answer a consumer's requests about pending messages, and read those that it claims.

A pending message is one that its key range has passed, so no range's reader will deliver it. The service
`pending.sync` decides which of them a consumer gets, but returns only their locations. This module reads them
from the log, after that transaction has committed. It serves the SDK and Pulsar's Key_Shared consumers.

Terms (see docs/design/ordered-delivery.md):

* A *location* is a message's segment id and offset.
* A *claim* gives a consumer the next pending messages of one key. It is *complete* if the key has no more. It
  lapses unless the consumer's next request confirms it.
* A pending message is *waiting* while no consumer has it. A key with waiting messages is *blocked*: its later
  messages must not overtake them.
* A *page* has the batches that the database returns for one read request.

Invariants:

* The deliveries are sorted by segment and offset, which is the order of every key.
* A read is bounded and can fail, so a claim is cut before its first unread message. It must not name that
  message, because the consumer acknowledges whatever is claimed without a delivery.
* Cutting a claim needs no write. Its messages count as waiting until the consumer confirms that it has them.

Example: the key "alice" is claimed with offset 3 of segment 0 and offset 0 of segment 1. The first message
uses up the bytes of the response. The claim then names only that one and is not complete, so alice stays
blocked. `wait_ms` is 0, which makes the consumer ask again as soon as it has room.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from itertools import islice, takewhile
from weakref import WeakValueDictionary

import msgspec

from scalable.domain.access import Subject
from scalable.domain.errors import BatchInvalid, ScalableError
from scalable.domain.names import TopicName
from scalable.domain.ranges import merge_ranges, subtract_ranges
from scalable.domain.subscriptions.key_ranges import ALL_HASHES
from scalable.domain.subscriptions.pending import Claim, Location, SyncRequest, SyncResponse
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.node import decoding, memory
from scalable.node.delivery import DeliveryStages, PageRead, Pages, Sent
from scalable.node.runtime import node
from scalable.node.selection import estimate_decoded_bytes, select
from scalable.services.subscriptions import pending
from scalable.storage.types import ReadRequest, ReadResult
from scalable.utils.budget import Budget
from scalable.wire.frames import Delivery
from scalable.wire.records.header import peek_uncompressed_bytes

logger = logging.getLogger(__name__)

READ_BYTES = 1024 * 1024
READ_BATCHES = 1_024
MAX_PAGES = 16

_locks: WeakValueDictionary[int, asyncio.Lock] = WeakValueDictionary()
"""By subscription id. Requests wait here, because waiting for a row lock would occupy a service thread."""


class PendingSession:
    """Serves one consumer, on the topic's leader."""

    def __init__(
        self, topic: TopicName, subscription: SubscriptionRecord, consumer: str, subject: Subject
    ) -> None:
        self._topic = topic
        self._subscription = subscription
        self._consumer = consumer
        self._stages = DeliveryStages(topic, subscription.incarnation, subscription, subject=subject)
        self._lock = _locks.setdefault(subscription.subscription_id, asyncio.Lock())

    async def sync(self, request: SyncRequest) -> tuple[SyncResponse, list[Delivery]]:
        """Store a consumer's request, and return the response with the messages that it claims, in order.

        The response's `wait_ms` tells the consumer when to ask again. None leaves that to its next poll. A
        claimed message without a delivery was deleted, or acknowledged on another installation, and the
        consumer acknowledges it. Raises the errors of `pending.sync`.
        """
        # A paused subscription claims nothing, but must go on storing acknowledgements and failures.
        room_messages = 0
        rate_limit = self._stages.rate_limit
        if not self._stages.is_paused:
            room_messages, _ = self._stages.measure_room()
        request = msgspec.structs.replace(request, max_messages=min(room_messages, request.max_messages))

        async with self._lock:
            response, base_offsets = await node.call(
                pending.sync,
                subscription_id=self._subscription.subscription_id,
                consumer=self._consumer,
                request=request,
            )
        if not base_offsets:
            # `base_offsets` names the stored batch of each claimed message, so nothing is claimed.
            return response, []

        read = _ClaimedRead(response.claims, base_offsets)
        if not self._stages.is_paused:
            await self._stages.wait_for_room()
            await self._read_pages(read)
        if self._stages.is_paused:
            # The pause may have begun during any wait above. The claims lapse, because the consumer never
            # confirms them.
            return msgspec.structs.replace(response, claims=[], wait_ms=None), []

        if read.error:
            logger.warning("Cannot read pending messages of %s: %s", self._topic, read.error.reason)
        if read.deliveries:
            sent = [_measure_sent(delivery) for delivery in read.deliveries]
            self._stages.record(sent, has_limit_changed=self._stages.rate_limit != rate_limit)

        claims = read.list_claims()
        wait_ms = response.wait_ms
        if claims != response.claims:
            # Some claims were cut, and their rest can be claimed at once. But if nothing could be read,
            # asking again at once would only spin.
            wait_ms = 0 if claims else None
        return msgspec.structs.replace(response, claims=claims, wait_ms=wait_ms), read.deliveries

    async def _read_pages(self, read: _ClaimedRead) -> None:
        """Add pages to `read` until it has all claimed messages, has failed, or has filled the response.

        One query may not be enough, because the claimed messages can be a small part of their batches.
        """
        _, room_bytes = self._stages.measure_room()
        max_bytes = min(READ_BYTES, room_bytes)

        for _ in range(MAX_PAGES):
            requests = read.list_requests()
            if not requests or read.error or read.size_bytes >= max_bytes:
                return

            with memory.outgoing.reservation() as reservation:
                await reservation.acquire(READ_BYTES)
                page_read = PageRead(
                    self._topic, self._subscription.incarnation, requests, max_bytes, READ_BATCHES
                )
                pages = await self._stages.read(page_read, reservation)
                await decoding.run(partial(read.add, pages), size_bytes=_estimate_pages_bytes(pages))


def _measure_sent(delivery: Delivery) -> Sent:
    messages = len(delivery.positions) or delivery.stored_count  # A whole batch has no positions.
    return delivery.segment_id, messages, len(delivery.batch)


def _estimate_pages_bytes(pages: Pages) -> int:
    size_bytes = 0
    for page in pages:
        if isinstance(page, ReadResult):
            size_bytes += sum(map(estimate_decoded_bytes, page.batches))
    return size_bytes


class _ClaimedRead:
    """Selects claimed messages from their batches. A key's claim ends before its first unread message.

    `base_offsets` has the base offset of the stored batch that contains each claimed message.
    """

    def __init__(self, claims: Sequence[Claim], base_offsets: Mapping[Location, int]) -> None:
        self._claims = claims
        self._key_ids: dict[Location, int] = {}
        """The key of each claimed message."""
        for claim in claims:
            self._key_ids.update(dict.fromkeys(claim.locations, claim.key_id))

        locations_by_batch: dict[Location, list[Location]] = {}
        for location in sorted(base_offsets):
            segment_id, _ = location
            locations_by_batch.setdefault((segment_id, base_offsets[location]), []).append(location)
        self._unread = deque(locations_by_batch.values())
        """The claimed locations, with one list for each stored batch."""

        self._done: set[Location] = set()
        """The messages that have a delivery, or that turned out to be gone."""
        self._stopped_keys: set[int] = set()
        """The keys with a message that was not read. Their later messages must not overtake it."""

        self.deliveries: list[Delivery] = []
        self.size_bytes = 0
        self.error: ScalableError | None = None

    def list_requests(self) -> list[ReadRequest]:
        """Return a request for each of the next unread batches.

        Each asks for just one message, because a page always has the whole batch that contains the message.
        """
        first_locations = (locations[0] for locations in islice(self._unread, READ_BATCHES))
        return [ReadRequest(segment_id, offset, max_messages=1) for segment_id, offset in first_locations]

    def add(self, pages: Pages) -> None:
        """Turn the claimed messages of the pages into deliveries. The pages answer `list_requests`, in order.

        There may be fewer pages than requests. The batches without a page stay unread for the next call, as
        do those beyond the budget for decoding.
        """
        budget = Budget()
        key_ids = self._key_ids
        for page in pages:
            if budget.is_spent:
                return

            locations = self._unread.popleft()
            segment_id, _ = locations[0]
            offsets = [
                offset for _, offset in locations if key_ids[segment_id, offset] not in self._stopped_keys
            ]

            if isinstance(page, ScalableError):
                self.error = page
            elif offsets:
                complete_until = self._select(segment_id, offsets, page, budget)
                self._done.update((segment_id, offset) for offset in offsets if offset < complete_until)

            # If a message of this batch was not read, its key must get no message from a later batch.
            self._stopped_keys.update(
                key_ids[location] for location in locations if location not in self._done
            )

    def _select(self, segment_id: int, offsets: Collection[int], page: ReadResult, budget: Budget) -> int:
        """Add deliveries with the messages of a page that have these offsets.

        Return the offset below which each of those messages has a delivery or is gone. That is normally the
        end of the page, but is lower if a batch is corrupt or does not fit in one delivery.
        """
        claimed_ranges = merge_ranges((offset, offset + 1) for offset in offsets)
        for batch in page.batches:
            base_offset = batch.base_offset
            budget.charge(batch.payload)

            # `select` leaves out the offsets in `acknowledged`, so the unclaimed offsets are passed there.
            unclaimed_ranges = subtract_ranges([(base_offset, base_offset + batch.count)], claimed_ranges)
            try:
                payload, positions, scanned_count = select(
                    batch, ALL_HASHES, first_offset=base_offset, acknowledged=unclaimed_ranges
                )
            except BatchInvalid as error:
                self.error = error.stored_at(segment_id, base_offset)
                return base_offset

            if payload:
                delivery = Delivery(
                    segment_id=segment_id,
                    generation=0,  # A pending message belongs to no range.
                    base_offset=base_offset,
                    first_offset=base_offset,
                    batch=payload,
                    hashes=ALL_HASHES,
                    positions=positions,
                    stored_count=scanned_count,
                    timestamp_us=batch.timestamp_us,
                    is_cut=batch.is_cut,
                )
                self.size_bytes += peek_uncompressed_bytes(payload)
                self.deliveries.append(delivery)

            if scanned_count < batch.count:  # The selection did not fit in one delivery.
                return base_offset + scanned_count
        return page.next_offset

    def list_claims(self) -> list[Claim]:
        """Return the claims, each cut before its first unread message. Leave out the empty ones."""
        claims = []
        for claim in self._claims:
            read_locations = list(takewhile(self._done.__contains__, claim.locations))
            if read_locations:
                is_complete = claim.is_complete and read_locations == claim.locations
                claims.append(claim._replace(locations=read_locations, is_complete=is_complete))
        return claims
