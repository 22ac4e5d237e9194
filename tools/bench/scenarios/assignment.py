"""The time to assign many segments to the consumers of a stream subscription."""

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import AsyncExitStack
from functools import partial
from random import Random
from typing import TypeVar
from uuid import uuid4

import numpy
from django.db import connections

from scalable import events
from scalable.client.connection import Connection, ServiceAddress, open_connection
from scalable.domain.keyspace import FULL_RANGE
from scalable.domain.names import TopicName
from scalable.domain.operations import Phase
from scalable.domain.subscriptions.assignment import assign
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.services import limits
from scalable.services.operations import executor
from scalable.services.operations import requests as operation_requests
from scalable.services.operations.executor import ProbePoint
from scalable.services.topics import lifecycle as topics
from scalable.wire.frames import PROTOCOL_VERSION, Assignment, Hello, Register, Released
from tasks.apps import enqueue
from tools.bench.harness import Bench
from tools.bench.results import Comparison
from tools.sandbox import LiveNode

T = TypeVar("T")

SEGMENTS, CONSUMERS, CHANGED = 65_536, 10_000, 1_000
MEMBERS, BEFORE, ADDED, WIDE = 10, 100, 900, 4
WAIT_SECONDS = 60.0
ALLOWED_SECONDS = 0.5


class Rebalance:
    """A balanced assignment in which `CHANGED` consumers join and half as many leave."""

    def __init__(self) -> None:
        self.keys = [KeyRange(number) for number in Random(10).sample(range(SEGMENTS), SEGMENTS)]
        self.order = numpy.array([key.segment_id for key in self.keys])
        names = [f"consumer-{number}" for number in range(CONSUMERS + CHANGED // 2)]
        self.before = assign(self.keys, names[: CONSUMERS - CHANGED // 2], {})
        self.consumers = names[CHANGED // 2 :]
        self.after: Mapping[KeyRange, str] = {}

    def assign_ms(self) -> float:
        started_at = time.perf_counter()
        self.after = assign(self.keys, self.consumers, self.before)
        return (time.perf_counter() - started_at) * 1000

    def sort_ms(self) -> float:
        started_at = time.perf_counter()
        numpy.argsort(self.order)
        return (time.perf_counter() - started_at) * 1000

    @property
    def moves(self) -> int:
        """The number of segments taken from consumers that stayed."""
        current = set(self.consumers)
        return sum(self.before[key] in current and self.before[key] != self.after[key] for key in self.keys)

    @property
    def fewest_moves(self) -> int:
        """The minimum number of moves that any balanced assignment needs."""
        base, odd = divmod(len(self.keys), len(self.consumers))
        counts = Counter(self.before.values())
        held = sorted((counts[name] for name in self.consumers), reverse=True)
        return sum(max(0, count - base - (rank < odd)) for rank, count in enumerate(held))

    @property
    def spread(self) -> int:
        """The difference between the largest and smallest segment count per consumer."""
        counts = Counter(self.after.values())
        held = [counts[name] for name in self.consumers]
        return max(held) - min(held)


def run(bench: Bench) -> Iterator[Comparison]:
    yield from rebalance(bench)
    yield from assign_new_segments(bench)


def rebalance(bench: Bench) -> Iterator[Comparison]:
    """Time a rebalance. Fail if it is unbalanced or moves more segments than necessary."""
    work = Rebalance()
    work.assign_ms()
    if work.moves != work.fewest_moves or work.spread > 1:
        raise AssertionError(f"{work.moves} moves, expected {work.fewest_moves}; spread {work.spread}")
    yield bench.compare(
        f"Rebalance {SEGMENTS:,} segments over {CONSUMERS:,} consumers",
        unit="ms",
        required="<= 60",
        sides=("One NumPy argsort", "Assignment"),
        baseline=work.sort_ms,
        product=work.assign_ms,
        note=f"{work.moves:,} moves with a lower bound of {work.fewest_moves:,} (1.00x)."
        f" Segment counts differ by at most {work.spread}.",
    )


async def run_in_db_thread(work: Callable[[], T]) -> T:
    """Run database work in a thread, then close that thread's connections."""

    def run() -> T:
        try:
            return work()
        finally:
            connections.close_all()

    return await asyncio.to_thread(run)


class Member:
    """A consumer's controller session and its latest assignment."""

    def __init__(self, connection: Connection, changed: asyncio.Event) -> None:
        self._connection, self._changed = connection, changed
        self.generations: dict[int, int] = {}
        self.releasing: list[int] = []

    async def follow(self) -> None:
        """Track assignments and release segments immediately when asked, until cancelled."""
        while True:
            frame = await self._connection.receive()
            if isinstance(frame, Assignment):
                self.generations = {each.segment_id: each.generation for each in frame.segments}
                self.releasing = [each.segment_id for each in frame.segments if each.releasing]
                self._changed.set()
                for segment_id in self.releasing:
                    generation = self.generations[segment_id]
                    await self._connection.send(Released(segment_id=segment_id, generation=generation))


class Group:
    """Ten consumers on a topic with four wide segments and many narrow ones."""

    def __init__(self, node: LiveNode) -> None:
        self._endpoint = ServiceAddress(node.url, node.admin_token)
        self.name = TopicName("public", "default", f"bench-{uuid4()}")
        self.members: list[Member] = []
        self._changed = asyncio.Event()
        self._stack = AsyncExitStack()

    async def __aenter__(self) -> "Group":
        await run_in_db_thread(partial(topics.create_topic, name=self.name, actor="bench"))
        lower, upper = FULL_RANGE.midpoint_split()
        parts = [*lower.parts(WIDE), *upper.parts(BEFORE - WIDE)]
        await run_in_db_thread(partial(self.split, 0, [part.start for part in parts[1:]]))
        for number in range(MEMBERS):
            await self._join(f"member-{number}")
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._stack.aclose()

    async def _join(self, consumer: str) -> None:
        hello = Hello(protocol=PROTOCOL_VERSION, consumer=consumer)
        connection = await open_connection(self._endpoint, "controller", self.name, "s", hello=hello)
        member = Member(connection, self._changed)
        self.members.append(member)
        task = asyncio.create_task(member.follow())
        self._stack.push_async_callback(connection.close)
        self._stack.callback(task.cancel)
        await connection.send(Register(exclusive=True))

    async def until_stable(self, segments: int) -> None:
        """Wait until the members share `segments` equally and no handover is in progress."""
        share = segments // MEMBERS
        async with asyncio.timeout(WAIT_SECONDS):
            while any(member.releasing or len(member.generations) != share for member in self.members):
                self._changed.clear()
                await self._changed.wait()

    async def grow(self) -> list[float]:
        """Split the wide segments concurrently and return the sorted commit times."""
        wide = FULL_RANGE.midpoint_split()[0].parts(WIDE)
        cuts = [[part.start for part in each.parts(ADDED // WIDE + 1)][1:] for each in wide]
        splits = (
            run_in_db_thread(partial(self.split, number, boundaries))
            for number, boundaries in enumerate(cuts, start=1)
        )
        return sorted(await asyncio.gather(*splits))

    def split(self, segment_id: int, boundaries: list[int]) -> float:
        """Split a segment and return the time of the commit."""
        committed_at = [0.0]

        def probe(phase: Phase, moment: ProbePoint) -> None:
            if (phase, moment) == (Phase.COMMITTED, ProbePoint.AFTER_RECORDING):
                committed_at[0] = time.perf_counter()

        operation = operation_requests.request_split(
            name=self.name, segment_id=segment_id, boundaries=boundaries, actor="bench"
        )
        executor.drive_operation(operation_id=operation.operation_id, runner="bench", probe=probe)
        return committed_at[0]


async def seconds_to_stable(node: LiveNode) -> float:
    """Return the seconds from the first split's commit until the assignment is stable."""
    async with Group(node) as group:
        await group.until_stable(BEFORE)
        before = [dict(member.generations) for member in group.members]
        committed_at = (await group.grow())[0]
        await group.until_stable(BEFORE + ADDED)
        seconds = time.perf_counter() - committed_at
        for member, known in zip(group.members, before, strict=True):
            kept = {key: generation for key, generation in known.items() if key > WIDE}
            if not kept.items() <= member.generations.items():
                raise AssertionError("a segment that was not split was taken from its consumer")
        return seconds


def assign_new_segments(bench: Bench) -> Iterator[Comparison]:
    """Add 900 segments. This takes four splits because a split has at most 256 children."""
    events.remove_listener(enqueue)
    limits.set_limits(tenant="public", namespace="default", changes={"segmentsPerTopic": BEFORE + ADDED})
    node = bench.node()
    yield bench.compare(
        f"Hand {ADDED} new segments to {MEMBERS} consumers",
        unit="s",
        required="<= 1",
        sides=("Fixed time budget", "From the first commit"),
        baseline=lambda: ALLOWED_SECONDS,
        product=lambda: asyncio.run(seconds_to_stable(node)),
    )
