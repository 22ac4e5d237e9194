"""Run the whole stack under rising and falling load, without faults, and check that nothing wears out."""

import argparse
import asyncio
import json
import math
import os
import re
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from itertools import cycle
from pathlib import Path
from typing import Any, Self

import httpx
import psutil
import psycopg
from psycopg.sql import SQL, Identifier

from launch.demo.streams import FLIGHTS, Event
from launch.instance import Instance
from launch.java import java_environment
from launch.processes.logs import MAX_LOG_BYTES
from launch.processes.process import LaunchError
from launch.replication.sites import Outcome, Site, check_logs, run_scenario
from launch.replication.workload import run_beside, wait_for_zero
from launch.supervisor import Report
from scalable.cli.smoke.observer import MAX_OPERATIONS, ScalingStats
from scalable.client import AsyncProducer, AsyncQueueConsumer, AsyncStreamConsumer, TokenFile
from scalable.domain.jobs import UTC_OFFSET, JobKind, JobState
from scalable.utils.files import write_private_file

# The load, the shortened periods and the timetable of an endurance run

DEFAULT_MINUTES = 60
MIN_MINUTES = 8
MIN_RATE, MAX_RATE = 4.0, 100.0
MAX_WAVE_SECONDS = 300.0
RETENTION_SECONDS = 60
TOKEN_SECONDS = 150
TOKEN_RENEWAL_SECONDS = 50
MIN_SECONDS_TO_MIDNIGHT = 240
"""Leaves time to start the processes and to record a few minutes of the first day."""
POLICY = {
    "enabled": True,
    "maxSegments": 4,
    "profile": "pip-483",
    "splitMsgRateInThreshold": 30,
    "mergeMsgRateInThreshold": 15,
    "splitCooldownSeconds": 10,
    "mergeCooldownSeconds": 10,
    "mergeWindowSeconds": 10,
    "autoScaleIntervalSeconds": 5,
    "loadReportIntervalSeconds": 10,
    "rateWindowSeconds": 20,
}


@dataclass(frozen=True, slots=True)
class Plan:
    """`midnight_at` is the Unix time at which the installations' day changes."""

    seconds: float
    midnight_at: int

    @classmethod
    def starting_at(cls, now: float, *, seconds: float) -> Self:
        return cls(seconds, math.ceil((now + max(MIN_SECONDS_TO_MIDNIGHT, seconds / 8)) / 60) * 60)

    @property
    def wave_seconds(self) -> float:
        """The period of the load. Each half of the run has a whole number of waves, and at least two."""
        return self.seconds / 2 / max(2, math.ceil(self.seconds / 2 / MAX_WAVE_SECONDS))

    @property
    def window_seconds(self) -> float:
        """The time over which sizes are averaged: whole waves, about a sixth of the run."""
        return self.wave_seconds * max(1, round(self.seconds / 6 / self.wave_seconds))

    def rate(self, elapsed_seconds: float) -> float:
        """Return the load in messages per second."""
        return MIN_RATE + (MAX_RATE - MIN_RATE) * math.sin(math.pi * elapsed_seconds / self.wave_seconds) ** 4

    @property
    def settings(self) -> dict[str, str]:
        minutes = (720 - self.midnight_at // 60) % 1440 - 720
        hours, rest = divmod(abs(minutes), 60)
        return {
            UTC_OFFSET: f"{'-' if minutes < 0 else '+'}{hours:02}:{rest:02}",
            "SCALABLE_RETENTION_SECONDS": str(RETENTION_SECONDS),
            "SCALABLE_AUTOSCALE_TICK_SECONDS": "5",
            "SCALABLE_RETENTION_SWEEP_SECONDS": "10",
            "SCALABLE_UNNAMED_PRODUCER_EXPIRY_SECONDS": "120",
            "SCALABLE_TAIL_CACHE_BYTES": str(2**20),
        }


# Measure the memory, descriptors, tables and files of instances, and judge their growth

MAX_GROWTH_PERCENT = 10
MIB = 2**20
Sizes = dict[str, Counter[str]]
"""The size of each part of each resource, such as `sizes["memory_bytes"]["worker"]`."""


@dataclass(frozen=True, slots=True)
class Bound:
    """What stops the growth of a part. `limit` is absent if a run is too short to get near it."""

    description: str
    limit: int | None = None


_TABLES = {
    "scalable_auditevent": Bound("365 days of events"),
    "scalable_decision": Bound("1,000 rows per topic"),
    "scalable_idempotentrequest": Bound("24 hours of requests"),
    "scalable_loadrollup": Bound("2 hours of minutes, 2 days of 10 minutes and 30 days of hours"),
    "scalable_operation": Bound("10,000 finished operations per topic"),
    "scalable_originprogress": Bound("10,000 rows per replicated subscription"),
    "scalable_prunedsegment": Bound("10,000 rows per topic"),
    "scalable_servicetoken": Bound("30 days after a token expires, and 100,000 rows"),
    "scalable_sparkjob": Bound("100 finished jobs"),
    "scalable_subscriptiondelta": Bound("1 hour of samples, 1 day of 5 minutes and 7 days of hours"),
    "scalable_topicchange": Bound("1 hour of changes"),
    "scalable_topicdelta": Bound("1 hour of samples, 1 day of 5 minutes and 7 days of hours"),
    "scalable_consumerperiod": Bound("7 days of changes"),
    "scalable_topicgap": Bound("7 days of gaps"),
}
_FILES = {
    "logs": Bound(f"two files of {MAX_LOG_BYTES // MIB} MiB per process"),
    "spark/jobs": Bound("the log and status of the last job of each kind"),
    "spark/load-report/history": Bound("a file per minute of the current day, and one per day for 30 days"),
    "spark/results": Bound("the output of 100 jobs"),
    "valkey": Bound("Valkey rewrites its append-only file at 64 MiB"),
}
_PAYLOADS = "segment_payload_*"
_SPARK_STATE = ("spark/load-report/checkpoint", "spark/load-report/temporary")
_SPARK_CLEAN_UP = "Spark deletes old state and shuffle files periodically"
BOUNDS: Mapping[str, Mapping[str, Bound]] = {
    "memory_bytes": {
        "spark-jvm": Bound("a heap of 1 GiB, and 768 MiB for code, threads and RocksDB", 1_792 * MIB),
        "postgres": Bound("per server, 128 MiB of shared buffers and 384 MiB for its sessions", 1_024 * MIB),
    },
    "descriptors": {
        "postgres": Bound("each session keeps up to 1,000 table files open (max_files_per_process)"),
    },
    # The next parts swing with the load and with the timing of their clean-up.
    "table_rows": {
        **_TABLES,
        "segment_batch": Bound("a minute of messages, and a sweep", 3_000),
        _PAYLOADS: Bound("a payload per 2 kB of the tables' size", 64 * MIB // 2_000),
    },
    "table_bytes": {
        **_TABLES,
        "segment_batch": Bound("a minute of messages, a sweep and a vacuum", 32 * MIB),
        _PAYLOADS: Bound("a minute of messages, an open table per generation and a closed one", 64 * MIB),
    },
    "files": {**_FILES, **dict.fromkeys(_SPARK_STATE, Bound(_SPARK_CLEAN_UP, 1_000))},
    "file_bytes": {**_FILES, **dict.fromkeys(_SPARK_STATE, Bound(_SPARK_CLEAN_UP, 128 * MIB))},
}


def measure(*instances: Instance) -> Sizes:
    """Add up the sizes of the instances."""
    sizes: Sizes = {resource: Counter() for resource in BOUNDS}
    for instance in instances:
        for name, process in _processes(instance):
            with suppress(psutil.NoSuchProcess):
                sizes["memory_bytes"][name] += _memory_bytes(name, process)
                sizes["descriptors"][name] += process.num_fds()
        for table, rows, size in _tables(instance.database_url):
            sizes["table_rows"][table] += rows
            sizes["table_bytes"][table] += size
        for part, size in _files(instance.running.data_directory):
            sizes["files"][part] += 1
            sizes["file_bytes"][part] += size
    return sizes


def _memory_bytes(name: str, process: psutil.Process) -> int:
    """Return the resident size. For PostgreSQL, avoid counting the shared buffers once per session."""
    if name != "postgres":
        return int(process.memory_info().rss)
    memory = process.memory_full_info()
    return int(getattr(memory, "pss", memory.uss))


def _processes(instance: Instance) -> Iterator[tuple[str, psutil.Process]]:
    """Yield each service with its descendants, except for a worker's batch job, which ends by itself."""
    for name, pid in instance.process_ids().items():
        with suppress(psutil.NoSuchProcess):
            process = psutil.Process(pid)
            yield name, process
            for child in [] if name in instance.workers else process.children(recursive=True):
                with suppress(psutil.NoSuchProcess):
                    yield f"{name}-jvm" if child.name() == "java" else name, child


def _tables(database_url: str) -> Iterator[tuple[str, int, int]]:
    with psycopg.connect(database_url, autocommit=True) as connection:
        tables = connection.execute("SELECT relname, pg_total_relation_size(relid) FROM pg_stat_user_tables")
        for table, size in tables.fetchall():
            count = SQL("SELECT count(*) FROM {}").format(Identifier(table))
            part = re.sub(r"^segment_payload_\d+$", _PAYLOADS, table)
            yield part, connection.execute(count).fetchall()[0][0], size


def _files(root: Path) -> Iterator[tuple[str, int]]:
    """Yield each file's part and size. PostgreSQL's files are measured as tables."""
    for directory, subdirectories, names in os.walk(root):
        subdirectories[:] = [name for name in subdirectories if name != "postgres"]
        parts = Path(directory).relative_to(root).parts
        depth = 3 if parts[:2] == ("spark", "load-report") else 2 if parts[:1] == ("spark",) else 1
        for name in names:
            with suppress(FileNotFoundError):
                yield "/".join(parts[:depth]) or ".", Path(directory, name).lstat().st_size


class Window:
    """The mean sizes over a period. A mean does not depend on when a sawtooth happens to be sampled."""

    def __init__(self, *, end_seconds: float, seconds: float) -> None:
        self._start_seconds, self._end_seconds = end_seconds - seconds, end_seconds
        self._totals: Sizes = defaultdict(Counter)
        self._samples = 0

    def add(self, elapsed_seconds: float, sizes: Sizes) -> None:
        """Count a measurement, unless it is outside the period."""
        if self._start_seconds <= elapsed_seconds < self._end_seconds:
            self._samples += 1
            for resource, parts in sizes.items():
                self._totals[resource].update(parts)

    def means(self, resource: str) -> Counter[str]:
        return Counter({part: round(total / self._samples) for part, total in self._totals[resource].items()})


def judge(before: Window, after: Window) -> tuple[dict[str, Any], list[str]]:
    """Return the growth of each resource and the failed checks.

    The parts without a stated bound must together grow by less than MAX_GROWTH_PERCENT. They are judged
    apart from the bounded parts, so that a large and steady JVM cannot hide a leak in a node.
    """
    growth, problems = {}, []
    for resource, bounds in BOUNDS.items():
        first, last = before.means(resource), after.means(resource)
        others = sorted(
            (first.keys() | last.keys()) - bounds.keys(), key=lambda part: first[part] - last[part]
        )
        percent = _percent(sum(first[part] for part in others), sum(last[part] for part in others))
        growing = {part: [first[part], last[part]] for part in others[:3] if last[part] > first[part]}
        growth[resource] = {
            "percent": percent,
            "percent_with_bounded": _percent(first.total(), last.total()),
            "total": [first.total(), last.total()],
            "fastest_growing": growing,
            "bounded": {
                part: {"size": [first[part], last[part]], "bound": bound.description, "limit": bound.limit}
                for part, bound in bounds.items()
                if last[part]
            },
        }
        if percent >= MAX_GROWTH_PERCENT:
            problems.append(
                f"{resource} grew by {percent} %, expected less than {MAX_GROWTH_PERCENT}: {growing}"
            )
        problems += [
            f"{resource} of {part} is {last[part]:,}, above its bound of {bound.limit:,}"
            for part, bound in bounds.items()
            if bound.limit is not None and last[part] > bound.limit
        ]
    return growth, problems


def _percent(first: int, last: int) -> float:
    return round(100 * (last - first) / max(1, first), 1)


# Publish the flights in waves to a replicated topic, consume them and watch both installations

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
            Window(end_seconds=end, seconds=plan.window_seconds) for end in (plan.seconds / 2, plan.seconds)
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
        await east.create_subscription(TOPIC, STREAM, replicated=True, roles=[ROLE])
        await east.create_subscription(TOPIC, QUEUE, kind="QUEUE", roles=[ROLE])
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

    async def _submit(self, producer: AsyncProducer, event: Event) -> asyncio.Future[Any]:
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
        """Start the tasks of unused features, and those that beat would not reach in a short run."""
        await asyncio.sleep(self._plan.midnight_at + DAY_RECORDED_SECONDS - time.time())
        await wait_for_zero(self._count_missing_days, stall_seconds=JOB_SECONDS)
        last_ms = (self._started_at + self._plan.seconds - RETENTION_SECONDS) * 1000
        for task in await self._east.admin.list_schedules():
            if not task["runs"] and (task["lastIdleAtMs"] or (task["nextRunAtMs"] or 0) > last_ms):
                await self._east.admin.run_schedule(task["name"])
                self._requested_tasks.append(task["name"])

    async def _count_missing_days(self) -> int:
        """Count which of the days before and after midnight are not in the history yet."""
        history = self._directory / "spark" / "load-report" / "history"
        return max(0, 2 - len(list(history.glob("day=*"))))

    async def _observe(self) -> None:
        reported_at = 0.0
        while True:
            sizes = await asyncio.to_thread(measure, self._east.instance, self._west.instance)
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

    async def _report_progress(self, sizes: Sizes) -> None:
        health = await self._east.admin.get_health()
        unhealthy = [
            f"{each['name']} {each['status']}"
            for each in health["components"]
            if each["status"] not in {"healthy", "off"}
        ]
        self._report(
            f"{self._elapsed_seconds / 60:.1f} of {self._plan.seconds / 60:g} min:"
            f" {self._plan.rate(self._elapsed_seconds):.0f} messages/s, {self._produced:,} produced,"
            f" {await self._count_waiting():,} waiting,"
            f" {self._scaling.splits} splits, {self._scaling.merges} merges,"
            f" {self._logs.restarts} restarts, {self._logs.errors} errors,"
            f" {sizes['memory_bytes'].total() // MIB:,} MiB, {', '.join(unhealthy) or 'healthy'}"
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
            "daily_reports": sum(bool((job["result"] or {}).get("report")) for job in jobs),
            "periodic_tasks": sum(task["runs"] > 0 for task in tasks),
        }
        grown, problems = judge(self._before, self._after)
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


# Endurance


def run(options: argparse.Namespace, report: Report) -> int:
    """Run the endurance test. Return 1 if any check fails."""
    minutes = options.minutes or DEFAULT_MINUTES
    if minutes < MIN_MINUTES:
        raise LaunchError(f"--endurance needs at least {MIN_MINUTES} minutes to cover a change of day")
    if options.pulsar:
        raise LaunchError("--endurance does not support --pulsar")
    java_environment()  # Fail now if Spark cannot run.
    plan = Plan.starting_at(time.time(), seconds=minutes * 60)

    async def scenario(east: Site, west: Site) -> Outcome:
        return await Endurance(plan, east, west, report).run()

    return run_scenario(
        scenario,
        title=f"Endurance test ({minutes:g} min)",
        report=report,
        as_json=options.json,
        keep=options.keep,
        east_options={"nodes": 2, "with_spark": True},
        replicators=1,
        settings=plan.settings,
    )
