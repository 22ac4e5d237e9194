"""The benchmarks page matches the recorded results."""

import json
from pathlib import Path

import pytest

from bench.report import save
from bench.rows.spark import best_ratio, format_speedup_limits, format_stage_times
from tests.system.docs.pages import ROOT, page


def test_page_is_generated_from_recorded_results(tmp_path: Path) -> None:
    records = (ROOT / "docs" / "benchmarks.json").read_text()
    (tmp_path / "benchmarks.json").write_text(records)
    save([], folder=tmp_path)
    assert (tmp_path / "reference" / "benchmarks.md").read_text() == page("reference/benchmarks")
    assert (tmp_path / "benchmarks.json").read_text() == records


def test_spark_notes_report_stage_times_and_speedup_limits() -> None:
    bounds = format_speedup_limits({8: 1.884, 16: 1.94})
    assert "to 1.88x with 8, 1.94x with 16 tasks" in bounds
    assert bounds.endswith("The job uses 8.")
    parts = format_stage_times({"numbers": 0.412, "names": 0.6})
    assert "0.41 s for numbers, 0.60 s for names" in parts
    records = json.loads((ROOT / "docs" / "benchmarks.json").read_text())
    notes = {each["number"]: each["note"] for each in records if each["number"] in (16, 17)}
    assert notes[16].startswith("Both engines read the same files with two threads. In isolation, Spark ")
    assert notes[17].startswith("Topics are hashed to tasks")


@pytest.mark.parametrize(
    ("sizes", "bound"),
    [([4], 1.0), ([2, 2], 2.0), ([1, 1, 2], 4 / 3), ([2, 1, 1], 2.0), ([8, 9, 9, 4, 8, 6, 9, 11], 64 / 34)],
)
def test_two_core_speedup_limit(sizes: list[int], bound: float) -> None:
    assert best_ratio(sizes) == pytest.approx(bound)
