"""Decide which consumer of a QUEUE subscription claims next, and from which segments.

The consumers of a subscription on this node claim in round-robin order. A claim covers the segments that may
have messages, so it needs one query however many consumers and segments there are.

A *claim* is a statement that gives messages to consumers for a limited time, the *lease*. Each consumer has a
*reader*, which *attaches* the segments that it wants, and has a *permit* for each message that it can take. A
*turn* is one reader's part in a claim. A *seek* moves the subscription's position, and raises the
subscription's *generation*.

An attached segment is in one of three states, which its last claim has decided:

* *Ready*: it may have messages, so the next claim covers it.
* *Due* at some time: a delay or a lease ends then, which makes the segment ready.
* Neither: only a notification makes it ready, for example of an append or a negative acknowledgement.

A sealed segment is *drained* when a claim finds all its messages acknowledged. The dispatcher then detaches
it from all consumers. A seek can *reopen* it, and the consumers are told to attach it again.

Only one claim runs at a time, and never during the check for seeks. Dispatchers on other nodes need no
coordination, because the cursor's lock orders their claims. See docs/design/queues.md.
"""

import asyncio
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from heapq import heappop, heappush
from itertools import count, islice
from time import monotonic

from scalable.api.sessions.queue.acks import store_acks
from scalable.api.sessions.queue.reader import QueueReader, ReaderOwner, SegmentAttachment, Turn, claim
from scalable.api.sessions.queue.recent import RecentBatches
from scalable.domain.errors import ScalableError, SegmentNotFound
from scalable.domain.names import TopicName
from scalable.domain.ranges import expand_ranges
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.node import memory
from scalable.node.coalescing import WriteBatcher
from scalable.node.fairness import Metered, shared_context
from scalable.node.notifier import notifier, pause_key, queue_key, segment_key, subscription_key
from scalable.node.runtime import node
from scalable.services.messages import queues
from scalable.storage.types import ClaimAck, ClaimResult

WAKE = "wake"
"""This and CHECK_SEEKS are notification keys that only the dispatcher itself fires."""
CHECK_SEEKS = "check seeks"
FOLLOW_UP_SECONDS = 0.1
"""Only an empty claim reports the next due time, so one follows when a segment has been quiet this long."""
PRIORITY_WAIT_SECONDS = 0.25
"""How long a consumer may take to pass on a delivery before one with a lower priority may claim."""
MIN_CLAIM_SIZE_ALONE = 500
"""The first claim size of a consumer that is the subscription's only one on this node."""
MIN_CLAIM_SIZE = 50
MAX_CLAIM_SIZE = 5_000
"""In messages. The size starts small, so that consumers divide a burst, and doubles while a backlog lasts."""
SMALL_CLAIM_SIZE = 64
"""Consumers that want no more messages than this together share a claim."""
SMALL_CLAIM_BYTES = 256 * 1024


class DueTimes:
    """When to claim from each quiet segment again. Thousands can be waiting for a delayed message."""

    def __init__(self) -> None:
        self._by_segment: dict[int, float] = {}
        self._heap: list[tuple[float, int]] = []
        """The due times with their segment ids. An entry is outdated unless `_by_segment` agrees with it."""

    def set(self, segment_id: int, due_at: float) -> None:
        self._by_segment[segment_id] = due_at
        heappush(self._heap, (due_at, segment_id))

        if len(self._heap) > 2 * len(self._by_segment):  # Most entries are outdated. A sorted list is a heap.
            self._heap = sorted(zip(self._by_segment.values(), self._by_segment.keys(), strict=True))

    def discard(self, segment_id: int) -> None:
        self._by_segment.pop(segment_id, None)

    def seconds_to_next(self) -> float | None:
        if not self._heap:
            return None
        due_at, _ = self._heap[0]
        return due_at - monotonic()

    def pop_due(self) -> Iterator[int]:
        """Remove and yield the ids of the segments whose time has come."""
        while self._heap:
            due_at, segment_id = self._heap[0]
            if due_at > monotonic():
                return

            heappop(self._heap)
            if self._by_segment.get(segment_id) == due_at:
                del self._by_segment[segment_id]
                yield segment_id


class QueueDispatcher:
    """Schedules the claims of this node's consumers of one subscription."""

    def __init__(self, topic: TopicName, subscription: SubscriptionRecord) -> None:
        self._topic = topic
        self._subscription = subscription
        self._acks = WriteBatcher(store_acks)

        # Consumers
        self.readers: dict[QueueReader, int] = {}
        """Numbered in round-robin order: a reader that has received messages moves to the end."""
        self._numbers = count()
        self.has_priorities = False

        # Segments
        self.attached: dict[int, set[QueueReader]] = {}
        """The readers of each segment that has any."""
        self._ready: dict[int, None] = {}
        """The segments that may have messages, longest waiting first."""
        self._due = DueTimes()
        self._at_end: set[int] = set()
        """The sealed segments without new messages. Any acknowledgement may drain them."""
        self._acknowledged: set[int] = set()
        """The segments that have got an acknowledgement since the last `_mark_ready`."""
        self._generation: int | None = subscription.generation
        """While the subscription has this generation, no drained segment has reopened. None if unknown."""

        # Notifications
        self._seek_key = subscription_key(subscription.subscription_id)
        self._watch = notifier.watch(self._seek_key, pause_key(subscription.subscription_id))
        self._segments_by_key: dict[str, int] = {}
        """The segment that each watched notification key is about."""

        # The next claim
        self._claim_sizes: dict[QueueReader, int] = {}
        """The readers that may claim more than the minimum, because a backlog has lasted."""
        self._max_turns = 1
        """How many readers may share a claim. It starts at 1, and doubles while a backlog lasts."""
        self._claims_are_small = True
        """Whether the last claim was small, so that the next one should share a commit with other queues."""
        self._recent = RecentBatches()

    def wake(self) -> None:
        """Make `run` check whether a reader can claim now, for example because it has new permits."""
        self._watch.notify(WAKE)

    def enqueue(self, reader: QueueReader) -> None:
        """Put a reader last in the round-robin order."""
        self.readers.pop(reader, None)
        self.readers[reader] = next(self._numbers)

    def add_drained(self, reader: QueueReader, segment_ids: set[int], generation: int) -> None:
        """Record drained segments that a reader has not attached, so that it learns if a seek reopens them.

        The segments were drained when the subscription had at least this generation.
        """
        reader.drained |= segment_ids - reader.attachments.keys()
        if generation != self._generation:
            # A seek may have happened since the segments were listed. None makes `_check_seeks` list them
            # again.
            self._generation = None
        self._watch.notify(CHECK_SEEKS)

    def attach(self, reader: QueueReader, attachment: SegmentAttachment) -> None:
        """Let a reader claim from a segment, and watch the segment for new messages."""
        segment_id = attachment.segment_id
        reader.attachments[segment_id] = attachment
        reader.drained.discard(segment_id)
        self.attached.setdefault(segment_id, set()).add(reader)

        for key in self._notification_keys(segment_id):
            self._segments_by_key[key] = segment_id
            self._watch.add(key)
            # The segment may have messages already, so make it ready.
            self._watch.notify(key)

    def detach(self, reader: QueueReader, segment_id: int) -> SegmentAttachment:
        """Remove and return a reader's attachment. A segment without readers is no longer watched."""
        self.attached[segment_id].remove(reader)
        if not self.attached[segment_id]:
            del self.attached[segment_id]
            for key in self._notification_keys(segment_id):
                del self._segments_by_key[key]
                self._watch.discard(key)

            self._ready.pop(segment_id, None)
            self._due.discard(segment_id)
            self._at_end.discard(segment_id)

        return reader.attachments.pop(segment_id)

    def leave(self, reader: QueueReader) -> list[SegmentAttachment]:
        """Remove a reader and return its attachments. The dispatcher stops after the last reader."""
        del self.readers[reader]
        self._claim_sizes.pop(reader, None)
        self.wake()
        return [self.detach(reader, segment_id) for segment_id in list(reader.attachments)]

    async def acknowledge(self, acks: Sequence[ClaimAck]) -> dict[int, ScalableError]:
        """Store acknowledgements and return their errors by index. Check whether that drains a segment."""
        errors = await self._acks.write(self._subscription, acks)

        self._acknowledged.update(ack.segment_id for index, ack in enumerate(acks) if index not in errors)
        # Only a claim finds out whether a segment has drained.
        if self._at_end:
            self.wake()
        return errors

    async def run(self) -> None:
        """Run one claim after another, and wait for notifications or due times, until no reader is left."""
        with self._watch:
            while self.readers:
                if await self._serve_next():
                    self.wake()  # There may be more to claim, so the wait only collects the notifications.

                fired_keys = await self._watch.wait(self._due.seconds_to_next())
                if self._seek_key in fired_keys or CHECK_SEEKS in fired_keys:
                    await self._check_seeks()
                self._mark_ready(fired_keys)

    async def _check_seeks(self) -> None:
        """After a seek, claim from all segments again, and report the drained ones that it has reopened.

        No claim runs meanwhile, so no claim from before the seek can report a segment as drained afterwards.
        """
        generation = await node.call(
            queues.read_generation, topic=self._topic, subscription=self._subscription
        )
        if generation == self._generation:
            return
        self._generation = generation
        self._ready.update(dict.fromkeys(self.attached))

        # Readers can add drained segments during the query. The result says nothing about those.
        drained_before = {reader: set(reader.drained) for reader in self.readers if reader.drained}
        if not drained_before:
            return

        drained_ranges, retained_ranges = await node.call(queues.list_drained, self._subscription)
        drained_ids = expand_ranges(drained_ranges)
        retained_ids = expand_ranges(retained_ranges)

        for reader in drained_before.keys() & self.readers.keys():
            # A segment that is no longer listed as drained was reopened if it still exists, or else deleted.
            unlisted_ids = (drained_before[reader] - drained_ids) & reader.drained
            reader.drained -= unlisted_ids
            if reopened_ids := unlisted_ids & retained_ids:
                reader.owner.segments_reopened(sorted(reopened_ids))

    def _notification_keys(self, segment_id: int) -> tuple[str, str]:
        """Return the notification keys for changes of a segment's log and of its claimable messages."""
        return (
            segment_key(self._subscription.incarnation, segment_id),
            queue_key(self._subscription.subscription_id, segment_id),
        )

    def _mark_ready(self, fired_keys: frozenset[str]) -> None:
        """Make the segments ready that have a notification, are due, or may just have drained."""
        segment_ids = sorted(self._segments_by_key[key] for key in fired_keys if key in self._segments_by_key)
        segment_ids += self._due.pop_due()
        segment_ids += self._acknowledged & self._at_end
        self._acknowledged.clear()

        for segment_id in segment_ids:
            self._ready[segment_id] = None
            self._due.discard(segment_id)

    async def _serve_next(self) -> bool:
        """Run a claim for the next readers that have permits for a ready segment. Return whether one ran."""
        if not self._ready:  # The backlog is over, so the next burst starts with small claims again.
            self._claim_sizes.clear()
            self._max_turns = 1
            return False

        stages = next(iter(self.readers)).stages  # All readers have the same limits.
        if stages.is_paused:  # Do not wait here, because `run` must go on following seeks and readers.
            return False
        await stages.wait_for_room()  # Wait before claiming, so that no lease runs meanwhile.

        turns = self._choose_turns()
        if not turns:
            return False

        await self._serve(turns)
        if self.has_priorities:
            # A reader whose sink is full gets no turn. Give it a moment, or one of lower priority would
            # claim.
            await turns[0].reader.wait_until_sent(PRIORITY_WAIT_SECONDS)
        return True

    def _choose_turns(self) -> list[Turn]:
        """Return the turns of the next claim, or an empty list if no reader can claim.

        A claim covers at most `queues.MAX_SEGMENTS` segments. The ready segments are therefore tried in pages
        of that size, longest waiting first.
        """
        ready_ids = iter(self._ready)
        while page := list(islice(ready_ids, queues.MAX_SEGMENTS)):
            if turns := self._choose_turns_within(page):
                return turns

            # There can be many more pages, which are of no use if all readers are busy.
            is_full_page = len(page) == queues.MAX_SEGMENTS
            if is_full_page and not any(reader.can_claim for reader in self.readers):
                break
        return []

    def _list_readers(self, segment_ids: Sequence[int]) -> Iterable[QueueReader]:
        """Return the readers to offer a turn, by priority and then in round-robin order.

        They include all readers of these segments, and may include others.
        """
        readers: Iterable[QueueReader] = self.readers

        # Pulsar's V5 client has a separate reader for each segment. If fewer than half of the readers have
        # attached the first segment, collect the segments' own readers instead of trying every reader.
        if 2 * len(self.attached[segment_ids[0]]) < len(self.readers):
            attached_readers = set().union(*(self.attached[segment_id] for segment_id in segment_ids))
            readers = sorted(attached_readers, key=self.readers.__getitem__)

        return sorted(readers, key=_priority) if self.has_priorities else readers

    def _choose_turns_within(self, candidate_ids: Sequence[int]) -> list[Turn]:
        """Return the turns of a claim from the segments with the `candidate_ids`.

        The first reader that can claim always gets a turn. Further readers share the claim while it stays
        small, unless the consumers have priorities.
        """
        turns: list[Turn] = []
        total_messages = 0
        for reader in self._list_readers(candidate_ids):
            # The first turn decides which segments the claim covers.
            segment_ids = turns[0].attachments if turns else candidate_ids
            turn = reader.take_turn(segment_ids, max_messages=self._get_claim_size(reader))
            if turn is None:
                continue

            total_messages += turn.max_messages
            is_small = total_messages <= SMALL_CLAIM_SIZE
            # The claim reserves memory only for its first reader, so a further reader's role must have room.
            if turns and not (is_small and memory.outgoing.has_room(reader.page_memory.caller)):
                break

            turns.append(turn)
            if len(turns) >= self._max_turns or self.has_priorities:
                break
        return turns

    def _get_claim_size(self, reader: QueueReader) -> int:
        min_size = MIN_CLAIM_SIZE if len(self.readers) > 1 else MIN_CLAIM_SIZE_ALONE
        return self._claim_sizes.get(reader, min_size)

    async def _serve(self, turns: Sequence[Turn]) -> None:
        """Claim and send messages for these turns, and plan the next claim. Errors go to their sessions."""
        try:
            results = await claim(turns, self._recent, is_small=self._claims_are_small)
        except Exception as error:
            # SegmentNotFound is always about the claim's first segment, which the first turn has chosen.
            failed_turns = turns[:1] if isinstance(error, SegmentNotFound) else turns
            for turn in failed_turns:
                turn.reader.owner.claim_failed(error)
            return

        for segment_id, result in results.items():
            if segment_id in self.attached:
                self._schedule_segment(segment_id, result)
        self._plan_next_claim(turns, results)

    def _plan_next_claim(self, turns: Sequence[Turn], results: Mapping[int, ClaimResult]) -> None:
        """Size the next claim by this one, and put the readers that have got messages last in the order.

        A reader's claim size doubles if messages were left over, and returns to the minimum once none are.
        """
        has_more = False
        served_indexes = set()
        payload_bytes: dict[tuple[int, int], int] = {}  # A batch that several consumers share counts once.
        for segment_id, result in results.items():
            has_more |= result.has_more
            for batch in result.batches:
                # A batch's `claimant` is the index of its reader's turn.
                served_indexes.add(batch.claimant)
                payload_bytes[segment_id, batch.base_offset] = len(batch.payload)

        if not served_indexes:
            if has_more:  # The claim has reached a limit by passing many delayed or aborted batches.
                self._claims_are_small = False
            return

        has_few_batches = len(payload_bytes) <= SMALL_CLAIM_SIZE
        self._claims_are_small = has_few_batches and sum(payload_bytes.values()) <= SMALL_CLAIM_BYTES
        self._max_turns = min(2 * self._max_turns, SMALL_CLAIM_SIZE)

        for index in sorted(served_indexes):
            reader, attachments, _ = turns[index]
            if reader not in self.readers:  # It has left during the claim.
                continue

            self.enqueue(reader)
            if has_more:
                self._claim_sizes[reader] = min(2 * self._get_claim_size(reader), MAX_CLAIM_SIZE)
            elif len(results) >= len(attachments):
                # The backlog is over. That is certain only if the claim has left out none of the turn's
                # segments.
                self._claim_sizes.pop(reader, None)

    def _schedule_segment(self, segment_id: int, result: ClaimResult) -> None:
        """Decide from a claim's result when to claim from the segment again."""
        self._ready.pop(segment_id, None)
        if result.at_end:
            self._at_end.add(segment_id)
        else:
            self._at_end.discard(segment_id)

        if result.drained:
            for reader in list(self.attached[segment_id]):
                self.detach(reader, segment_id)
                reader.drained.add(segment_id)
                reader.owner.segment_drained(segment_id)
        elif result.has_more:
            # `_ready` is ordered, so the segment now comes after the others.
            self._ready[segment_id] = None
        elif result.batches:
            # Only an empty claim reports when the next delay or lease ends, so plan a follow-up claim. Round
            # its time up to a multiple of FOLLOW_UP_SECONDS, so that several segments share that claim.
            next_tick = math.ceil(monotonic() / FOLLOW_UP_SECONDS + 1)
            self._due.set(segment_id, next_tick * FOLLOW_UP_SECONDS)
        elif result.next_due_seconds is not None:
            self._due.set(segment_id, monotonic() + result.next_due_seconds)


def _priority(reader: QueueReader) -> int:
    return reader.owner.priority


class QueueDispatchers:
    """This node's dispatchers, by subscription id. Each one runs for as long as it has readers."""

    def __init__(self) -> None:
        self._running: dict[int, tuple[QueueDispatcher, asyncio.Task[None]]] = {}

    def join(self, owner: ReaderOwner, consumer: str) -> tuple[QueueDispatcher, QueueReader]:
        """Add a reader for the session. Remove it with `QueueDispatcher.leave`."""
        subscription_id = owner.subscription.subscription_id
        if subscription_id not in self._running:
            self._start(owner.topic, owner.subscription)
        dispatcher, _ = self._running[subscription_id]

        reader = QueueReader(owner, consumer=consumer, on_ready=dispatcher.wake)
        dispatcher.enqueue(reader)
        if owner.priority != 0:
            dispatcher.has_priorities = True
        return dispatcher, reader

    def _start(self, topic: TopicName, subscription: SubscriptionRecord) -> None:
        dispatcher = QueueDispatcher(topic, subscription)
        work = Metered(self._run(subscription.subscription_id, dispatcher))
        # The task outlives the first session, so it must not inherit that session's log context.
        task = asyncio.create_task(work, context=shared_context())
        self._running[subscription.subscription_id] = dispatcher, task

    async def _run(self, subscription_id: int, dispatcher: QueueDispatcher) -> None:
        try:
            await dispatcher.run()
        except Exception as error:
            for reader in dispatcher.readers:
                reader.owner.claim_failed(error)
        finally:
            del self._running[subscription_id]


queue_dispatchers = QueueDispatchers()
