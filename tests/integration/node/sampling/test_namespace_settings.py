"""The sampler applies namespace policy changes immediately."""

import asyncio
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager, suppress
from typing import Any, cast

import pytest

from scalable.domain.names import NamespaceName, TopicName
from scalable.node import sampling
from scalable.node.executor import Call
from scalable.node.notifier import notifier
from scalable.node.sampling import SamplePublisher, Sampler
from scalable.services import policies
from scalable.services.messages import load_samples
from scalable.services.messages.load_samples import TopicSampling
from scalable.services.topics import lifecycle as topics
from scalable.services.topics import namespaces
from scalable.services.topics.lifecycle import TopicRecord
from scalable.wire.frames import Publish
from scalable.wire.records.batch import Record, decode_header, encode_batch
from tests.support.internals import is_watched
from tests.support.waiting import eventually
from tests.support.ws.peers import run_sync
from tools.sandbox import LiveNode

SOON_SECONDS = 25.0
HOUR_SECONDS = 3_600
BATCH = encode_batch([Record(None, b"")], published_at_ms=1)
HOURLY = {"loadReportIntervalSeconds": HOUR_SECONDS, "rateWindowSeconds": HOUR_SECONDS}
QUICK = {"loadReportIntervalSeconds": 0.2, "rateWindowSeconds": 2}


class Watcher:
    """Runs a sampler against the real services and records the settings it reads."""

    def __init__(self) -> None:
        self.sampler = Sampler()
        self._feed = SamplePublisher(node_id="watcher")
        self._reads: asyncio.Queue[TopicSampling | None] = asyncio.Queue()

    def count(self, *counted: TopicRecord) -> None:
        """Count a message of each of these topics."""
        for topic in counted:
            publish = Publish(request_id=1, segment_id=0, restart=False, batch=BATCH)
            self.sampler.count_in(topic.name, topic.incarnation, publish, decode_header(BATCH))

    async def until(self, intervals_ms: dict[int, int]) -> list[int]:
        """Wait until the sampler has read these intervals. Return the topics that it read."""
        read: dict[int, int] = {}
        incarnations = []
        async with asyncio.timeout(SOON_SECONDS):
            while read != intervals_ms:
                topic = await self._reads.get()
                assert topic is not None
                read[topic.incarnation] = topic.interval_ms
                incarnations.append(topic.incarnation)
        return incarnations

    async def read(self) -> int | None:
        """Wait for the sampler's next read and return the topic's incarnation."""
        topic = await self._reads.get()
        return None if topic is None else topic.incarnation

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        task = asyncio.create_task(self.sampler.run(self._feed, cast(Call, self._call)))
        try:
            yield
        finally:
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task

    async def _call(self, function: Callable[..., Any], **kwargs: Any) -> Any:
        found = await run_sync(function, **kwargs)
        if function is load_samples.topic_sampling:
            for key in kwargs["incarnations"]:
                self._reads.put_nowait(found.get(key))
        return found


def make(namespace: str, count: int) -> list[TopicRecord]:
    """Make a namespace whose topics are sampled once an hour."""
    namespaces.create_namespace(tenant="public", namespace=namespace)
    set_policy(namespace, HOURLY)
    names = [TopicName("public", namespace, f"topic-{number}") for number in range(count)]
    return [topics.create_topic(name=name, initial_segments=1, actor="test") for name in names]


def set_policy(namespace: str, override: dict[str, Any]) -> None:
    policies.set_auto_scale_policy(scope=NamespaceName("public", namespace), override=override)


def remove_policy(namespace: str) -> None:
    policies.remove_auto_scale_policy(scope=NamespaceName("public", namespace))


def intervals(found: Collection[TopicRecord], milliseconds: int) -> dict[int, int]:
    return dict.fromkeys((topic.incarnation for topic in found), milliseconds)


@pytest.mark.nightly
async def test_namespace_policy_change_refreshes_its_topics(
    live_node: LiveNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sampling, "REFRESH_BATCH_SIZE", 2)
    ours, others = await run_sync(make, "ours", 5), await run_sync(make, "others", 1)
    watcher = Watcher()
    watcher.count(*others, *ours)
    async with watcher.running():
        await watcher.until(intervals([*ours, *others], HOUR_SECONDS * 1_000))
        await run_sync(set_policy, "ours", QUICK)
        incarnations = await watcher.until(intervals(ours, 200))
        await run_sync(remove_policy, "ours")
        incarnations += await watcher.until(intervals(ours, 10_000))
        assert len(incarnations) == 2 * len(ours), "each affected topic is read once per change"
        await run_sync(set_policy, "others", QUICK)
        assert await watcher.until(intervals(others, 200)) == [others[0].incarnation]


@pytest.mark.nightly
async def test_restart_picks_up_missed_changes(live_node: LiveNode) -> None:
    ours = await run_sync(make, "ours", 2)
    watcher = Watcher()
    watcher.count(*ours)
    async with watcher.running():
        await watcher.until(intervals(ours, HOUR_SECONDS * 1_000))
    await run_sync(set_policy, "ours", QUICK)
    async with watcher.running():
        await watcher.until(intervals(ours, 200))
        await run_sync(set_policy, "ours", HOURLY)
        await watcher.until(intervals(ours, HOUR_SECONDS * 1_000))
    assert not is_watched(notifier)


async def is_unwatched() -> bool:
    return not is_watched(notifier)


@pytest.mark.nightly
async def test_empty_namespace_is_unwatched(live_node: LiveNode) -> None:
    (topic,) = await run_sync(make, "ours", 1)
    watcher = Watcher()
    watcher.count(topic)
    async with watcher.running():
        await watcher.until(intervals([topic], HOUR_SECONDS * 1_000))
        await run_sync(topics.delete_topic, name=topic.name, actor="test")
        assert await eventually(is_unwatched)


class DeletingWatcher(Watcher):
    """Deletes each topic right after the sampler first reads it."""

    async def _call(self, function: Callable[..., Any], **kwargs: Any) -> Any:
        found = await super()._call(function, **kwargs)
        for topic in found.values() if function is load_samples.topic_sampling else ():
            assert is_watched(notifier)
            await run_sync(topics.delete_topic, name=topic.name, actor="test")
        return found


@pytest.mark.nightly
async def test_namespace_is_unwatched_if_topic_is_deleted_between_reads(live_node: LiveNode) -> None:
    (topic,) = await run_sync(make, "ours", 1)
    watcher = DeletingWatcher()
    watcher.count(topic)
    async with watcher.running():
        async with asyncio.timeout(SOON_SECONDS):
            assert await watcher.read() == topic.incarnation
            assert await watcher.read() is None
        assert await eventually(is_unwatched)
