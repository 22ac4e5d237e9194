"""Watch the layout of a topic (PIP-468, DAG Watch Sessions)."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Literal

import msgspec

from scalable.client.connection import Connection, ConnectionLost, ServiceAddress, open_connection
from scalable.client.history import ObservedHistory
from scalable.client.watch.base import CLOSED, DEFAULT_WAIT_SECONDS, Watch
from scalable.domain.errors import TopicDeleted, TopicNotFound
from scalable.domain.keyspace import FULL_RANGE
from scalable.domain.names import TopicName
from scalable.wire.frames import (
    PROTOCOL_VERSION,
    Delta,
    Hello,
    SegmentFrame,
    Snapshot,
    TopicDetail,
)


class RevisionGap(Exception):
    """A delta does not apply to the current revision, so the watch needs a new snapshot."""


@dataclass(frozen=True)
class Topology:
    """A snapshot of a topic's layout.

    Attributes:
        incarnation: Increases when the topic is deleted and recreated.
        epoch: Increases with each layout change.
        revision: Increases with each change that watchers are sent.
        term: The leadership term of the topic's controller.
        next_segment_id: The id that the next new segment will get.
        controller_url: The URL of the controller's node, if there is one.
        controller_url_tls: The TLS URL of that node, if there is one.
        segments: The active and sealed segments by id.
        detail: Operations, loads and autoscaler state, for a watch with `detail="full"`.
    """

    incarnation: int
    epoch: int
    revision: int
    term: int
    next_segment_id: int
    controller_url: str | None
    controller_url_tls: str | None
    segments: Mapping[int, SegmentFrame]
    detail: TopicDetail | None = None

    @cached_property
    def active(self) -> tuple[SegmentFrame, ...]:
        """The segments that accept messages, sorted by hash range."""
        selected = (segment for segment in self.segments.values() if segment.state == "ACTIVE")
        return tuple(sorted(selected, key=lambda segment: segment.start))

    @cached_property
    def _starts(self) -> list[int]:
        return [segment.start for segment in self.active]

    def find_active(self, hash16: int) -> SegmentFrame:
        """Return the active segment that covers a hash between 0 and 65535."""
        return self.active[bisect_right(self._starts, hash16) - 1]

    def is_active(self, segment_id: int) -> bool:
        """Return whether the segment exists and accepts messages."""
        segment = self.segments.get(segment_id)
        return segment is not None and segment.state == "ACTIVE"

    @property
    def is_complete(self) -> bool:
        """Whether the active segments cover the hash space without gaps or overlaps."""
        ends = [segment.end for segment in self.active]
        return bool(ends) and [0, *(end + 1 for end in ends)] == [*self._starts, FULL_RANGE.end + 1]

    @property
    def order(self) -> tuple[int, int, int]:
        """A sort key that orders snapshots of a topic from oldest to newest."""
        return self.incarnation, self.revision, self.term


def from_snapshot(frame: Snapshot) -> Topology:
    return Topology(
        incarnation=frame.incarnation,
        epoch=frame.epoch,
        revision=frame.revision,
        term=frame.term,
        next_segment_id=frame.next_segment_id,
        controller_url=frame.controller_url,
        controller_url_tls=frame.controller_url_tls,
        segments={segment.segmentId: segment for segment in frame.segments},
        detail=frame.detail,
    )


def apply_delta(topology: Topology, frame: Delta) -> Topology:
    """Return the updated topology, or raise RevisionGap if the delta has a different base revision."""
    if (frame.incarnation, frame.base_revision) != (topology.incarnation, topology.revision):
        raise RevisionGap(f"delta is based on revision {frame.base_revision}, expected {topology.revision}")
    changed = {segment.segmentId: segment for segment in frame.segments}
    kept = {key: value for key, value in topology.segments.items() if key not in set(frame.removed)}
    return Topology(
        incarnation=frame.incarnation,
        epoch=frame.epoch,
        revision=frame.revision,
        term=frame.term,
        next_segment_id=frame.next_segment_id,
        controller_url=frame.controller_url,
        controller_url_tls=frame.controller_url_tls,
        segments={**kept, **changed},
        detail=frame.detail or topology.detail,
    )


def with_successors(topology: Topology, epoch: int, successors: Iterable[SegmentFrame]) -> Topology | None:
    """Add the successors of a sealed segment to an older topology.

    Return None if nothing changes or the result is incomplete. The watch then supplies the new layout.
    """
    selected = {segment.segmentId: segment for segment in successors}
    segments = {**topology.segments, **selected}
    for parent_id in {parent_id for segment in selected.values() for parent_id in segment.parentIds}:
        parent = segments.get(parent_id)
        if parent is not None:
            segments[parent_id] = msgspec.structs.replace(parent, state="SEALED", nodeUrl=None)
    updated = replace(topology, epoch=epoch, segments=segments)
    fits = epoch >= topology.epoch and updated.is_complete
    return updated if fits and updated.active != topology.active else None


class AsyncTopologyWatch(Watch[Topology]):
    """Tracks the layout of a topic. Use it with `async with`.

    The watch reconnects automatically and never goes back to an older layout.

    Args:
        address: The nodes and token. By default, they come from the environment.
        topic: The topic to watch.
        client: The client name reported to the server.
        detail: With `"full"`, `Topology.detail` includes operations, loads, the policy and the
            autoscaler's last decision.
        on_change: Called in the event loop with each new topology. An exception in the callback stops the
            watch.
    """

    def __init__(
        self,
        address: ServiceAddress | None = None,
        topic: TopicName | str = "",
        *,
        client: str = "python",
        detail: Literal["layout", "full"] = "layout",
        on_change: Callable[[Topology], None] | None = None,
    ) -> None:
        self._topic = TopicName.resolve(topic)
        super().__init__(address or ServiceAddress(), self._topic, client=client)
        self._detail: Literal["layout", "full"] = detail
        self._on_change = on_change
        self._current: Topology | None = None
        self._history = ObservedHistory()

    @property
    def current(self) -> Topology | None:
        """The latest topology, or `None` before the watch has started."""
        return self._current

    async def wait_for_epoch(
        self, above: int, timeout_seconds: float | None = DEFAULT_WAIT_SECONDS
    ) -> Topology:
        """Wait for a layout change.

        Args:
            above: The epoch that the layout must exceed.
            timeout_seconds: How long to wait. `None` waits indefinitely.

        Returns:
            The newer topology.

        Raises:
            TimeoutError: The layout did not change in time.
            TopicDeleted: The topic was deleted.
        """
        return await self.wait_for(lambda topology: topology.epoch > above, timeout_seconds)

    def _state(self) -> Topology | None:
        return self._current

    async def _run_with_retries(self) -> None:
        try:
            await super()._run_with_retries()
        except TopicNotFound as error:
            if self._current is not None:
                raise TopicDeleted(topic=str(self._topic)) from error
            raise

    async def _session(self) -> None:
        hello = Hello(
            protocol=PROTOCOL_VERSION,
            client=self._client,
            session_id=self._session_id,
            detail=self._detail,
        )
        connection = await open_connection(
            self._address, "lookup", self._topic, hello=hello, history=self._history
        )
        try:
            await self._follow(connection)
        except RevisionGap as gap:
            raise ConnectionLost(CLOSED, str(gap)) from gap
        finally:
            await connection.close()

    async def _follow(self, connection: Connection) -> None:
        """Apply updates. Deltas build on this connection's snapshot, which may be older than `current`."""
        topology: Topology | None = None
        while True:
            frame = await connection.receive()
            if isinstance(frame, Snapshot):
                topology = from_snapshot(frame)
                self.backoff.reset()
            elif isinstance(frame, Delta) and topology is not None:
                topology = apply_delta(topology, frame)
            else:
                continue
            self._on_update(topology)

    def _on_update(self, topology: Topology) -> None:
        current = self._current
        if current is not None and topology.incarnation != current.incarnation:
            # The topic was recreated. Messages meant for the old topic must not reach the new one.
            if topology.incarnation > current.incarnation:
                raise TopicDeleted(topic=str(self._topic))
            return
        if current is not None and topology.order <= current.order:
            return
        self._current = topology
        self._notify()
        self._invoke_callback(self._on_change, topology)
