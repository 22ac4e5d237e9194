"""Distribute messages among the consumers of a QUEUE subscription.

Any node can serve any segment. A delivered message stays claimed in the database until it is acknowledged,
it is returned or the claim expires. A disconnect returns all of the consumer's claims.

The consumer *attaches* each segment that it reads, and grants permits for it. The subscription's
`QueueDispatcher` then claims and sends the messages. This session handles what comes back: acknowledgements,
negative acknowledgements, which return claims, and *renewals*, which extend them.

A *permit* lets the node send one more message. A sealed segment is *drained* once all its messages are
acknowledged, and a seek can *reopen* it. The session's *adapter* is the code for the client's protocol, which
is a WebSocket or Pulsar's binary protocol.

Invariants:

* One write runs at a time. The frames that arrive meanwhile are collected per segment, and form the next.
* Acknowledgements are written before an attachment's claims are returned, or they would be delivered again.
* Claims belong to one attachment. If the consumer attaches a segment again, a return that was meant for the
  old attachment cannot affect the claims of the new one.

See docs/design/queues.md.
"""

import asyncio
import uuid
from collections.abc import Mapping, Sequence
from functools import partial
from typing import NamedTuple

from django.conf import settings

from scalable.api.sessions.ack_batch import AckBatch
from scalable.api.sessions.base import QueueSink, SubscriptionSession
from scalable.api.sessions.lifetime import known_error, run_limited
from scalable.api.sessions.positions import parse_start
from scalable.api.sessions.queue.dispatcher import QueueDispatcher, queue_dispatchers
from scalable.api.sessions.queue.reader import QueueReader, SegmentAttachment
from scalable.domain.access import Subject
from scalable.domain.errors import (
    FrameInvalid,
    PermitsExceeded,
    ScalableError,
    SegmentNotFound,
    TopicDeleted,
)
from scalable.domain.names import TopicName, validate_part
from scalable.domain.ranges import Range, Ranges, clip_ranges, count_offsets, expand_ranges, merge_ranges
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.claimants import derive_client_id, to_claimant
from scalable.metadata.subscriptions import SubscriptionRecord, confirm_type
from scalable.node.notifier import notifier, pause_key
from scalable.node.runtime import node
from scalable.services import audit
from scalable.services.messages import queues
from scalable.services.subscriptions import lifecycle as subscriptions
from scalable.storage.types import ClaimAck, ClaimUpdate
from scalable.utils.futures import wait_for_result
from scalable.wire.frames import (
    MAX_ATTACHED,
    MAX_RANGES,
    Detached,
    Frame,
    Hello,
    NegativeAck,
    QueueAck,
    QueueAcked,
    QueueAttach,
    QueueBatch,
    QueueDetach,
    QueueFlow,
    QueueLimit,
    QueuePaused,
    Renew,
    Renewed,
    SegmentDone,
    SegmentReopened,
    Subscribe,
    WatchDrained,
    Window,
)
from scalable.wire.frames.base import MAX_BIGINT
from scalable.wire.frames.queue import group_by_ranges

MAX_WAITING_RANGES = 100_000
"""At this many unwritten ranges the session flushes before it takes another frame."""


class _ClaimChange(NamedTuple):
    """A write, and the frames that it answers if it is a renewal."""

    update: ClaimUpdate
    frames: Sequence[Renew] = ()


class QueueSession(SubscriptionSession):
    """One consumer of a QUEUE subscription."""

    sink: QueueSink
    subscription: SubscriptionRecord
    client_id: str
    _dispatcher: QueueDispatcher
    _reader: QueueReader

    def __init__(self, sink: QueueSink, subject: Subject, topic: TopicName, subscription_name: str) -> None:
        super().__init__(sink, subject, topic, subscription_name)

        self._session_id = uuid.uuid4().hex
        self._attach_count = 0
        """With `_session_id`, this gives each attachment an id of its own."""
        self._leaving: set[SegmentAttachment] = set()
        """The attachments that were removed, but whose claims are not returned yet."""
        self._limit_messages: int | None = None
        """How many messages the consumer wants in total since the session opened, if it has said so."""

        self._ack_batches: dict[tuple[int, SegmentAttachment | None], AckBatch] = {}
        """The unwritten frames, by segment id and the attachment that the segment had when they arrived."""
        self._waiting_ranges = 0
        self._has_unwritten = asyncio.Event()
        self._writing = asyncio.Lock()
        self._writer: asyncio.Task[None] | None = None

        self.counts_on_release = True
        """Whether the claims that are returned at the end count as deliveries. False at a node's shutdown.

        Pulsar's consumers also set it to False, because Pulsar does not count a disconnect.
        """
        self.priority = 0
        """Among a node's consumers, those with the lowest number claim first."""
        self.is_listed = True
        """False if the adapter records the consumer's presence itself."""
        self.max_attached = MAX_ATTACHED
        """How many segments the consumer may attach."""
        self.drained_at_start: Ranges = ()
        """The ids of the segments that were drained when the session opened. See `watch_drained`."""

    async def open(self, hello: Hello) -> None:
        """Find or create the subscription, join its dispatcher, and list the segments that are drained."""
        consumer = validate_part(hello.consumer or "", "consumer")
        # A consumer that reconnects names the subscription that it had joined, and never creates it again.
        if hello.subscribe and hello.joined_subscription_id is None:
            self.subscription = await node.call(self._subscribe, hello.subscribe, hello.incarnation)
        else:
            self.subscription = await node.coalesced.call(
                subscriptions.find_subscription,
                name=self.topic,
                subscription=self.subscription_name,
                kind=SubscriptionType.QUEUE,
                incarnation=hello.incarnation,
                subscription_id=hello.joined_subscription_id,
                subject=self.subject,
            )

        self.client_id = derive_client_id(hello.session_id or self._session_id)
        self._dispatcher, self._reader = queue_dispatchers.join(self, to_claimant(consumer, self.client_id))
        self._reader.window.set_limit(hello.window_bytes)
        self._writer = self.spawn_detached(self._flush_loop())

        if self.is_listed:
            await node.presence.add(
                self,
                name=consumer,
                incarnation=self.subscription.incarnation,
                subscription_id=self.subscription.subscription_id,
                address=self.address,
                role=self.subject.role,
                client_id=self.client_id,
            )
            await self.confirm_type()

        self.follow(self.subscription.incarnation)

        drained_ids, retained_ids = await node.coalesced.call(queues.list_drained, self.subscription)
        self.drained_at_start = tuple(drained_ids)
        if self.segment_connection:
            # Pulsar's V5 client has a session for each segment, so only that segment concerns this session.
            segment_id = self.segment_connection.segment_id
            self.drained_at_start = clip_ranges(self.drained_at_start, segment_id, segment_id + 1)
        # One session must be able to attach all segments of a large topic, and those that are added later.
        self.max_attached = max(self.max_attached, 2 * count_offsets(retained_ids))

        if hello.follows_pauses:
            self.spawn(self._report_pauses())

    async def _report_pauses(self) -> None:
        """Tell the consumer when a pause begins. If it connects during one, it has nothing to return."""
        subscription_id = self.subscription.subscription_id
        with notifier.watch(pause_key(subscription_id)) as watch:
            while True:
                await watch.wait()
                if subscription_id in node.paused:
                    self.sink.push(QueuePaused())

    def count_attached_segments(self) -> int:
        return len(self._reader.attachments)

    def _subscribe(self, request: Subscribe, incarnation: int | None) -> SubscriptionRecord:
        """Find or create the subscription, with the same roles and audit events as the REST API."""
        try:
            return subscriptions.create_subscription(
                name=self.topic,
                subscription=self.subscription_name,
                kind=SubscriptionType.QUEUE,
                start=parse_start(request),
                replicated=request.replicated,
                incarnation=incarnation,
                subject=self.subject,
            )
        except ScalableError as error:
            if error.http_status not in audit.UNAUDITED_STATUSES:
                target = f"{self.topic}/subscriptions/{self.subscription_name}"
                audit.record_denied(action="subscription.create", target=target, outcome=error.code)
            raise

    async def confirm_type(self) -> None:
        """Raise SubscriptionTypeMismatch if the subscription is no longer a queue.

        Call this once the consumer's presence is recorded. Until then, an operator can change the type.
        """
        await node.coalesced.call(confirm_type, self.subscription)

    async def receive(self, frame: Frame) -> None:
        if isinstance(frame, WatchDrained):
            self.watch_drained()
            return

        requests = frame.frames if isinstance(frame, QueueBatch) else [frame]
        for request in requests:
            if self._waiting_ranges >= MAX_WAITING_RANGES:
                await self.flush()
            self._apply(request)

    def share_permits(self, permits: int) -> None:
        """Allow this many more messages from all segments together. Call it before the first attach."""
        permits_before = self._reader.shared_permits or 0
        self._reader.shared_permits = permits
        # The dispatcher has new work only if the permits have risen and are positive.
        if permits > max(permits_before, 0):
            self._dispatcher.wake()

    def watch_drained(self) -> None:
        """Ask to be told if a seek reopens any segment of `drained_at_start`. Later calls do nothing."""
        drained_ids, self.drained_at_start = self.drained_at_start, ()
        if drained_ids:
            self._dispatcher.add_drained(
                self._reader, expand_ranges(drained_ids), self.subscription.generation
            )

    def _apply(self, frame: Frame) -> None:
        """Apply a request about attachments or flow control at once. Collect the others for `flush`."""
        match frame:
            case QueueAttach():
                self._attach(frame)
            case QueueFlow():
                # The segment may have been detached while the frame was in flight.
                if attachment := self._reader.attachments.get(frame.segment_id):
                    self._grant(attachment, frame.permits)
            case QueueLimit():
                # The limit counts from the start of the session. The permits are what is left of it.
                delivered_count = (self._limit_messages or 0) - (self._reader.shared_permits or 0)
                self._limit_messages = frame.messages
                self.share_permits(frame.messages - delivered_count)
            case Window():
                self._reader.window.set_limit(frame.limit_bytes)
                self._dispatcher.wake()
            case QueueDetach():
                self._detach(frame.segment_id)
            case QueueAck():
                self._unwritten_batch(frame.segment_id, frame.ranges).acknowledge(frame)
            case NegativeAck():
                self._unwritten_batch(frame.segment_id, frame.ranges).return_claims(frame)
                self._waiting_ranges += frame.size_in_ranges - len(frame.ranges)
            case Renew():
                self._unwritten_batch(frame.segment_id, frame.ranges).renew(frame)

    async def closed(self) -> None:
        """Return the consumer's remaining claims. If this fails, they expire on their own."""
        if self._writer is None:
            return

        self.sink.end()  # The reader may be waiting for the sink.
        attachments = [*self._dispatcher.leave(self._reader), *self._leaving]

        await self.flush()  # Flush first, or acknowledged messages would be redelivered.
        self._writer.cancel()

        await run_limited(
            partial(self._reader.return_claims, attachment, count_delivery=self.counts_on_release)
            for attachment in attachments
        )

    def segment_drained(self, segment_id: int) -> None:
        self.sink.push(SegmentDone(segment_id=segment_id))

    def segments_reopened(self, segment_ids: Sequence[int]) -> None:
        self.spawn(self._report_reopened(segment_ids))

    def claim_failed(self, error: Exception) -> None:
        """Detach a segment that no longer exists. Any other error of a claim ends the session."""
        if isinstance(error, SegmentNotFound):
            self.send_error(error, segment_id=error.segment_id)
            self._remove_attachment(error.segment_id, confirm=True)
        elif isinstance(error, TopicDeleted):
            self.end_with_topic()
        else:
            self.fail(error)

    def _attach(self, frame: QueueAttach) -> None:
        """Start to claim from a segment. Replace any earlier attachment of it, and return its claims."""
        self._remove_attachment(frame.segment_id)
        if len(self._reader.attachments) >= self.max_attached:
            raise PermitsExceeded(limit=self.max_attached)

        self._attach_count += 1
        timeout_ms = frame.ack_timeout_ms or default_ack_timeout_ms()
        attachment = SegmentAttachment(
            frame.segment_id,
            session=f"{self._session_id}-{self._attach_count}",
            lease_seconds=timeout_ms / 1_000,
        )

        self._grant(attachment, frame.permits)
        if self._reader.shared_permits is not None and self._limit_messages is None:
            # Shared permits without a `limit` frame come from a Pulsar client, which grants no permits per
            # segment. Only the shared permits must limit it.
            attachment.permits = MAX_BIGINT
        self._dispatcher.attach(self._reader, attachment)

    def _grant(self, attachment: SegmentAttachment, permits: int) -> None:
        if attachment.permits + permits > settings.SCALABLE_CONSUME_MAX_PERMITS:
            raise PermitsExceeded(limit=settings.SCALABLE_CONSUME_MAX_PERMITS)
        attachment.permits += permits
        self._dispatcher.wake()

    def _detach(self, segment_id: int) -> None:
        if not self._remove_attachment(segment_id, confirm=True):
            self.sink.push(Detached(segment_id=segment_id))

    def _remove_attachment(self, segment_id: int, *, confirm: bool = False) -> bool:
        """Detach a segment and start to return its claims. Return False if it was not attached.

        With `confirm`, the consumer gets `detached` once the claims are returned.
        """
        if segment_id not in self._reader.attachments:
            return False

        attachment = self._dispatcher.detach(self._reader, segment_id)
        self._leaving.add(attachment)
        self.spawn(self._close_attachment(attachment, confirm=confirm))
        return True

    async def _close_attachment(self, attachment: SegmentAttachment, *, confirm: bool) -> None:
        """Write the collected acknowledgements, and then return a removed attachment's other claims."""
        # The flush has a task of its own, so that the end of the session cannot cancel it and lose its
        # frames.
        await wait_for_result(self.spawn_detached(self.flush()))
        await self._reader.return_claims(attachment)

        self._leaving.discard(attachment)
        if confirm:
            self.sink.push(Detached(segment_id=attachment.segment_id))

    async def _report_reopened(self, segment_ids: Sequence[int]) -> None:
        for count, segment_id in enumerate(segment_ids, start=1):
            self.sink.push(SegmentReopened(segment_id=segment_id))
            if count % queues.MAX_SEGMENTS == 0:  # Thousands of frames at once would overflow the sink.
                await self.sink.wait_until_ready()

    def _unwritten_batch(self, segment_id: int, ranges: list[Range]) -> AckBatch:
        """Schedule a write for a frame's ranges. Return the batch to which the caller must add the frame."""
        if any(first >= end for first, end in ranges):
            raise FrameInvalid(problem="the end of a range must be greater than its start")

        self._waiting_ranges += len(ranges)
        self._has_unwritten.set()

        attachment = self._reader.attachments.get(segment_id)
        return self._ack_batches.setdefault((segment_id, attachment), AckBatch())

    async def _flush_loop(self) -> None:
        while True:
            await self._has_unwritten.wait()
            await self.flush()

    async def flush(self) -> None:
        """Write the collected frames: first the acknowledgements, then the returns and renewals of claims."""
        async with self._writing:
            self._has_unwritten.clear()
            ack_batches, self._ack_batches = self._ack_batches, {}
            self._waiting_ranges = 0

            acks = []
            for (segment_id, _), batch in ack_batches.items():
                for incarnation, ranges in batch.acknowledged.items():
                    acks.append(
                        ClaimAck(segment_id, incarnation, merge_ranges(ranges), self._reader.consumer)
                    )
            await self._acknowledge(acks)

            changes = self._list_claim_changes(ack_batches)
            while changes:
                changes = await self._update_claims(changes)

    def _list_claim_changes(
        self, ack_batches: Mapping[tuple[int, SegmentAttachment | None], AckBatch]
    ) -> list[_ClaimChange]:
        """Return the writes for the collected negative acknowledgements and renewals.

        Renewals for a segment that was not attached need no write, and are answered here as incomplete.
        """
        changes = []
        for (segment_id, attachment), batch in ack_batches.items():
            if attachment is None:  # The claims were already returned, or the segment is drained.
                for frames in batch.renewals.values():
                    self._confirm_renewals(frames, complete=False)
                continue

            for (delay_ms, count_delivery, suspect, error, may_run), ranges in batch.returned.items():
                release = ClaimUpdate.release(
                    segment_id,
                    attachment.session,
                    merge_ranges(ranges),
                    delay_seconds=delay_ms / 1_000,
                    count_delivery=count_delivery,
                    suspect=suspect,
                )
                changes.append(_ClaimChange(release._replace(error=error, may_run=may_run)))

            for attempt, frames in batch.renewals.items():
                renewal = ClaimUpdate.renewal(
                    segment_id,
                    attachment.session,
                    _merge_frames(frames),
                    lease_seconds=attachment.lease_seconds,
                    attempt=attempt,
                )
                changes.append(_ClaimChange(renewal, frames))
        return changes

    async def _update_claims(self, changes: Sequence[_ClaimChange]) -> list[_ClaimChange]:
        """Write the changes of all segments together. Return the renewals that must be repeated in halves.

        The database reports only how many claims a change has found. If a renewal for several frames has
        found just some, halving it again and again shows which frames have lost their claims.
        """
        updates = [change.update for change in changes]
        try:
            counts = await node.call(queues.update_claims, subscription=self.subscription, updates=updates)
        except Exception as error:
            failure = known_error(error)
            for segment_id in sorted({update.segment_id for update in updates}):
                self.send_error(failure, segment_id=segment_id)
            return []

        halves: list[_ClaimChange] = []
        for (update, frames), changed_count in zip(changes, counts, strict=True):
            is_complete = changed_count == count_offsets(update.ranges or ())
            is_clear_for_all_frames = is_complete or not changed_count or len(frames) == 1
            # Only a renewal with a request id gets an answer. A return has no frames at all.
            needs_answer = any(frame.request_id for frame in frames)
            if is_clear_for_all_frames or not needs_answer:
                self._confirm_renewals(frames, complete=is_complete)
                continue

            # Reporting all frames as lost would end long jobs whose claims are intact.
            middle = len(frames) // 2
            halves += [
                _ClaimChange(update._replace(ranges=_merge_frames(half)), half)
                for half in (frames[:middle], frames[middle:])
            ]
        return halves

    async def _acknowledge(self, acks: Sequence[ClaimAck]) -> None:
        """Store acknowledgements, and answer each with a confirmation or an error."""
        if not acks:
            return

        try:
            errors = await self._dispatcher.acknowledge(acks)
        except Exception as error:
            errors = dict.fromkeys(range(len(acks)), known_error(error))

        for index, rejection in errors.items():
            self.send_error(rejection, segment_id=acks[index].segment_id)
        self._confirm_acks([ack for index, ack in enumerate(acks) if index not in errors])

    def _confirm_acks(self, acks: Sequence[ClaimAck]) -> None:
        """Send as few confirmations as the limit on the ranges of a frame allows."""
        pages = []
        for segment_id, incarnation, ranges, _ in acks:
            for start in range(0, len(ranges), MAX_RANGES):
                page_ranges = list(ranges[start : start + MAX_RANGES])
                pages.append((segment_id, incarnation, page_ranges))

        for group in group_by_ranges(pages, _count_page_ranges):
            self.sink.push(QueueAcked(acks=group))

    def _confirm_renewals(self, renewals: Sequence[Renew], *, complete: bool) -> None:
        for frame in renewals:
            if frame.request_id:
                self.sink.push(
                    Renewed(segment_id=frame.segment_id, request_id=frame.request_id, complete=complete)
                )


def _count_page_ranges(page: tuple[int, int, list[Range]]) -> int:
    _, _, ranges = page
    return len(ranges)


def _merge_frames(frames: Sequence[Renew]) -> Ranges:
    return merge_ranges(offsets for frame in frames for offsets in frame.ranges)


def default_ack_timeout_ms() -> int:
    return round(settings.SCALABLE_QUEUE_ACK_TIMEOUT_SECONDS * 1_000)
