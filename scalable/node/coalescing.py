"""Coalesce concurrent reads and batch concurrent writes.

When an assignment changes, each of a subscription's 1,000 consumers rereads it. After a restart, all of them
register at once. Three classes turn such bursts into a few calls, and `CoalescedServices` applies them:

* `ReadCoalescer` runs equal reads once, and gives all callers the result.
* `WriteBatcher` passes the values that arrive during one write to the next.
* `GroupedCalls` runs different service calls together, so that they share their statements.

A `Caller` is a role within a tenant. Only the calls of one such caller are combined, because a shared call
would wait in another caller's queue. A `key` is any value that tells which calls may be combined. A *line*
is a caller together with a key. A *service* is a function that uses the database, and so runs on a thread.

`CoalescedServices` uses these terms of docs/design/controller.md:

* An *incarnation* is a topic's id.
* A *key range* is the part of a segment's keys that one consumer owns. The *assignment* says who owns which.
* In a *handover*, the old owner *releases* a key range, and the next owner can then read it.
* A `Leader` names the node that manages a topic's consumers. Its calls raise TermSuperseded once another
  node has taken over.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Hashable, Mapping, Sequence
from functools import partial
from typing import Any, Generic, ParamSpec, TypeVar

from django.db import DataError

from scalable.db.lookups import Returned, run_group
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
from scalable.utils.futures import wait_for_result

P = ParamSpec("P")
K = TypeVar("K", bound=Hashable)
T = TypeVar("T")
R = TypeVar("R")

logger = logging.getLogger(__name__)

MAX_BATCH_SIZE = 1_000
PAUSE_SECONDS = 0.005
"""For each topic of a group beyond the second, the next group waits this long for the rest of the burst."""
MAX_PAUSE_SECONDS = 0.05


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
        next_read = self._waiting.get(line)
        if next_read is None:
            next_read = asyncio.create_task(self._read(line, read, self._running.get(line)))
            next_read.add_done_callback(_retrieve_exception)
            self._waiting[line] = next_read

        return await wait_for_result(next_read)

    async def _read(
        self, line: tuple[Caller, K], read: Callable[[], Awaitable[T]], previous_read: asyncio.Task[T] | None
    ) -> T:
        """Wait for the line's running read to end, and then run this one."""
        if previous_read is not None:
            await asyncio.wait([previous_read])

        # From here on, new callers queue another read, because this one may miss their changes.
        this_read = self._waiting.pop(line)
        self._running[line] = this_read
        try:
            return await read()
        finally:
            if self._running.get(line) is this_read:
                del self._running[line]


def _retrieve_exception(task: asyncio.Task[Any]) -> None:
    """Keep asyncio from logging the task's exception if all its callers were cancelled."""
    if not task.cancelled():
        task.exception()


class WriteBatcher(Generic[K, T, R]):
    """Runs one write per key and caller at a time, and collects new values for the next write.

    `write` must return one result per value, in order. `pause` gives the seconds to wait after a batch.
    """

    def __init__(
        self,
        write: Callable[[K, Sequence[T]], Awaitable[Sequence[R]]],
        pause: Callable[[Sequence[T]], float] = lambda _: 0,
    ) -> None:
        self._write = write
        self._pause = pause
        self._waiting: dict[tuple[Caller, K], list[tuple[T, asyncio.Future[R]]]] = {}
        """The values for each line's next write. A line is listed for as long as its task runs."""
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
        """Write a line's values batch by batch, until none are waiting."""
        _, key = line
        try:
            while waiting := self._waiting[line]:
                self._waiting[line] = waiting[MAX_BATCH_SIZE:]
                await self._write_batch(key, waiting[:MAX_BATCH_SIZE])

                if pause_seconds := self._pause([value for value, _ in waiting]):
                    await asyncio.sleep(pause_seconds)
        finally:
            for _, future in self._waiting.pop(line):  # Only non-empty during shutdown.
                future.cancel()

    async def _write_batch(self, key: K, batch: Sequence[tuple[T, asyncio.Future[R]]]) -> None:
        """Write a batch, and give each caller its result. If the write fails, all of them get its error."""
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


_GroupedCall = tuple[Hashable, Callable[[], Any]]
"""A value that identifies the call's topic, and the call with its arguments."""


class GroupedCalls:
    """Runs a caller's waiting service calls as one, in which they share their lookups. See `run_group`."""

    def __init__(self, call: Call) -> None:
        self._call = call
        self._batcher = WriteBatcher(self._run, _choose_pause)

    async def call(
        self, topic: Hashable, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Run `function` on a thread together with the caller's other waiting calls, and return its result.

        `topic` is any value that identifies the call's topic. It only affects the pause between groups.
        """
        grouped_call = topic, partial(function, *args, **kwargs)
        # With None as the only key, all calls of one caller share a line.
        outcome: Returned[T] | Exception | None = await self._batcher.write(None, grouped_call)

        if isinstance(outcome, Exception):
            raise outcome
        if outcome is None:  # The group could not run this call, so it runs alone.
            return await self._call(function, *args, **kwargs)

        result: T = outcome.value
        return result

    async def _run(
        self, _: None, group: Sequence[_GroupedCall]
    ) -> Sequence[Returned[Any] | Exception | None]:
        try:
            return await self._call(run_group, [call for _, call in group])
        except DataError as error:  # Alone, only the call with the invalid parameter fails.
            logger.info("Could not run a group of calls. Running them separately: %s", error)
            return [None] * len(group)


def _choose_pause(group: Sequence[_GroupedCall]) -> float:
    """Return the seconds to wait before the next group, so that it collects more of a burst on many topics.

    One or two topics cause no pause, because the handovers among a topic's consumers wait for these calls.
    """
    topics = {topic for topic, _ in group}
    return min(max(0, len(topics) - 2) * PAUSE_SECONDS, MAX_PAUSE_SECONDS)


class CoalescedServices:
    """Service calls that are coalesced across the sockets of a node. Not thread-safe."""

    def __init__(self, call: Call) -> None:
        self._call = call
        self.grouped = GroupedCalls(call)

        self._equal_calls: ReadCoalescer[Hashable, Any] = ReadCoalescer()
        self._existence: ReadCoalescer[int, bool] = ReadCoalescer()
        self._owned = WriteBatcher(self._read_owned)  # It combines the segments that its callers ask for.
        self._versions: ReadCoalescer[tuple[Leader, int], AssignmentVersion] = ReadCoalescer()
        self._assignments: ReadCoalescer[tuple[Leader, int], Assignments] = ReadCoalescer()

        self._registrations = WriteBatcher(self._register_all)
        self._releases = WriteBatcher(self._release_all)

    async def call(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Like `Node.call` for an idempotent service, but waiting calls with equal arguments run as one.

        For example, a queue consumer of Pulsar's V5 client sends nearly the same commands for thousands of
        segments at once. The arguments must be hashable, and callers must not modify the result.
        """
        key = function, args, tuple(kwargs.items())
        result: T = await self._equal_calls.read(key, lambda: self._call(function, *args, **kwargs))
        return result

    async def topic_exists(self, incarnation: int) -> bool:
        return await self._existence.read(
            incarnation, lambda: self.grouped.call(incarnation, streams.topic_exists, incarnation=incarnation)
        )

    async def owned(self, subscription: SubscriptionRecord, segment_ids: Collection[int]) -> Owned:
        """Return who owns each key range of these segments, and of every other segment that has an owner.

        The result can also include the segments that concurrent calls ask for. Raises SubscriptionNotFound.
        """
        return await self._owned.write(subscription.subscription_id, (subscription, segment_ids))

    async def _read_owned(
        self, subscription_id: int, requests: Sequence[tuple[SubscriptionRecord, Collection[int]]]
    ) -> Sequence[Owned]:
        """Answer several calls of `owned` with one read. All of them are for the same subscription."""
        subscription, _ = requests[0]
        segment_ids: set[int] = set()
        for _, requested_ids in requests:
            segment_ids.update(requested_ids)

        owned = await self.grouped.call(
            subscription.incarnation, subscriptions.owned, subscription=subscription, segment_ids=segment_ids
        )
        return [owned] * len(requests)

    async def version(self, leader: Leader, subscription_id: int) -> AssignmentVersion:
        """Return the current assignment version. Raises TermSuperseded or SubscriptionNotFound."""
        read = assignment.assignment_version
        return await self._versions.read(
            (leader, subscription_id),
            lambda: self.grouped.call(
                leader.incarnation, read, leader=leader, subscription_id=subscription_id
            ),
        )

    async def assignments(self, leader: Leader, subscription_id: int) -> Assignments:
        """Return the assignments of all consumers. Raises TermSuperseded or SubscriptionNotFound."""
        read = assignment.assignments
        return await self._assignments.read(
            (leader, subscription_id),
            lambda: self.grouped.call(
                leader.incarnation, read, leader=leader, subscription_id=subscription_id
            ),
        )

    async def placement(
        self, incarnation: int, node_urls: frozenset[str], segment_ids: frozenset[int]
    ) -> Mapping[int, str]:
        """Return the URL of the node that serves each segment's stream reads."""
        return await self.call(
            assignment.read_placement, incarnation=incarnation, node_urls=node_urls, segment_ids=segment_ids
        )

    async def register(self, leader: Leader, subscription_id: int, session: ConsumerSession) -> None:
        """Store a consumer's membership of a subscription, together with others that join at the same time.

        Raises ConsumerBusy, SessionSuperseded, TermSuperseded or SubscriptionNotFound.
        """
        if error := await self._registrations.write((leader, subscription_id), session):
            raise error

    async def release(self, leader: Leader, subscription_id: int, release: Release) -> ReleaseError | None:
        """End a consumer's ownership of a key range. Return None, or the error if the release is rejected.

        Raises TermSuperseded or SubscriptionNotFound.
        """
        return await self._releases.write((leader, subscription_id), release)

    async def _register_all(
        self, key: tuple[Leader, int], sessions: Sequence[ConsumerSession]
    ) -> Sequence[ScalableError | None]:
        """Register a batch of consumers. Return None or an error for each session, in order."""
        leader, subscription_id = key
        register = partial(
            session_service.register_consumers,
            leader=leader,
            subscription_id=subscription_id,
            sessions=sessions,
        )

        # Returning consumers usually only read, so their call can share statements with other calls.
        if all(session.reconnecting for session in sessions):
            return await self.grouped.call(leader.incarnation, register)
        return await self._call(register)

    async def _release_all(
        self, key: tuple[Leader, int], releases: Sequence[Release]
    ) -> Sequence[ReleaseError | None]:
        leader, subscription_id = key
        return await self._call(
            assignment.release_segments, leader=leader, subscription_id=subscription_id, releases=releases
        )
