"""Present results in the terminal, the documentation and the README."""

import re
import tomllib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path

from tools.bench import sizing
from tools.bench.results import (
    RESULTS,
    ROOT,
    Comparison,
    Result,
    as_count,
    format_value,
    stored_results,
    to_json,
)
from tools.bench.side_by_side.rounds import PRODUCT

PAGE = Path("docs/reference/benchmarks.md")
LIMITS = Path("docs/reference/limits.md")
README = Path("README.md")
CAPACITY_GUIDE = Path("docs/how-to/capacity.md")
HEADLINES = {
    "Time to catch up, Key_Shared": "Clear a backlog by adding 15 ordered consumers",
    "Produce 1 kB, batch (blocking)": "Produce 1 kB messages",
    "Consume 1 kB, batch (blocking)": "Consume 1 kB messages",
    "End-to-end latency, median (blocking)": "Median end-to-end latency",
    "End-to-end latency without the wait, median (blocking)": "Median end-to-end latency",
}
"""The labels of the rows in the README, and their titles there."""
LEVEL_RATIO = 1.15
"""A smaller difference from a peer has changed its direction between machines."""
UNKNOWN_CAUSE = "The cause has not been analyzed."
GENERATED = re.compile(
    r"(<!-- begin benchmark results -->\n).*?(?=<!-- end benchmark results -->)", re.DOTALL
)


def publish(results: Sequence[Result], root: Path = ROOT) -> None:
    """Store the results, then regenerate the documents from everything that is stored."""
    for result in results:
        (root / RESULTS / f"{result.scenario}.json").write_text(to_json(result))

    for path, text in documents(root).items():
        path.write_text(text)


def documents(root: Path = ROOT) -> dict[Path, str]:
    """Return the text that each document with benchmark results should have."""
    results = stored_results(root)
    causes = tomllib.loads((root / RESULTS / "causes.toml").read_text())
    sections = [block for result in results.values() for block in _section(result)]

    generated = {
        PAGE: [[_summary(results)], sections],
        LIMITS: [["\n".join(_missed_targets(results, causes))]],
        README: [_headlines(results)],
    }
    if results.keys() >= set(sizing.SCENARIOS):
        generated[CAPACITY_GUIDE] = _capacity([results[name] for name in sizing.SCENARIOS])

    return {root / path: _insert(parts, (root / path).read_text()) for path, parts in generated.items()}


def plain_text(result: Result) -> str:
    caveat = " (quick run: the values are not reliable)" if result.quick else ""
    lines = [f"\n{result.scenario}{caveat}"]

    for row in map(as_count, result.comparisons):
        is_judged = row.required and (row.correctness or not result.quick)
        verdict = f" (required {row.required}: {_status(row)})" if is_judged else ""
        lines.append(f"  {row.label}: {_figure(row)}{verdict}")
        if row.baseline:
            baseline, product = _values(row)
            lines.append(f"      {row.sides[0]}: {baseline}; {row.sides[1]}: {product}. {row.note}".rstrip())
    return "\n".join(lines) + "\n"


def _insert(parts: Iterable[Iterable[str]], document: str) -> str:
    """Fill each generated part of the document with its blocks."""
    texts = map(_join_blocks, parts)
    return GENERATED.sub(lambda match: match[1] + next(texts), document)


def _join_blocks(blocks: Iterable[str]) -> str:
    return "\n" + "".join(f"{block}\n\n" for block in blocks if block)


def _section(result: Result) -> Iterator[str]:
    name = result.scenario
    yield f"## {name}"
    yield result.method

    if result.rows_with_own_values:
        yield f"<!-- chart: {name} -->"  # charts.py replaces it when the documentation is built.
    for sides in dict.fromkeys(row.sides for row in result.rows_with_baseline):
        rows = [row for row in result.rows_with_baseline if row.sides == sides]
        yield _comparison_table(rows, has_values=rows[0] in result.rows_with_own_values)

    if costs := [row for row in result.comparisons if not row.has_shown_baseline]:
        lines = ((row.label, format_value(row.product_median, row.unit)) for row in costs)
        yield _table(("Measure", "Result"), lines)

    yield "\n".join(f"* {row.label}: {row.note}" for row in result.comparisons if row.note)
    yield f"{_measured([result])} [All rounds and targets](../benchmarks/{name}.json)."


def _comparison_table(rows: Sequence[Comparison], *, has_values: bool) -> str:
    """Show comparisons that have the same sides."""
    baseline_name, product_name = rows[0].sides
    compare = _difference if product_name == PRODUCT else _figure

    if not has_values:
        header = ("Measure", f"{product_name} against {baseline_name}")
        return _table(header, ((_title(row), compare(row)) for row in rows))
    return _table(
        ("Measure", baseline_name, product_name, "Ratio"),
        ((_title(row), *_values(row), compare(row)) for row in rows),
    )


def _missed_targets(results: Mapping[str, Result], causes: Mapping[str, Mapping[str, str]]) -> Iterator[str]:
    """State each cause once, after the labels of all measures that it explains."""
    for name, result in results.items():
        labels_by_cause: dict[str, list[str]] = {}
        for row in result.comparisons:
            if row.misses(row.required):
                matches = (
                    text for start, text in causes.get(name, {}).items() if row.label.startswith(start)
                )
                labels_by_cause.setdefault(next(matches, UNKNOWN_CAUSE), []).append(row.label)

        for cause, labels in labels_by_cause.items():
            yield f"* **{'; '.join(labels)}** ([{name}]({PAGE.name}#{name})). {cause}"


def _figure(row: Comparison) -> str:
    return f"{format_value(row.ratio)}x" if row.baseline else format_value(row.figure, row.unit)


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


def _headlines(results: Mapping[str, Result]) -> list[str]:
    """Show the `HEADLINES` that have been measured, and name the largest loss against any peer."""
    rows = _repeated_peer_rows(results)
    if not rows:
        return []

    lines = []
    for label, title in HEADLINES.items():
        lines += [
            (title, row.sides[0], *_values(row), _difference(row)) for row in rows if row.label == label
        ]

    wins, level, losses = _tally(rows)
    worst_row = min(rows, key=lambda row: row.speedup)
    worst = f" Its worst result is {_difference(worst_row)} than {worst_row.sides[0]} ({worst_row.label})."
    failures = [row for result in results.values() for row in result.comparisons if row.is_failure]
    return [
        _table(("Measure", "Peer", "Peer's result", PRODUCT, "Difference"), lines),
        f"Of [{len(rows)} comparisons]({PAGE.as_posix()}) with Pulsar, pgmq and NATS, Scalable Topics is"
        f" faster in {wins}, about level in {level} and slower in {losses}." + (worst if losses else ""),
        " ".join(f"**Missed: {row.label}.**" for row in failures),
    ]


def _summary(results: Mapping[str, Result]) -> str:
    rows_by_peer: dict[str, list[Comparison]] = {}
    for row in _repeated_peer_rows(results):
        rows_by_peer.setdefault(row.sides[0], []).append(row)

    lines = ((peer, *map(str, _tally(rows))) for peer, rows in rows_by_peer.items())
    return _table(("Peer", "Faster", f"About level (within {LEVEL_RATIO}x)", "Slower"), lines)


def _repeated_peer_rows(results: Mapping[str, Result]) -> list[Comparison]:
    rows = (row for result in results.values() for row in result.rows_with_baseline)
    return [row for row in rows if row.sides[1] == PRODUCT and _is_repeated(row)]


def _title(row: Comparison) -> str:
    return row.label if _is_repeated(row) else f"{row.label} (single round)"


def _is_repeated(row: Comparison) -> bool:
    return len(row.product) > 1


def _is_level(row: Comparison) -> bool:
    return 1 / LEVEL_RATIO < row.ratio < LEVEL_RATIO


def _is_loss(row: Comparison) -> bool:
    return row.speedup < 1 and not _is_level(row)


def _tally(rows: Sequence[Comparison]) -> tuple[int, int, int]:
    """Count the wins, the level results and the losses."""
    level = sum(map(_is_level, rows))
    losses = sum(map(_is_loss, rows))
    return len(rows) - level - losses, level, losses


def _difference(row: Comparison) -> str:
    if _is_level(row):
        return "about level"
    return f"**{1 / row.speedup:.2f}x slower**" if _is_loss(row) else f"{row.speedup:.2f}x faster"


def _measured(results: Sequence[Result]) -> str:
    dates = sorted({result.date for result in results})
    period = f"from {dates[0]} to {dates[-1]}" if len(dates) > 1 else f"on {dates[0]}"
    machines = sorted({result.machine for result in results})
    versions = sorted({result.version for result in results})
    return f"Measured {period}, with version {' and '.join(versions)} ({'; '.join(machines)})."


def _capacity(results: Sequence[Result]) -> list[list[str]]:
    rows = {row.label: row for result in results for row in result.comparisons}
    costs = sizing.costs(rows)
    installations = sizing.installations(rows)
    return [
        [_table(next(costs), costs), _measured(results)],
        [_table(next(installations), installations)],
        [sizing.connections(rows)],
        [sizing.polling(rows)],
    ]


def _table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    alignments = ["---"] + ["--:"] * (len(header) - 1)
    lines = []
    for cells in (header, alignments, *rows):
        escaped_cells = [cell.replace("|", r"\|") for cell in cells]
        lines.append(f"| {' | '.join(escaped_cells)} |")
    return "\n".join(lines)
