"""The DAG watch of a topic (PIP-468, DAG Watch Sessions), served by any node.

The watch of a namespace's topics (PR-25648), served by any node.
"""

from collections import deque
from collections.abc import Sequence
from typing import ClassVar

import msgspec
from django.conf import settings

from scalable.api.core.errors import close_code_of
from scalable.api.ws.core.consumer import Socket
from scalable.api.ws.core.send_queue import SendQueue
from scalable.domain.errors import FrameInvalid, ReaderTooSlow, TooManyRequests, TopicDeleted
from scalable.domain.names import NamespaceName
from scalable.node.watch.namespaces import NamespaceFeed, Numbered, namespace_feeds, size_of
from scalable.node.watch.topics import Feed, feeds
from scalable.wire.frames.control import (
    Frame,
    Hello,
    NamespaceClientFrame,
    TopicDeletedFrame,
    WatchTopics,
    decoder,
)
from scalable.wire.frames.namespace import MAX_FILTER_BYTES


class LookupSocket(Socket):
    """Tells a topic's state whole, then each change, until the client closes or the topic is deleted."""

    _feed: Feed | None = None

    def make_outbox(self) -> SendQueue:
        return SendQueue(max_frames=settings.SCALABLE_WATCH_QUEUE_FRAMES)

    async def opened(self, hello: Hello) -> None:
        self.welcome()
        self._feed = await feeds.join(
            self, name=self.topic, detail=hello.detail == "full", session_id=hello.session_id
        )

    async def closed(self) -> None:
        if self._feed is not None:
            feeds.part(self, self._feed)

    def gone(self, incarnation: int) -> None:
        """Say that the topic was deleted, and close for good."""
        error = TopicDeleted(topic=str(self.topic))
        self.push(TopicDeletedFrame(topic=str(self.topic), incarnation=incarnation))
        self.end(close_code_of(error), error.code)


class NamespaceWatchSocket(Socket):
    """Tells which topics match, unless the client holds that list already, and then each change."""

    frames: ClassVar["msgspec.json.Decoder[Frame]"] = decoder(NamespaceClientFrame)

    _namespace: NamespaceName
    _feed: NamespaceFeed | None = None

    def __init__(self) -> None:
        super().__init__()
        self._generation = 0
        self._waiting: deque[Sequence[Numbered]] = deque()
        self._sending = False

    def make_outbox(self) -> SendQueue:
        return SendQueue(max_frames=settings.SCALABLE_WATCH_QUEUE_FRAMES)

    def read_path(self) -> None:
        parts = self.scope["url_route"]["kwargs"]
        self._namespace = NamespaceName(parts["tenant"], parts["namespace"])

    async def opened(self, hello: Hello) -> None:
        self.welcome()

    async def frame_received(self, frame: Frame) -> None:
        if not isinstance(frame, WatchTopics) or self._feed is not None:
            raise FrameInvalid(problem="this socket watches something already")
        if (size := size_of(frame.filters)) > MAX_FILTER_BYTES:
            raise FrameInvalid(problem=f"its filters have {size} bytes, more than {MAX_FILTER_BYTES}")
        try:
            self._feed = namespace_feeds.join(
                self, name=self._namespace, filters=frame.filters, known_hash=frame.hash
            )
        except TooManyRequests as error:
            self.fail(error)

    async def closed(self) -> None:
        if self._feed is not None:
            namespace_feeds.part(self, self._feed)

    def tell(self, frames: Sequence[Numbered]) -> None:
        """Send these frames in order, as the client reads them, or close a reader that is too far behind.

        A long list may wait whole, for all sockets share its text; changes behind it must not pile.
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
                await self.push_when_room(self._next_text(frame))
        self._sending = False

    def _next_text(self, frame: Numbered) -> str:
        self._generation += 1
        return frame.text(self._generation)
