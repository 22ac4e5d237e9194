"""Present results in the terminal, the documentation and the README."""

import re
import tomllib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path

from msgspec.structs import replace

from tools.bench import catalog, sizing
from tools.bench.results import (
    RESULTS,
    ROOT,
    Comparison,
    Result,
    as_count,
    format_value,
    results_before,
    rows_before,
    stored_results,
    to_json,
)
from tools.bench.side_by_side.rounds import PRODUCT

PAGE = Path("docs/reference/benchmarks.md")
DETAILS = Path("docs/development/benchmarks.md")
README = Path("README.md")
CAPACITY_GUIDE = Path("docs/how-to/capacity.md")
HEADLINES = {
    "Time to catch up, Key_Shared": "Clear a backlog by adding 15 ordered consumers",
    "End-to-end latency, median (blocking)": "End-to-end latency, median",
    "Produce 1 kB, batch (blocking)": "Produce 1 kB messages",
    "Consume 1 kB, batch (blocking)": "Consume 1 kB messages",
    "Time to the first batch (blocking)": "Time to a consumer's first batch",
}
"""The labels of the rows in the README, and their titles there."""
LEVEL_RATIO = 1.15
"""A smaller difference from a peer has changed its direction between machines."""
GROWTH = (*catalog.GROUPS["growth"], "segments", "producers", "release-control")
"""The scenarios of the section "How costs grow"."""
TARGETS = ("Required", "Goal", "Status")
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
    """Return the text that the benchmark pages, the README and the capacity guide should have."""
    results = stored_results(root)
    causes = tomllib.loads((root / RESULTS / "causes.toml").read_text())
    sections: list[str] = []
    for name, result in results.items():
        sections += _section(result, causes.get(name, {}))

    generated = {
        PAGE: [[*_summary(results)], [*_peers(results)], [*_growth(results)]],
        DETAILS: [[*_many_clients(results), *sections]],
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


def _many_clients(results: Mapping[str, Result]) -> Iterator[str]:
    """Summarize the targets of the `fleet` group."""
    earlier_rows = rows_before()
    measured_names = [name for name in catalog.GROUPS["fleet"] if name in results]

    lines = []
    for name in measured_names:
        for row in results[name].comparisons:
            if row.required and row.label in earlier_rows:
                baseline_name = row.sides[0] if row.baseline else ""
                values = _in_full(earlier_rows[row.label]), _in_full(row)
                lines.append((f"[{row.label}](#{name})", baseline_name, *values, *_targets(row)))
    yield _table(("Measure", "Ratio to", "Before", "Now", *TARGETS), lines)

    scenarios_by_source: dict[str, list[str]] = {}
    for result in results_before():
        scenarios_by_source.setdefault(result.method, []).append(f"`{result.scenario}`")
    yield "The [earlier values](../benchmarks/before.json) have these sources:"
    yield "\n".join(f"* {', '.join(names)}: {source}" for source, names in scenarios_by_source.items())


def _in_full(row: Comparison) -> str:
    return format_value(row.product_median, row.unit) + (f" ({_figure(row)})" if row.baseline else "")


def _section(result: Result, causes: Mapping[str, str]) -> Iterable[str]:
    name = result.scenario
    yield f"## {name}"
    yield result.method

    if compared_rows := result.rows_with_baseline:
        yield f"<!-- chart: {name} -->"  # charts.py replaces it when the documentation is built.
    for sides in dict.fromkeys(row.sides for row in compared_rows):
        rows = (row for row in compared_rows if row.sides == sides)
        yield _table(
            ("Measure", *sides, "Ratio", *TARGETS),
            ((row.label, *_values(row), _figure(row), *_targets(row)) for row in rows),
        )

    if costs := [row for row in result.comparisons if not row.baseline]:
        yield _cost_table(costs)

    yield "\n".join(f"* {row.label}: {row.note}" for row in result.comparisons if row.note)
    yield "\n".join(_explanations(result.comparisons, causes))
    yield f"Measured on {result.date} ({result.machine}). [All rounds](../benchmarks/{name}.json)."


def _explanations(rows: Sequence[Comparison], causes: Mapping[str, str]) -> Iterable[str]:
    """State each cause once, after the labels of all measures that it explains."""
    labels_by_cause: dict[str, list[str]] = {}
    for row in rows:
        cause = next((text for prefix, text in causes.items() if row.label.startswith(prefix)), "")
        if row.misses(row.required):
            labels_by_cause.setdefault(cause or UNKNOWN_CAUSE, []).append(f"**Missed: {row.label}.**")
        elif cause and row.misses(row.goal):
            labels_by_cause.setdefault(cause, []).append(f"Short of the goal: {row.label}.")

    return (f"* {' '.join(explained)} {cause}" for cause, explained in labels_by_cause.items())


def _cost_table(rows: Sequence[Comparison]) -> str:
    before = {label: _figure(row) for label, row in rows_before().items()}
    if not any(row.required or row.goal or row.label in before for row in rows):
        return _table(("Measure", "Result"), ((row.label, _figure(row)) for row in rows))
    return _table(
        ("Measure", "Before", "Now", *TARGETS),
        ((row.label, before.get(row.label, ""), _figure(row), *_targets(row)) for row in rows),
    )


def _targets(row: Comparison) -> Sequence[str]:
    conditions = [text.replace("<=", "≤").replace(">=", "≥") for text in (row.required, row.goal)]
    return *conditions, _status(row)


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
    """Show the `HEADLINES` that have been measured, and the largest loss against any peer."""
    compared_results = [result for result in results.values() if _peer_rows(result)]
    rows: list[Comparison] = []
    for result in compared_results:
        rows += filter(_is_repeated, _peer_rows(result))
    rows.sort(key=lambda row: row.speedup)
    if not rows:
        return []

    shown = []
    for label, title in HEADLINES.items():
        shown += [(title, row) for row in rows if row.label == label]

    worst_row = rows[0]
    if _is_loss(worst_row) and all(row is not worst_row for _, row in shown):
        shown.append((worst_row.label, worst_row))

    wins, level, losses = _tally(rows)
    failures = [row for result in results.values() for row in result.comparisons if row.is_failure]
    return [
        "The table compares one node with a peer on the same machine. Both have their default settings, and"
        " sync to disk.",
        _difference_table("Peer", (replace(row, label=title) for title, row in shown)),
        f"{_measured(compared_results)} Of the [{len(rows)} comparisons]({PAGE.as_posix()}) with Pulsar,"
        f" pgmq and NATS that have several rounds, Scalable Topics is faster in {wins}, about level in"
        f" {level} and slower in {losses}." + (" The table includes the largest loss." if losses else ""),
        " ".join(f"**Missed: {row.label}.**" for row in failures),
    ]


def _summary(results: Mapping[str, Result]) -> Iterator[str]:
    rows_by_peer: dict[str, list[Comparison]] = {}
    for result in results.values():
        for row in _peer_rows(result):
            rows_by_peer.setdefault(row.sides[0], []).append(row)

    yield (
        "The table counts the comparisons in which Scalable Topics is faster or slower than a peer."
        f' A difference below {LEVEL_RATIO}x is "about level", because it can reverse on another machine.'
    )

    lines = []
    for peer, rows in rows_by_peer.items():
        rows.sort(key=lambda row: row.speedup)
        best_row, worst_row = rows[-1], rows[0]
        extremes = (f"{_title(row)}: {_difference(row)}" for row in (best_row, worst_row))
        lines.append((peer, *map(str, _tally(rows)), *extremes))
    yield _table(("Peer", "Faster", "About level", "Slower", "Best result", "Worst result"), lines)

    if "elasticity" in results:
        yield f"When consumers join a backlog on a topic with default settings ({_link('elasticity')}):"
        yield _difference_table("Baseline", _catch_up_times(results["elasticity"]))

    yield "The least favourable result of each [growth scenario](#how-costs-grow):"
    worst_rows = {
        name: min(_growth_rows(results[name]), key=lambda row: row.speedup)
        for name in GROWTH
        if name in results
    }
    yield _table(
        ("Scenario", "Measure", "From", "To", "Ratio"),
        ((_link(name), _title(row), *row.sides, _change(row)) for name, row in worst_rows.items()),
    )

    yield _measured([result for name, result in results.items() if name in GROWTH or _peer_rows(result)])


def _peers(results: Mapping[str, Result]) -> Iterator[str]:
    for result in results.values():
        if rows := _peer_rows(result):
            yield _introduction(result)
            yield _difference_table("Peer", rows)


def _growth(results: Mapping[str, Result]) -> Iterator[str]:
    for result in (results[name] for name in GROWTH if name in results):
        yield _introduction(result)
        rows = _growth_rows(result)
        for sides in dict.fromkeys(row.sides for row in rows):
            yield _table(
                ("Measure", *sides, "Ratio"),
                ((_title(row), *_values(row), _change(row)) for row in rows if row.sides == sides),
            )
        yield "\n".join(f"* {row.label}: {_figure(row)}" for row in result.comparisons if not row.baseline)


def _growth_rows(result: Result) -> list[Comparison]:
    """Leave the counts of statements and rows, which have no unit, to the detailed page."""
    return [row for row in result.rows_with_baseline if row.unit]


def _peer_rows(result: Result) -> list[Comparison]:
    return [row for row in result.rows_with_baseline if row.sides[1] == PRODUCT]


def _catch_up_times(result: Result) -> list[Comparison]:
    return [row for row in result.comparisons if row.label.startswith("Time to catch up")]


def _introduction(result: Result) -> str:
    first_line = result.method.partition("\n")[0]
    return f"**{_link(result.scenario)}.** {first_line}"


def _link(scenario: str) -> str:
    return f"[{scenario}](../development/benchmarks.md#{scenario})"


def _difference_table(baseline_title: str, rows: Iterable[Comparison]) -> str:
    return _table(
        ("Measure", baseline_title, f"{baseline_title}'s result", PRODUCT, "Difference"),
        ((_title(row), row.sides[0], *_values(row), _difference(row)) for row in rows),
    )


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


def _change(row: Comparison) -> str:
    if _is_level(row):
        return "about level"
    return f"**{_figure(row)}**" if _is_loss(row) else _figure(row)


def _measured(results: Sequence[Result]) -> str:
    dates = sorted({result.date for result in results})
    period = f"from {dates[0]} to {dates[-1]}" if len(dates) > 1 else f"on {dates[0]}"
    machines = sorted({result.machine for result in results})
    return f"Measured {period} ({'; '.join(machines)})."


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
