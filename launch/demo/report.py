"""Show the demo's progress and result."""

import asyncio
import json
from collections.abc import Iterator
from dataclasses import asdict
from typing import Any

from rich.console import Console, Group
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from launch.demo.plan import MIN_MERGES, MIN_SPLITS
from launch.demo.runner import Demo
from launch.demo.streams import Stream

# Demo progress: a live display on a terminal, periodic log lines otherwise

FRAMES_PER_SECOND = 4
LINE_SECONDS = 5.0
MAP_WIDTH = 64
COLOURS = ("cyan", "magenta", "green", "yellow", "blue", "red")


async def show(demo: Demo, console: Console) -> None:
    """Show progress until cancelled."""
    if not console.is_terminal:
        await _print_lines(demo, console)
    with Live(render_progress(demo), console=console, auto_refresh=False) as live:
        try:
            while True:
                live.update(render_progress(demo), refresh=True)
                await asyncio.sleep(1 / FRAMES_PER_SECOND)
        finally:
            live.update(render_progress(demo), refresh=True)


async def _print_lines(demo: Demo, console: Console) -> None:
    while True:
        console.print(format_progress(demo), highlight=False, soft_wrap=True)
        await asyncio.sleep(LINE_SECONDS)


def format_progress(demo: Demo) -> str:
    audit, stats = demo.audit, demo.observer.stats
    return (
        f"\\[{demo.seconds:5.1f} s] {demo.phase}: {audit.produced:,} produced, "
        f"{format_backlog(demo)}; {pluralize(demo.observer.active_segments, 'segment')}, "
        f"{pluralize(stats.splits, 'split')}, {pluralize(stats.merges, 'merge')} by load"
    )


def format_backlog(demo: Demo) -> str:
    return f"{demo.backlog:,} waiting for {pluralize(demo.consumers, 'consumer')}"


def pluralize(count: int, noun: str) -> str:
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"


def render_progress(demo: Demo) -> Group:
    """Render the progress bars, the segment layout and the latest autoscaler decision."""
    audit, stats = demo.audit, demo.observer.stats
    count = demo.observer.active_segments
    bars = Table.grid(padding=(0, 1))
    for name, value in (("produced", audit.produced), ("consumed", audit.consumed)):
        bar = ProgressBar(total=demo.plan.events, completed=value, width=40)
        bars.add_row(name, bar, f"{value:,} / {demo.plan.events:,}")
    backlog = ProgressBar(total=demo.plan.events, completed=demo.backlog, width=40)
    bars.add_row("backlog", backlog, format_backlog(demo))
    return Group(
        Text(f"{demo.phase}, {demo.seconds:.0f} s", style="bold"),
        bars,
        render_segments(demo),
        Text(
            f"{pluralize(count, 'segment')}, {pluralize(stats.splits, 'split')} and "
            f"{pluralize(stats.merges, 'merge')} by load"
        ),
        Text(f"{pluralize(len(stats.load_reports), 'load report')}. {stats.decision}"),
    )


def render_segments(demo: Demo) -> Text:
    """Render the hash space as a strip with one colour per active segment."""
    strip, topology = Text(), demo.observer.topology
    for segment in topology.active if topology else ():
        start, end = segment.start * MAP_WIDTH // 65_536, (segment.end + 1) * MAP_WIDTH // 65_536
        name = str(segment.segmentId).center(end - start)[: end - start]
        strip.append(name, style=f"black on {COLOURS[segment.segmentId % len(COLOURS)]}")
    return strip


# Summarize, check and print the demo's result


def summarize(demo: Demo) -> dict[str, Any]:
    """Return the result in the format of `./run demo --json`."""
    audit, stats, topology = demo.audit, demo.observer.stats, demo.observer.topology
    return {
        "produced": audit.produced,
        "consumed": audit.consumed,
        "lost": max(0, demo.sent - audit.distinct),  # Unsent events of an aborted run are not lost.
        "duplicated": audit.duplicated,
        "out_of_order": audit.out_of_order,
        "peak_backlog": demo.peak_backlog,
        "working_consumers": len(demo.working),
        "catch_up_seconds": demo.catch_up_seconds,
        "splits": stats.splits,
        "merges": stats.merges,
        "epoch": topology.epoch if topology else 0,
        "active_segments": len(topology.active) if topology else 0,
        "load_reports": len(stats.load_reports),
        "seconds": round(demo.seconds, 1),
        **(asdict(demo.payloads) if demo.payloads else {}),
    }


def find_problems(demo: Demo, result: dict[str, Any]) -> Iterator[str]:
    """Yield a message for each failed check."""
    expected = demo.plan.events
    for name in ("produced", "consumed"):
        if result[name] != expected:
            yield f"{name} is {result[name]}, expected {expected}"
    for name in ("lost", "duplicated", "out_of_order"):
        if result[name]:
            yield f"{name} is {result[name]}, expected 0"
    minima = {"load_reports": 1}
    if demo.plan.expects_scaling:
        minima |= {"splits": MIN_SPLITS, "merges": MIN_MERGES}
        if result["catch_up_seconds"] is None:
            yield "the backlog did not clear while events were being published"
    for name, minimum in minima.items():
        if result[name] < minimum:
            yield f"{name} is {result[name]}, expected at least {minimum}"
    if demo.payloads:
        yield from demo.payloads.problems()
    yield from demo.audit.failures[:5]


def print_json(result: dict[str, Any]) -> None:
    print(json.dumps(result), flush=True)


def print_table(console: Console, stream: Stream, result: dict[str, Any], *, url: str) -> None:
    table = Table(title=stream.title, show_header=False, title_justify="left")
    for name, value in result.items():
        table.add_row(name.replace("_", " "), "-" if value is None else f"{value:,}")
    console.print(table)
    if result["catch_up_seconds"] is not None:
        console.print(
            f"{pluralize(stream.first_consumers, 'consumer')} fell {result['peak_backlog']:,} events behind. "
            f"With {result['working_consumers']}, the backlog cleared in {result['catch_up_seconds']:.0f} s.",
            soft_wrap=True,
            highlight=False,
        )
    console.print(f"See {url}/topics/{stream.topic.path}", soft_wrap=True, highlight=False)
