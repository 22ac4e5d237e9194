"""Produce and consume on a topic that is replicated both ways, and verify the outcome.

A local subscription on each side reads everything that is stored there. The consumers of a replicated
stream subscription and a replicated queue move between the sides.
"""

import asyncio
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping
from itertools import cycle
from typing import Any

import psycopg

from launch.processes.process import LaunchError
from launch.replication.sites import Outcome, Site
from launch.supervisor import Report
from scalable.cli.smoke.observer import run_with_background
from scalable.client import AsyncProducer, AsyncQueueConsumer, AsyncStreamConsumer, MessageId
from scalable.domain.errors import Unavailable
from scalable.domain.names import TopicName

# Count what one subscription has received. Each origin numbers its messages from 0.


class Tally:
    """`repeated` counts further deliveries of a message, and `out_of_order` late first deliveries."""

    def __init__(self) -> None:
        self.repeated = self.out_of_order = 0
        self._seen: defaultdict[str, bytearray] = defaultdict(bytearray)
        self._last: dict[tuple[str, str], int] = {}

    def record(self, message_id: MessageId, *, origin: str, key: str | None, number: int) -> None:
        seen = self._seen[origin]
        seen.extend(bytes(max(0, number + 1 - len(seen))))
        if seen[number]:
            self.repeated += 1
            return
        seen[number] = 1
        if key is not None:
            self.out_of_order += number < self._last.get((origin, key), -1)
            self._last[origin, key] = number

    def count_missing(self, produced: Mapping[str, int]) -> int:
        return sum(count - self._seen[origin].count(1, 0, count) for origin, count in produced.items())


class StorageTally(Tally):
    """Counts each offset of one installation once, so that `repeated` means stored twice."""

    def __init__(self) -> None:
        super().__init__()
        self._offsets: dict[int, int] = {}

    def record(self, message_id: MessageId, *, origin: str, key: str | None, number: int) -> None:
        if message_id.offset > self._offsets.get(message_id.segment_id, -1):
            self._offsets[message_id.segment_id] = message_id.offset
            super().record(message_id, origin=origin, key=key, number=number)


# Workload

AUDIT, STREAM, QUEUE = "audit", "stream", "queue"
PACE_SECONDS = 0.05
POLL_INTERVAL_SECONDS = 0.5
STALL_SECONDS = 60.0


class Workload:
    def __init__(
        self,
        east: Site,
        west: Site,
        topic: TopicName,
        report: Report,
        *,
        stream_consumers: int = 2,
        handler_seconds: float = 0,
    ) -> None:
        """The options apply to the consumers of the replicated stream subscription."""
        self.sites = east, west
        self.topic = topic
        self.produced: Counter[str] = Counter()
        self.events: Counter[str] = Counter()
        """The layout changes, failovers and faults so far."""
        self._report = report
        self._moving = [*[STREAM] * stream_consumers, QUEUE]
        self._handler_seconds = handler_seconds
        self._stored = {site: StorageTally() for site in self.sites}
        self._consumed = {STREAM: Tally(), QUEUE: Tally()}
        self._should_move = asyncio.Event()

    async def run(self, script: Callable[[], Coroutine[Any, Any, None]]) -> Outcome:
        """Run the script while the consumers read. Then wait for both sides to catch up."""
        await self._set_up()
        leftovers: dict[str, int] = {}

        async def work() -> None:
            await script()
            self._report("waiting for both sides to catch up")
            leftovers["lost"] = await wait_for_zero(self._count_missing)
            leftovers["backlog"] = await wait_for_zero(self._count_backlog)
            leftovers["leaked_deduplication_entries"] = await wait_for_zero(self._count_leaked_entries)

        auditors = [self._consume(site, AUDIT, tally) for site, tally in self._stored.items()]
        await run_beside(work(), [*auditors, self._run_moving_consumers()])
        peers = [peer for site in self.sites for peer in await site.admin.list_peers()]
        errors = {
            "lost": leftovers["lost"],
            "duplicated": sum(tally.repeated for tally in self._stored.values()),
            "out_of_order": sum(
                tally.out_of_order for tally in (*self._stored.values(), self._consumed[STREAM])
            ),
        }
        leftovers["gaps"] = sum(peer["linksWithGaps"] for peer in peers)
        counts = {
            "produced": self.produced.total(),
            **errors,
            "redelivered": self._consumed[STREAM].repeated,
            "redelivered_by_queue": self._consumed[QUEUE].repeated,
            **leftovers,
            **dict(sorted(self.events.items())),
        }
        return counts, [
            f"{name} is {count}, expected 0" for name, count in (errors | leftovers).items() if count
        ]

    async def produce(self, site: Site, messages: Iterable[tuple[str | None, bytes]], *, rate: float) -> None:
        """Publish (key, value) pairs at up to `rate` per second, and wait until they are stored."""
        burst = max(1, round(rate * PACE_SECONDS))
        async with AsyncProducer(site.url, self.topic, site.token) as producer:
            for key, value in messages:
                number = self.produced[site.name]
                await producer.submit(key, value, properties={"origin": site.name, "number": str(number)})
                self.produced[site.name] += 1
                if number % burst == 0:
                    await asyncio.sleep(PACE_SECONDS)

    async def split(self, site: Site, segment_id: int) -> None:
        await _retry_unavailable(lambda: site.admin.split(self.topic, segment_id))
        self.events[f"{site.name}_splits"] += 1

    async def merge(self, site: Site, segment_ids: list[int]) -> None:
        await _retry_unavailable(lambda: site.admin.merge(self.topic, segment_ids))
        self.events[f"{site.name}_merges"] += 1

    def move_consumers(self) -> None:
        """Move the consumers to the other side, without waiting for replication."""
        self._should_move.set()

    async def _set_up(self) -> None:
        east, west = self.sites
        for site, segments in ((east, 1), (west, 3)):
            await site.admin.create_topic(self.topic, initial_segments=segments)
            await site.admin.set_policy(self.topic, {"enabled": False})
            await site.admin.set_retention(self.topic, 0)  # Pruning must race with replication.
            await site.admin.create_subscription(self.topic, AUDIT)
        await east.admin.create_subscription(self.topic, STREAM, replicated=True)
        await east.admin.create_subscription(self.topic, QUEUE, kind="QUEUE", replicated=True)
        await east.admin.enable_replication(self.topic, west.name, both_ways=True)

        async def count_uncopied() -> int:
            return len(
                self._consumed.keys() - (await west.admin.get_stats(self.topic))["subscriptions"].keys()
            )

        if await wait_for_zero(count_uncopied):
            raise LaunchError("the replicated subscriptions did not reach the peer")

    async def _run_moving_consumers(self) -> None:
        for site in cycle(self.sites):
            self._report(f"the consumers read from {site.name}")
            consumers = [self._consume(site, name, self._consumed[name]) for name in self._moving]
            await run_beside(self._should_move.wait(), consumers)
            self._should_move.clear()
            self.events["failovers"] += 1

    async def _consume(self, site: Site, subscription: str, tally: Tally) -> None:
        kind: Any = AsyncQueueConsumer if subscription == QUEUE else AsyncStreamConsumer
        async with kind(site.url, self.topic, subscription, site.token) as consumer:
            async for message in consumer:
                if subscription == STREAM:
                    await asyncio.sleep(self._handler_seconds)
                origin, number = message.properties["origin"], int(message.properties["number"])
                before = tally.out_of_order
                tally.record(message.message_id, origin=origin, key=message.key, number=number)
                if subscription != QUEUE and tally.out_of_order > before:
                    place = f"{message.message_id} of {subscription} on {site.name}"
                    self._report(f"out of order: key {message.key} from {origin}, at {place}")
                consumer.acknowledge(message)

    async def _count_missing(self) -> int:
        return sum(
            tally.count_missing(self.produced) for tally in (*self._stored.values(), *self._consumed.values())
        )

    async def _count_backlog(self) -> int:
        """On the side without consumers, only replicated acknowledgements can empty the subscriptions."""
        stats = [await site.admin.get_stats(self.topic) for site in self.sites]
        return sum(each["msgBacklog"] for topic in stats for each in topic["subscriptions"].values())

    async def _count_leaked_entries(self) -> int:
        """Count entries beyond the baseline: an offset per active source segment, and the ranges between."""
        leaked = 0
        for source, target in (self.sites, self.sites[::-1]):
            active = await source.active_segments(self.topic)
            async with await psycopg.AsyncConnection.connect(target.instance.database_url) as connection:
                cursor = await connection.execute(
                    "SELECT state -> 'progress' FROM scalable_replicationsource"
                )
                rows = [progress for (progress,) in await cursor.fetchall() if progress]
            leaked += sum(int(key) not in active for progress in rows for key in progress["offsets"])
            leaked += max(0, sum(len(progress["finished"]) for progress in rows) - len(active))
        return leaked


async def run_beside(work: Coroutine[Any, Any, Any], background: Iterable[Coroutine[Any, Any, None]]) -> None:
    """Run the background tasks until `work` finishes. Raise the first error of any of them."""
    tasks = [asyncio.create_task(each) for each in background]
    try:
        await run_with_background(work, tasks)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def _retry_unavailable(request: Callable[[], Awaitable[object]]) -> None:
    """Repeat a request after a lock timeout. A frozen replicator can hold a lock for longer than that."""
    deadline = time.monotonic() + STALL_SECONDS
    while True:
        try:
            await request()
            return
        except Unavailable:
            if time.monotonic() > deadline:
                raise
        await asyncio.sleep(POLL_INTERVAL_SECONDS)


async def wait_for_zero(count: Callable[[], Awaitable[int]], *, stall_seconds: float = STALL_SECONDS) -> int:
    """Poll a count until it is 0 or has stopped falling, and return it."""
    lowest, deadline = float("inf"), 0.0
    while current := await count():
        if current < lowest:
            lowest, deadline = current, time.monotonic() + stall_seconds
        elif time.monotonic() > deadline:
            break
        await asyncio.sleep(POLL_INTERVAL_SECONDS)
    return current
