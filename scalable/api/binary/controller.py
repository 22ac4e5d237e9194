"""The V5 client's sessions with a topic's leader, which assigns segments to the members of a group."""

import asyncio
import time
from collections.abc import Sequence
from contextlib import suppress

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

_by_name: dict[tuple[int, str, str], "Member"] = {}
"""This node's members by topic incarnation, group and name."""


class Member(Lifetime):
    """One SCALABLE_TOPIC_SUBSCRIBE.

    The client ignores errors after the response. It registers again only if the connection is dropped.
    """

    def __init__(self, connection: Connection, command: commands.ScalableTopicSubscribe) -> None:
        super().__init__()
        self.connection, self.command, self.subject = connection, command, connection.subject
        self.topic: TopicName = parse_topic(command.topic).topic
        self.name = validate_part(command.consumer_name, "consumer")
        self.is_leaving = self._has_lost_topic = False
        self.changed = asyncio.Event()
        self._sent: commands.ConsumerAssignment | None = None
        self._answer: asyncio.Future[ScalableError | None] = asyncio.get_running_loop().create_future()
        self._serving: asyncio.Task[None] | None = None
        self._closing: asyncio.Task[None] | None = None
        self._key: tuple[int, str, str] | None = None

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
        await self.load_and_admit(self.credentials())
        with node.leader.expect(self.topic, self.name):
            async with take_turn():
                led = await node.leader.lead(self.topic, node_id=node.id)

        self._key = led.leader.incarnation, self.group_name(), self.name
        previous = _by_name.get(self._key)
        # Two clients with one name would take the session from each other for ever.
        if previous is not None and not previous.is_leaving and not previous.connection.is_closed:
            raise ConsumerBusy(subscription=self.command.subscription)
        _by_name[self._key] = self

        await self.record(is_member=True)
        await self.serve(led.leader)
        self._start_closing()

    async def record(self, *, is_member: bool) -> None:
        """Keep the client from creating the topic again after a deletion, or stop that."""
        if client := identify_client(self.connection, self.command.request_id):
            consumer_id = self.command.consumer_id
            await node.call(
                write_membership, name=self.topic, client=client, consumer_id=consumer_id, is_member=is_member
            )

    def send_assignment(self, epoch: int, segments: Sequence[commands.AssignedSegment]) -> None:
        assignment = commands.ConsumerAssignment(layout_epoch=epoch, segments=segments)
        if not self._answer.done():
            self._answer.set_result(None)
            request_id = self.command.request_id
            self.connection.send(
                commands.ScalableTopicSubscribeResponse(request_id=request_id, assignment=assignment)
            )
        elif assignment != self._sent and not self.is_leaving and self._closing is None:
            consumer_id = self.command.consumer_id
            self.connection.send(
                commands.ScalableTopicAssignmentUpdate(consumer_id=consumer_id, assignment=assignment)
            )

        self._sent = assignment

    def describe_segment(
        self, segment_id: int, start: int, end: int, is_shared: bool = False
    ) -> commands.AssignedSegment:
        # The client does not filter by bucket, but subscribes again whenever the list changes.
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
            reader_group=reader_group,
            segment_ids=segment_ids,
        )

    def leave(self) -> None:
        self.is_leaving = True
        self.changed.set()
        if self._has_lost_topic:
            del self.connection.table(Member)[self.command.consumer_id]

    def fail(self, error: BaseException) -> None:
        known = known_error(error)
        if not self._answer.done():
            self._answer.set_result(known)
        elif self.is_leaving or self._closing:
            pass
        elif isinstance(known, TopicDeleted | TopicNotFound):  # The connection's other topics go on.
            self._has_lost_topic = True
        else:
            self.connection.fail(known)
        self._start_closing()

    def _start_closing(self) -> asyncio.Task[None]:
        if self._closing is None:
            self._closing = self.spawn_detached(self.release())
        return self._closing

    async def close(self) -> None:
        if self.is_leaving and self._serving is not None:
            await asyncio.wait([self._serving], timeout=LEAVE_SECONDS)
        await asyncio.wait([self._start_closing()])

    async def closed(self) -> None:
        if not self._answer.done():
            self._answer.set_result(ConsumerClosed(consumer_id=self.command.consumer_id))

        if self._key and _by_name.get(self._key) is self:
            del _by_name[self._key]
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
        segment_ids = [each.segmentId for each in segments]
        if segment_ids != self._segment_ids:
            self._segment_ids = segment_ids
            self.changed.set()

        self.send_assignment(
            epoch, [self.describe_segment(each.segmentId, each.start, each.end) for each in segments]
        )


class StreamMember(Member):
    """A stream consumer, and the sink of its controller session.

    The consumer opens a `SegmentConsumer` for each segment, possibly on other nodes. Their presence shows
    which segments it still uses.
    """

    def __init__(self, connection: Connection, command: commands.ScalableTopicSubscribe) -> None:
        super().__init__(connection, command)
        self.is_ended = self._is_stalled = self._is_resetting = False
        self._was_assigned = asyncio.Event()
        self._error: ScalableError | None = None
        self._open, self._epoch = OpenSegments(), 0
        self._releases: list[Released] = []
        self._missed_checks: dict[tuple[int, bool], int] = {}
        """The assigned segments that have not been seen open yet, each with whether it is shared."""

    def credentials(self) -> Credentials:
        scope = topic_scope(self.topic)
        return Credentials(self.subject, Permission.CONSUME, scope, subscription=self.command.subscription)

    async def serve(self, leader: Leader) -> None:
        while subscription := await self._wait_for_subscription(leader.incarnation):
            self.is_ended = False
            session = ControllerSession(self, self.subject, self.topic, subscription.name)
            session.is_follow_up = True
            checking = self.spawn(self._check_segments(subscription))
            resetting = self.spawn(self._reset_when_needed(subscription))
            try:
                await session.open(
                    Hello(
                        protocol=PROTOCOL_VERSION,
                        consumer=self.name,
                        session_id=SESSION_ID,
                        incarnation=subscription.incarnation,
                        subscription_id=subscription.subscription_id,
                    )
                )
                self._open = OpenSegments(await node.call(list_earlier_reads, subscription, self.name))
                await session.receive(Register())
                await self.announce(subscription.incarnation, subscription.subscription_id)
                await self._hand_over(session, subscription)
            finally:
                checking.cancel()
                resetting.cancel()
                self._is_resetting = False
                await session.release()
            # As in Pulsar, the consumers of a deleted subscription create it again.
            error, self._error = self._error, None
            if error is not None and not isinstance(error, SubscriptionNotFound):
                raise error
            if self._is_stalled:
                await self._wait_until_closed(subscription)

    async def _reset_when_needed(self, subscription: SubscriptionRecord) -> None:
        while await self._was_assigned.wait():
            self._was_assigned.clear()
            while (
                wait := await node.call(read_reset_wait, subscription.subscription_id, self.name)
            ) is not None:
                if wait.total_seconds() > 0:
                    await asyncio.sleep(wait.total_seconds())
                else:
                    await self._reset(subscription)

    async def _reset(self, subscription: SubscriptionRecord) -> None:
        """Assign nothing until the client has closed its segments, which proves that its queue is empty."""
        self._is_resetting = True
        self._send_segments()
        deadline, empty_polls = time.monotonic() + settings.SCALABLE_BINARY_OVERDUE_SECONDS, 0
        while empty_polls < 2:  # A segment that is reconnecting is absent for a moment.
            self._is_stalled |= time.monotonic() >= deadline
            await asyncio.sleep(RESET_POLL_SECONDS)
            empty_polls = 0 if await self._list_open_segments(subscription) else empty_polls + 1
        self._open = OpenSegments()
        with suppress(SubscriptionNotFound):
            await node.call(plan_reset, subscription, self.name, None)
        self._is_resetting = False
        self._send_segments()

    # Apache's client applies no assignment while it drains a segment. In 5.0.1, a long drain never ends.

    async def _check_segments(self, subscription: SubscriptionRecord) -> None:
        while not self._is_stalled:
            await asyncio.sleep(settings.SCALABLE_BINARY_OVERDUE_SECONDS)
            if self._missed_checks:
                opened = (await self._list_open_segments(subscription)).items()
                self._missed_checks = {
                    key: count + 1 for key, count in self._missed_checks.items() if key not in opened
                }
                self._is_stalled |= MAX_MISSED_CHECKS in self._missed_checks.values()
        CONSUMER_STALLS.inc()
        self.changed.set()

    async def _wait_until_closed(self, subscription: SubscriptionRecord) -> None:
        """Keep a stalled member out of the group until it follows an assignment again."""
        self.send_assignment(self._sent.layout_epoch if self._sent else 0, [])
        error = AssignmentIgnored(topic=str(self.topic), subscription=subscription.name, consumer=self.name)
        while self._is_stalled and not self.is_leaving:
            self.connection.report(error)
            self.changed.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(settings.SCALABLE_BINARY_OVERDUE_SECONDS):
                    await self.changed.wait()
            self._is_stalled = bool(await self._list_open_segments(subscription))

    async def _list_open_segments(self, subscription: SubscriptionRecord) -> dict[int, bool]:
        return await node.call(
            presence.list_open_segments,
            subscription.incarnation,
            subscription_id=subscription.subscription_id,
            name=self.name,
        )

    def send_assignment(self, epoch: int, segments: Sequence[commands.AssignedSegment]) -> None:
        sent = _list_modes(self._sent.segments if self._sent else ())
        opened = sent - self._missed_checks.keys()
        self._missed_checks = {key: self._missed_checks.get(key, 0) for key in _list_modes(segments) - opened}
        super().send_assignment(epoch, segments)

    async def _wait_for_subscription(self, incarnation: int) -> SubscriptionRecord | None:
        """Return the subscription, or None if the member leaves first.

        Only a segment's SUBSCRIBE has the start position, so it must create the subscription. To get one,
        assign the active segments for now. Their consumers stay idle until the real assignment.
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
                layout = await node.call(read_layout, incarnation, (), with_active=True)
                active = [
                    (each.segment_id, each.hash_range.start, each.hash_range.end) for each in layout.active
                ]
                self.send_assignment(layout.epoch, [self.describe_segment(*each) for each in active])
                await watch.wait(delay_seconds)
                delay_seconds = min(2 * delay_seconds, MAX_POLL_SECONDS)
        return None

    async def _hand_over(self, session: ControllerSession, subscription: SubscriptionRecord) -> None:
        """Release the segments that the client does not have open, and leave when it has closed all of them.

        An assigned segment is probably reconnecting, so it gets time for that. The client asks to leave
        before it sends its last acknowledgements.
        """
        delay_seconds, leave_by, absent_since = FIRST_POLL_SECONDS, None, dict[int, float]()
        while not self.is_ended:
            self.changed.clear()
            if self._is_stalled:
                await session.receive(Leave())
                return
            if not self._releases and not self.is_leaving:
                await self.changed.wait()
                delay_seconds, absent_since = FIRST_POLL_SECONDS, {}
                continue
            releases = self._releases
            in_use, now = set(await self._list_open_segments(subscription)), time.monotonic()
            if self.is_leaving:
                leave_by = leave_by or now + CLOSE_SECONDS
                if not in_use or now >= leave_by:
                    await session.receive(Leave())
                    return
            elif releases is self._releases:
                absent_since = {key: absent_since.get(key, now) for key in self._open.by_id.keys() - in_use}
                limit_seconds = settings.SCALABLE_BINARY_OVERDUE_SECONDS
                in_use.update(key for key, since in absent_since.items() if now < since + limit_seconds)
                self._releases = [each for each in releases if each.segment_id in in_use]
                for release in releases:
                    if release.segment_id not in in_use:
                        await session.receive(release)
            await asyncio.sleep(delay_seconds)
            delay_seconds = min(1.2 * delay_seconds, MAX_POLL_SECONDS)

    # Sink

    def push(self, frame: Frame) -> None:
        if not isinstance(frame, Assignment):
            return
        self._releases = self._open.update(frame.segments)
        self._epoch = frame.epoch
        self._send_segments()
        self._was_assigned.set()
        self.changed.set()

    def _send_segments(self) -> None:
        segments = () if self._is_resetting else sorted(self._open.by_id.values())
        self.send_assignment(self._epoch, [self.describe_segment(*each) for each in segments])

    def end(self, error: ScalableError | None = None) -> None:
        if not self.is_ended:
            self.is_ended, self._error, self._releases = True, error, []
            self.changed.set()


def _list_modes(segments: Sequence[commands.AssignedSegment]) -> set[tuple[int, bool]]:
    return {(each.segment_id, bool(each.bucket_ranges)) for each in segments}


@handles(commands.ScalableTopicSubscribe)
def join(connection: Connection, command: commands.ScalableTopicSubscribe) -> Continuation:
    table = connection.table(Member)
    if command.consumer_id in table:  # The client has given up on a request, and missed its response.
        connection.fail(FrameInvalid(problem=f"consumer id {command.consumer_id} is in use"))
        return None

    kind = GroupMember if command.consumer_type == commands.ConsumerType.CHECKPOINT else StreamMember
    member = table[command.consumer_id] = kind(connection, command)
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
