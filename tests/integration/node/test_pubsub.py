"""Notifications between processes, with and without a reachable Valkey."""

import asyncio
import json
import logging
import os
import subprocess
import sys
import threading
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress

import pytest
import redis
from pytest_django.fixtures import Settings

from scalable import events
from scalable.node import pubsub
from scalable.node.notifier import notifier
from scalable.node.pubsub import DirectPublisher, LayerPublisher
from tests.support.processes import Sandbox

pytestmark = pytest.mark.core

SOON_SECONDS = 20.0


@pytest.fixture
async def subscribed(redis_url: str) -> AsyncIterator[None]:
    """Subscribe this process to notifications."""
    with redis.Redis.from_url(redis_url) as server, notifier.watch("any") as watch:
        task = asyncio.create_task(pubsub.run())
        await asyncio.wait_for(watch.wait(), SOON_SECONDS)  # Subscribing wakes all waiters.
        assert server.pubsub_numsub(pubsub.channel()) == [(pubsub.channel().encode(), 1)]
        yield
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task


def publish(redis_url: str, origin: str, *keys: str) -> None:
    with redis.Redis.from_url(redis_url) as server:
        server.publish(pubsub.channel(), json.dumps({"origin": origin, "keys": keys}))


async def test_remote_message_wakes_waiters(subscribed: None, redis_url: str) -> None:
    with notifier.watch("topic:1", "topic:2") as watch:
        await asyncio.to_thread(publish, redis_url, "another process", "topic:1", "unwatched")
        assert await asyncio.wait_for(watch.wait(), SOON_SECONDS) == {"topic:1"}


@pytest.mark.parametrize("strange", ["{", "[]", '{"origin": "x", "keys": [], "more": ' + "[" * 60_000])
async def test_malformed_json_is_ignored(subscribed: None, redis_url: str, strange: str) -> None:
    with notifier.watch("topic:1", "any") as watch, redis.Redis.from_url(redis_url) as server:
        server.publish(pubsub.channel(), strange)
        await asyncio.to_thread(publish, redis_url, "another process", "topic:1")
        assert await asyncio.wait_for(watch.wait(), SOON_SECONDS) == {"topic:1"}


@pytest.mark.nightly
async def test_other_process_notifies_on_both_paths(subscribed: None, sandbox: Sandbox) -> None:
    program = (
        "import django; django.setup()\n"
        "from scalable import events\n"
        "from scalable.node import pubsub\n"
        "pubsub.publish(events.TopicChanged(7, 'topic://a/b/c', 1))\n"
    )
    with notifier.watch("topic:7") as watch, notifier.watch("topology:7") as layer_watch:
        environment = {**os.environ, **sandbox.environment()}
        await asyncio.to_thread(
            subprocess.run, [sys.executable, "-c", program], env=environment, check=True, timeout=60
        )
        # The process flushed its notifications at exit.
        assert await asyncio.wait_for(watch.wait(), SOON_SECONDS) == {"topic:7"}
        assert await layer_watch.wait(SOON_SECONDS) == {"topology:7"}


async def test_message_with_wrong_schema_is_ignored(subscribed: None, redis_url: str) -> None:
    with redis.Redis.from_url(redis_url) as server, notifier.watch("topic:1") as watch:
        for odd in (b"\xff", b"[]", b'{"origin":"x"}', b'{"origin":"x","keys":7}'):
            server.publish(pubsub.channel(), odd)
        await asyncio.to_thread(publish, redis_url, "x", "topic:1")
        assert await asyncio.wait_for(watch.wait(), SOON_SECONDS) == {"topic:1"}


def test_unreachable_redis_does_not_block_publisher(
    settings: Settings, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings.SCALABLE_REDIS_URL = "redis://127.0.0.1:1/0"
    monkeypatch.setattr(pubsub, "PUBLISH_TIMEOUT_SECONDS", SOON_SECONDS)  # `close` waits this long.
    sending, offered = threading.Event(), threading.Event()
    released: list[bool] = []

    class StalledPublisher(DirectPublisher):
        def send(self, items: Sequence[str]) -> None:
            sending.set()
            released.append(offered.wait(SOON_SECONDS))
            super().send(items)

    publisher = StalledPublisher()
    with caplog.at_level(logging.WARNING):
        publisher.offer(["topic:first"])
        assert sending.wait(SOON_SECONDS)
        for number in range(10_000):
            publisher.offer([f"topic:{number}"])
        offered.set()
        publisher.close()
    assert released == [True, True]
    assert caplog.text.count("Cannot publish notifications") == 1


def test_pending_keys_are_bounded(settings: Settings) -> None:
    settings.SCALABLE_REDIS_URL = "redis://127.0.0.1:1/0"
    publisher = DirectPublisher()
    publisher.offer(f"topic:{number}" for number in range(pubsub.PENDING_KEYS_MAX * 2))
    assert publisher.pending <= pubsub.PENDING_KEYS_MAX
    publisher.close()


def test_local_waiters_are_notified_without_redis(settings: Settings) -> None:
    settings.SCALABLE_PUBSUB_ENABLED = False
    woken: list[bool | None] = []
    called = threading.Event()
    values = iter([None, True])

    def predicate() -> bool | None:
        called.set()
        return next(values)

    waiter = threading.Thread(
        target=lambda: woken.append(
            notifier.wait_blocking("topic:9", timeout_seconds=30, predicate=predicate)
        )
    )
    waiter.start()
    called.wait(SOON_SECONDS)
    pubsub.publish(events.TopicChanged(9, "topic://a/b/c", 1))
    waiter.join(SOON_SECONDS)
    assert woken == [True]


async def test_layer_publisher_replaces_stale_connection(subscribed: None, redis_url: str) -> None:
    publisher = LayerPublisher()
    with redis.Redis.from_url(redis_url) as server, notifier.watch("topology:1") as watch:
        for _ in range(2):
            before = {client["id"] for client in server.client_list()}
            await asyncio.to_thread(publisher.send, ["topology:1"])
            assert await watch.wait(SOON_SECONDS) == {"topology:1"}
            for client_id in {client["id"] for client in server.client_list()} - before:
                server.client_kill_filter(_id=client_id)
    await asyncio.to_thread(publisher.close)
