"""Tell classic pattern consumers which topics were created or deleted (PIP-145).

A client subscribes to every topic in an update, so the node must apply its pattern. RE2 does that in linear
time. As in Pulsar, a backtracking engine takes the patterns that RE2 rejects, such as lookaheads.
"""

import asyncio
import re
from collections.abc import Callable, Coroutine, Iterable, Sequence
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


class PatternWatch(Watch):
    _request: commands.WatchTopicList
    _feed: NamespaceFeed | None = None

    async def open(self) -> None:
        name = NamespaceName.parse(self._request.namespace)
        scope = Scope(name.tenant, name.namespace)
        await self.load_and_admit(Credentials(self._connection.subject, Permission.LOOKUP, scope))

        self._pattern = TopicPattern(self._request.topics_pattern)
        self._topics: set[str] = set()
        self._updates: asyncio.Queue[Sequence[NumberedFrame]] = asyncio.Queue()

        self._feed = namespace_feeds.join(self, name=name, filters={}, known_hash=None)
        self.spawn(self._send_updates())

    def push_update(self, frames: Sequence[NumberedFrame]) -> None:
        if self._updates.qsize() < MAX_WAITING_UPDATES:
            self._updates.put_nowait(frames)
        else:
            self.fail(ReaderTooSlow(limit=MAX_WAITING_UPDATES))

    async def _send_updates(self) -> None:
        while True:
            for numbered in await self._updates.get():
                await self._connection.wait_until_ready()
                frame = numbered.frame
                if isinstance(frame, TopicsDiff):
                    await self._send_diff(frame)
                else:
                    self._topics.update(await self._select(frame.topics))

            if not self._is_answered:
                topics = _to_classic(self._topics)
                self._send(
                    commands.WatchTopicListSuccess(
                        request_id=self._request.request_id,
                        watcher_id=self._id,
                        topics=topics,
                        topics_hash=hash_topic_list(topics),
                    )
                )

    async def _send_diff(self, diff: TopicsDiff) -> None:
        removed = self._topics.intersection(diff.removed)
        added = await self._select(diff.added)
        if not removed and not added:
            return

        self._topics -= removed
        self._topics.update(added)

        self._send(
            commands.WatchTopicUpdate(
                watcher_id=self._id,
                new_topics=_to_classic(added),
                deleted_topics=_to_classic(removed),
                topics_hash=hash_topic_list(_to_classic(self._topics)),
            )
        )

    async def _select(self, names: Sequence[str]) -> list[str]:
        paths = await self._pattern.select([name.removeprefix(TOPIC_SCHEME) for name in names])
        return [TOPIC_SCHEME + path for path in paths]

    async def closed(self) -> None:
        if self._feed is not None:
            namespace_feeds.leave(self, self._feed)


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
