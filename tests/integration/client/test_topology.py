"""Topology updates and watch reconnection."""

import asyncio

import pytest

from launch.processes.process import ManagedProcess
from scalable.client import Admin, AsyncTopologyWatch, ServiceAddress
from scalable.client.watch import RevisionGap, Topology, apply_delta, with_successors
from scalable.domain.errors import TopicDeleted
from scalable.domain.names import TopicName
from scalable.wire.frames import Delta, SegmentFrame
from tests.support.client.proxy import TcpProxy
from tests.support.processes import LiveNode


def address(node: LiveNode, url: str | None = None) -> ServiceAddress:
    return ServiceAddress(url or node.url, node.admin_token)


@pytest.mark.nightly
async def test_split_during_disconnect_is_seen_after_reconnect(
    live_node: LiveNode, admin: Admin, topic: str, worker: ManagedProcess
) -> None:
    seen: list[tuple[int, int]] = []
    async with TcpProxy(live_node.url) as proxy:
        watch = AsyncTopologyWatch(
            address(live_node, proxy.url),
            TopicName.parse(topic),
            on_change=lambda topology: seen.append((topology.epoch, topology.revision)),
        )
        async with watch:
            for epoch in (1, 2):
                proxy.pause_responses()
                proxy.cut()
                await asyncio.to_thread(
                    admin.split, topic, watch.current.active[0].segmentId if watch.current else 0
                )
                proxy.resume_responses()
                topology = await watch.wait_for_epoch(above=epoch - 1, timeout_seconds=25)
                assert topology.epoch == epoch
    assert seen == sorted(set(seen)), "revisions must strictly increase"


@pytest.mark.nightly
async def test_recreated_topic_stops_watch(live_node: LiveNode, admin: Admin, topic: str) -> None:
    async with (
        TcpProxy(live_node.url) as proxy,
        AsyncTopologyWatch(address(live_node, proxy.url), TopicName.parse(topic)) as watch,
    ):
        proxy.pause_responses()
        await asyncio.to_thread(admin.delete_topic, topic, force=True)
        await asyncio.to_thread(admin.create_topic, topic)
        proxy.cut()
        proxy.resume_responses()
        with pytest.raises(TopicDeleted):
            await watch.wait_for(lambda _: False, timeout_seconds=25)


def segment(
    segment_id: int, start: int, end: int, *, state: str = "ACTIVE", parents: tuple[int, ...] = ()
) -> SegmentFrame:
    return SegmentFrame(
        segmentId=segment_id,
        start=start,
        end=end,
        state="ACTIVE" if state == "ACTIVE" else "SEALED",
        parentIds=list(parents),
        childIds=[],
        createdAtEpoch=0,
        sealedAtEpoch=0,
        createdAtMs=0,
        sealedAtMs=-1,
    )


def topology(*segments: SegmentFrame, revision: int = 3) -> Topology:
    return Topology(1, 0, revision, 1, 9, None, None, {each.segmentId: each for each in segments})


def delta(base_revision: int, *, incarnation: int = 1) -> Delta:
    return Delta(
        session_id="",
        incarnation=incarnation,
        base_revision=base_revision,
        epoch=1,
        revision=base_revision + 1,
        term=1,
        next_segment_id=3,
        controller_url=None,
        controller_url_tls=None,
        segments=[segment(1, 0, 9)],
        removed=[0],
    )


def test_delta_with_wrong_base_raises_gap() -> None:
    current = topology(segment(0, 0, 65535))
    with pytest.raises(RevisionGap):
        apply_delta(current, delta(2))
    with pytest.raises(RevisionGap):
        apply_delta(current, delta(3, incarnation=2))
    assert list(apply_delta(current, delta(3)).segments) == [1]


def test_find_active_returns_covering_segment() -> None:
    current = topology(
        segment(0, 0, 65535, state="SEALED"), segment(2, 0x8000, 0xFFFF), segment(1, 0, 0x7FFF)
    )
    assert [current.find_active(at).segmentId for at in (0, 0x7FFF, 0x8000, 0xFFFF)] == [1, 1, 2, 2]
    assert not current.is_active(0)
    assert not current.is_active(7)


def active_ids(found: Topology | None) -> list[int]:
    assert found is not None
    return [each.segmentId for each in found.active]


def test_successors_replace_sealed_segment() -> None:
    current = topology(segment(0, 0, 0x7FFF), segment(1, 0x8000, 0xFFFF))
    split = with_successors(
        current, 1, [segment(2, 0, 0x3FFF, parents=(0,)), segment(3, 0x4000, 0x7FFF, parents=(0,))]
    )
    assert (active_ids(split), split and split.epoch) == ([2, 3, 1], 1)
    merged = with_successors(current, 1, [segment(2, 0, 0xFFFF, parents=(0, 1))])
    assert active_ids(merged) == [2]
    both = [
        segment(2, 0, 0xFFFF, state="SEALED", parents=(0, 1)),
        segment(3, 0, 0x7FFF, parents=(2,)),
        segment(4, 0x8000, 0xFFFF, parents=(2,)),
    ]
    assert active_ids(with_successors(current, 2, both)) == [3, 4]
    assert active_ids(current) == [0, 1], "the original is not modified"


def test_incomplete_or_stale_successors_are_ignored() -> None:
    current = topology(segment(0, 0, 0x7FFF), segment(1, 0x8000, 0xFFFF))
    half = [segment(2, 0, 0x3FFF, parents=(0,))]
    assert with_successors(current, 1, half) is None
    children = [*half, segment(3, 0x4000, 0x7FFF, parents=(0,))]
    later = with_successors(current, 3, children)
    assert later is not None
    assert with_successors(later, 2, [segment(4, 0, 0x7FFF, parents=(2, 3))]) is None, "an older epoch"
    assert with_successors(later, 3, children) is None
