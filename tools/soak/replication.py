"""Replicate in both directions under layout changes, replicator failures, network cuts and failovers."""

import argparse
import asyncio
import random
import signal
import time
from collections.abc import Awaitable, Callable, Iterator
from functools import partial

from launch.processes.logs import KILLED_CLIENT, PAUSED_CLIENT
from launch.replication.sites import Outcome, Site, run_scenario
from launch.replication.workload import Workload, run_beside
from launch.supervisor import Report
from tools.soak.command import DEFAULT_MINUTES
from tools.soak.plan import HANDLER_LOAD, MAX_ACTIVE_SEGMENTS, SHARING_CONSUMERS, TOPIC

MESSAGES_PER_SECOND = 200
HANDLER_SECONDS = HANDLER_LOAD * SHARING_CONSUMERS / (2 * MESSAGES_PER_SECOND)
KEYS = (None, *(f"key-{number}" for number in range(64)))
LEASE_SECONDS = 3
SETTINGS = {
    "SCALABLE_REPLICATION_LEASE_SECONDS": str(LEASE_SECONDS),
    "SCALABLE_RETENTION_SWEEP_SECONDS": "5",
    "SCALABLE_SESSION_GRACE_SECONDS": "6",
    "SCALABLE_PULSAR_BACKUP_WINDOW_SECONDS": "0",
}


def run(options: argparse.Namespace, report: Report) -> int:
    """Run the soak test. Return 1 if any check fails."""
    seed = options.seed if options.seed is not None else random.randrange(10**6)
    minutes = options.minutes or DEFAULT_MINUTES
    report(f"seed {seed}")

    async def scenario(east: Site, west: Site) -> Outcome:
        workload = Workload(
            east, west, TOPIC, report, stream_consumers=SHARING_CONSUMERS, handler_seconds=HANDLER_SECONDS
        )
        return await workload.run(Faults(workload, seed=seed, seconds=minutes * 60).run)

    return run_scenario(
        scenario,
        title=f"Geo-replication soak test ({minutes:g} min)",
        report=report,
        as_json=options.json,
        keep=options.keep,
        east_options={"with_pulsar": options.pulsar},
        expected_errors=(KILLED_CLIENT, PAUSED_CLIENT),
        replicators=2,
        settings=SETTINGS,
    )


class Faults:
    """Repeats each kind of fault in rounds. Even the shortest run completes one round of each."""

    def __init__(self, workload: Workload, *, seed: int, seconds: float) -> None:
        self._workload, self._seed, self._seconds = workload, seed, seconds
        self._is_finished = False

    async def run(self) -> None:
        await run_beside(self._produce(), [self._inject()])

    async def _produce(self) -> None:
        workload = self._workload
        await asyncio.gather(
            *(
                workload.produce(site, self._messages(site), rate=MESSAGES_PER_SECOND)
                for site in workload.sites
            )
        )

    def _messages(self, site: Site) -> Iterator[tuple[str | None, bytes]]:
        chance = random.Random(f"{self._seed}/{site.name}")
        while not self._is_finished:
            yield chance.choice(KEYS), chance.randbytes(chance.randrange(200))

    async def _inject(self) -> None:
        deadline = time.monotonic() + self._seconds
        rounds: list[Callable[[random.Random], Awaitable[None]]] = [self._cut_link, self._fail_over_and_back]
        for site in self._workload.sites:
            rounds += [partial(self._change_layout, site), partial(self._disturb_replicators, site)]

        async def repeat(index: int) -> None:
            chance = random.Random(f"{self._seed}/{index}")
            await rounds[index](chance)
            while time.monotonic() < deadline:
                await rounds[index](chance)

        await asyncio.gather(*map(repeat, range(len(rounds))))
        self._is_finished = True

    async def _change_layout(self, site: Site, chance: random.Random) -> None:
        """Split up to a random number of segments, then merge down to another."""
        workload = self._workload
        active = await site.active_segments(TOPIC)
        peak = chance.randint(len(active) + 1, MAX_ACTIVE_SEGMENTS)
        for target in (peak, chance.randrange(1, peak)):
            while len(active) != target:
                await asyncio.sleep(chance.uniform(0.2, 3))
                if len(active) < target:
                    await workload.split(site, await self._choose_splittable(site, chance))
                else:
                    left = chance.randrange(len(active) - 1)
                    await workload.merge(site, active[left : left + 2])
                active = await site.active_segments(TOPIC)

    async def _choose_splittable(self, site: Site, chance: random.Random) -> int:
        segments = (await site.admin.get_topic(TOPIC))["segments"].values()
        active = [each for each in segments if each["state"] == "ACTIVE"]
        widths = [each["hashRange"]["end"] - each["hashRange"]["start"] for each in active]
        return chance.choices(active, widths)[0]["segmentId"]

    async def _disturb_replicators(self, site: Site, chance: random.Random) -> None:
        """Freeze each replicator beyond its lease, then kill the one that has taken over."""
        instance, events = site.instance, self._workload.events
        names = chance.sample(instance.replicators, 2)
        for name in names:
            await asyncio.sleep(chance.uniform(1, 5))
            events["pauses"] += instance.signal(name, signal.SIGSTOP)
            try:
                await asyncio.sleep(LEASE_SECONDS + chance.uniform(1, 3))
            finally:
                instance.signal(name, signal.SIGCONT)
        await asyncio.sleep(chance.uniform(1, 3))
        events["kills"] += instance.kill(names[0])
        await asyncio.sleep(chance.uniform(5, 10))

    async def _cut_link(self, chance: random.Random) -> None:
        """Lose responses first, so that replicators cannot know what the peer has stored."""
        await asyncio.sleep(chance.uniform(8, 20))
        routes = [site.route for site in chance.sample(self._workload.sites, chance.randint(1, 2))]
        for route in routes:
            route.drops_responses = True
        await asyncio.sleep(1)
        for route in routes:
            route.cut()
        await asyncio.sleep(chance.uniform(1, 8))
        for route in routes:
            route.repair()
        self._workload.events["link_cuts"] += 1

    async def _fail_over_and_back(self, chance: random.Random) -> None:
        for _ in self._workload.sites:
            await asyncio.sleep(chance.uniform(5, 15))
            self._workload.move_consumers()
