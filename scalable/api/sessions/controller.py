"""A consumer's session with the topic's leader, which tells the consumer what to read.

A stream or checkpoint consumer *registers* here. It then gets an *assignment* whenever its key ranges change,
and reads those through other sessions, possibly on other nodes. It uses this session to release ranges, to
commit checkpoints, to claim pending messages and to leave. The services decide all of that in the database.
`node.leader` knows which consumers are connected.

Terms (see docs/reference/glossary.md):

* A *key range* is the part of a segment's keys that one consumer reads. Its *generation* rises when its owner
  changes. The subscription has a generation too, which rises when any of its assignments changes.
* The *epoch* is the version of the topic's layout. The *incarnation* is the topic's id, which tells the topic
  from a deleted one of the same name.
* A *pending* message is an unacknowledged message that its key range has passed. A consumer asks for such
  messages with a *sync request*.
* A *group* is a CHECKPOINT subscription. Its members *commit* a checkpoint, which has an offset for each
  segment, or *restore* one, which moves the whole group there.
* The *grace period* is the time for which a disconnected consumer keeps its ranges.
* A *timeline* is one uninterrupted run of the database. A failover or a restored backup starts a new
  timeline, which may lack the last commits.
* `led` is what this node keeps in memory about a topic that it leads, such as the consumers' sessions.

The client's frames take three paths, so that slow work cannot delay what is urgent:

* A heartbeat is handled at once. It renews the consumer's *progress deadline*, after which the leader removes
  the consumer as stalled. The answer is a *lease*: the time until which the consumer may start messages.
* A sync request, which is about pending messages, runs in a task of its own.
* All other frames wait in one queue, and are handled in order.

Invariants:

* The first lease follows the first assignment, so a consumer drops what it has lost before it continues.
* A disconnect only starts the grace period. The consumer keeps its ranges until that period ends.

See docs/design/controller.md.
"""

import asyncio
import logging
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import NamedTuple, TypeVar, cast

from scalable.api.sessions.base import Sink, StreamSink, SubscriptionSession
from scalable.api.sessions.joins import take_turn
from scalable.api.sessions.pending import PendingSession
from scalable.api.sessions.positions import parse_checkpoint, parse_start
from scalable.domain.access import Subject
from scalable.domain.errors import (
    CheckpointSuperseded,
    ConsumerStalled,
    DatabaseRolledBack,
    FrameInvalid,
    GenerationSuperseded,
    InvalidParameter,
    PositionInvalid,
    SegmentNotOwned,
    SegmentStoreMissing,
    SessionSuperseded,
    SubscriptionNotFound,
    TopicDeleted,
)
from scalable.domain.names import TopicName, validate_part
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.checkpoint import Checkpoint
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.domain.subscriptions.pending import SyncRequest
from scalable.domain.timelines import offset_counters
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.node.leader import LedTopic, Origin
from scalable.node.metrics import CONSUMER_STALLS
from scalable.node.notifier import nodes_key, notifier, pause_key, subscription_key, topic_key
from scalable.node.runtime import SESSIONS_SECONDS, node
from scalable.services import losses
from scalable.services.controller import checkpoints
from scalable.services.controller import sessions as session_service
from scalable.services.controller.assignment import AssignmentRecord, OwnedSegment, Release
from scalable.services.controller.checkpoints import CheckpointResult
from scalable.services.controller.sessions import ConsumerSession, Leader
from scalable.services.subscriptions.lifecycle import find_assigned
from scalable.utils.futures import wait_for_result
from scalable.wire.frames import (
    AssignedSegment,
    Assignment,
    Commit,
    Committed,
    Frame,
    Heartbeat,
    HeldCheckpoint,
    Hello,
    Lease,
    Leave,
    Register,
    Released,
    Restore,
    SegmentEnded,
    Sync,
    Synced,
)
from scalable.wire.frames.controller import count_sync_items, join_sync

logger = logging.getLogger(__name__)

FrameT = TypeVar("FrameT", bound=Frame)

MAX_WAITING_FRAMES = 1_024
"""At this many unprocessed frames `receive` waits. Frames are never dropped."""
MAX_SYNC_ITEMS = 400_000
LEAVE_SECONDS = 30.0
"""The time allowed to process a queued leave after a disconnect, before the grace period starts."""


class _SeenVersion(NamedTuple):
    """The state from which an assignment was built. The assignment can change only if one of these does."""

    generation: int
    epoch: int
    node_urls: frozenset[str]
    """The nodes among which the segments are placed."""


class ControllerSession(SubscriptionSession):
    """One consumer session. A background task processes its frames in order."""

    consumer: str = ""

    def __init__(self, sink: Sink, subject: Subject, topic: TopicName, subscription_name: str) -> None:
        super().__init__(sink, subject, topic, subscription_name)

        # From the hello. A consumer that reconnects names the topic and the subscription that it had joined.
        self.session_id = ""
        self._known_incarnation: int | None = None
        self._known_subscription_id: int | None = None
        self._is_new_session = False

        # Set by the registration
        self._led: LedTopic | None = None
        self._subscription: SubscriptionRecord | None = None

        self._waiting: asyncio.Queue[Frame] = asyncio.Queue(MAX_WAITING_FRAMES)
        self._lookahead: Frame | None = None
        """A frame that `_take_queued` has removed from the queue, but could not use. It is handled next."""
        self._handler: asyncio.Task[None] | None = None
        self._has_queued_leave = False

        self._syncing: asyncio.Task[None] | None = None
        """The task that serves the latest sync request."""
        self._sync_parts: SyncRequest | None = None
        """The received parts of a sync request that spans several frames."""

        self._heartbeat: Heartbeat | None = None
        """The consumer's latest heartbeat."""
        self.is_saturated = False
        """Whether long jobs occupy all of the consumer's handlers, so that others should take its keys."""
        self._is_stalled = False
        """Whether the consumer has missed its progress deadline."""
        self._is_paused = False
        """Whether the leases say that the subscription is paused."""

        self._last_version: _SeenVersion | None = None
        self._last_sent: tuple[object, ...] | None = None
        """The fingerprint and the node URLs of the last assignment that the consumer got."""

    async def open(self, hello: Hello) -> None:
        self.consumer = validate_part(hello.consumer or "", "consumer")
        if not hello.session_id.isprintable():
            raise FrameInvalid(problem="session_id must contain only printable characters")

        self.session_id = hello.session_id
        self._known_incarnation = hello.incarnation
        self._known_subscription_id = hello.joined_subscription_id
        self._is_new_session = hello.is_new_session
        self.incarnation = hello.incarnation or 0

        self._handler = self.spawn_detached(self.run_unless_deleted(self._handle_frames()))

    async def receive(self, frame: Frame) -> None:
        """Handle a heartbeat at once, start a task for a sync request, and queue any other frame."""
        if isinstance(frame, Heartbeat):  # It bypasses the queue, so that a slow commit cannot delay it.
            self._heartbeat = frame
            self.is_saturated = frame.saturated
            self._renew_deadline()
            self._grant_lease()
        elif isinstance(frame, Sync):
            await self._receive_sync(frame)
        else:
            is_queued = await self._enqueue(frame)
            if is_queued and isinstance(frame, Leave):
                self._has_queued_leave = True

    async def _enqueue(self, frame: Frame) -> bool:
        """Queue a frame, waiting for capacity. Return False if the session ends first."""
        if not self._waiting.full():
            self._waiting.put_nowait(frame)
            return True

        # Only the handler makes room. If it ends, nothing else would end this wait.
        putting = asyncio.ensure_future(self._waiting.put(frame))
        awaited_tasks = {putting} if self._handler is None else {putting, self._handler}
        try:
            await asyncio.wait(awaited_tasks, return_when=asyncio.FIRST_COMPLETED)
            return putting.done()
        finally:
            putting.cancel()

    async def closed(self) -> None:
        """Start the grace period, unless the consumer has left or reconnected.

        A client may disconnect right after sending `leave`, so its queued frames are processed first.
        """
        if self._handler is not None:
            try:
                if self._has_queued_leave:
                    await asyncio.wait({self._handler}, timeout=LEAVE_SECONDS)
            finally:
                self._handler.cancel()

        if self._led is not None and self._subscription is not None:
            node.leader.disconnect(self._led, self._session_key, self)

    async def _handle_frames(self) -> None:
        """Handle the queued frames in order, until the consumer leaves."""
        while True:
            frame = self._lookahead or await self._waiting.get()
            self._lookahead = None

            match frame:
                case Register():
                    await self._register(frame)
                case Released():
                    await self._release_all([frame, *self._take_queued(Released)])
                case SegmentEnded():
                    await self._report_end(frame)
                case Commit() | Restore():
                    await self._commit_or_restore(frame)
                case Leave():
                    await self._leave()
                    return

    def _take_queued(self, kind: type[FrameT]) -> Iterator[FrameT]:
        """Dequeue consecutive frames of one kind so that they can be written in one batch."""
        while not self._waiting.empty():
            frame = self._waiting.get_nowait()
            if not isinstance(frame, kind):
                self._lookahead = frame
                return
            yield frame

    async def _register(self, frame: Register) -> None:
        """Join the subscription, register the consumer, and start to send its assignments.

        An earlier connection with the same consumer name is ended with SessionSuperseded.
        """
        if self._subscription is not None:
            raise FrameInvalid(problem="the consumer is already registered")

        async with AsyncExitStack() as until_connected:
            # Only a few clients join at a time. `expect` keeps a returning consumer's grace period from
            # ending while the consumer waits for its turn.
            with node.leader.expect(self.topic, self.consumer):
                async with take_turn(is_follow_up=self.is_follow_up):
                    led = await node.leader.lead(self.topic, node_id=node.id)
                    if self._known_incarnation not in {None, led.leader.incarnation}:
                        raise TopicDeleted(topic=str(self.topic))
                    self.incarnation = led.leader.incarnation

                    if frame.kind == "CHECKPOINT" and frame.checkpoint is not None:
                        await until_connected.enter_async_context(led.starting)
                        subscription = await self._join_at_checkpoint(led, parse_checkpoint(frame.checkpoint))
                    else:
                        subscription = await self._join(led, frame)

            # The registration is written outside the turn, so that any number of a subscription's consumers
            # can share one rebalance.
            session_key = (subscription.subscription_id, self.consumer)
            register = partial(self._write_registration, led, subscription)
            previous = await node.leader.enter(led, session_key, self, register)
            self._led, self._subscription = led, subscription

        node.leader.session(led, session_key).origin = Origin(self.address, self.subject.role)
        if previous is not None:
            previous.fail(SessionSuperseded(consumer=self.consumer))
        self.spawn(self._follow_assignment(led, subscription))
        self._renew_deadline()

    def _renew_deadline(self) -> None:
        """Restart the progress deadline. There is none before the registration and the first heartbeat."""
        if self._led is not None and self._heartbeat is not None and not self.is_released:
            self.call_later("progress", self._heartbeat.timeout_ms / 1_000, self._on_stall)

    def _grant_lease(self) -> None:
        """Answer the last heartbeat with a lease: the time until which the consumer may start messages.

        Send nothing if the heartbeat has no `clock_ms`, or if the consumer has stalled, left or reconnected.
        If this node cannot be sure that it is still the leader, try again later.
        """
        led, heartbeat = self._led, self._heartbeat
        if led is None or heartbeat is None or heartbeat.clock_ms is None:
            return
        if self._last_sent is None:  # An assignment must first tell the consumer which ranges it has lost.
            return
        if self._is_stalled or self.is_released or not node.leader.holds(led, self._session_key, self):
            return

        grace_seconds = node.leader.grant_lease(led)
        if grace_seconds is None:  # Another node may be the leader. The next sweep of the sessions finds out.
            self.call_later("lease", SESSIONS_SECONDS, self._grant_lease)
            return

        # The consumer can lose its ranges after the grace period or its progress deadline. Neither can have
        # started before the heartbeat was sent, so the lease counts from the client's clock at that time.
        grace_ms = int(grace_seconds * 1_000)
        until_ms = heartbeat.clock_ms + min(grace_ms, heartbeat.timeout_ms)
        self.sink.push(Lease(until_ms=until_ms, grace_ms=grace_ms, paused=self._is_paused))

    def _set_paused(self, is_paused: bool) -> None:
        if is_paused != self._is_paused:
            self._is_paused = is_paused
            self._grant_lease()

    def _on_stall(self) -> None:
        if not self._is_stalled:  # This can run twice, because a late heartbeat starts the timer again.
            self._is_stalled = True
            self.spawn(self._remove_stalled(*self._registered))

    async def _remove_stalled(self, led: LedTopic, subscription: SubscriptionRecord) -> None:
        """Unregister a consumer that has missed its progress deadline, and end its session."""
        logger.warning(
            "Removing stalled consumer %s from %s of %s", self.consumer, subscription.name, self.topic
        )
        CONSUMER_STALLS.inc()

        # `vanished` means that the consumer did not ask to leave, so one of its messages may be to blame.
        await self.run_unless_deleted(node.leader.leave(led, self._session_key, self, vanished=True))
        if not self.sink.is_ended:
            self.fail(ConsumerStalled(consumer=self.consumer))

    async def _join(self, led: LedTopic, frame: Register) -> SubscriptionRecord:
        """Return the subscription, which is created if it is missing.

        A reconnecting consumer never recreates a deleted subscription.
        """
        find_or_create = partial(
            session_service.find_or_create,
            name=self.topic,
            subscription=self.subscription_name,
            initial_position=parse_start(frame),
            kind=SubscriptionType(frame.kind),
            exclusive=frame.exclusive,
            multi_topic=frame.multi_topic,
            replicated=frame.replicated,
            incarnation=led.leader.incarnation,
            subscription_id=self._known_subscription_id,
            is_new_session=self._is_new_session,
            subject=self.subject,
        )
        if self._known_subscription_id is None or self._is_new_session:
            subscription = await node.call(find_or_create)
        else:
            # A returning consumer only reads, so its call can share statements with those of other consumers.
            subscription = await node.coalesced.grouped.call(led.leader.incarnation, find_or_create)

        # A returning consumer knows its own positions, and asks about the segments that it no longer gets.
        if subscription.lost_segment_ids and self._known_subscription_id is None:
            lost = await node.call(checkpoints.report_lost_segments, group=subscription)
            self.sink.push(_committed_frame(0, lost))
        return subscription

    async def _join_at_checkpoint(self, led: LedTopic, checkpoint: Checkpoint) -> SubscriptionRecord:
        """Register the consumer in its checkpoint group, and return the group.

        The consumer gets a `committed` frame with the positions at which the group has started.
        """
        joining = asyncio.ensure_future(
            node.call(
                checkpoints.join,
                leader=led.leader,
                subscription=self.subscription_name,
                consumer=self.consumer,
                checkpoint=checkpoint,
                session_id=self.session_id,
                subscription_id=self._known_subscription_id,
                absent=node.leader.list_unattended(led),
                subject=self.subject,
            )
        )
        # The call registers the consumer even if the client disconnects meanwhile. The leader must then know
        # of the session, or the registration would never expire.
        joining.add_done_callback(partial(self._track_session, led))

        try:
            group, committed = await wait_for_result(joining)
        except DatabaseRolledBack:
            await self._report_loss(checkpoint)
            raise

        # The request id 0 tells the client that this answers its `register` frame.
        self.sink.push(_committed_frame(0, committed))
        return group

    def _track_session(
        self, led: LedTopic, joining: asyncio.Future[tuple[SubscriptionRecord, CheckpointResult]]
    ) -> None:
        """After a successful join, make the leader track the consumer. It starts as disconnected."""
        if not joining.cancelled() and joining.exception() is None:
            group, _ = joining.result()
            node.leader.session(led, (group.subscription_id, self.consumer))

    async def _write_registration(self, led: LedTopic, subscription: SubscriptionRecord) -> None:
        await node.coalesced.register(led.leader, subscription.subscription_id, self._session)

    async def _release_all(self, frames: Sequence[Released]) -> None:
        """Give up the key ranges that the consumer has finished with, so that their next owners can start."""
        led, _ = self._registered
        # A range's next owner may just have disconnected. Store that first, so that it gets no range.
        await node.leader.report_disconnected(led)
        await asyncio.gather(*map(self._release, frames))

    async def _release(self, frame: Released) -> None:
        key_range = KeyRange(frame.segment_id, frame.hashes)
        release = Release(self.consumer, key_range, frame.generation, frame.position)

        led, subscription = self._registered
        error = await node.coalesced.release(led.leader, subscription.subscription_id, release)
        if error is not None:
            self.send_error(error, segment_id=frame.segment_id, hashes=frame.hashes)

    async def _receive_sync(self, frame: Sync) -> None:
        """Collect the parts of a sync request, and start to serve it after the last part.

        The request gets a task of its own, because reading the claimed messages must not delay a release.
        """
        earlier_parts, self._sync_parts = self._sync_parts, None
        request = join_sync(earlier_parts, frame.request) if earlier_parts else frame.request
        if count_sync_items(request) > MAX_SYNC_ITEMS:
            raise FrameInvalid(problem=f"a sync request may have at most {MAX_SYNC_ITEMS} items")
        if frame.has_more:
            self._sync_parts = request
            return

        _, subscription = self._registered
        session = PendingSession(self.topic, subscription, self.consumer, self.subject)
        # The previous request may still be running. A client stops waiting for it when the client's *member
        # epoch* changes, which means that the consumer has lost all its pending messages.
        if self._syncing:
            await asyncio.wait([self._syncing])
        self._syncing = self.spawn(self.run_unless_deleted(self._sync(session, request)))

    async def _sync(self, session: PendingSession, request: SyncRequest) -> None:
        """Serve a complete sync request. Send the messages that it has claimed, and then the response."""
        sink = cast(StreamSink, self.sink)  # Only a WebSocket passes this frame on.
        await sink.wait_until_ready()

        response, deliveries = await session.sync(request)
        if deliveries:
            sink.deliver(deliveries)
        sink.push(Synced(response=response))

    async def _report_end(self, frame: SegmentEnded) -> None:
        """Record that a member of a checkpoint group has read a sealed segment to its end.

        If the report is rejected, the consumer gets an error for that segment, and the session continues.
        """
        led, group = self._registered
        try:
            await node.call(
                checkpoints.report_end,
                leader=led.leader,
                subscription_id=group.subscription_id,
                consumer=self.consumer,
                segment_id=frame.segment_id,
                generation=frame.generation,
                position=frame.position,
            )
        except (SegmentNotOwned, GenerationSuperseded, PositionInvalid, SegmentStoreMissing) as error:
            self.send_error(error, segment_id=frame.segment_id)

    async def _commit_or_restore(self, frame: Commit | Restore) -> None:
        """Commit or restore the group's checkpoint, and answer with the resulting positions.

        If the checkpoint is rejected, the consumer gets an error for that request, and the session continues.
        """
        led, group = self._registered
        checkpoint = parse_checkpoint(frame.checkpoint)

        service = checkpoints.restore
        if isinstance(frame, Commit):
            service = partial(checkpoints.commit, preview=frame.preview)

        try:
            if checkpoint.incarnation != group.incarnation:
                problem = (
                    f"it belongs to a different topic incarnation (the current one is {group.incarnation})"
                )
                raise InvalidParameter(parameter="checkpoint", value=checkpoint.incarnation, problem=problem)

            committed = await node.call(
                service,
                leader=led.leader,
                subscription_id=group.subscription_id,
                checkpoint=checkpoint,
                session=self._session,
            )
        except (InvalidParameter, PositionInvalid, CheckpointSuperseded, DatabaseRolledBack) as error:
            if isinstance(error, DatabaseRolledBack):
                await self._report_loss(checkpoint)
            self.send_error(error, request_id=frame.request_id)
        else:
            self.sink.push(_committed_frame(frame.request_id, committed))

    async def _report_loss(self, checkpoint: Checkpoint) -> None:
        """Record for the operators that the checkpoint has offsets which a rollback of the database lost."""
        await node.call(
            losses.report,
            subject=self.subject,
            name=self.topic,
            timeline=checkpoint.timeline,
            incarnation=checkpoint.incarnation,
            counters=offset_counters(checkpoint.positions),
        )

    @property
    def _registered(self) -> tuple[LedTopic, SubscriptionRecord]:
        if self._led is None or self._subscription is None:
            raise FrameInvalid(problem="the consumer is not registered")
        return self._led, self._subscription

    async def _leave(self) -> None:
        """End the consumer's session and close.

        A consumer that lost its connection can leave without registering again. Registering would evict a
        newer consumer with the same name.
        """
        if self._led is not None:
            await node.leader.leave(self._led, self._session_key, self)
        elif self._known_subscription_id:
            led = await node.leader.lead(self.topic, node_id=node.id)
            if self._known_incarnation in {None, led.leader.incarnation}:
                with suppress(SubscriptionNotFound):
                    await self._leave_former(led, self._known_subscription_id)

        self.sink.end()

    async def _leave_former(self, led: LedTopic, subscription_id: int) -> None:
        """End the session that the consumer had on an earlier connection."""
        # This call checks the access. The client chose the id, which may belong to another role.
        await node.call(
            find_assigned,
            name=self.topic,
            subscription=self.subscription_name,
            subscription_id=subscription_id,
            subject=self.subject,
        )
        await node.leader.leave_former(led, (subscription_id, self.consumer), session_id=self.session_id)

    async def _follow_assignment(self, led: LedTopic, subscription: SubscriptionRecord) -> None:
        await self.run_unless_deleted(self._push_assignments(led, subscription))

    async def _push_assignments(self, led: LedTopic, subscription: SubscriptionRecord) -> None:
        """Send the first assignment, each change and each pause, until the consumer leaves or reconnects."""
        subscription_id = subscription.subscription_id
        watched_keys = subscription_key(subscription_id), pause_key(subscription_id)
        with notifier.watch(*watched_keys, topic_key(led.leader.incarnation), nodes_key()) as watch:
            while node.leader.holds(led, self._session_key, self):
                is_paused = subscription_id in node.paused
                if is_paused:
                    self._set_paused(True)

                if await self._is_outdated(led, subscription):
                    await self._push_assignment(led, subscription)

                # Resume only now. The consumer must first drop what an operator has skipped during the pause.
                self._set_paused(is_paused)
                await watch.wait()

    async def _is_outdated(self, led: LedTopic, subscription: SubscriptionRecord) -> bool:
        """Return whether the assignment may have changed since `_push_assignment` last read it."""
        if self._last_version is None:
            return True

        stored = await node.coalesced.version(led.leader, subscription.subscription_id)
        return _SeenVersion(stored.generation, stored.epoch, stored.node_urls) != self._last_version

    async def _push_assignment(self, led: LedTopic, subscription: SubscriptionRecord) -> None:
        """Send the consumer's key ranges, each with the URL of the node from which to read it.

        Send nothing if the consumer already has the same assignment and URLs. If the consumer's registration
        has been removed, register it again instead.
        """
        assignments = await node.coalesced.assignments(led.leader, subscription.subscription_id)
        record = assignments.for_consumer(self.consumer)
        if not record.registered and node.leader.holds(led, self._session_key, self):
            await self._register_again(led, subscription)
            return

        node_urls = assignments.stored.node_urls
        placement: Mapping[int, str] = {}
        if record.segments and len(node_urls) > 1:
            placement = await node.coalesced.placement(
                led.leader.incarnation, node_urls, assignments.segment_ids
            )
        # A single node serves every segment. So does this one if every heartbeat is late.
        only_url = min(node_urls, default=node.url)
        segment_urls = [placement.get(segment.name.segment_id, only_url) for segment in record.segments]

        if self._last_version is None or self._last_version.node_urls != node_urls:
            # The poller wakes this session only if the state differs from that of its last poll. A node that
            # seemed dead just between two polls would return unnoticed, so make the next poll wake the
            # session.
            node.poller.forget(subscription_key(subscription.subscription_id))
        self._last_version = _SeenVersion(record.generation, record.epoch, node_urls)

        content = record.fingerprint, segment_urls
        if content == self._last_sent:
            return

        is_first = self._last_sent is None
        self._last_sent = content
        self.sink.push(_assignment_frame(record, led.leader, subscription, segment_urls))
        if is_first:
            # The first lease had to wait for this assignment, and its length depends on the grace period.
            led.grace_seconds = assignments.grace_seconds
            self._grant_lease()

    async def _register_again(self, led: LedTopic, subscription: SubscriptionRecord) -> None:
        """Restore a registration that was removed while the consumer was connected.

        Raises ConsumerDisconnected if an operator has removed it.
        """
        session = ConsumerSession(self.consumer, self.session_id, reconnecting=True)
        register = partial(node.coalesced.register, led.leader, subscription.subscription_id, session)
        await node.leader.enter_again(led, self._session_key, self, register)
        # A consumer that gets no ranges changes no generation by registering. Without this notification,
        # `_push_assignments` would not look again.
        notifier.fire(subscription_key(subscription.subscription_id))

    @property
    def _session(self) -> ConsumerSession:
        is_reconnecting = self._known_subscription_id is not None
        return ConsumerSession(self.consumer, self.session_id, is_reconnecting)

    @property
    def _session_key(self) -> tuple[int, str]:
        """Identifies the consumer's session in `node.leader`."""
        subscription_id = self._subscription.subscription_id if self._subscription else 0
        return subscription_id, self.consumer


def _committed_frame(request_id: int, committed: CheckpointResult) -> Committed:
    """Build the answer to a commit or a restore, with the checkpoint at which the group now stands.

    The consumer keeps that checkpoint and builds its next commits on it, so it has two safeguards:

    * `restored` is the generation of the group's last restore. A commit with a lower value is rejected,
      because it would undo that restore.
    * `timeline` lets the server detect later that a rollback of the database has lost these positions.

    `skipped` lists the segments whose unread messages retention has already deleted, each with the segments
    in which reading continues.
    """
    positions = {str(segment_id): position for segment_id, position in committed.checkpoint.positions.items()}
    return Committed(
        request_id=request_id,
        checkpoint=HeldCheckpoint(
            incarnation=committed.checkpoint.incarnation,
            positions=positions,
            restored=committed.checkpoint.restored,
            # The services leave the timeline unset. `node.call` has run them on the node's timeline.
            timeline=node.timeline,
        ),
        generation=committed.generation,
        skipped=[(segment.segment_id, list(segment.successor_ids)) for segment in committed.skipped],
    )


def _assignment_frame(
    record: AssignmentRecord, leader: Leader, subscription: SubscriptionRecord, urls: Sequence[str]
) -> Assignment:
    """Build a consumer's `assignment` frame. `urls` has a node for each of `record.segments`, in order."""
    return Assignment(
        term=leader.term,
        generation=record.generation,
        epoch=record.epoch,
        incarnation=leader.incarnation,
        segments=list(map(_assigned_segment, record.segments, urls)),
        standby=record.standby,
        restored=record.restored,
        member_epoch=record.member_epoch,
        exclusive=record.exclusive,
        has_pending=record.has_pending,
        subscription_id=subscription.subscription_id,
    )


def _assigned_segment(segment: OwnedSegment, url: str) -> AssignedSegment:
    return AssignedSegment(
        segment_id=segment.name.segment_id,
        start=segment.name.hash_range.start,
        end=segment.name.hash_range.end,
        name=str(segment.name),
        state=segment.state.value,
        generation=segment.generation,
        position=segment.position,
        url=url,
        hashes=segment.hashes,
        releasing=segment.releasing,
        skipped=segment.skipped,
        suspect_end=segment.suspect_end,
    )
