"""The V5 client's sessions with a topic's leader, which assigns segments to the members of a group.

A V5 consumer first joins its group, and becomes a `Member` here. It then opens one Pulsar consumer for each
segment of its assignment, on that segment's node. The member only sends assignments, and sees no message.

The controller expects a consumer to release a range when it is asked to, but Pulsar's protocol has no such
command. The segment's consumer, in `scalable.api.binary.consumers.segment`, therefore releases the range once
the client has acknowledged everything. A `StreamMember` releases the ranges that have no such consumer.

Terms:

* *V5* is Apache Pulsar's client for scalable topics. A *range* is a part of a segment's keys, or all of them.
* A *checkpoint* consumer keeps its own positions, and has no subscription. A *stream* consumer has one.
* A segment is *open* while the client has a consumer of it on any node. The presence table shows that.
* A segment's *mode* says whether the client reads the whole segment, or shares it with other members.
* A *reset* empties the client's queue after an abort or a reconnect has left outdated messages in it. The
  member assigns nothing until the client has closed all segments, and then assigns them again.
* A member is *stalled* if its client has ignored an assignment or a reset for too long. The member then
  leaves the group, so that the others get its keys, and joins again when all its segments are closed.

Invariants:

* A name has at most one connected member in a group.
* In a handover, a segment stays in the client's assignment until its release is stored. Apache's client
  applies no other assignment while it drains a segment, and in version 5.0.1, a long drain never ends.
* A member releases no range of an open segment, because the application may still be working on it.

Example: the controller moves segment 3 from member A to member B.

1. A's `push` gets an assignment in which segment 3 is releasing. A's client is told nothing yet.
2. The consumer of segment 3 stops sending. After the last acknowledgement, it releases the segment.
3. A's `push` gets an assignment without segment 3. Now the client is told, and closes the segment at once.

If A's client does not have segment 3 open, nobody takes step 2. After a minute, `_release_closed` does.

See docs/design/pulsar.md#consumers-of-pulsars-clients.
"""

import asyncio
import time
from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta
from enum import Enum, auto
from typing import NamedTuple

from django.conf import settings

from scalable.api.binary.connection import Connection
from scalable.api.binary.consumers.base import Continuation
from scalable.api.binary.handlers import handles
from scalable.api.binary.names import parse_topic
from scalable.api.binary.open_segments import OpenSegments
from scalable.api.binary.topics import identify_client, topic_scope
from scalable.api.sessions.controller import ControllerSession
from scalable.api.sessions.joins import take_turn
from scalable.api.sessions.lifetime import Lifetime, known_error
from scalable.api.sessions.reader_groups import GroupKey, join_group
from scalable.domain.access import Permission
from scalable.domain.errors import (
    AssignmentIgnored,
    ConsumerBusy,
    ConsumerClosed,
    ConsumerDisconnected,
    FrameInvalid,
    ScalableError,
    SubscriptionNotFound,
    TopicDeleted,
    TopicNotFound,
)
from scalable.domain.keyspace import HashRange
from scalable.domain.names import SegmentName, TopicName, validate_part
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.key_ranges import ALL_HASHES
from scalable.metadata import presence
from scalable.metadata.subscriptions import SubscriptionRecord, read_layout, read_reset_wait
from scalable.node.connections import Credentials
from scalable.node.metrics import CONSUMER_STALLS
from scalable.node.notifier import creation_key, notifier
from scalable.node.runtime import node
from scalable.pulsar.protocol import commands
from scalable.services.controller.sessions import V5_PREFIX, Leader, session_graces
from scalable.services.subscriptions.earlier_reads import list_earlier_reads
from scalable.services.subscriptions.lifecycle import find_subscription
from scalable.services.topics.watch import write_membership
from scalable.services.transactions import plan_reset
from scalable.wire.frames import (
    PROTOCOL_VERSION,
    Assignment,
    Frame,
    Hello,
    Leave,
    Register,
    Released,
    SegmentFrame,
)

SESSION_ID = V5_PREFIX
"""The client has no session id. With a constant one, a reconnect does not start a new generation."""
FIRST_POLL_SECONDS = 0.02
MAX_POLL_SECONDS = 1.0
RESET_POLL_SECONDS = 0.25
CLOSE_SECONDS = 10.0
"""How long a member that is leaving waits for the client to close its segments."""
LEAVE_SECONDS = 5.0
"""How long a member that is leaving can outlive its connection."""
MAX_MISSED_CHECKS = 5
"""A member is removed if this many checks in a row find that it has not opened a segment."""

_by_name: dict[tuple[int, str, str], Member] = {}
"""This node's members by topic incarnation, group and name."""


class Member(Lifetime):
    """One SCALABLE_TOPIC_SUBSCRIBE.

    The client ignores errors after the response. It registers again only if the connection is dropped.
    """

    def __init__(self, connection: Connection, command: commands.ScalableTopicSubscribe) -> None:
        super().__init__()
        self.connection = connection
        self.command = command
        self.subject = connection.subject
        self.topic: TopicName = parse_topic(command.topic).topic
        self.name = validate_part(command.consumer_name, "consumer")
        self._registry_key: tuple[int, str, str] | None = None
        """The member's key in `_by_name`, once the topic's incarnation is known."""

        self.is_leaving = False
        """Whether the client has asked to leave the group."""
        self._has_lost_topic = False
        """Whether the topic was deleted. The connection then keeps the member until the client leaves."""
        self.changed = asyncio.Event()
        """Wakes `serve` after a change to the assignment or to the member's state."""

        self._last_assignment: commands.ConsumerAssignment | None = None
        self._answer: asyncio.Future[ScalableError | None] = asyncio.get_running_loop().create_future()
        """The result of the client's request: None with the first assignment, or else the error."""
        self._serving: asyncio.Task[None] | None = None
        self._closing: asyncio.Task[None] | None = None

    def credentials(self) -> Credentials:
        raise NotImplementedError

    def group_name(self) -> str:
        return self.command.subscription

    async def serve(self, leader: Leader) -> None:
        """Send assignments until the member has left."""
        raise NotImplementedError

    async def open(self) -> None:
        """Join the group, and wait until the first assignment has been sent."""
        self._serving = self.spawn(self._run())
        if error := await asyncio.shield(self._answer):
            raise error

    async def _run(self) -> None:
        """Admit the client, register the member's name on this node, and serve it until it leaves.

        Raises ConsumerBusy if a connected member of the group has the same name.
        """
        await self.load_and_admit(self.credentials())
        # The node lets only a few clients join at a time. `expect` keeps the member's earlier session from
        # expiring during that wait.
        with node.leader.expect(self.topic, self.name):
            async with take_turn():
                led = await node.leader.lead(self.topic, node_id=node.id)

        self._registry_key = led.leader.incarnation, self.group_name(), self.name
        # A loop, because another new member can take the name during the probe.
        while (previous := _by_name.get(self._registry_key)) and previous._has_client:
            if previous.connection is not self.connection:
                await previous.connection.probe()
            # Two clients with one name would take the session from each other for ever.
            if _by_name.get(self._registry_key) is previous and previous._has_client:
                raise ConsumerBusy(subscription=self.command.subscription)
        _by_name[self._registry_key] = self

        await self.record(is_member=True)
        await self.serve(led.leader)
        self._start_closing()

    @property
    def _has_client(self) -> bool:
        return not self.is_leaving and not self.connection.is_closed

    async def record(self, *, is_member: bool) -> None:
        """Store whether the client is a member. The client of a member cannot recreate a deleted topic."""
        if client := identify_client(self.connection, self.command.request_id):
            consumer_id = self.command.consumer_id
            await node.call(
                write_membership, name=self.topic, client=client, consumer_id=consumer_id, is_member=is_member
            )

    def send_assignment(self, epoch: int, segments: Sequence[commands.AssignedSegment]) -> None:
        """Send the first assignment as the response to the client's request, and later changes as updates."""
        assignment = commands.ConsumerAssignment(layout_epoch=epoch, segments=segments)

        if not self._answer.done():
            self._answer.set_result(None)
            request_id = self.command.request_id
            self.connection.send(
                commands.ScalableTopicSubscribeResponse(request_id=request_id, assignment=assignment)
            )
        elif assignment != self._last_assignment and not self.is_leaving and self._closing is None:
            consumer_id = self.command.consumer_id
            self.connection.send(
                commands.ScalableTopicAssignmentUpdate(consumer_id=consumer_id, assignment=assignment)
            )

        self._last_assignment = assignment

    def describe_segment(
        self, segment_id: int, start: int, end: int, is_shared: bool = False
    ) -> commands.AssignedSegment:
        """Return a segment as the client's assignment lists it. `start` and `end` are its hash range."""
        # Any list of buckets makes the client subscribe as Key_Shared. The client does not filter by them,
        # but subscribes again whenever the list changes, so the list is the same for every key range.
        buckets = [ALL_HASHES] if is_shared else []

        return commands.AssignedSegment(
            segment_id=segment_id,
            hash_start=start,
            hash_end=end,
            segment_topic=str(SegmentName(self.topic, HashRange(start, end), segment_id)),
            bucket_ranges=[commands.IntRange(start=first, end=last) for first, last in buckets],
        )

    async def announce(
        self,
        incarnation: int,
        subscription_id: int,
        *,
        reader_group: str = "",
        segment_ids: Sequence[int] = (),
    ) -> None:
        """List the member in the statistics, in place of its earlier entry."""
        await node.presence.remove(self)
        await node.presence.add(
            self,
            name=self.name,
            incarnation=incarnation,
            subscription_id=subscription_id,
            client_version=self.connection.client_version,
            address=self.connection.address,
            role=self.subject.role,
            reader_group=reader_group,
            segment_ids=segment_ids,
        )

    def leave(self) -> None:
        self.is_leaving = True
        self.changed.set()
        if self._has_lost_topic:
            del self.connection.table(Member)[self.command.consumer_id]

    def fail(self, error: BaseException) -> None:
        """Close the member, and tell the client in the only way that it notices.

        Before the first assignment, the error is the response to the client's request. After that, the node
        drops the connection, so that the client joins again. A deleted topic closes only the member.
        """
        client_error = known_error(error)

        if not self._answer.done():
            self._answer.set_result(client_error)
        elif not self.is_leaving and self._closing is None:
            if isinstance(client_error, TopicDeleted | TopicNotFound):
                self._has_lost_topic = True  # The connection's other topics go on.
            else:
                self.connection.fail(client_error)

        self._start_closing()

    def _start_closing(self) -> asyncio.Task[None]:
        if self._closing is None:
            self._closing = self.spawn_detached(self.release())
        return self._closing

    async def close(self) -> None:
        """Close the member. One that is leaving first gets `LEAVE_SECONDS` to leave its group properly."""
        if self.is_leaving and self._serving is not None:
            await asyncio.wait([self._serving], timeout=LEAVE_SECONDS)
        await asyncio.wait([self._start_closing()])

    async def closed(self) -> None:
        if not self._answer.done():
            self._answer.set_result(ConsumerClosed(consumer_id=self.command.consumer_id))

        if self._registry_key and _by_name.get(self._registry_key) is self:
            del _by_name[self._registry_key]
        if not self._has_lost_topic:  # Otherwise, the client is still to leave.
            self.connection.table(Member).pop(self.command.consumer_id, None)


class GroupMember(Member):
    """A checkpoint consumer with a group. It opens a reader for each segment that it is assigned."""

    _segment_ids: Sequence[int] = ()

    def credentials(self) -> Credentials:
        return Credentials(self.subject, Permission.READ, topic_scope(self.topic))

    def group_name(self) -> str:
        return f"{self.subject.role}/{self.command.subscription}"

    async def serve(self, leader: Leader) -> None:
        """Stay in the group until the client leaves, and keep the member's segments listed in the statistics.

        The group calls `assign_segments`. After a disconnect, it keeps the member's segments for a grace
        period.
        """
        name = validate_part(self.command.subscription, "subscription")
        graces = await node.call(session_graces, incarnations=[leader.incarnation])
        group = join_group(GroupKey(leader, self.subject.role, name), self.name, self)

        try:
            while True:
                await self.changed.wait()
                if self.is_leaving:
                    return
                self.changed.clear()
                await self.announce(
                    leader.incarnation,
                    presence.NO_SUBSCRIPTION,
                    reader_group=name,
                    segment_ids=self._segment_ids,
                )
        finally:
            grace_seconds = 0.0 if self.is_leaving else graces.get(leader.incarnation, 0.0)
            group.leave(self.name, self, grace_seconds=grace_seconds)

    def assign_segments(self, epoch: int, segments: Sequence[SegmentFrame]) -> None:
        segment_ids = [segment.segmentId for segment in segments]
        if segment_ids != self._segment_ids:
            self._segment_ids = segment_ids
            self.changed.set()

        assigned = [
            self.describe_segment(segment.segmentId, segment.start, segment.end) for segment in segments
        ]
        self.send_assignment(epoch, assigned)


class _SessionEnd(Enum):
    """Why a stream member's session with the controller is over, unless it has failed."""

    LEFT = auto()
    """The client has asked to leave."""
    STALLED = auto()
    """The client has ignored an assignment or a reset."""
    INTERRUPTED = auto()
    """The session has ended by itself, as it does when the subscription is deleted."""


class _SegmentMode(NamedTuple):
    segment_id: int
    is_shared: bool


class StreamMember(Member):
    """A stream consumer, and the sink of its controller session.

    The consumer opens a `SegmentConsumer` for each segment, possibly on other nodes. Their presence shows
    which segments it still uses.
    """

    def __init__(self, connection: Connection, command: commands.ScalableTopicSubscribe) -> None:
        super().__init__(connection, command)
        self.is_ended = False
        """Whether the current controller session has ended."""
        self._session_error: ScalableError | None = None

        self._epoch = 0
        """The epoch of the topic's layout in the controller's last assignment."""
        self._expected_segments = OpenSegments()
        """The segments that the client should have open."""
        self._releases: list[Released] = []
        """The ranges that the controller's last assignment asks the member to release."""
        self._was_assigned = asyncio.Event()
        """Wakes `_reset_when_needed` after each assignment of the controller."""

        self._is_resetting = False
        self._is_stalled = False
        self._missed_checks: dict[_SegmentMode, int] = {}
        """The assigned segments that have not been seen open yet, and how many checks have missed them."""

    def credentials(self) -> Credentials:
        scope = topic_scope(self.topic)
        return Credentials(self.subject, Permission.CONSUME, scope, subscription=self.command.subscription)

    async def serve(self, leader: Leader) -> None:
        """Keep the member in the group until the client leaves, with a new session whenever one ends."""
        while subscription := await self._wait_for_subscription(leader.incarnation):
            match await self._run_session(subscription):
                case _SessionEnd.LEFT:
                    return
                case _SessionEnd.STALLED:
                    await self._wait_until_closed(subscription)
                case _SessionEnd.INTERRUPTED:
                    continue  # As in Pulsar, the consumers of a deleted subscription create it again.

    async def _wait_for_subscription(self, incarnation: int) -> SubscriptionRecord | None:
        """Return the subscription, or None if the member leaves first.

        Only a segment's SUBSCRIBE has the start position, so that command must create the subscription. To
        make the client send one, the member assigns all active segments for now. Their consumers stay idle
        until the real assignment.
        """
        delay_seconds = FIRST_POLL_SECONDS
        with notifier.watch(creation_key(incarnation, self.command.subscription)) as watch:
            while not self.is_leaving:
                with suppress(SubscriptionNotFound):
                    return await node.call(
                        find_subscription,
                        name=self.topic,
                        subscription=self.command.subscription,
                        kind=SubscriptionType.STREAM,
                        incarnation=incarnation,
                        subject=self.subject,
                    )

                await self._assign_active_segments(incarnation)
                await watch.wait(delay_seconds)
                delay_seconds = min(2 * delay_seconds, MAX_POLL_SECONDS)
        return None

    async def _assign_active_segments(self, incarnation: int) -> None:
        layout = await node.call(read_layout, incarnation, (), with_active=True)
        segments = [
            self.describe_segment(segment.segment_id, segment.hash_range.start, segment.hash_range.end)
            for segment in layout.active
        ]
        self.send_assignment(layout.epoch, segments)

    # The controller session

    async def _run_session(self, subscription: SubscriptionRecord) -> _SessionEnd:
        """Register with the controller, follow its assignments, and return why the session has ended.

        Raises the error of a failed session, unless the subscription was merely deleted.
        """
        self.is_ended = False
        session = ControllerSession(self, self.subject, self.topic, subscription.name)
        session.is_follow_up = True

        stall_detection = self.spawn(self._detect_stall(subscription))
        resets = self.spawn(self._reset_when_needed(subscription))
        try:
            await self._register(session, subscription)
            await self._release_and_leave(session, subscription)
        finally:
            stall_detection.cancel()
            resets.cancel()
            self._is_resetting = False
            await session.release()

        error = self._session_error
        self._session_error = None
        if isinstance(error, ConsumerDisconnected) and self._last_assignment is None:
            return _SessionEnd.INTERRUPTED  # All sessions have one id, and this was about an earlier one.
        if error is not None and not isinstance(error, SubscriptionNotFound):
            raise error

        if self._is_stalled:
            return _SessionEnd.STALLED
        return _SessionEnd.LEFT if self.is_leaving else _SessionEnd.INTERRUPTED

    async def _register(self, session: ControllerSession, subscription: SubscriptionRecord) -> None:
        hello = Hello(
            protocol=PROTOCOL_VERSION,
            consumer=self.name,
            session_id=SESSION_ID,
            incarnation=subscription.incarnation,
            subscription_id=subscription.subscription_id,
        )
        await session.open(hello)

        # The application's queue survives a reconnect, so the client keeps the segments that it had.
        earlier_reads = await node.call(list_earlier_reads, subscription, self.name)
        self._expected_segments = OpenSegments(earlier_reads)

        await session.receive(Register())
        await self.announce(subscription.incarnation, subscription.subscription_id)

    async def _release_and_leave(self, session: ControllerSession, subscription: SubscriptionRecord) -> None:
        """Make the requested releases of segments that are not open, and finally leave the controller.

        Returns when the member has left, has stalled, or its session has ended. A release and a leave both
        wait for the client to close segments, which only a poll can show. The polls slow down while nothing
        is closed.
        """
        delay_seconds = FIRST_POLL_SECONDS
        closed_since: dict[int, float] = {}
        leave_deadline: float | None = None

        while not self.is_ended:
            self.changed.clear()
            if self._is_stalled:
                await session.receive(Leave())
                return

            if not self._releases and not self.is_leaving:
                await self.changed.wait()
                delay_seconds = FIRST_POLL_SECONDS
                closed_since = {}
                continue

            releases_before_poll = self._releases
            open_ids = set(await self._list_open_segments(subscription))
            now = time.monotonic()

            if self.is_leaving:
                # The client asks to leave before it sends its last acknowledgements and closes its segments.
                if leave_deadline is None:
                    leave_deadline = now + CLOSE_SECONDS
                if not open_ids or now >= leave_deadline:
                    await session.receive(Leave())
                    return
            elif self._releases is releases_before_poll:  # No newer assignment has arrived during the poll.
                closed_ids = self._expected_segments.by_id.keys() - open_ids
                closed_since = {segment_id: closed_since.get(segment_id, now) for segment_id in closed_ids}
                await self._release_closed(session, open_ids, closed_since, now)

            await asyncio.sleep(delay_seconds)
            delay_seconds = min(1.2 * delay_seconds, MAX_POLL_SECONDS)

    async def _release_closed(
        self, session: ControllerSession, open_ids: set[int], closed_since: dict[int, float], now: float
    ) -> None:
        """Make the requested releases of the segments that the client does not have open.

        `closed_since` has the segments that the client should have open but has not, each with the time at
        which it was first missed. The client is probably reconnecting to their nodes, so their releases wait
        for a while.
        """
        limit_seconds = settings.SCALABLE_BINARY_OVERDUE_SECONDS
        reconnecting_ids = {
            segment_id for segment_id, since in closed_since.items() if now < since + limit_seconds
        }
        used_ids = open_ids | reconnecting_ids

        due_releases = [release for release in self._releases if release.segment_id not in used_ids]
        self._releases = [release for release in self._releases if release.segment_id in used_ids]
        for release in due_releases:
            await session.receive(release)

    async def _list_open_segments(self, subscription: SubscriptionRecord) -> dict[int, bool]:
        """Return the ids of the client's open segments, each with whether it is open as a shared one."""
        return await node.call(
            presence.list_open_segments,
            subscription.incarnation,
            subscription_id=subscription.subscription_id,
            name=self.name,
        )

    # Resets

    async def _reset_when_needed(self, subscription: SubscriptionRecord) -> None:
        """Carry out the resets that the segments' consumers plan. A new plan comes with an assignment."""
        while True:
            await self._was_assigned.wait()
            self._was_assigned.clear()

            # A consumer can postpone the reset, so the plan is read again after each sleep.
            while (wait := await self._read_reset_wait(subscription)) is not None:
                if wait.total_seconds() > 0:
                    await asyncio.sleep(wait.total_seconds())
                else:
                    await self._reset(subscription)

    async def _read_reset_wait(self, subscription: SubscriptionRecord) -> timedelta | None:
        return await node.call(read_reset_wait, subscription.subscription_id, self.name)

    async def _reset(self, subscription: SubscriptionRecord) -> None:
        """Assign nothing until the client has closed its segments, which proves that its queue is empty.

        Then assign the segments again. If the client takes too long, the member is marked as stalled.
        `_detect_stall` ends the session at its next check, which cancels this task.
        """
        self._is_resetting = True
        self._send_segments()

        deadline = time.monotonic() + settings.SCALABLE_BINARY_OVERDUE_SECONDS
        empty_polls = 0
        while empty_polls < 2:  # A segment that is reconnecting is absent for a moment.
            if time.monotonic() >= deadline:
                self._is_stalled = True
            await asyncio.sleep(RESET_POLL_SECONDS)
            open_segments = await self._list_open_segments(subscription)
            empty_polls = 0 if open_segments else empty_polls + 1

        self._expected_segments = OpenSegments()
        with suppress(SubscriptionNotFound):
            await node.call(plan_reset, subscription, self.name, None)  # None ends the reset.

        self._is_resetting = False
        self._send_segments()

    # Stalls

    async def _detect_stall(self, subscription: SubscriptionRecord) -> None:
        """Wait until the member has stalled, and then wake `_release_and_leave` to take it out of the group.

        The member stalls if `MAX_MISSED_CHECKS` checks in a row find an assigned segment not open in its
        mode, or if `_reset` has run out of time.
        """
        while not self._is_stalled:
            await asyncio.sleep(settings.SCALABLE_BINARY_OVERDUE_SECONDS)
            if not self._missed_checks:
                continue

            open_segments = await self._list_open_segments(subscription)
            # A segment that is open in its assigned mode needs no further checks.
            self._missed_checks = {
                mode: count + 1
                for mode, count in self._missed_checks.items()
                if open_segments.get(mode.segment_id) != mode.is_shared
            }
            if MAX_MISSED_CHECKS in self._missed_checks.values():
                self._is_stalled = True

        CONSUMER_STALLS.inc()
        self.changed.set()

    def send_assignment(self, epoch: int, segments: Sequence[commands.AssignedSegment]) -> None:
        """Send an assignment, and note the segments that the client has yet to open."""
        previous_modes = _list_modes(self._last_assignment.segments if self._last_assignment else ())
        opened_modes = previous_modes - self._missed_checks.keys()
        awaited_modes = _list_modes(segments) - opened_modes
        self._missed_checks = {mode: self._missed_checks.get(mode, 0) for mode in awaited_modes}

        super().send_assignment(epoch, segments)

    async def _wait_until_closed(self, subscription: SubscriptionRecord) -> None:
        """Keep a stalled member out of the group until its client has followed an empty assignment."""
        epoch = self._last_assignment.layout_epoch if self._last_assignment else 0
        self.send_assignment(epoch, [])

        error = AssignmentIgnored(topic=str(self.topic), subscription=subscription.name, consumer=self.name)
        while self._is_stalled and not self.is_leaving:
            self.connection.report(error)

            self.changed.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(settings.SCALABLE_BINARY_OVERDUE_SECONDS):
                    await self.changed.wait()

            open_segments = await self._list_open_segments(subscription)
            self._is_stalled = bool(open_segments)

    # Sink

    def push(self, frame: Frame) -> None:
        """Take the controller's assignment: note the ranges to release, and send the client its segments."""
        if not isinstance(frame, Assignment):
            return

        self._releases = self._expected_segments.update(frame.segments)
        self._epoch = frame.epoch
        self._send_segments()

        self._was_assigned.set()
        self.changed.set()

    def _send_segments(self) -> None:
        segments = () if self._is_resetting else sorted(self._expected_segments.by_id.values())
        self.send_assignment(self._epoch, [self.describe_segment(*segment) for segment in segments])

    def end(self, error: ScalableError | None = None) -> None:
        if self.is_ended:
            return

        self.is_ended = True
        self._session_error = error
        self._releases = []
        self.changed.set()


def _list_modes(segments: Sequence[commands.AssignedSegment]) -> set[_SegmentMode]:
    return {_SegmentMode(segment.segment_id, is_shared=bool(segment.bucket_ranges)) for segment in segments}


@handles(commands.ScalableTopicSubscribe)
def join(connection: Connection, command: commands.ScalableTopicSubscribe) -> Continuation:
    table = connection.table(Member)
    if command.consumer_id in table:  # The client has given up on a request, and missed its response.
        connection.fail(FrameInvalid(problem=f"consumer id {command.consumer_id} is in use"))
        return None

    is_checkpoint = command.consumer_type == commands.ConsumerType.CHECKPOINT
    member = GroupMember(connection, command) if is_checkpoint else StreamMember(connection, command)
    table[command.consumer_id] = member
    return member.open()


@handles(commands.ScalableTopicUnsubscribe)
def leave(connection: Connection, command: commands.ScalableTopicUnsubscribe) -> Continuation:
    if member := connection.table(Member).get(command.consumer_id):
        member.leave()
    return _confirm_leave(connection, command, member)


async def _confirm_leave(
    connection: Connection, command: commands.ScalableTopicUnsubscribe, member: Member | None
) -> None:
    if member is not None:
        await member.record(is_member=False)
    connection.send(commands.Success(request_id=command.request_id))
