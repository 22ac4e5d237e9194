"""Run `on_assigned` and `on_revoked`. See docs/design/ordered-delivery.md#callbacks.

A *notice* is one call that is due, with its keys. A *source* derives the notices of one topic from the
changes to the consumer's key ranges (stream/announcer.py). To *revoke* keys is to announce that they leave.
"""

import asyncio
import inspect
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager
from typing import NamedTuple, Protocol

from scalable.client.cancellation import finish
from scalable.domain.keyspace import bucket_hash, key_hash, segment_hash
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.key_ranges import KeyRange

REVOKE_GRACE_SECONDS = 10.0
"""How long the last `on_revoked` may continue after `close` was cancelled."""
NESTED_RECEIVE = "on_assigned and on_revoked cannot receive messages. Return from the callback first."


class KeyArea(NamedTuple):
    """The message keys of one key range.

    The high 16 bits of a key's hash select its segment, and the low 16 bits select a range in that segment.
    """

    key: KeyRange
    """The key range: a segment id, and the bounds for the low bits."""
    start: int
    """With `end`, the segment's inclusive bounds for the high bits."""
    end: int

    def has(self, hash32: int) -> bool:
        """Return whether the message key with this hash belongs to the area."""
        first, last = self.key.hashes
        return self.start <= segment_hash(hash32) <= self.end and first <= bucket_hash(hash32) <= last


class KeySet:
    """The argument of `on_assigned` and `on_revoked`. Test a key with `key in keys`.

    Keys are assigned by hash, so the set cannot list them. It never contains `None`.

    Attributes:
        topic: The topic of the keys.
        is_lost: Whether it is too late to finish the keys' unacknowledged messages. They are delivered again,
            perhaps to another consumer, so discard their results. Always `False` in `on_assigned`.
    """

    def __init__(self, topic: TopicName, areas: Iterable[KeyArea], *, is_lost: bool = False) -> None:
        self.topic = topic
        self.is_lost = is_lost
        self._areas = sorted(areas)

    def __contains__(self, key: str | None) -> bool:
        if key is None:
            return False
        hash32 = key_hash(key)
        return any(area.has(hash32) for area in self._areas)

    def __repr__(self) -> str:
        return f"<KeySet of {self.topic}, is_lost={self.is_lost}: {[area.key for area in self._areas]}>"


class KeySubset(KeySet):
    """The keys of a set that also pass a test."""

    def __init__(self, keys: KeySet, includes: Callable[[str | None], bool]) -> None:
        super().__init__(keys.topic, keys._areas, is_lost=keys.is_lost)
        self._includes = includes

    def __contains__(self, key: str | None) -> bool:
        return self._includes(key) and super().__contains__(key)


KeyCallback = Callable[[KeySet], object]


class Notice(NamedTuple):
    """A call that is due. It stays due until `confirm`, so a call that fails is repeated."""

    callback: KeyCallback | None
    keys: KeySet
    confirm: Callable[[], None]


class NoticeSource(Protocol):
    def next_notice(self) -> Notice | None: ...

    def revoke_all(self, *, is_lost: bool) -> None: ...


async def call_in_loop(callback: KeyCallback, keys: KeySet) -> None:
    if inspect.isawaitable(result := callback(keys)):
        await result


def watch_exceptions() -> Callable[[], bool]:
    """Return a test for whether an exception is being handled that is newer than this call.

    A consumer that was created inside an `except` block must not mistake that exception for its own.
    """
    earlier = sys.exception()
    return lambda: sys.exception() not in (None, earlier)


class KeyCallbacks:
    """The callbacks of one consumer. They run one at a time, for all of its topics."""

    def __init__(self, on_assigned: KeyCallback | None, on_revoked: KeyCallback | None) -> None:
        for name, callback in ("on_assigned", on_assigned), ("on_revoked", on_revoked):
            if not (callback is None or callable(callback)):
                raise ValueError(f"{name} must be a function that takes a KeySet, got {callback!r}.")

        self.on_assigned = on_assigned
        self.on_revoked = on_revoked
        self.sources: set[NoticeSource] = set()
        self.due: dict[NoticeSource, None] = {}
        """The sources that may have a notice, oldest first. Meanwhile, the application gets no message."""
        self.call_in_worker: Callable[[KeyCallback, KeySet], Awaitable[None]] | None = None
        """Set by a worker, which decides where a callback runs."""

        self.is_closing = False
        self._lock = asyncio.Lock()
        self._caller: object = None
        """The task that is running a callback."""
        self._is_failing = watch_exceptions()
        """Tells whether the caller is handling an exception, as when one ends the consumer's `with` block."""

    def next_notice(self) -> Notice | None:
        """Return the next call that is due, or None. Forget the sources that have no more notices."""
        while self.due:
            source = next(iter(self.due))
            if notice := source.next_notice():
                return notice
            del self.due[source]
        return None

    async def run(self) -> None:
        """Make the calls that are due. A blocking consumer does that in the application's thread instead."""
        async with self.take_turn():
            while notice := self.next_notice():
                if notice.callback is not None:
                    call = self.call_in_worker or call_in_loop
                    await call(notice.callback, notice.keys)
                notice.confirm()

    @asynccontextmanager
    async def take_turn(self) -> AsyncIterator[None]:
        """Wait until no callback is running, and let only this task run them."""
        # A callback has called `receive`, which would wait forever for the lock that its own caller holds.
        if self._caller is asyncio.current_task():
            raise RuntimeError(NESTED_RECEIVE)

        async with self._lock:
            self._caller = asyncio.current_task()
            try:
                yield
            finally:
                self._caller = None

    def revoke_all(self, *, is_lost: bool) -> None:
        """Make `on_revoked` due for all keys, because the consumer is closing."""
        self.is_closing = True
        for source in self.sources:
            source.revoke_all(is_lost=is_lost)

    async def close(self) -> None:
        """Call `on_revoked` for all keys. A second `close` does nothing."""
        if self.is_closing:
            return

        # An exception may have interrupted a message, whose results the application must not flush. Under a
        # worker, the messages run in other tasks, so an exception here says nothing about them.
        is_lost = self._is_failing() and self.call_in_worker is None
        self.revoke_all(is_lost=is_lost)

        # If a callback is closing the consumer, the `run` that has called it makes the remaining calls.
        if self._caller is not asyncio.current_task():
            await finish(self.run(), grace_seconds=REVOKE_GRACE_SECONDS)
