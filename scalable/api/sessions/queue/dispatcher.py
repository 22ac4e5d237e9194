"""Decide which consumer of a QUEUE subscription claims next, and from which segments.

The consumers of a subscription on this node claim in round-robin order. A claim covers the segments that may
have messages, so it needs one query however many consumers and segments there are.
"""

import asyncio
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from heapq import heappop, heappush
from itertools import count, islice
from time import monotonic

from scalable.api.sessions.queue.acks import store_acks
from scalable.api.sessions.queue.reader import Attachment, QueueReader, ReaderOwner, Turn, claim
from scalable.api.sessions.queue.recent import RecentBatches
from scalable.domain.errors import ScalableError, SegmentNotFound
from scalable.domain.names import TopicName
from scalable.domain.ranges import expand_ranges
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.node import memory
from scalable.node.coalescing import WriteBatcher
from scalable.node.fairness import Metered, shared_context
from scalable.node.notifier import notifier, queue_key, resume_key, segment_key, subscription_key
from scalable.node.runtime import node
from scalable.services.messages import queues
from scalable.storage.types import ClaimAck, ClaimResult

WAKE = "wake"
CHECK_SEEKS = "check seeks"
FOLLOW_UP_SECONDS = 0.1
"""Only an empty claim reports the next due time, so one follows when a segment has been quiet this long."""
PRIORITY_WAIT_SECONDS = 0.25
"""How long a consumer may take to pass on a delivery before one with a lower priority may claim."""
MIN_CLAIM_SIZE_ALONE = 500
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
        """It also has the times that were since replaced or discarded."""

    def set(self, segment_id: int, due_at: float) -> None:
        self._by_segment[segment_id] = due_at
        heappush(self._heap, (due_at, segment_id))
        if len(self._heap) > 2 * len(self._by_segment):
            self._heap = sorted((at, key) for key, at in self._by_segment.items())

    def discard(self, segment_id: int) -> None:
        self._by_segment.pop(segment_id, None)

    def seconds_to_next(self) -> float | None:
        return self._heap[0][0] - monotonic() if self._heap else None

    def pop_due(self) -> Iterator[int]:
        while self._heap and self._heap[0][0] <= monotonic():
            due_at, segment_id = heappop(self._heap)
            if self._by_segment.get(segment_id) == due_at:
                del self._by_segment[segment_id]
                yield segment_id


class QueueDispatcher:
    """Schedules the claims of this node's consumers of one subscription."""

    def __init__(self, topic: TopicName, subscription: SubscriptionRecord) -> None:
        self.readers: dict[QueueReader, int] = {}
        """Numbered in round-robin order: a reader that has received messages moves to the end."""
        self._numbers = count()
        self.attached: dict[int, set[QueueReader]] = {}
        self.has_priorities = False
        self._topic, self._subscription = topic, subscription
        self._generation: int | None = subscription.generation
        """While the subscription has this generation, no drained segment has reopened."""
        self._seek_key = subscription_key(subscription.subscription_id)
        self._watch = notifier.watch(self._seek_key, resume_key(subscription.subscription_id))
        self._segments_by_key: dict[str, int] = {}
        self._ready: dict[int, None] = {}
        """The segments that may have messages, longest waiting first."""
        self._due = DueTimes()
        self._at_end: set[int] = set()
        self._acknowledged: set[int] = set()
        self._claim_sizes: dict[QueueReader, int] = {}
        self._max_turns = 1
        """Doubles while a backlog lasts, so that a single message does not involve every idle consumer."""
        self._claims_are_small = True
        self._recent = RecentBatches()
        self._acks = WriteBatcher(store_acks)

    def wake(self) -> None:
        """Make `run` check whether a reader can claim now, for example because it has new permits."""
        self._watch.notify(WAKE)

    def enqueue(self, reader: QueueReader) -> None:
        """Put a reader last in the round-robin order."""
        self.readers.pop(reader, None)
        self.readers[reader] = next(self._numbers)

    def add_drained(self, reader: QueueReader, segment_ids: set[int], generation: int) -> None:
        """Record segments that were drained when the subscription had at least this generation."""
        reader.drained |= segment_ids - reader.attachments.keys()
        if generation != self._generation:
            self._generation = None
        self._watch.notify(CHECK_SEEKS)

    def attach(self, reader: QueueReader, attachment: Attachment) -> None:
        segment_id = attachment.segment_id
        reader.attachments[segment_id] = attachment
        reader.drained.discard(segment_id)
        self.attached.setdefault(segment_id, set()).add(reader)

        for key in self._keys(segment_id):
            self._segments_by_key[key] = segment_id
            self._watch.add(key)
            self._watch.notify(key)

    def detach(self, reader: QueueReader, segment_id: int) -> Attachment:
        self.attached[segment_id].remove(reader)
        if not self.attached[segment_id]:
            del self.attached[segment_id]
            for key in self._keys(segment_id):
                del self._segments_by_key[key]
                self._watch.discard(key)

            self._ready.pop(segment_id, None)
            self._due.discard(segment_id)
            self._at_end.discard(segment_id)

        return reader.attachments.pop(segment_id)

    def leave(self, reader: QueueReader) -> list[Attachment]:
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
        with self._watch:
            while self.readers:
                if await self._serve_next():
                    self.wake()
                fired = await self._watch.wait(self._due.seconds_to_next())
                if self._seek_key in fired or CHECK_SEEKS in fired:
                    await self._check_seeks()
                self._mark_ready(fired)

    async def _check_seeks(self) -> None:
        """Report reopened segments. No claim runs meanwhile, so none can report an outdated drain later."""
        current = await node.call(queues.read_generation, topic=self._topic, subscription=self._subscription)
        known, self._generation = self._generation, current
        if known == current:
            return
        self._ready.update(dict.fromkeys(self.attached))
        if before := {reader: set(reader.drained) for reader in self.readers if reader.drained}:
            drained, retained = map(expand_ranges, await node.call(queues.list_drained, self._subscription))
            for reader in before.keys() & self.readers.keys():
                changed = (before[reader] - drained) & reader.drained
                reader.drained -= changed
                if reopened := changed & retained:
                    reader.owner.segments_reopened(sorted(reopened))

    def _keys(self, segment_id: int) -> tuple[str, str]:
        return (
            segment_key(self._subscription.incarnation, segment_id),
            queue_key(self._subscription.subscription_id, segment_id),
        )

    def _mark_ready(self, fired: frozenset[str]) -> None:
        changed = sorted(self._segments_by_key[key] for key in fired if key in self._segments_by_key)
        changed += self._due.pop_due()
        changed += self._acknowledged & self._at_end
        self._acknowledged.clear()
        for segment_id in changed:
            self._ready[segment_id] = None
            self._due.discard(segment_id)

    async def _serve_next(self) -> bool:
        """Serve the first readers that have permits for a ready segment. Return False if there is none."""
        if not self._ready:
            self._claim_sizes.clear()
            self._max_turns = 1
            return False

        stages = next(iter(self.readers)).stages  # All readers have the same limits.
        if stages.is_paused:  # Do not wait here, because `run` must go on following seeks and readers.
            return False
        await stages.wait_for_room()  # Wait before claiming, so that no lease runs meanwhile.
        if turns := self._choose_turns():
            await self._serve(turns)
            if self.has_priorities:
                await turns[0].reader.wait_until_sent(PRIORITY_WAIT_SECONDS)
        return bool(turns)

    def _choose_turns(self) -> list[Turn]:
        ready = iter(self._ready)
        while page := list(islice(ready, queues.MAX_SEGMENTS)):
            if turns := self._choose_turns_within(page):
                return turns
            if len(page) == queues.MAX_SEGMENTS and not any(each.can_claim for each in self.readers):
                break
        return []

    def _list_readers(self, segment_ids: Sequence[int]) -> Iterable[QueueReader]:
        """Return the segments' readers in order. A V5 consumer has a reader for each retained segment."""
        readers: Iterable[QueueReader] = self.readers
        if 2 * len(self.attached[segment_ids[0]]) < len(self.readers):
            attached = set().union(*(self.attached[key] for key in segment_ids))
            readers = sorted(attached, key=self.readers.__getitem__)
        return sorted(readers, key=_priority) if self.has_priorities else readers

    def _choose_turns_within(self, page: Sequence[int]) -> list[Turn]:
        turns: list[Turn] = []
        messages = 0
        for reader in self._list_readers(page):
            segment_ids = turns[0].attachments if turns else page
            if turn := reader.take_turn(segment_ids, max_messages=self._get_claim_size(reader)):
                messages += turn.max_messages
                if turns and (
                    messages > SMALL_CLAIM_SIZE or not memory.outgoing.has_room(reader.page_memory.caller)
                ):
                    break
                turns.append(turn)
                if len(turns) >= self._max_turns or self.has_priorities:
                    break
        return turns

    def _get_claim_size(self, reader: QueueReader) -> int:
        return self._claim_sizes.get(
            reader, MIN_CLAIM_SIZE if len(self.readers) > 1 else MIN_CLAIM_SIZE_ALONE
        )

    async def _serve(self, turns: Sequence[Turn]) -> None:
        try:
            results = await claim(turns, self._recent, is_small=self._claims_are_small)
        except Exception as error:
            for turn in turns[:1] if isinstance(error, SegmentNotFound) else turns:
                turn.reader.owner.claim_failed(error)
            return
        for segment_id, result in results.items():
            if segment_id in self.attached:
                self._record(segment_id, result)
        self._plan_next_claim(turns, results)

    def _plan_next_claim(self, turns: Sequence[Turn], results: Mapping[int, ClaimResult]) -> None:
        batches = [(key, batch) for key, result in results.items() for batch in result.batches]
        has_more = any(result.has_more for result in results.values())
        if not batches:
            self._claims_are_small &= not has_more  # It has passed many delayed or aborted batches.
            return
        sizes = {(key, batch.base_offset): len(batch.payload) for key, batch in batches}
        self._claims_are_small = len(sizes) <= SMALL_CLAIM_SIZE and sum(sizes.values()) <= SMALL_CLAIM_BYTES
        self._max_turns = min(2 * self._max_turns, SMALL_CLAIM_SIZE)
        for index in sorted({batch.claimant for _, batch in batches}):
            reader, attachments, _ = turns[index]
            if reader in self.readers:
                self.enqueue(reader)
                if has_more:
                    self._claim_sizes[reader] = min(2 * self._get_claim_size(reader), MAX_CLAIM_SIZE)
                elif len(results) >= len(attachments):
                    self._claim_sizes.pop(reader, None)

    def _record(self, segment_id: int, result: ClaimResult) -> None:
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
            self._ready[segment_id] = None
        elif result.batches:
            # Round up, so that the segments share their follow-up claim.
            self._due.set(segment_id, math.ceil(monotonic() / FOLLOW_UP_SECONDS + 1) * FOLLOW_UP_SECONDS)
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
        key = owner.subscription.subscription_id
        if key not in self._running:
            created = QueueDispatcher(owner.topic, owner.subscription)
            # The task outlives this session, so it must not inherit the session's log context.
            self._running[key] = (
                created,
                asyncio.create_task(Metered(self._run(key, created)), context=shared_context()),
            )
        dispatcher, _ = self._running[key]
        reader = QueueReader(owner, consumer=consumer, on_ready=dispatcher.wake)
        dispatcher.enqueue(reader)
        dispatcher.has_priorities |= owner.priority != 0
        return dispatcher, reader

    async def _run(self, key: int, dispatcher: QueueDispatcher) -> None:
        try:
            await dispatcher.run()
        except Exception as error:
            for reader in dispatcher.readers:
                reader.owner.claim_failed(error)
        finally:
            del self._running[key]


queue_dispatchers = QueueDispatchers()
