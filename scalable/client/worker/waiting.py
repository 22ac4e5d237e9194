"""Hold the messages that an ordered worker has received but not started, in bounded memory.

The limits shrink as the memory fills, like the dynamic thresholds of a network switch's shared buffer. A few
stuck keys can therefore have many messages, and many stuck keys still leave room for the others.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Hashable
from time import monotonic
from typing import Any, NamedTuple

from scalable.client.connection import logger
from scalable.client.consumer.base import ConsumerControl, message_bytes
from scalable.client.consumer.message import Message
from scalable.client.worker.handler import describe

MAX_TOTAL_BYTES = 128 * 1024 * 1024
MAX_SEGMENT_BYTES = 32 * 1024 * 1024
MIN_MESSAGE_BYTES = 2 * 1024
"""Smaller messages count as this size, which bounds their number."""
KEY_FRACTION = 1 / 16
"""The part of its segment's free room that one key may fill."""


class Entry(NamedTuple):
    message: Message
    segment: Hashable
    size_bytes: int
    received_at: float

    @classmethod
    def of(cls, message: Message) -> Entry:
        size_bytes = max(MIN_MESSAGE_BYTES, message_bytes(message.key, message.value, message.properties))
        segment = getattr(message, "consumer", None), message.message_id.segment_id
        return cls(message, segment, size_bytes, monotonic())


class Budget:
    """Counts the waiting bytes, and pauses a segment that has no room left."""

    def __init__(self, control: ConsumerControl[Any]) -> None:
        self._control = control
        self._total_bytes = 0
        self._segment_bytes: Counter[Hashable] = Counter()
        self._paused: dict[Hashable, Message] = {}

    def free_bytes(self, segment: Hashable) -> int:
        return min(MAX_SEGMENT_BYTES, MAX_TOTAL_BYTES - self._total_bytes) - self._segment_bytes[segment]

    def add(self, entry: Entry) -> None:
        if self._is_full(entry.segment) and entry.segment not in self._paused:
            logger.warning("Too many messages wait. The segment pauses at %s", describe(entry.message))
            self._paused[entry.segment] = entry.message
            self._control.set_segment_paused(entry.message, True)
        self._total_bytes += entry.size_bytes
        self._segment_bytes[entry.segment] += entry.size_bytes

    def remove(self, entry: Entry) -> None:
        self._total_bytes -= entry.size_bytes
        self._segment_bytes[entry.segment] -= entry.size_bytes
        if not self._segment_bytes[entry.segment]:
            del self._segment_bytes[entry.segment]

    def resume_segments(self) -> None:
        for segment in [each for each in self._paused if not self._is_full(each)]:
            self._control.set_segment_paused(self._paused.pop(segment), False)

    def _is_full(self, segment: Hashable) -> bool:
        return segment in self._segment_bytes and self.free_bytes(segment) <= 0


class KeyQueue:
    """The waiting messages of one key, oldest first."""

    def __init__(self, control: ConsumerControl[Any], budget: Budget) -> None:
        self._control, self._budget = control, budget
        self.entries: deque[Entry] = deque()
        self._size_bytes = self._resume_bytes = 0
        self._paused_at: Message | None = None

    def add(self, entry: Entry, *, first: bool = False) -> None:
        self.entries.insert(0 if first else len(self.entries), entry)
        self._size_bytes += entry.size_bytes
        self._budget.add(entry)

    def pop(self) -> Entry:
        entry = self.entries.popleft()
        self._size_bytes -= entry.size_bytes
        self._budget.remove(entry)
        if self._paused_at is not None and self._size_bytes <= self._resume_bytes:
            self._control.set_paused(self._paused_at, False)
            self._paused_at = None
        return entry

    @property
    def needs_pause(self) -> bool:
        """Whether more messages of this key would crowd out the others."""
        if len(self.entries) < 2 or self._paused_at is not None:
            return False
        return self._size_bytes >= KEY_FRACTION * self._budget.free_bytes(self.entries[-1].segment)

    def pause(self) -> None:
        """Leave the key's later messages in the log, until half of these are done."""
        self._paused_at, self._resume_bytes = self.entries[-1].message, self._size_bytes // 2
        self._control.set_paused(self._paused_at, True)
