"""Summarize, check and print the demo's result."""

import json
from collections.abc import Iterator
from dataclasses import asdict
from typing import Any

from rich.console import Console
from rich.table import Table

from launch.demo.plan import MIN_MERGES, MIN_SPLITS
from launch.demo.runner import Demo
from launch.demo.streams import Stream


def summarize(demo: Demo) -> dict[str, Any]:
    """Return the result in the format of `./run demo --json`."""
    audit, stats, topology = demo.audit, demo.observer.stats, demo.observer.topology
    return {
        "produced": audit.produced,
        "consumed": audit.consumed,
        "lost": max(0, demo.sent - audit.distinct),  # Unsent events of an aborted run are not lost.
        "duplicated": audit.duplicated,
        "out_of_order": audit.out_of_order,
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
        table.add_row(name.replace("_", " "), f"{value:,}")
    console.print(table)
    console.print(f"See {url}/topics/{stream.topic.path}", soft_wrap=True, highlight=False)
