"""Run a soak test: inject faults under load, drain the topic, then verify the journals."""

import asyncio
import json
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.live import Live
from rich.table import Table

from launch.instance import Instance
from launch.processes.process import LaunchError
from launch.supervisor import Report
from scalable.client import Admin
from scalable.client.admin.subscriptions import Kind
from tools.soak import ledger, pulsar_clients, verification
from tools.soak.client_pool import ClientPool
from tools.soak.faults import ApplicationFaults, BrokerKiller, Interrupter, Killer, LayoutChanger, Mover
from tools.soak.history import History
from tools.soak.invariants import Inspector
from tools.soak.journal import Journal
from tools.soak.plan import (
    CONSUMERS,
    DRAIN_SECONDS,
    PROCESSORS,
    STALL_SECONDS,
    Role,
    SoakPlan,
)
from tools.soak.verification import DeliveryReport, MessageKey, sent

# Runner

POLL_INTERVAL_SECONDS = 0.2
WAIT_SECONDS = 60.0
START_SECONDS = 180.0
LAYOUT_CHANGE_SECONDS = 180.0
"""Extra time without faults for a slow machine to complete at least one split and one merge."""
EXTRA_SECONDS = 1_800.0
"""Extra time with faults for a slow machine to commit the planned number of transactions."""
MUST_BE_POSITIVE = ("produced", "kills", "splits", "merges", "moves", "replacement", "hang")
KINDS: dict[Role, Kind] = {
    Role.STREAM: "STREAM",
    Role.QUEUE: "QUEUE",
    Role.CHECKPOINT: "CHECKPOINT",
    Role.STREAM_PROCESSOR: "STREAM",
    Role.QUEUE_PROCESSOR: "QUEUE",
    Role.EXCLUSIVE: "STREAM",
    Role.FAILOVER: "STREAM",
    Role.SHARED: "QUEUE",
    Role.KEY_SHARED: "STREAM",
    Role.V5_STREAM: "STREAM",
    Role.V5_QUEUE: "QUEUE",
}
PROCESSED = {
    Role.STREAM: verification.received,
    Role.QUEUE: verification.received,
    Role.CHECKPOINT: verification.checkpointed,
}
VERIFIERS = {
    Role.STREAM: verification.verify_stream,
    Role.QUEUE: verification.verify_queue,
    Role.CHECKPOINT: verification.verify_checkpoint,
}


class Soak:
    """One soak test run. The progress display reads its public attributes."""

    def __init__(self, plan: SoakPlan, instance: Instance, folder: Path, report: Report) -> None:
        self.plan = plan
        self._folder = folder
        services = instance.running
        self._admin = Admin(services.urls, services.admin_token)
        commands = pulsar_clients.prepare_commands(folder, report) if plan.pulsar_clients else {}
        self.clients = ClientPool(plan, services, folder, commands)
        faults = Journal(folder / "faults.journal")
        self.killer = Killer(plan, self.clients, instance, faults)
        self.application_faults = ApplicationFaults(plan, self.clients, faults)
        self.interrupter = Interrupter(plan, instance, faults)
        self.broker_killer = BrokerKiller(plan, instance, self._admin, faults)
        self.layout_changer = LayoutChanger(plan, self._admin)
        self.mover = Mover(plan, self.clients, self._admin, faults)
        self.inspector = Inspector(plan, self._admin)
        self._history = History(plan, instance, self._admin)
        self._pruned: dict[str, int] = {}
        self.phase = "starting"
        self.reports: dict[Role, DeliveryReport] = {}
        self.produced: set[MessageKey] = set()
        self._expected: set[MessageKey] = set()
        self._ledger = ledger.LedgerReport()
        self._allowed: dict[str, int] = {}
        self._started_at = time.monotonic()

    @property
    def seconds(self) -> float:
        return time.monotonic() - self._started_at

    def received(self, role: Role) -> set[MessageKey]:
        return verification.received(self.clients.journals(role))

    def count_commits(self) -> int:
        return sum(ledger.count_commits(self.clients.journals(role)) for role in PROCESSORS)

    async def run(self) -> None:
        """Run all phases. Raise LaunchError if a split or merge never finishes."""
        try:
            await asyncio.to_thread(self._set_up)
            if self.plan.segments:
                await self._rewind()
            await self._work()
            await self._finish()
        finally:
            await asyncio.to_thread(self.clients.close)
            self._admin.close()

    def _set_up(self) -> None:
        for topic in self.plan.topics:
            self._admin.create_topic(topic, initial_segments=self.plan.initial_segments)
            self._admin.set_retention(topic, self.plan.retention_seconds)
            self._admin.set_policy(topic, {"enabled": False})
        if self.plan.segments:
            self._history.create()
        for role, topic in self.plan.subscriptions.items():
            exclusive = role is Role.STREAM and self.plan.pulsar_clients  # There, Key_Shared shares.
            self._admin.create_subscription(
                topic,
                role,
                kind=KINDS[role],
                exclusive=exclusive,
                initial_position=self._history.start_of(role),
            )

    async def _rewind(self) -> None:
        """Seek backward once every subscription receives live messages."""
        self.phase = "rewinding"
        self.clients.restart_due()
        roles = self._history.rewound_roles
        if not await _until(lambda: all(map(self.received, roles)), START_SECONDS):
            silent = ", ".join(role for role in roles if not self.received(role))
            raise LaunchError(f"these subscriptions received nothing at the end of the old topic: {silent}")
        await asyncio.to_thread(self._history.rewind)

    async def _work(self) -> None:
        """Inject faults for the planned duration, then drain the topic."""
        self.phase = "injecting faults"
        inspecting = asyncio.create_task(self.inspector.run())
        restarting = asyncio.create_task(self._restart_clients())
        changing_layout = asyncio.create_task(self.layout_changer.run())
        injecting = [asyncio.create_task(each.run()) for each in (self.killer, self.interrupter)]
        killing_broker = [asyncio.create_task(self.broker_killer.run())] if self.plan.pulsar else []
        disturbing = asyncio.create_task(self.application_faults.run())
        moving = asyncio.create_task(self.mover.run())
        tasks = [inspecting, restarting, changing_layout, moving, disturbing, *injecting, *killing_broker]
        try:
            done, _ = await asyncio.wait(
                tasks, timeout=self.plan.seconds, return_when=asyncio.FIRST_EXCEPTION
            )
            for task in done:
                task.result()
            await _until(
                _Drain(lambda: max(0, self.plan.min_transactions - self.count_commits())), EXTRA_SECONDS
            )
            await _until(lambda: any(self.killer.kills.values()), WAIT_SECONDS)
            await _cancel(injecting)
            await _until(lambda: self.mover.moves > 0, WAIT_SECONDS)
            await _cancel([moving])
            await _until(lambda: all(self.broker_killer.counts.values()), WAIT_SECONDS)
            await _cancel(killing_broker)
            await self.broker_killer.wait_for_restart()
            await _until(lambda: all(self.application_faults.counts.values()), WAIT_SECONDS)
            await _cancel([disturbing])
            await _until(lambda: not any(each.replaced for each in self.clients.members), WAIT_SECONDS)
            await _until(
                lambda: self.layout_changer.splits > 0 and self.layout_changer.merges > 0,
                LAYOUT_CHANGE_SECONDS,
            )
            await _cancel([changing_layout])
            await self._drain()
        finally:
            await _cancel(tasks)

    async def _restart_clients(self) -> None:
        while True:
            self.clients.restart_due()
            await asyncio.sleep(POLL_INTERVAL_SECONDS)

    async def _drain(self) -> None:
        """Stop the producers and wait for every subscription to catch up."""
        self.phase = "draining"
        for role in self.plan.producers:
            await asyncio.to_thread(self.clients.stop, role)
        self.produced = (
            verification.sent(self.clients.journals(*self.plan.producers)) | self._history.messages
        )
        self._expected = ledger.expected_postings(self.produced) if self.plan.transactions else self.produced
        await _until(_Drain(self._missing), DRAIN_SECONDS)
        if self._missing():
            # Save the backlogs to help diagnose the lost messages.
            stats = [await asyncio.to_thread(self._admin.get_stats, topic) for topic in self.plan.topics]
            (self._folder / "stats.json").write_text(json.dumps(stats, indent=1))
        await self._wait_for_operations()
        if self.plan.segments:
            self._pruned = {"old_segments_pruned": await asyncio.to_thread(self._history.count_pruned)}

    def _missing(self) -> int:
        """Count the unprocessed messages across all subscriptions."""
        processed = PROCESSED | dict.fromkeys(self.plan.pulsar_consumers, verification.received)
        return sum(
            len(self._expected - done(self.clients.journals(role))) for role, done in processed.items()
        )

    async def _wait_for_operations(self) -> None:
        try:
            async with asyncio.timeout(WAIT_SECONDS):
                while True:
                    await asyncio.to_thread(self.layout_changer.refresh_counts)
                    if not self.layout_changer.unfinished:
                        return
                    await asyncio.sleep(POLL_INTERVAL_SECONDS)
        except TimeoutError:
            raise LaunchError(f"{self.layout_changer.unfinished} operations did not finish in time") from None

    async def _finish(self) -> None:
        self.phase = "verifying"
        for role in self.plan.subscriptions:
            await asyncio.to_thread(self.clients.stop, role)
        allowances = pulsar_clients.V5Allowances(
            self.clients.journals(*self.plan.producers), self.clients.journals(*CONSUMERS)
        )
        expected = {allowances.renumber(*each) for each in self._expected}
        for role in CONSUMERS:
            journals = [allowances.apply(each) for each in self.clients.journals(role)]
            self.reports[role] = VERIFIERS[role](expected, self._history.drop_repeats(role, journals))
        for role in self.plan.pulsar_consumers:
            journals = [allowances.apply(each) for each in self.clients.journals(role)]
            self.reports[role] = pulsar_clients.verify(role, expected, journals)
            repeats = {f"redelivered_to_{role.name.lower()}": pulsar_clients.count_repeats(journals)}
            self._allowed |= allowances.counts | repeats
        self._ledger = ledger.verify_ledger(
            {role: self.clients.journals(role) for role in PROCESSORS},
            {role: self.clients.journals(role) for role in CONSUMERS},
        )
        self.phase = "done"

    def result(self) -> dict[str, Any]:
        """Return the result in the format of `./run soak --json`."""
        found = self.reports.values()
        return {
            "produced": len(self.produced),
            "lost": sum(each.lost for each in found),
            "reordered": sum(each.reordered for each in found),
            "duplicated_beyond_window": sum(each.duplicated for each in found),
            "assignment_violations": len(self.inspector.violations),
            "kills": sum(self.killer.kills.values()),
            "splits": self.layout_changer.splits,
            "merges": self.layout_changer.merges,
            "moves": self.mover.moves,
            **self.broker_killer.counts,
            **self._pruned,
            **self._allowed,
            **(self._ledger.counts() if self.plan.transactions else {}),
        }

    def problems(self) -> list[str]:
        """Return examples of delivery errors, invariant violations and client crashes."""
        found = [f"{role}: {example}" for role, each in self.reports.items() for example in each.examples]
        found += self.inspector.violations[:10] + self.clients.crashes[:5]
        found += [
            f"{role} sent nothing, so the run is inconclusive"
            for role in self.plan.producers
            if not sent(self.clients.journals(role))
        ]
        for role in self.plan.clients:
            found += [f"{role}: {each}" for each in verification.violations(self.clients.journals(role))[:5]]
        found += verification.unfenced_acks(self.clients.journals(Role.STREAM))[:5]
        found += self._ledger.examples()
        if self._ledger.committed < self.plan.min_transactions:
            found.append(f"fewer than {self.plan.min_transactions:,} transactions committed")
        if self.plan.transactions and not self._ledger.aborted:
            found.append("no transaction aborted, so the run is inconclusive")
        if not any(checker.shared for checker in self.inspector.checkers.values()):
            found.append("no consumers shared a segment, so the run is inconclusive")
        result = self.result() | self.application_faults.counts
        return found + [
            f"{name} is 0, so the run is inconclusive"
            for name in (*MUST_BE_POSITIVE, *self.broker_killer.counts, *self._pruned)
            if not result[name]
        ]


class _Drain:
    """A condition that becomes true when nothing is missing or progress has stalled."""

    def __init__(self, missing: Callable[[], int]) -> None:
        self._missing = missing
        self._min_missing: int | None = None
        self._progress_at = time.monotonic()

    def __call__(self) -> bool:
        now, missing = time.monotonic(), self._missing()
        if self._min_missing is None or missing < self._min_missing:
            self._min_missing, self._progress_at = missing, now
        return not missing or now - self._progress_at > STALL_SECONDS


async def _until(done: Callable[[], bool], seconds: float) -> bool:
    """Poll until `done` returns True. Return False on timeout."""
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            while True:
                started_at = time.thread_time()
                if done():
                    return True
                # Comparing long journals would otherwise take a core from the servers.
                await asyncio.sleep(max(POLL_INTERVAL_SECONDS, 10 * (time.thread_time() - started_at)))
    return False


async def _cancel(tasks: list[asyncio.Task[None]]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


# Soak test progress: a live table on a terminal, periodic log lines otherwise

FRAMES_PER_SECOND = 2
LINE_SECONDS = 10.0


async def show(soak: Soak, console: Console) -> None:
    """Show progress until cancelled."""
    if not console.is_terminal:
        while True:
            console.print(format_progress(soak), highlight=False, soft_wrap=True)
            await asyncio.sleep(LINE_SECONDS)
    with Live(render_progress(soak), console=console, auto_refresh=False) as live:
        try:
            while True:
                live.update(render_progress(soak), refresh=True)
                await asyncio.sleep(1 / FRAMES_PER_SECOND)
        finally:
            live.update(render_progress(soak), refresh=True)


def collect_stats(soak: Soak) -> dict[str, str]:
    produced = len(sent(soak.clients.journals(*soak.plan.producers)))
    kills = ", ".join(f"{count} {kind}s" for kind, count in soak.killer.kills.items())
    interruptions = ", ".join(f"{count} {kind}s" for kind, count in soak.interrupter.counts.items())
    return {
        "produced": f"{produced:,}",
        **{
            f"received by {role}": f"{len(soak.received(role)):,}"
            for role in (*CONSUMERS, *soak.plan.pulsar_consumers)
        },
        **({"transactions": f"{soak.count_commits():,}"} if soak.plan.transactions else {}),
        "killed": kills,
        **{name.replace("_", " "): f"{count:,}" for name, count in soak.broker_killer.counts.items()},
        "application faults": ", ".join(
            f"{count} {kind}s" for kind, count in soak.application_faults.counts.items()
        ),
        "interrupted": interruptions,
        "splits, merges": f"{soak.layout_changer.splits}, {soak.layout_changer.merges}",
        "moves": f"{soak.mover.moves}",
        "assignments checked": f"{soak.inspector.snapshots:,}, {len(soak.inspector.violations)} violations",
    }


def format_progress(soak: Soak) -> str:
    summary = "; ".join(f"{name}: {value}" for name, value in collect_stats(soak).items())
    return f"\\[{soak.seconds:5.1f} s of {soak.plan.seconds:.0f}] {soak.phase}: {summary}"


def render_progress(soak: Soak) -> Table:
    table = Table(
        title=f"{soak.phase}, {soak.seconds:.0f} s of {soak.plan.seconds:.0f}",
        show_header=False,
        title_justify="left",
    )
    for name, value in collect_stats(soak).items():
        table.add_row(name, value)
    return table
