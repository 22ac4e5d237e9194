"""Wake the tasks and threads of this process that are waiting for a database change.

A key such as `topic:5` or `segment:5:3` identifies a resource. Firing it carries no data: the waiter
rereads the database. Repeated notifications are merged, so memory does not grow with the event rate.
`scalable.node.poll` fires the keys whose notifications were lost.

The 5 in those keys is the topic's *incarnation*: its id, which changes if it is deleted and created again.
"""

import asyncio
import threading
import time
import zlib
from collections.abc import Callable, Iterable, Iterator, KeysView
from contextlib import contextmanager
from types import TracebackType
from typing import Protocol, TypeVar

T = TypeVar("T")

RECHECK_SECONDS = 1.0
"""The polling interval of a blocking waiter, which bounds the delay from a lost notification."""


def topic_key(incarnation: int) -> str:
    """Fires when a topic changes or is deleted. Watch feeds use `topology_key` instead."""
    return f"topic:{incarnation}"


def topology_key(incarnation: int) -> str:
    """Fires when anything that a topic's watchers see changes."""
    return f"topology:{incarnation}"


def activity_key(incarnation: int) -> str:
    """Fires when any operation on a topic changes."""
    return f"activity:{incarnation}"


def segment_key(incarnation: int, segment_id: int) -> str:
    """Fires when a segment is appended to, trimmed or sealed."""
    return f"segment:{incarnation}:{segment_id}"


def subscription_key(subscription_id: int) -> str:
    """Fires when a subscription's assignment changes, or it may have finished reading a sealed segment."""
    return f"subscription:{subscription_id}"


def pauses_key() -> str:
    """Fires when a subscription is paused or resumed. Its only waiter has a poll of its own."""
    return "pauses"


def pause_key(subscription_id: int) -> str:
    """Fires when this node learns that a subscription's pause has begun or ended."""
    return f"pause:{subscription_id}"


def evictions_key() -> str:
    """Fires when an operator disconnects a consumer. Its only waiter has a poll of its own."""
    return "evictions"


def creation_key(incarnation: int, subscription: str) -> str:
    """Fires when a Pulsar consumer on this node may have created a subscription."""
    return f"creation:{incarnation}:{subscription}"


def queue_key(subscription_id: int, segment_id: int) -> str:
    """Fires when a queue's claimable messages change other than by an append."""
    return f"queue:{subscription_id}:{segment_id}"


def producer_name_key(incarnation: int, name: str) -> str:
    """Fires when a producer on another node wants this name. The poll does not cover it."""
    return f"producer-name:{incarnation}:{zlib.crc32(name.encode())}"


def producers_key(incarnation: int) -> str:
    """Fires when the lease of an exclusive producer ends. The poll does not cover it."""
    return f"producers:{incarnation}"


def operation_key(operation_id: str) -> str:
    """Fires when an operation changes phase or finishes."""
    return f"operation:{operation_id}"


def namespace_key(tenant: str, namespace: str) -> str:
    """Fires when the topics of a namespace change."""
    return f"namespace:{tenant}/{namespace}"


def policy_key(tenant: str, namespace: str) -> str:
    """Fires when a namespace's autoscale policy changes."""
    return f"policy:{tenant}/{namespace}"


def nodes_key() -> str:
    """Fires when a node stops, or the poll finds that the nodes of the placement have changed."""
    return "nodes"


def access_key() -> str:
    """Fires when permissions or tokens change."""
    return "access"


class Listener(Protocol):
    def notify(self, key: str) -> None:
        """Handle a fired key on the event loop."""


class Watch:
    """A task's subscription to a set of keys. Create it with `Notifier.watch`."""

    def __init__(self, notifier: Notifier, keys: Iterable[str]) -> None:
        self._notifier = notifier
        self._keys = set(keys)
        self._fired: set[str] = set()
        self._event = asyncio.Event()

    def __enter__(self) -> Watch:
        self._notifier.bind(asyncio.get_running_loop())
        for key in self._keys:
            self._notifier.subscribe(key, self)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for key in self._keys:
            self._notifier.unsubscribe(key, self)
        self._keys.clear()

    @property
    def keys(self) -> frozenset[str]:
        return frozenset(self._keys)

    def add(self, key: str) -> None:
        if key not in self._keys:
            self._keys.add(key)
            self._notifier.subscribe(key, self)

    def discard(self, key: str) -> None:
        """Stop watching a key and drop its pending notification."""
        if key in self._keys:
            self._keys.discard(key)
            self._fired.discard(key)
            self._notifier.unsubscribe(key, self)

    def clear(self) -> None:
        """Drop pending notifications. Call this just before reading the database."""
        self._fired.clear()

    def notify(self, key: str) -> None:
        self._fired.add(key)
        self._event.set()

    async def wait(self, timeout_seconds: float | None = None) -> frozenset[str]:
        """Wait for and return the keys fired since the last call. Return an empty set on timeout."""
        if not self._fired:
            self._event.clear()
            try:
                async with asyncio.timeout(timeout_seconds):  # `wait_for` may swallow a cancellation
                    await self._event.wait()
            except TimeoutError:
                return frozenset()

        fired, self._fired = frozenset(self._fired), set()
        self._event.clear()
        return fired


class Notifier:
    """Routes notifications to the waiters of this process."""

    def __init__(self) -> None:
        self._watches: dict[str, set[Listener]] = {}
        """The listeners on the event loop, by key."""
        self._blocked: dict[str, set[threading.Event]] = {}
        """The threads in `wait_blocking`, by key."""

        self._lock = threading.Lock()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._pending: set[str] = set()
        """The keys that other threads have fired, until `_drain` passes them on in the event loop."""

    @property
    def watched_keys(self) -> KeysView[str]:
        """The keys that have listeners on the event loop."""
        return self._watches.keys()

    def watch(self, *keys: str) -> Watch:
        """Return a context manager that watches these keys. Enter it before reading the database."""
        return Watch(self, keys)

    def fire(self, *keys: str, skip: Listener | None = None) -> None:
        """Wake the waiters of these keys, except `skip`. Must be called on the event loop."""
        self._wake_blocked(keys)
        self._notify(keys, skip)

    def fire_threadsafe(self, *keys: str) -> None:
        """Wake the waiters of these keys from any thread."""
        self._wake_blocked(keys)

        with self._lock:
            loop = self._loop
            # Whoever adds the first pending key schedules `_drain`, which then takes all of them.
            is_drain_scheduled = bool(self._pending)
            # Unwatched keys can be dropped, because a new waiter reads the database after it subscribes.
            self._pending.update(key for key in keys if key in self._watches)
            needs_drain = bool(self._pending) and not is_drain_scheduled

        if loop is not None and needs_drain:
            self._call_soon(loop)

    def resync(self) -> None:
        """Wake all waiters after notifications may have been lost. Must be called on the event loop."""
        self.fire(*self._watches, *self._blocked)

    def wait_blocking(
        self, key: str, *, timeout_seconds: float, predicate: Callable[[], T | None]
    ) -> T | None:
        """Block until `predicate` returns a value and return it, or return None on timeout.

        The predicate runs immediately, on each notification and once a second. It must release its
        database connection before it returns None.
        """
        deadline = time.monotonic() + timeout_seconds
        with self._blocking(key) as event:
            while (value := predicate()) is None:
                remaining_seconds = deadline - time.monotonic()
                if remaining_seconds <= 0:
                    return None
                event.wait(min(remaining_seconds, RECHECK_SECONDS))
                event.clear()
        return value

    def bind(self, loop: asyncio.AbstractEventLoop) -> None:
        """Set the event loop that receives notifications from other threads."""
        with self._lock:
            if loop is not self._loop:
                self._loop = loop
                self._pending = set()

    def subscribe(self, key: str, watch: Listener) -> None:
        self._watches.setdefault(key, set()).add(watch)

    def unsubscribe(self, key: str, watch: Listener) -> None:
        waiters = self._watches.get(key)
        if waiters is not None:
            waiters.discard(watch)
            if not waiters:
                del self._watches[key]

    def _notify(self, keys: Iterable[str], skip: Listener | None = None) -> None:
        for key in keys:
            for watch in tuple(self._watches.get(key, ())):
                if watch is not skip:
                    watch.notify(key)

    def _call_soon(self, loop: asyncio.AbstractEventLoop) -> None:
        try:
            loop.call_soon_threadsafe(self._drain)
        except RuntimeError:  # The loop is closed, so it has no waiters.
            with self._lock:
                self._pending.clear()

    def _drain(self) -> None:
        with self._lock:
            keys, self._pending = self._pending, set()
        self._notify(keys)

    @contextmanager
    def _blocking(self, key: str) -> Iterator[threading.Event]:
        event = threading.Event()
        with self._lock:
            self._blocked.setdefault(key, set()).add(event)

        try:
            yield event
        finally:
            with self._lock:
                self._blocked[key].discard(event)
                if not self._blocked[key]:
                    del self._blocked[key]

    def _wake_blocked(self, keys: Iterable[str]) -> None:
        if not self._blocked:
            return

        with self._lock:
            events = [event for key in keys for event in self._blocked.get(key, ())]
        for event in events:
            event.set()


notifier = Notifier()
