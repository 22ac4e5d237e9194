"""Claim messages for one queue consumer and send them."""

import asyncio
import logging
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from time import monotonic
from typing import Any, NamedTuple, Protocol

from msgspec.structs import replace

from scalable.api.sessions.base import QueueSink
from scalable.api.sessions.window import SendWindow
from scalable.domain.errors import BatchInvalid, PulsarUnavailable, ScalableError, StoredBatchLost
from scalable.domain.names import TopicName
from scalable.domain.ranges import clip_ranges, merge_ranges, subtract_ranges
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.node import decoding, memory
from scalable.node.delivery import DeliveryStages, Prepared
from scalable.node.runtime import node
from scalable.services.messages import queues
from scalable.storage.types import ClaimAck, ClaimedBatch, ClaimedRange, ClaimRequest, ClaimResult, Ranges
from scalable.utils.budget import Budget
from scalable.wire.frames import DeliveredRange, QueueDelivery
from scalable.wire.records.header import peek_uncompressed_bytes
from scalable.wire.records.slices import select_records

logger = logging.getLogger(__name__)

PAGE_BYTES = 1024 * 1024
MAX_LEASE_FRACTION = 1 / 2
"""The fraction of a lease that may pass before delivery. The client's timer only starts on receipt."""
DOWNLOAD_LEASE_FRACTION = 1 / 4
"""The fraction of a lease to wait for Pulsar. An expired claim would count as a delivery."""
UNAVAILABLE_RETRY_SECONDS = 1.0
LOST_RETRY_SECONDS = 30.0


@dataclass(slots=True, eq=False)
class Attachment:
    """A segment that a consumer reads. `session` uniquely identifies the attachment's claims."""

    segment_id: int
    session: str
    lease_seconds: float
    permits: int = 0
    may_hold: bool = False
    """Whether a claim has returned messages, or has failed with an unknown outcome."""


class ReaderOwner(Protocol):
    """The part of the queue session that a reader uses."""

    topic: TopicName
    subscription: SubscriptionRecord
    sink: QueueSink
    priority: int

    def segment_drained(self, segment_id: int) -> None: ...

    def send_error(self, error: ScalableError) -> None: ...

    def claim_failed(self, error: Exception) -> None: ...


class _Claim(NamedTuple):
    attachment: Attachment
    delivery: QueueDelivery
    messages: int

    @property
    def ranges(self) -> Sequence[DeliveredRange]:
        return self.delivery.ranges


class _Batch(NamedTuple):
    attachment: Attachment
    incarnation: int
    batch: ClaimedBatch

    @property
    def ranges(self) -> Sequence[ClaimedRange]:
        return self.batch.ranges


class _ClaimRead:
    """Claims with one statement, and acknowledges the covered messages instead of delivering them."""

    def __init__(
        self, owner: ReaderOwner, consumer: str, attachments: Sequence[Attachment], limits: tuple[int, int]
    ) -> None:
        self._owner, self._consumer, self._attachments = owner, consumer, attachments
        self._max_messages, self._max_bytes = limits
        self._claimed: list[_Batch] = []
        self.claimed_at = 0.0
        self.results: Mapping[int, ClaimResult] = {}
        self.unprepared: list[tuple[_Batch, ScalableError | None]] = []
        """The batches that are unreadable, or beyond the filter's budget."""

    def fetch(self) -> list[tuple[int, ClaimedBatch]]:
        self.claimed_at = monotonic()
        self.results = queues.claim(
            topic=self._owner.topic,
            subscription=self._owner.subscription,
            consumer=self._consumer,
            requests=[
                ClaimRequest(each.segment_id, each.session, each.permits, each.lease_seconds)
                for each in self._attachments
            ],
            max_messages=self._max_messages,
            max_bytes=self._max_bytes,
        )
        for segment_id, outcome in self.results.items():
            if outcome.drained:
                queues.publish_drained(subscription=self._owner.subscription, segment_id=segment_id)
        self._claimed = [
            _Batch(attachment, result.incarnation, batch)
            for attachment in self._attachments
            if (result := self.results.get(attachment.segment_id))
            for batch in result.batches
        ]
        return [(each.attachment.segment_id, each.batch) for each in self._claimed]

    def assemble(self, prepared: Iterator[Prepared[ClaimedBatch]]) -> tuple[list[_Claim], list[_Batch]]:
        """Return the claims ready to send, or else their batches if cutting them needs a decode thread."""
        batches: list[_Batch] = []
        covered: dict[tuple[int, int], list[tuple[int, int]]] = {}
        for claimed in self._claimed:
            attachment, incarnation, _ = claimed
            if (each := next(prepared, None)) is None or each.error:
                self.unprepared.append((claimed, each.error if each else None))
                continue
            batch = each.batch
            if each.covered:
                kept: list[ClaimedRange] = []
                for part in batch.ranges:
                    if dropped := clip_ranges(each.covered, part.first, part.end):
                        covered.setdefault((attachment.segment_id, incarnation), []).extend(dropped)
                    rest = subtract_ranges([(part.first, part.end)], dropped)
                    kept += [part._replace(first=first, end=end) for first, end in rest]
                batch = replace(batch, ranges=tuple(kept))
            if batch.ranges:
                batches.append(_Batch(attachment, incarnation, batch))
        if covered:  # Only a seek or a deletion rejects this, and it removes the claims too.
            acks = [ClaimAck(*cursor, merge_ranges(ranges)) for cursor, ranges in covered.items()]
            queues.acknowledge_all(subscription=self._owner.subscription, acks=acks)
        return ([], batches) if _bytes_to_cut(batches) > decoding.LOOP_BYTES else (_cut_all(batches), [])


class QueueReader:
    """Delivers the attached segments to one consumer. Calls `on_ready` when it can claim again."""

    def __init__(self, owner: ReaderOwner, *, consumer: str, on_ready: Callable[[], None]) -> None:
        self.owner = owner
        self.window = SendWindow()
        self.attachments: dict[int, Attachment] = {}
        self.stages = DeliveryStages(owner.topic, owner.subscription.incarnation, owner.subscription)
        self.shared_permits: int | None = None
        """A limit for all attachments together."""
        self._consumer = consumer
        self._on_ready = on_ready
        self._page_memory = memory.outgoing.reservation()
        self._claiming = asyncio.Lock()
        self._returning: set[asyncio.Task[None]] = set()
        self._sending: set[asyncio.Task[None]] = set()

    @property
    def can_claim(self) -> bool:
        # A pending return would undo a new claim of the same messages.
        is_busy = self._returning or self._sending
        has_permits = self.shared_permits is None or self.shared_permits > 0
        return has_permits and not is_busy and self.window.is_open and not self.owner.sink.is_ended

    async def claim(self, attachments: Sequence[Attachment], max_messages: int) -> Mapping[int, ClaimResult]:
        """Claim with one statement and queue one frame. Never waits for the consumer."""
        if self.shared_permits is not None:
            max_messages = min(max_messages, self.shared_permits)
        wait_seconds = min(each.lease_seconds for each in attachments) * DOWNLOAD_LEASE_FRACTION
        async with self._claiming:
            try:
                with self._page_memory:  # The sink counts the deliveries afterwards.
                    await self._page_memory.acquire(PAGE_BYTES)
                    room, room_bytes = self.stages.measure_room()
                    limits = min(max_messages, room), min(PAGE_BYTES, room_bytes)
                    read = _ClaimRead(self.owner, self._consumer, attachments, limits)
                    claims, uncut = await self.stages.read(
                        read, self._page_memory, timeout_seconds=wait_seconds
                    )
                if uncut:
                    claims = await decoding.run(partial(_cut_all, uncut), size_bytes=_bytes_to_cut(uncut))
            except Exception:
                for attachment in attachments:
                    attachment.may_hold = True
                raise
            if claims:
                self._deliver(claims, read.claimed_at)
            if read.unprepared:  # Errors come last, so that the consumer first gets the readable messages.
                self._return_unprepared(read.unprepared)
        for attachment in attachments:
            result = read.results.get(attachment.segment_id)
            if result is not None and result.drained and self._is_attached(attachment):
                self.owner.segment_drained(attachment.segment_id)
        return read.results

    async def wait_until_sent(self, timeout_seconds: float) -> None:
        if self._sending:
            await asyncio.wait(self._sending, timeout=timeout_seconds)

    async def return_claims(self, attachment: Attachment, *, count_delivery: bool = True) -> None:
        """Return all claims of an attachment that has been removed."""
        async with self._claiming:  # A running claim may add to them.
            returning = set(self._returning)
        if returning:
            await asyncio.wait(returning)
        if attachment.may_hold:  # A session can have thousands of idle segments.
            await self._release(attachment, None, count_delivery=count_delivery)

    def _is_attached(self, attachment: Attachment) -> bool:
        return self.attachments.get(attachment.segment_id) is attachment

    def _return_unprepared(self, unprepared: Sequence[tuple[_Batch, ScalableError | None]]) -> None:
        """Return the claims without counting a delivery, and report one error of each kind."""
        by_cause: dict[type, list[_Batch]] = {}
        for batch, error in unprepared:
            batch.attachment.may_hold = True
            if error and type(error) not in by_cause:
                self.owner.send_error(error)
            by_cause.setdefault(type(error), []).append(batch)
        for cause, batches in by_cause.items():
            delay_seconds = LOST_RETRY_SECONDS if cause is StoredBatchLost else 0
            self._pause_for(self._return_unsent(batches, delay_seconds=delay_seconds), self._returning)
        if PulsarUnavailable in by_cause:
            self._pause_for(asyncio.sleep(UNAVAILABLE_RETRY_SECONDS), self._sending)

    def _deliver(self, claims: Sequence[_Claim], claimed_at: float) -> None:
        owner, sent, unsent = self.owner, [], []
        for claim in claims:
            attachment, delivery, messages = claim
            attachment.may_hold = True
            if not (self.window.is_open and self._is_attached(attachment)) or owner.sink.is_ended:
                unsent.append(claim)
                continue
            sent.append(claim)
            self._charge(attachment, messages)
            self.window.on_delivery(delivery.batch)
        if unsent:
            self._pause_for(self._return_unsent(unsent), self._returning)
        if sent:
            self.stages.record([(each.segment_id, count, len(each.batch)) for _, each, count in sent])
            # After a long pause, another consumer may hold the messages.
            deadline = claimed_at + min(each.attachment.lease_seconds for each in sent) * MAX_LEASE_FRACTION
            on_late = partial(self._on_send_expired, sent, claimed_at)
            owner.sink.deliver_claims([each.delivery for each in sent], deadline, on_late)
            if not owner.sink.has_capacity:
                self._pause_for(owner.sink.wait_until_ready(), self._sending)

    def _charge(self, attachment: Attachment, messages: int) -> None:
        attachment.permits -= messages
        if self.shared_permits is not None:
            self.shared_permits -= messages

    def _on_send_expired(self, claims: Sequence[_Claim], claimed_at: float) -> None:
        """Return the claims of messages that missed their send deadline, and refund their permits.

        An expired claim is not returned, because this reader may have claimed the same messages again.
        """
        for attachment, delivery, messages in claims:
            self._charge(attachment, -messages)
            self.window.on_discarded(delivery.batch)
        held = [each for each in claims if monotonic() < claimed_at + each.attachment.lease_seconds]
        self._pause_for(self._return_unsent(held), self._returning)

    async def _return_unsent(self, claims: Sequence[_Claim | _Batch], *, delay_seconds: float = 0) -> None:
        ranges: dict[Attachment, list[tuple[int, int]]] = {}
        for claim in claims:
            ranges.setdefault(claim.attachment, []).extend((each.first, each.end) for each in claim.ranges)
        try:
            for attachment, unsent in ranges.items():
                await self._release(attachment, unsent, count_delivery=False, delay_seconds=delay_seconds)
        except Exception as error:
            logger.info("Could not return unsent messages. Their claims will expire: %r", error)

    async def _release(
        self,
        attachment: Attachment,
        ranges: Ranges | None,
        *,
        count_delivery: bool,
        delay_seconds: float = 0,
    ) -> None:
        await node.call(
            queues.release,
            subscription=self.owner.subscription,
            segment_id=attachment.segment_id,
            session=attachment.session,
            ranges=ranges,
            delay_seconds=delay_seconds,
            count_delivery=count_delivery,
        )

    def _pause_for(self, work: Coroutine[Any, Any, None], tasks: set[asyncio.Task[None]]) -> None:
        task = asyncio.create_task(work)
        tasks.add(task)
        task.add_done_callback(tasks.discard)
        task.add_done_callback(lambda _: self._on_ready())


def _count_claimed(batch: ClaimedBatch) -> int:
    return sum(each.end - each.first for each in batch.ranges)


def _bytes_to_cut(batches: Sequence[_Batch]) -> int:
    partly_claimed = (each.batch for each in batches if _count_claimed(each.batch) < each.batch.count)
    return sum(peek_uncompressed_bytes(batch.payload) for batch in partly_claimed)


def _cut_all(batches: Sequence[_Batch]) -> list[_Claim]:
    budget = Budget()
    return [_cut(*each, budget) for each in batches]


def _cut(attachment: Attachment, incarnation: int, batch: ClaimedBatch, budget: Budget) -> _Claim:
    """Reduce a stored batch to the claimed messages. Once the budget is spent, the consumer must do that."""
    base, payload, messages = batch.base_offset, batch.payload, _count_claimed(batch)
    if messages < batch.count and not budget.is_spent:
        budget.charge(payload)
        with suppress(BatchInvalid):  # Send it whole. The consumer reports a corrupt batch with its location.
            payload = select_records(payload, [(each.first - base, each.end - base) for each in batch.ranges])
    ranges = tuple(DeliveredRange(*each) for each in batch.ranges)
    delivery = QueueDelivery(attachment.segment_id, incarnation, base, ranges, payload, batch.timestamp_us)
    return _Claim(attachment, delivery, messages)
