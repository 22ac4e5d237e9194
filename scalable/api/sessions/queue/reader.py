"""Claim messages for queue consumers and send them."""

import asyncio
import logging
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from functools import partial
from itertools import groupby
from time import monotonic
from typing import Any, NamedTuple, Protocol

from msgspec.structs import replace

from scalable.api.sessions.base import QueueSink
from scalable.api.sessions.queue.recent import RecentBatches
from scalable.api.sessions.window import SendWindow
from scalable.domain.errors import BatchInvalid, PulsarUnavailable, ScalableError, StoredBatchLost
from scalable.domain.names import TopicName
from scalable.domain.ranges import clip_ranges, merge_ranges, subtract_ranges
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.node import decoding, memory, selection
from scalable.node.delivery import DeliveryStages, Prepared
from scalable.node.runtime import node
from scalable.services.messages import queues
from scalable.storage.types import (
    ClaimAck,
    Claimant,
    ClaimedBatch,
    ClaimedRange,
    ClaimRequest,
    ClaimResult,
    Ranges,
)
from scalable.utils.budget import Budget
from scalable.wire.frames import DeliveredRange, QueueDelivery
from scalable.wire.records.slices import DecodedBatch

logger = logging.getLogger(__name__)

PAGE_BYTES = 1024 * 1024
CLAIM_ROWS = 16
"""A claim's estimated cost in a group, in addition to a row per segment."""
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
    may_have_claims: bool = False
    """Whether a claim has returned messages, or has failed with an unknown outcome."""


class ReaderOwner(Protocol):
    """The part of the queue session that a reader uses."""

    topic: TopicName
    subscription: SubscriptionRecord
    sink: QueueSink
    priority: int

    def segment_drained(self, segment_id: int) -> None: ...

    def segments_reopened(self, segment_ids: Sequence[int]) -> None: ...

    def send_error(self, error: ScalableError) -> None: ...

    def claim_failed(self, error: Exception) -> None: ...


class _Claim(NamedTuple):
    attachment: Attachment
    delivery: QueueDelivery
    messages: int
    claimant: int

    @property
    def ranges(self) -> Sequence[DeliveredRange]:
        return self.delivery.ranges


class _Batch(NamedTuple):
    attachment: Attachment
    incarnation: int
    batch: ClaimedBatch
    cached: DecodedBatch | None

    @property
    def ranges(self) -> Sequence[ClaimedRange]:
        return self.batch.ranges


class Turn(NamedTuple):
    """A consumer's part in a claim. `attachments` are by segment id, and have permits."""

    reader: "QueueReader"
    attachments: Mapping[int, Attachment]
    max_messages: int

    def to_claimant(self, segment_ids: Sequence[int]) -> Claimant:
        attachments = [self.attachments.get(key) or Attachment(key, "", 0) for key in segment_ids]
        return Claimant(
            self.reader.consumer,
            self.max_messages,
            sessions=[each.session for each in attachments],
            permits=[each.permits for each in attachments],
            lease_seconds=[each.lease_seconds for each in attachments],
        )


async def claim(turns: Sequence[Turn], recent: RecentBatches, *, is_small: bool) -> Mapping[int, ClaimResult]:
    """Claim from the first turn's segments, and queue a frame per consumer. Never waits for a consumer.

    A claim that probably `is_small` shares its commit with those of other subscriptions.
    """
    read = _ClaimRead(turns, recent)
    async with AsyncExitStack() as locks:
        for turn in turns:
            await locks.enter_async_context(turn.reader.claiming)
        try:
            claims = await read.run(is_small=is_small)
        except Exception:
            for turn in turns:
                for attachment in turn.attachments.values():
                    attachment.may_have_claims = True
            raise
        for index, (reader, _, _) in enumerate(turns):
            reader.deliver([each for each in claims if each.claimant == index], read.claimed_at)
            # Errors come last, so that the consumer first gets the readable messages.
            reader.return_unprepared([each for each in read.unprepared if each[0].batch.claimant == index])
    return read.results


class _ClaimRead:
    """Claims with one statement, and acknowledges the covered messages instead of delivering them."""

    _request: ClaimRequest

    def __init__(self, turns: Sequence[Turn], recent: RecentBatches) -> None:
        self._turns, self._owner = turns, turns[0].reader.owner
        self._recent = recent
        self._cached: dict[tuple[int, int], DecodedBatch] = {}
        """Keeps the batches that the request names from being freed while the statement runs."""
        self._claimed: list[_Batch] = []
        self.claimed_at = 0.0
        self.results: Mapping[int, ClaimResult] = {}
        self.unprepared: list[tuple[_Batch, ScalableError | None]] = []
        """The batches that are unreadable, or beyond the filter's budget."""

    async def run(self, *, is_small: bool) -> list[_Claim]:
        stages, page_memory = self._turns[0].reader.stages, self._turns[0].reader.page_memory
        lease_seconds = min(each.lease_seconds for turn in self._turns for each in turn.attachments.values())
        wait_seconds = lease_seconds * DOWNLOAD_LEASE_FRACTION
        with page_memory:  # The sinks count the deliveries afterwards.
            await page_memory.acquire(PAGE_BYTES)
            self._cached = self._recent.find(self._turns[0].attachments)
            self._request = self._build_request(*stages.measure_room())
            if is_small and (results := await self._claim_in_group()):
                page_memory.release()
                claims, uncut = await stages.finish(self, self._accept(results), timeout_seconds=wait_seconds)
            else:
                claims, uncut = await stages.read(self, page_memory, timeout_seconds=wait_seconds)
        if not uncut:
            return claims
        return await decoding.run(partial(_cut_all, uncut, self._recent), size_bytes=_bytes_to_cut(uncut))

    def _build_request(self, room: int, room_bytes: int) -> ClaimRequest:
        segment_ids = list(self._turns[0].attachments)
        cached: dict[int, dict[int, int]] = {}
        for (segment_id, base_offset), batch in self._cached.items():
            cached.setdefault(segment_id, {})[base_offset] = batch.max_record_bytes
        return ClaimRequest(
            self._owner.subscription.incarnation,
            self._owner.subscription.name,
            segment_ids,
            [turn.to_claimant(segment_ids) for turn in self._turns],
            max_messages=min(room, sum(turn.max_messages for turn in self._turns)),
            max_bytes=min(room_bytes, PAGE_BYTES),
            cached=cached,
        )

    async def _claim_in_group(self) -> Mapping[int, ClaimResult] | None:
        self.claimed_at, rows = monotonic(), CLAIM_ROWS + len(self._request.segment_ids)
        request = self._owner.subscription, self._request
        return await node.cursors.try_write_queue(queues.try_claim, request, rows=rows)

    def fetch(self) -> list[tuple[int, ClaimedBatch]]:
        self.claimed_at, owner = monotonic(), self._owner
        return self._accept(
            queues.claim(topic=owner.topic, subscription=owner.subscription, request=self._request)
        )

    def _accept(self, results: Mapping[int, ClaimResult]) -> list[tuple[int, ClaimedBatch]]:
        self.results = results
        for segment_id, result in results.items():
            for batch in result.batches:
                if cached := self._cached.get((segment_id, batch.base_offset)):
                    batch = replace(batch, payload=cached.payload)
                attachment = self._turns[batch.claimant].attachments[segment_id]
                self._claimed.append(_Batch(attachment, result.incarnation, batch, cached))
        self._cached = {}
        return [(each.attachment.segment_id, each.batch) for each in self._claimed]

    def assemble(self, prepared: Iterator[Prepared[ClaimedBatch]]) -> tuple[list[_Claim], list[_Batch]]:
        """Return the claims ready to send, or else their batches if cutting them needs a decode thread."""
        batches: list[_Batch] = []
        covered: dict[tuple[int, int], list[tuple[int, int]]] = {}
        for claimed in self._claimed:
            attachment, incarnation, _, cached = claimed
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
                batches.append(_Batch(attachment, incarnation, batch, cached))
        if covered:  # Only a seek or a deletion rejects this, and it removes the claims too.
            acks = [ClaimAck(*cursor, merge_ranges(ranges)) for cursor, ranges in covered.items()]
            queues.acknowledge_all(subscription=self._owner.subscription, acks=acks)
        if _bytes_to_cut(batches) > decoding.LOOP_BYTES:
            return [], batches
        return _cut_all(batches, self._recent), []


class QueueReader:
    """Delivers the attached segments to one consumer. Calls `on_ready` when it can claim again."""

    def __init__(self, owner: ReaderOwner, *, consumer: str, on_ready: Callable[[], None]) -> None:
        self.owner = owner
        self.window = SendWindow()
        self.attachments: dict[int, Attachment] = {}
        self.drained: set[int] = set()
        """The segments that the consumer must attach again if a seek reopens them."""
        self.stages = DeliveryStages(
            owner.topic, owner.subscription.incarnation, owner.subscription, source="queues"
        )
        self.shared_permits: int | None = None
        """A limit for all attachments together."""
        self.consumer = consumer
        self._on_ready = on_ready
        self.page_memory = memory.outgoing.reservation()
        self.claiming = asyncio.Lock()
        self._returning: set[asyncio.Task[None]] = set()
        self._sending: set[asyncio.Task[None]] = set()

    @property
    def can_claim(self) -> bool:
        # An unwritten return would undo a new claim of the same messages.
        is_busy = self._returning or self._sending
        has_permits = self.shared_permits is None or self.shared_permits > 0
        return has_permits and not is_busy and self.window.is_open and not self.owner.sink.is_ended

    def take_turn(self, segment_ids: Iterable[int], *, max_messages: int) -> Turn | None:
        """Return what the consumer can claim from these segments now, if anything."""
        if not self.can_claim:
            return None
        permitted = (each for each in map(self.attachments.get, segment_ids) if each and each.permits)
        attachments = {each.segment_id: each for each in permitted}
        permits = sum(each.permits for each in attachments.values())
        return (
            Turn(self, attachments, min(max_messages, permits, self.shared_permits or permits))
            if permits
            else None
        )

    async def wait_until_sent(self, timeout_seconds: float) -> None:
        if self._sending:
            await asyncio.wait(self._sending, timeout=timeout_seconds)

    async def return_claims(self, attachment: Attachment, *, count_delivery: bool = True) -> None:
        """Return all claims of an attachment that has been removed."""
        async with self.claiming:  # A running claim may add to them.
            returning = set(self._returning)
        if returning:
            await asyncio.wait(returning)

        if attachment.may_have_claims:  # A session can have thousands of idle segments.
            await self._release(attachment, None, count_delivery=count_delivery)

    def is_attached(self, attachment: Attachment) -> bool:
        return self.attachments.get(attachment.segment_id) is attachment

    def return_unprepared(self, unprepared: Sequence[tuple[_Batch, ScalableError | None]]) -> None:
        """Return the claims without counting a delivery, and report one error of each kind."""
        by_cause: dict[type, list[_Batch]] = {}
        for batch, error in unprepared:
            batch.attachment.may_have_claims = True
            if error and type(error) not in by_cause:
                self.owner.send_error(error)
            by_cause.setdefault(type(error), []).append(batch)
        for cause, batches in by_cause.items():
            delay_seconds = LOST_RETRY_SECONDS if cause is StoredBatchLost else 0
            self._pause_for(self._return_unsent(batches, delay_seconds=delay_seconds), self._returning)
        if PulsarUnavailable in by_cause:
            self._pause_for(asyncio.sleep(UNAVAILABLE_RETRY_SECONDS), self._sending)

    def deliver(self, claims: Sequence[_Claim], claimed_at: float) -> None:
        owner, sent, unsent = self.owner, [], []
        for claim in claims:
            attachment, delivery, messages, _ = claim
            attachment.may_have_claims = True
            has_room = self.window.is_open and not self.stages.is_paused
            if not (has_room and self.is_attached(attachment)) or owner.sink.is_ended:
                unsent.append(claim)
                continue
            sent.append(claim)
            self._charge(attachment, messages)
            self.window.on_delivery(delivery.batch)
        if unsent:
            self._pause_for(self._return_unsent(unsent), self._returning)
        if sent:
            self.stages.record([(each.segment_id, count, len(each.batch)) for _, each, count, _ in sent])
            # After a long pause, another consumer may have claimed the messages.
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
        for attachment, delivery, messages, _ in claims:
            self._charge(attachment, -messages)
            self.window.on_discarded(delivery.batch)
        unexpired = [each for each in claims if monotonic() < claimed_at + each.attachment.lease_seconds]
        self._pause_for(self._return_unsent(unexpired), self._returning)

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


def _by_stored_batch(batches: Sequence[_Batch]) -> list[list[_Batch]]:
    """Group the consumers' parts of each batch. They are adjacent."""
    groups = groupby(batches, lambda each: (each.attachment.segment_id, each.batch.base_offset))
    return [list(parts) for _, parts in groups]


def _bytes_to_cut(batches: Sequence[_Batch]) -> int:
    size_bytes = 0
    for parts in _by_stored_batch(batches):
        _, _, stored, cached = parts[0]
        if _count_claimed(stored) < stored.count:
            whole_bytes = selection.estimate_decoded_bytes(stored)
            claimed = sum(_count_claimed(each.batch) for each in parts)
            size_bytes += min(whole_bytes, claimed * cached.max_record_bytes) if cached else whole_bytes
    return size_bytes


def _cut_all(batches: Sequence[_Batch], recent: RecentBatches) -> list[_Claim]:
    budget = Budget()
    return [each for parts in _by_stored_batch(batches) for each in _cut(parts, recent, budget)]


def _cut(parts: Sequence[_Batch], recent: RecentBatches, budget: Budget) -> Iterator[_Claim]:
    """Reduce a stored batch to each consumer's messages. Without a budget to decode it, they must do that."""
    attachment, _, stored, decoded = parts[0]
    base, payloads = stored.base_offset, [stored.payload] * len(parts)
    if _count_claimed(stored) < stored.count and (decoded or not budget.is_spent):
        with suppress(BatchInvalid):  # Send it whole. The consumer reports a corrupt batch with its location.
            if decoded is None:
                budget.charge(stored.payload)
                decoded = selection.decode_claimed(stored)
            payloads = [
                decoded.select([at - base for each in part.ranges for at in range(each.first, each.end)])
                for part in parts
            ]
            last = parts[-1].ranges[-1]
            if last.deliveries == 1 and last.end == base + stored.count:  # Only a retry needs it again.
                recent.discard(attachment.segment_id, base)
            else:
                recent.add(attachment.segment_id, base, decoded)
    for (attachment, incarnation, batch, _), payload in zip(parts, payloads, strict=True):
        ranges = tuple(DeliveredRange(*each) for each in batch.ranges)
        delivery = QueueDelivery(
            attachment.segment_id, incarnation, base, ranges, payload, batch.timestamp_us
        )
        yield _Claim(attachment, delivery, _count_claimed(batch), batch.claimant)
