"""Render the daily load report as a self-contained HTML page."""

from __future__ import annotations

import base64
import io
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import UTC, timezone
from html import escape
from itertools import groupby
from string import Formatter
from typing import NamedTuple

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from spark.batch.report_summary import Recommendation, Row

Rows = Sequence[Row]
LOAD, CAPACITY, NEEDED = "#222222", "#2a78d6", "#d03b3b"
_STYLE = """body{font:14px/1.5 system-ui,sans-serif;margin:2rem auto;padding:0 1rem;max-width:72rem;
color:#222;background:#fff}h2{margin:2rem 0 .4rem}h3{margin:0;font-size:1em}
h1,h3,p,li{overflow-wrap:anywhere}p{margin:.3rem 0}ul{margin:0;padding-left:1.2rem}.note{color:#555}
article{margin:.7rem 0;padding:.6rem 1rem;border:1px solid #ddd;border-radius:6px}
code{padding:.1rem .3rem;background:#f2f2f2}.wide{overflow-x:auto}img{width:100%;min-width:44rem}
table{border-collapse:collapse}th{vertical-align:bottom}
th,td{padding:.2rem .7rem;border-bottom:1px solid #ddd;text-align:right}td{white-space:nowrap}
.text{min-width:15rem;max-width:24rem;text-align:left;white-space:normal;overflow-wrap:anywhere}"""


class _Section(NamedTuple):
    """`columns` maps each heading to a template for `str.format_map`."""

    heading: str
    note: str
    columns: Mapping[str, str]


_TEXT_COLUMNS = {"Topic", "Key"}
_SECTIONS = {
    "topics": _Section(
        "Topics by excess segment-hours",
        "Rates are messages/s, averaged over a minute. The trend is the fitted change of the rate per hour. "
        "Skew is the rate of the busiest segment divided by the mean, so 1 is an even load.",
        {
            "Topic": "{topic}",
            "Messages": "{messages_in:,.0f}",
            "Mean rate": "{mean_rate:,.1f}",
            "Peak rate": "{peak_rate:,.1f}",
            "Estimated trend": "{trend_per_hour:+z,.1f}",
            "Skew": "{skew:,.2f}",
            "Estimated minutes over capacity": "{minutes_over_capacity:,}",
            "Segment-hours": "{segment_hours:,.1f}",
            "Estimated need": "{needed_hours:,.1f}",
            "Estimated excess": "{waste_hours:z,.1f}",
        },
    ),
    "segments": _Section(
        "Segments by peak rate",
        "Rates are messages/s.",
        {
            "Topic": "{topic}",
            "Segment": "{segment_id}",
            "Hash range": "{hash_start:04x}–{hash_end:04x}",
            "Peak rate": "{peak_rate:,.1f}",
            "Mean rate": "{mean_rate:,.1f}",
            "Hours with data": "{hours:,.1f}",
        },
    ),
    "keys": _Section(
        "Busiest keys",
        "Nodes sample the keys, so these are estimated ranges, ranked by their middle. A range that starts "
        "near zero does not show that the key is busier than its topic's other keys.",
        {
            "Topic": "{topic}",
            "Key": "{key}",
            "Estimated messages": "{messages_at_least:,.0f} to {messages_at_most:,.0f}",
            "Estimated share of topic": "{share_at_least:.1%} to {share_at_most:.1%}",
        },
    ),
    "parts": _Section(
        "Busiest hash ranges",
        "Each range is 1/32 of a segment. Nodes estimate how a segment's messages divide among them.",
        {
            "Topic": "{topic}",
            "Segment": "{segment_id}",
            "Hash range": "{part_start:04x}–{part_end:04x}",
            "Estimated messages": "{messages:,.0f}",
            "Estimated share of segment": "{share_of_segment:.1%}",
        },
    ),
    "hours": _Section(
        "Data coverage by hour",
        "A minute has no data if all topics were idle, or if the load reporter missed it.",
        {"Hour": "{hour:02}:00", "Minutes with data": "{minutes_with_data}", "Topics": "{topics:,}"},
    ),
}


def render_page(
    title: str,
    tables: Mapping[str, Rows],
    chart: bytes,
    *,
    summary: Sequence[str],
    recommendations: Sequence[Recommendation],
    segment_rate: float,
    unreadable: Sequence[str] = (),
) -> str:
    """Return the report's HTML. `unreadable` lists the history files that were skipped."""
    sentences = [*summary, *_describe_coverage(tables["hours"], unreadable)]
    items = "".join(f"<li>{escape(sentence, quote=False)}</li>" for sentence in sentences)
    body = f"<h2>Summary</h2><ul>{items}</ul>"
    if tables["topics"]:
        body += _recommendations(recommendations, segment_rate) + _figure(chart)
        body += "".join(_section(_SECTIONS[name], rows) for name, rows in tables.items())
    return (
        f'<!doctype html><html lang="en"><head><meta charset="utf-8">'
        f'<meta name="viewport" content="width=device-width, initial-scale=1"><title>{escape(title)}</title>'
        f"<style>{_STYLE}</style></head><body><main><h1>{escape(title)}</h1>{body}</main></body></html>\n"
    )


def _describe_coverage(hours: Rows, unreadable: Sequence[str]) -> Iterator[str]:
    covered = sum(hour["minutes_with_data"] for hour in hours)
    yield f"{covered:,} of the day's {60 * len(hours):,} minutes have data."
    if unreadable:
        yield f"Unreadable files skipped ({len(unreadable):,}): {', '.join(unreadable)}."


def _recommendations(recommendations: Sequence[Recommendation], segment_rate: float) -> str:
    articles = "".join(
        f"<article><h3>{escape(topic)}</h3><p>{escape(finding)}</p><p><b>{escape(advice)}</b></p>"
        f"{command and f'<p><code>{escape(command)}</code></p>'}</article>"
        for topic, finding, advice, command in recommendations
    )
    return (
        f'<h2>Recommendations</h2><p class="note">Capacity and need are estimates. They assume that a '
        f"segment handles {segment_rate:,.0f} messages/s. To change that, run the report with "
        f"<code>--segment-rate</code>.</p>"
        f"{articles or '<p>No topic was overloaded or had far more segments than it needed.</p>'}"
    )


def _figure(chart: bytes) -> str:
    source = f"data:image/png;base64,{base64.b64encode(chart).decode()}"
    image = f'<img alt="Load and estimated capacity by hour" src="{source}">'
    return f'<h2>Busiest topics</h2><div class="wide" tabindex="0">{image}</div>'


def _section(section: _Section, rows: Rows) -> str:
    def line(tag: str, texts: Iterable[str]) -> str:
        styles = (' class="text"' if heading in _TEXT_COLUMNS else "" for heading in section.columns)
        cells = (f"<{tag}{style}>{escape(text)}</{tag}>" for style, text in zip(styles, texts, strict=True))
        return f"<tr>{''.join(cells)}</tr>"

    if not rows:
        return f"<h2>{section.heading}</h2><p>Nothing was recorded.</p>"
    body = "".join(line("td", (_fill(each, row) for each in section.columns.values())) for row in rows)
    return (
        f'<h2>{section.heading}</h2><p class="note">{section.note}</p><div class="wide" tabindex="0">'
        f"<table><thead>{line('th', section.columns)}</thead><tbody>{body}</tbody></table></div>"
    )


def _fill(template: str, row: Row) -> str:
    is_known = all(row[name] is not None for _, name, _, _ in Formatter().parse(template) if name)
    return template.format_map(row) if is_known else "unknown"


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


def _topic(row: Row) -> tuple[str, int]:
    return row["topic"], row["incarnation"]


def _draw_topic(axes: Axes, rows: Rows, segment_rate: float) -> None:
    hours = [row["quarter"] % 96 / 4 for row in rows]
    lines = (("segments", CAPACITY, "-", "capacity"), ("needed", NEEDED, "--", "need"))
    for name, colour, style, label in lines:
        capacity = [row[name] * segment_rate for row in rows]
        axes.step(hours, capacity, where="mid", color=colour, lw=1, ls=style, label=f"estimated {label}")
    axes.plot(hours, [row["msg_rate_in"] for row in rows], color=LOAD, lw=1.2, marker=".", label="mean load")
    axes.plot(hours, [row["highest"] for row in rows], color=LOAD, lw=0.6, ls=":", label="peak load")
    axes.set_xlim(0, 24)
    axes.set_ylim(bottom=0)
    axes.set_ylabel("messages/s")
    axes.legend(loc="upper left", bbox_to_anchor=(1, 1), fontsize=8, frameon=False)
