"""Read a topic's segments as one log, and register its consumers.

A classic Pulsar client knows nothing of segments, and needs message ids that ascend in the order of delivery.
Each batch therefore has a *commit timestamp*, and `CommitOrderReader` merges the segments' logs by it.
A parent's batches are older than its children's, so each key stays in order without any acknowledgement.

A topic can have thousands of sealed segments. The reader's position is therefore a `LogWindow`, which has the
next offset of every unfinished log, but makes a read examine only the few logs that can have the next batch.

Example: segment 0 has batches with the timestamps 10 and 20, and has split. Its child 1 has a batch at 40,
and its child 2 has one at 30. The reader delivers 10, 20, 30 and 40, and then drops segment 0 from its
window.

Terms:

* A *log* has the messages of one segment, and a *page* has the batches that one read returns.
* An *entry id* is Pulsar's id of a batch. It consists of the commit timestamp, the segment and the offset.
* A *cursor* is a subscription's stored position in one log. A *seek* moves it, and gives it a new
  *incarnation*. The topic's incarnation is a different number: the topic's id.
* A window is *settled* once it starts at the first batch that is retained and unacknowledged.
* A batch's *unread* offsets are those to deliver. An aborted or acknowledged batch has none.
* A *covered* message must not be delivered, because a replica of the subscription has acknowledged it, or
  because it was published again for another subscription.
* A *permit* lets the node send the client one more message.

See docs/design/storage.md#commit-timestamps.
"""

import asyncio
import re
import uuid
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Protocol

from scalable.domain.access import Subject
from scalable.domain.commit_order import CommitOrderLog, LogWindow
from scalable.domain.entries import EntryId
from scalable.domain.errors import (
    CursorReset,
    SessionSuperseded,
    SubscriptionNotFound,
    TermSuperseded,
    TopicDeleted,
)
from scalable.domain.names import TopicName
from scalable.domain.ranges import subtract_ranges
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.node import fairness, memory
from scalable.node.delivery import DeliveryStages, Prepared
from scalable.node.leader import LedTopic, SessionState
from scalable.node.notifier import Watch, notifier, segment_key, subscription_key, topic_key
from scalable.node.runtime import node
from scalable.services.controller.sessions import (
    CLASSIC_PREFIX,
    ConsumerSession,
    Leader,
    register_sole_consumer,
    remove_classic_consumer,
)
from scalable.services.messages import commit_order
from scalable.storage.types import CommitOrderBatch, CommitOrderPage, Ranges, StoredBatch
from scalable.wire.records.header import peek_is_unbatched, peek_uncompressed_bytes

MIN_REMEMBERED_CURSORS = 10_000
MIN_BATCH_BYTES = 1024
"""Converting a batch has a fixed cost, so a smaller one uses this much of a time slice."""


class CommitOrderSink(Protocol):
    async def wait_for_permits(self) -> int:
        """Wait until the client can take messages, and return how many."""

    async def deliver(self, batch: CommitOrderBatch) -> bool:
        """Send a batch, and return whether the client is ready for another.

        If it is not, the reader frees the other batches that it has read, and reads them again later.
        """


@dataclass(slots=True)
class _CommitOrderRead:
    """Reads the next batches, and acknowledges the covered messages instead of delivering them.

    `DeliveryStages.read` calls `fetch`, prepares each fetched batch, and passes the results to `assemble`.
    """

    topic: TopicName
    incarnation: int
    segment_id: int | None
    subscription: SubscriptionRecord | None
    window: LogWindow
    max_messages: int
    is_lookup: bool = False
    """Whether a read without a subscription also finds the batches that were redriven for one."""
    _page: CommitOrderPage = field(init=False)

    def fetch(self) -> list[tuple[int, StoredBatch]]:
        """Read the next page. Return the batches that have unread messages, each with its segment id."""
        name = self.subscription.name if self.subscription else ""
        self._page = commit_order.read(
            name=self.topic,
            incarnation=self.incarnation,
            segment_id=self.segment_id,
            subscription=None if self.is_lookup else name,
            window=self.window,
            max_messages=self.max_messages,
        )
        return [(segment_id, stored) for segment_id, stored, unread in self._page.batches if unread]

    def assemble(self, prepared: Iterator[Prepared[StoredBatch]]) -> CommitOrderPage:
        """Return the fetched page with its payloads and without its covered messages, and acknowledge those.

        `prepared` has an item for each batch that `fetch` returned. The page ends before an unreadable batch.
        If that batch is the first, its error is raised.
        """
        batches: list[CommitOrderBatch] = []
        covered_by_segment: dict[int, list[tuple[int, int]]] = {}
        for segment_id, stored, unread in self._page.batches:
            # A batch without unread messages was not fetched, but the reader must still move past it.
            prepared_batch = next(prepared, None) if unread else Prepared(stored)
            if prepared_batch is None:
                # The search for covered messages has used up its budget. The next read continues here.
                break

            batch, covered, error = prepared_batch
            if error and not batches:
                raise error
            if error:
                break

            if covered:
                covered_by_segment.setdefault(segment_id, []).extend(covered)
                unread = subtract_ranges(unread, covered)
            batches.append(CommitOrderBatch(segment_id, batch, unread))

        if covered_by_segment and self.subscription:
            incarnations = _cursor_incarnations(self._page.logs)
            commit_order.acknowledge_covered(self.subscription, covered_by_segment, incarnations)
        return self._page._replace(batches=batches)


def _cursor_incarnations(logs: Mapping[int, CommitOrderLog]) -> dict[int, int]:
    """Return the incarnation of each log's cursor by segment id, or 0 for a read without a subscription."""
    return {segment_id: log.cursor_incarnation or 0 for segment_id, log in logs.items()}


class CommitOrderReader:
    """Reads all segments of a topic, or one of them, in the order of their entry ids.

    With a subscription, it leaves out the acknowledged messages. It never waits for an acknowledgement.
    """

    def __init__(
        self,
        topic: TopicName,
        incarnation: int,
        *,
        segment_id: int | None = None,
        subscription: SubscriptionRecord | None = None,
        subject: Subject | None = None,
    ) -> None:
        self._topic = topic
        self.incarnation = incarnation
        self.segment_id = segment_id
        self._subscription = subscription

        self._stages = DeliveryStages(topic, incarnation, subscription, source="classic", subject=subject)
        self._pacer = fairness.BatchPacer()

        self.cursor_incarnations: dict[int, int] = {}
        """The incarnation of each segment's cursor, also of finished segments. A seek changes it."""
        self._max_incarnations = MIN_REMEMBERED_CURSORS
        """Beyond this many, `_forget_pruned` removes the cursors of the segments that no longer exist."""

        self._unacknowledged = LogWindow()
        """A second window, which follows the subscription's cursors instead of the deliveries."""
        self._has_sealed = True
        """Whether `_unacknowledged` may include sealed logs, which acknowledgements can finish."""

    async def settle(self, window: LogWindow) -> tuple[LogWindow, dict[int, CommitOrderLog]]:
        """Return the window moved to its first retained, unacknowledged batch, and the examined logs."""
        return await node.call(
            commit_order.settle_window,
            window,
            name=self._topic,
            incarnation=self.incarnation,
            segment_id=self.segment_id,
            subscription=self._subscription.name if self._subscription else None,
        )

    async def find_unacknowledged(self) -> LogWindow:
        """Return a window at the subscription's cursors. Raises the errors of `run`."""
        window, logs = await self.settle(self._unacknowledged)
        self._check_cursors(logs)

        self._unacknowledged = window
        self._has_sealed = any(logs[segment_id].final_offset is not None for segment_id in window.offsets)
        return window

    async def prepare_cumulative(self, last: EntryId) -> LogWindow:
        """Return a window with all logs in which a cumulative acknowledgement up to `last` can move a cursor.

        This needs a query only if the window may have sealed logs, which earlier acknowledgements may have
        finished.
        """
        if self._has_sealed:
            await self.find_unacknowledged()
        # Keep the wider window, so that the next query finds all logs that this acknowledgement finishes.
        self._unacknowledged = self._unacknowledged.widen(last.timestamp_us)
        return self._unacknowledged

    async def run(self, window: LogWindow, sink: CommitOrderSink) -> None:
        """Deliver from a settled window until cancelled, or until a single segment has ended.

        Raises CursorReset after a seek, and the errors of `commit_order.read`.
        """
        fixed_keys = [topic_key(self.incarnation)]
        if self._subscription is not None:
            fixed_keys.append(subscription_key(self._subscription.subscription_id))

        with notifier.watch(*fixed_keys) as watch:
            while True:
                permits = await sink.wait_for_permits()
                await self._stages.wait_for_room()

                # The read below sees every change up to now, so only later notifications matter.
                watch.clear()
                logs, seek_id, reached_us = await self._deliver_round(window, permits, sink)
                if seek_id != window.seek_id:
                    # A seek has made the window invalid. This raises CursorReset, unless the seek has moved
                    # only cursors that the reader has never seen.
                    window = await self.find_unacknowledged()
                    continue
                if self.segment_id is not None and logs[self.segment_id].is_finished:
                    return

                window = window.advance(logs, reached_us=reached_us)
                await self._forget_pruned()

                segment_keys = [segment_key(self.incarnation, segment_id) for segment_id in window.offsets]
                has_new_log = _watch_only(watch, {*fixed_keys, *segment_keys})
                # Wait only after an empty page, for which `reached_us` is 0. A log that is new in the window
                # needs another read first: it is unread, or an append may have preceded its watch.
                is_caught_up = not reached_us and not has_new_log
                if is_caught_up:
                    await watch.wait()

    async def locate(self, target: EntryId, *, by_timestamp: bool) -> dict[int, int]:
        """Return the offset of each segment's first batch at or above an id. Raises the errors of `run`."""
        return await node.call(
            commit_order.locate,
            target,
            name=self._topic,
            incarnation=self.incarnation,
            segment_id=self.segment_id,
            by_timestamp=by_timestamp,
        )

    async def find_batch(self, target: EntryId) -> CommitOrderBatch | None:
        """Return the batch that contains an id's offset, or None if there is no such batch to deliver.

        A reader of the whole topic also requires the id's timestamp to match. The ids of a reader of one
        segment have no timestamp.
        """
        # A negative entry, as in Pulsar's id for "earliest", names no batch.
        if target.entry < 0 or self.segment_id not in (None, target.segment_id):
            return None

        if self.segment_id is None:
            stored_ids = await node.call(commit_order.filter_stored, [target], incarnation=self.incarnation)
            if not stored_ids:
                return None

        batch = await self.read_batch(target.segment_id, target.offset)
        # If the offset is aborted or deleted, the read has returned a later batch.
        return batch if batch and batch.stored.base_offset <= target.offset else None

    async def read_batch(self, segment_id: int, offset: int) -> CommitOrderBatch | None:
        """Read one page from an offset, and return its first batch that is not aborted, if any.

        The read has no subscription, so it also finds acknowledged batches.
        """
        window = LogWindow({segment_id: offset})
        read = _CommitOrderRead(
            self._topic, self.incarnation, segment_id, None, window, max_messages=1, is_lookup=True
        )
        page = await DeliveryStages(self._topic, self.incarnation, subscription=None).read(read)
        return next((batch for batch in page.batches if batch.unread), None)

    def _check_cursors(self, logs: Mapping[int, CommitOrderLog]) -> None:
        """Remember the incarnations of the logs' cursors. Raises CursorReset if a seek has changed one."""
        if self._subscription is None:
            return

        for segment_id, incarnation in _cursor_incarnations(logs).items():
            known_incarnation = self.cursor_incarnations.setdefault(segment_id, incarnation)
            if known_incarnation != incarnation:
                raise CursorReset(
                    segment_id=segment_id,
                    subscription=self._subscription.name,
                    incarnation=known_incarnation,
                    current=incarnation,
                )

            if logs[segment_id].final_offset is not None:
                self._has_sealed = True

    async def _forget_pruned(self) -> None:
        """Remove the deleted segments from `cursor_incarnations`, if it has grown beyond its limit.

        This examines all logs of the topic. To keep that rare, the next limit is twice the number of logs.
        """
        if len(self.cursor_incarnations) > self._max_incarnations:
            _, logs = await self.settle(LogWindow())
            self._check_cursors(logs)
            self.cursor_incarnations = _cursor_incarnations(logs)
            self._max_incarnations = max(2 * len(logs), MIN_REMEMBERED_CURSORS)

    async def _deliver_round(
        self, window: LogWindow, permits: int, sink: CommitOrderSink
    ) -> tuple[dict[int, CommitOrderLog], int | None, int]:
        """Read one page, and deliver as much of it as the permits and the rate limits allow.

        Returns:
            The logs with their next offsets, the id of the subscription's last seek, and the commit timestamp
            of the page's last batch. That is 0 if the page is empty. After a new seek, nothing is delivered.
        """
        room_messages, room_bytes = self._stages.measure_room()
        room_messages = min(permits, room_messages)
        read = _CommitOrderRead(
            self._topic, self.incarnation, self.segment_id, self._subscription, window, room_messages
        )

        with memory.outgoing.reservation() as reservation:
            await reservation.acquire(commit_order.PAGE_BYTES)
            logs, batches, seek_id = await self._stages.read(read, reservation)
            self._check_cursors(logs)
            if seek_id != window.seek_id:
                return logs, seek_id, 0

            for segment_id, stored, unread in batches:
                await self._pacer.admit(max(peek_uncompressed_bytes(stored.payload), MIN_BATCH_BYTES))
                if self._stages.is_paused:
                    break

                messages = sum(end - first for first, end in unread)
                size_bytes = len(stored.payload)
                next_offset = stored.base_offset + stored.count
                # Pulsar's clients get the records of an *unbatched* batch one by one, so the delivery can end
                # within such a batch. Any other batch is sent whole, even beyond the permits.
                if peek_is_unbatched(stored.payload):
                    if messages > room_messages:  # A client without a queue drops what it did not ask for.
                        messages = room_messages
                        unread = _take_offsets(unread, messages)
                        _, next_offset = unread[-1]
                    size_bytes = size_bytes * messages // stored.count

                # `run` advances the window to this offset, so the next read starts after what is sent.
                logs[segment_id] = logs[segment_id]._replace(offset=next_offset)
                if not messages:
                    continue

                room_messages -= messages
                room_bytes -= size_bytes
                self._stages.record([(segment_id, messages, size_bytes)])
                is_client_ready = await sink.deliver(CommitOrderBatch(segment_id, stored, unread))
                if not is_client_ready or room_messages <= 0 or room_bytes <= 0:
                    break

        reached_us = batches[-1].stored.timestamp_us if batches else 0
        return logs, seek_id, reached_us


def _take_offsets(ranges: Ranges, count: int) -> Ranges:
    """Return the first `count` offsets of the ranges."""
    first_ranges = []
    for first, end in ranges:
        if count > 0:
            first_ranges.append((first, min(end, first + count)))
        count -= end - first
    return first_ranges


def _watch_only(watch: Watch, keys: set[str]) -> bool:
    """Replace the watched keys, and return whether any is new."""
    watched_keys = watch.keys
    for key in watched_keys - keys:
        watch.discard(key)
    for key in keys - watched_keys:
        watch.add(key)
    return not keys <= watched_keys


# Members
#
# A classic client knows nothing of the controller, so the node registers for it.

_SUFFIX = re.compile(r"-[0-9a-f]{8}$")

_members: dict[int, dict[str, Member]] = {}
"""This node's members by subscription id and name, in the order of their arrival."""


class Member:
    """A consumer's registration, which ends without a grace period. Call `leave` once, even without `join`.

    The name gets a suffix if a connected consumer has it. `fail` is called if the leader changes.
    """

    def __init__(
        self,
        topic: TopicName,
        subscription: SubscriptionRecord,
        name: str,
        fail: Callable[[BaseException], None],
    ) -> None:
        self._topic = topic
        self._subscription = subscription
        self._fail = fail

        self.session_id = CLASSIC_PREFIX + uuid.uuid4().hex
        self.is_saturated = False

        self._peers = _members.setdefault(subscription.subscription_id, {})
        """This node's members of the same subscription, including this one."""
        self.name = self._choose_name(name)
        self._peers[self.name] = self
        self._key = subscription.subscription_id, self.name
        self._led: LedTopic | None = None
        """What this node knows about the topic as its leader. It is None until the member has joined."""

    def _choose_name(self, name: str) -> str:
        """Return the name under which the consumer registers.

        After a failover, the consumer's old registration would keep its keys until the grace period ends. So
        the consumer takes over a disconnected registration with its name, with or without a suffix.
        """
        incarnation = self._subscription.incarnation
        subscription_id = self._subscription.subscription_id
        for absent_name in sorted(node.leader.list_disconnected(incarnation, subscription_id)):
            # `_SUFFIX` matches the end of the session id, which the last line adds to a name that is taken.
            if absent_name not in self._peers and name in (absent_name, _SUFFIX.sub("", absent_name)):
                return absent_name

        state = node.leader.state(incarnation, (subscription_id, name))
        is_taken = name in self._peers or state is SessionState.CONNECTED
        return f"{name}-{self.session_id[-8:]}" if is_taken else name

    @property
    def session(self) -> ConsumerSession | None:
        """The registration, once `join` has returned."""
        return None if self._led is None else ConsumerSession(self.name, self.session_id)

    def fail(self, error: BaseException) -> None:
        self._fail(error)

    async def join(self) -> None:
        """Register with the controller. Raises NotLeader, ConsumerBusy or SubscriptionNotFound."""
        led = await node.leader.lead(self._topic, node_id=node.id)
        if led.leader.incarnation != self._subscription.incarnation:
            raise TopicDeleted(topic=str(self._topic))

        register = partial(self._register, led.leader, ConsumerSession(self.name, self.session_id))
        if previous := await node.leader.enter(led, self._key, self, register):
            previous.fail(SessionSuperseded(consumer=self.name))
        self._led = led

    async def _register(self, leader: Leader, session: ConsumerSession) -> None:
        await node.coalesced.register(leader, self._subscription.subscription_id, session)

    async def leave(self) -> None:
        """Unregister the consumer at once, and free its name on this node."""
        try:
            if self._led is not None:
                await node.leader.leave(self._led, self._key, self)
        except TermSuperseded:  # The new leader would keep the consumer's keys for a grace period.
            with suppress(SubscriptionNotFound):
                await node.call(
                    remove_classic_consumer,
                    subscription_id=self._subscription.subscription_id,
                    session=ConsumerSession(self.name, self.session_id),
                )
        finally:
            del self._peers[self.name]
            if not self._peers:
                del _members[self._subscription.subscription_id]


class SoleMember(Member):
    """Owns all segments of a STREAM subscription. Standbys take over in the order of their arrival.

    Only the active member registers. Standbys would make the autoscaler add segments in vain.
    """

    def __init__(
        self,
        topic: TopicName,
        subscription: SubscriptionRecord,
        name: str,
        fail: Callable[[BaseException], None],
        *,
        accepts_standbys: bool,
    ) -> None:
        """Become the active member if there is none, or else a standby. `find_rival` must have found none."""
        active_member = _find_active(subscription)

        super().__init__(topic, subscription, name, fail)
        self.accepts_standbys: bool = accepts_standbys
        self._is_active = asyncio.Event()
        self._has_waited = False
        if active_member is None:
            self._is_active.set()

    @property
    def is_standby(self) -> bool:
        return not self._is_active.is_set()

    @property
    def is_alone(self) -> bool:
        return len(self._peers) == 1

    async def join(self) -> None:
        """Wait for the earlier members to leave, and register."""
        await self._is_active.wait()
        await super().join()

    async def wait_for_reservations(self) -> None:
        """Wait until no open transaction of an earlier owner can move a cursor. Later calls return at once.

        A *reservation* is an acknowledgement in a transaction, which takes effect when the transaction
        commits.
        """
        with notifier.watch(subscription_key(self._subscription.subscription_id)) as watch:
            while not self._has_waited:
                if not await node.call(commit_order.has_inherited_reservations, self._subscription):
                    break
                await watch.wait()
        self._has_waited = True

    async def _register(self, leader: Leader, session: ConsumerSession) -> None:
        subscription_id = self._subscription.subscription_id
        await node.call(
            register_sole_consumer, leader=leader, subscription_id=subscription_id, session=session
        )

    async def leave(self) -> None:
        try:
            await super().leave()
        finally:
            if next_member := _find_active(self._subscription):
                next_member._is_active.set()


def find_rival(subscription: SubscriptionRecord, *, accepts_standbys: bool) -> SoleMember | None:
    """Return the active member that keeps a new one out, which it does unless both accept standbys."""
    active_member = _find_active(subscription)
    if active_member is None or (accepts_standbys and active_member.accepts_standbys):
        return None
    return active_member


def _find_active(subscription: SubscriptionRecord) -> SoleMember | None:
    """Return the member that arrived first among those still here. The others are its standbys."""
    members = _members.get(subscription.subscription_id, {}).values()
    return next((member for member in members if isinstance(member, SoleMember)), None)
