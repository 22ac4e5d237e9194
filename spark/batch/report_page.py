"""Render the daily load report as a self-contained HTML page."""

from __future__ import annotations

import base64
import io
from collections.abc import Mapping, Sequence
from datetime import UTC, timezone
from html import escape
from itertools import groupby
from typing import Any

from matplotlib.axes import Axes
from matplotlib.figure import Figure

Rows = Sequence[Mapping[str, Any]]
LOAD, CAPACITY, NEEDED = "#222222", "#2a78d6", "#d03b3b"
_HEADINGS = {
    "topics": "Topics by excess segment-hours",
    "segments": "Segments by peak rate",
    "keys": "Keys by message count",
    "parts": "Hash ranges by message count",
    "hours": "Data coverage by hour",
}
_STYLE = """body{font:14px/1.5 system-ui,sans-serif;margin:2rem;color:#222}table{border-collapse:collapse}
th,td{padding:.2rem .7rem;border-bottom:1px solid #ddd;text-align:right}
th:first-child,td:first-child{text-align:left;max-width:24rem;overflow-wrap:anywhere}
td:nth-child(2){max-width:24rem;overflow-wrap:anywhere}
.wide{overflow-x:auto}img{width:100%;min-width:44rem;max-width:70rem}p{max-width:60rem;overflow-wrap:anywhere}"""


def render_page(
    title: str,
    tables: Mapping[str, Rows],
    chart: bytes,
    *,
    segment_rate: float,
    unreadable: Sequence[str] = (),
) -> str:
    """Return the report's HTML. `unreadable` lists the history files that were skipped."""
    image = base64.b64encode(chart).decode()
    figure = (
        f'<div class="wide"><img alt="Load and segments by hour" src="data:image/png;base64,{image}"></div>'
        if chart
        else ""
    )
    body = "".join(f"<h2>{_HEADINGS[name]}</h2>{_table(rows)}" for name, rows in tables.items())
    return (
        f'<!doctype html><html lang="en"><head><meta charset="utf-8">'
        f'<meta name="viewport" content="width=device-width, initial-scale=1"><title>{escape(title)}</title>'
        f"<style>{_STYLE}</style></head><body><h1>{escape(title)}</h1>"
        f"<p>{_coverage_note(tables.get('hours', ()), unreadable)}</p>"
        f"<p>{_note(segment_rate)}</p>{figure}{body}"
        "</body></html>\n"
    )


def _coverage_note(hours: Rows, unreadable: Sequence[str]) -> str:
    covered = sum(hour["minutes_with_data"] for hour in hours)
    total = 60 * len(hours)
    text = f"{covered:,} of the day's {total:,} minutes have data." if hours else ""
    if unreadable:
        text += f" Unreadable files skipped ({len(unreadable):,}): {', '.join(unreadable)}."
    return escape(text, quote=False)


def _note(segment_rate: float) -> str:
    return (
        f"The report assumes a capacity of {segment_rate:,.0f} messages/s per segment. "
        "Skew is the rate of the busiest segment divided by the mean; 1 means an even load. "
        "Trend is the change in messages/s per hour. Idle minutes are not recorded. "
        "A part is 1/32 of a segment's hash range. "
        "Keys are sampled, so each key's share is shown as a lower and an upper bound."
    )


def _table(rows: Rows) -> str:
    if not rows:
        return "<p>Nothing was recorded.</p>"
    head = "".join(f"<th>{escape(name.replace('_', ' '))}</th>" for name in rows[0])
    lines = ("".join(f"<td>{_cell(value)}</td>" for value in row.values()) for row in rows)
    body = "".join(f"<tr>{line}</tr>" for line in lines)
    return f'<div class="wide"><table><thead><tr>{head}</tr></thead><tbody>{body}</tbody></table></div>'


def _cell(value: object) -> str:
    if value is None:
        return "unknown"
    if isinstance(value, float):
        return f"{value:,.0f}" if value.is_integer() else f"{value:,.2f}"
    return escape(str(value))


def draw_chart(quarters: Rows, segment_rate: float, zone: timezone = UTC) -> bytes:
    """Plot each topic's load and capacity as a PNG. Return empty bytes if there are no rows."""
    topics = [(key, list(rows)) for key, rows in groupby(quarters, key=_topic)]
    if not topics:
        return b""
    figure = Figure(figsize=(11, 2.6 * len(topics)), layout="constrained")
    for axes, (key, rows) in zip(figure.subplots(len(topics), squeeze=False)[:, 0], topics, strict=True):
        _draw_topic(axes, rows, segment_rate)
        axes.set_xlabel(f"hour ({zone})")
        axes.set_title(key[0], fontsize=10, loc="left", parse_math=False)  # Names may contain "$".
    buffer = io.BytesIO()
    figure.savefig(buffer, dpi=100, format="png")
    return buffer.getvalue()


def _topic(row: Mapping[str, Any]) -> tuple[str, int]:
    return row["topic"], row["incarnation"]


def _draw_topic(axes: Axes, rows: Rows, segment_rate: float) -> None:
    hours = [row["quarter"] % 96 / 4 for row in rows]
    for name, colour, label in (("segments", CAPACITY, "capacity"), ("needed", NEEDED, "capacity needed")):
        capacity = [row[name] * segment_rate for row in rows]
        axes.step(hours, capacity, where="mid", color=colour, lw=1, label=label)
    axes.plot(hours, [row["msg_rate_in"] for row in rows], color=LOAD, lw=1.2, marker=".", label="mean load")
    axes.plot(hours, [row["highest"] for row in rows], color=LOAD, lw=0.6, ls=":", label="peak load")
    axes.set_xlim(0, 24)
    axes.set_ylim(bottom=0)
    axes.set_ylabel("messages/s")
    axes.legend(loc="upper left", bbox_to_anchor=(1, 1), fontsize=8, frameon=False)
