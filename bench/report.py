"""Save benchmark results as JSON and as a Markdown table."""

import json
import os
import platform
from collections.abc import Sequence
from dataclasses import asdict
from datetime import date
from pathlib import Path
from typing import Any

from bench.harness import Comparison, Row

HEAD = """# Benchmarks

Run all benchmarks, or select rows by number:

```bash
./run bench
./run bench 2 9
```

The command regenerates this page and `docs/benchmarks.json`.

Each row compares Scalable Topics with a baseline on the same machine. Timings are medians of interleaved
rounds. They vary by about 30% between runs, so compare the **ratio** (result divided by baseline).
The notes for row 13 list violations / segments relative to the optimum / scaling actions for each policy.

| # | Metric | Variant | Baseline | Result | Unit | Ratio | Goal | Met | Machine | Date |
|---|---|---|---|---|---|---|---|---|---|---|
"""


def machine() -> str:
    python = platform.python_version()
    return f"{platform.system()} {platform.machine()}, {os.cpu_count()} cores, Python {python}"


def record(row: Row, comparison: Comparison) -> dict[str, Any]:
    return {
        "number": row.number,
        "title": row.title,
        "unit": row.unit,
        "higherIsBetter": row.higher_is_better,
        **asdict(comparison),
        "goal": row.get_goal(comparison),
        "ratio": comparison.ratio,
        "reached": row.reached(comparison),
        "machine": machine(),
        "date": date.today().isoformat(),
    }


def save(records: Sequence[dict[str, Any]], *, folder: Path) -> None:
    """Update both result files in the documentation `folder`. Rows that did not run are kept."""
    path = folder / "benchmarks.json"
    measured = {entry["number"] for entry in records}
    kept = [entry for entry in _load(path) if entry["number"] not in measured]
    entries = sorted([*kept, *records], key=lambda entry: (entry["number"], entry["label"]))
    page = folder / "reference" / "benchmarks.md"
    page.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(entries, indent=1) + "\n")
    page.write_text(HEAD + "".join(map(_line, entries)) + _notes(entries))


def _load(path: Path) -> list[dict[str, Any]]:
    entries: list[dict[str, Any]] = json.loads(path.read_text()) if path.exists() else []
    return entries


def _line(entry: dict[str, Any]) -> str:
    baseline, result = _median(entry["baseline"]), _median(entry["product"])
    cells = (
        *(
            str(entry["number"]),
            entry["title"],
            entry["label"],
            f"{baseline:,.4g}",
            f"{result:,.4g}",
            entry["unit"].replace("|", r"\|"),
        ),
        *(f"{entry['ratio']:.3g}x", f"{entry['goal']}x", "yes" if entry["reached"] else "no"),
        *(entry["machine"], entry["date"]),
    )
    return "| " + " | ".join(cells) + " |\n"


def _median(values: Sequence[float]) -> float:
    return Comparison(label="", baseline=values, product=values).baseline_median


def _notes(entries: Sequence[dict[str, Any]]) -> str:
    notes = [
        f"* Row {entry['number']}, {entry['label']}: {entry['note']}\n" for entry in entries if entry["note"]
    ]
    return "\n## Notes\n\n" + "".join(notes) if notes else ""
