"""Limits and fairness when a namespace is watched with many different filters."""

from typing import Any

import pytest
from pytest_django.fixtures import Settings

from scalable.domain.errors import TooManyRequests
from scalable.node.watch import namespaces as module
from scalable.node.watch.namespaces import NamespaceFeeds
from scalable.services.topics import watch
from scalable.wire.frames import Hello, WatchTopics, encode
from tests.support.ws.namespace_feeds import (
    LIMIT_SECONDS,
    SPACE,
    Listener,
    join,
    no_polling,
    open_session,
    reads,
)
from tests.support.ws.namespace_watcher import create
from tests.support.ws.peers import run_sync

__all__ = ["no_polling", "reads"]
_services = {name: getattr(watch, name) for name in ("topic_list", "changes_since")}


async def test_total_filter_size_is_limited(no_polling: None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "FILTER_BYTES_MAX", 20)
    registry, one, other, third = NamespaceFeeds(), Listener(), Listener(), Listener()
    feed = join(registry, one, team="red")
    join(registry, other, team="red", site="")
    with pytest.raises(TooManyRequests):
        join(registry, third, team="red")
    registry.leave(third, feed)
    registry.leave(other, feed)
    join(registry, third, team="red")
    await third.until()
    for each in (one, third):
        registry.leave(each, feed)


async def test_exceeding_filter_limit_closes_socket(
    no_polling: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "FILTER_BYTES_MAX", 1)
    session = open_session()
    await session.send(type="websocket.connect")
    for frame in (Hello(protocol=3), WatchTopics(filters={"team": "red"})):
        await session.send(type="websocket.receive", text=encode(frame))
    while (sent := await session.receive(LIMIT_SECONDS))["type"] != "websocket.close":
        pass
    assert (sent["code"], sent["reason"]) == (4429, "too_many_requests")
    await session.send(type="websocket.disconnect", code=4429)
    await session.ended()
    assert len(module.namespace_feeds) == 0


async def test_new_filters_do_not_starve_existing_watchers(
    no_polling: None, reads: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "MAX_LOADS_PER_REFRESH", 2)
    registry, old = NamespaceFeeds(), Listener()
    feed = join(registry, old)
    await old.until()
    reads.clear()
    filtered = [Listener() for _ in range(5)]
    for number, each in enumerate(filtered):
        join(registry, each, site=str(number))
    join(registry, unfiltered := Listener())
    await unfiltered.until()
    assert reads.count("topic_list") <= 2  # The first new lists may already be loading.
    for each in filtered:
        await each.until()
    assert reads.count("topic_list") == 5
    assert "topic_list topic_list topic_list" not in " ".join(reads)
    for each in (old, unfiltered, *filtered):
        registry.leave(each, feed)


async def test_all_stale_lists_reload_despite_failure(
    no_polling: None, settings: Settings, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings.SCALABLE_WATCH_RESYNC_SECONDS = 0.05
    registry, listeners = NamespaceFeeds(), [Listener() for _ in range(3)]
    for listener, site in zip(listeners, "abc", strict=True):
        feed = join(registry, listener, site=site)
        await listener.until()
    fails = iter([False, True])

    def changes_since(**_: object) -> None:
        """Simulate a pruned change log once."""
        monkeypatch.setattr(watch, "changes_since", _services["changes_since"])

    def topic_list(**arguments: Any) -> Any:
        if next(fails, False):
            raise OSError("database unavailable")
        return _services["topic_list"](**arguments)

    monkeypatch.setattr(watch, "changes_since", changes_since)
    monkeypatch.setattr(watch, "topic_list", topic_list)
    names = [await run_sync(create, SPACE, f"t-{site}", site=site) for site in "abc"]
    for listener, name in zip(listeners, names, strict=True):
        await listener.until(name)
        registry.leave(listener, feed)
