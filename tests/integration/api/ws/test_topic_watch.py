"""The topic watch on real nodes. The test process commits the changes."""

import asyncio
import uuid

import pytest
import redis
from django.db import transaction
from pytest_django.fixtures import Settings

from scalable.client import AsyncProducer
from scalable.client.watch import Topology
from scalable.domain.names import TopicName
from scalable.services import policies
from scalable.services.controller import sessions as controller
from scalable.services.operations import requests as operation_requests
from scalable.services.topics import lifecycle as topics
from scalable.wire.frames import (
    PROTOCOL_VERSION,
    Attach,
    ErrorFrame,
    Hello,
    Snapshot,
    TopicDeletedFrame,
)
from tests.support.leaders import make_leader
from tests.support.ws.peers import raw_socket, run_sync, wait_until_subscribed
from tests.support.ws.topic_watcher import (
    ACTOR,
    create,
    create_with_history,
    grown_layout,
    lookup_path,
    merge,
    split,
    watching,
)
from tools.sandbox import LiveNode, ProcessFactory

NAME = TopicName("public", "default", "watched")
HEAL_SECONDS = 20.0
NEVER = "3600"


def policy_source(topology: Topology, field: str) -> object:
    """Return the level that sets a field of the effective policy."""
    assert topology.detail is not None
    sources = topology.detail.policy["sources"]
    assert isinstance(sources, dict)
    return sources[field]


async def test_snapshot_is_followed_by_deltas(live_node: LiveNode) -> None:
    await run_sync(create, NAME, segments=2)
    async with watching(live_node, NAME, session_id="mine") as watcher:
        assert [segment.nodeUrl for segment in watcher.topology.active] == [live_node.url] * 2
        await run_sync(split, NAME, 0)
        topology = await watcher.until_epoch(1)
        assert [segment.segmentId for segment in topology.active] == [2, 3, 1]
        assert (topology.segments[0].state, topology.segments[0].nodeUrl) == ("SEALED", None)
        (delta,) = watcher.deltas  # Intermediate phases do not change the layout.
        assert delta.session_id == "mine"
        assert [segment.segmentId for segment in delta.segments] == [0, 2, 3]


@pytest.mark.nightly
async def test_any_node_serves_the_watch(processes: ProcessFactory) -> None:
    await run_sync(create, NAME)
    nodes = [processes.node(), processes.node()]
    async with watching(nodes[0], NAME) as one, watching(nodes[1], NAME) as other:
        await run_sync(split, NAME, 0)
        assert (await one.until_epoch(1)).epoch == (await other.until_epoch(1)).epoch


@pytest.mark.nightly
async def test_leader_changes_are_sent(live_node: LiveNode) -> None:
    await run_sync(create, NAME)
    leader = uuid.uuid4()
    async with watching(live_node, NAME) as watcher:
        assert watcher.topology.controller_url is None
        await run_sync(controller.heartbeat_node, node_id=leader, url="https://leader.example:8443")
        await run_sync(make_leader, "https://leader.example:8443", NAME)
        topology = await watcher.until(lambda topology: topology.controller_url is not None)
        assert topology.controller_url == topology.controller_url_tls == "https://leader.example:8443"
        assert topology.term == 1
        await run_sync(controller.remove_node, node_id=leader)
        await watcher.until(lambda topology: topology.controller_url is None, within_seconds=HEAL_SECONDS)


async def test_full_detail_includes_operations_and_policy(live_node: LiveNode) -> None:
    await run_sync(create, NAME)
    async with watching(live_node, NAME, detail="full") as watcher:
        assert watcher.topology.detail is not None
        assert watcher.topology.detail.operations == []
        assert not watcher.topology.detail.loadKnown
        operation = await run_sync(operation_requests.request_split, name=NAME, segment_id=0, actor=ACTOR)
        seen = await watcher.until(lambda topology: bool(topology.detail and topology.detail.operations))
        assert seen.detail is not None
        assert seen.detail.operations[0]["operationId"] == operation.operation_id
        assert seen.detail.operations[0]["phase"] == "PLANNED"
        await run_sync(policies.set_auto_scale_policy, scope=NAME, override={"maxSegments": 7})
        await watcher.until(lambda topology: policy_source(topology, "maxSegments") == "topic")


@pytest.mark.nightly
async def test_layout_watch_omits_detail_changes(live_node: LiveNode) -> None:
    await run_sync(create, NAME)
    async with watching(live_node, NAME) as watcher:
        assert watcher.topology.detail is None
        await run_sync(policies.set_auto_scale_policy, scope=NAME, override={"maxSegments": 7})
        await run_sync(operation_requests.request_split, name=NAME, segment_id=0, actor=ACTOR)
        assert await watcher.stays_silent(1.0)


@pytest.mark.nightly
async def test_close_frame_closes_normally(live_node: LiveNode) -> None:
    await run_sync(create, NAME)
    async with watching(live_node, NAME) as watcher:
        await watcher.peer.send_raw('{"type":"close"}')
        assert await watcher.peer.close_code() == 1000


async def test_unknown_topic_closes(live_node: LiveNode) -> None:
    async with raw_socket(live_node, lookup_path(NAME)) as peer:
        await peer.send(Hello(protocol=PROTOCOL_VERSION))
        assert (await peer.wait_for(ErrorFrame)).code == "topic_not_found"
        assert await peer.close_code() == 4404


async def test_watch_does_not_follow_recreated_topic(live_node: LiveNode) -> None:
    first = await run_sync(create, NAME)
    async with watching(live_node, NAME) as watcher:
        await run_sync(topics.delete_topic, name=NAME, actor=ACTOR)
        second = await run_sync(create, NAME)
        gone = await watcher.next()
        assert gone == TopicDeletedFrame(topic=str(NAME), incarnation=first.incarnation)
        assert await watcher.peer.close_code() == 4410
    async with watching(live_node, NAME) as watcher:
        assert watcher.topology.incarnation == second.incarnation


@pytest.mark.nightly
async def test_frame_of_other_endpoint_closes(live_node: LiveNode) -> None:
    await run_sync(create, NAME)
    async with watching(live_node, NAME) as watcher:
        await watcher.peer.send(Attach(segment_id=0, generation=0, permits=1))
        assert (await watcher.peer.wait_for(ErrorFrame)).code == "frame_unknown_type"
        assert await watcher.peer.close_code() == 4400
    async with watching(live_node, NAME) as other:  # Other clients are unaffected.
        assert other.topology.epoch == 0


@pytest.mark.nightly
@pytest.mark.slow
async def test_unresponsive_client_fails_keepalive(processes: ProcessFactory) -> None:
    """Pings also keep an idle watch open behind a proxy."""
    node = processes.node(UVICORN_WS_PING_INTERVAL="0.2", UVICORN_WS_PING_TIMEOUT="2")
    await run_sync(create, NAME)
    async with watching(node, NAME) as watcher, watching(node, NAME) as gone:
        gone.peer.connection.transport.pause_reading()
        assert await watcher.stays_silent(5.5)  # The hello may count as a response to the first ping.
        gone.peer.connection.transport.resume_reading()
        assert await gone.peer.close_code() == 1011
        await run_sync(split, NAME, 0)
        await watcher.until_epoch(1)  # The responsive client is still connected.


@pytest.mark.slow
async def test_polling_recovers_lost_notification(live_node: LiveNode, settings: Settings) -> None:
    assert settings.SCALABLE_WATCH_RESYNC_SECONDS < 5, "a watch must catch up within five seconds by default"
    await run_sync(create, NAME)
    settings.SCALABLE_PUBSUB_ENABLED = False
    async with watching(live_node, NAME) as watcher:
        await run_sync(split, NAME, 0)
        await watcher.until_epoch(1, within_seconds=HEAL_SECONDS)


@pytest.mark.nightly
async def test_redis_reconnect_triggers_reread(
    processes: ProcessFactory, redis_url: str, settings: Settings
) -> None:
    """The node catches up without polling, and receives later notifications again."""
    node = processes.node(SCALABLE_WATCH_RESYNC_SECONDS=NEVER)
    # The first subscription and a late notification of the creation would each trigger a reread too.
    wait_until_subscribed(node)
    settings.SCALABLE_PUBSUB_ENABLED = False
    await run_sync(create, NAME)
    async with watching(node, NAME) as watcher:
        await run_sync(split, NAME, 0)
        assert await watcher.stays_silent(0.5)
        with redis.Redis.from_url(redis_url) as server:
            assert server.client_kill_filter(_type="pubsub") == 2
        await watcher.until_epoch(1, within_seconds=HEAL_SECONDS)
        settings.SCALABLE_PUBSUB_ENABLED = True
        await run_sync(split, NAME, 1)
        await watcher.until_epoch(2, within_seconds=HEAL_SECONDS)


@pytest.mark.nightly
async def test_reconnect_gets_current_snapshot(live_node: LiveNode) -> None:
    await run_sync(create, NAME)
    async with watching(live_node, NAME) as watcher:
        watcher.peer.connection.transport.abort()
    await run_sync(split, NAME, 0)
    async with watching(live_node, NAME) as watcher:
        assert watcher.topology.epoch == 1


async def test_nothing_is_sent_before_commit(live_node: LiveNode) -> None:
    await run_sync(create, NAME)
    release = asyncio.Event()
    loop = asyncio.get_running_loop()

    def slow_commit() -> None:
        with transaction.atomic():
            split(NAME, 0)
            asyncio.run_coroutine_threadsafe(release.wait(), loop).result(60)

    async with watching(live_node, NAME) as watcher:
        committing = asyncio.create_task(run_sync(slow_commit))
        assert await watcher.stays_silent(1.0)
        release.set()
        await committing
        await watcher.until_epoch(1)


async def test_rollback_is_not_sent(live_node: LiveNode) -> None:
    await run_sync(create, NAME)

    def rolled_back() -> None:
        with transaction.atomic():
            split(NAME, 0)
            transaction.set_rollback(True)

    async with watching(live_node, NAME) as watcher:
        await run_sync(rolled_back)
        assert await watcher.stays_silent(1.0)


@pytest.mark.nightly
async def test_large_layout_with_long_name_is_watched(live_node: LiveNode) -> None:
    """Notifications contain only ids, so their size does not depend on the topic."""
    name = TopicName("public", "default", "ü" * 255)
    layout = await run_sync(grown_layout, active=64, sealed=500)
    await run_sync(create_with_history, name, layout)
    async with watching(live_node, name) as watcher:
        assert len(watcher.topology.segments) == len(layout.segments) >= 564
        await run_sync(split, name, layout.active[7].segment_id)
        topology = await watcher.until_epoch(layout.epoch + 1)
        assert len(topology.active) == 65
    async with AsyncProducer(live_node.url, name, live_node.admin_token) as producer:
        await producer.send("ü" * 255, b"x" * 1024 * 1024)


@pytest.mark.nightly
@pytest.mark.parametrize("detail", ["layout", "full"])
async def test_snapshot_plus_deltas_equals_fresh_snapshot(live_node: LiveNode, detail: str) -> None:
    await run_sync(create, NAME, segments=4)
    async with watching(live_node, NAME, detail=detail) as watcher:  # type: ignore[arg-type]
        await run_sync(split, NAME, 0)
        await run_sync(merge, NAME, 5, 1)
        await run_sync(policies.set_auto_scale_policy, scope=NAME, override={"enabled": False})
        await run_sync(split, NAME, 6)
        await run_sync(controller.heartbeat_node, node_id=uuid.uuid4(), url="http://leader")
        await watcher.until_epoch(3)
        async with watching(live_node, NAME, detail=detail) as late_watcher:  # type: ignore[arg-type]
            seen = late_watcher.topology
            await watcher.until(lambda topology: topology.segments == seen.segments)
            await watcher.until(lambda topology: topology.detail == seen.detail)


@pytest.mark.nightly
@pytest.mark.slow
async def test_watchers_joining_during_splits_converge(live_node: LiveNode) -> None:
    await run_sync(create, NAME, segments=8)

    async def late_watcher(delay_seconds: float) -> None:
        await asyncio.sleep(delay_seconds)
        async with watching(live_node, NAME) as watcher:
            await watcher.until_epoch(8)

    async with asyncio.timeout(30), asyncio.TaskGroup() as group:
        for number in range(30):
            group.create_task(late_watcher(number * 0.01))
        for segment_id in range(8):
            await run_sync(split, NAME, segment_id)


@pytest.mark.nightly
async def test_revisions_are_monotonic(live_node: LiveNode) -> None:
    await run_sync(create, NAME, segments=4)
    async with watching(live_node, NAME) as watcher:
        for segment_id in range(4):
            await run_sync(split, NAME, segment_id)
        await watcher.until_epoch(4)
        revisions = [frame.revision for frame in watcher.deltas]
        assert revisions == sorted(revisions)
        assert not any(isinstance(frame, Snapshot) for frame in watcher.deltas)


@pytest.mark.nightly
async def test_watch_polls_while_redis_is_down(processes: ProcessFactory) -> None:
    node = processes.node(REDIS_URL="redis://127.0.0.1:1/0", SCALABLE_WATCH_RESYNC_SECONDS="0.2")
    await run_sync(create, NAME)
    async with watching(node, NAME) as watcher:
        await run_sync(split, NAME, 0)
        await watcher.until_epoch(1)
