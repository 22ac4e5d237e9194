"""Watch a topic's layout or a namespace's topics."""

import asyncio
import uuid
from abc import abstractmethod
from bisect import bisect_right
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Generic, Literal, Self, TypeVar

import msgspec

from scalable.client.cancellation import finish, spawn_client
from scalable.client.connection import Backoff, Connection, logger, open_connection, run_with_retries
from scalable.client.fork import current_process, require_process
from scalable.client.history import ObservedHistory
from scalable.client.home_loop import HomeLoop
from scalable.client.names import resolve_topic
from scalable.client.nodes import ConnectionLost, ServiceAddress
from scalable.domain.errors import TopicDeleted, TopicNotFound
from scalable.domain.keyspace import FULL_RANGE
from scalable.domain.names import NamespaceName, TopicName
from scalable.domain.topics import hash_topic_list
from scalable.wire.frames import (
    PROTOCOL_VERSION,
    Delta,
    Hello,
    SegmentFrame,
    Snapshot,
    TopicDetail,
    TopicsDiff,
    TopicsSnapshot,
    WatchTopics,
)

# The base class of the topology and namespace watches

State = TypeVar("State")
Update = TypeVar("Update")
CLOSED = 1000
DEFAULT_WAIT_SECONDS = 60.0


class CallbackFailed(Exception):
    """Wraps an exception from an application callback so that the retry loop does not catch it."""

    def __init__(self, error: Exception) -> None:
        super().__init__(str(error))
        self.error = error


class Watch(Generic[State]):
    """Tracks server state over a WebSocket and reconnects automatically."""

    def __init__(self, address: ServiceAddress, resource: object, *, client: str) -> None:
        self._address = address
        self._resource = resource
        self._client = client
        self._session_id = uuid.uuid4().hex
        self._process = current_process()
        self._home_loop = HomeLoop("watch")

        self.backoff = Backoff()
        self._changed = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    @abstractmethod
    async def _session(self) -> None:
        """Connect and apply updates until the connection closes."""

    @abstractmethod
    def _state(self) -> State | None:
        """Return the current state, or None before the first update."""

    async def start(self, timeout_seconds: float | None = None) -> State:
        """Connect and wait for the initial state.

        Args:
            timeout_seconds: How long to keep trying to connect. By default, retry for 30 seconds, but wait
                up to five minutes in the queue of a busy node.

        Returns:
            The initial state.

        Raises:
            TopicNotFound: The watched topic does not exist.
            NamespaceNotFound: The watched namespace does not exist.
            Unauthenticated: The token was rejected.
            Forbidden: The token's role lacks the required permission.
            ConnectionLost: No node could be reached in time.
            TimeoutError: The node did not respond in time.
        """
        require_process(self._process, "watch")
        self._home_loop.bind()
        self._task = spawn_client(self._run(), self.close, name=f"watch {self._resource}")
        # Mark the exception as retrieved, so asyncio does not log it if the watch is never awaited.
        self._task.add_done_callback(_retrieve_exception)

        try:
            async with self.backoff.within(timeout_seconds, self._address):
                return await self.wait_for(lambda _: True, None)
        except BaseException:
            await self.close()
            raise

    async def close(self) -> None:
        """Stop watching."""
        if self._process != current_process():
            return  # The session belongs to the parent process.
        self._home_loop.require()

        if self._task is not None:
            self._task.cancel()
            await finish(asyncio.wait([self._task]))

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def wait_for(
        self, predicate: Callable[[State], bool], timeout_seconds: float | None = DEFAULT_WAIT_SECONDS
    ) -> State:
        """Wait until the watched state satisfies a condition.

        If the watch has failed, this raises the cause, which may be an exception from `on_change`.

        Args:
            predicate: Called with the current state and again after each change.
            timeout_seconds: How long to wait. `None` waits indefinitely.

        Returns:
            The state that satisfied the condition.

        Raises:
            TimeoutError: The condition was not met in time.
            ConnectionLost: The watch is closed.
        """
        require_process(self._process, "watch")
        self._home_loop.require()
        await asyncio.sleep(0)  # A loop whose condition already holds must not starve the watch.

        async with asyncio.timeout(timeout_seconds):
            while True:
                changed = self._changed
                state = self._state()
                if state is not None and predicate(state):
                    return state
                self._raise_if_ended()
                await changed.wait()

    def _raise_if_ended(self) -> None:
        if self._task is None:
            raise RuntimeError("The watch was not started. Call start() or use `async with`.")
        if self._task.done():
            if not self._task.cancelled():
                self._task.result()
            raise ConnectionLost(CLOSED, "the watch was closed")

    async def _run_with_retries(self) -> None:
        await run_with_retries(self._session, backoff=self.backoff, label=f"watch of {self._resource}")

    def _invoke_callback(self, callback: Callable[[Update], None] | None, update: Update) -> None:
        if callback is None:
            return
        try:
            callback(update)
        except Exception as error:
            raise CallbackFailed(error) from error

    async def _run_unwrapping_errors(self) -> None:
        """Run the watch. Re-raise a callback's exception with its original cause and context."""
        try:
            await self._run_with_retries()
        except CallbackFailed as failed:
            error = failed.error
        else:
            return
        raise error

    async def _run(self) -> None:
        try:
            await self._run_unwrapping_errors()
        except Exception as error:
            logger.info("Watch of %s stopped: %s", self._resource, error)
            raise
        finally:
            # Waiters check `task.done()`, so wake them only after this coroutine has returned.
            asyncio.get_running_loop().call_soon(self._notify)

    def _notify(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()


def _retrieve_exception(task: asyncio.Task[None]) -> None:
    if not task.cancelled():
        task.exception()


# Watch the layout of a topic (PIP-468, DAG Watch Sessions)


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
        active_segments = (segment for segment in self.segments.values() if segment.state == "ACTIVE")
        return tuple(sorted(active_segments, key=lambda segment: segment.start))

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
        if not self.active:
            return False

        # Each segment must start where the previous one ends, and the last must end with the hash space.
        expected_starts = [0, *(segment.end + 1 for segment in self.active)]
        return expected_starts == [*self._starts, FULL_RANGE.end + 1]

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

    removed_ids = set(frame.removed)
    segments = {
        segment_id: segment
        for segment_id, segment in topology.segments.items()
        if segment_id not in removed_ids
    }
    segments |= {segment.segmentId: segment for segment in frame.segments}

    return Topology(
        incarnation=frame.incarnation,
        epoch=frame.epoch,
        revision=frame.revision,
        term=frame.term,
        next_segment_id=frame.next_segment_id,
        controller_url=frame.controller_url,
        controller_url_tls=frame.controller_url_tls,
        segments=segments,
        detail=frame.detail or topology.detail,
    )


def with_successors(topology: Topology, epoch: int, successors: Iterable[SegmentFrame]) -> Topology | None:
    """Add the successors of a sealed segment to an older topology.

    Return None if nothing changes or the result is incomplete. The watch then supplies the new layout.
    """
    successors_by_id = {segment.segmentId: segment for segment in successors}
    segments = {**topology.segments, **successors_by_id}
    for successor in successors_by_id.values():
        for parent_id in successor.parentIds:
            parent = segments.get(parent_id)
            if parent is not None:
                segments[parent_id] = msgspec.structs.replace(parent, state="SEALED", nodeUrl=None)

    updated = replace(topology, epoch=epoch, segments=segments)
    if epoch < topology.epoch or not updated.is_complete or updated.active == topology.active:
        return None
    return updated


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
        recreate_topic: Where topic creation is on, create the topic at the start even if it was deleted.
    """

    def __init__(
        self,
        address: ServiceAddress | None = None,
        topic: TopicName | str = "",
        *,
        client: str = "python",
        detail: Literal["layout", "full"] = "layout",
        on_change: Callable[[Topology], None] | None = None,
        recreate_topic: bool = False,
    ) -> None:
        self._topic = resolve_topic(topic)
        self._recreate_topic = recreate_topic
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
            recreate_topic=self._recreate_topic and self._current is None,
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

        if current is not None and topology.order < current.order:
            return
        # When a node joins or leaves, segments get other nodes without a new revision.
        if current is not None and topology.order == current.order and topology.active == current.active:
            return

        self._current = topology
        self._notify()
        self._invoke_callback(self._on_change, topology)


# Watch the topics of a namespace (PR-25648)


class GenerationGap(Exception):
    """An update was missed, so the watch must fetch the topic list again."""


@dataclass(frozen=True, slots=True)
class TopicsChange:
    """A change in the set of matching topics. A topic in both fields was recreated.

    Attributes:
        removed: Topics that were deleted or no longer match. Apply these first.
        added: Topics that were created or now match.
    """

    removed: tuple[TopicName, ...]
    added: tuple[TopicName, ...]


class TopicsFeed:
    """Applies one connection's snapshots and diffs to the set `names`, in place."""

    def __init__(self, names: set[str]) -> None:
        self._names = names
        self._generation = 0
        self._snapshot_names: set[str] = set()
        """The topics in the parts of an incomplete snapshot."""
        self._remaining_parts = 0

    def take(self, frame: TopicsSnapshot | TopicsDiff) -> TopicsChange | None:
        """Apply a frame and return the change, or None if a multi-part snapshot is still incomplete."""
        if frame.generation != self._generation + 1:
            raise GenerationGap(f"received update {frame.generation} after update {self._generation}")
        self._generation = frame.generation

        if isinstance(frame, TopicsDiff):
            if self._remaining_parts:
                raise GenerationGap(f"{self._remaining_parts} parts of the snapshot are missing")
            return self._apply(frame.removed, frame.added)

        self._snapshot_names.update(frame.topics)
        self._remaining_parts = frame.remaining
        if frame.remaining:
            return None

        snapshot = self._snapshot_names
        self._snapshot_names = set()
        return self._apply(sorted(self._names - snapshot), sorted(snapshot - self._names))

    def _apply(self, removed: Iterable[str], added: Iterable[str]) -> TopicsChange:
        self._names.difference_update(removed)
        self._names.update(added)
        return TopicsChange(
            removed=tuple(TopicName.parse(name) for name in removed),
            added=tuple(TopicName.parse(name) for name in added),
        )


class AsyncNamespaceWatch(Watch[frozenset[TopicName]]):
    """Tracks the matching topics of a namespace. Use it with `async with`.

    Args:
        address: The nodes and token. By default, they come from the environment.
        namespace: The namespace, such as `public/default`.
        properties: Include only topics that have all of these properties. The default is every topic.
        with_dead_letters: Whether to include dead-letter topics. Pass False to choose topics to consume.
        client: The client name reported to the server.
        on_change: Called in the event loop for each change. The first call adds all matching topics. An
            exception in the callback stops the watch.

    Raises:
        InvalidName: The namespace name is malformed.
    """

    def __init__(
        self,
        address: ServiceAddress | None = None,
        namespace: NamespaceName | str = "",
        *,
        properties: Mapping[str, str] | None = None,
        with_dead_letters: bool = True,
        client: str = "python",
        on_change: Callable[[TopicsChange], None] | None = None,
    ) -> None:
        self.namespace = namespace if isinstance(namespace, NamespaceName) else NamespaceName.parse(namespace)
        self.properties = dict(properties or {})
        super().__init__(address or ServiceAddress(), self.namespace, client=client)
        self._with_dead_letters = with_dead_letters
        self._on_change = on_change
        self._names: set[str] = set()
        self._initialized = False
        self._topics: frozenset[TopicName] | None = None

    @property
    def topics(self) -> frozenset[TopicName]:
        """The topics that currently match."""
        if self._topics is None:
            self._topics = frozenset(TopicName.parse(name) for name in self._names)
        return self._topics

    def _state(self) -> frozenset[TopicName] | None:
        return self.topics if self._initialized else None

    async def _session(self) -> None:
        hello = Hello(
            protocol=PROTOCOL_VERSION,
            client=self._client,
            session_id=self._session_id,
            detail="full" if self._with_dead_letters else "layout",
        )
        connection = await open_connection(self._address, "topics", self.namespace, hello=hello)

        try:
            known_hash = None
            if self._initialized:
                known_hash = await asyncio.to_thread(hash_topic_list, self._names)
            await connection.send(WatchTopics(filters=self.properties, hash=known_hash))
            # Reset now, because the server sends nothing if the client's list is up to date.
            self.backoff.reset()
            await self._follow(connection)
        except GenerationGap as gap:
            raise ConnectionLost(CLOSED, str(gap)) from gap
        finally:
            await connection.close()

    async def _follow(self, connection: Connection) -> None:
        feed = TopicsFeed(self._names)
        while True:
            frame = await connection.receive()
            if isinstance(frame, TopicsSnapshot | TopicsDiff):
                change = feed.take(frame)
                if change is not None:
                    self._on_update(change)

    def _on_update(self, change: TopicsChange) -> None:
        self._initialized = True
        self._topics = None
        self._notify()
        self._invoke_callback(self._on_change, change)
