"""HTML rendering of the daily report."""

from typing import Any

import pytest

from spark.batch.report_page import draw_chart, render_page

QUARTER = {"incarnation": 1, "quarter": 3, "segments": 1, "needed": 1, "msg_rate_in": 1.0, "highest": 2.0}


@pytest.mark.parametrize("name", ["a$b_{$c", r"\frac{$1$}", "<script>alert(1)</script>", "\N{SNOWMAN}"])
def test_topic_names_are_escaped(name: str) -> None:
    row: dict[str, Any] = {**QUARTER, "topic": f"topic://public/default/{name}"}
    chart = draw_chart([row], 10_000.0)
    assert chart.startswith(b"\x89PNG")
    html = render_page(name, {"topics": [row]}, chart, segment_rate=10_000.0)
    assert "<script" not in html


def test_page_shows_data_coverage() -> None:
    hours = [{"hour": hour, "minutes_with_data": 60 if hour else 12, "topics": 1} for hour in range(24)]
    html = render_page(
        "day", {"hours": hours}, b"", segment_rate=1.0, unreadable=["day=2026-11-27/<a>.parquet"]
    )
    assert "1,392 of the day's 1,440 minutes have data." in html
    assert "Unreadable files skipped (1): day=2026-11-27/&lt;a&gt;.parquet." in html
