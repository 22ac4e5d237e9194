"""Present results in the terminal, the documentation and the README."""

import re
import tomllib
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from bench import capacity, catalog, charts
from bench.results import Comparison, Result, format_value, load, to_json

ROOT = Path(__file__).resolve().parent.parent
RESULTS = Path("docs/benchmarks")
PAGE = Path("docs/reference/benchmarks.md")
README = Path("README.md")
CAPACITY_GUIDE = Path("docs/how-to/capacity.md")
UNKNOWN_CAUSE = "The cause has not been analyzed."
GENERATED = re.compile(
    r"(?<=<!-- begin benchmark results -->\n).*(?=<!-- end benchmark results -->)", re.DOTALL
)


def publish(results: Sequence[Result], root: Path = ROOT) -> None:
    """Store the results, then regenerate the charts and documents from everything that is stored."""
    for result in results:
        (root / RESULTS / f"{result.scenario}.json").write_text(to_json(result))
    for name, result in _stored_results(root).items():
        charts.draw(result, root / RESULTS / f"{name}.svg")
    for path, text in documents(root).items():
        path.write_text(text)


def documents(root: Path = ROOT) -> dict[Path, str]:
    """Return the text that the benchmarks page, the README and the capacity guide should have."""
    results = _stored_results(root)
    causes = tomllib.loads((root / RESULTS / "causes.toml").read_text())
    generated = {
        PAGE: [block for name, result in results.items() for block in _section(result, causes.get(name, {}))],
        README: _pulsar_summary(results["pulsar"]) if "pulsar" in results else [],
    }
    if "pulsar-storage" in results:
        generated[CAPACITY_GUIDE] = _capacity_limits(results["pulsar-storage"])
    return {root / path: _insert(blocks, (root / path).read_text()) for path, blocks in generated.items()}


def plain_text(result: Result) -> str:
    lines = [f"\n{result.scenario}" + (" (quick run: the values are not reliable)" if result.quick else "")]
    for row in result.comparisons:
        baseline, product = _values(row)
        verdict = f" (required {row.required}: {_status(row)})" if row.required and not result.quick else ""
        lines.append(f"  {row.label}: {format_value(row.ratio)}x{verdict}")
        lines.append(f"      {row.sides[0]}: {baseline}; {row.sides[1]}: {product}. {row.note}".rstrip())
    return "\n".join(lines) + "\n"


def _stored_results(root: Path) -> dict[str, Result]:
    paths = {name: root / RESULTS / f"{name}.json" for name in catalog.names()}
    return {name: load(path) for name, path in paths.items() if path.exists()}


def _insert(blocks: Iterable[str], document: str) -> str:
    return GENERATED.sub(lambda _: "\n" + "".join(f"{block}\n\n" for block in blocks if block), document)


def _section(result: Result, causes: Mapping[str, str]) -> Iterable[str]:
    name = result.scenario
    yield f"## {name}"
    yield catalog.description(name)
    yield f"![Bar chart of the results below](../benchmarks/{name}.svg)"
    for sides in dict.fromkeys(row.sides for row in result.comparisons):
        rows = (row for row in result.comparisons if row.sides == sides)
        yield _table(("Measure", *sides, "Ratio", "Required", "Goal", "Status"), map(_cells, rows))
    yield "\n".join(f"* {row.label}: {row.note}" for row in result.comparisons if row.note)
    yield "\n".join(_explanations(result.comparisons, causes))
    yield f"Measured on {result.date} ({result.machine}). [All rounds](../benchmarks/{name}.json)."


def _explanations(rows: Sequence[Comparison], causes: Mapping[str, str]) -> Iterable[str]:
    """State each cause once, after the labels of all measures that it explains."""
    labels: dict[str, list[str]] = {}
    for row in rows:
        cause = next((text for prefix, text in causes.items() if row.label.startswith(prefix)), "")
        if row.misses(row.required):
            labels.setdefault(cause or UNKNOWN_CAUSE, []).append(f"**Missed: {row.label}.**")
        elif cause and row.misses(row.goal):
            labels.setdefault(cause, []).append(f"Short of the goal: {row.label}.")
    return (f"* {' '.join(explained)} {cause}" for cause, explained in labels.items())


def _cells(row: Comparison) -> Sequence[str]:
    limits = (each.replace("<=", "≤").replace(">=", "≥") for each in (row.required, row.goal))
    return row.label, *_values(row), f"{format_value(row.ratio)}x", *limits, _status(row)


def _values(row: Comparison) -> tuple[str, str]:
    return format_value(row.baseline_median, row.unit), format_value(row.product_median, row.unit)


def _status(row: Comparison) -> str:
    if row.misses(row.required):
        return "missed"
    if row.goal and not row.misses(row.goal):
        return "goal met"
    if row.required:
        return "met"
    return "short of the goal" if row.goal else ""


def _pulsar_summary(result: Result) -> list[str]:
    """Show the blocking client's medians and REST, and every other measure in which Pulsar is faster."""
    rows = []
    for row in result.comparisons:
        speedup = row.ratio if row.higher_is_better else 1 / row.ratio
        if speedup < 1:
            rows.append((row.label, *_values(row), f"**{1 / speedup:.2f}x slower**"))
        elif not re.search("asyncio|p99", row.label):
            rows.append((row.label, *_values(row), f"{speedup:.2f}x faster"))
    return [
        _table(("Measure", *result.comparisons[0].sides, "Difference"), rows),
        f"Measured on {result.date} ({result.machine}). The table includes every measure that Pulsar wins.",
    ]


def _capacity_limits(result: Result) -> list[str]:
    return [
        _table(capacity.HEADER, capacity.limits(result)),
        capacity.polling_limit(result),
        f"Measured on {result.date} ({result.machine}).",
    ]


def _table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [header, ["---", *["--:"] * (len(header) - 1)], *rows]
    return "\n".join("| " + " | ".join(cell.replace("|", r"\|") for cell in line) + " |" for line in lines)
