"""Tell classic pattern consumers which topics were created or deleted (PIP-145).

A client subscribes to every topic in an update, so the node must apply its pattern. RE2 does that in linear
time. As in Pulsar, a backtracking engine takes the patterns that RE2 rejects, such as lookaheads.

A consumer's acknowledgement finishes a dead letter, so a pattern must *ask for* a dead-letter topic.
"""

import asyncio
import re
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any

import re2

from scalable.api.binary.connection import Connection
from scalable.api.binary.handlers import handles
from scalable.api.binary.names import CLASSIC_SCHEME
from scalable.api.binary.watches import Watch
from scalable.domain.access import Permission, Scope
from scalable.domain.errors import FeatureUnsupported, ReaderTooSlow
from scalable.domain.names import TOPIC_SCHEME, NamespaceName
from scalable.domain.subscriptions.dead_letters import TOPIC_PROPERTY, TOPIC_SUFFIX
from scalable.domain.topics import hash_topic_list
from scalable.node import fairness
from scalable.node.connections import Credentials
from scalable.node.runtime import node
from scalable.node.watch.namespaces import NamespaceFeed, NumberedFrame, namespace_feeds
from scalable.pulsar.protocol import commands
from scalable.utils.java_patterns import select_matching
from scalable.wire.frames.watch import TopicsDiff

MAX_PATTERN_LENGTH = 1_024
MAX_PATTERN_MEMORY_BYTES = 128 * 1024
MAX_WAITING_UPDATES = 1_000
NAMES_PER_STEP = 16
NAMES_PER_CALL = 1_000
_SCHEME = re.compile(r"\A(\\Q)?persistent://")
"""Java's `Pattern.quote` starts with \\Q."""
_OTHER_SUFFIX = "-ZXJ"
_QUOTING = re.compile(r"\\[QE]?|\?:")
_AROUND_NAMES = re.compile(r"[/|()^$]")


class TopicPattern:
    """Matches names of the form `tenant/namespace/topic`. Its methods raise FeatureUnsupported."""

    def __init__(self, pattern: str) -> None:
        if len(pattern) > MAX_PATTERN_LENGTH:
            raise _refusal()

        options = re2.Options()
        options.max_mem = MAX_PATTERN_MEMORY_BYTES
        options.never_capture = True
        options.log_errors = False

        self._pattern = _SCHEME.sub(r"\1", pattern)
        self._matches: Callable[[str], object] | None = None
        with suppress(re2.error):
            self._matches = re2.compile(self._pattern, options).fullmatch

    async def select(self, names: Sequence[str]) -> list[str]:
        if self._matches is None:
            return await self._backtrack(names)

        selected: list[str] = []
        for start in range(0, len(names), NAMES_PER_STEP):
            await fairness.current().wait_for_time_slice()
            selected += filter(self._matches, names[start : start + NAMES_PER_STEP])
        return selected

    async def select_dead_letter_topics(self, names: Sequence[str]) -> list[str]:
        """Return the dead-letter topics that the pattern asks for.

        It asks for `orders-billing-DLQ` if the match depends on the suffix, which holds for `.*-DLQ` but not
        for `orders.*`. It asks for a topic without that suffix only by spelling out its name.
        """
        matching = await self.select(names)
        lookalikes = {
            name: name.removesuffix(TOPIC_SUFFIX) + _OTHER_SUFFIX
            for name in matching
            if name.endswith(TOPIC_SUFFIX)
        }
        matching_lookalikes = set(await self.select(list(lookalikes.values())))
        spelled_out = set(_AROUND_NAMES.split(_QUOTING.sub("", self._pattern)))

        def is_asked_for(name: str) -> bool:
            if name in lookalikes:
                return lookalikes[name] not in matching_lookalikes
            return name.rpartition("/")[2] in spelled_out

        return list(filter(is_asked_for, matching))

    async def _backtrack(self, names: Sequence[str]) -> list[str]:
        selected: list[str] = []
        for start in range(0, len(names) or 1, NAMES_PER_CALL):  # Check the syntax even without names.
            matching = await node.call(select_matching, self._pattern, names[start : start + NAMES_PER_CALL])
            if matching is None:
                raise _refusal()
            selected += matching
        return selected


def _refusal() -> FeatureUnsupported:
    return FeatureUnsupported(
        feature="watches of patterns that are very long, very slow or in an unknown syntax",
        remedy="The consumer polls for new topics instead, so start it at the earliest position.",
    )


class _Follower:
    """Follows either the ordinary topics or the dead-letter topics for a pattern watch."""

    def __init__(self, watch: PatternWatch, select: Callable[[Sequence[str]], Awaitable[list[str]]]) -> None:
        self._watch = watch
        self._select = select
        self.topics: set[str] = set()
        self.has_snapshot = False

    def push_update(self, frames: Sequence[NumberedFrame]) -> None:
        self._watch.queue_update(self, frames)

    def fail(self, error: BaseException) -> None:
        self._watch.fail(error)

    async def select(self, names: Sequence[str]) -> list[str]:
        paths = await self._select([name.removeprefix(TOPIC_SCHEME) for name in names])
        return [TOPIC_SCHEME + path for path in paths]


class PatternWatch(Watch):
    _request: commands.WatchTopicList

    def __init__(self, connection: Connection, request: commands.WatchTopicList, watch_id: int) -> None:
        super().__init__(connection, request, watch_id)
        self._feeds: dict[_Follower, NamespaceFeed] = {}
        self._updates: asyncio.Queue[tuple[_Follower, Sequence[NumberedFrame]]] = asyncio.Queue()

    async def open(self) -> None:
        name = NamespaceName.parse(self._request.namespace)
        scope = Scope(name.tenant, name.namespace)
        await self.load_and_admit(Credentials(self._connection.subject, Permission.LOOKUP, scope))

        pattern = TopicPattern(self._request.topics_pattern)
        self._follow(name, _Follower(self, pattern.select), filters={})
        self._follow(
            name, _Follower(self, pattern.select_dead_letter_topics), filters={TOPIC_PROPERTY: "true"}
        )
        self.spawn(self._send_updates())

    def _follow(self, name: NamespaceName, follower: _Follower, *, filters: Mapping[str, str]) -> None:
        self._feeds[follower] = namespace_feeds.join(follower, name=name, filters=filters, known_hash=None)

    def queue_update(self, follower: _Follower, frames: Sequence[NumberedFrame]) -> None:
        if self._updates.qsize() < MAX_WAITING_UPDATES:
            self._updates.put_nowait((follower, frames))
        else:
            self.fail(ReaderTooSlow(limit=MAX_WAITING_UPDATES))

    async def _send_updates(self) -> None:
        while True:
            follower, frames = await self._updates.get()
            for numbered in frames:
                await self._connection.wait_until_ready()
                frame = numbered.frame
                if isinstance(frame, TopicsDiff):
                    await self._send_diff(follower, frame)
                else:
                    follower.topics.update(await follower.select(frame.topics))
            follower.has_snapshot = True

            if not self._is_answered and all(each.has_snapshot for each in self._feeds):
                topics = self._list_topics()
                self._send(
                    commands.WatchTopicListSuccess(
                        request_id=self._request.request_id,
                        watcher_id=self._id,
                        topics=topics,
                        topics_hash=hash_topic_list(topics),
                    )
                )

    async def _send_diff(self, follower: _Follower, diff: TopicsDiff) -> None:
        removed = follower.topics.intersection(diff.removed)
        added = set(await follower.select(diff.added))
        follower.topics -= removed
        follower.topics |= added

        # A topic whose property has changed can reach one follower before it has left the other.
        (other,) = self._feeds.keys() - {follower}
        removed -= other.topics
        added -= other.topics

        if self._is_answered and (removed or added):
            self._send(
                commands.WatchTopicUpdate(
                    watcher_id=self._id,
                    new_topics=_to_classic(sorted(added)),
                    deleted_topics=_to_classic(removed),
                    topics_hash=hash_topic_list(self._list_topics()),
                )
            )

    def _list_topics(self) -> list[str]:
        return _to_classic({topic for follower in self._feeds for topic in follower.topics})

    async def closed(self) -> None:
        for follower, feed in self._feeds.items():
            namespace_feeds.leave(follower, feed)


def _to_classic(names: Iterable[str]) -> list[str]:
    return [CLASSIC_SCHEME + name.removeprefix(TOPIC_SCHEME) for name in names]


@handles(commands.WatchTopicList)
def watch_pattern(connection: Connection, command: commands.WatchTopicList) -> Coroutine[Any, Any, None]:
    return PatternWatch(connection, command, command.watcher_id).start()


@handles(commands.WatchTopicListClose)
def close_pattern_watch(connection: Connection, command: commands.WatchTopicListClose) -> None:
    if watch := connection.table(PatternWatch).get(command.watcher_id):
        watch.end()
    connection.send(commands.Success(request_id=command.request_id))
