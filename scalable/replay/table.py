"""Format replay results for the terminal or as Markdown."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from itertools import groupby

from rich.console import Console
from rich.table import Table

from scalable.replay.metrics import ReplayMetrics

COLUMNS: tuple[tuple[str, Callable[[ReplayMetrics], str]], ...] = (
    ("trace", lambda row: row.trace),
    ("rule", lambda row: row.profile),
    ("keys", lambda row: row.keys),
    ("violation %", lambda row: f"{row.violation_percent:.2f}"),
    ("over capacity %", lambda row: f"{row.over_capacity_percent:.3f}"),
    ("segments over clairvoyant", lambda row: f"{row.segments_over_clairvoyant:.2f}"),
    ("actions", lambda row: str(row.actions)),
    ("splits", lambda row: str(row.splits)),
    ("merges", lambda row: str(row.merges)),
    ("new segments", lambda row: str(row.new_segments)),
    ("converged after step", lambda row: _seconds(row.converged_after_step_seconds)),
)

MIN_WIDTH = 112
"""Wide enough that column headings are never truncated."""


def _seconds(seconds: float | None) -> str:
    return "" if seconds is None else f"{seconds:g} s"


def show(results: Sequence[ReplayMetrics], console: Console) -> None:
    """Print one table per trace, omitting empty columns."""
    console.width = max(console.width, MIN_WIDTH)
    for (trace, keys), group in groupby(results, key=lambda row: (row.trace, row.keys)):
        rows = list(group)
        table = Table(box=None, pad_edge=False, padding=(0, 2, 0, 0))
        shown = [(name, cell) for name, cell in COLUMNS[3:] if any(map(cell, rows))]
        table.add_column("rule", no_wrap=True)
        for name, _ in shown:
            table.add_column(name, justify="right", min_width=max(map(len, name.split())))
        for row in rows:
            table.add_row(row.profile, *(cell(row) for _, cell in shown))
        console.print(f"{trace}, {keys} keys", style="bold")
        console.print(table)
        console.print()


def markdown(results: Iterable[ReplayMetrics]) -> str:
    """Return the main result columns as a Markdown table."""
    shown = [
        column for column in COLUMNS if column[0] not in ("keys", "over capacity %", "converged after step")
    ]
    lines = [" | ".join(name for name, _ in shown), "|".join("---" for _ in shown)]
    lines += [" | ".join(cell(row) for _, cell in shown) for row in results]
    return "".join(f"| {line} |\n" for line in lines)
