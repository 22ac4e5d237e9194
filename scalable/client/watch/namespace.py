"""Watch the topics of a namespace (PR-25648)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

from scalable.client.connection import Connection, ConnectionLost, ServiceAddress, open_connection
from scalable.client.watch.base import CLOSED, Watch
from scalable.domain.names import NamespaceName, TopicName
from scalable.domain.topics.topic_list import hash_topic_list
from scalable.wire.frames import PROTOCOL_VERSION, Hello, TopicsDiff, TopicsSnapshot, WatchTopics


class GenerationGap(Exception):
    """An update was missed, so the watch must fetch the topic list again."""


@dataclass(frozen=True, slots=True)
class TopicsChange:
    """A change in the set of matching topics. A topic in both fields was recreated.

    Attributes:
        removed: Topics that were deleted or no longer match. Apply these first.
        added: Topics that were created or now match.
    """

    removed: tuple[TopicName, ...]
    added: tuple[TopicName, ...]


class TopicsFeed:
    """Applies one connection's snapshots and diffs to the set `names`, in place."""

    def __init__(self, names: set[str]) -> None:
        self._names = names
        self._generation = 0
        self._parts: set[str] = set()
        self._remaining = 0

    def take(self, frame: TopicsSnapshot | TopicsDiff) -> TopicsChange | None:
        """Apply a frame and return the change, or None if a multi-part snapshot is still incomplete."""
        if frame.generation != self._generation + 1:
            raise GenerationGap(f"received update {frame.generation} after update {self._generation}")
        self._generation = frame.generation
        if isinstance(frame, TopicsDiff):
            if self._remaining:
                raise GenerationGap(f"{self._remaining} parts of the snapshot are missing")
            return self._apply(frame.removed, frame.added)
        self._parts.update(frame.topics)
        self._remaining = frame.remaining
        if frame.remaining:
            return None
        snapshot, self._parts = self._parts, set()
        return self._apply(sorted(self._names - snapshot), sorted(snapshot - self._names))

    def _apply(self, removed: Iterable[str], added: Iterable[str]) -> TopicsChange:
        self._names.difference_update(removed)
        self._names.update(added)
        return TopicsChange(*(tuple(TopicName.parse(name) for name in names) for names in (removed, added)))


class AsyncNamespaceWatch(Watch[frozenset[TopicName]]):
    """Tracks the matching topics of a namespace. Use it with `async with`.

    Args:
        address: The nodes and token. By default, they come from the environment.
        namespace: The namespace, such as `public/default`.
        properties: Include only topics that have all of these properties. The default is every topic.
        client: The client name reported to the server.
        on_change: Called in the event loop for each change. The first call adds all matching topics. An
            exception in the callback stops the watch.

    Raises:
        InvalidName: The namespace name is malformed.
    """

    def __init__(
        self,
        address: ServiceAddress | None = None,
        namespace: NamespaceName | str = "",
        *,
        properties: Mapping[str, str] | None = None,
        client: str = "python",
        on_change: Callable[[TopicsChange], None] | None = None,
    ) -> None:
        self.namespace = namespace if isinstance(namespace, NamespaceName) else NamespaceName.parse(namespace)
        self.properties = dict(properties or {})
        super().__init__(address or ServiceAddress(), self.namespace, client=client)
        self._on_change = on_change
        self._names: set[str] = set()
        self._initialized = False
        self._topics: frozenset[TopicName] | None = None

    @property
    def topics(self) -> frozenset[TopicName]:
        """The topics that currently match."""
        if self._topics is None:
            self._topics = frozenset(TopicName.parse(name) for name in self._names)
        return self._topics

    def _state(self) -> frozenset[TopicName] | None:
        return self.topics if self._initialized else None

    async def _session(self) -> None:
        hello = Hello(protocol=PROTOCOL_VERSION, client=self._client, session_id=self._session_id)
        connection = await open_connection(self._address, "topics", self.namespace, hello=hello)
        try:
            known_hash = await asyncio.to_thread(hash_topic_list, self._names) if self._initialized else None
            await connection.send(WatchTopics(filters=self.properties, hash=known_hash))
            # Reset now, because the server sends nothing if the client's list is up to date.
            self.backoff.reset()
            await self._follow(connection)
        except GenerationGap as gap:
            raise ConnectionLost(CLOSED, str(gap)) from gap
        finally:
            await connection.close()

    async def _follow(self, connection: Connection) -> None:
        feed = TopicsFeed(self._names)
        while True:
            frame = await connection.receive()
            if isinstance(frame, TopicsSnapshot | TopicsDiff) and (change := feed.take(frame)) is not None:
                self._on_update(change)

    def _on_update(self, change: TopicsChange) -> None:
        self._initialized, self._topics = True, None
        self._notify()
        self._invoke_callback(self._on_change, change)
