"""Kill the Pulsar standalone while it holds payloads."""

import asyncio
import random
import time

import httpx

from launch import pulsar_storage
from launch.instance import Instance
from launch.processes.process import LaunchError
from launch.soak.journal import Journal
from launch.soak.plan import TOPIC, SoakPlan
from launch.supervisor import STEADY_SECONDS
from scalable.client import Admin, ConnectionLost
from scalable.domain.errors import ScalableError

POLL_INTERVAL_SECONDS = 1.0
RESTART_SECONDS = 300.0


class BrokerKiller:
    """Measures the payloads in Pulsar and kills the broker, unless the cluster is external.

    `counts` holds the result fields that apply to the run. Each must end up positive.
    """

    def __init__(self, plan: SoakPlan, instance: Instance, admin: Admin, journal: Journal) -> None:
        self._random = random.Random(f"{plan.seed}/broker")
        self._first_pause_seconds = min(plan.seconds / 3, STEADY_SECONDS)
        self._instance, self._admin, self._journal = instance, admin, journal
        self._has_standalone = plan.pulsar and not pulsar_storage.is_external()
        self.counts = {"peak_pulsar_bytes": 0} if plan.pulsar else {}
        if self._has_standalone:
            self.counts["broker_kills"] = 0

    async def run(self) -> None:
        due_at = time.monotonic() + self._first_pause_seconds
        while True:
            await asyncio.sleep(POLL_INTERVAL_SECONDS)
            stored_bytes = await asyncio.to_thread(self._stored_bytes)
            self.counts["peak_pulsar_bytes"] = max(self.counts["peak_pulsar_bytes"], stored_bytes)
            if stored_bytes and time.monotonic() >= due_at and self._instance.kill("pulsar"):
                self._journal.record_fault("pulsar")
                self.counts["broker_kills"] += 1
                await self.wait_for_restart()
                due_at = time.monotonic() + self._random.uniform(1, 1.5) * STEADY_SECONDS

    def _stored_bytes(self) -> int:
        try:
            return self._admin.get_storage_policy(TOPIC)["pulsarBytes"]
        except (ScalableError, ConnectionLost, httpx.HTTPError):
            return 0

    async def wait_for_restart(self) -> None:
        """Wait until the standalone, if any, is ready. Raise LaunchError if it stays down."""
        deadline = time.monotonic() + RESTART_SECONDS
        while self._has_standalone and not await asyncio.to_thread(self._instance.is_ready, "pulsar"):
            if time.monotonic() > deadline:
                raise LaunchError(f"Pulsar did not restart within {RESTART_SECONDS:g} s", "see its log")
            await asyncio.sleep(POLL_INTERVAL_SECONDS)
