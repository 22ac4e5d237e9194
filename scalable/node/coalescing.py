"""Coalesce concurrent reads and batch concurrent writes.

Only the calls of one caller are combined. A shared call would wait in another caller's queue.
"""

import asyncio
from collections.abc import Awaitable, Callable, Hashable, Mapping, Sequence
from typing import Generic, TypeVar

from scalable.domain.errors import ScalableError
from scalable.domain.subscriptions.assignment import Owned
from scalable.metadata.subscriptions import AssignmentVersion, SubscriptionRecord
from scalable.node import fairness
from scalable.node.executor import Call
from scalable.node.fairness import Caller
from scalable.services.controller import assignment
from scalable.services.controller import sessions as session_service
from scalable.services.controller.assignment import Assignments, Release, ReleaseError
from scalable.services.controller.sessions import ConsumerSession, Leader
from scalable.services.messages import streams
from scalable.services.subscriptions import lifecycle as subscriptions

K = TypeVar("K", bound=Hashable)
T = TypeVar("T")
R = TypeVar("R")

MAX_BATCH_SIZE = 1_000


class ReadCoalescer(Generic[K, T]):
    """Shares reads between callers. Each key has at most one running read and one queued read.

    A caller never joins the running read, which may return data from before the call.
    """

    def __init__(self) -> None:
        self._running: dict[tuple[Caller, K], asyncio.Task[T]] = {}
        self._waiting: dict[tuple[Caller, K], asyncio.Task[T]] = {}

    async def read(self, key: K, read: Callable[[], Awaitable[T]]) -> T:
        """Return the result of a read that starts after this call."""
        line = fairness.current(), key
        waiting = self._waiting.get(line)
        if waiting is None:
            waiting = asyncio.create_task(self._read(line, read, self._running.get(line)))
            self._waiting[line] = waiting
            # Retrieve the exception so that asyncio does not log it when all callers were cancelled.
            waiting.add_done_callback(lambda task: task.cancelled() or task.exception())
        return await asyncio.shield(waiting)

    async def _read(
        self, line: tuple[Caller, K], read: Callable[[], Awaitable[T]], before: asyncio.Task[T] | None
    ) -> T:
        if before is not None:
            await asyncio.wait([before])
        this = self._running[line] = self._waiting.pop(line)
        try:
            return await read()
        finally:
            if self._running.get(line) is this:
                del self._running[line]


class WriteBatcher(Generic[K, T, R]):
    """Runs one write per key and caller at a time, and collects new values for the next write.

    `write` must return one result per value, in order.
    """

    def __init__(self, write: Callable[[K, Sequence[T]], Awaitable[Sequence[R]]]) -> None:
        self._write = write
        self._waiting: dict[tuple[Caller, K], list[tuple[T, asyncio.Future[R]]]] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    async def write(self, key: K, value: T) -> R:
        """Add a value to the next batch and return its result. Cancellation does not stop the write."""
        result: asyncio.Future[R] = asyncio.get_running_loop().create_future()
        line = fairness.current(), key
        if line in self._waiting:
            self._waiting[line].append((value, result))
        else:
            self._waiting[line] = [(value, result)]
            task = asyncio.create_task(self._drain(line))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        return await result

    async def _drain(self, line: tuple[Caller, K]) -> None:
        try:
            while waiting := self._waiting[line]:
                self._waiting[line] = waiting[MAX_BATCH_SIZE:]
                await self._write_batch(line[1], waiting[:MAX_BATCH_SIZE])
        finally:
            for _, future in self._waiting.pop(line):  # Only non-empty during shutdown.
                future.cancel()

    async def _write_batch(self, key: K, batch: Sequence[tuple[T, asyncio.Future[R]]]) -> None:
        try:
            results = await self._write(key, [value for value, _ in batch])
        except asyncio.CancelledError:  # The callers would otherwise wait forever.
            for _, future in batch:
                future.cancel()
            raise
        except Exception as error:
            for _, future in batch:
                if not future.done():
                    future.set_exception(error)
            return
        for (_, future), result in zip(batch, results, strict=True):
            if not future.done():
                future.set_result(result)


class CoalescedServices:
    """Service calls that are coalesced across the sockets of a node. Not thread-safe."""

    def __init__(self, call: Call) -> None:
        self._call = call
        self._existence: ReadCoalescer[int, bool] = ReadCoalescer()
        self._owned: ReadCoalescer[int, Owned] = ReadCoalescer()
        self._versions: ReadCoalescer[tuple[Leader, int], AssignmentVersion] = ReadCoalescer()
        self._assignments: ReadCoalescer[tuple[Leader, int], Assignments] = ReadCoalescer()
        self._placements: ReadCoalescer[tuple[int, frozenset[str]], Mapping[int, str]] = ReadCoalescer()
        self._registrations = WriteBatcher(self._register_all)
        self._releases = WriteBatcher(self._release_all)

    async def topic_exists(self, incarnation: int) -> bool:
        return await self._existence.read(
            incarnation, lambda: self._call(streams.topic_exists, incarnation=incarnation)
        )

    async def owned(self, subscription: SubscriptionRecord) -> Owned:
        """Return the owners of a subscription's segments. Raises SubscriptionNotFound."""
        return await self._owned.read(
            subscription.subscription_id,
            lambda: self._call(subscriptions.owned, subscription=subscription),
        )

    async def version(self, leader: Leader, subscription_id: int) -> AssignmentVersion:
        """Return the current assignment version. Raises TermSuperseded or SubscriptionNotFound."""
        read = assignment.assignment_version
        return await self._versions.read(
            (leader, subscription_id),
            lambda: self._call(read, leader=leader, subscription_id=subscription_id),
        )

    async def assignments(self, leader: Leader, subscription_id: int) -> Assignments:
        """Return the assignments of all consumers. Raises TermSuperseded or SubscriptionNotFound."""
        read = assignment.assignments
        return await self._assignments.read(
            (leader, subscription_id),
            lambda: self._call(read, leader=leader, subscription_id=subscription_id),
        )

    async def placement(self, incarnation: int, node_urls: frozenset[str]) -> Mapping[int, str]:
        """Return the URL of the node that serves each segment's stream reads."""
        return await self._placements.read(
            (incarnation, node_urls),
            lambda: self._call(assignment.read_placement, incarnation=incarnation, node_urls=node_urls),
        )

    async def register(self, leader: Leader, subscription_id: int, session: ConsumerSession) -> None:
        """Raises ConsumerBusy, SessionSuperseded, TermSuperseded or SubscriptionNotFound."""
        if error := await self._registrations.write((leader, subscription_id), session):
            raise error

    async def release(self, leader: Leader, subscription_id: int, release: Release) -> ReleaseError | None:
        """End a consumer's ownership of a segment. Return the error if the controller rejects the release.

        Raises TermSuperseded or SubscriptionNotFound.
        """
        return await self._releases.write((leader, subscription_id), release)

    async def _register_all(
        self, key: tuple[Leader, int], sessions: Sequence[ConsumerSession]
    ) -> Sequence[ScalableError | None]:
        leader, subscription_id = key
        return await self._call(
            session_service.register_consumers,
            leader=leader,
            subscription_id=subscription_id,
            sessions=sessions,
        )

    async def _release_all(
        self, key: tuple[Leader, int], releases: Sequence[Release]
    ) -> Sequence[ReleaseError | None]:
        leader, subscription_id = key
        return await self._call(
            assignment.release_segments, leader=leader, subscription_id=subscription_id, releases=releases
        )
