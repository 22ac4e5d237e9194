"""Share one database read and one encoded frame among a node's watchers of a namespace.

A *watcher* is a client that follows the list of a namespace's topics, optionally filtered by their
properties. All of a node's watchers of one namespace join one *feed*, in which those with an equal
`Selection` form a *group*.

A namespace can be large, so a group loads its list only once. The feed then reads the database's log of
changed topics from its *position*, and each group sends a diff. A new watcher first gets a snapshot, unless
the hash that it presents shows that it has the list already.

A feed subscribes before its first read, so it misses no change. Changes within 50 ms of a notification are
sent together.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import NamedTuple, Protocol, TypeVar

from django.conf import settings

from scalable.domain.errors import NamespaceNotFound, TooManyRequests
from scalable.domain.names import NamespaceName
from scalable.domain.subscriptions import dead_letters
from scalable.domain.topics import TopicListDiff, diff_topic_lists, hash_topic_list, matches_filters
from scalable.node.fairness import shared_context
from scalable.node.notifier import Watch, namespace_key, notifier
from scalable.node.runtime import node
from scalable.services.topics import watch as watch_service
from scalable.services.topics.watch import Change, Position, TopicList
from scalable.wire.frames.base import encode
from scalable.wire.frames.watch import TopicsDiff, TopicsSnapshot

T = TypeVar("T")

logger = logging.getLogger(__name__)

COALESCING_SECONDS = 0.05
PART_BYTES = 256 * 1024
"""The maximum total size of the topic names in one frame."""
MAX_CACHED_NAMES = 5_000_000
"""The maximum number of names cached per namespace. Each distinct filter has its own list."""
FILTER_BYTES_MAX = 16 * 1024 * 1024
"""The maximum total size of the filters of a namespace's watchers."""
MAX_LOADS_PER_REFRESH = 64
"""Lists loaded per refresh, so that new filters do not delay updates to existing watchers."""
RETRY_AFTER_SECONDS = 30.0
LONG_LIST = 1_000
"""Longer lists are hashed and encoded in a thread."""

_NEW_WATCHER = "newcomer"
_GENERATION_FIELD = '"generation":0'

NewWatchers = Mapping["ListWatcher", str | None]
"""Watchers that await their first update, with the hash of the list each already has."""


class Selection(NamedTuple):
    """The topics that a watcher follows: those of the chosen kinds that have all the `properties`."""

    properties: frozenset[tuple[str, str]]
    has_ordinary_topics: bool
    has_dead_letter_topics: bool

    @classmethod
    def of(cls, filters: Mapping[str, str], *, with_dead_letters: bool) -> Selection:
        """A filter that asks for dead-letter topics also selects those that only have such a name."""
        is_only_dead_letters = dead_letters.are_selected(filters)
        properties = dict(filters)
        if is_only_dead_letters:
            del properties[dead_letters.TOPIC_PROPERTY]

        return cls(
            frozenset(properties.items()),
            has_ordinary_topics=not is_only_dead_letters,
            has_dead_letter_topics=with_dead_letters or is_only_dead_letters,
        )

    def has_kind(self, *, is_dead_letter_topic: bool) -> bool:
        return self.has_dead_letter_topics if is_dead_letter_topic else self.has_ordinary_topics


class NumberedFrame:
    """A frame that is encoded once. Each socket inserts its own generation."""

    def __init__(self, frame: TopicsSnapshot | TopicsDiff) -> None:
        self.frame = frame
        self._head, self._tail = encode(frame).split(_GENERATION_FIELD, 1)

    def text(self, generation: int) -> str:
        return f'{self._head}"generation":{generation}{self._tail}'


class ListWatcher(Protocol):
    """The socket interface that a namespace feed needs."""

    def push_update(self, frames: Sequence[NumberedFrame]) -> None:
        """Send the frames in order without blocking."""

    def fail(self, error: BaseException) -> None:
        """Send the error and close."""


class FilterGroup:
    """Watchers that use the same filters and therefore share a topic list."""

    def __init__(self, name: NamespaceName, selection: Selection) -> None:
        self.filters = dict(selection.properties)
        self._selection = selection
        self._prefix = f"topic://{name}/"

        self._watchers: set[ListWatcher] = set()
        self._new_watchers: dict[ListWatcher, str | None] = {}

        self._topics: dict[str, int] | None = None
        """The incarnation of each matching topic, by name. None until the list is loaded."""
        self._is_stale = False

        # Computed from the list on demand, and dropped when it changes
        self._snapshot: Sequence[NumberedFrame] | None = None
        self._hash: str | None = None

    def __len__(self) -> int:
        return len(self._watchers) + len(self._new_watchers)

    @property
    def is_loaded(self) -> bool:
        """Whether the list is loaded and has missed no changes."""
        return self._topics is not None and not self._is_stale

    @property
    def size(self) -> int:
        """The number of topics in the list."""
        return len(self._topics or ())

    @property
    def new_watchers(self) -> NewWatchers:
        return dict(self._new_watchers)

    def join(self, watcher: ListWatcher, known_hash: str | None) -> None:
        self._new_watchers[watcher] = known_hash

    def leave(self, watcher: ListWatcher) -> None:
        self._watchers.discard(watcher)
        self._new_watchers.pop(watcher, None)

    def replace(self, topic_list: TopicList) -> None:
        """Replace the list and send the difference to existing watchers."""
        before = self._topics
        self._topics = {
            self._prefix + name: incarnation
            for name, incarnation in topic_list.topics.items()
            if self._selection.has_kind(is_dead_letter_topic=name in topic_list.dead_letter_topics)
        }
        self._is_stale = False

        if before is not None:
            self._broadcast(diff_topic_lists(before, self._topics))

    def invalidate(self) -> None:
        """Mark the list for a full reload."""
        self._is_stale = True

    def apply(self, changes: Iterable[Change]) -> None:
        """Apply the latest state of each changed topic and send the difference."""
        topics = self._topics
        if topics is None:
            return

        # These have only the changed topics, so the diff does not depend on the size of the list.
        before, after = {}, {}
        for change in changes:
            name = self._prefix + change.name
            if name in topics:
                before[name] = topics.pop(name)
            if change.incarnation is not None and self._selects(change):
                topics[name] = after[name] = change.incarnation

        self._broadcast(diff_topic_lists(before, after))

    def _selects(self, change: Change) -> bool:
        is_declared = dead_letters.is_declared(change.name, change.properties)
        has_kind = self._selection.has_kind(is_dead_letter_topic=is_declared)
        return has_kind and matches_filters(change.properties, self.filters)

    async def activate(self, new_watchers: NewWatchers) -> None:
        """Activate new watchers, and send a snapshot to those whose hash does not match."""
        topics = self._topics
        if topics is None or not new_watchers:
            return

        if any(new_watchers.values()) and self._hash is None:
            self._hash = await _offload(topics, hash_topic_list)
        outdated_watchers = [
            watcher
            for watcher, known_hash in new_watchers.items()
            if known_hash is None or known_hash != self._hash
        ]
        if outdated_watchers and self._snapshot is None:
            self._snapshot = await _offload(topics, partial(_encode_snapshot, limit_bytes=_part_bytes()))

        for watcher in new_watchers:
            if watcher in self._new_watchers:  # It may have disconnected meanwhile.
                del self._new_watchers[watcher]
                self._watchers.add(watcher)

        for watcher in outdated_watchers:
            if watcher in self._watchers and self._snapshot is not None:
                watcher.push_update(self._snapshot)

    def fail(self, error: Exception) -> None:
        """Close all watchers with this error."""
        for watcher in (*self._watchers, *self._new_watchers):
            watcher.fail(error)

    def _broadcast(self, diff: TopicListDiff) -> None:
        if not diff:
            return

        self._snapshot = self._hash = None
        frames = _encode_diff(diff, limit_bytes=_part_bytes())
        for watcher in tuple(self._watchers):
            watcher.push_update(frames)


class NamespaceFeed:
    """Serves this node's watchers of one namespace."""

    def __init__(self, name: NamespaceName) -> None:
        self.name = name
        self._groups: dict[Selection, FilterGroup] = {}
        self._members: dict[ListWatcher, Selection] = {}
        self._filter_bytes = 0

        self._position: Position | None = None
        self._watch: Watch | None = None
        self._task: asyncio.Task[None] | None = None
        self.ended = False

    def __len__(self) -> int:
        return len(self._members)

    def join(self, watcher: ListWatcher, *, selection: Selection, known_hash: str | None) -> None:
        """Add a watcher. Raises TooManyRequests if the namespace's filters would exceed their size limit."""
        size_bytes = filter_size_bytes(dict(selection.properties))
        if self._filter_bytes + size_bytes > FILTER_BYTES_MAX:
            raise TooManyRequests(limit=FILTER_BYTES_MAX, retry_after_seconds=RETRY_AFTER_SECONDS)

        self._filter_bytes += size_bytes
        self._members[watcher] = selection
        self._groups.setdefault(selection, FilterGroup(self.name, selection)).join(watcher, known_hash)

        if self._watch is not None:
            self._watch.notify(_NEW_WATCHER)
        if self._task is None:
            self._task = asyncio.create_task(
                self._follow(), name=f"watch of namespace {self.name}", context=shared_context()
            )

    def leave(self, watcher: ListWatcher) -> None:
        """Remove a watcher. The feed stops after the last one."""
        key = self._members.pop(watcher, None)
        if key is not None:
            self._filter_bytes -= filter_size_bytes(dict(key.properties))
            self._groups[key].leave(watcher)
            if not self._groups[key]:
                del self._groups[key]

        if not self._members and self._task is not None:
            self._task.cancel()

    async def _follow(self) -> None:
        key = namespace_key(self.name.tenant, self.name.namespace)
        with notifier.watch(key) as self._watch:
            while True:
                is_current = await self._refresh(self._watch)
                if self.ended:
                    return

                retry_seconds = None if is_current else settings.SCALABLE_WATCH_RESYNC_SECONDS
                if key in await self._watch.wait(retry_seconds):
                    await asyncio.sleep(COALESCING_SECONDS)

    async def _refresh(self, watch: Watch) -> bool:
        """Read and send changes. Return False if the read failed."""
        watch.clear()
        new_watchers_by_group = {group: group.new_watchers for group in self._groups.values()}
        try:
            await self._broadcast(watch, new_watchers_by_group)
        except NamespaceNotFound as error:
            self._end(error)
        except Exception:
            # Keep the watchers connected.
            logger.exception("Cannot read the topics of %s for its watchers", self.name)
            return False
        return True

    async def _broadcast(
        self, watch: Watch, new_watchers_by_group: Mapping[FilterGroup, NewWatchers]
    ) -> None:
        """Send changes, then initialize new watchers, starting with those whose list is already loaded."""
        await self._catch_up()

        load_count = 0
        for group in sorted(new_watchers_by_group, key=lambda group: not group.is_loaded):
            if not group.is_loaded:
                if load_count == MAX_LOADS_PER_REFRESH:
                    watch.notify(_NEW_WATCHER)  # The next refresh continues here.
                    return
                load_count += 1
                await self._load_list(group)

            await group.activate(new_watchers_by_group[group])

    async def _catch_up(self) -> None:
        """Apply the change log. If it was pruned past our position, invalidate all lists."""
        if self._position is None:
            return

        log = await node.call(watch_service.changes_since, position=self._position)
        if log is None:
            self._position = None
            for group in self._groups.values():
                group.invalidate()
        else:
            self._position = log.position
            for group in self._groups.values():
                group.apply(log.changes)

    async def _load_list(self, group: FilterGroup) -> None:
        topic_list = await node.call(
            watch_service.topic_list,
            tenant=self.name.tenant,
            namespace=self.name.namespace,
            filters=group.filters,
        )

        other_names_count = sum(other.size for other in self._groups.values() if other is not group)
        if other_names_count + len(topic_list.topics) > MAX_CACHED_NAMES:
            group.fail(TooManyRequests(limit=MAX_CACHED_NAMES, retry_after_seconds=RETRY_AFTER_SECONDS))
            return

        # Keep the earliest position. Applying a change twice is harmless.
        self._position = self._position or topic_list.position
        group.replace(topic_list)

    def _end(self, error: NamespaceNotFound) -> None:
        self.ended = True
        for group in tuple(self._groups.values()):
            group.fail(error)


class NamespaceFeeds:
    """This node's namespace feeds. A feed exists for as long as it has watchers."""

    def __init__(self) -> None:
        self._feeds: dict[NamespaceName, NamespaceFeed] = {}

    def __len__(self) -> int:
        return len(self._feeds)

    def join(
        self,
        watcher: ListWatcher,
        *,
        name: NamespaceName,
        filters: Mapping[str, str],
        known_hash: str | None,
        with_dead_letters: bool = False,
    ) -> NamespaceFeed:
        """Add a watcher to the namespace's feed. Raises TooManyRequests.

        A consumer's acknowledgement finishes a dead letter, so a watcher must ask for dead-letter topics.
        """
        feed = self._feeds.get(name)
        if feed is None or feed.ended:
            feed = NamespaceFeed(name)

        selection = Selection.of(filters, with_dead_letters=with_dead_letters)
        feed.join(watcher, selection=selection, known_hash=known_hash)
        self._feeds[name] = feed
        return feed

    def leave(self, watcher: ListWatcher, feed: NamespaceFeed) -> None:
        feed.leave(watcher)
        if not feed and self._feeds.get(feed.name) is feed:
            del self._feeds[feed.name]


namespace_feeds = NamespaceFeeds()


async def _offload(topics: Mapping[str, int], work: Callable[[Iterable[str]], T]) -> T:
    """Run `work`, in a thread if the list is long. Only the awaiting feed modifies `topics`."""
    if len(topics) <= LONG_LIST:
        return work(topics)
    return await asyncio.to_thread(work, topics)


def _encode_snapshot(names: Iterable[str], *, limit_bytes: int) -> tuple[NumberedFrame, ...]:
    parts = list(_chunk(names, limit_bytes)) or [[]]
    return tuple(
        NumberedFrame(TopicsSnapshot(generation=0, remaining=len(parts) - number, topics=part))
        for number, part in enumerate(parts, start=1)
    )


def _encode_diff(diff: TopicListDiff, *, limit_bytes: int) -> tuple[NumberedFrame, ...]:
    """Encode a diff as frames of limited size. The removals come first, and can end within a frame."""
    frames = []
    removals_left = len(diff.removed)
    for names in _chunk((*diff.removed, *diff.added), limit_bytes):
        removed, added = names[:removals_left], names[removals_left:]
        removals_left -= len(removed)
        frames.append(NumberedFrame(TopicsDiff(generation=0, removed=removed, added=added)))
    return tuple(frames)


def _chunk(names: Iterable[str], limit_bytes: int) -> Iterator[list[str]]:
    """Split names into non-empty chunks of limited size."""
    chunk: list[str] = []
    chunk_bytes = 0
    for name in names:
        name_bytes = len(name.encode())
        if chunk and chunk_bytes + name_bytes > limit_bytes:
            yield chunk
            chunk = []
            chunk_bytes = 0

        chunk.append(name)
        chunk_bytes += name_bytes

    if chunk:
        yield chunk


def filter_size_bytes(filters: Mapping[str, str]) -> int:
    """Return the size of the filters in UTF-8 bytes."""
    return sum(len(key.encode()) + len(value.encode()) for key, value in filters.items())


def _part_bytes() -> int:
    # JSON escaping can double the length of a name.
    return min(PART_BYTES, settings.SCALABLE_MAX_FRAME_BYTES // 4)
