"""Channels consumers for the topic watch (PIP-468, DAG Watch Sessions) and the namespace watch (PR-25648).

Any node can serve a watch. Consumers join a feed in `scalable.node.watch`. All feeds of a node share one
subscription to the channel layer.
"""

from collections import deque
from collections.abc import Sequence
from typing import ClassVar

import msgspec
from django.conf import settings

from scalable.api.ws.core.consumer import Socket
from scalable.api.ws.core.send_queue import SendQueue
from scalable.domain.errors import FrameInvalid, ReaderTooSlow, TooManyRequests, TopicDeleted
from scalable.domain.names import NamespaceName
from scalable.node.watch.namespaces import NamespaceFeed, NumberedFrame, filter_size_bytes, namespace_feeds
from scalable.node.watch.topics import TopicFeed, TopicUpdate, feeds
from scalable.wire.frames import (
    Frame,
    Hello,
    NamespaceClientFrame,
    TopicDeletedFrame,
    WatchTopics,
    decoder,
)
from scalable.wire.frames.watch import MAX_FILTER_BYTES


class TopicWatchConsumer(Socket):
    """Sends a snapshot of a topic, then a delta for each change."""

    _feed: TopicFeed | None = None
    _session_id = ""
    _reads_gzip = False

    def make_send_queue(self) -> SendQueue:
        return SendQueue(max_frames=settings.SCALABLE_WATCH_QUEUE_FRAMES)

    async def opened(self, hello: Hello) -> None:
        self.welcome()
        self._session_id = hello.session_id
        self._reads_gzip = hello.reads_gzip
        self._feed = await feeds.join(
            self, name=self.topic, detail=hello.detail == "full", recreate=hello.recreate_topic
        )

    async def closed(self) -> None:
        if self._feed is not None:
            feeds.leave(self, self._feed)

    def topic_changed(self, update: TopicUpdate) -> None:
        compressed = update.compressed if self._reads_gzip else None
        self.push(compressed or update.text(self._session_id))

    def topic_deleted(self, incarnation: int) -> None:
        """Send `topic_deleted` and close."""
        error = TopicDeleted(topic=str(self.topic))
        self.push(TopicDeletedFrame(topic=str(self.topic), incarnation=incarnation))
        self.end(error)


class NamespaceWatchConsumer(Socket):
    """Sends the list of matching topics, unless the client already has it, then a diff for each change."""

    frames: ClassVar[msgspec.json.Decoder[Frame]] = decoder(NamespaceClientFrame)
    joins_with_hello = False

    _namespace: NamespaceName
    _feed: NamespaceFeed | None = None
    _with_dead_letters = False

    def __init__(self) -> None:
        super().__init__()
        self._generation = 0
        self._waiting: deque[Sequence[NumberedFrame]] = deque()
        self._sending = False

    def make_send_queue(self) -> SendQueue:
        return SendQueue(max_frames=settings.SCALABLE_WATCH_QUEUE_FRAMES)

    def parse_path(self) -> None:
        parts = self.scope["url_route"]["kwargs"]
        self._namespace = NamespaceName(parts["tenant"], parts["namespace"])

    async def opened(self, hello: Hello) -> None:
        self._with_dead_letters = hello.detail == "full"
        self.welcome()

    async def frame_received(self, frame: Frame) -> None:
        if not isinstance(frame, WatchTopics) or self._feed is not None:
            raise FrameInvalid(problem="a watch is already active on this socket")

        size_bytes = filter_size_bytes(frame.filters)
        if size_bytes > MAX_FILTER_BYTES:
            raise FrameInvalid(
                problem=f"the filters take {size_bytes} bytes but the limit is {MAX_FILTER_BYTES}"
            )

        try:
            self._feed = namespace_feeds.join(
                self,
                name=self._namespace,
                filters=frame.filters,
                known_hash=frame.hash,
                with_dead_letters=self._with_dead_letters,
            )
        except TooManyRequests as error:
            self.fail(error)

    async def closed(self) -> None:
        if self._feed is not None:
            namespace_feeds.leave(self, self._feed)

    def push_update(self, frames: Sequence[NumberedFrame]) -> None:
        """Send the frames of one update in order. Drop the client if too many updates are pending.

        An update counts once regardless of its size, because all sockets share its encoded frames.
        """
        if not self._sending and len(frames) == 1:
            self.push(self._next_text(frames[0]))
            return

        if len(self._waiting) >= settings.SCALABLE_WATCH_QUEUE_FRAMES:
            self.drop(ReaderTooSlow(limit=len(self._waiting)))
            return

        self._waiting.append(frames)
        if not self._sending:
            self._sending = True
            self.spawn(self._send_waiting())

    async def _send_waiting(self) -> None:
        while self._waiting:
            for frame in self._waiting.popleft():
                await self.push_when_ready(self._next_text(frame))
        self._sending = False

    def _next_text(self, frame: NumberedFrame) -> str:
        self._generation += 1
        return frame.text(self._generation)
