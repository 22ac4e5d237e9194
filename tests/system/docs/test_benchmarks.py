"""The benchmarks page matches the recorded results."""

import re
import shutil
from functools import partial
from pathlib import Path
from xml.etree import ElementTree

import pytest
from mkdocs.config import load_config
from mkdocs.structure.files import Files

from tests.system.docs.pages import ROOT, rows
from tools.bench import charts, report, sizing
from tools.bench.results import RESULTS, Comparison, Result

pytestmark = pytest.mark.nightly


def test_documents_are_generated_from_recorded_results() -> None:
    for path, text in report.documents().items():
        assert path.read_text() == text, "Run `./run bench --render`."


def test_publishing_shows_losses_and_their_causes(tmp_path: Path) -> None:
    (tmp_path / RESULTS).mkdir(parents=True)
    for path in (report.PAGE, report.LIMITS, report.README):
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / path, tmp_path / path)
    (tmp_path / RESULTS / "causes.toml").write_text('[latency]\nLatency = "A timer."\nProduce = "Obsolete."')
    row = partial(Comparison, baseline=[1, 2, 90], product=[6, 6, 6], sides=("Theirs", "Scalable Topics"))
    comparisons = [
        row(label="Produce 1 kB, batch (blocking)", unit="ms", required="<= 1", product=[1, 1, 1]),
        row(label="Once", unit="ms", baseline=[1], product=[9]),
        row(label="Start", unit="s", sides=("0.9.0", "Now")),
        row(label="A small loss", unit="ms", product=[3, 3, 3]),
        row(label="Latency (asyncio)", unit="ms", required="<= 1"),
    ]
    result = partial(Result, version="1.0", date="2026-01-01", machine="test")
    repeats = row(
        label="Repeats", unit="", baseline=[0], required="<= 1", correctness=True, sides=("Ideal", "Result")
    )

    report.publish(
        [
            result(scenario="latency", method="As it was.", comparisons=comparisons),
            result(scenario="elasticity", comparisons=[repeats]),
            result(
                scenario="release-control", comparisons=[row(label="Rate", unit="/s", sides=("Old", "New"))]
            ),
        ],
        tmp_path,
    )

    readme = (tmp_path / report.README).read_text()
    assert rows(readme, "Measure", "Peer", "Peer's result", "Scalable Topics", "Difference") == [
        ("Produce 1 kB messages", "Theirs", "2 ms", "1 ms", "2.00x faster"),
    ]
    assert "**Missed: Repeats.**" in readme
    assert "faster in 1, about level in 0 and slower in 2" in readme
    assert "worst result is **3.00x slower** than Theirs (Latency (asyncio))" in readme

    page = (tmp_path / report.PAGE).read_text()
    assert "| Theirs | 1 | 0 | 2 |" in page
    assert "| Once (single round) | 1 ms | 9 ms | **9.00x slower** |" in page
    assert "| Repeats | 6 |" in page
    assert "| Rate | 3x |" in page  # Other scenarios have this measure's values.
    assert "| Start | 6 s |" in page  # The manual compares with no other release.
    assert "As it was." in page
    assert "Measured on 2026-01-01, with version 1.0 (test)." in page

    limits = (tmp_path / report.LIMITS).read_text()
    assert "**Latency (asyncio)** ([latency](benchmarks.md#latency)). A timer." in limits
    assert f"**Repeats** ([elasticity](benchmarks.md#elasticity)). {report.UNKNOWN_CAUSE}" in limits
    assert "Obsolete." not in limits


def test_built_page_shows_each_generated_chart() -> None:
    config = load_config(str(ROOT / "mkdocs.yml"))
    files = config.plugins.run_event("files", Files([]), config=config)

    page = charts.on_page_markdown((ROOT / report.PAGE).read_text())

    images = re.findall(r"^!\[.+\]\(\.\./(.+)\)$", page, re.MULTILINE)
    assert "benchmarks/latency.svg" in images
    assert set(images) == {path for path in files.src_uris if path.startswith("benchmarks/")}


def test_chart_shows_medians_and_marks_a_miss() -> None:
    row = Comparison(label="Size < 1 kB", unit="ms", baseline=[1, 2, 9], product=[6], required="<= 1")

    chart = ElementTree.fromstring(charts.draw([row]))

    assert [shape.text for shape in chart if shape.text] == ["Size < 1 kB", "Baseline: 2 ms", "Result: 6 ms"]
    assert charts.MISSED_COLOR in {shape.get("stroke") for shape in chart}


def test_capacity_guide_extrapolates_from_measured_costs() -> None:
    measured = {
        f"{name} per {work.measure}": Comparison(label="", unit="", product=[value])
        for work in sizing.Work
        for name, value in (("Node CPU", 3), ("PostgreSQL CPU", 1), ("WAL", 1e6))
    }
    limits = {line[0]: line[-2:] for line in sizing.costs(measured)}
    assert limits["MB written to PostgreSQL"] == ("330/s", "100/s")
    pipeline = {line[0]: line[-1] for line in sizing.installations(measured)}
    assert (pipeline["**Node CPU**"], pipeline["**Nodes to plan**"]) == ("9 cores", "20")
