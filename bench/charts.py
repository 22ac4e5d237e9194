"""Draw a scenario's results as an SVG bar chart."""

import statistics
import textwrap
from pathlib import Path

import matplotlib
from matplotlib.figure import Figure

from bench.results import Result, format_value

BASELINE_COLOR, PRODUCT_COLOR, MISSED_COLOR = "#b0b7c3", "#3f51b5", "#d9730d"
ROW_INCHES = 0.52


def draw(result: Result, path: Path) -> None:
    """Draw a pair of bars per measure. Each pair has its own scale, which starts at zero."""
    rows = result.comparisons
    figure = Figure(figsize=(9, ROW_INCHES * (len(rows) + 0.4)))
    axes = figure.add_axes((0, 0, 1, 1), xlim=(-1.1, 1.95), ylim=(len(rows) - 0.3, -0.7))
    axes.set_axis_off()
    for position, row in enumerate(rows):
        axes.text(-0.03, position, textwrap.fill(row.label, 46), ha="right", va="center", size=9)
        scale = max(*row.baseline, *row.product) or 1
        for y, name, values, color in (
            (position - 0.19, row.sides[0], row.baseline, BASELINE_COLOR),
            (
                position + 0.19,
                row.sides[1],
                row.product,
                MISSED_COLOR if row.misses(row.required) else PRODUCT_COLOR,
            ),
        ):
            median, lowest, highest = statistics.median(values), min(values) / scale, max(values) / scale
            axes.barh(y, median / scale, height=0.34, color=color)
            axes.hlines(y, lowest, highest, color="black", linewidth=0.8)
            axes.text(highest + 0.02, y, f"{name}: {format_value(median, row.unit)}", va="center", size=8.5)
    # With a fixed salt and no date, the same results give the same file.
    with matplotlib.rc_context({"svg.fonttype": "none", "svg.hashsalt": "bench"}):
        figure.savefig(path, metadata={"Date": None})
