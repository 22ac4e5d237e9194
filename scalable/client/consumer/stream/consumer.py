"""The stream consumer: delivery in key order, with cumulative or individual acknowledgements."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from itertools import count
from time import monotonic
from typing import Unpack

import msgspec

from scalable.client._utils import time_limit
from scalable.client.connection import Connection, ServiceAddress, Urls, logger
from scalable.client.consumer.base import DEFAULT_TIMEOUT_SECONDS, LastAttempt, State, registration
from scalable.client.consumer.message import Message
from scalable.client.consumer.options import StreamOptions
from scalable.client.consumer.stream.group_member import GroupMember
from scalable.client.consumer.stream.owned_range import OwnedRange, hash_of
from scalable.client.consumer.stream.receive_queue import RangePosition
from scalable.client.credentials import Token
from scalable.client.errors import AcknowledgementOverdue
from scalable.client.serializers import ReceivedT, Serializer
from scalable.client.transactions.work import BaseTransaction, work_of
from scalable.domain.names import TopicName
from scalable.domain.ranges import has_offset
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.wire.frames import AttemptsRecorded, Frame, RecordAttempt, Register


class Positions(Mapping[int, int]):
    """A read-only mapping from segment id to the offset after the last received message.

    It remembers the position and assignment generation of each key range, so acknowledging it after a seek
    or reassignment has no effect. You can copy and pickle it.
    """

    def __init__(self, ranges: Iterable[RangePosition] = ()) -> None:
        self.ranges = tuple(ranges)
        self._offsets: dict[int, int] = {}
        for (segment_id, _), _, position in self.ranges:
            self._offsets[segment_id] = max(position, self._offsets.get(segment_id, 0))

    def __getitem__(self, segment_id: int) -> int:
        return self._offsets[segment_id]

    def __iter__(self) -> Iterator[int]:
        return iter(self._offsets)

    def __len__(self) -> int:
        return len(self._offsets)

    def __repr__(self) -> str:
        return f"<Positions {dict(self)}>"


class AsyncStreamConsumer(GroupMember[ReceivedT]):
    """Consumes a STREAM subscription in key order, with at-least-once delivery.

    This is the asyncio version of `StreamConsumer`, which documents the arguments. Connect with `async with`
    or `start()`.

    Example:
        ```python
        async with AsyncStreamConsumer(topic="orders", subscription="billing") as consumer:
            async for message in consumer:
                print(message.key, message.value)
                consumer.acknowledge(message)
        ```
    """

    _declared_options = StreamOptions

    def __init__(
        self,
        url: Urls | None = None,
        topic: TopicName | str = "",
        subscription: str = "",
        token: Token | None = None,
        *,
        serializer: Serializer[ReceivedT] | None = None,
        **options: Unpack[StreamOptions],
    ) -> None:
        super().__init__(ServiceAddress(url, token), topic, subscription, serializer, options)
        self._register = msgspec.structs.replace(
            registration(self._initial_position),
            replicated=options.get("replicated", False),
            exclusive=options.get("exclusive", False),
        )
        self._overdue: list[OwnedRange] = []
        self._acknowledges_individually = False
        self._request_ids = count(1)
        self._unconfirmed_attempts: dict[int, RecordAttempt] = {}
        self._unsent_attempts: deque[RecordAttempt] = deque()

    def acknowledge(self, message: Message, *, transaction: BaseTransaction | None = None) -> bool:
        """Acknowledge a message and those received before it from its segment.

        See `StreamConsumer.acknowledge`.
        """
        self._record_activity()
        if transaction is not None:
            return self._holds.acknowledge((message,), work_of(transaction))
        return self._receive_queue.acknowledge(message)

    def acknowledge_individually(
        self, message: Message, *, transaction: BaseTransaction | None = None
    ) -> bool:
        """Acknowledge a single message. See `StreamConsumer.acknowledge_individually`."""
        self._record_activity()
        self._acknowledges_individually = True
        if transaction is not None:
            return self._holds.acknowledge((message,), work_of(transaction), cumulative=False)
        return self._receive_queue.acknowledge_individually(message)

    def acknowledge_batch(
        self, messages: Iterable[Message], *, transaction: BaseTransaction | None = None
    ) -> bool:
        """Acknowledge several messages. See `StreamConsumer.acknowledge_batch`."""
        self._record_activity()
        if transaction is not None:
            return self._holds.acknowledge(messages, work_of(transaction))
        return self._receive_queue.acknowledge_messages(messages)

    async def flush(self, timeout_seconds: float = DEFAULT_TIMEOUT_SECONDS) -> None:
        """Wait until all acknowledgements are stored durably. See `StreamConsumer.flush`."""
        async with time_limit(timeout_seconds):
            await self._yielder.yield_if_due()
            await self._finish()
        self._raise_unless_closed()

    def positions(self) -> Positions:
        """Return the position after the last received message of each assigned segment."""
        return Positions(self._receive_queue.positions())

    def acknowledge_positions(self, positions: Positions) -> None:
        """Acknowledge all messages before the positions. See `StreamConsumer.acknowledge_positions`."""
        if not isinstance(positions, Positions):
            raise TypeError(
                f"Pass a result of positions(). After a seek, a {type(positions).__name__} of offsets "
                "could acknowledge messages that are still being processed."
            )
        self._record_activity()
        self._receive_queue.acknowledge_positions(positions.ranges)

    def acknowledge_all(self) -> None:
        """Acknowledge every message received so far."""
        self.acknowledge_positions(self.positions())

    @property
    def owned_ranges(self) -> tuple[KeyRange, ...]:
        """The assigned key ranges, each a segment id with its first and last bucket hash."""
        return tuple(sorted(self._receive_queue.owned))

    def _is_recalled(self, message: Message) -> bool:
        owned = self._receive_queue.find(message)
        return owned is not None and (
            owned.handover is not None or has_offset(owned.skipped, message.message_id.offset)
        )

    def _give_back(self, message: Message) -> None:
        self._receive_queue.give_back(message)
        self._notify()

    def _take_suspect(self, message: Message) -> LastAttempt | None:
        return self._receive_queue.take_suspect(message) if self._receive_queue.has_suspects else None

    async def _record_attempt(self, message: Message, attempt: LastAttempt) -> bool:
        frame = RecordAttempt(
            request_id=next(self._request_ids),
            segment_id=message.message_id.segment_id,
            generation=message.generation,
            offset=message.message_id.offset,
            bucket_hash=hash_of(message),
            state=attempt.state,
            failures=attempt.failures,
            delay_ms=max(0, round((attempt.due_at - monotonic()) * 1_000)),
        )
        self._unconfirmed_attempts[frame.request_id] = frame
        self._unsent_attempts.append(frame)
        self._notify()
        try:
            while self._owns(message) and self._state < State.CLOSED and self._task and not self._task.done():
                if frame.request_id not in self._unconfirmed_attempts:
                    return True
                await self._changed.wait()
            return False
        finally:
            self._unconfirmed_attempts.pop(frame.request_id, None)

    def _on_frame(self, frame: Frame) -> None:
        if isinstance(frame, AttemptsRecorded):
            for request_id in frame.request_ids:
                self._unconfirmed_attempts.pop(request_id, None)
            self._notify()

    def _set_paused(self, message: Message, paused: bool) -> None:
        self._receive_queue.set_paused(message, paused)

    def _set_segment_paused(self, message: Message, paused: bool) -> None:
        self._receive_queue.set_segment_paused(message.message_id.segment_id, paused)

    def _report_overdue(self, now: float) -> None:
        waits, limit_seconds = self._receive_queue.waits, self._poll_timer.interval_seconds
        overdue = [owned for owned, wait in waits.items() if wait.is_overdue(now, limit_seconds)]
        if overdue and not self._acknowledges_individually:
            logger.warning("%s", self._describe_overdue(overdue[0]))
        if overdue:
            self._overdue = overdue
            self._notify()

    def _describe_overdue(self, owned: OwnedRange) -> str:
        return (
            f"Segment {owned.segment_id} of {self.topic} has ended, and later messages wait until consumer "
            f"{self.name} acknowledges what it has received. Acknowledge also when receive times out, or use "
            "receive_batch. If processing takes this long, raise max_poll_interval_seconds."
        )

    def _raise_before_waiting(self) -> None:
        self._raise_failure()
        self._raise_overdue()

    def _raise_overdue(self) -> None:
        overdue, self._overdue = self._overdue, []
        for owned in overdue:
            if self._receive_queue.has(owned) and owned.has_unfinished:
                if not self._acknowledges_individually:
                    raise AcknowledgementOverdue(self._describe_overdue(owned))
                logger.warning("%s", self._describe_overdue(owned))  # The key may be unfinished on purpose.
                return

    def _registration(self) -> Register:
        self._unsent_attempts = deque(self._unconfirmed_attempts.values())
        return self._register

    async def _finish(self) -> None:
        """Wait for one range at a time, so that each wakeup does not scan all ranges."""
        while self._hold_sender.is_busy:
            await self._changed.wait()
        self._holds.apply_outcomes()
        self._wake_fetchers()
        queue = self._receive_queue
        pending = queue.unconfirmed
        while pending:
            owned = pending.pop()
            while queue.has(owned) and owned.unconfirmed:
                self._raise_failure()
                await self._changed.wait()
            if not queue.has(owned):  # If it was divided, its parts repeat the acknowledgements.
                pending += (each for each in queue.segments.get(owned.segment_id, ()) if each.unconfirmed)

    async def _release_segments(self, connection: Connection) -> None:
        while self._unsent_attempts:
            await connection.send(self._unsent_attempts.popleft())
        queue = self._receive_queue
        for frame in [queue.release(owned) for owned in queue.take_releasable()]:
            await connection.send(frame)
