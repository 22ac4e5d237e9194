"""Namespace feeds share reads, miss no change and release their resources."""

import asyncio
from functools import partial
from typing import Any

import pytest
from pytest_django.fixtures import Settings

from scalable.domain.errors import TooManyRequests
from scalable.domain.names import NamespaceName
from scalable.domain.topics import hash_topic_list
from scalable.node.notifier import notifier
from scalable.node.watch import namespaces as module
from scalable.node.watch.namespaces import NamespaceFeeds, namespace_feeds
from scalable.services.topics import namespaces, watch
from scalable.wire.frames import Hello, TopicsDiff, TopicsSnapshot, WatchTopics, encode
from tests.support.internals import is_watched
from tests.support.ws.communicator import Session
from tests.support.ws.namespace_feeds import (
    LIMIT_SECONDS,
    NEVER_SECONDS,
    SPACE,
    Listener,
    _services,
    join,
    no_polling,
    open_session,
    reads,
)
from tests.support.ws.namespace_watcher import create, delete
from tests.support.ws.peers import run_sync
from tests.support.ws.stalled_peer import StalledPeer

__all__ = ["no_polling", "reads"]

WATCHERS = 200
MANY = 600


async def assert_no_waiters() -> None:
    """Assert that all notifier subscriptions end within a few loop iterations."""
    for _ in range(100):
        if not is_watched(notifier):
            return
        await asyncio.sleep(0)
    raise AssertionError("the notifier still has waiters")


async def test_change_during_first_read_is_not_missed(
    no_polling: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    pending = [partial(create, SPACE, "gap")]

    def held_back(**arguments: Any) -> Any:
        found = _services["topic_list"](**arguments)
        while pending:
            pending.pop()()
        return found

    monkeypatch.setattr(watch, "topic_list", held_back)
    registry, listener = NamespaceFeeds(), Listener()
    feed = join(registry, listener)
    await listener.until("topic://public/default/gap")
    registry.leave(listener, feed)


async def test_watchers_share_one_read(no_polling: None, reads: list[str]) -> None:
    first = await run_sync(create, SPACE, "first")
    registry = NamespaceFeeds()
    listeners = [Listener() for _ in range(WATCHERS)]
    feeds = {join(registry, each) for each in listeners}
    assert (len(registry), len(feeds)) == (1, 1)
    for each in listeners:
        await each.until(first)
    assert reads == ["topic_list"]
    second = await run_sync(create, SPACE, "second")
    for each in listeners:
        await each.until(first, second)
    assert reads == ["topic_list", "changes_since"]
    (feed,) = feeds
    for each in listeners:
        registry.leave(each, feed)
    assert len(registry) == 0


async def test_different_filters_share_change_log_read(no_polling: None, reads: list[str]) -> None:
    registry, everything, red = NamespaceFeeds(), Listener(), Listener()
    first = await run_sync(create, SPACE, "first", team="red")
    feed = join(registry, everything)
    assert join(registry, red, team="red") is feed
    await everything.until(first)
    await red.until(first)
    reads.clear()
    second = await run_sync(create, SPACE, "second", team="blue")
    await everything.until(first, second)
    assert reads == ["changes_since"]
    third = await run_sync(create, SPACE, "third", team="red")
    await red.until(first, third)
    assert [frame.added for frame in red.frames if isinstance(frame, TopicsDiff)] == [[third]]
    registry.leave(everything, feed)
    registry.leave(red, feed)


async def test_late_watcher_gets_current_list(no_polling: None) -> None:
    registry, early, late, same = NamespaceFeeds(), Listener(), Listener(), Listener()
    first = await run_sync(create, SPACE, "first")
    feed = join(registry, early)
    await early.until(first)
    second = await run_sync(create, SPACE, "second")
    join(registry, late)
    join(registry, same, known_hash=hash_topic_list([first, second]))
    await late.until(first, second)
    await early.until(first, second)
    assert not same.frames  # Its hash matches.
    await run_sync(delete, SPACE, "first")
    await late.until(second)
    await early.until(second)
    assert [frame.generation for frame in same.frames] == [1]
    for each in (early, late, same):
        registry.leave(each, feed)


async def test_feed_is_removed_after_last_watcher(no_polling: None) -> None:
    registry, one, other = NamespaceFeeds(), Listener(), Listener()
    feed = join(registry, one)
    join(registry, other, team="red")
    registry.leave(one, feed)
    registry.leave(one, feed)  # Leaving is idempotent.
    assert (len(registry), len(feed)) == (1, 1)
    registry.leave(other, feed)
    assert (len(registry), len(feed)) == (0, 0)
    await assert_no_waiters()


async def test_recreated_namespace_gets_new_feed(no_polling: None) -> None:
    space = NamespaceName("public", "passing")
    await run_sync(namespaces.create_namespace, tenant="public", namespace="passing")
    only = await run_sync(create, str(space), "only")
    registry, one, late = NamespaceFeeds(), Listener(), Listener()
    feed = registry.join(one, name=space, filters={}, known_hash=None)
    await one.until(only)
    await run_sync(
        namespaces.delete_namespace, tenant="public", namespace="passing", force=True, actor="test"
    )
    assert getattr(await one.until_failed(), "code", None) == "namespace_not_found"
    await run_sync(namespaces.create_namespace, tenant="public", namespace="passing")
    again = registry.join(late, name=space, filters={}, known_hash=None)
    assert again is not feed
    await late.until()
    registry.leave(one, feed)
    assert len(registry) == 1
    registry.leave(late, again)
    assert len(registry) == 0
    await assert_no_waiters()


async def test_reloaded_list_is_sent_as_diff(no_polling: None, monkeypatch: pytest.MonkeyPatch) -> None:
    first = await run_sync(create, SPACE, "first")
    registry, listener = NamespaceFeeds(), Listener()
    feed = join(registry, listener)
    await listener.until(first)
    monkeypatch.setattr(watch, "changes_since", lambda **_: None)
    await run_sync(delete, SPACE, "first")
    await run_sync(create, SPACE, "first")
    second = await run_sync(create, SPACE, "second")
    await listener.until(first, second)
    diffs = [frame for frame in listener.frames if isinstance(frame, TopicsDiff)]
    assert first in {name for frame in diffs for name in frame.removed}  # It was recreated.
    registry.leave(listener, feed)


async def test_failed_read_is_retried(
    no_polling: None, settings: Settings, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    settings.SCALABLE_WATCH_RESYNC_SECONDS = 0.05
    first = await run_sync(create, SPACE, "first")
    failures = [ConnectionError("out of reach")] * 2

    def failing(**arguments: Any) -> Any:
        if failures:
            raise failures.pop()
        return _services["topic_list"](**arguments)

    monkeypatch.setattr(watch, "topic_list", failing)
    registry, listener = NamespaceFeeds(), Listener()
    feed = join(registry, listener)
    await listener.until(first)
    assert caplog.text.count("Cannot read the topics") == 2
    registry.leave(listener, feed)


async def test_no_frame_is_larger_than_the_limit(no_polling: None, settings: Settings) -> None:
    settings.SCALABLE_MAX_FRAME_BYTES = 1_024
    names = [await run_sync(create, SPACE, f'{number}"\\' + "ä" * 50) for number in range(12)]
    registry, listener = NamespaceFeeds(), Listener()
    feed = join(registry, listener)
    await listener.until(*names)
    assert len(listener.frames) > 3
    assert [frame.remaining for frame in listener.frames if isinstance(frame, TopicsSnapshot)] == list(
        reversed(range(len(listener.frames)))
    )
    assert max(len(encode(frame).encode()) for frame in listener.frames) <= 1_024
    registry.leave(listener, feed)


async def test_total_list_size_is_limited(no_polling: None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_CACHED_NAMES", 3)
    names = [await run_sync(create, SPACE, f"t{number}", team="red") for number in range(2)]
    registry, one, other, small = NamespaceFeeds(), Listener(), Listener(), Listener()
    feed = join(registry, one)
    await one.until(*names)
    join(registry, other, team="red")
    assert isinstance(await other.until_failed(), TooManyRequests)
    registry.leave(other, feed)
    join(registry, small, team="blue")
    await small.until()
    assert one.error is small.error is None
    for each in (one, small):
        registry.leave(each, feed)


async def greet(session: Session) -> None:
    await session.send(type="websocket.connect")
    await session.send(type="websocket.receive", text=encode(Hello(protocol=3)))
    await session.send(type="websocket.receive", text=encode(WatchTopics()))


@pytest.mark.nightly
async def test_slow_reader_is_closed_without_blocking_others(no_polling: None, settings: Settings) -> None:
    settings.SCALABLE_SOCKET_SEND_SECONDS = NEVER_SECONDS
    settings.SCALABLE_WATCH_QUEUE_FRAMES = 4
    other, peer = Listener(), StalledPeer(f"topics/{SPACE}")
    feed = join(namespace_feeds, other)
    await greet(peer.session)
    await other.until()
    names: list[str] = []
    for number in range(20):
        names.append(await run_sync(create, SPACE, f"t{number}"))
        await other.until(*names)
    peer.flowing.set()
    await asyncio.wait_for(peer.closed.wait(), LIMIT_SECONDS)
    assert (peer.sent[-1]["code"], peer.sent[-1]["reason"]) == (4408, "reader_too_slow")
    await peer.session.send(type="websocket.disconnect", code=4408)
    await peer.session.ended()
    namespace_feeds.leave(other, feed)
    assert len(namespace_feeds) == 0


@pytest.mark.nightly
@pytest.mark.slow
async def test_closed_watches_leak_nothing(no_polling: None, reads: list[str]) -> None:
    name = await run_sync(create, SPACE, "there")
    stays = Listener()
    feed = join(namespace_feeds, stays)
    await stays.until(name)
    tasks = len(asyncio.all_tasks())
    for begun in range(0, MANY, 100):
        sessions = [open_session() for _ in range(100)]
        for session in sessions:
            await greet(session)
        for session in sessions[begun % 3 :: 3]:
            while "topics_snapshot" not in str(await session.receive(LIMIT_SECONDS)):
                pass
        for session in sessions:
            await session.send(type="websocket.disconnect", code=1000)
            await session.ended()
    assert (len(namespace_feeds), len(feed)) == (1, 1)
    assert len(asyncio.all_tasks()) <= tasks
    reads.clear()
    second = await run_sync(create, SPACE, "second")
    await stays.until(name, second)
    assert reads == ["changes_since"]
    namespace_feeds.leave(stays, feed)
    assert len(namespace_feeds) == 0
    await assert_no_waiters()
