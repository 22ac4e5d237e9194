"""Soak test progress: a live table on a terminal, periodic log lines otherwise."""

import asyncio

from rich.console import Console
from rich.live import Live
from rich.table import Table

from launch.soak.plan import CONSUMERS, Role
from launch.soak.runner import Soak
from launch.soak.verification import sent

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
    produced = len(sent(soak.clients.journals(Role.PRODUCER)))
    kills = ", ".join(f"{count} {kind}s" for kind, count in soak.killer.kills.items())
    interruptions = ", ".join(f"{count} {kind}s" for kind, count in soak.interrupter.counts.items())
    return {
        "produced": f"{produced:,}",
        **{f"received by {role}": f"{len(soak.received(role)):,}" for role in CONSUMERS},
        **({"transactions": f"{soak.count_commits():,}"} if soak.plan.transactions else {}),
        "killed": kills,
        **{name.replace("_", " "): f"{count:,}" for name, count in soak.broker_killer.counts.items()},
        "application faults": ", ".join(
            f"{count} {kind}s" for kind, count in soak.application_faults.counts.items()
        ),
        "interrupted": interruptions,
        "splits, merges": f"{soak.layout_changer.splits}, {soak.layout_changer.merges}",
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
