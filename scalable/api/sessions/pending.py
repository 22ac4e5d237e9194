"""Answer a consumer's requests about pending messages, and read those that it claims.

A pending message is one that its key range has passed, so no range's reader will deliver it. The service
`pending.sync` decides which of them a consumer gets, but returns only their locations. This module reads them
from the log, after that transaction has committed. It serves the SDK and Pulsar's Key_Shared consumers.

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

from scalable.domain.errors import BatchInvalid, ScalableError
from scalable.domain.names import TopicName
from scalable.domain.ranges import merge_ranges, subtract_ranges
from scalable.domain.subscriptions.key_ranges import ALL_HASHES
from scalable.domain.subscriptions.pending import Claim, Location, SyncRequest, SyncResponse
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.node import decoding, memory
from scalable.node.delivery import DeliveryStages, PageRead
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
"""By subscription id. A request that waited for the subscription's row would occupy a service thread."""


class PendingSession:
    """Serves one consumer, on the topic's leader."""

    def __init__(self, topic: TopicName, subscription: SubscriptionRecord, consumer: str) -> None:
        self._topic, self._subscription, self._consumer = topic, subscription, consumer
        self._stages = DeliveryStages(topic, subscription.incarnation, subscription)
        self._lock = _locks.setdefault(subscription.subscription_id, asyncio.Lock())

    async def sync(self, request: SyncRequest) -> tuple[SyncResponse, list[Delivery]]:
        """Return the response and its claimed messages, in order. Raises the errors of `pending.sync`.

        A claimed message without a delivery was deleted or acknowledged on a peer. The consumer
        acknowledges it.
        """
        # A paused subscription claims nothing, but must go on storing acknowledgements and failures.
        room = 0 if self._stages.is_paused else self._stages.measure_room()[0]
        async with self._lock:
            response, batches = await node.call(
                pending.sync,
                subscription_id=self._subscription.subscription_id,
                consumer=self._consumer,
                request=msgspec.structs.replace(request, max_messages=min(room, request.max_messages)),
            )
        if not batches:
            return response, []
        read = _Read(response.claims, batches)
        if not self._stages.is_paused:
            await self._stages.wait_for_room()
            await self._read(read)
        if self._stages.is_paused:  # The claims lapse, because the consumer never confirms them.
            return msgspec.structs.replace(response, claims=[], wait_ms=None), []
        if read.error:
            logger.warning("Cannot read pending messages of %s: %s", self._topic, read.error.reason)
        if sent := [
            (each.segment_id, len(each.positions) or each.stored_count, len(each.batch))
            for each in read.deliveries
        ]:
            self._stages.record(sent)
        claims, wait_ms = read.list_claims(), response.wait_ms
        if claims != response.claims:
            # The rest is due at once. But if nothing could be read, asking again at once would only spin.
            wait_ms = 0 if claims else None
        return msgspec.structs.replace(response, claims=claims, wait_ms=wait_ms), read.deliveries

    async def _read(self, read: "_Read") -> None:
        """Read pages until the response is full. Claimed messages can be a small part of their batches."""
        max_bytes = min(READ_BYTES, self._stages.measure_room()[1])
        for _ in range(MAX_PAGES):
            if not (requests := read.list_requests()) or read.error or read.size_bytes >= max_bytes:
                return
            with memory.outgoing.reservation() as reservation:
                await reservation.acquire(READ_BYTES)
                wanted = PageRead(
                    self._topic, self._subscription.incarnation, requests, max_bytes, READ_BATCHES
                )
                pages = await self._stages.read(wanted, reservation)
                stored = [batch for page in pages if isinstance(page, ReadResult) for batch in page.batches]
                size_bytes = sum(map(estimate_decoded_bytes, stored))
                await decoding.run(partial(read.add, pages), size_bytes=size_bytes)


class _Read:
    """Selects claimed messages from their batches. A key's claim ends before its first unread message."""

    def __init__(self, claims: Sequence[Claim], batches: Mapping[Location, int]) -> None:
        self._claims = claims
        self._key_ids = {location: each.key_id for each in claims for location in each.locations}
        by_batch: dict[Location, list[Location]] = {}
        for location in sorted(batches):
            by_batch.setdefault((location[0], batches[location]), []).append(location)
        self._unread = deque(by_batch.values())
        """The claimed locations, with one list for each stored batch."""
        self._ended: set[int] = set()
        """The keys with a message that was not read. Their later messages must not overtake it."""
        self.size_bytes = 0
        self.deliveries: list[Delivery] = []
        self.error: ScalableError | None = None
        self._done: set[Location] = set()
        """The messages that have a delivery, or that turned out to be gone."""

    def list_requests(self) -> list[ReadRequest]:
        return [ReadRequest(*group[0], 1) for group in islice(self._unread, READ_BATCHES)]

    def add(self, pages: Sequence[ReadResult | ScalableError]) -> None:
        """Take the pages for the first of `list_requests`. Those beyond the budget stay unread."""
        budget, ended = Budget(), self._ended
        for page in pages:
            if budget.is_spent:
                return
            group = self._unread.popleft()
            if isinstance(page, ScalableError):
                self.error = page
            elif wanted := [each for each in group if self._key_ids[each] not in ended]:
                end = self._select(wanted[0][0], [offset for _, offset in wanted], page, budget)
                self._done.update(each for each in wanted if each[1] < end)
            ended.update(self._key_ids[each] for each in group if each not in self._done)

    def _select(self, segment_id: int, offsets: Collection[int], page: ReadResult, budget: Budget) -> int:
        """Add the deliveries of a page, and return the offset up to which they are complete."""
        wanted = merge_ranges((offset, offset + 1) for offset in offsets)
        for batch in page.batches:
            base = batch.base_offset
            budget.charge(batch.payload)
            others = subtract_ranges([(base, base + batch.count)], wanted)
            try:
                payload, positions, scanned = select(
                    batch, ALL_HASHES, first_offset=base, acknowledged=others
                )
            except BatchInvalid as error:
                self.error = error.stored_at(segment_id, base)
                return base
            if payload:
                self.size_bytes += peek_uncompressed_bytes(payload)
                self.deliveries.append(
                    Delivery(
                        segment_id,
                        0,
                        base,
                        base,
                        payload,
                        ALL_HASHES,
                        positions,
                        scanned,
                        batch.timestamp_us,
                        is_cut=batch.is_cut,
                    )
                )
            if scanned < batch.count:
                return base + scanned
        return page.next_offset

    def list_claims(self) -> list[Claim]:
        """Return the claims, each cut before its first unread message. Leave out the empty ones."""
        return [
            each._replace(locations=done, is_complete=each.is_complete and done == each.locations)
            for each in self._claims
            if (done := list(takewhile(self._done.__contains__, each.locations)))
        ]
