"""Listen to a node's namespace feeds in the test process."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from functools import partial
from typing import Any

import pytest
from pytest_django.fixtures import Settings

from scalable.asgi import socket_application
from scalable.client.watch import TopicsFeed
from scalable.domain.names import NamespaceName
from scalable.node.runtime import node
from scalable.node.watch.namespaces import NamespaceFeed, NamespaceFeeds, NumberedFrame
from scalable.services.access.authorization import mint_token
from scalable.services.topics import watch
from scalable.wire.frames import ServerFrame, TopicsDiff, TopicsSnapshot, decode, decoder
from tests.support.ws.communicator import Session, socket_scope

SPACE = "public/default"
NAME = NamespaceName.parse(SPACE)
LIMIT_SECONDS = 30.0
NEVER_SECONDS = 3_600
_decoder = decoder(ServerFrame)


class Listener:
    """A watcher in memory."""

    def __init__(self) -> None:
        self.names: set[str] = set()
        self.frames: list[TopicsSnapshot | TopicsDiff] = []
        self.error: BaseException | None = None
        self._feed = TopicsFeed(self.names)
        self._changed = asyncio.Event()

    def push_update(self, frames: Sequence[NumberedFrame]) -> None:
        for frame in frames:
            read = decode(_decoder, frame.text(len(self.frames) + 1))
            assert isinstance(read, TopicsSnapshot | TopicsDiff)
            self.frames.append(read)
            self._feed.take(read)
        self._changed.set()

    def fail(self, error: BaseException) -> None:
        self.error = error
        self._changed.set()

    async def until(self, *names: str) -> None:
        """Wait until the list contains exactly these names."""
        async with asyncio.timeout(LIMIT_SECONDS):
            while not self.frames or self.names != set(names):
                self._changed.clear()
                await self._changed.wait()

    async def until_failed(self) -> BaseException:
        async with asyncio.timeout(LIMIT_SECONDS):
            while self.error is None:
                self._changed.clear()
                await self._changed.wait()
        return self.error


def join(
    registry: NamespaceFeeds, listener: Listener, known_hash: str | None = None, **filters: str
) -> NamespaceFeed:
    return registry.join(listener, name=NAME, filters=filters, known_hash=known_hash)


@pytest.fixture
async def no_polling(transactional_db: None, redis_url: str, settings: Settings) -> AsyncIterator[None]:
    """Disable polling, so that a missed notification makes the test time out."""
    settings.SCALABLE_WATCH_RESYNC_SECONDS = NEVER_SECONDS
    yield
    await node.stop()


@pytest.fixture
def reads(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Record the names of the services that feeds call."""
    seen: list[str] = []
    for service in ("topic_list", "changes_since"):
        monkeypatch.setattr(watch, service, partial(_record_call, seen, service))
    return seen


_services = {name: getattr(watch, name) for name in ("topic_list", "changes_since")}


def _record_call(seen: list[str], service: str, **arguments: Any) -> Any:
    found = _services[service](**arguments)
    seen.append(service)
    return found


def open_session() -> Session:
    headers = {"authorization": f"Bearer {mint_token(role='admin')}"}
    scope = socket_scope(f"/ws/v2/scalable/topics/{SPACE}", headers=headers, subprotocols=[])
    return Session(socket_application, scope)
