"""Commit splits and wait until topology watchers have received them."""

import asyncio
import threading
from collections.abc import Coroutine
from typing import Any, Self, TypeVar

from django.db import transaction

from bench.listeners import ListenerGroup
from launch.sandbox import LiveNode
from scalable import events
from scalable.domain.names import TopicName
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.topics import topics as metadata
from scalable.wire.frames import PROTOCOL_VERSION, Hello, encode

T = TypeVar("T")

ACTOR = "bench"
LIMIT_SECONDS = 120.0
HELLO = encode(Hello(protocol=PROTOCOL_VERSION, session_id="bench"))


class Loop:
    """Runs the clients' event loop in a background thread."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(LIMIT_SECONDS)


def commit_split(name: TopicName) -> None:
    """Commit the layout change for a split of the widest segment, skipping the operation's other steps."""
    with transaction.atomic():
        topic = metadata.lock(name)
        widest = max(topic.layout.active, key=lambda segment: segment.hash_range.size)
        plan = topic.layout.plan_split(widest.segment_id)
        layout = topic.layout.reserve(plan).apply(plan, now_ms=milliseconds(database_now()))
        revision = metadata.write_layout(topic, layout)
        events.publish(events.TopicChanged(topic.incarnation, str(name), revision))


def watch_url(node: LiveNode, name: TopicName) -> str:
    return f"{node.socket_url}/ws/v2/scalable/lookup/{name.path}"


def split_and_wait(name: TopicName, listeners: ListenerGroup, size: int, loop: Loop) -> int:
    """Commit a split, wait for all watchers and return the frame size in bytes."""
    listeners.expect(size)
    commit_split(name)
    return loop.run(listeners.wait())
