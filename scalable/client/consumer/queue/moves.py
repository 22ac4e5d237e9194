"""Move a queue consumer's socket to a node that serves its topic, without giving up any message.

A socket always starts at the consumer's own address, so an advertised URL that is unreachable delays nothing.
If the *preferred node* is another one, the consumer connects there in the background, and then gets its new
messages from that node.

A *claim*, the exclusive right to a message, belongs to the connection that delivered the message, and ends
with it. The previous connection therefore stays open as an *old socket* until its messages are finished. It
gets no more messages, but carries their renewals and negative acknowledgements.

See docs/design/queues.md#following-the-topic.
"""

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress

from scalable.client.cancellation import spawn
from scalable.client.connection import Backoff, Connection, logger, race
from scalable.client.consumer.queue.connector import QueueConnector, send_together
from scalable.domain.keyspace import key_hash
from scalable.domain.names import TopicName
from scalable.wire.frames import (
    Deliveries,
    Detached,
    Frame,
    QueueDeliveries,
    QueueDetach,
    QueueRequest,
    Window,
)
from scalable.wire.frames.base import MAX_BIGINT

MAX_RETRY_INTERVAL_SECONDS = 30.0
NO_SEGMENT_ID = MAX_BIGINT

Received = Frame | Deliveries | QueueDeliveries


def choose_node(urls: Iterable[str], *, topic: TopicName, consumer: str) -> str | None:
    """Choose a node by a hash. If a node is added, only that node's new consumers move.

    The hash includes the topic, because a multi-topic consumer has the same name on all its topics.
    """
    return min(urls, key=lambda url: (key_hash(f"{url} {topic} {consumer}"), url), default=None)


class PreferredNode:
    """The node at which one socket should be."""

    def __init__(self, connector: QueueConnector) -> None:
        self._connector = connector
        self._url: str | None = None
        self._is_untried = asyncio.Event()
        self._backoff = Backoff(first_seconds=1.0, limit_seconds=MAX_RETRY_INTERVAL_SECONDS)

    def set_url(self, url: str | None) -> None:
        if url != self._url:
            self._url = url
            self._backoff.reset()
            self._is_untried.set()

    async def connect(self, *, current_url: str) -> Connection:
        """Wait until the preferred node is another than `current_url` and answers. Return the connection."""
        while True:
            # A success does not reset the delay, because a node may accept connections and then drop them.
            delay_seconds = None if self._url in (None, current_url) else self._backoff.next_seconds()
            with suppress(TimeoutError):
                async with asyncio.timeout(delay_seconds):
                    await self._is_untried.wait()
            self._is_untried.clear()

            url = self._url
            if url is None or url == current_url:
                continue

            try:
                connection = await self._connector.connect_to(url)
            except Exception as error:  # The current socket reports any error that concerns all nodes.
                logger.info("Cannot move to %s, staying at %s: %s", url, current_url, repr(error))
                continue

            # The topic may have moved again, or a load balancer may have chosen another node.
            if connection.welcome.node == self._url:
                return connection
            await connection.close()


class OldSocket:
    """A connection that stays open for its claims. A slow or silent node delays only this socket's task."""

    def __init__(
        self,
        connection: Connection,
        *,
        on_frame: Callable[[OldSocket, Received], None],
        on_end: Callable[[OldSocket], None],
    ) -> None:
        self._connection = connection
        self._on_frame = on_frame
        self._on_end = on_end

        # A window has no response, but a detach has one, which follows the deliveries that are on their way.
        self._unsent: list[QueueRequest] = [Window(limit_bytes=0), QueueDetach(segment_id=NO_SEGMENT_ID)]
        self.may_deliver = True
        self._is_finished = False
        self._wake = asyncio.Event()
        self.task = spawn(self._run(), name=f"old socket at {connection.welcome.node}")

    def send(self, frame: QueueRequest) -> None:
        self._unsent.append(frame)
        self._wake.set()

    def finish(self) -> None:
        """Close the connection after the frames that are queued."""
        self._is_finished = True
        self._wake.set()

    async def abort(self) -> None:
        self.task.cancel()
        await asyncio.gather(self.task, spawn(self._connection.close()), return_exceptions=True)

    async def _run(self) -> None:
        try:
            await race(self._send(), self._receive())
        except Exception as error:  # The current socket reports any error that concerns all nodes.
            logger.info("Lost the old connection to %s: %s", self._connection.welcome.node, repr(error))

        self._on_end(self)
        await self._connection.close()

    async def _send(self) -> None:
        while True:
            while self._unsent:
                frames, self._unsent = self._unsent, []
                await send_together(self._connection, frames)
            if self._is_finished:
                return

            self._wake.clear()
            await self._wake.wait()

    async def _receive(self) -> None:
        while True:
            frame = await self._connection.receive()
            if isinstance(frame, Detached) and frame.segment_id == NO_SEGMENT_ID:
                self.may_deliver = False
            self._on_frame(self, frame)
