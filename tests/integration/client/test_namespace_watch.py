"""Namespace watch updates and reconnection."""

import asyncio
import logging
import re

import pytest
from websockets.asyncio.server import ServerConnection, serve

from scalable.client import Admin, AsyncNamespaceWatch, ServiceAddress, TopicsChange
from scalable.client.watch import GenerationGap, TopicsFeed
from scalable.domain.errors import Forbidden, InvalidName, NamespaceNotFound
from scalable.domain.names import TopicName
from scalable.domain.topics import hash_topic_list
from scalable.services.access.authorization import mint_token
from scalable.wire.frames import (
    PROTOCOL_VERSION,
    NamespaceClientFrame,
    TopicsDiff,
    TopicsSnapshot,
    WatchTopics,
    Welcome,
    decode,
    decoder,
    encode,
)
from tests.support.client.proxy import TcpProxy
from tests.support.processes import LiveNode

WAIT_SECONDS = 60
CUTS = 6
FIRST_WAIT_SECONDS = 0.05


def topic_name(name: str) -> TopicName:
    return TopicName("public", "default", name)


async def wait_for_topics(watch: AsyncNamespaceWatch, *names: str) -> None:
    await watch.wait_for(lambda topics: topics == {topic_name(name) for name in names}, WAIT_SECONDS)


@pytest.mark.nightly
async def test_watch_tracks_changes_across_reconnects(
    live_node: LiveNode, admin: Admin, caplog: pytest.LogCaptureFixture
) -> None:
    """A reconnect reports no spurious change and resets the backoff."""
    caplog.set_level(logging.INFO, logger="scalable.client")
    admin.create_topic(topic_name("red"), properties={"team": "red"})
    admin.create_topic(topic_name("blue"), properties={"team": "blue"})
    changes: list[TopicsChange] = []
    async with TcpProxy(live_node.url) as proxy:
        watch = AsyncNamespaceWatch(
            ServiceAddress(proxy.url, live_node.admin_token),
            "public/default",
            properties={"team": "red"},
            on_change=changes.append,
        )
        async with watch:
            assert watch.topics == {topic_name("red")}
            for cut in range(CUTS):
                proxy.cut()
                async with asyncio.timeout(WAIT_SECONDS):
                    while proxy.connections < cut + 2 or caplog.text.count("retrying in") <= cut:  # noqa: ASYNC110
                        await asyncio.sleep(0.01)
                admin.set_properties(topic_name("blue"), {"team": "red" if cut % 2 == 0 else "blue"})
                await wait_for_topics(watch, *(("red", "blue") if cut % 2 == 0 else ("red",)))
            waits = [float(text) for text in re.findall(r"retrying in ([\d.]+) s", caplog.text)]
            assert len(waits) >= CUTS
            assert max(waits) <= FIRST_WAIT_SECONDS
            assert len(changes) == 1 + CUTS  # the snapshot, then one change per reconnect
            proxy.pause_responses()
            proxy.cut()
            admin.create_topic(topic_name("third"), properties={"team": "red"})
            proxy.resume_responses()
            await wait_for_topics(watch, "red", "third")
    assert changes[-1] == TopicsChange(removed=(), added=(topic_name("third"),))


async def test_invalid_or_forbidden_namespace_is_rejected(live_node: LiveNode) -> None:
    address = ServiceAddress(live_node.url, live_node.admin_token)
    with pytest.raises(NamespaceNotFound):
        await AsyncNamespaceWatch(address, "public/nowhere").start()
    unauthorized = ServiceAddress(live_node.url, mint_token(role="unauthorized"))
    with pytest.raises(Forbidden):
        await AsyncNamespaceWatch(unauthorized, "public/default").start()
    with pytest.raises(InvalidName):
        AsyncNamespaceWatch(address, "public")


def test_missing_update_is_detected() -> None:
    with pytest.raises(GenerationGap):
        TopicsFeed(set()).take(TopicsSnapshot(generation=2, remaining=0, topics=[]))
    for remaining, generation in ((0, 3), (0, 1), (1, 2)):
        feed = TopicsFeed(set())
        feed.take(TopicsSnapshot(generation=1, remaining=remaining, topics=[]))
        with pytest.raises(GenerationGap):
            feed.take(TopicsDiff(generation=generation, removed=[], added=[]))


def test_snapshot_applies_only_when_complete() -> None:
    names = {"topic://a/b/old"}
    feed = TopicsFeed(names)
    assert feed.take(TopicsSnapshot(generation=1, remaining=1, topics=["topic://a/b/1"])) is None
    assert names == {"topic://a/b/old"}
    change = feed.take(TopicsSnapshot(generation=2, remaining=0, topics=["topic://a/b/2"]))
    assert change == TopicsChange(
        removed=(TopicName("a", "b", "old"),), added=(TopicName("a", "b", "1"), TopicName("a", "b", "2"))
    )
    again = feed.take(TopicsDiff(generation=3, removed=["topic://a/b/1"], added=["topic://a/b/1"]))
    assert again is not None
    assert again.removed == again.added == (TopicName("a", "b", "1"),)
    assert names == {"topic://a/b/1", "topic://a/b/2"}


async def test_gap_triggers_reconnect() -> None:
    """On reconnect, the watch sends the hash of its current list."""
    frames = decoder(NamespaceClientFrame)
    hashes: list[str | None] = []
    topics = [["topic://public/default/a"], ["topic://public/default/a", "topic://public/default/b"]]

    async def handler(socket: ServerConnection) -> None:
        await socket.recv()
        limits = Welcome(protocol=PROTOCOL_VERSION, node="", max_frame_bytes=1, max_message_bytes=1)
        await socket.send(encode(limits))
        watch = decode(frames, await socket.recv())
        assert isinstance(watch, WatchTopics)
        hashes.append(watch.hash)
        await socket.send(encode(TopicsSnapshot(generation=1, remaining=0, topics=topics[len(hashes) - 1])))
        if len(hashes) == 1:
            await socket.send(
                encode(TopicsDiff(generation=3, removed=[], added=["topic://public/default/c"]))
            )
        await socket.wait_closed()

    async with serve(handler, "127.0.0.1", 0, subprotocols=["scalable.v1"]) as server:  # type: ignore[list-item]
        port = next(iter(server.sockets)).getsockname()[1]
        async with AsyncNamespaceWatch(
            ServiceAddress(f"http://127.0.0.1:{port}", "token"), "public/default"
        ) as watch:
            await wait_for_topics(watch, "a", "b")
    assert hashes == [None, hash_topic_list(topics[0])]
