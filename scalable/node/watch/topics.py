"""Share one database read and one encoded frame among a node's watchers of a topic.

A *watcher* is a client that follows a topic's layout, such as a producer or the console. All of a node's
watchers of one topic join one *feed*. Each gets a snapshot first, and then a delta for each change.

A feed subscribes before its first read, so it misses no change. It rereads the topic on each notification.

An *incarnation* is a topic's id. A *timeline* is one uninterrupted run of the database. After a restart or
failover, the new timeline may lack recent commits. See docs/design/failures.md#timelines.
"""

import asyncio
import gzip
import logging
from functools import cached_property
from typing import Protocol

import msgspec
from django.conf import settings

from scalable.domain.access import Subject
from scalable.domain.errors import FrameInvalid, Unavailable
from scalable.domain.names import TopicName
from scalable.node.coalescing import ReadCoalescer
from scalable.node.fairness import shared_context
from scalable.node.notifier import activity_key, nodes_key, notifier, topic_key, topology_key
from scalable.node.runtime import node
from scalable.services import losses
from scalable.services.topics import watch as watch_service
from scalable.services.topics.watch import Topology
from scalable.wire.frames import encode
from scalable.wire.frames.base import Observed

logger = logging.getLogger(__name__)

_SESSION_FIELD = '"session_id":""'
MIN_COMPRESSED_BYTES = 32 * 1024


class TopicUpdate:
    """A topic's new `state`. Its frame is a snapshot, or the delta from `before`, and is encoded once."""

    def __init__(self, state: Topology, before: Topology | None = None) -> None:
        self.state = state
        self._before = before

    def text(self, session_id: str) -> str:
        """Return one watcher's copy of the frame."""
        head, tail = self._parts
        return f'{head}"session_id":{msgspec.json.encode(session_id).decode()}{tail}'

    @cached_property
    def compressed(self) -> bytes | None:
        """The frame without a session id as gzip, or None if it is too small to gain from that."""
        text = self.text("").encode()
        return gzip.compress(text, compresslevel=1) if len(text) >= MIN_COMPRESSED_BYTES else None

    @cached_property
    def _parts(self) -> list[str]:
        """The encoded frame before and after its session id, which is all that differs between watchers."""
        state, before = self.state, self._before
        frame = watch_service.snapshot(state) if before is None else watch_service.delta(before, state)
        return encode(frame).split(_SESSION_FIELD, 1)


class Watcher(Protocol):
    """What a topic feed needs of a client. Neither method may block."""

    def topic_changed(self, update: TopicUpdate) -> None:
        """Send the topic's first or next state."""

    def topic_deleted(self, incarnation: int) -> None:
        """Report the deletion and end the watch."""


class TopicFeed:
    """Serves this node's watchers of one topic at one level of detail."""

    def __init__(self, incarnation: int, *, detail: bool) -> None:
        self.incarnation = incarnation
        self.detail = detail
        self._watchers: dict[Watcher, None] = {}
        self._state: Topology | None = None
        self._snapshot: TopicUpdate | None = None
        self._task: asyncio.Task[None] | None = None
        self._ended = False

    def __len__(self) -> int:
        return len(self._watchers)

    def join(self, watcher: Watcher) -> None:
        """Add a watcher. It receives a snapshot as soon as the topic is loaded, then deltas."""
        if self._ended:
            watcher.topic_deleted(self.incarnation)
            return

        self._watchers[watcher] = None
        if self._snapshot is not None:
            watcher.topic_changed(self._snapshot)

        if self._task is None:
            self._task = asyncio.create_task(
                self._follow(), name=f"watch of topic {self.incarnation}", context=shared_context()
            )

    def leave(self, watcher: Watcher) -> None:
        """Remove a watcher. The feed stops after the last one."""
        self._watchers.pop(watcher, None)
        if not self._watchers and self._task is not None:
            self._task.cancel()

    async def _follow(self) -> None:
        keys = [topology_key(self.incarnation), nodes_key()]
        if self.detail:
            keys.append(activity_key(self.incarnation))

        with notifier.watch(*keys) as watch:
            while True:
                is_refreshed = await self._refresh()
                if self._ended:
                    return

                # The poll cannot tell when the details change, because the load expires with time.
                needs_timer = self.detail or not is_refreshed
                await watch.wait(settings.SCALABLE_WATCH_RESYNC_SECONDS if needs_timer else None)

    async def _refresh(self) -> bool:
        """Read the topic and send any change. Return False if the read failed."""
        try:
            state = await node.call(
                watch_service.topology, incarnation=self.incarnation, detail=self.detail, known=self._state
            )
        except Exception:
            # Keep the watchers connected.
            logger.exception("Cannot read topic %s for its watchers", self.incarnation)
            return False

        if state is None:
            self._end()
        else:
            self._broadcast(state)
        return True

    def _broadcast(self, state: Topology) -> None:
        before = self._state
        if before is not None and before.is_equivalent(state):
            return

        # A node may have seemed dead only between two polls, and then the poll would not see it return.
        node.poller.forget(topology_key(self.incarnation))
        self._state = state
        self._snapshot = TopicUpdate(state)

        update = self._snapshot if before is None else TopicUpdate(state, before)

        for watcher in tuple(self._watchers):
            watcher.topic_changed(update)

    def _end(self) -> None:
        self._ended = True
        for watcher in tuple(self._watchers):
            watcher.topic_deleted(self.incarnation)


class TopicFeeds:
    """This node's topic feeds. A feed exists for as long as it has watchers."""

    def __init__(self) -> None:
        self._feeds: dict[tuple[int, bool], TopicFeed] = {}
        self._names: ReadCoalescer[tuple[TopicName, bool], int] = ReadCoalescer()

    def __len__(self) -> int:
        return len(self._feeds)

    async def join(
        self, watcher: Watcher, *, name: TopicName, detail: bool = False, recreate: bool = False
    ) -> TopicFeed:
        """Add a watcher to the topic's feed. Raises TopicNotFound."""
        incarnation = await self._names.read(
            (name, recreate), lambda: node.call(watch_service.find_incarnation, name=name, recreate=recreate)
        )
        return self.join_incarnation(watcher, incarnation, detail=detail)

    def join_incarnation(self, watcher: Watcher, incarnation: int, *, detail: bool = False) -> TopicFeed:
        feed = self._feeds.setdefault((incarnation, detail), TopicFeed(incarnation, detail=detail))
        feed.join(watcher)
        return feed

    def leave(self, watcher: Watcher, feed: TopicFeed) -> None:
        feed.leave(watcher)
        key = (feed.incarnation, feed.detail)
        if not feed and self._feeds.get(key) is feed:
            del self._feeds[key]


feeds = TopicFeeds()


# Checks for the sessions of producers and consumers


async def wait_for_deletion(incarnation: int) -> None:
    """Return once the topic has been deleted."""
    with notifier.watch(topic_key(incarnation)) as watch:
        # No query is needed before the first wait, because the poll keeps firing a deleted topic's key.
        await watch.wait()
        while await node.coalesced.topic_exists(incarnation):
            await watch.wait()


def require_settled_timeline() -> None:
    """Raise Unavailable while the node discards the state of the previous timeline."""
    if node.changing_timeline:
        raise Unavailable(reference=f"timeline {node.timeline}")


async def verify_timeline(subject: Subject, topic: TopicName | None, observed: Observed | None) -> None:
    """Raise DatabaseRolledBack if the database has lost something that the client saw of the topic.

    `observed` has the highest counters that a reconnecting client has seen, and their timeline. Nothing can
    have been lost if the database is still on that timeline.
    """
    require_settled_timeline()
    if observed is None or observed.timeline == node.timeline:
        return
    if topic is None:
        raise FrameInvalid(problem="only the endpoints of a topic accept observed")

    await node.call(
        losses.verify_and_report,
        subject=subject,
        name=topic,
        timeline=observed.timeline,
        incarnation=observed.incarnation,
        counters=observed.counters,
    )
