"""HTML rendering of the daily report."""

import pytest

from spark.batch.report_page import draw_chart, render_page
from spark.batch.report_summary import Recommendation

QUARTER = {"incarnation": 1, "quarter": 3, "segments": 1, "needed": 1, "msg_rate_in": 1.0, "highest": 2.0}
HOURS = [{"hour": hour, "minutes_with_data": 60 if hour else 12, "topics": 1} for hour in range(24)]
TOPIC = {
    **dict.fromkeys(("messages_in", "mean_rate", "peak_rate", "segment_hours", "needed_hours"), 1.0),
    "waste_hours": 0.0,
    "minutes_over_capacity": 0,
    "trend_per_hour": None,
    "skew": None,
}


@pytest.mark.parametrize("name", ["a$b_{$c", r"\frac{$1$}", "<script>alert(1)</script>", "\N{SNOWMAN}"])
def test_topic_names_are_escaped(name: str) -> None:
    topic = {"topic": f"topic://public/default/{name}"}
    chart = draw_chart([{**QUARTER, **topic}], 10_000.0)
    assert chart.startswith(b"\x89PNG")
    html = render_page(
        name,
        {"topics": [{**TOPIC, **topic}], "hours": HOURS},
        chart,
        summary=[name],
        recommendations=[Recommendation(name, name, name, name)],
        segment_rate=10_000.0,
    )
    assert "<script" not in html
    assert html.count("<td>unknown</td>") == 2


def test_page_shows_data_coverage() -> None:
    html = render_page(
        "day",
        {"topics": [], "hours": HOURS},
        b"",
        summary=[],
        recommendations=[],
        segment_rate=1.0,
        unreadable=["day=2026-11-27/<a>.parquet"],
    )
    assert "1,392 of the day's 1,440 minutes have data." in html
    assert "Unreadable files skipped (1): day=2026-11-27/&lt;a&gt;.parquet." in html
