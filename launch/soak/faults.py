"""Random process kills, application faults, splits and merges, chosen from the soak test's seed."""

import asyncio
import random
from collections.abc import Callable
from itertools import cycle

import httpx

from launch.instance import Instance
from launch.services import is_healthy
from launch.soak.client_pool import ClientPool
from launch.soak.journal import Journal
from launch.soak.plan import MAX_ACTIVE_SEGMENTS, MIN_ACTIVE_SEGMENTS, Role, SoakPlan
from scalable.client import Admin, ConnectionLost
from scalable.domain.errors import ScalableError

SHORT_DOWNTIME_SECONDS = (0.2, 2.0)
LONG_DOWNTIME_SECONDS = (8.0, 12.0)
"""Exceeds the session grace period, so the consumer's segments are reassigned."""
LONG_DOWNTIME_PROBABILITY = 0.2


class Killer:
    """Kills random consumers, workers and nodes. The client pool or the supervisor restarts them."""

    def __init__(self, plan: SoakPlan, clients: ClientPool, instance: Instance, journal: Journal) -> None:
        self._random = random.Random(f"{plan.seed}/kills")
        self._pause_seconds = plan.mean_kill_pause_seconds
        self._clients, self._instance, self._journal = clients, instance, journal
        self._roles = list(plan.subscriptions)
        self.kills: dict[str, int] = {"consumer": 0, "worker": 0, "node": 0}

    async def run(self) -> None:
        actions: list[tuple[str, Callable[[], bool]]] = [
            *[("consumer", self._kill_consumer)] * 3,
            ("worker", self._kill_worker),
            *[("node", self._kill_node)] * 2,
        ]
        while True:
            await asyncio.sleep(self._random.uniform(0.3, 1.7) * self._pause_seconds)
            kind, action = self._random.choice(actions)
            self.kills[kind] += await asyncio.to_thread(action)

    def _kill_consumer(self) -> bool:
        role = self._random.choice(self._roles)
        member = self._random.choice(self._clients.with_role(role))
        long = self._random.random() < LONG_DOWNTIME_PROBABILITY
        downtime_seconds = self._random.uniform(*(LONG_DOWNTIME_SECONDS if long else SHORT_DOWNTIME_SECONDS))
        self._journal.record_fault(member.name, downtime_seconds)
        return self._clients.kill(member, downtime_seconds=downtime_seconds)

    def _kill_worker(self) -> bool:
        return self._kill_process(self._random.choice(self._instance.workers))

    def _kill_node(self) -> bool:
        """Kill a node only if another is ready. A full outage would not exercise failover."""
        victim = self._random.randrange(len(self._instance.nodes))
        others = [url for number, url in enumerate(self._instance.running.urls) if number != victim]
        if not any(is_healthy(f"{url}/readyz") for url in others):
            return False
        return self._kill_process(self._instance.nodes[victim])

    def _kill_process(self, name: str) -> bool:
        self._journal.record_fault(name)
        return self._instance.kill(name)


class ApplicationFaults:
    """Replaces consumers under the same name and makes handlers hang."""

    def __init__(self, plan: SoakPlan, clients: ClientPool, journal: Journal) -> None:
        self._random = random.Random(f"{plan.seed}/applications")
        self._pause_seconds = plan.mean_application_fault_pause_seconds
        self._clients, self._journal = clients, journal
        self.counts = {"replacement": 0, "hang": 0}

    async def run(self) -> None:
        actions = [
            ("replacement", self._clients.replace, Role.STREAM),
            ("hang", self._clients.hang, Role.STREAM),
            ("replacement", self._clients.replace, Role.CHECKPOINT),
        ]
        if self._clients.with_role(Role.STREAM_PROCESSOR):
            actions.insert(2, ("replacement", self._clients.replace, Role.STREAM_PROCESSOR))
        for kind, action, role in cycle(actions):
            await asyncio.sleep(self._random.uniform(0.3, 1.7) * self._pause_seconds)
            members = self._clients.with_role(role)
            for member in self._random.sample(members, len(members)):
                if action(member):
                    self._journal.record_fault(f"{kind} of {member.name}")
                    self.counts[kind] += 1
                    break


class LayoutChanger:
    """Requests random splits and merges through the REST API."""

    def __init__(self, plan: SoakPlan, admin: Admin) -> None:
        self._random = random.Random(f"{plan.seed}/shapes")
        self._pause_seconds = plan.mean_layout_change_pause_seconds
        self._admin, self._topics = admin, plan.topics
        self._turns = cycle(plan.topics)
        self.splits = self.merges = self.unfinished = 0

    async def run(self) -> None:
        while True:
            await asyncio.sleep(self._random.uniform(0.3, 1.7) * self._pause_seconds)
            await asyncio.to_thread(self._try_change)

    def _try_change(self) -> None:
        """Request a change. Dead nodes and busy segments are expected, so errors are ignored."""
        try:
            self._request_change()
            self.refresh_counts()
        except (ScalableError, ConnectionLost, httpx.HTTPError):
            return

    def _request_change(self) -> None:
        topic = next(self._turns)
        segments = self._admin.get_topic(topic)["segments"].items()
        active = sorted(
            (each["hashRange"]["start"], int(key)) for key, each in segments if each["state"] == "ACTIVE"
        )
        if self._should_split(len(active)):
            self._admin.split(topic, self._random.choice(active)[1], wait=False)
        else:
            left = self._random.randrange(len(active) - 1)
            self._admin.merge(topic, [active[left][1], active[left + 1][1]], wait=False)

    def _should_split(self, active: int) -> bool:
        """Choose between a split and a merge. The first merge is forced so that short runs include one."""
        if active <= MIN_ACTIVE_SEGMENTS:
            return True
        if active >= MAX_ACTIVE_SEGMENTS or not self.merges:
            return False
        return self._random.random() < 0.5

    def refresh_counts(self) -> None:
        """Refresh the counts of successful and unfinished operations."""
        operations = [
            each for topic in self._topics for each in self._admin.list_operations(topic, limit=1_000)
        ]
        done = [each["kind"] for each in operations if each["outcome"] == "SUCCEEDED"]
        self.splits, self.merges = done.count("SPLIT"), done.count("MERGE")
        self.unfinished = sum(each["outcome"] is None for each in operations)
