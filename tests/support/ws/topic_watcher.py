"""A minimal test client for the topic watch."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Literal

from django.db import transaction

from scalable.client.watch import Topology, apply_delta, from_snapshot
from scalable.domain.names import TopicName
from scalable.domain.topics import Layout
from scalable.metadata import topics as topic_metadata
from scalable.metadata.clock import database_now, milliseconds
from scalable.services.operations import executor
from scalable.services.operations import requests as operation_requests
from scalable.services.topics import lifecycle as topics
from scalable.services.topics.lifecycle import TopicRecord, create_stores
from scalable.wire.frames import PROTOCOL_VERSION, Delta, Frame, Hello, Snapshot, Welcome
from tests.support.topology import allow_segments
from tests.support.ws.peers import Peer, raw_socket
from tools.sandbox import LiveNode

ACTOR = "test"


class Watcher:
    """Maintains the topology from the frames of a watch."""

    def __init__(self, peer: Peer) -> None:
        self.peer = peer
        self.deltas: list[Delta] = []
        self._topology: Topology | None = None

    @property
    def topology(self) -> Topology:
        assert self._topology is not None, "no snapshot received"
        return self._topology

    async def next(self) -> Frame:
        """Receive a frame and apply it to the topology."""
        frame = await self.peer.receive()
        if isinstance(frame, Snapshot):
            self._topology = from_snapshot(frame)
        elif isinstance(frame, Delta):
            self.deltas.append(frame)
            self._topology = apply_delta(self.topology, frame)
        assert isinstance(frame, Frame)
        return frame

    async def until(self, holds: Callable[[Topology], bool], *, within_seconds: float = 20) -> Topology:
        """Receive until a condition on the topology holds."""
        async with asyncio.timeout(within_seconds):
            while not holds(self.topology):
                await self.next()
        return self.topology

    async def until_epoch(self, epoch: int, *, within_seconds: float = 20) -> Topology:
        """Receive until the topology has reached the epoch."""
        return await self.until(lambda topology: topology.epoch >= epoch, within_seconds=within_seconds)

    async def stays_silent(self, seconds: float) -> bool:
        """Return whether no frame arrives within `seconds`."""
        try:
            async with asyncio.timeout(seconds):
                await self.next()
        except TimeoutError:
            return True
        return False


@asynccontextmanager
async def watching(
    node: LiveNode,
    name: TopicName,
    *,
    detail: Literal["layout", "full"] = "layout",
    session_id: str = "session",
) -> AsyncIterator[Watcher]:
    """Open a watch and read the welcome and snapshot."""
    async with raw_socket(node, lookup_path(name)) as peer:
        await peer.send(Hello(protocol=PROTOCOL_VERSION, session_id=session_id, detail=detail))
        watcher = Watcher(peer)
        assert isinstance(await watcher.next(), Welcome)
        assert isinstance(await watcher.next(), Snapshot)
        yield watcher


def lookup_path(name: TopicName) -> str:
    return f"lookup/{name.path}"


def create(name: TopicName, *, segments: int = 1) -> TopicRecord:
    allow_segments(name, segments)
    return topics.create_topic(name=name, initial_segments=segments, actor=ACTOR)


def create_with_history(name: TopicName, layout: Layout) -> TopicRecord:
    """Create a topic with this layout and storage for its active segments."""
    with transaction.atomic():
        topic = topic_metadata.insert(name=name, layout=layout, properties={}, created_at=database_now())
        create_stores(topic, layout.active)
    return topic


def grown_layout(*, active: int, sealed: int) -> Layout:
    """A layout with this many active and sealed segments, grown by splits and merges."""
    layout = Layout.initial(active, milliseconds(database_now()))
    while len(layout.segments) - len(layout.active) < sealed:
        split = layout.plan_split(layout.active[0].segment_id)
        layout = layout.reserve(split).apply(split, now_ms=layout.epoch)
        merge = layout.plan_merge(split.child_ids)
        layout = layout.reserve(merge).apply(merge, now_ms=layout.epoch)
    return layout


def split(name: TopicName, segment_id: int) -> int:
    """Run a split in this process and return the new epoch."""
    operation = operation_requests.request_split(name=name, segment_id=segment_id, actor=ACTOR)
    executor.drive_operation(operation_id=operation.operation_id, runner=ACTOR)
    return topics.get_topic(name=name).epoch


def merge(name: TopicName, *segment_ids: int) -> int:
    """Run a merge in this process and return the new epoch."""
    operation = operation_requests.request_merge(name=name, segment_ids=segment_ids, actor=ACTOR)
    executor.drive_operation(operation_id=operation.operation_id, runner=ACTOR)
    return topics.get_topic(name=name).epoch
