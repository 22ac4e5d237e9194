"""Plot the load, capacity, segment count and busiest segment of replays."""

from collections.abc import Sequence
from pathlib import Path

import matplotlib as mpl
import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from scalable.replay.simulation import Outcome, ReplayMetrics
from scalable.replay.traces import Series

LOAD = "#222222"
CAPACITY = "#2a78d6"
OVER = "#d03b3b"
UNCOUNTED = "#9a9a9a"
MAX_POINTS = 4_000


def draw(replays: Sequence[tuple[ReplayMetrics, Outcome]], path: Path) -> None:
    """Write a PNG with one column per replay. Replays of the same trace share their axes."""
    mpl.use("Agg")
    figure = Figure(figsize=(6.2 * len(replays) + 1, 7.2), layout="constrained")
    rows = figure.subplots(3, len(replays), squeeze=False, height_ratios=(3, 2, 2))

    first_columns: dict[str, list[Axes]] = {}
    for column, (metrics, outcome) in enumerate(replays):
        axes = [row[column] for row in rows]
        load_axes, segment_axes, busiest_axes = axes
        _share_axes(axes, first_columns.setdefault(metrics.trace, axes))
        load_axes.set_title(f"{metrics.trace}, {metrics.profile}", fontsize=11, loc="left")

        _draw_load(load_axes, outcome)
        _draw_segments(segment_axes, metrics, outcome)
        _draw_busiest(busiest_axes, metrics, outcome)
        _draw_warm_up(axes, outcome)
        busiest_axes.set_xlabel("hours")

    for row, name in zip(rows, ("messages/s", "segments", "busiest segment,\nmessages/s"), strict=True):
        row[0].set_ylabel(name)
        for panel in row:
            panel.set_ylim(bottom=0)

    figure.savefig(path, dpi=110, format="png")


def _share_axes(axes: Sequence[Axes], reference: Sequence[Axes]) -> None:
    """Share a column's axes with the first column of the same trace."""
    for panel, first in zip(axes, reference, strict=True):
        if panel is not reference[0]:
            panel.sharex(reference[0])
        if panel is not first:
            panel.sharey(first)


def _hours(outcome: Outcome) -> Series:
    return np.arange(len(outcome.load)) * outcome.config.step_seconds / 3_600


def _downsample(outcome: Outcome, values: Series) -> tuple[Series, Series]:
    """Return (hours, values), reduced to at most MAX_POINTS by taking the maximum of each span."""
    span = -(-len(values) // MAX_POINTS)
    starts = np.arange(0, len(values), span)
    return _hours(outcome)[starts], np.maximum.reduceat(values, starts)


def _draw_load(axes: Axes, outcome: Outcome) -> None:
    capacity = outcome.segments * outcome.config.capacity
    axes.fill_between(
        *_downsample(outcome, capacity), step="post", color=CAPACITY, alpha=0.25, lw=0, label="capacity"
    )
    axes.plot(*_downsample(outcome, outcome.load), color=LOAD, lw=0.9, label="load")
    _add_legend(axes)


def _draw_segments(axes: Axes, metrics: ReplayMetrics, outcome: Outcome) -> None:
    needed = np.maximum(1, np.ceil(outcome.load / outcome.config.capacity))
    axes.step(*_downsample(outcome, outcome.segments), where="post", color=CAPACITY, lw=1.1, label="segments")
    axes.step(*_downsample(outcome, needed), where="post", color=LOAD, lw=0.7, label="clairvoyant")
    text = f"{metrics.segments_over_clairvoyant:.2f}x the clairvoyant optimum, {metrics.actions} actions"
    axes.set_title(text, fontsize=9, loc="left")
    _add_legend(axes)


def _draw_busiest(axes: Axes, metrics: ReplayMetrics, outcome: Outcome) -> None:
    hours, busiest = _downsample(outcome, outcome.busiest)
    axes.plot(hours, busiest, color=LOAD, lw=0.7)
    axes.axhline(outcome.config.capacity, color=OVER, lw=1)
    over = busiest > outcome.config.capacity
    axes.plot(hours[over], busiest[over], ".", color=OVER, ms=3)
    axes.set_title(f"above capacity {metrics.violation_percent:.2f} % of the time", fontsize=9, loc="left")
    axes.set_ylim(0, 2.2 * outcome.config.capacity)


def _draw_warm_up(axes: Sequence[Axes], outcome: Outcome) -> None:
    """Shade the warm-up period."""
    hours = outcome.config.warm_up_seconds / 3_600
    if hours <= 0:
        return

    for panel in axes:
        panel.axvspan(0, hours, color=UNCOUNTED, alpha=0.35, lw=0)
    text = " grey: warm-up, not counted"
    transform = axes[2].get_xaxis_transform()
    axes[2].text(hours, 1, text, fontsize=7, va="top", transform=transform)


def _add_legend(axes: Axes) -> None:
    axes.legend(loc="lower right", bbox_to_anchor=(1, 1), ncols=2, fontsize=8, frameon=False, borderpad=0)
