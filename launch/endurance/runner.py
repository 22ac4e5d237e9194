"""Publish the flights in waves to a replicated topic, consume them and watch both installations."""

import asyncio
import json
import time
from collections.abc import Iterator
from itertools import cycle
from typing import Any

import httpx
import psycopg

from launch.demo.events import Event
from launch.demo.observer import MAX_OPERATIONS, ScalingStats
from launch.demo.streams import FLIGHTS
from launch.embedded.service import write_private_file
from launch.endurance import growth
from launch.endurance.plan import POLICY, RETENTION_SECONDS, TOKEN_RENEWAL_SECONDS, TOKEN_SECONDS, Plan
from launch.geo.sites import Outcome, Site, check_logs
from launch.geo.workload import run_beside, wait_for_zero
from launch.processes.process import LaunchError
from launch.supervisor import Report
from scalable.client import AsyncProducer, AsyncQueueConsumer, AsyncStreamConsumer, TokenFile
from scalable.domain.jobs import JobKind, JobState

TOPIC = FLIGHTS.topic
ROLE = "flights"
STREAM, QUEUE, PEER = "stream", "queue", "peer"
EVENTS = 50_000
"""The run repeats this many flights."""
MAX_WAITING = 100_000
PACE_SECONDS = 1.0
SAMPLE_SECONDS = 7.0
"""Shares no factor with the periods of the tasks, so that samples fall on every phase of them."""
PROGRESS_SECONDS = 30.0
DAY_RECORDED_SECONDS = 120
"""Time after midnight by which the history has the previous day."""
JOB_SECONDS = 600


class Deliveries:
    """Checks one subscription. It remembers only the messages in flight and the last one of each key."""

    def __init__(self) -> None:
        self.waiting: set[int] = set()
        self.redelivered = 0
        self.reordered = 0
        self._last: dict[str, int] = {}

    def record(self, key: str | None, number: int) -> None:
        if number not in self.waiting:
            self.redelivered += 1
            return
        self.waiting.remove(number)
        if key is not None:
            self.reordered += number < self._last.get(key, -1)
            self._last[key] = number


class Endurance:
    """One run. `east` has the clients and Spark, and `west` receives a replica."""

    def __init__(self, plan: Plan, east: Site, west: Site, report: Report) -> None:
        self._plan, self._east, self._west, self._report = plan, east, west, report
        self._directory = east.instance.running.data_directory
        self._token = TokenFile(self._directory / f"{ROLE}-token")
        self._producer_token = ""
        self._token_renewals = 0
        self._produced = 0
        self._requested_tasks: list[str] = []
        self._deliveries = {name: Deliveries() for name in (STREAM, QUEUE, PEER)}
        self._scaling = ScalingStats()
        self._logs = check_logs(east, west)
        self._before, self._after = (
            growth.Window(end_seconds=end, seconds=plan.window_seconds)
            for end in (plan.seconds / 2, plan.seconds)
        )
        self._started_at = time.time()

    @property
    def _elapsed_seconds(self) -> float:
        return time.time() - self._started_at

    async def run(self) -> Outcome:
        events = cycle(await asyncio.to_thread(FLIGHTS.read, EVENTS))
        await self._set_up()
        self._started_at = time.time()
        urls = ",".join(reversed(self._east.instance.running.urls))
        background = [
            self._consume(AsyncStreamConsumer(urls, TOPIC, STREAM, self._token), STREAM),
            self._consume(AsyncQueueConsumer(urls, TOPIC, QUEUE, self._token), QUEUE),
            self._consume(AsyncStreamConsumer(self._west.url, TOPIC, PEER, self._west.token), PEER),
            self._rotate_tokens(),
            self._request_slow_tasks(),
            self._shorten_sample_retention(),
            self._observe(),
        ]
        await run_beside(self._produce_and_drain(events), background)
        return await self._conclude()

    async def _set_up(self) -> None:
        east, west = self._east.admin, self._west.admin
        for admin in (east, west):
            await admin.create_topic(TOPIC)
        await east.set_policy(TOPIC, POLICY)
        await east.create_subscription(TOPIC, STREAM, replicated=True)
        await east.create_subscription(TOPIC, QUEUE, kind="QUEUE")
        await west.create_subscription(TOPIC, PEER)
        await east.enable_replication(TOPIC, self._west.name, both_ways=True)
        await east.grant_on_topic(TOPIC, ROLE, ["produce", "consume"])
        await self._write_token(ROLE)

    async def _shorten_sample_retention(self) -> None:
        """Keep load samples as briefly as messages. The API cannot change the system's namespace."""
        await asyncio.sleep(self._plan.midnight_at - time.time())  # Spark needs the first day's samples.
        for site in (self._east, self._west):
            async with await psycopg.AsyncConnection.connect(site.instance.database_url) as connection:
                await connection.execute(
                    "UPDATE scalable_namespace SET retention_seconds = %s WHERE tenant = 'system'",
                    [RETENTION_SECONDS],
                )

    async def _write_token(self, role: str) -> None:
        issued = await self._east.admin.mint_token(role, ttl_seconds=TOKEN_SECONDS)
        write_private_file(self._directory / f"{role}-token", issued["token"])

    async def _rotate_tokens(self) -> None:
        """Replace the tokens of the clients and of Spark before they expire."""
        admin = self._east.admin
        permanent = [token["id"] for token in await admin.list_tokens() if token["role"] == "system"]
        while True:
            await asyncio.sleep(TOKEN_RENEWAL_SECONDS)
            for role in (ROLE, "system"):
                await self._write_token(role)
            while permanent:  # Spark would keep using the token with which it started.
                await admin.revoke_token(permanent.pop())

    def _supply_producer_token(self) -> str:
        token = self._token()
        self._token_renewals += self._producer_token not in ("", token)
        self._producer_token = token
        return token

    async def _produce_and_drain(self, events: Iterator[Event]) -> None:
        async with AsyncProducer(self._east.url, TOPIC, self._supply_producer_token) as producer:
            while self._elapsed_seconds < self._plan.seconds:
                count = round(self._plan.rate(self._elapsed_seconds) * PACE_SECONDS)
                receipts = [await self._submit(producer, next(events)) for _ in range(count)]
                await asyncio.gather(asyncio.sleep(PACE_SECONDS), *receipts)
        self._report("waiting for the consumers and the nightly jobs")
        await wait_for_zero(self._count_waiting)
        await wait_for_zero(self._count_unfinished_jobs, stall_seconds=JOB_SECONDS)

    async def _count_unfinished_jobs(self) -> int:
        return sum(not JobState(job["state"]).is_finished for job in await self._east.admin.list_jobs())

    async def _submit(self, producer: AsyncProducer, event: Event) -> "asyncio.Future[Any]":
        number = self._produced
        self._produced += 1
        for name, deliveries in self._deliveries.items():
            deliveries.waiting.add(number)
            if len(deliveries.waiting) > MAX_WAITING:
                raise LaunchError(f"the subscription {name} is more than {MAX_WAITING:,} messages behind")
        return await producer.submit(event.key, event.value, properties={"number": str(number)})

    async def _consume(self, consumer: Any, subscription: str) -> None:
        async with consumer:
            async for message in consumer:
                self._deliveries[subscription].record(message.key, int(message.properties["number"]))
                consumer.acknowledge(message)

    async def _count_waiting(self) -> int:
        return sum(len(deliveries.waiting) for deliveries in self._deliveries.values())

    async def _request_slow_tasks(self) -> None:
        """In a short run, start the tasks that beat would not reach. From 30 minutes on, there are none."""
        await asyncio.sleep(self._plan.midnight_at + DAY_RECORDED_SECONDS - time.time())
        await wait_for_zero(self._count_missing_days, stall_seconds=JOB_SECONDS)
        last_ms = (self._started_at + self._plan.seconds - RETENTION_SECONDS) * 1000
        for task in await self._east.admin.list_schedules():
            if not task["runs"] and (task["nextRunAtMs"] or 0) > last_ms:
                await self._east.admin.run_schedule(task["name"])
                self._requested_tasks.append(task["name"])

    async def _count_missing_days(self) -> int:
        """Count which of the days before and after midnight are not in the history yet."""
        history = self._directory / "spark" / "load-report" / "history"
        return max(0, 2 - len(list(history.glob("day=*"))))

    async def _observe(self) -> None:
        reported_at = 0.0
        while True:
            sizes = await asyncio.to_thread(growth.measure, self._east.instance, self._west.instance)
            for window in (self._before, self._after):
                window.add(self._elapsed_seconds, sizes)
            with (self._directory.parent / "sizes.jsonl").open("a") as file:
                print(json.dumps({"seconds": round(self._elapsed_seconds), **sizes}), file=file)
            if time.time() >= reported_at + PROGRESS_SECONDS:
                reported_at = time.time()
                await self._monitor()
                await self._report_progress(sizes)
            await asyncio.sleep(SAMPLE_SECONDS)

    async def _monitor(self) -> None:
        """Read the logs, and make the requests of a monitoring system."""
        east, known = self._east, len(self._logs.examples)
        await asyncio.to_thread(self._logs.update)
        for error in self._logs.examples[known:]:
            self._report(f"logged: {error}")
        self._scaling.update_operations(await east.admin.list_operations(TOPIC, limit=MAX_OPERATIONS))
        async with httpx.AsyncClient(headers={"Authorization": f"Bearer {east.token}"}, timeout=60) as client:
            for url in east.instance.running.urls:
                (await client.get(f"{url}/metrics")).raise_for_status()

    async def _report_progress(self, sizes: growth.Sizes) -> None:
        health = await self._east.admin.get_health()
        unhealthy = [
            f"{each['name']} {each['status']}" for each in health["components"] if each["status"] != "healthy"
        ]
        self._report(
            f"{self._elapsed_seconds / 60:.1f} of {self._plan.seconds / 60:g} min:"
            f" {self._plan.rate(self._elapsed_seconds):.0f} messages/s, {self._produced:,} produced,"
            f" {await self._count_waiting():,} waiting,"
            f" {self._scaling.splits} splits, {self._scaling.merges} merges,"
            f" {self._logs.restarts} restarts, {self._logs.errors} errors,"
            f" {sizes['memory_bytes'].total() // growth.MIB:,} MiB, {', '.join(unhealthy) or 'healthy'}"
        )

    async def _conclude(self) -> Outcome:
        await self._monitor()
        tasks = await self._east.admin.list_schedules()
        jobs = await self._east.admin.list_jobs(state=JobState.SUCCEEDED)
        errors = {
            "lost": await self._count_waiting(),
            "reordered": self._deliveries[STREAM].reordered + self._deliveries[PEER].reordered,
        }
        events = {
            "splits": self._scaling.splits,
            "merges": self._scaling.merges,
            "token_renewals": self._token_renewals,
            "day_changes": int(not await self._count_missing_days()),
            "compactions": sum(job["kind"] == JobKind.COMPACT for job in jobs),
            "daily_reports": sum(bool((job["result"] or {}).get("minutesWithData")) for job in jobs),
            "periodic_tasks": sum(task["runs"] > 0 for task in tasks),
        }
        grown, problems = growth.judge(self._before, self._after)
        problems += [f"{name} is {count}, expected 0" for name, count in errors.items() if count]
        problems += [f"{name} is 0, expected at least 1" for name, count in events.items() if not count]
        problems += [f"the periodic task {task['name']} never ran" for task in tasks if not task["runs"]]
        result = {
            "minutes": self._plan.seconds / 60,
            "produced": self._produced,
            **self._logs.counts(),
            **errors,
            "redelivered": sum(deliveries.redelivered for deliveries in self._deliveries.values()),
            **events,
            "periodic_tasks_requested": len(self._requested_tasks),
            **{f"{resource}_growth_percent": each["percent"] for resource, each in grown.items()},
            "growth": grown,
        }
        return result, problems
