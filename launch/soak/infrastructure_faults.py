"""Infrastructure faults: dropped database sessions, paused nodes and server crashes."""

import asyncio
import random
import shutil
import signal
import time
from collections.abc import Awaitable, Callable
from math import inf

import psycopg

from launch.instance import Instance
from launch.services import is_healthy
from launch.soak.journal import Journal
from launch.soak.plan import NODE_TIMEOUT_SECONDS, SoakPlan
from launch.supervisor import STEADY_SECONDS

MAX_SESSIONS = 4
SHORT_PAUSE_SECONDS = (0.2, 2.0)
LONG_PAUSE_SECONDS = (NODE_TIMEOUT_SECONDS + 1, NODE_TIMEOUT_SECONDS + 3)
"""Exceeds the node timeout, so the paused node resumes as a stale leader."""
LONG_PAUSE_PROBABILITY = 0.3
CRASH_PROBABILITY = 0.15
"""Each server crashes at most once per `STEADY_SECONDS`, which keeps its restart delay short."""
POSTGRES_CRASH_INTERVAL_SECONDS = 120.0
TERMINATE_SESSIONS_SQL = """
SELECT count(pg_terminate_backend(pid)) FROM (
    SELECT pid FROM pg_stat_activity
    WHERE application_name = 'scalable' AND datname = current_database() AND pid <> pg_backend_pid()
    ORDER BY md5(pid::text || %s) LIMIT %s
) AS sessions
"""


class Interrupter:
    """Interrupts nodes, database sessions and servers at random."""

    def __init__(self, plan: SoakPlan, instance: Instance, journal: Journal) -> None:
        self._random = random.Random(f"{plan.seed}/interruptions")
        self._pause_seconds = plan.mean_interruption_pause_seconds
        self._instance, self._journal = instance, journal
        self._postgres_crash_due_at = time.monotonic() + plan.seconds / 3 if plan.transactions else inf
        self._paused: set[str] = set()
        self._crashed_at: dict[str, float] = {}
        self.counts: dict[str, int] = {"database session": 0, "node": 0, "server": 0}

    async def run(self) -> None:
        """Inject faults until cancelled, then resume any paused node."""
        try:
            while True:
                await asyncio.sleep(self._random.uniform(0.3, 1.7) * self._pause_seconds)
                await self._choose()()
        finally:
            for name in self._paused:
                self._instance.signal(name, signal.SIGCONT)

    def _choose(self) -> Callable[[], Awaitable[None]]:
        if time.monotonic() >= self._postgres_crash_due_at:  # Chance alone might never restart it.
            self._postgres_crash_due_at = time.monotonic() + POSTGRES_CRASH_INTERVAL_SECONDS
            return self._crash_postgres
        if self._random.random() < CRASH_PROBABILITY:
            return self._random.choice([self._crash_postgres, self._crash_valkey])
        return self._random.choice([self._drop_sessions, self._pause_node])

    async def _drop_sessions(self) -> None:
        self.counts["database session"] += await asyncio.to_thread(self._terminate_sessions)

    def _terminate_sessions(self) -> int:
        """Terminate random database sessions and return their number."""
        salt, limit = str(self._random.random()), self._random.randint(1, MAX_SESSIONS)
        try:
            with psycopg.connect(self._instance.database_url, application_name="soak") as connection:
                row = connection.execute(TERMINATE_SESSIONS_SQL, (salt, limit)).fetchone()
        except psycopg.OperationalError:  # PostgreSQL is still recovering from a crash.
            return 0
        self._journal.record_fault("database sessions")
        return int(row[0]) if row else 0

    async def _crash_postgres(self) -> None:
        """Stop PostgreSQL without a checkpoint, which forces crash recovery."""
        self._crash("postgres", signal.SIGQUIT)

    async def _crash_valkey(self) -> None:
        """Kill Valkey. Half of the time, also delete its data so that queued tasks are lost."""
        lose_data = self._random.random() < 0.5
        if self._crash("valkey", signal.SIGKILL) and lose_data:
            data = self._instance.running.data_directory / "valkey" / "appendonlydir"
            await asyncio.to_thread(shutil.rmtree, data, ignore_errors=True)

    def _crash(self, name: str, number: signal.Signals) -> bool:
        now = time.monotonic()
        if now - self._crashed_at.get(name, -STEADY_SECONDS) < STEADY_SECONDS:
            return False
        if not self._instance.signal(name, number):  # The server is external or is restarting.
            return False
        self._crashed_at[name] = now
        self._journal.record_fault(name)
        self.counts["server"] += 1
        return True

    async def _pause_node(self) -> None:
        """Pause a node if another one is ready."""
        number = self._random.randrange(len(self._instance.nodes))
        long = self._random.random() < LONG_PAUSE_PROBABILITY
        seconds = self._random.uniform(*(LONG_PAUSE_SECONDS if long else SHORT_PAUSE_SECONDS))
        others = [url for each, url in enumerate(self._instance.running.urls) if each != number]
        if not await asyncio.to_thread(_any_ready, others):
            return
        name = self._instance.nodes[number]
        self._paused.add(name)
        self._journal.record_fault(f"{name} paused", seconds)
        if self._instance.signal(name, signal.SIGSTOP):
            self.counts["node"] += 1
            await asyncio.sleep(seconds)
        self._instance.signal(name, signal.SIGCONT)
        self._paused.discard(name)


def _any_ready(urls: list[str]) -> bool:
    return any(is_healthy(f"{url}/readyz") for url in urls)
