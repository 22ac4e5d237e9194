"""Measure how busy this node and the database are. The heartbeat stores the result."""

import asyncio
import time
from dataclasses import astuple, replace
from operator import sub
from statistics import fmean

from prometheus_client import Histogram

from scalable.domain.shedding import Obstacle, is_full
from scalable.domain.stats import Traffic
from scalable.domain.usage import (
    WINDOW_SECONDS,
    DatabaseCounters,
    DatabaseRates,
    NodeUsage,
    RecentTopics,
    RecentWork,
    Saturation,
    TopicWork,
    select_reported,
)
from scalable.metadata.cluster import DatabaseStatistics
from scalable.node.connections import connection_registry
from scalable.node.executor import Call
from scalable.node.sampling import sampler
from scalable.services import shedding
from scalable.storage.postgres import disk
from scalable.storage.pulsar.payloads import find_recent_problem
from scalable.utils.cpu_limit import read_cpu_limit_cores

PROBE_SECONDS = 0.25
SHED_CHECK_SECONDS = 1.0
SHED_RETRY_SECONDS = 10.0
"""Planning takes CPU time, of which a full node has none to spare."""

LOOP_DELAY_SECONDS = Histogram(
    "scalable_event_loop_delay_seconds",
    "How late the event loop ran a timer.",
    buckets=(0.002, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 10),
    registry=None,
)


class UsageMeter:
    """`latest` is None until the first window has ended."""

    def __init__(self) -> None:
        self.latest: NodeUsage | None = None
        self.database_counters: DatabaseCounters | None = None
        self._database_rates: DatabaseRates | None = None
        self._statistics = DatabaseStatistics()
        self._saturation = Saturation()
        self._recent_work = RecentWork()
        self._recent_topics = RecentTopics()
        self._busiest: list[TopicWork] = []
        self._obstacle: Obstacle | None = None
        self.is_disk_full = False

    async def measure_node(self, window_seconds: float = WINDOW_SECONDS) -> None:
        """Watch the node for one window."""
        started_at = time.monotonic()
        earlier_work = sampler.work.read()
        sampler.work.take_topics()  # Work from before the window would be scaled to the wrong CPU time.
        earlier_totals = astuple(sampler.totals)

        delays_seconds = [await _measure_delay_seconds()]
        while (elapsed_seconds := time.monotonic() - started_at) < window_seconds:
            delays_seconds.append(await _measure_delay_seconds())

        work = sampler.work.read()
        limit_cores = read_cpu_limit_cores()
        cpu_ratio = round((work.cpu_seconds - earlier_work.cpu_seconds) / elapsed_seconds, 3)
        limit_ratio = cpu_ratio / limit_cores
        loop_delay_ms = round(fmean(delays_seconds) * 1000, 1)
        traffic = Traffic(*map(sub, astuple(sampler.totals), earlier_totals))

        is_saturated = self._saturation.update(limit_ratio=limit_ratio, loop_delay_ms=loop_delay_ms)
        self._recent_work.add(
            work.shares_since(earlier_work), limit_ratio=limit_ratio, loop_delay_ms=loop_delay_ms
        )

        ratio_per_us = limit_ratio * work.share_per_us_since(earlier_work)
        topics_us = sampler.work.take_topics()
        self._recent_topics.add({key: work_us * ratio_per_us for key, work_us in topics_us.items()})
        self._busiest = self._recent_topics.list_busiest()

        self.latest = NodeUsage(
            cpu_ratio=cpu_ratio,
            loop_delay_ms=loop_delay_ms,
            connections=len(connection_registry),
            rates=traffic.rates(round(elapsed_seconds * 1000)),
            is_saturated=is_saturated,
            database=self._database_rates,
            is_disk_full=self.is_disk_full,
            cpu_limit_cores=limit_cores,
            load_ratio=self._recent_work.load_ratio,
            main_source=self._recent_work.main_source,
            pulsar_fault=find_recent_problem(),
            used_ratio=self._recent_work.used_ratio,
            topics=select_reported(self._busiest),
            obstacle=self._obstacle,
        )

    async def shed(self, url: str, call: Call) -> None:
        """If this node is full, give some of its topics to nodes that have room."""
        usage = self.latest
        if usage is None or not is_full(usage):
            if usage and not usage.is_saturated:  # A short dip must not change the problem's remedy.
                self._obstacle = None
            return

        plan = await call(shedding.shed_topics, url=url, usage=usage, busiest=self._busiest)
        self._obstacle = plan.obstacle
        if plan.moves:
            # The autoscaler must not split a topic because of load that has just left.
            self._recent_work = RecentWork()
            self._recent_topics = RecentTopics()
            self.latest = replace(usage, load_ratio=None, used_ratio=None)
        else:
            await asyncio.sleep(SHED_RETRY_SECONDS)

    async def measure_database(self, call: Call) -> None:
        earlier_counters = self.database_counters
        try:
            self.database_counters = await call(self._statistics.read_counters)
        except Exception:
            self.database_counters = self._database_rates = None
            raise

        self._database_rates = (
            self.database_counters.rates_since(earlier_counters) if earlier_counters else None
        )
        self.is_disk_full = disk.suspected_full.is_set() and await call(disk.probe_full)


async def _measure_delay_seconds() -> float:
    due_at = time.monotonic() + PROBE_SECONDS
    await asyncio.sleep(PROBE_SECONDS)
    delay_seconds = max(0, time.monotonic() - due_at)
    LOOP_DELAY_SECONDS.observe(delay_seconds)
    return delay_seconds
