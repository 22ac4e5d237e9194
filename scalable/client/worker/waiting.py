"""Keep the messages that an ordered worker has received but not started, in bounded memory.

The limits shrink as the memory fills, like the dynamic thresholds of a network switch's shared buffer. A few
slow keys can therefore have many messages, and many slow keys still leave room for the others.

Two kinds of *pause* enforce the limits (docs/design/ordered-delivery.md#workers):

* A paused segment yields no further messages to the worker.
* A paused key does not hold up its segment. The key's further messages become *pending*: the server records
  that they are unfinished, and the consumer *claims* (fetches) them when the key resumes.
"""

from collections import Counter, deque
from collections.abc import Sequence
from time import monotonic
from typing import NamedTuple

from scalable.client.connection import logger
from scalable.client.consumer.base import message_bytes
from scalable.client.consumer.message import Message
from scalable.client.consumer.stream.consumer import StreamControl
from scalable.client.worker.handler import describe

MAX_TOTAL_BYTES = 128 * 1024 * 1024
MAX_SEGMENT_BYTES = 32 * 1024 * 1024
MIN_MESSAGE_BYTES = 2 * 1024
"""Smaller messages count as this size, which bounds their number."""
KEY_FRACTION = 1 / 16
"""The part of its segment's free room that one key may fill."""


Segment = tuple[StreamControl, int]
"""A topic's stream and a segment id. The id alone is not unique in a multi-topic consumer."""


class Entry(NamedTuple):
    """A received message that waits for a handler."""

    message: Message
    stream: StreamControl
    segment: Segment
    size_bytes: int
    received_at: float

    @classmethod
    def of(cls, message: Message, stream: StreamControl) -> Entry:
        size_bytes = max(MIN_MESSAGE_BYTES, message_bytes(message.key, message.value, message.properties))
        return cls(message, stream, (stream, message.message_id.segment_id), size_bytes, monotonic())

    @property
    def is_claimed(self) -> bool:
        """Whether the message was pending on the server, rather than read in the order of the log.

        The consumer marks a claimed message by giving it a negative `generation`.
        """
        return self.message.generation < 0


class Budget:
    """Counts the waiting bytes, and pauses a segment that has no room left."""

    def __init__(self) -> None:
        self._total_bytes = 0
        self._segment_bytes: Counter[Segment] = Counter()
        self._paused: set[Segment] = set()

    def free_bytes(self, segment: Segment) -> int:
        """Return how many more bytes a segment may queue. This turns negative as the memory fills."""
        limit_bytes = min(MAX_SEGMENT_BYTES, MAX_TOTAL_BYTES - self._total_bytes)
        return limit_bytes - self._segment_bytes[segment]

    def add(self, entry: Entry) -> None:
        """Count a message that now waits. If its segment is already full, also pause the segment."""
        if self._is_full(entry.segment) and entry.segment not in self._paused:
            logger.warning("Too many messages wait. The segment pauses at %s", describe(entry.message))
            self._paused.add(entry.segment)
            stream, segment_id = entry.segment
            stream.queue.set_segment_paused(segment_id, True)

        self._total_bytes += entry.size_bytes
        self._segment_bytes[entry.segment] += entry.size_bytes

    def remove(self, entry: Entry) -> None:
        self._total_bytes -= entry.size_bytes
        self._segment_bytes[entry.segment] -= entry.size_bytes
        if not self._segment_bytes[entry.segment]:
            del self._segment_bytes[entry.segment]

    def resume_segments(self) -> None:
        """Resume the paused segments that have room again."""
        segments_with_room = [segment for segment in self._paused if not self._is_full(segment)]
        for stream, segment_id in segments_with_room:
            self._paused.remove((stream, segment_id))
            stream.queue.set_segment_paused(segment_id, False)

    def _is_full(self, segment: Segment) -> bool:
        """Return whether a segment has used up its room.

        A segment without waiting messages is never full, so that other segments cannot starve it.
        """
        return segment in self._segment_bytes and self.free_bytes(segment) <= 0


class KeyQueue:
    """The waiting messages of one key, oldest first."""

    def __init__(self, budget: Budget) -> None:
        self._budget = budget
        self.entries: deque[Entry] = deque()
        self._size_bytes = 0
        self._paused_at: Entry | None = None
        """The newest queued message at the time of the pause, or None if the key is not paused."""
        self._resume_bytes = 0
        """The queue's size at which the pause ends."""

    def add(self, entry: Entry, *, first: bool = False) -> None:
        """Append a message, or with `first`, put one that was popped back at the front."""
        self.entries.insert(0 if first else len(self.entries), entry)
        self._size_bytes += entry.size_bytes
        self._budget.add(entry)

    def pop(self) -> Entry:
        """Remove the oldest message, and resume a paused key whose queue has become short enough."""
        entry = self.entries.popleft()
        self._size_bytes -= entry.size_bytes
        self._budget.remove(entry)

        if self._paused_at is not None and self._size_bytes <= self._resume_bytes:
            self._paused_at.stream.queue.resume(self._paused_at.message)
            self._paused_at = None
        return entry

    @property
    def needs_pause(self) -> bool:
        """Whether more messages of this key would crowd out the others."""
        if len(self.entries) < 2 or self._paused_at is not None:
            return False
        return self._size_bytes >= KEY_FRACTION * self._budget.free_bytes(self.entries[-1].segment)

    def pause(self, running: Sequence[Message]) -> None:
        """Leave the key's later messages in the log, until half of the queued bytes are done.

        `running` has the key's message that is in a handler, if any. The worker keeps that message and the
        queued ones.
        """
        self._paused_at = self.entries[-1]
        self._resume_bytes = self._size_bytes // 2

        queued_messages = [entry.message for entry in self.entries]
        self._paused_at.stream.queue.pause([*running, *queued_messages])
